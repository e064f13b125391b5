apiVersion: v1
kind: Service
metadata:
  name: keeper
spec:
  clusterIP: None
  # The servers must resolve each other before they are ready, because readiness requires a quorum.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: keeper}
  ports:
    - {name: client, port: 2181}
    - {name: quorum, port: 2888}
    - {name: election, port: 3888}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: keeper
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: keeper}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keeper
spec:
  serviceName: keeper
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: keeper}
  template:
    metadata:
      labels: {app.kubernetes.io/name: keeper}
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: keeper}
      securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: keeper
          image: streamkeeper
          args: [keeper, --config, /etc/streamkeeper/zoo.cfg, --data-dir, /data/zookeeper, --my-id, $(NUMBER)]
          env:
            # Kubernetes 1.28 and later set this label on each pod of a StatefulSet.
            - name: NUMBER
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
          ports:
            - {name: client, containerPort: 2181}
            - {name: quorum, containerPort: 2888}
            - {name: election, containerPort: 3888}
          # A server responds to clients only while it is part of a quorum.
          readinessProbe:
            exec: {command: [streamkeeper, zk, -server, "127.0.0.1:2181", ls, /]}
            timeoutSeconds: 5
          livenessProbe:
            tcpSocket: {port: client}
            initialDelaySeconds: 30
          resources:
            requests: {cpu: 100m, memory: 512Mi}
            # All znodes are in memory; a million small ones take about 300 MiB.
            limits: {memory: 512Mi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: configuration, mountPath: /etc/streamkeeper}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: configuration, configMap: {name: streamkeeper}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 5Gi}
