"""Any job can be repaired: each test breaks a job, repairs it with documented commands, and checks the sink."""

import json
import random
import re
import shutil
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Job, Standalone
from harness.jobs.local_sql import sql_rows
from harness.paths import ROOT
from harness.sampling import sampled
from harness.servers.binlog_server import BinlogServer

psycopg = pytest.importorskip("psycopg")

SUMS = "SELECT k, CAST(SUM(v) AS STRING) FROM src GROUP BY k"
TIMED = "k INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts"
FUTURE = {"k": 1, "ts": "2099-01-01 00:00:30"}
DOCS = Path(ROOT, "docs")
INTERVAL = "execution.checkpointing.interval"


def nightly(*values):
    return pytest.param(*values, marks=pytest.mark.nightly)


def connect(postgres, **options):
    return psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", prepare_threshold=None, **options)


@pytest.fixture(scope="module")
def database(postgres):
    Path(postgres.directory, "data/pg_hba.conf").write_text("host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 password\n")
    with connect(postgres, autocommit=True) as connection:
        connection.execute("SELECT pg_reload_conf()")
        yield connection


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    cluster = Standalone(binary, module_directory, "execution.checkpointing.default-interval=300ms", "table.local-time-zone=UTC",
                         "execution.checkpointing.savepoint-fallback-timeout=1s", "streamkeeper.checkpoint-gc.interval=3s",
                         "table.exec.deferred-errors.timeout=300ms", "execution.checkpointing.min-pause=50ms")
    yield cluster
    cluster.kill()


@pytest.fixture
def new_job(cluster, database, cleanup):
    def create(*arguments):
        job = Job(cluster, database, *arguments)
        cleanup.callback(job.end)
        return job
    return create


def start_sums(job, *options):
    """Checkpoints a first file and deletes it, so that only the job's state has its rows."""
    job.put({"k": 1, "v": 1}, {"k": 2, "v": 2})
    job.run(*options)
    job.await_rows({1: 1, 2: 2})
    job.checkpoint()
    (job.input / "0001").rename(job.input / ".consumed")
    return job


def savepoint_in(output):
    return re.search(r"Savepoint[^:]*: (\S+)", output)[1]


def repair(job, how, options=""):
    if how == "stop":
        job.run("--from-savepoint", savepoint_in(job.command("stop JOB")), "-p", "3", *options.split())
    elif how == "cancel":
        job.command(re.search(r"`(streamkeeper upgrade.*?)`", job.command("cancel JOB"))[1] + options)
    else:
        job.command("upgrade JOB -f job.sql" + options)


@pytest.mark.parametrize("how", [nightly("upgrade"), "stop", "cancel"])
def test_restarting_job_resumes_with_a_new_password(new_job, how):
    job = start_sums(new_job(SUMS), "-p", "2")
    job.rotate_password()
    job.put({"k": 1, "v": 10})
    until("a failure", lambda: job.details()["last_failure"])

    repair(job, how)
    job.await_rows({1: 11, 2: 2})
    assert job.details()["parallelism"] == (3 if how == "stop" else 2)


@pytest.mark.parametrize("how", ["upgrade", nightly("stop"), nightly("cancel")])
def test_job_behind_a_hanging_sink_moves_to_another_table(new_job, postgres, database, how):
    job = start_sums(new_job(SUMS))
    old = job.name
    database.execute(f"CREATE TABLE {old}b (LIKE {old} INCLUDING ALL); INSERT INTO {old}b TABLE {old}; GRANT ALL ON {old}b TO {old}")
    with connect(postgres) as blocker:
        blocker.execute(f"LOCK TABLE {old}")
        job.put({"k": 1, "v": 10})
        until("the sink hangs", lambda: database.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone())

        job.edit(f"'table-name' = '{old}'", f"'table-name' = '{old}b'")
        job.name += "b"
        # The new table is a copy, and a backfill would lack the consumed file.
        repair(job, how, " --from-now")
        job.await_rows({1: 11, 2: 2})
        assert not database.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone(), "the old statement could still commit"


@pytest.mark.nightly
def test_drain_behind_a_hanging_sink_says_why_it_waits(new_job, cluster, postgres, database):
    job = start_sums(new_job(SUMS))
    session = "/v2/sessions/" + cluster.post("/v2/sessions", {})["sessionHandle"]
    with connect(postgres) as blocker:
        blocker.execute(f"LOCK TABLE {job.name}")
        job.put({"k": 1, "v": 10})
        until("the sink hangs", lambda: database.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone())

        operation = cluster.post(f"{session}/statements", {"statement": f"STOP JOB '{job.id}' WITH SAVEPOINT WITH DRAIN"})["operationHandle"]
        reason = until("a reason", lambda: cluster.get(f"{session}/operations/{operation}/result/0").get("waitReasons"))[-1]
        assert "slow task or sink" in reason
        assert "slow task or sink" in job.command("info JOB")
        savepoint = savepoint_in(job.command(re.search("`(.*)`", reason)[1]))

    job.run("--from-savepoint", savepoint)
    job.await_rows({1: 11, 2: 2})


@pytest.mark.nightly
@pytest.mark.parametrize(("fails", "alters"), [(False, False), (True, False), (True, True)], ids=["restarting", "failed", "altered"])
def test_materialized_table_resumes_with_a_new_password(new_job, cluster, database, cleanup, fails, alters):
    job = new_job("SELECT * FROM totals")
    source = f"{job.name}_source"
    database.execute(f"""CREATE ROLE {source} SUPERUSER LOGIN PASSWORD 'one'; CREATE TABLE {source} (k int PRIMARY KEY, v text);
                         ALTER TABLE {source} REPLICA IDENTITY FULL; INSERT INTO {source} VALUES (1, 'a')""")
    # A shared reader would fail in place of the table's own job.
    keys = "SET 'restart-strategy.type' = 'none'; SET 'materialized-table.shared-reader.enabled' = 'false';" if fails else ""
    cluster.cli("sql", "-e", f"""{keys}
        CREATE TABLE orders (k INT PRIMARY KEY NOT ENFORCED, v STRING) WITH ('connector' = 'postgres-cdc', 'hostname' = '127.0.0.1',
          'port' = '{database.info.port}', 'username' = '{source}', 'password' = 'one', 'database-name' = 'postgres', 'schema-name' = 'public',
          'table-name' = '{source}', 'slot.name' = '{source}');
        CREATE MATERIALIZED TABLE totals AS SELECT * FROM orders""")
    cleanup.callback(cluster.cli, "sql", "-e", "DROP MATERIALIZED TABLE totals; DROP TABLE orders")
    job.run()
    job.await_rows({1: "a"})

    def table():
        return next(table for table in cluster.get("/v1/streamkeeper/tables")["tables"] if table["name"] == "totals")

    refresh_job = table()["jobid"]
    script = re.search(r"(?s)```sql\n(ALTER TABLE.*?)```", (DOCS / "guides/materialized-tables.md").read_text())[1]
    if alters:
        script = script.split(";")[0] + "; CREATE OR ALTER MATERIALIZED TABLE totals AS SELECT * FROM orders WHERE k > 0"
    early_changes = cluster.post("/v1/streamkeeper/sql", {"script": script})["changes"]
    database.execute(f"ALTER ROLE {source} PASSWORD 'rotated'")
    database.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = %s", [source])
    database.execute(f"INSERT INTO {source} VALUES (2, 'b')")
    until("the table is stale", lambda: table()["stale"])

    if fails:
        # The leader changes the table between the planning and the execution of the statements.
        until("the failed job is replaced", lambda: table()["jobid"] != refresh_job)
        cluster.post("/v1/streamkeeper/catalog", {"changes": early_changes})
    else:
        cluster.cli("sql", "-e", script)
    job.await_rows({1: "a", 2: "b"})


@pytest.mark.parametrize(("kind", "added"), [("debezium-json", "MOD(a.id, 4)"), nightly("json", "a.id"), nightly("debezium-json", "a.id")])
def test_reader_of_a_join_without_a_key_survives_an_added_column(new_job, cluster, cleanup, kind, added):
    job = new_job("SELECT k, CAST(COUNT(*) AS STRING) FROM joined GROUP BY k")
    chance = random.Random(1)
    rows = {}

    def change():
        events = []
        for key in chance.sample(range(60), 20):
            before = rows.get(key)
            if kind == "json" and before:
                continue
            after = rows[key] = None if before and key % 3 == 0 else {"id": key, "k": chance.randrange(3)}
            events.append(after if kind == "json" else {"before": before, "after": after, "op": "c" if not before else "u" if after else "d"})
        job.put(*events)
        keys = [row["k"] for row in rows.values() if row]
        job.await_rows({k: keys.count(k) for k in keys})

    definition = "CREATE OR ALTER MATERIALIZED TABLE joined AS SELECT b.k{} FROM items a JOIN items b ON a.id = b.id"
    cluster.cli("sql", "-p", "3", "-e", f"""CREATE TABLE items (id INT PRIMARY KEY NOT ENFORCED, k INT) WITH ('connector' = 'filesystem',
        'path' = '{job.input}', 'format' = '{kind}', 'source.monitor-interval' = '100 ms'); {definition.format("")}""")
    cleanup.callback(cluster.cli, "sql", "-e", "DROP MATERIALIZED TABLE joined; DROP TABLE items")
    job.run()
    change()

    cluster.cli("sql", "-p", "3", "-e", definition.format(f", {added} AS added"))
    until("the new definition", lambda: "added" in cluster.cli("sql", "-e", "DESCRIBE joined"))
    change()
    change()
    job.command("rescale JOB -p 2")
    change()

    # As for any sink, an upgrade does not recompute the table from incomplete input.
    (job.input / "0001").unlink()
    table = next(table for table in cluster.get("/v1/streamkeeper/tables")["tables"] if table["name"] == "joined")
    assert "no longer complete" in cluster.cli("upgrade", table["jobid"], "-e", definition.format(""), succeeds=False)


@pytest.mark.parametrize(("summand", "action", "total"), [("TRY_CAST", "keeps its state", 1), nightly("2 * CAST", "is backfilled", 2)])
def test_upgrade_before_the_first_checkpoint_undoes_the_rows_that_it_does_not_replay(new_job, summand, action, total):
    job = new_job("SELECT k, CAST(SUM(CAST(v AS INT)) AS STRING) FROM src GROUP BY k", "k INT, v STRING")
    job.edit("'json'", "'debezium-json'")
    job.set(INTERVAL, "1 h")
    for key in 1, 2:
        job.put({"op": "c", "after": {"k": key, "v": "1"}})
    job.run()
    job.await_rows({1: 1, 2: 1})
    job.command("cancel JOB")

    (job.input / "0002").unlink()
    job.edit("SUM(CAST", f"SUM({summand}")
    job.edit("127.0.0.1", "localhost")
    assert action in job.command("upgrade JOB -d -f job.sql")
    job.await_rows({1: total})


@pytest.mark.parametrize("how", ["upgrade", nightly("stop")])
def test_job_without_a_checkpoint_starts_over(new_job, how):
    job = new_job(SUMS)
    job.set(INTERVAL, "1 h")
    job.put({"k": 1, "v": 1})
    job.run("-p", "20")

    if how == "stop":
        assert "had no checkpoint" in job.command("stop JOB")
    job.set(INTERVAL, "300 ms")
    assert "from the beginning" in job.command("upgrade JOB -f job.sql -p 1")
    job.await_rows({1: 1})


@pytest.mark.nightly
@pytest.mark.parametrize("how", ["upgrade", "cancel"])
def test_job_without_a_checkpoint_keeps_its_start_offsets(new_job, kafka, how):
    job = new_job("SELECT k, CAST(v AS STRING) FROM topic")
    job.set(INTERVAL, "1 h")
    job.edit("INSERT INTO", f"""CREATE TEMPORARY TABLE topic (k INT, v INT) WITH ('connector' = 'kafka', 'topic' = '{job.name}', 'format' = 'csv',
        'properties.bootstrap.servers' = '{kafka.address}', 'scan.startup.mode' = 'latest-offset'); INSERT INTO""")
    kafka.create(job.name, partitions=1)
    producer = kafka.producer()

    def produce(number):
        producer.produce(job.name, f"{number},{number}")
        producer.flush()

    produce(0)
    job.run()
    until("the job runs", lambda: job.details()["state"] == "RUNNING")
    produce(1)
    job.await_rows({1: 1})
    job.rotate_password()
    produce(2)
    until("a failure", lambda: job.details()["last_failure"])

    if how == "cancel":
        job.command("cancel JOB")
    assert "from the beginning" in job.command("upgrade JOB -f job.sql")
    job.await_rows({1: 1, 2: 2})


@pytest.mark.nightly
@pytest.mark.parametrize("is_killable", [True, False])
def test_no_mysql_statement_outlives_its_job(new_job, mariadb, database, is_killable):
    job = new_job(SUMS)
    # A user cannot kill a statement while it runs another user's trigger.
    definer, seconds = (f"{job.name}@'127.0.0.1'", 600) if is_killable else ("CURRENT_USER", 10)
    sleepers = "SELECT id FROM information_schema.processlist WHERE state = 'User sleep'"
    mariadb.ask("CREATE DATABASE IF NOT EXISTS shop", "mysql")
    mariadb.ask(f"""CREATE TABLE {job.name} (k int PRIMARY KEY, v text); CREATE USER {job.name}@'127.0.0.1' IDENTIFIED BY 'one';
        GRANT ALL ON {job.name} TO {job.name}@'127.0.0.1';
        CREATE DEFINER = {definer} TRIGGER hang BEFORE INSERT ON {job.name} FOR EACH ROW DO SLEEP({seconds})""")
    job.edit(f"postgresql://127.0.0.1:{database.info.port}/postgres", f"mysql://127.0.0.1:{mariadb.port}/shop")
    job.put({"k": 1, "v": 1})
    job.run()
    until("the sink hangs", lambda: mariadb.ask(sleepers))

    job.command("cancel JOB")
    assert not mariadb.ask(sleepers)
    mariadb.ask("DROP TRIGGER hang")
    if is_killable:
        assert not mariadb.ask(f"SELECT * FROM {job.name}")
    job.command("rerun JOB")
    until("the row is written", lambda: mariadb.ask(f"SELECT v FROM {job.name}") == ["1"])


def test_job_that_waits_for_slots_says_so_and_keeps_its_savepoint(new_job):
    job = start_sums(new_job(SUMS))
    job.run("--from-savepoint", savepoint_in(job.command("stop JOB")), "-p", "20")
    job.put({"k": 1, "v": 10})

    until("the job waits", lambda: job.details()["problems"])
    assert "waiting for slots" in job.command("upgrade JOB -f job.sql -p 2")
    job.await_rows({1: 11, 2: 2})


def test_rerun_ends_the_backoff_of_a_restarting_job(new_job, database):
    job = new_job(SUMS)
    job.set("restart-strategy.type", "fixed-delay")
    job.set("restart-strategy.fixed-delay.delay", "1 h")
    first_id = start_sums(job).id
    job.rotate_password()
    job.put({"k": 1, "v": 10})
    until("a failure", lambda: job.details()["state"] == "RESTARTING")

    database.execute(f"ALTER ROLE {job.name} PASSWORD 'one'")
    job.command("rerun JOB")
    job.await_rows({1: 11, 2: 2})
    assert job.id == first_id


def test_rerun_uses_the_newest_live_configuration(new_job, cluster):
    job = new_job("SELECT k, CAST(v * CAST(CONFIG('rates', 'factor') AS INT) AS STRING) FROM src")
    cluster.cli("config", "set", "rates", "factor=1")
    start_sums(job)
    cluster.cli("config", "set", "rates", "factor=1,000")

    def is_checkpointed():
        try:
            return "1,000" in Path(job.details()["checkpoints"]["paths"][-1], "_metadata").read_text()
        except FileNotFoundError:
            return False
    until("a checkpoint has the typo", is_checkpointed)
    job.put({"k": 3, "v": 3})
    job.await_error()

    cluster.cli("config", "rollback", "rates", "1")
    job.command("rerun JOB")
    job.await_rows({1: 1, 2: 2, 3: 3})


@pytest.mark.nightly
def test_in_flight_row_that_fails_with_the_checkpointed_configuration_gets_the_newest(new_job, cluster, database):
    bad = "CAST(CONFIG('keys', 'bad') AS INT)"
    job = new_job(f"""SELECT s.k, CAST(n / (s.k - {bad}) AS STRING) FROM (SELECT * FROM src WHERE k > -{bad}) s
        LEFT JOIN slow FOR SYSTEM_TIME AS OF s.pt ON s.k = slow.k""", "k INT, pt AS PROCTIME()")
    database.execute(f"""CREATE TABLE pause AS SELECT 0.1 AS seconds; CREATE TABLE ids (k int PRIMARY KEY);
        INSERT INTO ids SELECT generate_series(1, 3000); ANALYZE ids;
        CREATE FUNCTION nap() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(seconds) FROM pause; RETURN 0; END';
        CREATE VIEW slow AS SELECT k, nap() AS n FROM ids; GRANT SELECT ON slow, pause TO {job.name}""")
    job.edit("INSERT INTO", "CREATE TEMPORARY TABLE slow (k INT, n INT) WITH ('connector' = 'jdbc', 'table-name' = 'slow', 'username' = 'postgres', "
             f"'password' = 'unused', 'url' = 'jdbc:postgresql://127.0.0.1:{database.info.port}/postgres'); INSERT INTO")
    cluster.cli("config", "set", "keys", "bad=3000")
    job.put(*({"k": k} for k in range(1, 3001)))
    job.run("-p", "1")
    until("the rows are queued", job.rows)
    job.checkpoint()

    cluster.cli("config", "set", "keys", "bad=0")
    cluster.kill()
    database.execute("DELETE FROM pause")
    cluster.start()
    until("all rows are written", lambda: len(job.rows()) == 3000)
    assert "retrying with the newest" in (cluster.directory / "log").read_text()


def test_ended_job_is_resumed_only_once(new_job):
    job = start_sums(new_job(SUMS))
    cancelled = job.id
    repair(job, "cancel")
    assert f"resumed as job {job.id}" in job.command(f"upgrade {cancelled} -f job.sql", succeeds=False)


def test_only_unbounded_jobs_get_the_default_interval(new_job, cluster):
    def interval(job):
        job.run("-p", "20")
        spec = until("the spec", lambda: cluster.get(f"/jobs/{job.id}/config")["execution-config"]["user-config"])
        return spec.get(INTERVAL)

    unbounded, bounded, disabled = (new_job(SUMS) for _ in range(3))
    bounded.edit("'source.monitor-interval' = '100 ms',", "")
    disabled.set(INTERVAL, "0")
    assert [interval(job) for job in (unbounded, bounded, disabled)] == ["300 ms", None, "0"]


def at(*minutes):
    return [{"k": 1, "ts": f"2020-01-01 10:{minute:02}:00"} for minute in minutes]


def windows(function, *minutes):
    sizes = ", ".join(f"INTERVAL '{size}' MINUTE" for size in minutes)
    table = "src PARTITION BY k" if function == "SESSION" else "src"
    return (f"SELECT CAST(MINUTE(window_end) AS INT), CAST(COUNT(*) AS STRING) FROM TABLE({function}(TABLE {table}, DESCRIPTOR(ts), {sizes})) "
            "GROUP BY k, window_start, window_end")


# The results of the minutes 10 and 11 and a future row, and the further results of 30, 31 and 50 after the reset.
EVENT_TIME_QUERIES = {
    "tumble": (windows("TUMBLE", 5), {15: 2}, {35: 2}),
    "hop": (windows("HOP", 5, 10), {15: 2, 20: 2}, {35: 2, 40: 2}),
    "cumulate": (windows("CUMULATE", 5, 10), {15: 2, 20: 2}, {35: 2, 40: 2}),
    "session": (windows("SESSION", 3), {14: 2}, {34: 2}),
    "over": (("SELECT CAST(MINUTE(ts) AS INT), CAST(COUNT(*) OVER (PARTITION BY k ORDER BY ts RANGE INTERVAL '5' MINUTE PRECEDING) AS STRING) "
              "FROM src"), {10: 1, 11: 2, 0: 1}, {30: 1, 31: 2, 50: 1}),
    "interval-join": (("SELECT CAST(MINUTE(a.ts) AS INT), CAST(MINUTE(b.ts) AS STRING) FROM src a JOIN src b "
                       "ON a.k = b.k AND b.ts BETWEEN a.ts + INTERVAL '1' MINUTE AND a.ts + INTERVAL '2' MINUTE"), {10: 11}, {30: 31}),
    "window-top": (("SELECT CAST(MINUTE(window_end) AS INT), CAST(MINUTE(ts) AS STRING) FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY window_start, "
                    "window_end ORDER BY ts DESC) n FROM TABLE(TUMBLE(TABLE src, DESCRIPTOR(ts), INTERVAL '5' MINUTE))) WHERE n = 1"), {15: 11}, {35: 31}),
    "pattern": (("SELECT CAST(MINUTE(x) AS INT), CAST(MINUTE(y) AS STRING) FROM src MATCH_RECOGNIZE (PARTITION BY k ORDER BY ts MEASURES A.ts AS x, B.ts AS y "
                 "PATTERN (A B) WITHIN INTERVAL '5' MINUTE DEFINE A AS MINUTE(A.ts) >= 10)"), {10: 11}, {30: 31}),
    "sort": ("SELECT CAST(MINUTE(ts) AS INT), 'x' FROM src ORDER BY ts", {10: "x", 11: "x", 0: "x"}, {30: "x", 31: "x", 50: "x"}),
}


def start_and_poison(job, expected):
    job.put(*at(10, 11))
    job.run()
    job.checkpoint()
    job.put(FUTURE)
    job.await_rows(expected)
    job.checkpoint()


@pytest.mark.parametrize("name", [name if name in ("cumulate", "over") else nightly(name) for name in EVENT_TIME_QUERIES])
def test_reset_of_event_time_admits_new_rows_and_fires_nothing_twice(new_job, database, name):
    query, before, after = EVENT_TIME_QUERIES[name]
    job = new_job(query, TIMED)
    start_and_poison(job, before)
    database.execute(f"DELETE FROM {job.name}")
    job.command("rerun JOB --reset-event-time")

    # The checkpoint after the reset must restore by itself.
    job.command("cancel JOB")
    assert "late" not in job.command("rerun JOB")
    job.put(*at(30, 31, 50))
    job.await_rows(after)


@pytest.mark.parametrize("how", ["sql", nightly("run"), nightly("rerun")])
def test_reset_to_a_time_keeps_earlier_windows_closed(new_job, binary, cleanup, how):
    job = new_job(windows("TUMBLE", 5), TIMED)
    start_and_poison(job, {15: 2})
    checkpoint = re.search(r"\S+/chk-\d+", job.command("cancel JOB"))[0]

    reset = "--reset-event-time=2020-01-01 10:15:00"
    if how == "sql":
        local = cleanup.enter_context(subprocess.Popen([binary, "sql", "-e", job.script, "--from-savepoint", checkpoint, reset]))
        cleanup.callback(local.kill)
    elif how == "run":
        job.run("--from-savepoint", checkpoint, reset)
    else:
        job.command("rerun JOB", reset)
    job.put(*at(12, 15, 50))
    job.await_rows({15: 2, 20: 1})


def test_commands_of_the_guide(new_job, database):
    section = (DOCS / "operations/operations.md").read_text().partition("## Running a failed job again")[2].partition("\n## ")[0]
    text = section + (DOCS / "tasks/repair-a-job.md").read_text()
    blocks = iter(re.findall(r"```sh\n(.*?)```", text, re.DOTALL))
    job = new_job(windows("TUMBLE", 5), TIMED)

    def run_next_block():
        output = ""
        for line in next(blocks).splitlines():
            output += job.command(line.replace("SAVEPOINT", savepoint_in(output)) if "SAVEPOINT" in line else line)
        return output

    job.put(*at(0, 5))
    job.run()
    job.await_rows({5: 1})
    job.checkpoint()

    database.execute(f"ALTER TABLE {job.name} ADD CONSTRAINT small CHECK (k < 10)")
    job.put(*at(6, 10))
    job.await_error()
    assert "small" in job.command("info JOB") + job.command("events JOB")
    database.execute(f"ALTER TABLE {job.name} DROP CONSTRAINT small")
    run_next_block()
    job.await_rows({5: 1, 10: 2})

    job.rotate_password()
    job.put(*at(11, 15))
    until("a failure", lambda: job.details()["last_failure"])
    run_next_block()
    run_next_block()
    job.checkpoint()
    assert "retained until" in run_next_block()

    job.put(FUTURE)
    job.await_rows({5: 1, 10: 2, 15: 2, 20: 1})
    job.checkpoint()
    job.add_source_option(*re.search(r"'(scan\.watermark\S+)' = '(.*?)'", text).groups())
    assert "--reset-event-time" in job.command("upgrade JOB -f job.sql --dry-run")
    run_next_block()
    job.put(*at(30), FUTURE, FUTURE, *at(31, 35))
    job.await_rows({5: 1, 10: 2, 15: 2, 20: 1, 35: 2})
    until("the warning", lambda: [notice["rows"] for notice in job.details()["notices"] if "max-future-drift" in notice["text"]] == [2])
    assert next(blocks, None) is None


@dataclass
class Remedy:
    """A job that fails on `bad` with an error that contains `advice`, and the edit that the advice describes."""

    advice: str
    bad: object
    result: dict
    edit: tuple
    query: str = "SELECT k, MAX(v) FROM src GROUP BY k"
    columns: str = "k INT, v STRING"
    setup: list = field(default_factory=list)


def setting(key, value):
    return "INSERT INTO", f"SET '{key}' = '{value}'; INSERT INTO"


def option(key, value):
    return "'format' = 'json'", f"'format' = 'json', '{key}' = '{value}'"


LENGTH = "table.exec.sink.type-length-enforcer"
COPY = "SELECT k, v FROM src"
REMEDIES = {
    "try-cast": Remedy("use TRY_CAST", {"k": 1, "v": "x"}, {1: 1}, ("SUM(CAST", "SUM(TRY_CAST"),
                       "SELECT k, CAST(SUM(CAST(v AS INT)) AS STRING) FROM src GROUP BY k"),
    "not-null": Remedy("'table.exec.sink.not-null-enforcer'='DROP'", {"v": "x"}, {1: 1}, setting("table.exec.sink.not-null-enforcer", "DROP")),
    "type-length": Remedy(LENGTH, {"k": 1, "v": "abcd"}, {1: "ab"}, setting(LENGTH, "TRIM_PAD"), columns="k INT, v VARCHAR(2)",
                          setup=[setting(LENGTH, "ERROR"), ("v STRING, PRIMARY", "v VARCHAR(2), PRIMARY")]),
    "parse-errors": Remedy("expected a record", "not json", {1: 1}, option("json.ignore-parse-errors", "true")),
    "multi-line": Remedy("'json.multi-line' = 'true'", '{\n"k": 1,\n"v": "2"\n}', {1: 2}, option("json.multi-line", "true")),
    "timestamp-format": Remedy("ISO-8601", {"k": 1, "v": "2", "ts": "2020-01-01T00:00:00"}, {1: 2}, option("json.timestamp-format.standard", "ISO-8601"),
                               "SELECT k, MAX(v) FROM src WHERE ts IS NULL OR YEAR(ts) > 0 GROUP BY k", "k INT, v STRING, ts TIMESTAMP(3)"),
    "on-conflict": Remedy("ON CONFLICT DO NOTHING", {"k": 1, "v": "2"}, {1: 1}, ("DO ERROR", "DO NOTHING"), COPY + " ON CONFLICT DO ERROR",
                          "k INT, v STRING, ts AS TO_TIMESTAMP_LTZ(CAST(v AS INT), 0), WATERMARK FOR ts AS ts"),
}


@pytest.mark.parametrize("name", sampled(REMEDIES, 3))
def test_remedy_of_a_failure_works(new_job, name):
    remedy = REMEDIES[name]
    job = new_job(remedy.query, remedy.columns)
    for edit in remedy.setup:
        job.edit(*edit)
    job.put({"k": 1, "v": "1"})
    job.run()
    job.await_rows({1: 1})
    job.checkpoint()

    job.put(remedy.bad)
    assert remedy.advice in job.await_error()
    job.edit(*remedy.edit)
    job.command("upgrade JOB -f job.sql")
    job.put({"k": 9, "v": "9"})
    job.await_rows(remedy.result | {9: 9})


# An edit that makes a restore fail, the advice in the error, the options that it describes, and the sink afterwards.
REJECTIONS = {
    "key-groups": (setting("pipeline.max-parallelism", "64"), "set pipeline.max-parallelism to 128", ("'64'", "'128'"), [], {1: 11, 2: 2}),
    "lost-state": (("SUM(v)", "MIN(v)"), "--allow-non-restored-state", None, ["--allow-non-restored-state", "--from-now"],
                   {1: 10, 2: 2}),
}


@pytest.mark.parametrize("name", REJECTIONS)
def test_remedy_of_a_rejected_restore_works(new_job, name):
    change, advice, edit, options, result = REJECTIONS[name]
    job = start_sums(new_job(SUMS))
    restore = f"run -d -f job.sql --from-savepoint {savepoint_in(job.command('stop JOB'))}"
    job.edit(*change)
    assert advice in job.command(restore, succeeds=False)

    if edit:
        job.edit(*edit)
    job.command(restore, *options)
    job.put({"k": 1, "v": 10})
    job.await_rows(result)


@pytest.mark.parametrize(("advice", "result"), [("--resnapshot", {2: "b"}), ("' = 'warn'", {1: "a", 2: "b"})])
def test_remedy_of_a_truncated_source_works(new_job, database, advice, result):
    job = new_job("SELECT * FROM captured")
    source = f"{job.name}_source"
    database.execute(f"CREATE TABLE {source} (k int PRIMARY KEY, v text); ALTER TABLE {source} REPLICA IDENTITY FULL; INSERT INTO {source} VALUES (1, 'a')")
    database.execute(f"ALTER ROLE {job.name} SUPERUSER")
    job.edit("INSERT INTO", f"""CREATE TEMPORARY TABLE captured (k INT PRIMARY KEY NOT ENFORCED, v STRING) WITH ('connector' = 'postgres-cdc',
        'hostname' = '127.0.0.1', 'port' = '{database.info.port}', 'username' = 'postgres', 'password' = '', 'database-name' = 'postgres',
        'schema-name' = 'public', 'table-name' = '{source}', 'slot.name' = '{source}'); INSERT INTO""")
    assert "without checkpoints" not in job.run(), "the client must plan with the cluster's default interval"
    job.await_rows({1: "a"})
    job.checkpoint()

    database.execute(f"TRUNCATE {source}; INSERT INTO {source} VALUES (2, 'b')")
    error = job.await_error()
    assert advice in error
    if advice == "--resnapshot":
        job.run(advice)
    else:
        job.edit("'slot.name'", re.search(r"'\S+' = 'warn'", error)[0] + ", 'slot.name'")
        job.command("upgrade JOB -f job.sql")
    job.await_rows(result)


@pytest.mark.nightly
@pytest.mark.needs("mariadb")
@pytest.mark.parametrize(("loss", "advice", "result"), [
    ("TRUNCATE t", "--resnapshot", {2: "b"}),
    ("TRUNCATE t", "' = 'warn'", {1: "a", 2: "b"}),
    ("DELETE FROM t; RESET MASTER", "--resnapshot", {2: "b"}),
])
def test_remedy_of_a_mysql_source_works(new_job, directory, cleanup, loss, advice, result):
    server = BinlogServer("mariadb", f"{directory}/server")
    cleanup.callback(server.stop)
    server.start()
    server.create_users()
    server.ask("CREATE TABLE t (k int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a')")
    job = new_job("SELECT * FROM log")
    options = {"scan.divergence.mode": "fail"}
    job.edit("INSERT INTO", server.log("t", "k INT PRIMARY KEY NOT ENFORCED, v STRING", options).replace("TABLE", "TEMPORARY TABLE") + "INSERT INTO")

    def lose_changes():
        for connection in server.ask("SELECT id FROM information_schema.processlist WHERE user = 'cdc'"):
            server.run(f"KILL {connection}")
        server.ask(f"{loss}; INSERT INTO t VALUES (2, 'b')")

    error = error_after_a_pause(job, lose_changes)
    assert advice in error
    if advice == "--resnapshot":
        job.run(advice)
    else:
        job.edit("'fail'", "'warn'")
        job.command("upgrade JOB -f job.sql")
    job.await_rows(result)


def error_after_a_pause(job, meanwhile):
    """Cancels a job after its first row, and returns the error of its rerun."""
    job.run()
    job.await_rows({1: "a"})
    job.checkpoint()
    job.command("cancel JOB")
    meanwhile()
    job.command("rerun JOB")
    return job.await_error()


@pytest.mark.nightly
def test_remedy_of_deleted_kafka_records_works(new_job, kafka):
    job = new_job("SELECT * FROM topic")
    kafka.create(job.name, partitions=1)
    job.edit("INSERT INTO", f"""CREATE TEMPORARY TABLE topic (k INT, v STRING) WITH ('connector' = 'kafka', 'topic' = '{job.name}', 'format' = 'csv',
        'properties.bootstrap.servers' = '{kafka.address}', 'properties.auto.offset.reset' = 'none',
        'scan.startup.mode' = 'specific-offsets', 'scan.startup.specific-offsets' = 'partition:0,offset:0'); INSERT INTO""")
    producer = kafka.producer()

    def produce(*rows, first_offset=0):
        for row in rows:
            producer.produce(job.name, row)
        producer.flush()
        kafka.forget(job.name, 0, first_offset)

    produce("1,a")
    assert "auto.offset.reset" in error_after_a_pause(job, lambda: produce("2,b", "3,c", first_offset=2))
    job.edit("'none'", "'earliest'")
    job.command("upgrade JOB -f job.sql")
    job.await_rows({1: "a", 3: "c"})


@pytest.mark.nightly
def test_remedy_of_expired_iceberg_snapshots_works(new_job, binary, directory):
    lake = f"CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{directory}/lake');"
    job = new_job("SELECT * FROM lake.db.t /*+ OPTIONS('streaming' = 'true', 'monitor-interval' = '100 ms') */")
    job.edit("INSERT INTO", lake + "INSERT INTO")

    def execute(statements):
        return sql_rows(binary, f"{lake} SET 'execution.runtime-mode' = 'batch'; {statements}")

    execute("CREATE DATABASE lake.db; CREATE TABLE lake.db.t (k INT, v STRING); INSERT INTO lake.db.t VALUES (1, 'a')")
    error = error_after_a_pause(job, lambda: execute("""INSERT INTO lake.db.t VALUES (2, 'b'); INSERT INTO lake.db.t VALUES (3, 'c');
        CALL lake.system.expire_snapshots('db.t', older_than => CURRENT_TIMESTAMP)"""))
    assert "without its state, at another 'start-snapshot-id'" in error

    oldest = re.search(r"and snapshot (\d+)", error)[1]
    job.edit("'streaming'", f"'start-snapshot-id' = '{oldest}', 'streaming'")
    job.run("--start-over")
    execute("INSERT INTO lake.db.t VALUES (4, 'd')")
    job.await_rows({1: "a", 4: "d"})


@pytest.mark.nightly
@pytest.mark.parametrize("advice", ["Repair that directory", "set io.tmp.dirs", "raise taskmanager.memory.managed.size"])
def test_remedy_of_a_spill_failure_works(binary, database, directory, cleanup, advice):
    disk = Path(directory, "disk")
    disk.mkdir()
    cluster = Standalone(binary, directory, f"io.tmp.dirs={disk}", "taskmanager.memory.managed.size=1b")
    cleanup.callback(cluster.kill)
    job = Job(cluster, database, SUMS)
    shutil.rmtree(disk)
    disk.touch()
    job.put(*({"k": k, "v": 1} for k in range(3000)))
    job.run()
    until("the advice", lambda: advice in str(job.details()))

    if advice == "Repair that directory":
        disk.unlink()
        disk.mkdir()
    else:
        cluster.kill()
        cluster.arguments.append(f"--set=io.tmp.dirs={directory}" if "tmp" in advice else "--set=taskmanager.memory.managed.size=64m")
        cluster.start()
    job.put(*({"k": k, "v": 1} for k in range(3000)))
    job.await_rows(dict.fromkeys(range(3000), 2))
    job.checkpoint()


def test_checkpoints_of_a_cancelled_job_expire_under_the_next_leader(new_job, cluster):
    default, brief, explicit = (new_job(SUMS) for _ in range(3))
    brief.set("execution.checkpointing.retention-after-cancel", "2 s")
    explicit.set("execution.checkpointing.externalized-checkpoint-retention", "DELETE_ON_CANCELLATION")
    checkpoints = cluster.directory / "data/checkpoints"
    assert "were deleted" in start_sums(explicit).command("cancel JOB")
    for job in default, brief:
        start_sums(job).command("cancel JOB")
        owner_file = checkpoints / job.id / "_owner"
        until("the checkpoint chain is marked", lambda file=owner_file: not file.exists() or "expires_ms" in file.read_text())
    cluster.kill()

    # The result of this job was evicted, so only its owner file knows the expiry.
    evicted = shutil.copytree(checkpoints / default.id, checkpoints / ("e" * 32))
    owner = json.loads((evicted / "_owner").read_text())
    (evicted / "_owner").write_text(json.dumps(owner | {"job": evicted.name, "expires_ms": 1}))
    cluster.start()

    for chain_id in explicit.id, brief.id, evicted.name:
        until(f"{chain_id} is deleted", lambda chain_id=chain_id: not (checkpoints / chain_id).exists())
    assert "no longer retained" in brief.command("rerun JOB", succeeds=False)
    assert "no longer retained" in explicit.command("upgrade JOB -f job.sql", succeeds=False)
    default.command("rerun JOB")
    default.put({"k": 1, "v": 10})
    default.await_rows({1: 11, 2: 2})
