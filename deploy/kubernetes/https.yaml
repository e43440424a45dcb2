# Patch for kustomization.yaml. The Secret `raftq` also needs ca.crt, and a certificate and key for each node.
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
            # kubectl puts these lines above all others, and Kubernetes only replaces $(NAMES) that it has read before.
            - {name: RAFTQ_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: RAFTQ_API_URL, value: "https://$(RAFTQ_NODE_ID).raftq-nodes.$(NAMESPACE).svc:7701"}
            - {name: RAFTQ_API_TLS_CERT, value: /cluster/$(RAFTQ_NODE_ID).crt}
            - {name: RAFTQ_API_TLS_KEY, value: /cluster/$(RAFTQ_NODE_ID).key}
            - {name: RAFTQ_PEER_TLS_CERT, value: /cluster/$(RAFTQ_NODE_ID).crt}
            - {name: RAFTQ_PEER_TLS_KEY, value: /cluster/$(RAFTQ_NODE_ID).key}
            - {name: RAFTQ_PEER_TLS_CA, value: /cluster/ca.crt}
            # For `kubectl exec raftq-0 -- raftq ...`.
            - {name: RAFTQ_URL, value: "https://localhost:7701"}
            - {name: RAFTQ_CA, value: /cluster/ca.crt}
          startupProbe: {httpGet: {scheme: HTTPS}}
          livenessProbe: {httpGet: {scheme: HTTPS}}
          readinessProbe: {httpGet: {scheme: HTTPS}}
