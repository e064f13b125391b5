"""Every kind of connection under every kind of network fault, and hosts without the checkpoint storage.

No fault is repaired. Output must resume within 30 s with default timeouts, leadership must settle, and the rows must be exact.
"""

import glob
import http.client
import http.server
import itertools
import os
import re
import subprocess
import threading
import time
from pathlib import Path

import pytest

import hosts
from harness.checks import until
from harness.clusters.network_faults import (
    CLIENT_PORT,
    DATA_PORT,
    ELECTION_PORT,
    FAULTS,
    QUORUM_PORT,
    Connection,
    NetworkedCluster,
    add_rules,
    client_ports,
)
from harness.servers.http_receiver import Receiver
from harness.servers.mariadb import MariaDb
from harness.servers.postgres import Postgres

pytestmark = [pytest.mark.netns, pytest.mark.needs("nft")]

RESUME_TIMEOUT_S = 30
# Longer than any timeout that detects a fault.
OBSERVATION_S = 25
KEYS = 50
# The address at which the hosts reach the servers that a test starts.
HUB = "10.77.0.1"
SOURCE = """SET 'execution.checkpointing.interval' = '1 s';
CREATE TABLE numbers (n BIGINT, k BIGINT, t AS PROCTIME()) WITH ('connector' = 'filesystem', 'path' = '{directory}/in', 'format' = 'csv',
  'source.monitor-interval' = '300 ms');
"""
COUNTS = "SELECT n, k, COUNT(*) OVER (PARTITION BY k ORDER BY t) AS c FROM numbers"


class Counts:
    """The input and the output of a job that numbers the rows of each key."""

    def __init__(self, directory, read=None):
        self.directory, self.written = directory, 0
        self.read = read or self.read_files
        os.mkdir(f"{directory}/in")

    def sql(self, sink=None, key=""):
        sink = sink or f"'connector' = 'filesystem', 'path' = '{self.directory}/out', 'format' = 'csv'"
        table = f"CREATE TEMPORARY TABLE counts (n BIGINT, k BIGINT, c BIGINT{key}) WITH ({sink});"
        return f"{SOURCE.format(directory=self.directory)}{table} INSERT INTO counts {COUNTS};"

    def read_files(self):
        return [line for path in glob.glob(f"{self.directory}/out/part-*") for line in Path(path).read_text().split()]

    def write(self, numbers):
        hidden = Path(f"{self.directory}/in/.next")
        hidden.write_text("".join(f"{n},{n % KEYS}\n" for n in numbers))
        hidden.rename(hidden.with_name(f"{numbers[0]}.csv"))

    def advance(self, seconds):
        """Adds a row for each key, waits for the output, and checks all of it. Returns how long that took."""
        start = time.monotonic()
        self.write(range(self.written, self.written + KEYS))
        self.written += KEYS
        until("the new rows are committed", lambda: len(self.read()) >= self.written or time.sleep(0.4), seconds)
        took = time.monotonic() - start
        assert sorted(self.read()) == sorted(f"{n},{n % KEYS},{n // KEYS + 1}" for n in range(self.written))
        return took

    def check_progress(self, seconds=OBSERVATION_S):
        end = time.monotonic() + seconds
        pauses = []
        while len(pauses) < 3 or time.monotonic() < end:
            pauses.append(self.advance(RESUME_TIMEOUT_S))
        print(f"longest pause: {max(pauses):.1f} s")


def start_cluster(binary, directory, cleanup, unmounted=(), keys=(), **sizes):
    cluster = NetworkedCluster(binary, directory, **sizes)
    cluster.unmounted, cluster.keys = set(unmounted), list(keys)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    return cluster


def start_job(cluster, parallelism=2):
    counts = Counts(cluster.directory)
    job = cluster.submit(counts.sql(), "-p", str(parallelism))
    counts.advance(90)
    return counts, job


def existing(cluster, clients, servers, port):
    """The first established connection from one of the clients to one of the servers."""
    return next(Connection([client], server, port) for client in clients for server in servers if cluster.flows(client, server, port))


def keeper_leader(cluster):
    return next(filter(cluster.is_keeper_leader, cluster.keepers))


def followers(cluster):
    return [name for name in cluster.keepers if not cluster.is_keeper_leader(name)]


ENSEMBLE = {"keepers": 3}
NO_SPARE = {"task_managers": 2}
# The size of the cluster, and the connections to break. The job runs on tm0 and tm1, and jm0 leads.
CONNECTIONS = {
    "data": ({}, lambda c: [Connection(["tm0"], "tm1", DATA_PORT)]),
    "data-without-spare": (NO_SPARE, lambda c: [Connection(["tm0"], "tm1", DATA_PORT)]),
    "data-of-one-host": ({}, lambda c: [Connection(["tm1", "tm2"], "tm0", DATA_PORT), *(Connection(["tm0"], to, DATA_PORT) for to in ("tm1", "tm2"))]),
    "taskmanager-leader": ({}, lambda c: [Connection(["tm0"], "jm0", c.rpc["jm0"])]),
    "taskmanager-leader-without-spare": (NO_SPARE, lambda c: [Connection(["tm0"], "jm0", c.rpc["jm0"])]),
    "all-taskmanagers-leader": ({}, lambda c: [Connection(c.workers, "jm0", c.rpc["jm0"])]),
    "standby-leader": ({}, lambda c: [Connection(["jm1"], "jm0", c.rpc["jm0"])]),
    "between-jobmanagers": ({}, lambda c: [Connection(["jm1"], "jm0", c.rpc["jm0"]), Connection(["jm0"], "jm1", c.rpc["jm1"])]),
    "rest-forwarding": ({}, lambda c: [Connection(["jm1"], "jm0", c.rest["jm0"])]),
    "leader-zookeeper": (ENSEMBLE, lambda c: [existing(c, ["jm0"], c.keepers, CLIENT_PORT)]),
    "leader-only-zookeeper": ({}, lambda c: [Connection(["jm0"], "zk1", CLIENT_PORT)]),
    "standby-zookeeper": ({}, lambda c: [Connection(["jm1"], "zk1", CLIENT_PORT)]),
    "taskmanager-zookeeper": (NO_SPARE, lambda c: [Connection(["tm0"], "zk1", CLIENT_PORT)]),
    "follower-quorum": (ENSEMBLE, lambda c: [Connection([busiest_follower(c)], keeper_leader(c), QUORUM_PORT)]),
    "all-followers-quorum": (ENSEMBLE, lambda c: [Connection(followers(c), keeper_leader(c), QUORUM_PORT)]),
    "election": (ENSEMBLE, lambda c: [existing(c, followers(c), followers(c), ELECTION_PORT)]),
}
NO_WORKING_PATH = {("data-without-spare", "requests-lost"), ("data-without-spare", "responses-lost")}
NO_LASTING_FLOW = {(kind, "dropped-flow") for kind in ("data-of-one-host", "between-jobmanagers", "rest-forwarding")}
QUICK = {("data", "requests-lost"), ("all-taskmanagers-leader", "rejected-port")}
CELLS = [
    pytest.param(*cell, marks=() if cell in QUICK else pytest.mark.nightly)
    for cell in itertools.product(CONNECTIONS, FAULTS)
    if cell not in NO_WORKING_PATH | NO_LASTING_FLOW
]


def busiest_follower(cluster):
    """The follower that serves the leading JobManager, if one does."""
    return max(followers(cluster), key=lambda name: len(cluster.flows("jm0", name, CLIENT_PORT)))


@pytest.mark.parametrize(("kind", "fault"), CELLS)
def test_output_resumes_while_the_fault_lasts(binary, directory, cleanup, kind, fault):
    sizes, select = CONNECTIONS[kind]
    cluster = start_cluster(binary, directory, cleanup, **sizes)
    counts, job = start_job(cluster)
    assert cluster.flows("tm0", "tm1", DATA_PORT) and cluster.leading() == ("jm0", 1)

    for connection in select(cluster):
        cluster.inject(fault, connection)
    if kind == "election":
        # These connections matter only when the leader fails.
        leader = keeper_leader(cluster)
        cluster.kill(leader)
        cluster.start(leader)
    counts.check_progress(0 if (kind, fault) in QUICK else OBSERVATION_S)

    epoch = max(cluster.ask("/v1/streamkeeper/leader", name=name, timeout=10)["leader"]["epoch"] for name in cluster.rest)
    assert epoch <= (3 if kind == "between-jobmanagers" else 2), "leadership flaps"
    if not kind.startswith(("data", "taskmanager-leader", "all-taskmanagers")):
        assert until("the job is shown", lambda: cluster.job(job))["restarts"] == 0


@pytest.mark.nightly
def test_leadership_stays_when_no_job_manager_is_reachable(binary, directory, cleanup):
    cluster = start_cluster(binary, directory, cleanup)
    for name, port in cluster.rpc.items():
        cluster.inject("rejected-port", Connection(cluster.workers, name, port))
    time.sleep(OBSERVATION_S)
    assert cluster.leading() == ("jm0", 1)
    assert "cannot reach the leader" in str(cluster.ask("/v1/streamkeeper/events?limit=1000", timeout=10))


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_backpressure_and_pauses_break_no_connection(binary, directory, cleanup):
    """The sink's server stops reading in the middle of a large request, for longer than all timeouts."""
    cluster = start_cluster(binary, directory, cleanup, task_managers=2)
    postgres = start_postgres(directory, cleanup, listen=HUB)
    postgres.ask("CREATE TABLE wide (n BIGINT, s TEXT)")
    postgres.ask("""CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(35); RETURN NEW; END';
        CREATE TRIGGER wait BEFORE INSERT ON wide FOR EACH ROW WHEN (NEW.n = 1) EXECUTE FUNCTION wait()""")
    job = cluster.submit(f"""SET 'restart-strategy.type' = 'none';
        CREATE TEMPORARY TABLE generated (n BIGINT) WITH ('connector' = 'datagen', 'fields.n.kind' = 'sequence', 'fields.n.start' = '1',
          'fields.n.end' = '2000', 'rows-per-second' = '400');
        CREATE TEMPORARY TABLE wide (n BIGINT, s STRING) WITH ('connector' = 'jdbc', 'url' = '{postgres.url.replace("127.0.0.1", "10.77.0.1")}',
          'table-name' = 'wide', 'username' = 'postgres', 'password' = '', 'sink.max-retries' = '0');
        INSERT INTO wide SELECT n, s FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY n ORDER BY PROCTIME()) AS r
          FROM (SELECT n, REPEAT(MD5(CAST(n AS STRING)), 600) AS s FROM generated)) WHERE r = 1;""", "-p", "2")
    cluster.wait_running(job)
    for name in ("tm0", "jm0", "tm1"):
        cluster.freeze(name)
        time.sleep(5)
        cluster.thaw(name)
    until("the job has ended", lambda: (cluster.job(job) or {}).get("state") in ("FINISHED", "FAILED"), 120)
    assert (cluster.job(job)["state"], postgres.ask("SELECT COUNT(*) FROM wide"), cluster.leading()) == ("FINISHED", ["2000"], ("jm0", 1))


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_table_reads_resume_after_a_dropped_flow(binary, directory, cleanup):
    cluster = start_cluster(binary, directory, cleanup, keys=["sql.postgres.port=5432"], task_managers=1)
    query = [*cluster.within("jm0"), "psql", "-h", "127.0.0.1", "-AtF,", "-c", "SELECT n, k, c FROM counts"]
    counts = Counts(directory, lambda: subprocess.run(query, capture_output=True, text=True, check=False).stdout.split())
    script = f"{SOURCE.format(directory=directory)}CREATE MATERIALIZED TABLE counts AS {COUNTS};"
    subprocess.run([binary, "sql", "-m", f"{cluster.host('jm0')}:{cluster.rest['jm0']}", "-f", "-"], input=script, text=True, check=True)
    counts.advance(90)

    cluster.inject("dropped-flow", Connection(["jm0"], "tm0", DATA_PORT))
    counts.check_progress(0)


def start_postgres(directory, cleanup, listen=None):
    os.chmod(directory, 0o755)
    os.mkdir(f"{directory}/postgres")
    server = Postgres(f"{directory}/postgres")
    cleanup.callback(server.stop)
    if listen:
        Path(f"{server.directory}/data/pg_hba.conf").write_text("host all all all trust\n")
        options = f"-p {server.port} -h 127.0.0.1,{listen} -k {server.directory} -c wal_level=logical"
        server.control("pg_ctl", "-w", "-l", f"{server.directory}/log", "-o", options, "start")
    else:
        server.start()
    return server


def database_sink(server, directory):
    server.ask("CREATE TABLE counts (n BIGINT PRIMARY KEY, k BIGINT, c BIGINT)")
    counts = Counts(directory, lambda: server.ask("SELECT CONCAT(n, ',', k, ',', c) FROM counts"))
    options = f"'connector' = 'jdbc', 'url' = '{server.url}', 'table-name' = 'counts', 'username' = '{server.user}', 'password' = ''"
    return server.port, counts, counts.sql(options, ", PRIMARY KEY (n) NOT ENFORCED")


def postgres_sink(directory, cleanup):
    return database_sink(start_postgres(directory, cleanup), directory)


def mariadb_sink(directory, cleanup):
    server = MariaDb(directory)
    cleanup.callback(server.stop)
    server.start()
    server.ask("CREATE DATABASE shop; CREATE USER al@localhost; GRANT ALL ON shop.* TO al@localhost", "mysql")
    return database_sink(server, directory)


def start_kafka(directory, cleanup, host):
    from harness.servers.kafka import Broker

    broker = Broker(directory, host=host)
    cleanup.callback(broker.stop)
    broker.start()
    broker.wait()
    broker.create("counts", partitions=1)
    return broker


def kafka_sink(directory, cleanup, host="127.0.0.1"):
    broker = start_kafka(directory, cleanup, host)
    counts = Counts(directory, lambda: [message.value().decode().strip() for message in broker.read("counts")])
    options = f"""'connector' = 'kafka', 'topic' = 'counts', 'properties.bootstrap.servers' = '{broker.address}', 'format' = 'csv',
        'sink.delivery-guarantee' = 'exactly-once', 'sink.transactional-id-prefix' = 'counts'"""
    return broker.port, counts, counts.sql(options)


def s3_sink(directory, cleanup):
    from harness.servers.s3 import BUCKET, S3

    s3 = S3(directory)
    cleanup.callback(s3.stop)

    class KeepAliveProxy(http.server.BaseHTTPRequestHandler):
        """Unlike S3, moto closes each connection after one request."""

        protocol_version = "HTTP/1.1"

        def forward(self):
            upstream = http.client.HTTPConnection("127.0.0.1", s3.port)
            upstream.request(self.command, self.path, self.rfile.read(int(self.headers.get("content-length", 0))), dict(self.headers))
            response = upstream.getresponse()
            self.send_response_only(response.status)
            for name, value in response.getheaders():
                if name.lower() != "connection":
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response.read())

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    proxy = http.server.ThreadingHTTPServer(("127.0.0.1", 0), KeepAliveProxy)
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    cleanup.callback(proxy.shutdown)
    settings = s3.settings() | {"s3.endpoint": f"http://127.0.0.1:{proxy.server_port}"}
    Path(directory, "config.yaml").write_text("".join(f"{key}: {value}\n" for key, value in settings.items()))
    counts = Counts(directory, lambda: s3.lines("out/"))
    return proxy.server_port, counts, counts.sql(f"'connector' = 'filesystem', 'path' = 's3://{BUCKET}/out', 'format' = 'csv'")


@pytest.mark.nightly
@pytest.mark.parametrize("lost", [("sport", "dport"), ("sport",), ("dport",)], ids=["both", "requests", "responses"])
@pytest.mark.parametrize("sink", [
    pytest.param(postgres_sink, marks=pytest.mark.needs("postgres")),
    pytest.param(mariadb_sink, marks=pytest.mark.needs("mariadb")),
    pytest.param(kafka_sink, marks=pytest.mark.needs("kafka")),
    s3_sink,
])
def test_output_resumes_after_dropped_flows_to_a_service(binary, directory, cleanup, sink, lost):
    hosts.ip("link", "set", "lo", "up")
    port, counts, script = sink(directory, cleanup)
    Path(directory, "job.sql").write_text(script)
    with open(f"{directory}/config.yaml", "a") as config:
        config.write(f"execution.checkpointing.dir: {directory}/checkpoints\n")
    job = subprocess.Popen([binary, "sql", "-f", "job.sql"], cwd=directory, env=os.environ | {"STREAMKEEPER_CONF": config.name})
    cleanup.callback(job.wait)
    cleanup.callback(job.kill)
    counts.advance(120)

    flows = ",".join(until("the job is connected", lambda: client_ports(f"127.0.0.1:{port}", pid=job.pid)))
    add_rules([f"tcp {end} {{ {flows} }} drop" for end in lost])
    counts.check_progress(0)


def remote_postgres_sink(directory, cleanup):
    server = start_postgres(directory, cleanup, listen=HUB)
    server.url = server.url.replace("127.0.0.1", HUB)
    return database_sink(server, directory)


def remote_kafka_sink(directory, cleanup):
    return kafka_sink(directory, cleanup, HUB)


def remote_http_sink(directory, cleanup):
    receiver = Receiver(host=HUB)
    cleanup.callback(receiver.server.shutdown)
    counts = Counts(directory, lambda: [f"{row['n']},{row['k']},{row['c']}" for row in receiver.rows])
    return receiver.server.server_port, counts, counts.sql(f"'connector' = 'http', 'url' = '{receiver.url}'")


def remote_source(directory, options, write):
    """The job of `Counts`, with its input in an external system."""
    counts = Counts(directory)
    counts.write = write
    script = re.sub(r"CREATE TABLE numbers .*?;", f"CREATE TEMPORARY TABLE numbers (n BIGINT, k BIGINT, t AS PROCTIME()) WITH ({options});",
                    counts.sql(), flags=re.DOTALL)
    return counts, script


def remote_kafka_source(directory, cleanup):
    broker = start_kafka(directory, cleanup, HUB)
    producer = broker.producer()

    def write(numbers):
        for n in numbers:
            producer.produce("counts", f"{n},{n % KEYS}")
        producer.flush()

    options = f"""'connector' = 'kafka', 'topic' = 'counts', 'properties.bootstrap.servers' = '{broker.address}', 'format' = 'csv',
        'scan.startup.mode' = 'earliest-offset'"""
    return broker.port, *remote_source(directory, options, write)


def cut_off_from_service(cluster, port, names, fault):
    for name in names:
        action = "drop" if fault == "dropped" else "reject with tcp reset"
        add_rules([f"ip saddr {cluster.host(name)} tcp dport {port} {action}"])


def connected_workers(cluster, port):
    return until("a task is connected", lambda: [name for name in cluster.workers if client_ports(f"{HUB}:{port}", cluster.net.within(name))])


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["dropped", "rejected"])
@pytest.mark.parametrize("service", [
    pytest.param(remote_postgres_sink, marks=pytest.mark.needs("postgres")),
    pytest.param(remote_kafka_sink, marks=pytest.mark.needs("kafka")),
    pytest.param(remote_kafka_source, marks=pytest.mark.needs("kafka")),
    remote_http_sink,
])
def test_job_leaves_the_only_host_that_cannot_reach_its_service(binary, directory, cleanup, service, fault):
    cluster = start_cluster(binary, directory, cleanup, task_managers=2)
    port, counts, script = service(directory, cleanup)
    cluster.submit(script)
    counts.advance(90)

    cut_off_from_service(cluster, port, connected_workers(cluster, port), fault)
    counts.check_progress(0)


@pytest.mark.nightly
@pytest.mark.needs("postgres")
@pytest.mark.parametrize("also", [[], ["jm0"]], ids=["alone", "with the leader"])
def test_shared_reader_leaves_a_host_that_cannot_reach_its_database(binary, directory, cleanup, also):
    cluster = start_cluster(binary, directory, cleanup, keys=["sql.postgres.port=5432"], task_managers=2)
    server = start_postgres(directory, cleanup, listen=HUB)
    server.ask("CREATE TABLE counts (n BIGINT PRIMARY KEY, k BIGINT, c BIGINT)")
    query = [*cluster.within("jm1"), "psql", "-h", "127.0.0.1", "-AtF,", "-c", "SELECT n, k, c FROM counts"]
    counts = Counts(directory, lambda: subprocess.run(query, capture_output=True, text=True, check=False).stdout.split())
    counts.write = lambda numbers: server.ask("INSERT INTO counts VALUES " + ",".join(f"({n},{n % KEYS},{n // KEYS + 1})" for n in numbers))
    script = f"""CREATE CONNECTION shop WITH ('type' = 'postgres-cdc', 'hostname' = '{HUB}', 'port' = '{server.port}',
        'database-name' = 'postgres', 'username' = 'postgres', 'password' = '');
        CREATE MATERIALIZED TABLE counts AS SELECT * FROM shop.public.counts;"""
    subprocess.run([binary, "sql", "-m", f"{cluster.host('jm0')}:{cluster.rest['jm0']}", "-f", "-"], input=script, text=True, check=True)
    counts.advance(90)

    cut_off_from_service(cluster, server.port, [*connected_workers(cluster, server.port), *also], "dropped")
    counts.check_progress(0)
    assert cluster.leading() == (("jm1", 2) if also else ("jm0", 1))


@pytest.mark.nightly
def test_job_stays_while_no_host_reaches_its_service(binary, directory, cleanup):
    cluster = start_cluster(binary, directory, cleanup, task_managers=2)
    port, counts, script = remote_http_sink(directory, cleanup)
    job = cluster.submit(script)
    counts.advance(90)

    cut_off_from_service(cluster, port, [*cluster.workers, *cluster.rest], "dropped")
    threading.Timer(OBSERVATION_S, subprocess.run, [["nft", "delete", "table", "inet", "faults"]]).start()
    assert counts.advance(OBSERVATION_S + 2 * RESUME_TIMEOUT_S) > OBSERVATION_S - 1
    assert (cluster.job(job)["restarts"], cluster.leading()) == (0, ("jm0", 1))


def hide_checkpoints(cluster, name):
    subprocess.run(["nsenter", f"--mount=/proc/{cluster.running[name].pid}/ns/mnt", "mount", "-t", "tmpfs", "none", cluster.checkpoints], check=True)


def test_task_manager_without_the_checkpoint_mount_is_blocked_until_repaired(binary, directory, cleanup):
    cluster = start_cluster(binary, directory, cleanup, unmounted=["tm0"], task_managers=2)
    until("it is blocked", lambda: cluster.states() == {"tm0": "BLOCKED", "tm1": "ACTIVE"})
    counts = Counts(directory)
    job = cluster.submit(counts.sql(), "-p", "2")
    until("the job names the cause", lambda: "does not share the checkpoint directory" in str(cluster.job(job)))

    cluster.repair_mount("tm0")
    counts.advance(60)
    assert (cluster.states()["tm0"], cluster.job(job)["restarts"], cluster.leading()) == ("ACTIVE", 0, ("jm0", 1))


@pytest.mark.nightly
def test_job_leaves_a_task_manager_that_loses_the_checkpoint_mount(binary, directory, cleanup):
    cluster = start_cluster(binary, directory, cleanup, unmounted=["tm0"])
    cluster.repair_mount("tm0")
    until("it is unblocked", lambda: set(cluster.states().values()) == {"ACTIVE"})
    counts, _ = start_job(cluster)

    hide_checkpoints(cluster, "tm0")
    counts.check_progress(0)
    assert cluster.states()["tm0"] == "BLOCKED"


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_sink_that_waits_for_its_undo_log_leaves_a_task_manager_that_loses_the_checkpoint_mount(binary, directory, cleanup):
    cluster = start_cluster(binary, directory, cleanup, unmounted=["tm0", "tm1"], task_managers=2)
    for name in cluster.workers:
        cluster.repair_mount(name)
    until("both are unblocked", lambda: set(cluster.states().values()) == {"ACTIVE"})
    port, counts, script = remote_postgres_sink(directory, cleanup)
    # No checkpoint fails that would reveal the loss.
    script = script.replace("'1 s';", "'1 h'; SET 'table.exec.sink.upsert-write-ahead' = 'FORCE';", 1)
    latest = f"SELECT n, MAX(k), COUNT(*) + n / {KEYS} FROM numbers GROUP BY n"
    cluster.submit(script.replace(COUNTS, latest))
    counts.advance(90)

    (worker,) = connected_workers(cluster, port)
    hide_checkpoints(cluster, worker)
    counts.check_progress(0)
    assert cluster.states()[worker] == "BLOCKED"


@pytest.mark.nightly
def test_leader_without_the_checkpoint_mount_is_replaced(binary, directory, cleanup):
    cluster = start_cluster(binary, directory, cleanup, unmounted=["jm0"])
    until("the standby leads", lambda: cluster.leading() == ("jm1", 2))
    start_job(cluster)
    assert cluster.leading() == ("jm1", 2)
