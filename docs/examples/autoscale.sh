#!/usr/bin/env bash
# Scales a Compose service by its requests per second. Run it beside compose.yaml. Needs curl and jq.
set -uo pipefail
usage='usage: autoscale.sh NETWORK SERVICE'
network=${1:?$usage} service=${2:?$usage}
: "${TARGET:=100}" "${MIN:=1}" "${MAX:=10}" "${WINDOW:=1m}" "${INTERVAL:=15}" "${DELAY:=300}"
: "${PROMETHEUS:=http://127.0.0.1:9090}" "${COMPOSE:=docker compose}"

# Replace these two functions to use another scheduler.
running() { $COMPOSE ps -q "$service" | wc -l; }
scale() { $COMPOSE up -d --no-deps --no-recreate --scale "$service=$1" "$service"; }

# Prints the value of a query. Fails if the result is empty.
query() {
  curl -fsS --max-time 10 "$PROMETHEUS/api/v1/query" --data-urlencode "query=$1" | jq -er '.data.result[0].value[1]'
}

app="network='$network',app='$service',type='web'"
load=${QUERY:-"sum(rate(warren_app_requests_total{$app}[$WINDOW]))"}
# Missing data looks like lower load, so keep one extra container for each container whose traffic was not fully
# counted. Do not scale down at all while an agent is down, or while there is more traffic than the measured load
# explains, as with gRPC or TLS.
unexplained="sum(rate(warren_edge_bytes_total{$app}[$WINDOW])) > 1000 + ($load) * ${BYTES:-100000}"
reserve="$MAX * count(up{job='warren'} == 0 or $unexplained) or sum(warren_app_members_approximate{$app,reason='missed'})"

needed_at=$SECONDS peak=0
while sleep "$INTERVAL"; do
  current=$(running) || continue
  if ((current < MIN)); then
    wanted=$MIN
  elif ! wanted=$(query "clamp(ceil(($load) / $TARGET), $MIN, $MAX)"); then
    echo "$service: no data, so nothing changes; check Prometheus, and that $network has --requests on"
    needed_at=$SECONDS
    continue
  fi
  if ((wanted < current)); then
    extra=$(query "$reserve") || extra=$MAX
    wanted=$((wanted + extra < current ? wanted + extra : current))
    ((wanted < current)) || echo "$service: not scaling down, because an agent is down or some traffic is not counted"
  fi
  if ((wanted == current)); then
    needed_at=$SECONDS peak=0
    continue
  fi
  # Scale up at once. Scale down after DELAY seconds, to the highest container count needed in that time.
  peak=$((wanted > peak ? wanted : peak))
  ((wanted > current || SECONDS - needed_at >= DELAY)) || continue
  echo "$service: scaling from $current to $peak"
  scale "$peak"
  needed_at=$SECONDS peak=0
done
