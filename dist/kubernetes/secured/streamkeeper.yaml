# Replaces base/streamkeeper.yaml: the same settings, with users and certificates in place of the generated secret.
high-availability.zookeeper.quorum: keeper-0.keeper:2181,keeper-1.keeper:2181,keeper-2.keeper:2181
# The volume that all pods share. With s3://bucket/checkpoints, no volume is needed.
execution.checkpointing.dir: /checkpoints
execution.checkpointing.savepoint-dir: /checkpoints/savepoints
execution.checkpointing.interval: 10 s
taskmanager.numberOfTaskSlots: 4
# State beyond this fraction of the container's memory limit spills to io.tmp.dirs.
taskmanager.memory.managed.fraction: 0.4
# How long jobs may take to move when a pod stops. Keep it 30 s below terminationGracePeriodSeconds.
taskmanager.drain.timeout: 60 s
taskmanager.data.port: 6122
jobmanager.bind-host: 0.0.0.0
taskmanager.bind-host: 0.0.0.0
rest.bind-address: 0.0.0.0
io.tmp.dirs: /tmp
env.log.dir: /tmp/log

security.rest.users: /secrets/users
security.ssl.rest.enabled: true
security.ssl.rest.cert: /secrets/tls.crt
security.ssl.rest.key: /secrets/tls.key
security.ssl.rest.ca: /secrets/ca.crt
security.ssl.internal.enabled: true
security.ssl.internal.cert: /secrets/tls.crt
security.ssl.internal.key: /secrets/tls.key
security.ssl.internal.ca: /secrets/ca.crt
high-availability.zookeeper.client.acl: creator
high-availability.zookeeper.client.digest: file:/secrets/zookeeper-login
