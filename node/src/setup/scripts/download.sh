#!/bin/sh
# Prints the binary for the architecture $2 from the release at the URL $1, if it has the right checksum. The checksums
# are $3, or else come from the release too.
download() (
  name=warren-$2.gz
  archive=$(mktemp) || return
  trap 'rm -f "$archive"' EXIT

  if ! sums=${3:-$(fetch "$1/SHA256SUMS")} || ! fetch "$1/$name" >"$archive"; then
    echo "error: cannot download $name; check the release's address, the network and the space in ${TMPDIR:-/tmp}" >&2
    return 1
  fi

  sum=$(sha256sum <"$archive") || return
  if ! printf '%s\n' "$sums" | grep -qxF "${sum%% *}  $name"; then
    echo "error: $name does not have the release's checksum; it is damaged or of another version, so check the address and try again" >&2
    return 1
  fi
  gzip -dc <"$archive"
)

fetch() {
  if command -v curl >/dev/null; then
    curl -fsSL --proto-redir "=https,${1%%:*}" --connect-timeout 20 --speed-time 30 "$1"
  elif wget --help 2>&1 | grep -q -e '-T'; then
    wget -q -T 30 -O - "$1"
  else
    # The BusyBox of Debian 12 lacks that option, and crashes on it.
    timeout 600 wget -q -O - "$1"
  fi
}
