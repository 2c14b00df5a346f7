#!/bin/sh
# Installs or upgrades warren: downloads one binary, verifies its checksum, and renames it into place. It starts nothing.
# The outer braces keep a truncated copy of this script from doing anything.
{
set -eu
umask 022
url=${WARREN_URL:-@URL@}
# They are in this script, so that neither a mirror nor a wget that checks no certificate can change the binary.
checksums='@CHECKSUMS@'

fail() {
  printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
  exit 1
}

usage() {
  printf '%s\n' 'Usage: [VARIABLE=VALUE] sh install.sh' '' \
    'Installs or upgrades the warren binary. It needs root, asks nothing, and starts nothing.' '' \
    '  WARREN_URL=URL        download from a mirror of this release' \
    '  WARREN_DOWNGRADE=1    also replace a newer version'
}

# @FUNCTIONS@
for argument; do
  case $argument in
    -h | -help | --help | help | --dry-run | --version) usage; exit 0 ;;
    *) echo "note: install.sh ignores its arguments; see --help" >&2 ;;
  esac
done

[ -n "$url" ] || fail "this script was made without the address of a release" "set WARREN_URL to the address of its files"
[ "$(id -u)" = 0 ] || fail "only root can install warren" "pipe this script into 'sudo sh'"
case $(uname -s)/$(uname -m) in
  Linux/x86_64) architecture=x86_64 ;;
  Linux/aarch64) architecture=aarch64 ;;
  *) fail "this machine runs $(uname -s) on $(uname -m)" "warren needs 64-bit Linux, on x86-64 or arm64" ;;
esac

program=$(find_program)
case $program in
  /usr/bin/* | /nix/*) fail "$program belongs to a package" "upgrade that package instead" ;;
esac

# In the same directory, the rename is atomic, and it does not matter whether /tmp can run programs.
directory=$(dirname "$program")
mkdir -p "$directory"
new=$(mktemp "$program.new-XXXXXX") || fail "cannot write to $directory" "make it writable, and try again"
trap 'rm -f "$new"' EXIT
trap 'exit 1' HUP INT TERM

download "${url%/}" $architecture "$checksums" >"$new" || exit
chmod 755 "$new"
version=$("$new" version) || fail "the binary does not start on this machine" "warren needs Linux 5.14 or newer"
before=$("$program" version 2>/dev/null) || before=

newest=$(printf '%s\n' "${before% (*}" "${version% (*}" | sort -V | tail -n 1)
if [ "$newest" != "${version% (*}" ] && [ "${WARREN_DOWNGRADE:-}" != 1 ]; then
  fail "$program is $before, which is newer than $version" "use the script of a newer release, or set WARREN_DOWNGRADE=1"
fi

if cmp -s "$new" "$program"; then
  echo "$program is $version already."
else
  sync "$new"
  mv -f "$new" "$program"
  sync "$directory"
  echo "Installed $version as $program."
fi

up="$program up"
[ "$(command -v warren)" != "$program" ] || up="warren up"
if grep -qs '^region *=' /etc/warren/agent.toml; then
  echo "Run '$up' to restart the agent with it."
else
  [ ! -e /run/openrc/softlevel ] || up="$up --openrc"
  echo "Run '$up' to start a region, or '$up TOKEN' to join one."
fi
}
