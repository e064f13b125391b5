# Configuration of all JobManagers and TaskManagers. All keys: docs/reference/keys.md
high-availability.zookeeper.quorum: keeper-0.keeper:2181,keeper-1.keeper:2181,keeper-2.keeper:2181
# The volume that all pods share. With s3://bucket/checkpoints, it holds only the secret.
execution.checkpointing.dir: /checkpoints
execution.checkpointing.savepoint-dir: /checkpoints/savepoints
execution.checkpointing.interval: 10 s
taskmanager.numberOfTaskSlots: 4
# State beyond this fraction of the container's memory limit spills to io.tmp.dirs.
taskmanager.memory.managed.fraction: 0.4
# How long jobs may take to move when a pod stops. Keep it 30 s below terminationGracePeriodSeconds.
taskmanager.drain.timeout: 60 s
taskmanager.data.port: 6122
# Protects the ports and the znodes, and encrypts passwords in SQL. An init container generates it.
security.hosts.secret: file:/checkpoints/.hosts-secret
jobmanager.bind-host: 0.0.0.0
taskmanager.bind-host: 0.0.0.0
rest.bind-address: 0.0.0.0
io.tmp.dirs: /tmp
env.log.dir: /tmp/log
