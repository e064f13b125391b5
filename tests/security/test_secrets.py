"""A marker in every secret option reaches no output, response, znode, log, checkpoint or compiled plan."""

import contextlib
import json
import os
import re
import socket
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import pytest
import yaml

from harness.checks import until
from harness.paths import ROOT
from harness.peers.connector_jars import compile_ledger, settings
from harness.servers.binlog_server import BinlogServer
from server import free_port

MARKER = "planted"
# Secrets that no declaration names.
UNDECLARED = ["pasword", "header.X-Tenant", "properties.ssl.keystore.key", "properties.vendor.pin", "jdbc.properties.pin"]
NUMBERS = "CREATE TEMPORARY TABLE numbers (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '20');"


def table(name, options):
    return f"CREATE TABLE `{name}` (n INT) WITH ({', '.join(f'{key!r} = {value!r}' for key, value in options.items())});"


class Cluster:
    """A `standalone`, and everything that it and its clients have printed."""

    def __init__(self, binary, directory, cleanup):
        self.binary, self.directory = binary, Path(directory)
        self.rest, self.keeper = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        self.outputs = {}
        self.cleanup = cleanup

    def spawn(self, *arguments):
        with (self.directory / f"{arguments[0]}.log").open("w") as log:
            process = subprocess.Popen([self.binary, *arguments], cwd=self.directory, stdout=log, stderr=log)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def start(self, role, *arguments):
        self.spawn(role, f"--set=rest.port={self.rest.split(':')[1]}", "--set=jobmanager.rpc.port=0", *arguments)
        until("the leader is ready", lambda: "default_database" in self.run("run", "-m", self.rest, "-e", "SHOW DATABASES", check=False))

    def run(self, *arguments, check=True):
        done = subprocess.run([self.binary, *arguments], cwd=self.directory, capture_output=True, text=True, timeout=120, check=False)
        assert not check or done.returncode == 0, done.stderr
        self.outputs[f"{len(self.outputs)}: {arguments[0]}"] = done.stdout + done.stderr
        return done.stdout + done.stderr

    def sql(self, script, *options, check=True):
        return self.run("run", "-m", self.rest, *options, "-e", script, check=check)

    def get(self, path):
        try:
            with urllib.request.urlopen(f"http://{self.rest}{path}", timeout=60) as response:
                self.outputs[path] = response.read().decode()
        except urllib.error.HTTPError as error:
            self.outputs[path] = error.read().decode()
        return self.outputs[path]

    def leaks(self):
        files = {}
        for path in (Path(parent, name) for parent, _, names in os.walk(self.directory) for name in names):
            # The running cluster deletes temporary files and old checkpoints.
            with contextlib.suppress(FileNotFoundError):
                files[str(path)] = path.read_bytes().decode("latin-1") if path.is_file() else ""
        return {place: found for place, text in (self.outputs | files).items() if (found := re.findall(f".{{0,60}}{MARKER}", text))}


@pytest.fixture
def cluster(binary, directory, cleanup):
    return Cluster(binary, directory, cleanup)


def test_marker_in_every_secret_option_is_never_revealed(cluster):
    cluster.start("standalone", "--data-dir=data", f"--zookeeper-port={cluster.keeper.split(':')[1]}",
                  "--set=taskmanager.numberOfTaskSlots=4", "--set=execution.checkpointing.interval=200 ms")
    described = json.loads(cluster.get("/v1/streamkeeper/connectors"))
    of_formats = [f"{each['name']}.{option['name']}" for each in described["formats"] for option in each["options"] if option["is_secret"]]
    secrets = {each["name"]: [option["name"] for option in each["options"] if option["is_secret"]] for each in described["connectors"]}
    assert "s3.sse.key" in secrets["iceberg"] and of_formats
    tables = [table(name, {"connector": name} | dict.fromkeys([*own, *of_formats, *UNDECLARED], MARKER)) for name, own in secrets.items()]
    cluster.sql("".join(tables) + f"CREATE DATABASE d WITH ('password' = '{MARKER}');"
                f"CREATE VIEW v AS SELECT * FROM jdbc /*+ OPTIONS('password' = '{MARKER}') */")
    shows = "".join(f"SHOW CREATE TABLE `{name}`;" for name in secrets)
    assert cluster.sql(shows + "SHOW CREATE VIEW v").count("CREATE TABLE") == len(secrets)
    assert cluster.run("sql", "-e", "".join(tables) + shows).count("CREATE TABLE") == len(secrets)

    # A job whose connectors accept their secrets, so that it takes checkpoints.
    lake = {"connector": "iceberg", "catalog-type": "hadoop", "warehouse": f"{cluster.directory}/lake", "s3.sse.type": "kms"}
    lake |= dict.fromkeys([*secrets["iceberg"], "header.X-Tenant"], MARKER)
    znodes = {"connector": "zookeeper", "zookeeper.quorum": cluster.keeper, "path": "/rows", "mode": "children", "format": "json",
              "zookeeper.digest": f"a:{MARKER}"}
    sinks = table("lake", lake) + table("znodes", znodes).replace("(n INT)", "(k STRING PRIMARY KEY NOT ENFORCED, n INT)")
    inserts = "STATEMENT SET BEGIN INSERT INTO lake SELECT n FROM numbers; INSERT INTO znodes SELECT CAST(n AS STRING), n FROM numbers; END;"
    cluster.sql(sinks)
    job = json.loads(cluster.sql(f"{NUMBERS} EXECUTE {inserts}", "--detached", "--json").splitlines()[0])["jobid"]
    until("a checkpoint completes", lambda: json.loads(cluster.get(f"/jobs/{job}/checkpoints")).get("counts", {}).get("completed"))
    cluster.run("savepoint", job, "-m", cluster.rest)
    cluster.run("info", job, "-m", cluster.rest)

    routes = re.findall(r'\(GET, \w+, "([^"]+)"', (ROOT / "crates/cluster/src/rest/routes.rs").read_text())
    paths = [path for route in routes if "{" not in (path := route.replace("{jobid}", job)) and not path.endswith("thread-dump")]
    assert len(paths) > 30
    for path in [*paths, "/v1/streamkeeper/zookeeper?path=/catalog/default_database/iceberg"]:
        cluster.get(path)
    cluster.run("stop", job, "-m", cluster.rest)

    # The same job without a cluster, from a compiled plan.
    script = NUMBERS.replace("'rows-per-second'", "'number-of-rows'") + sinks.replace("/rows", "/local")
    cluster.run("sql", "-e", f"{script} COMPILE PLAN 'plan.json' FOR {inserts} EXPLAIN {inserts}")
    assert "does not store secrets" in cluster.run("sql", "-e", "EXECUTE PLAN 'plan.json'", check=False)
    retained = ["dir=local", "interval=100 ms", "externalized-checkpoint-retention=RETAIN_ON_CANCELLATION"]
    cluster.run("sql", *(f"--set=execution.checkpointing.{key}" for key in retained), "-e", f"{script} EXECUTE PLAN 'plan.json'")
    assert cluster.run("zk", "-server", cluster.keeper, "stat", "/local").count("numChildren = 20") == 1

    assert cluster.leaks() == {}


def test_table_with_encrypted_secrets_can_be_repeated_and_planned(cluster):
    cluster.start("standalone", "--data-dir=data", "--zookeeper-port=0")
    options = {"connector": "kafka", "topic": "t", "format": "json", "properties.bootstrap.servers": f"127.0.0.1:{free_port()}",
               "properties.security.protocol": "SASL_SSL", "properties.sasl.mechanism": "SCRAM-SHA-256", "properties.vendor.pin": MARKER,
               "properties.ssl.keystore.key": MARKER, "properties.ssl.keystore.certificate.chain": "chain",
               "properties.sasl.jaas.config": f'Module required username="a" password="{MARKER}";'}

    def stored(options):
        cluster.sql(table("k", options))
        return re.findall("sealed:[0-9a-f]+", cluster.get("/v1/streamkeeper/catalog"))

    first = stored(options)
    assert len(first) == 3 and stored(options) == first
    assert len(set(stored(options | {"properties.vendor.pin": "rotated"})) - set(first)) == 1
    assert "already exists" in cluster.sql(table("k", options | {"topic": "other"}), check=False)
    assert "Sink" in cluster.sql("EXPLAIN INSERT INTO k VALUES (1)")
    assert cluster.leaks() == {}


def test_undeclared_options_of_hints_and_catalogs_are_secrets(cluster):
    cluster.start("standalone", "--data-dir=data", "--zookeeper-port=0")
    topic = table("k", {"connector": "kafka", "topic": "t", "format": "json", "properties.bootstrap.servers": f"127.0.0.1:{free_port()}",
                        "scan.startup.mode": "earliest-offset"})
    hinted = f"SELECT n FROM k /*+ OPTIONS('properties.vendor.pin' = '{MARKER}', 'properties.group.id' = 'visible') */"
    view = f"CREATE VIEW v AS {hinted};"
    cluster.sql(topic + view)
    assert "visible" in cluster.sql(view + "SHOW CREATE VIEW v")
    assert "vendor.pin" in cluster.sql(f"{hinted} WHERE WHERE", check=False)

    catalog = f"CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = 'lake', 's3.vendor.pin' = '{MARKER}');"
    shown = cluster.sql(f"{catalog} SHOW CREATE CATALOG lake; DESCRIBE CATALOG EXTENDED lake; CREATE DATABASE lake.d; CREATE TABLE lake.d.t (n INT)")
    assert shown.count("hadoop") == 2
    for name, query in ("direct", hinted), ("through the view", "SELECT n FROM v"):
        script = f"{catalog} SET 'pipeline.name' = '{name}'; INSERT INTO lake.d.t {query}"
        job = json.loads(cluster.sql(script, "--detached", "--json").splitlines()[0])["jobid"]
        cluster.run("info", job, "-m", cluster.rest)
        cluster.get(f"/jobs/{job}/plan")
        cluster.get(f"/v1/streamkeeper/jobs/{job}")
    assert cluster.leaks() == {}


def test_undeclared_parameters_of_urls_and_options_of_databases_and_models_are_secrets(cluster):
    cluster.start("standalone", "--data-dir=data", "--zookeeper-port=0")
    url = f"jdbc:postgresql://127.0.0.1:{free_port()}/d?sslmode=disable&connectTimeout=1"
    tables = table("known", {"connector": "jdbc", "url": url, "table-name": "t"})
    tables += table("unknown", {"connector": "jdbc", "url": f"{url}&pin={MARKER}", "table-name": "t"})
    cluster.sql(f"{tables} CREATE DATABASE d WITH ('pin' = '{MARKER}', 'location-uri' = 'visible'); ALTER DATABASE d SET ('code' = '{MARKER}')")
    assert cluster.sql("SHOW CREATE TABLE known; SHOW CREATE TABLE `unknown`").count(url) == 2
    assert "visible" in cluster.get("/v1/streamkeeper/catalog")

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        endpoint = f"http://127.0.0.1:{server.getsockname()[1]}/chat/completions?api-version=1&code={MARKER}"
        model = f"""CREATE MODEL m INPUT (a STRING) OUTPUT (b STRING) WITH ('provider' = 'openai', 'endpoint' = '{endpoint}', 'api-key' = 'k',
            'model' = 'visible', 'retry-num' = '0');"""
        assert "tenant" in cluster.sql(model.replace("'retry-num' = '0'", f"\n'tenant' = '{MARKER}' 'oops'"), check=False)
        assert "visible" in cluster.sql(f"{model} SHOW CREATE MODEL m")
        script = f"""{model} CREATE TEMPORARY TABLE hole (b STRING) WITH ('connector' = 'blackhole'); SET 'restart-strategy.type' = 'none';
            CREATE TEMPORARY VIEW texts AS SELECT 'x' AS a; INSERT INTO hole SELECT b FROM ML_PREDICT(TABLE texts, MODEL m, DESCRIPTOR(a))"""
        job = json.loads(cluster.sql(script, "--detached", "--json").splitlines()[0])["jobid"]
        with server.accept()[0] as connection, connection.makefile() as request:
            assert f"code={MARKER} " in request.readline()
    until("the job fails", lambda: json.loads(cluster.get(f"/jobs/{job}"))["state"] == "FAILED")
    cluster.run("info", job, "-m", cluster.rest)
    cluster.get(f"/jobs/{job}/exceptions")
    cluster.get(f"/v1/streamkeeper/jobs/{job}")
    assert cluster.leaks() == {}


@pytest.mark.needs("mariadb")
def test_undeclared_option_of_a_shared_reader_is_a_secret(cluster, module_directory, cleanup):
    cluster.start("standalone", "--data-dir=data", "--zookeeper-port=0", "--set=taskmanager.numberOfTaskSlots=4")
    database = BinlogServer("mariadb", f"{module_directory}/mariadb")
    cleanup.callback(database.stop)
    database.start()
    database.create_users()
    database.ask("CREATE TABLE copied (n INT PRIMARY KEY); INSERT INTO copied VALUES (7)")

    # A client plans the stored table with its secrets encrypted, so what planning interprets must be public.
    options = {"jdbc.properties.connectionAttributes": f"pin:{MARKER}", "jdbc.properties.zeroDateTimeBehavior": "CONVERT_TO_NULL"}
    cluster.sql(database.log("copied", "n INT PRIMARY KEY NOT ENFORCED", options))
    cluster.sql("CREATE MATERIALIZED TABLE m FRESHNESS = INTERVAL '1' SECOND AS SELECT SUM(n) * 11111 AS s FROM log", "--detached")
    until("the table is filled", lambda: "77777" in cluster.run("sql", "-m", cluster.rest, "-e", "SELECT s FROM m", check=False))
    assert "shared reader" in cluster.get("/jobs/overview")
    assert cluster.leaks() == {}


@pytest.mark.needs("flink", "java-modules")
def test_undeclared_option_of_a_jar_is_a_secret(cluster):
    cluster.start("standalone", "--data-dir=data", "--zookeeper-port=0")
    jar = settings(compile_ledger(cluster.directory))
    (ledger := cluster.directory / "out").mkdir()
    cluster.sql(table("ledger", {"connector": "ledger", "path": str(ledger), "vendor.pin": MARKER}).replace("INT", "BIGINT"))
    assert str(ledger) in cluster.sql("SHOW CREATE TABLE ledger")
    cluster.sql(f"{jar} SET 'execution.checkpointing.interval' = '1 s'; INSERT INTO ledger VALUES (7)")
    assert "".join(file.read_text() for file in ledger.glob("*.done")) == "7\n"
    assert cluster.leaks() == {}


def test_undeclared_option_of_a_pipeline_file_is_a_secret(cluster, postgres, tmp_path):
    cluster.start("standalone", "--data-dir=data", "--zookeeper-port=0")
    postgres.ask("CREATE TABLE mirrored (n INT PRIMARY KEY); INSERT INTO mirrored VALUES (1)")
    source = {"type": "postgres", "hostname": "127.0.0.1", "port": postgres.port, "username": "postgres", "password": MARKER,
              "tables": "postgres.public.mirrored"}
    catalog = {"type": "hadoop", "warehouse": f"{cluster.directory}/lake", "s3.vendor.pin": MARKER}
    sink = {"type": "iceberg"} | {f"catalog.properties.{name}": value for name, value in catalog.items()}
    (file := tmp_path / "pipeline.yaml").write_text(yaml.safe_dump({"source": source, "sink": sink}))

    assert "s3.vendor.pin" in cluster.run("mirror", file, "--print-sql")
    cluster.run("mirror", file, "-m", cluster.rest, "--detached")
    until("the mirror has written a data file", lambda: any(cluster.directory.glob("lake/**/*.parquet")))
    (job,) = json.loads(cluster.get("/jobs"))["jobs"]
    cluster.run("info", job["id"], "-m", cluster.rest)
    cluster.get(f"/v1/streamkeeper/jobs/{job['id']}")
    assert cluster.leaks() == {}


def test_job_manager_without_a_key_rejects_secrets(cluster):
    cluster.spawn("keeper", "--data-dir=keeper", f"--client-port={cluster.keeper.split(':')[1]}")
    cluster.start("jobmanager", f"--set=high-availability.zookeeper.quorum={cluster.keeper}", "--set=execution.checkpointing.dir=checkpoints")
    sink = table("t", {"connector": "jdbc", "url": f"jdbc:postgresql://127.0.0.1:{free_port()}/d", "table-name": "t", "password": MARKER})
    for script in [sink, sink.replace("CREATE", "CREATE TEMPORARY") + "INSERT INTO t VALUES (1)"]:
        assert "no key to encrypt it" in cluster.sql(script, "--detached", check=False)
    assert cluster.leaks() == {}


def test_job_manager_without_a_key_accepts_readers_of_a_materialized_table(cluster):
    cluster.spawn("keeper", "--data-dir=keeper", f"--client-port={cluster.keeper.split(':')[1]}")
    cluster.start("jobmanager", f"--set=high-availability.zookeeper.quorum={cluster.keeper}", "--set=execution.checkpointing.dir=checkpoints")
    cluster.spawn("taskmanager", f"--set=high-availability.zookeeper.quorum={cluster.keeper}", "--set=taskmanager.data.port=0",
                  "--set=taskmanager.numberOfTaskSlots=4")
    cluster.sql("""CREATE TABLE ticks (k INT) WITH ('connector' = 'datagen', 'rows-per-second' = '10', 'fields.k.min' = '7', 'fields.k.max' = '7');
        CREATE MATERIALIZED TABLE totals AS SELECT k, COUNT(*) AS n FROM ticks GROUP BY k;
        CREATE MATERIALIZED TABLE doubled AS SELECT k * 2 AS k, SUM(n) AS n FROM totals GROUP BY k * 2""")
    query = "SELECT 'k=' || CAST(k AS STRING) FROM doubled"
    until("the row is read", lambda: "k=14" in cluster.run("sql", "-m", cluster.rest, "-e", query))


def test_changed_shared_secret_names_its_remedy_and_loses_nothing(cluster):
    cluster.spawn("keeper", "--data-dir=keeper", f"--client-port={cluster.keeper.split(':')[1]}")
    for name in ["old", "new"]:
        cluster.run("user", "generate-secret", name)

    def keys(secret):
        return [f"--set=high-availability.zookeeper.quorum={cluster.keeper}", f"--set=security.hosts.secret=file:{secret}"]

    def sql(script):
        return cluster.sql(script, "--detached", "--set=security.hosts.secret=file:old", check=False)

    @contextlib.contextmanager
    def job_manager(secret):
        ports = [f"--set=rest.port={cluster.rest.split(':')[1]}", "--set=jobmanager.rpc.port=0"]
        process = cluster.spawn("jobmanager", *ports, "--set=execution.checkpointing.dir=checkpoints", *keys(secret))
        yield
        process.terminate()
        process.wait()

    sink = table("kept", {"connector": "jdbc", "url": f"jdbc:postgresql://127.0.0.1:{free_port()}/d", "table-name": "t", "password": MARKER})
    with job_manager("old"):
        until("the leader is ready", lambda: "default_database" in sql("SHOW DATABASES"))
        assert "kept" in sql(sink + "SHOW TABLES")

    remedy = "put the old secret back"
    with job_manager("new"):
        until("the log names the remedy", lambda: remedy in (cluster.directory / "jobmanager.log").read_text())
        assert remedy in cluster.run("config", "list", "--zookeeper", cluster.keeper, *keys("new"), check=False)

    with job_manager("old"):
        until("the catalog is back", lambda: "kept" in sql("SHOW TABLES"))
        # A JobManager rejects a job whose password it cannot decrypt.
        assert "JobID" in sql("CREATE TEMPORARY TABLE hole (n INT) WITH ('connector' = 'blackhole'); INSERT INTO hole SELECT n FROM kept")
