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
rate="sum(rate(warren_app_requests_total{$app}[$WINDOW]))"
# Traffic without any requests is not plain HTTP/1.x, so its rate is unknown.
requests="($rate unless ($rate == 0 and sum(rate(warren_edge_bytes_total{$app}[$WINDOW])) > 1000))"
# Missing numbers look like less load. So keep one more container for each with approximate numbers, and keep all of
# them while an agent is down.
reserve="$MAX * count(up{job='warren'} == 0) or sum(warren_app_members_approximate{$app})"

needed_at=$SECONDS peak=0
while sleep "$INTERVAL"; do
  current=$(running) || continue
  if ((current < MIN)); then
    wanted=$MIN
  elif ! wanted=$(query "clamp(ceil($requests / $TARGET), $MIN, $MAX)"); then
    echo "$service: no data, so nothing changes; check Prometheus, and that $network has --requests on"
    needed_at=$SECONDS
    continue
  fi
  if ((wanted < current)); then
    extra=$(query "$reserve") || extra=$MAX
    wanted=$((wanted + extra < current ? wanted + extra : current))
    ((wanted < current)) || echo "$service: not scaling down, because an agent is down or its numbers are approximate"
  fi
  if ((wanted == current)); then
    needed_at=$SECONDS peak=0
    continue
  fi
  # Scale up at once. Scale down after DELAY seconds, to the most that was needed in that time.
  peak=$((wanted > peak ? wanted : peak))
  ((wanted > current || SECONDS - needed_at >= DELAY)) || continue
  echo "$service: scaling from $current to $peak"
  scale "$peak"
  needed_at=$SECONDS peak=0
done
