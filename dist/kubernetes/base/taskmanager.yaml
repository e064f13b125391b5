# A headless Service, which gives each pod a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: taskmanager
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: taskmanager}
  ports:
    - {name: data, port: 6122}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: taskmanager
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: taskmanager}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: taskmanager
spec:
  serviceName: taskmanager
  replicas: 2
  podManagementPolicy: Parallel
  # In a rolling update, gives jobs time to recover before the next pod restarts.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: taskmanager}
  template:
    metadata:
      labels: {app.kubernetes.io/name: taskmanager}
    spec:
      # On SIGTERM the jobs move away first: see taskmanager.drain.timeout in streamkeeper.yaml.
      terminationGracePeriodSeconds: 90
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: taskmanager}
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
        - name: taskmanager
          image: streamkeeper
          args: [taskmanager, --set, taskmanager.host=$(POD).taskmanager, --set, taskmanager.resource-id=$(POD)]
          env:
            - {name: STREAMKEEPER_CONF, value: /etc/streamkeeper/streamkeeper.yaml}
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: data, containerPort: 6122}
          readinessProbe: {tcpSocket: {port: data}}
          livenessProbe: {tcpSocket: {port: data}, initialDelaySeconds: 30}
          resources:
            requests: {cpu: "1", memory: 2Gi}
            # The state budget is a fraction of this limit: see streamkeeper.yaml.
            limits: {memory: 2Gi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: checkpoints, mountPath: /checkpoints}
            - {name: tmp, mountPath: /tmp}
            - {name: configuration, mountPath: /etc/streamkeeper}
      volumes:
        - {name: checkpoints, persistentVolumeClaim: {claimName: checkpoints}}
        - {name: tmp, emptyDir: {}}
        - {name: configuration, configMap: {name: streamkeeper}}
