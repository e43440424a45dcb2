#!/bin/sh
# Empties the data folder of a stopped node without deleting anything: moves its files to old/TIME within the folder.
# It runs in the node's container, and is piped in, so that it works with the image of any release.
# If it is interrupted, run it again.
set -eu
cd "${RAFTQ_DATA:?}"
exec 9<.
flock --nonblock 9 || { echo "a node still uses $PWD: stop it first" >&2; exit 17; }
mkdir -p old/moving
find . -mindepth 1 -maxdepth 1 ! -name old ! -name lost+found -exec mv --backup=numbered -t old/moving {} +
if ! rmdir old/moving 2>/dev/null; then
  kept=old/$(date -u +%Y%m%dT%H%M%S.%3NZ)
  mv -T old/moving "$kept"
  sync "$kept" old .
  echo "the old data is in $PWD/$kept"
fi
