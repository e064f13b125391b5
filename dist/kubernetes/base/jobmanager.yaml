# The endpoint for clients and the web UI. A standby JobManager forwards requests to the leader.
apiVersion: v1
kind: Service
metadata:
  name: streamkeeper
spec:
  selector: {app.kubernetes.io/name: jobmanager}
  ports:
    - {name: rest, port: 8081}
---
# A headless Service, which gives each pod a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: jobmanager
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: jobmanager}
  ports:
    - {name: rpc, port: 6123}
    - {name: rest, port: 8081}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: jobmanager
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: jobmanager}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: jobmanager
spec:
  serviceName: jobmanager
  replicas: 2
  podManagementPolicy: Parallel
  # In a rolling update, gives jobs time to recover before the next pod restarts.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: jobmanager}
  template:
    metadata:
      labels: {app.kubernetes.io/name: jobmanager}
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: jobmanager}
      securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      # The first pod generates the cluster's secret on the shared volume.
      initContainers:
        - name: secret
          image: streamkeeper
          args: [user, generate-secret, /checkpoints/.hosts-secret]
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 128Mi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: checkpoints, mountPath: /checkpoints}
      containers:
        - name: jobmanager
          image: streamkeeper
          args: [jobmanager, --set, jobmanager.rpc.address=$(POD).jobmanager]
          env:
            - {name: STREAMKEEPER_CONF, value: /etc/streamkeeper/streamkeeper.yaml}
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: rpc, containerPort: 6123}
            - {name: rest, containerPort: 8081}
          readinessProbe: {httpGet: {path: /readyz, port: rest}}
          livenessProbe: {httpGet: {path: /healthz, port: rest}, initialDelaySeconds: 30}
          resources:
            requests: {cpu: 100m, memory: 1Gi}
            limits: {memory: 1Gi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: checkpoints, mountPath: /checkpoints}
            - {name: tmp, mountPath: /tmp}
            - {name: configuration, mountPath: /etc/streamkeeper}
      volumes:
        - {name: checkpoints, persistentVolumeClaim: {claimName: checkpoints}}
        - {name: tmp, emptyDir: {}}
        - {name: configuration, configMap: {name: streamkeeper}}
