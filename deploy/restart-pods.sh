#!/bin/sh
# Deletes the named pods of the StatefulSet, or all of them, and waits until new pods have replaced them.
# The wait of `kubectl delete` may never end: it can take the new pod, which has the same name, for the old one.
set -eu
seconds_max=${SECONDS_MAX:-600}

# Prints the name of each pod, and the time of its deletion or `<none>`.
list_pods() {
  kubectl get pod -l app=raftq --no-headers -o custom-columns=:.metadata.name,:.metadata.deletionTimestamp
}

wanted=$(kubectl get statefulset raftq -o jsonpath='{.spec.replicas}')
test $# -gt 0 || set -- -l app=raftq
kubectl delete pod "$@" --wait=false

# From now on, each old pod has a time of deletion.
deadline=$(($(date +%s) + seconds_max))
shown=
while :; do
  pods=$(list_pods) || pods=
  stopping=$(echo "$pods" | awk 'NF && $2 != "<none>" { printf " %s", $1 }')
  count=$(echo "$pods" | awk 'NF { count++ } END { print count + 0 }')
  if test -n "$stopping"; then
    status="still stopping:$stopping"
  elif test "$count" -ne "$wanted"; then
    status="$count of $wanted pods exist"
  else
    exit 0
  fi

  if test "$(date +%s)" -ge "$deadline"; then
    echo "gave up after $seconds_max seconds ($status). Find the cause with: kubectl describe pod -l app=raftq" >&2
    exit 1
  fi

  test "$status" = "$shown" || echo "$status"
  shown=$status
  sleep 1
done
