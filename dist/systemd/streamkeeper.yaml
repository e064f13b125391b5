# Configuration of the Streamkeeper services. The CLI reads it with STREAMKEEPER_CONF=/etc/streamkeeper/streamkeeper.yaml.
# The manual is in /usr/share/doc/streamkeeper: reference/keys.md lists all keys; see also operations/cluster.md and security.md.

# streamkeeper-standalone embeds a ZooKeeper server. The other services connect to this quorum.
high-availability.zookeeper.quorum: 127.0.0.1:2181

# In a multi-host cluster, use a directory that all hosts share, or s3://bucket/checkpoints.
execution.checkpointing.dir: /var/lib/streamkeeper/checkpoints
execution.checkpointing.interval: 10 s

# How long jobs may take to move when a TaskManager stops. Keep it 30 s below TimeoutStopSec of the units.
taskmanager.drain.timeout: 60 s

env.log.dir: /var/log/streamkeeper
io.tmp.dirs: /var/lib/streamkeeper

# Protects the ports and the znodes, and encrypts passwords in SQL. The package generates it; in a multi-host cluster, copy
# one host's file to the others. `sudo streamkeeper user admin` prints the login.
security.hosts.secret: file:/etc/streamkeeper/hosts-secret

# The services listen only on loopback until these keys are set. Enable TLS for the REST API first.
# jobmanager.bind-host: 0.0.0.0
# taskmanager.bind-host: 0.0.0.0
# rest.bind-address: 0.0.0.0
