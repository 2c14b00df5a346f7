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

requests="sum(rate(warren_app_requests_total{network='$network',app='$service',type='web'}[$WINDOW]))"
# Missing metrics look like lower load, so they must not trigger a scale-down.
gaps="count(up{job='warren'} == 0 or warren_traffic_approximate{network='$network'} == 1) or vector(0)"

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
  # Scale up at once. Scale down after DELAY seconds, to the highest count needed during that time.
  peak=$((wanted > peak ? wanted : peak))
  if ((wanted <= current)); then
    if ((wanted == current)) || [ "$(query "$gaps")" != 0 ]; then
      ((wanted == current)) || echo "$service: not scaling down, because an agent is down or may be undercounting"
      needed_at=$SECONDS peak=0
      continue
    fi
    ((SECONDS - needed_at >= DELAY)) || continue
  fi
  echo "$service: scaling from $current to $peak"
  scale "$peak"
  needed_at=$SECONDS peak=0
done
