#!/bin/sh
# Prints the binary that the service runs, or else where one is or belongs.
{
  sed -n 's/^ExecStart=\([^ ]*\).*/\1/p' /etc/systemd/system/warren.service /lib/systemd/system/warren.service
  ls /usr/local/bin/warren || ls /usr/bin/warren
  echo /usr/local/bin/warren
} | head -n 1
