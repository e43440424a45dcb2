# A backup every night, named after the day of the week: docs/operating/kubernetes-recovery.md#back-up-every-night.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftq-backup
spec:
  schedule: "30 2 * * *"
  suspend: false # true during a restore: docs/operating/kubernetes-recovery.md#restore-a-backup
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A hanging backup must not block those of the following nights.
      activeDeadlineSeconds: 21600
      template:
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          securityContext: {runAsNonRoot: true, runAsUser: 7700, fsGroup: 7700, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: backup
              image: raftq
              command:
                - sh
                - -c
                - |
                  umask 077
                  for ca in /access/ca.crt /access/issuer.crt; do
                    test ! -e $ca || export RAFTQ_URL=https://raftq:7701 RAFTQ_CA=$ca
                  done
                  exec raftq-entrypoint backup --token-file /access/token "/backups/$(date +%u).raftq"
              env: [{name: RAFTQ_URL, value: "http://raftq:7701"}]
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: access, mountPath: /access, readOnly: true}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: raftq-backups}}
            - name: access
              projected:
                defaultMode: 0440
                sources:
                  - secret: {name: raftq-backup}
                  # With HTTPS, one of these has the certificate of the CA.
                  - secret: {name: raftq, optional: true, items: [{key: ca.crt, path: ca.crt}]}
                  - secret: {name: raftq-tls, optional: true, items: [{key: ca.crt, path: issuer.crt}]}
---
# Scale this to 1 to fetch a backup, and then back to 0: its pod keeps the volume from other machines.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftq-backups
spec:
  replicas: 0
  selector: {matchLabels: {app: raftq-backups}}
  template:
    metadata:
      labels: {app: raftq-backups}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsNonRoot: true, runAsUser: 7700, fsGroup: 7700, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: reader
          image: raftq
          command: [sleep, infinity]
          workingDir: /backups
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: backups, mountPath: /backups, readOnly: true}]
      volumes: [{name: backups, persistentVolumeClaim: {claimName: raftq-backups}}]
