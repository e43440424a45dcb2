# Workers of the queue `jobs`, scaled by its messages. KEDA asks any node (the Service `raftq`) and takes the larger of two
# figures: the first adds workers, the second keeps those that still hold leases.
# Change: the names, the queue in both URLs, and how many messages one worker should have waiting, or hold at once.
#
# Create a read-only token:
#   raftq tokens create keda --grant read:jobs | tr -d '\n' |
#     kubectl create secret generic raftq-keda --from-file=token=/dev/stdin
# KEDA's operator must trust the nodes' CA. It reads the folder /custom/ca at its start:
#   kubectl -n keda create configmap raftq-ca --from-file="$HOME/raftq-keys/tls/ca.crt"
#   kubectl -n keda patch deployment keda-operator -p '{"spec": {"template": {"spec": {
#     "volumes": [{"name": "raftq-ca", "configMap": {"name": "raftq-ca"}}],
#     "containers": [{"name": "keda-operator", "volumeMounts": [{"name": "raftq-ca", "mountPath": "/custom/ca"}]}]}}}}'
# Without TLS write http:// in both URLs.
# Without tokens delete `authMode`, `authenticationRef` and the first object.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: raftq
spec:
  secretTargetRef:
    - {parameter: token, name: raftq-keda, key: token}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: jobs-worker
spec:
  scaleTargetRef:
    name: jobs-worker
  # KEDA does not see the rows that wait in an outbox, so one worker stays to send them. Write 0 only if you use neither
  # `outbox.enqueue` nor Django's tasks, or if a relay runs on its own (relay.yaml).
  minReplicaCount: 1
  maxReplicaCount: 20
  pollingInterval: 5
  cooldownPeriod: 60
  # When no node answers: neither all workers nor none. This needs the `metricType` of the triggers.
  fallback:
    failureThreshold: 3
    replicas: 2
  triggers:
    - type: metrics-api
      metricType: AverageValue
      authenticationRef: {name: raftq}
      metadata:
        authMode: bearer
        url: "https://raftq.default.svc:7701/v1/queues/jobs/stats?consistency=stale"
        # A GJSON path: `ready`, or 0 while the queue is paused, when more workers would only wait.
        valueLocation: "[[@this].#(paused==false).ready,!0].0"
        targetValue: "100"
    - type: metrics-api
      metricType: AverageValue
      authenticationRef: {name: raftq}
      metadata:
        authMode: bearer
        url: "https://raftq.default.svc:7701/v1/queues/jobs/stats?consistency=stale"
        valueLocation: "leased"
        targetValue: "10"
