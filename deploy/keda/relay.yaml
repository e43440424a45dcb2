# Sends the rows of an outbox, including Django's tasks, while KEDA has scaled the workers to zero. The messages then
# start a worker. With this deployment, `minReplicaCount` in scaledobject.yaml may be 0.
#
# The image `shop` has raftq[postgresql]. This relay has no codec: if you use one, keep one worker instead.
#   kubectl create secret generic raftq-relay --from-literal=database=postgresql://shop:PASSWORD@db/shop \
#     --from-literal=token="$(raftq tokens create relay --grant produce:jobs)"
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-relay
spec:
  replicas: 1
  selector: {matchLabels: {app: outbox-relay}}
  template:
    metadata:
      labels: {app: outbox-relay}
    spec:
      containers:
        - name: relay
          image: shop
          command: [raftq, outbox, relay]
          env:
            - {name: RAFTQ_URL, value: "https://raftq.default.svc:7701"}
            - {name: RAFTQ_CA, value: /raftq-ca/ca.crt}
            - name: RAFTQ_TOKEN
              valueFrom: {secretKeyRef: {name: raftq-relay, key: token}}
            - name: RAFTQ_OUTBOX
              valueFrom: {secretKeyRef: {name: raftq-relay, key: database}}
          volumeMounts: [{name: raftq-ca, mountPath: /raftq-ca, readOnly: true}]
      volumes: [{name: raftq-ca, configMap: {name: raftq-ca}}]
