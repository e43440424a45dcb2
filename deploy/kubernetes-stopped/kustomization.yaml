# The pods of deploy/kubernetes without their nodes, for a restore or a recovery: docs/operating/kubernetes-recovery.md.
resources: [../kubernetes]

patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: raftq}
      spec:
        template:
          spec:
            terminationGracePeriodSeconds: 1
            containers:
              - {name: node, command: [sleep, infinity], startupProbe: null, livenessProbe: null, lifecycle: null}
