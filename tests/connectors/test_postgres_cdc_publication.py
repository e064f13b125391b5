"""Starting a `postgres-cdc` job never makes the application's writes fail, and the job reports what it does not capture."""

from pathlib import Path
from typing import NamedTuple

import pytest

from harness.checks import until
from harness.fixtures import scratch_directory
from harness.job import KEYS, Job
from harness.paths import FOREIGN
from harness.postgres import Postgres
from harness.runner import with_clause

PLAIN = "CREATE TABLE t (id int PRIMARY KEY, v text);"
FULL = "ALTER TABLE t REPLICA IDENTITY FULL;"
STORED = "ALTER TABLE t ADD size int GENERATED ALWAYS AS (length(v)) STORED;"
VIRTUAL = STORED.replace("STORED", "VIRTUAL")
KEYLESS = "CREATE TABLE other (v text);"
PARTITIONED = "CREATE TABLE t (id int PRIMARY KEY, v text) PARTITION BY RANGE (id); CREATE TABLE t1 PARTITION OF t FOR VALUES FROM (0) TO (10);"
ALL_TABLES = {"debezium.publication.autocreate.mode": "all_tables"}
BLOCKED = "the application's UPDATE and DELETE would then fail"


class Shape(NamedTuple):
    ddl: str
    options: dict | None = None
    columns: str = ""
    later_ddl: str = ""
    error: str = ""
    warning: str = ""
    since: int = 13


SHAPES = {
    "unread generated column": Shape(PLAIN + FULL + STORED, {"changelog-mode": "all"}),
    "generated column added later": Shape(PLAIN + FULL, later_ddl=STORED),
    "read generated column": Shape(PLAIN + FULL + STORED, columns="size INT,", since=18),
    "publication without generated columns": Shape(PLAIN + FULL + STORED + "CREATE PUBLICATION dbz_publication;", error=BLOCKED, since=18),
    "virtual column in the identity": Shape(PLAIN + FULL + VIRTUAL, error=BLOCKED, since=18),
    "unread virtual column": Shape(PLAIN + VIRTUAL, since=18),
    "read virtual column": Shape(PLAIN + VIRTUAL, columns="size INT,", error="is generated, and is not replicated", since=18),
    "deferrable key": Shape(PLAIN.replace("KEY", "KEY DEFERRABLE"), error=BLOCKED),
    "dropped identity index": Shape(PLAIN + "CREATE UNIQUE INDEX i ON t (id); ALTER TABLE t REPLICA IDENTITY USING INDEX i; DROP INDEX i;", error=BLOCKED),
    "inheriting table": Shape(PLAIN + "CREATE TABLE other () INHERITS (t);"),
    "all tables": Shape(PLAIN, ALL_TABLES),
    "all tables, one without a key": Shape(PLAIN + KEYLESS, ALL_TABLES, warning="publishing only the captured tables"),
    "all tables, one already blocked": Shape(PLAIN + "CREATE TABLE log (v text); CREATE PUBLICATION theirs FOR TABLE log;", ALL_TABLES),
    "partitions": Shape(PARTITIONED, {"table-name": "t[0-9]+"}, warning="created later are not captured"),
}


@pytest.fixture(scope="module", params=[pytest.param(name, marks=pytest.mark.needs("postgres", name)) for name in ("postgres", "postgres18")])
def server(request):
    with scratch_directory(request) as path:
        server = Postgres(path, str(FOREIGN / "postgres18/bin") if request.param == "postgres18" else None)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@pytest.fixture
def database(server):
    yield server
    until("the slot is free", lambda: not server.ask("SELECT 1 FROM pg_replication_slots WHERE active"))
    server.ask("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
    server.ask("DROP PUBLICATION IF EXISTS dbz_publication, theirs; DROP SCHEMA public CASCADE; CREATE SCHEMA public")


@pytest.fixture
def start(binary, database, directory, cleanup):
    def start_job(shape, sink="WITH ('connector' = 'print')"):
        database.ask(shape.ddl + "INSERT INTO t VALUES (1, 'first')")
        options = {
            "connector": "postgres-cdc", "hostname": "127.0.0.1", "port": database.port, "username": "postgres", "password": "",
            "database-name": "postgres", "schema-name": "public", "table-name": "t", "slot.name": "s", "changelog-mode": "upsert",
        } | (shape.options or {})
        script = f"""
            CREATE TABLE t (id INT, v STRING, {shape.columns} PRIMARY KEY (id) NOT ENFORCED) {with_clause(options)};
            CREATE TABLE output {sink} LIKE t (EXCLUDING ALL);
            INSERT INTO output SELECT * FROM t;"""
        job = Job(binary, KEYS.format(directory=directory) + script, directory)
        cleanup.callback(job.kill)
        job.start()
        return job

    return start_job


def await_output(job, text):
    log = Path(job.log)
    until(f"the job prints {text}", lambda: job.process.poll() is not None or text in log.read_text())
    assert text in log.read_text()
    return log.read_text()


@pytest.mark.parametrize("name", SHAPES)
def test_the_application_can_still_write(database, start, name):
    shape = SHAPES[name]
    if int(database.ask("SHOW server_version_num")[0]) < shape.since * 10_000:
        return
    job = start(shape)
    await_output(job, shape.error or "+I[1, first")

    database.ask(shape.later_ddl + "UPDATE t SET v = 'second'; DELETE FROM t")
    if "other" in shape.ddl:
        database.ask("UPDATE other SET v = ''; DELETE FROM other")

    if not shape.error:
        output = await_output(job, "-D[1, second")
        assert shape.warning in output
        assert ("warn" in output.lower()) == bool(shape.warning), output


def test_a_new_matching_table_is_reported(database, start):
    job = start(Shape(PLAIN, {"table-name": "t.*"}))
    await_output(job, "+I[1, first")
    database.ask("CREATE TABLE t2 (LIKE t)")
    # The job checks its tables once a minute, and when it reconnects.
    until("the job follows the WAL", lambda: database.ask("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE active"))
    await_output(job, "read them with another job: public.t2")


def test_an_appending_sink_reports_possible_duplicates_after_a_restart(database, start):
    options = {"changelog-mode": "all", "scan.read-changelog-as-append-only.enabled": "true", "connect.max-retries": 0}
    sink = with_clause({"connector": "jdbc", "url": database.url, "table-name": "history", "username": "postgres", "password": ""})
    job = start(Shape(PLAIN + FULL + "CREATE TABLE history (LIKE t);", options), sink)
    until("the row is written", lambda: database.ask("TABLE history"))
    assert "at-least-once" not in Path(job.log).read_text()

    until("the job follows the WAL", lambda: database.ask("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE active"))
    await_output(job, "is at-least-once and has restarted")
