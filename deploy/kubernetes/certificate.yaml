# Makes cert-manager write the Secret of tls-secret.yaml. Change the issuer, which must be a private CA, and the
# namespace `default` in the names.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: raftq
spec:
  secretName: raftq-tls
  issuerRef: {kind: Issuer, name: my-ca}
  commonName: raftq
  dnsNames: ["*.raftq-nodes.default.svc", raftq.default.svc, raftq, localhost]
  # The nodes are each other's clients.
  usages: [digital signature, key encipherment, server auth, client auth]
