#!/bin/sh
# Fails if deploy/kubernetes would turn TLS on or off in the running cluster. A rolling update cannot do that, because a
# node with TLS cannot connect to one without.
set -eu

tls_in() {
  case $1 in
    *RAFTQ_PEER_TLS_CERT*) echo on ;;
    *) echo off ;;
  esac
}

# An update reaches this pod last, whereas the StatefulSet already has the settings of an update that is stuck.
running=$(kubectl get pod raftq-0 -o jsonpath='{.spec.containers[*].env[*].name}')
wanted=$(kubectl kustomize deploy/kubernetes)

case $(tls_in "$running")-$(tls_in "$wanted") in
  off-on) echo 'the cluster runs without TLS, but the manifests enable it: set `patches: []`' \
    'in deploy/kubernetes/kustomization.yaml until you follow docs/operating/kubernetes.md#https' >&2 ;;
  on-off) echo 'the cluster runs with TLS, but the manifests disable it: add https.yaml to `patches`' \
    'in deploy/kubernetes/kustomization.yaml' >&2 ;;
  *) exit 0 ;;
esac
exit 1
