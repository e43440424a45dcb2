#!/bin/bash
# Process 1 of the container: runs `raftq` with the arguments, passes SIGTERM on, and ends with its exit code.
# It is also the container's init process: bash reaps the orphans that a worker's jobs leave behind.
#
# The kernel drops signals that process 1 does not handle. raftq itself would miss a signal that arrives while it starts.
# Docker restarts a container that ends. With STAY_DOWN=true, a node whose fault only a person can fix is not restarted:
# this process waits until the container is stopped, and `docker ps` shows the container as unhealthy.

if [[ ${1:-} == trial ]]; then
  # Other containers, and ports that Docker publishes, reach only a node that does not listen on loopback.
  set -- trial --host :: "${@:2}"
  # In a read-only container, only the volume can take the trial's temporary folder.
  [[ -w ${TMPDIR:-/tmp} ]] || export TMPDIR=/data
fi

# The first-time set-up of a cluster writes this file, so that the archive stays off in clusters that existed before it.
if [[ ${1:-} == node && -r /cluster/archive-seconds ]]; then
  export RAFTQ_ARCHIVE_SECONDS=${RAFTQ_ARCHIVE_SECONDS:-$(</cluster/archive-seconds)}
fi

signals=0 raftq=
stop() {
  ((signals += 1))
  [[ -z $raftq ]] || kill -TERM "$raftq" 2>/dev/null
}
trap stop TERM
trap 'if [[ -t 0 ]]; then ((signals += 1)); else stop; fi' INT # a terminal sends its signal to raftq as well

raftq "$@" <&0 &
raftq=$!
((signals == 0)) || kill -TERM "$raftq" 2>/dev/null
while true; do
  before=$signals
  wait "$raftq"
  code=$?
  ((signals == before)) && break # otherwise a signal ended the wait, not raftq
done

trap 'exit "$code"' TERM INT
# Exit codes after which a restart does not help (node/exit_codes.py).
if [[ $1 == node && ${STAY_DOWN:-} == true && $signals == 0 && " 2 10 11 12 13 14 15 16 17 21 22 " == *" $code "* ]]; then
  sleep infinity &
  trap 'kill "$!"; exit "$code"' TERM INT
  echo "raftq: the node stays down with exit code $code. The line above says why: fix that, then restart the container" >&2
  wait
fi
exit "$code"
