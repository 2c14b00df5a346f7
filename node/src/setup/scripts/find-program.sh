#!/bin/sh
# Prints the binary that the service runs, or else where one is, or else where one can go.
find_program() (
  places='/usr/local/bin /opt/bin /var/lib/warren-bin'
  {
    sed -n 's/^ExecStart=\([^ ]*\).*/\1/p' /etc/systemd/system/warren.service /lib/systemd/system/warren.service || true
    sed -n 's/^command="*\(\/[^" ]*\/warren\)"*$/\1/p' /etc/init.d/warren || true
    for dir in /usr/local/bin /usr/bin $places; do ls "$dir/warren" || true; done
  } 2>/dev/null | grep -m 1 . && return

  for dir in $places; do
    can_hold_programs "$dir" 2>/dev/null && echo "$dir/warren" && return
  done
  echo "error: no directory can take the program: $places are read-only, or mounted with noexec" >&2
  echo "hint: mount a writable file system at one of them, or run warren's image" >&2
  return 1
)

can_hold_programs() (
  dir=$1
  while [ ! -e "$dir" ]; do dir=$(dirname "$dir"); done
  probe=$(mktemp "$dir/.warren.XXXXXX") || return
  trap 'rm -f "$probe"' EXIT
  chmod 700 "$probe" && "$probe"
)
