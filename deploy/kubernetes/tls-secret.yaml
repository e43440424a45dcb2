# Patch for kustomization.yaml, after https.yaml. All nodes use the Secret `raftq-tls`, which has tls.crt, tls.key and
# ca.crt, as cert-manager writes them for certificate.yaml.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftq
spec:
  template:
    spec:
      containers:
        - name: node
          env:
            - {name: RAFTQ_API_TLS_CERT, value: /tls/tls.crt}
            - {name: RAFTQ_API_TLS_KEY, value: /tls/tls.key}
            - {name: RAFTQ_PEER_TLS_CERT, value: /tls/tls.crt}
            - {name: RAFTQ_PEER_TLS_KEY, value: /tls/tls.key}
            - {name: RAFTQ_PEER_TLS_CA, value: /tls/ca.crt}
            - {name: RAFTQ_CA, value: /tls/ca.crt}
          volumeMounts: [{name: tls, mountPath: /tls, readOnly: true}]
      volumes: [{name: tls, secret: {secretName: raftq-tls, defaultMode: 0440}}]
