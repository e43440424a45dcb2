# The volume of backup.yaml. It needs room for eight backups. Keep it out of kustomization.yaml, or
# `kubectl delete -k` deletes the backups together with the cluster.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raftq-backups
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 100Gi}}
