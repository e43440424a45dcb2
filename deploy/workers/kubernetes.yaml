# Workers of the queue `jobs`, next to the cluster of deploy/kubernetes: docs/operating/kubernetes.md#run-workers.
#
# The image `shop` has your program and raftq's package.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: jobs-worker
spec:
  selector: {matchLabels: {app: jobs-worker}}
  template:
    metadata:
      labels: {app: jobs-worker}
    spec:
      # At a stop, running jobs have the 5 minutes of --grace to finish, and the worker some more to release the others.
      terminationGracePeriodSeconds: 360
      # The pod's init process reaps the programs that jobs leave behind, which would otherwise pile up as zombies.
      shareProcessNamespace: true
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 7700, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: worker
          image: shop
          command: [raftq, worker, "tasks:worker", --queue, jobs, --grace, 5m]
          env:
            - {name: RAFTQ_URL, value: "https://raftq:7701"}
            - {name: RAFTQ_CA, value: /raftq-ca/ca.crt}
            - name: RAFTQ_TOKEN
              valueFrom: {secretKeyRef: {name: jobs-worker, key: token}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: raftq-ca, mountPath: /raftq-ca, readOnly: true}]
      volumes: [{name: raftq-ca, configMap: {name: raftq-ca}}]
