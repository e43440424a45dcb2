# Three nodes of raftq behind one Service. Any node serves any client that has a token. docs/operating/kubernetes.md has the steps.
# Change `storage` and the resources here, and the image and the number of nodes in kustomization.yaml.
apiVersion: v1
kind: Service
metadata:
  name: raftq
spec:
  selector: {app: raftq}
  ports:
    - {name: api, port: 7701, targetPort: api}
---
# Gives each node a name of its own, also while it starts: the nodes must find each other before one is ready.
apiVersion: v1
kind: Service
metadata:
  name: raftq-nodes
  labels: {app: raftq}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: raftq}
  ports:
    - {name: api, port: 7701, targetPort: api}
    - {name: peers, port: 8701, targetPort: peers}
---
# One machine at a time may be drained: the other nodes are a majority. Updates do not look at this.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftq
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: raftq}}
---
# The ConfigMap `raftq` overrides these settings.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raftq-defaults
data:
  RAFTQ_CLUSTER_ID: raftq
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftq
spec:
  serviceName: raftq-nodes
  replicas: 3
  # A node is ready only when there is a leader, which takes two nodes.
  podManagementPolicy: Parallel
  # In an upgrade, a node that fails soon after its start stops the rollout.
  minReadySeconds: 10
  selector: {matchLabels: {app: raftq}}
  template:
    metadata:
      labels: {app: raftq}
    spec:
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 7700
        runAsGroup: 7700
        fsGroup: 7700
        seccompProfile: {type: RuntimeDefault}
      # Only a preference, so that machines without zones can run the pods.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: raftq}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: raftq}}}
      containers:
        - name: node
          image: raftq
          # Shows in `kubectl describe pod` why a node ended.
          terminationMessagePolicy: FallbackToLogsOnError
          envFrom:
            - configMapRef: {name: raftq-defaults}
            # Settings that outlive this file's objects: RAFTQ_JOIN once the cluster runs, and its new id after a restore.
            - configMapRef: {name: raftq, optional: true}
          env:
            - {name: RAFTQ_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: RAFTQ_PEER_ADDRESS, value: "$(RAFTQ_NODE_ID).raftq-nodes:8701"}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - name: RAFTQ_MEMBERS
              value: raftq-0=raftq-0.raftq-nodes:8701,raftq-1=raftq-1.raftq-nodes:8701,raftq-2=raftq-2.raftq-nodes:8701
            - {name: RAFTQ_API_URL, value: "http://$(RAFTQ_NODE_ID).raftq-nodes.$(NAMESPACE).svc:7701"}
            # A pod never starts without its volume, so an empty one is new. Takes effect with RAFTQ_JOIN.
            - {name: RAFTQ_RESEED_EMPTY, value: "true"}
            - {name: RAFTQ_TOKENS, value: "true"}
            - {name: RAFTQ_PEER_SECRET_FILE, value: /cluster/secret}
            - {name: RAFTQ_FIRST_TOKEN_FILE, value: /cluster/first-token.json}
          ports:
            - {name: api, containerPort: 7701}
            - {name: peers, containerPort: 8701}
          startupProbe: {httpGet: {path: /healthz, port: api}, periodSeconds: 2, failureThreshold: 150}
          livenessProbe: {httpGet: {path: /healthz, port: api}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: api}, periodSeconds: 2, timeoutSeconds: 2}
          # The node still serves while the Service stops sending it new connections.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster, mountPath: /cluster, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: cluster, secret: {secretName: raftq, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
