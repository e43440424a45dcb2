# What differs between clusters: kubectl apply -k deploy/kubernetes
resources:
  - raftq.yaml
  # - backup.yaml  # see docs/operating/kubernetes-recovery.md first
  # - certificate.yaml  # needs cert-manager
  # - monitoring.yaml  # needs the Prometheus operator

images:
  - {name: raftq, newName: registry.example/raftq, newTag: "1"}

# Remove nodes from the cluster before you lower this: docs/operating/kubernetes.md.
replicas:
  - {name: raftq, count: 3}

# HTTPS, and TLS between the nodes. A cluster that already runs without TLS needs `patches: []` instead, until you
# follow docs/operating/kubernetes.md#https.
patches:
  - {path: https.yaml}
  - {path: https-monitoring.yaml, target: {kind: ServiceMonitor}}
  # - {path: tls-secret.yaml}  # with cert-manager
