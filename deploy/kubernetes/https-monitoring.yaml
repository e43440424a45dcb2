# Patch for kustomization.yaml: both endpoints of monitoring.yaml use HTTPS. With cert-manager, the Secret is `raftq-tls`.
# Prometheus connects to the pods' addresses, which the certificates do not name.
- {op: add, path: /spec/endpoints/0/scheme, value: https}
- {op: add, path: /spec/endpoints/0/tlsConfig, value: {serverName: raftq, ca: {secret: {name: raftq, key: ca.crt}}}}
- {op: add, path: /spec/endpoints/1/scheme, value: https}
- {op: add, path: /spec/endpoints/1/tlsConfig, value: {serverName: raftq, ca: {secret: {name: raftq, key: ca.crt}}}}
