#!/bin/sh
# Runs `warren up` on a machine without systemd. There it becomes the agent, and has to outlive the connection.
# Arguments: the token, the agent's log file, the note that `up` prints once it is the agent, and the command.
token=$1 log=$2 note=$3
shift 3
dir=$(mktemp -d "$log.XXXXXX") || exit
trap 'rm -r "$dir"' EXIT

# `echo` is part of the shell, so the token is in no command line.
echo "$token" | setsid "$@" >"$dir/out" 2>"$dir/log" &
up=$!
is_agent() { grep -qs "$note" "$dir/log"; }
while kill -0 "$up" 2>/dev/null && ! is_agent; do
  sleep 1
done

cat "$dir/out"
cat "$dir/log" >&2
if is_agent; then
  mv "$dir/log" "$log"
  ! grep -q '^error: ' "$log" || exit 7
else
  wait "$up"
fi
