#!/bin/sh
# backup.sh FOLDER [NAME]: saves a verified backup of the cluster of cluster.yml in a folder of this machine, where
# `down --volumes` cannot delete it. The default name is the day of the week, from 1.raftq to 7.raftq.
# RAFTQ_TOKEN replaces the cluster's first token.
set -eu
umask 077
PATH=$PATH:/usr/local/bin:/snap/bin # cron has a short PATH
mkdir -p "${1:?usage: backup.sh FOLDER [NAME]}"
folder=$(cd "$1" && pwd)
cd "$(dirname "$0")/../.."
run() { docker compose -f cluster.yml run --rm -T --volume "$folder:/backups" "$@" </dev/null; }

RAFTQ_TOKEN=${RAFTQ_TOKEN:-$(run --entrypoint cat cli /cluster/token)}
export RAFTQ_TOKEN
# With user namespaces, the folder's owner has another number in the container.
owner=$(run --entrypoint stat cli -c %u:%g /backups)
run --user "$owner" -e RAFTQ_TOKEN cli backup "/backups/${2:-$(date +%u).raftq}"
