# Scrape jobs for the Prometheus operator, for the alerts of deploy/prometheus. The label `cluster` is the namespace.
#
# Create a read-only token:
#   raftq tokens create prometheus --grant 'read:*' | tr -d '\n' |
#     kubectl create secret generic raftq-prometheus --from-file=token=/dev/stdin
# kube-prometheus-stack only reads objects with its own label: add `release: NAME` to the metadata.
# Then enable this file in kustomization.yaml, which adds HTTPS, and run `kubectl apply -k deploy/kubernetes`.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: raftq
spec:
  selector: {matchLabels: {app: raftq}}
  endpoints:
    - port: api
      authorization: {credentials: {name: raftq-prometheus, key: token}}
      relabelings:
        - {targetLabel: job, replacement: raftq}
        - {targetLabel: cluster, sourceLabels: [__meta_kubernetes_namespace]}
    - port: api
      path: /metrics/detailed
      authorization: {credentials: {name: raftq-prometheus, key: token}}
      relabelings:
        - {targetLabel: job, replacement: raftq-queues}
        - {targetLabel: cluster, sourceLabels: [__meta_kubernetes_namespace]}
