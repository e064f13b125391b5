"""A resumable subscription continues exactly after its position, or fails with SQLSTATE 72000."""

import collections
import contextlib
import json
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.paths import ROOT
from harness.peers.postgres_drivers import connect, outcome

CANNOT_RESUME = "72000"
# Each write stores its number in the row with this id, so that a replica shows which write it reflects.
MARKER_ID = 0

# Each query, and its result for the rows (id, n, s) of `plain`. The marker's row stays, and ends with the write's number.
QUERIES = {
    "plain": lambda rows: [(id, s, n) for id, n, s in rows],
    "keyed": lambda rows: [(id, s, n) for id, n, s in rows],
    "repeated": lambda rows: [(min(id, 1), s, n) for id, n, s in rows],
    "(SELECT id, upper(s), n FROM keyed WHERE n % 2 = 0 OR id = 0)": lambda rows: [(id, s.upper(), n) for id, n, s in rows if n % 2 == 0 or id == MARKER_ID],
}
VIEWS = {"keyed": "SELECT id, s, n FROM plain", "repeated": "SELECT least(id, 1) AS kind, s, n FROM plain"}


@contextlib.contextmanager
def started(binary: str, directory: str, **options: Any) -> Iterator[PostgresCluster]:
    cluster = PostgresCluster(binary, f"{directory}/cluster", **options)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    with started(binary, module_directory, task_managers=1, slots=8) as cluster:
        yield cluster


@pytest.fixture
def db(host):
    with connect(host.url("jm0")) as connection:
        yield connection


class Writer:
    """Writes to `plain`, and remembers its rows after each write."""

    def __init__(self, host: PostgresCluster, rng: random.Random, row_count: int):
        self.host, self.rng, self.row_count = host, rng, row_count
        self.rows: dict[int, tuple[int, str]] = {}
        self.history: list[list[tuple[int, int, str]]] = []

    def execute(self, statement: str) -> None:
        def succeeds() -> bool:
            with contextlib.suppress(psycopg.OperationalError), connect(self.host.url("jm0", "jm1")) as db:
                db.execute(statement)
                return True
            return False

        until(statement[:80], succeeds, 180)

    def write(self, change_count: int) -> None:
        """One transaction, which can be repeated if its outcome is unknown."""
        ids = self.rng.sample(range(1, self.row_count + 1), change_count)
        deleted = [id for id in ids if self.rng.random() < 0.25]
        written = {id: (self.rng.randrange(4), self.rng.choice("abc")) for id in set(ids) - set(deleted)} | {MARKER_ID: (len(self.history), "marker")}
        self.rows = {id: row for id, row in (self.rows | written).items() if id not in deleted}
        self.history.append([(id, n, s) for id, (n, s) in self.rows.items()])

        values = ", ".join(f"({id}, {n}, '{s}')" for id, (n, s) in written.items())
        self.execute(f"DELETE FROM plain WHERE id IN ({', '.join(map(str, [-1, *deleted]))}); "
                     f"INSERT INTO plain (id, n, s) VALUES {values} ON CONFLICT (id) DO UPDATE SET n = excluded.n, s = excluded.s")


def incarnation(position: str) -> tuple[str, str]:
    """The attempt and the job of the table. While they stay the same, the table retains its history."""
    attempt, *_, chain_id = position.split("-", 4)
    return attempt, chain_id


class Replica:
    """A client that applies the changes at each position, and checks that it then equals the table."""

    def __init__(self, writer: Writer, query: str, has_room_for_history: bool):
        self.writer, self.query, self.has_room_for_history = writer, query, has_room_for_history
        self.connection: Any = None
        self.rows: collections.Counter = collections.Counter()
        self.changes: list[tuple[tuple, int]] = []
        self.position: str | None = None
        self.rejected_position: str | None = None
        self.write_numbers: list[int] = []
        self.is_resuming = False
        self.resume_count = self.rejection_count = 0

    def disconnect(self) -> None:
        if self.connection:
            self.connection.close()
        self.connection, self.changes = None, []

    def read(self, count: int | str) -> None:
        try:
            if not self.connection:
                self.is_resuming = self.position is not None
                self.connection = connect(self.writer.host.url(self.writer.rng.choice(["jm0", "jm1"]), user="see"), autocommit=False)
                self.connection.execute(f"DECLARE c CURSOR FOR SUBSCRIBE {self.query.replace('%', '%%')} WITH (RESUMABLE) AFTER %s", [self.position])
            rows = self.connection.execute(f"FETCH {count} c WITH (timeout = '50ms')").fetchall()
        except psycopg.Error as error:
            self.disconnect()
            if error.sqlstate == CANNOT_RESUME:
                assert self.is_resuming, f"{self.query}: {error}"
                self.rejected_position, self.position, self.rows = self.position, None, collections.Counter()
                self.rejection_count += 1
            elif error.sqlstate is not None:
                raise
            return

        for _, diff, position, *row in rows:
            if position is None:
                assert not self.is_resuming, "a resumed subscription starts with its position"
                self.changes.append((tuple(row), diff))
            else:
                self.apply(position)

    def apply(self, position: str) -> None:
        if self.is_resuming:
            assert position == self.position
            self.resume_count += 1
        if self.rejected_position and self.has_room_for_history:
            assert incarnation(position) != incarnation(self.rejected_position), f"{self.query}: a plain disconnect did not resume"
        for row, diff in self.changes:
            self.rows[row] += diff
        self.changes, self.position, self.rejected_position, self.is_resuming = [], position, None, False

        # A materialized table is empty until its job has read the first write.
        self.rows = collections.Counter({row: count for row, count in self.rows.items() if count})
        if not self.rows and not self.write_numbers:
            return
        (number,) = [row[-1] for row in self.rows if row[0] == MARKER_ID]
        assert self.rows == collections.Counter(QUERIES[self.query](self.writer.history[number])), f"{self.query} after write {number}"
        if self.write_numbers[-1:] != [number]:
            self.write_numbers.append(number)

    def catch_up(self) -> None:
        def is_current() -> bool:
            self.read("ALL")
            return self.position is not None and not self.is_resuming and self.write_numbers[-1:] == [len(self.writer.history) - 1]

        until(f"{self.query} reflects the last write", is_current, 180)


def apply_fault(writer: Writer, fault: str) -> None:
    host, rng = writer.host, writer.rng
    view = rng.choice(list(VIEWS))
    if fault in ("kill tm", "kill jm"):
        victim = rng.choice([name for name in sorted(host.running) if name.startswith(fault[-2:])])
        host.kill(victim)
        host.start(victim)
    elif fault == "refresh":
        writer.execute(f"ALTER MATERIALIZED TABLE {view} REFRESH")
    elif fault == "rescale":
        def rescales() -> bool:
            tables = json.loads(host.send("jm0", "GET", "/v1/streamkeeper/tables", "operate")[1])["tables"]
            job = next(table["jobid"] for table in tables if table["name"] == view)
            return host.command("jm0", "operate", "rescale", job, "-p", str(rng.randint(1, 3))).returncode == 0

        until("the rescale is accepted", rescales, 180)


def run_history(host: PostgresCluster, args: Any, faults: list[str], has_room_for_history: bool = True) -> list[Replica]:
    """In each round: a fault, then writes, partial reads and disconnects, until all replicas have caught up."""
    rng = random.Random(args.seed)
    writer = Writer(host, rng, args.rows)
    writer.execute("CREATE TABLE plain (id int PRIMARY KEY, s text, n int)")
    writer.write(args.rows)
    for view, query in VIEWS.items():
        writer.execute(f"SET 'parallelism.default' = '2'; CREATE MATERIALIZED VIEW {view} AS {query}")

    replicas = [Replica(writer, query, has_room_for_history) for query in QUERIES]
    try:
        for replica in replicas:
            replica.catch_up()
        for fault in faults:
            print(f"round: {fault}")
            # One replica misses the whole round, and the others read through the fault.
            absent = rng.choice(replicas)
            absent.disconnect()
            apply_fault(writer, fault)
            for _ in range(args.writes):
                writer.write(rng.choice([1, 5, args.rows // 2]))
                for replica in replicas:
                    if replica is not absent and rng.random() < 0.5:
                        replica.read(rng.choice([1, 2, 7, "ALL"]))
                    if rng.random() < 0.2:
                        replica.disconnect()
            for replica in replicas:
                replica.catch_up()
                replica.disconnect()
    finally:
        for replica in replicas:
            replica.disconnect()
    print({replica.query: (replica.resume_count, replica.rejection_count) for replica in replicas})
    return replicas


def test_a_disconnected_subscription_always_resumes_and_misses_no_write(host, parameters):
    args = parameters(rows=(20, 2000), writes=(6, 30), rounds=(2, 10))
    replicas = run_history(host, args, ["none"] * args.rounds)
    assert all(replica.resume_count > 0 and replica.rejection_count == 0 for replica in replicas)
    assert replicas[0].write_numbers == list(range(1 + args.rounds * args.writes)), "each commit of a plain table is a version"


@pytest.mark.nightly
def test_a_replica_equals_its_table_through_kills_rescales_and_refreshes(parameters, directory):
    args = parameters(rows=(50, 2000), writes=(6, 15), cycles=(1, 5))
    with started(args.binary, directory, task_managers=2, slots=12) as cluster:
        replicas = run_history(cluster, args, ["rescale", "none", "kill tm", "refresh", "kill jm", "none"] * args.cycles)
    assert all(replica.resume_count > 0 for replica in replicas)


@pytest.mark.nightly
def test_a_replica_equals_its_table_while_memory_is_too_short_for_the_history(parameters, directory):
    args = parameters(rows=(6000, 20000), writes=(10, 15), rounds=(2, 4))
    with started(args.binary, directory, keys=["taskmanager.memory.managed.size=256k"], task_managers=1, slots=8) as cluster:
        replicas = run_history(cluster, args, ["none"] * args.rounds, has_room_for_history=False)
    assert any(replica.rejection_count > 0 for replica in replicas)


def first_rows(db: Any, statement: str, *parameters: Any, awaits_change: bool = False) -> Any:
    """The changes up to a position and that position, or the SQLSTATE. A checkpoint without changes has a position too."""
    changes, position = [], None
    try:
        with db.transaction():
            db.execute(f"DECLARE c CURSOR FOR SUBSCRIBE {statement}", parameters or None)
            while position is None or (awaits_change and not changes):
                _, diff, position, *row = db.execute("FETCH 1 c").fetchone()
                if position is None:
                    changes.append((diff, *row))
    except psycopg.Error as error:
        return error.sqlstate
    return sorted(changes), position


def test_a_position_that_does_not_fit_is_rejected(db):
    db.execute("CREATE TABLE a (id int PRIMARY KEY, n int); CREATE VIEW v AS SELECT id, n FROM a")
    _, unwritten = first_rows(db, "a WITH (RESUMABLE) AFTER NULL")
    db.execute("INSERT INTO a VALUES (1, 10), (2, 20)")
    changes, position = first_rows(db, "a WITH (RESUMABLE) AFTER %s", unwritten, awaits_change=True)
    assert changes == [(1, 1, 10), (1, 2, 20)]
    changes, position = first_rows(db, "a WITH (RESUMABLE, SNAPSHOT = false)")
    assert changes == []
    assert first_rows(db, "a WITH (RESUMABLE) AFTER %s", position) == ([], position)

    by_id = "(SELECT n FROM a WHERE id = %s) WITH (RESUMABLE) AFTER %s"
    _, of_id = first_rows(db, by_id, 1, None)
    _, of_view = first_rows(db, "v WITH (RESUMABLE)")
    db.execute("UPDATE a SET n = 11 WHERE id = 1")
    assert first_rows(db, by_id, 1, of_id, awaits_change=True)[0] == [(-1, 10), (1, 11)]
    assert first_rows(db, by_id, 2, of_id) == CANNOT_RESUME

    # The values only change their rows, which a checksum of each column would miss.
    db.execute("CREATE OR REPLACE VIEW v AS SELECT id, 30 - n AS n FROM a")
    aggregate = "(SELECT sum(n) FROM a) WITH (RESUMABLE)"
    for statement, state in {
        f"v WITH (RESUMABLE) AFTER '{of_view}'": CANNOT_RESUME,
        f"v WITH (RESUMABLE) AFTER '{position}'": CANNOT_RESUME,
        f"{aggregate} AFTER '{position}'": CANNOT_RESUME,
        f"a WITH (RESUMABLE) AFTER '{position}x'": CANNOT_RESUME,
        f"a WITH (RESUMABLE) AFTER '{position}{'x' * 1000}'": CANNOT_RESUME,
        "a WITH (RESUMABLE) AFTER ''": CANNOT_RESUME,
        "a WITH (RESUMABLE) AFTER 5": "42601",
        aggregate: "0A000",
        "(SELECT * FROM a JOIN v USING (id)) WITH (RESUMABLE)": "0A000",
        "(SELECT * FROM a LIMIT 1) WITH (RESUMABLE)": "0A000",
        f"a AFTER '{position}'": "0A000",
        "a WITH (SNAPSHOT = false)": "0A000",
        "a WITH (PROGRESS, SNAPSHOT = false) AS OF 1800000000000": "0A000",
    }.items():
        assert first_rows(db, statement) == state, statement

    db.execute("DROP TABLE a CASCADE")
    db.execute("CREATE TABLE a (id int PRIMARY KEY, n int)")
    assert first_rows(db, "a WITH (RESUMABLE) AFTER %s", position) == CANNOT_RESUME
    db.execute("INSERT INTO a VALUES (1, 10), (2, 20)")
    assert first_rows(db, "a WITH (RESUMABLE) AFTER %s", position) == CANNOT_RESUME


@pytest.mark.nightly
def test_a_position_expires_when_its_changes_exceed_the_memory_limit(binary, directory):
    with started(binary, directory, keys=["taskmanager.memory.managed.size=64m"], task_managers=1) as cluster, connect(cluster.url("jm0")) as db:
        db.execute("CREATE TABLE wide (id int PRIMARY KEY, s text)")
        db.execute("INSERT INTO wide SELECT g, repeat('a', 4000) FROM generate_series(1, 1000) g")
        query = "(SELECT id FROM wide WHERE s < 'b') WITH (RESUMABLE, SNAPSHOT = false) AFTER %s"
        _, position = first_rows(db, query, None)
        db.execute("UPDATE wide SET s = repeat('b', 4000)")
        assert len(first_rows(db, query, position, awaits_change=True)[0]) == 1000

        for letter in "cde":
            db.execute(f"UPDATE wide SET s = repeat('{letter}', 4000)")
        assert first_rows(db, query, position) == CANNOT_RESUME


@pytest.mark.nightly
def test_a_version_that_was_retained_for_another_reader_resumes_without_a_gap(host, db):
    """The table retains such a version without its changed keys. A position that old is built by hand here, to save five minutes."""
    db.execute("CREATE TABLE gap (id int PRIMARY KEY); INSERT INTO gap VALUES (0)")
    with connect(host.url("jm1"), autocommit=False) as other:
        other.execute("DECLARE c CURSOR FOR SUBSCRIBE gap")
        other.execute("FETCH 1 c")
        for id in range(1, 5):
            db.execute("INSERT INTO gap VALUES (%s)", [id])
            other.execute("FETCH 1 c")

        query = "(SELECT id FROM gap WHERE id > 0) WITH (RESUMABLE) AFTER %s"
        attempt, latest, query_hash, _, chain_id = first_rows(db, query, None)[1].split("-", 4)
        empty_results = [f"{attempt}-{checkpoint:x}-{query_hash}-{0:016x}-{chain_id}" for checkpoint in range(int(latest, 16))]
        position = next(position for position in empty_results if first_rows(db, query, position) != CANNOT_RESUME)
        assert first_rows(db, query, position, awaits_change=True)[0] == [(1, id) for id in range(1, 5)]


@pytest.mark.nightly
@pytest.mark.parametrize("setting", ["'parallelism.default' = '4'", "'execution.checkpointing.unaligned.enabled' = 'true'", "'table.exec.mini-batch.enabled' = 'true'"])
def test_no_setting_lets_a_position_overtake_its_rows(db, setting):
    db.execute("CREATE TEMP TABLE many AS SELECT g AS id, g::text AS s FROM generate_series(1, 20000) g")
    db.execute(f"SET {setting}")
    with db.transaction():
        db.execute("DECLARE c CURSOR FOR SUBSCRIBE (SELECT 1000 / id, s::int FROM many WHERE id > 1) WITH (RESUMABLE)")
        rows = db.execute("FETCH 20000 c WITH (timeout = '2min')").fetchall()
    assert [position is not None for _, _, position, *_ in rows] == [False] * 19999 + [True]


@pytest.mark.nightly
def test_the_program_of_the_manual_maintains_a_replica(host, db):
    program = re.search(r"(?s)`replica.py`:\s+```python\n(.*?)```", (ROOT / "docs/guides/subscriptions.md").read_text())[1]
    db.execute("CREATE TABLE stock (item text PRIMARY KEY, n int); INSERT INTO stock VALUES ('pen', 10)")
    with subprocess.Popen([sys.executable, "-c", program, f"{host.url('jm0')}?application_name=replica"], stdout=subprocess.PIPE, text=True) as replica:
        try:
            assert "[('pen', 10)]\n" in replica.stdout
            for change, rows in [("UPDATE stock SET n = 9", [("pen", 9)]), ("ALTER TABLE stock ADD note text", [("pen", 9, None)])]:
                assert outcome(db, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'replica'") == [(True,)]
                db.execute(change)
                assert f"{rows}\n" in replica.stdout
        finally:
            replica.kill()


@pytest.mark.nightly
def test_a_subscription_of_each_type_resumes_and_needs_the_right_to_read(host, db):
    for definition in host.definitions()[3:6]:
        db.execute(definition)
    until("the table has its rows", lambda: outcome(db, "SELECT count(*) FROM kinds") == [(2,)])
    with db.transaction():
        db.execute("DECLARE c CURSOR FOR SUBSCRIBE kinds WITH (PROGRESS, RESUMABLE)")
        position = until("a position", lambda: db.execute("FETCH 1 c").fetchone()[3])

    with connect(host.url("jm1", user="see")) as reader:
        assert first_rows(reader, "kinds WITH (RESUMABLE) AFTER %s", position) == ([], position)
        assert first_rows(reader, "slow WITH (RESUMABLE) AFTER %s", position) == "42501"

    db.execute('GRANT SELECT ON kinds TO "read"')
    with connect(host.url("jm0", user="read")) as grantee:
        assert first_rows(grantee, "kinds WITH (RESUMABLE) AFTER %s", position) == ([], position)
        db.execute('REVOKE SELECT ON kinds FROM "read"')
        assert first_rows(grantee, "kinds WITH (RESUMABLE) AFTER %s", position) == "42501"

    shell = host.command("jm0", "operate", "sql", "-e", f"SUBSCRIBE kinds WITH (RESUMABLE) AFTER '{position}'")
    assert "connect with a PostgreSQL client" in shell.stderr
