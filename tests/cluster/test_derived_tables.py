"""Materialized tables that depend on each other: agreement, staleness, background refresh, temporal filters and idle cost."""

import collections
import contextlib
import datetime
import glob
import json
import random
import re
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.paths import ROOT
from harness.peers.postgres_drivers import connect

sys.path.append(str(ROOT))

from benches.suite import idle_tables
from benches.suite.results import Comparison
from benches.suite.settings import Settings

psycopg = pytest.importorskip("psycopg")

Parameters = Callable[..., SimpleNamespace]


class Client:
    """A cluster with two slots per TaskManager, a connection to it, and the notices of the last statement."""

    def __init__(self, binary: str, directory: str, task_managers: int) -> None:
        self.host = PostgresCluster(binary, directory, job_managers=1, task_managers=task_managers, slots=2)
        self.notices: list[str] = []
        self.files = 0

    def start(self) -> None:
        self.host.start_all()
        self.reconnect()

    def reconnect(self) -> None:
        self.connection = until("a connection", self.try_to_connect)
        self.connection.add_notice_handler(lambda notice: self.notices.append(notice.message_primary))

    def try_to_connect(self) -> Any:
        with contextlib.suppress(psycopg.OperationalError):
            return connect(self.host.url("jm0"))

    def sql(self, statement: str) -> Any:
        self.notices.clear()
        cursor = self.connection.execute(statement)
        return cursor.fetchall() if cursor.description else " ".join(self.notices)

    def read(self, query: str) -> Any:
        """Returns None for a query that is refused because its table is just switching to another key."""
        try:
            return self.sql(query)
        except psycopg.errors.FeatureNotSupported as error:
            print(error)
            return None

    def becomes(self, query: str, rows: list[Any]) -> None:
        until(f"{query} returns {rows[:3]}", lambda: self.read(query) == rows)

    def source(self, name: str, columns: str, rows: list[Any], options: str = "") -> None:
        self.sql(self.host.folder(name, columns, rows).replace("'1 s')", f"'200 ms'{options})"))

    def add(self, name: str, rows: list[Any]) -> None:
        self.files += 1
        self.host.add_file(name, str(self.files), rows)

    def status(self, table: str) -> Any:
        tables = json.loads(self.host.send("jm0", "GET", "/v1/streamkeeper/tables", "see")[1])["tables"]
        return next(one for one in tables if one["name"] == table)

    def await_state(self, table: str, state: str) -> None:
        until(f"{table} is {state}", lambda: self.status(table)["state"] == state)

    def jobs(self, *tables: str) -> list[str]:
        """The tables' jobs, once no backfill is pending."""
        until("the backfills end", lambda: not any(self.status(table)["refreshing"] for table in tables))
        return [self.status(table)["jobid"] for table in tables]

    @contextlib.contextmanager
    def consent(self, key: str) -> Iterator[None]:
        self.sql(f"SET 'execution.state-recovery.{key}' = 'true'")
        try:
            yield
        finally:
            self.sql(f"RESET 'execution.state-recovery.{key}'")

    def command(self, *words: str) -> str:
        done = self.host.command("jm0", "operate", *words)
        return str(done.stdout + done.stderr)

    def metric(self, name: str, table: str) -> float:
        text = self.host.send("jm0", "GET", "/metrics", "see")[1]
        return float(re.findall(rf'^streamkeeper_table_{name}{{.*table="{table}".*}} (.*)$', text, re.MULTILINE)[0])


@pytest.fixture(scope="module")
def db(binary: str, module_directory: str) -> Iterator[Client]:
    client = Client(binary, f"{module_directory}/cluster", task_managers=2)
    try:
        client.start()
        yield client
    finally:
        client.host.stop_all()


def test_one_query_sees_versions_that_agree(db: Client, parameters: Parameters) -> None:
    args = parameters(kills=(1, 10))
    rng, total = random.Random(args.seed), 1
    db.source("sold", "shop INT, cents BIGINT", [{"shop": 0, "cents": 1}])
    db.sql("CREATE MATERIALIZED TABLE by_shop AS SELECT shop, SUM(cents) AS cents FROM sold GROUP BY shop")
    db.sql("CREATE MATERIALIZED TABLE by_area AS SELECT MOD(shop, 7) AS area, SUM(cents) AS cents FROM by_shop GROUP BY MOD(shop, 7)")
    db.sql("CREATE MATERIALIZED TABLE grand AS SELECT SUM(cents) AS cents FROM by_area")
    db.sql("CREATE MATERIALIZED TABLE sibling FRESHNESS = INTERVAL '2' SECOND AS SELECT SUM(cents) AS cents FROM by_shop")
    db.becomes("SELECT cents FROM grand", [(1,)])
    combinations = [("by_shop", "by_area"), ("by_shop", "grand"), ("grand", "sibling"), ("by_shop", "by_shop", "by_area", "grand")]
    stop, results = threading.Event(), set()

    def read(url: str) -> None:
        with connect(url) as connection:
            while not stop.wait(0.2):
                tables = rng.choice(combinations)
                try:
                    row = connection.execute("SELECT " + ", ".join(f"(SELECT sum(cents) FROM {table})" for table in tables)).fetchone()
                    results.add((tables, row))
                except psycopg.errors.ObjectNotInPrerequisiteState:
                    pass  # A kill has interrupted the scan, or no versions agree yet.

    def sell(seconds: float) -> None:
        nonlocal total
        for _ in range(int(seconds / 0.2)):
            rows = [{"shop": rng.randrange(300), "cents": rng.randrange(1, 100)} for _ in range(50)]
            total += sum(row["cents"] for row in rows)
            db.add("sold", rows)
            time.sleep(0.2)

    readers = [threading.Thread(target=read, args=(db.host.url("jm0"),), daemon=True) for _ in range(2)]
    for reader in readers:
        reader.start()
    try:
        sell(3)
        assert "parallelism 3" in db.command("rescale", db.status("by_shop")["jobid"], "-p", "3")
        sell(4)
        # A slow machine completes few reads in that time.
        for _ in range(60):
            if len(results) <= 10:
                sell(1)
        for victim in range(args.kills):
            db.host.kill(f"tm{victim % 2}")
            db.host.start(f"tm{victim % 2}")
            db.becomes("SELECT cents FROM grand", [(total,)])
            sell(3)
    finally:
        stop.set()
        for reader in readers:
            reader.join()
    assert [result for result in results if len(set(result[1])) > 1] == []
    assert len(results) > 10
    assert "drop cascades to" in db.sql("DROP MATERIALIZED TABLE by_shop CASCADE")
    assert db.sql("SHOW MATERIALIZED TABLES") == []


def test_last_good_rows_stay_readable_and_are_marked_stale(db: Client) -> None:
    db.source("paid", "shop STRING NOT NULL, cents INT", [{"shop": "a", "cents": 1}, {"shop": "b", "cents": 2}])
    definition = "MATERIALIZED TABLE shops AS SELECT shop, SUM(cents) AS cents FROM paid GROUP BY shop"
    db.sql(f"CREATE {definition}")
    db.sql("CREATE MATERIALIZED TABLE income AS SELECT SUM(cents) AS cents FROM shops")
    db.becomes("SELECT cents FROM income", [(3,)])

    db.host.add_file("paid", "bad", [{"shop": "a", "cents": "oops"}])
    db.await_state("shops", "STALE")
    for query, reason in [("SELECT sum(cents) FROM shops", "oops"), ("SELECT cents FROM income", "its input")]:
        assert db.sql(query) == [(3,)]
        assert reason in " ".join(db.notices)
    assert (db.sql("SELECT cents FROM shops WHERE shop = 'b'"), "is stale" in " ".join(db.notices)) == ([(2,)], True)
    assert [db.metric(name, "shops") for name in ("stale", "rows")] == [1, 2]
    assert "stale: its input" in db.command("list")
    db.host.add_file("paid", "bad", [{"shop": "a", "cents": 10}])
    db.sql("ALTER MATERIALIZED TABLE shops RESUME")
    db.becomes("SELECT cents FROM income", [(13,)])
    assert (db.notices, db.status("income")["state"]) == ([], "RUNNING")

    db.sql("ALTER MATERIALIZED TABLE shops AS SELECT shop, SUM(CAST(shop AS INT)) AS cents FROM paid GROUP BY shop")
    db.await_state("shops", "STALE")
    db.add("paid", [{"shop": "c", "cents": 100}])
    db.becomes("SELECT sum(cents) FROM shops", [(113,)])
    assert "ALTER" in " ".join(db.notices)

    db.sql("ALTER MATERIALIZED TABLE shops AS SELECT shop, SUM(cents) AS cents, COUNT(*) AS n FROM paid GROUP BY shop")
    db.await_state("shops", "RUNNING")
    db.becomes("SELECT cents FROM income", [(113,)])
    assert "income" in db.sql("DROP MATERIALIZED TABLE shops")
    assert (db.sql("SELECT cents FROM income"), "has been dropped" in " ".join(db.notices)) == ([(113,)], True)
    db.sql(f"CREATE {definition}")
    db.add("paid", [{"shop": "c", "cents": 1000}])
    db.becomes("SELECT cents FROM income", [(1113,)])
    db.sql("DROP TABLE paid CASCADE")


def test_edited_view_is_deployed_and_never_meets_the_old_state(db: Client) -> None:
    db.source("bills", "status STRING, n INT", [{"status": "paid", "n": 10}, {"status": "new", "n": 5}, {"status": "void", "n": 1}])
    view = "CREATE OR REPLACE VIEW good AS SELECT * FROM bills WHERE {}"
    table = "CREATE OR ALTER MATERIALIZED TABLE billed AS SELECT SUM(n) AS n FROM good"
    db.sql(view.format("status <> 'void'"))
    db.sql(table)
    db.becomes("SELECT n FROM billed", [(15,)])

    [job] = db.jobs("billed")
    db.sql(table)
    db.sql(table.replace("FROM good", "FROM good AS aliased"))
    assert db.jobs("billed") == [job]

    assert "is backfilled" in db.command("upgrade", job, "--dry-run", "-e", f"""{view.format("status = 'paid'")}; {table}""")
    assert (db.jobs("billed"), db.sql("SELECT n FROM billed")) == ([job], [(15,)])
    db.sql(view.format("status = 'paid'"))
    db.sql(table)
    db.becomes("SELECT n FROM billed", [(10,)])

    db.sql(view.format("status <> 'paid'"))
    db.sql("ALTER MATERIALIZED TABLE billed RESUME")
    db.add("bills", [{"status": "new", "n": 100}])
    db.becomes("SELECT n FROM billed", [(106,)])
    db.sql("DROP TABLE bills CASCADE")


@pytest.mark.nightly
def test_resume_derives_the_key_of_an_edited_view(db: Client) -> None:
    db.source("votes", "a INT, b INT", [{"a": 1, "b": 1}, {"a": 1, "b": 2}, {"a": 1, "b": 2}])
    view = "CREATE OR REPLACE VIEW tally AS SELECT a, COUNT(*) AS n FROM votes GROUP BY {}"
    db.sql(view.format("a"))
    db.sql("CREATE MATERIALIZED TABLE tallied AS SELECT * FROM tally")
    db.becomes("SELECT * FROM tallied", [(1, 3)])
    db.sql(view.format("a, b"))
    db.sql("ALTER MATERIALIZED TABLE tallied RESUME")
    db.becomes("SELECT * FROM tallied ORDER BY n", [(1, 1), (1, 2)])
    db.sql("DROP TABLE votes CASCADE")


def test_irreproducible_table_changes_only_with_consent(db: Client) -> None:
    db.source("prices", "id INT NOT NULL, price INT", [{"id": 1, "price": 10}])
    db.source("buys", "n INT, id INT, t AS PROCTIME()", [{"n": 1, "id": 1}])
    priced = "MATERIALIZED TABLE priced (PRIMARY KEY (id) NOT ENFORCED) AS SELECT id, MAX(price) * {} AS price FROM prices GROUP BY id"
    bought = "ALTER MATERIALIZED TABLE bought AS SELECT n, price + {} AS price FROM buys b JOIN priced FOR SYSTEM_TIME AS OF b.t AS p ON p.id = b.id"
    rows = "SELECT n, CAST(price AS INT) FROM bought ORDER BY n"
    db.sql(f"CREATE {priced.format(1)}")
    db.becomes("SELECT price FROM priced", [(10,)])
    db.sql(f"CREATE OR {bought.format(1)}")
    db.becomes(rows, [(1, 11)])

    assert "keeps its state" in db.sql(f"CREATE OR ALTER {priced.format(2)}")
    db.becomes("SELECT price FROM priced", [(20,)])
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="lookup join.*state-recovery.reread"):
        db.sql(bought.format(2))
    with db.consent("from-now"):
        db.sql(bought.format(2))
    db.add("buys", [{"n": 2, "id": 1}])
    db.becomes(rows, [(1, 11), (2, 22)])

    with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="bought.*state-recovery.reread"):
        db.sql(f"CREATE OR ALTER {priced.format('CAST(2 AS BIGINT)')}")
    assert (db.sql(rows), db.status("bought")["refreshing"], db.status("priced")["refreshing"]) == ([(1, 11), (2, 22)], None, None)

    with db.consent("reread"):
        db.sql(f"CREATE OR ALTER {priced.format('CAST(3 AS BIGINT)')}")
    db.becomes(rows, [(1, 32), (2, 32)])
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
        db.sql(bought.format(4))
    db.sql("DROP TABLE buys, prices CASCADE")


class Diamond:
    """`sales`, two tables that read it, and one that joins these."""

    TABLES = ("sales", "revenue", "listed", "share")

    def __init__(self, db: Client, options: str = "") -> None:
        self.db = db
        rows = [{"country": "NO", "channel": channel, "n": 1} for channel in ["shop"] * 30 + ["web"] * 10]
        db.source("orders", "country STRING, channel STRING, n INT", rows, options)
        self.group_by("country")
        db.sql("CREATE MATERIALIZED TABLE revenue AS SELECT SUM(total) AS total FROM sales")
        db.sql("CREATE MATERIALIZED TABLE listed AS SELECT country, total FROM sales")
        db.sql("CREATE MATERIALIZED TABLE share AS SELECT 100 * l.total / r.total AS percent FROM listed l, revenue r")
        self.has_shares(100)

    def group_by(self, key: str, total: str = "SUM(n)") -> Any:
        return self.db.sql(f"CREATE OR ALTER MATERIALIZED TABLE sales AS SELECT {key}, {total} AS total FROM orders GROUP BY {key}")

    def has_shares(self, *percents: int) -> None:
        self.db.becomes("SELECT percent FROM share ORDER BY 1", [(percent,) for percent in percents])

    def jobs(self) -> list[str]:
        return self.db.jobs(*self.TABLES)


@pytest.fixture
def diamond(db: Client, request: pytest.FixtureRequest) -> Iterator[Diamond]:
    """With the parameter `slow`, a backfill takes longer than a statement waits for it."""
    yield Diamond(db, ", 'source.max-rows-per-second' = '2'" if getattr(request, "param", "") == "slow" else "")
    db.sql("DROP TABLE orders CASCADE")
    shutil.rmtree(f"{db.host.directory}/orders")


def test_dependents_switch_together_with_their_input(db: Client, diamond: Diamond) -> None:
    old_jobs = diamond.jobs()
    with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="listed.*does not fit"):
        diamond.group_by("channel")
    assert diamond.jobs() == old_jobs

    diamond.group_by("country, channel")
    until("the switch", lambda: db.status("sales")["jobid"] != old_jobs[0])
    assert not {db.status(table)["jobid"] for table in diamond.TABLES} & set(old_jobs)
    db.add("orders", [{"country": "NO", "channel": "web", "n": 10}])
    diamond.has_shares(40, 60)


@pytest.mark.nightly
def test_no_table_switches_if_a_dependent_fails(db: Client, diamond: Diamond) -> None:
    db.sql("CREATE MATERIALIZED TABLE inverse AS SELECT CAST(CASE WHEN total = 10 THEN country ELSE '1' END AS INT) AS n FROM sales")
    db.becomes("SELECT n FROM inverse", [(1,)])
    old_jobs = diamond.jobs()
    diamond.group_by("country, channel")
    db.await_state("sales", "STALE")
    assert "inverse" in db.status("sales")["stale"]
    assert diamond.jobs() == old_jobs
    db.add("orders", [{"country": "SE", "channel": "web", "n": 120}])
    diamond.has_shares(25, 75)


@pytest.mark.nightly
def test_suspended_dependent_is_backfilled_when_it_resumes(db: Client, diamond: Diamond) -> None:
    db.sql("ALTER MATERIALIZED TABLE listed SUSPEND")
    diamond.group_by("country, channel")
    db.becomes("SELECT count(*) FROM sales", [(2,)])
    assert (db.sql("SELECT total FROM listed"), db.status("listed")["state"]) == ([(40,)], "SUSPENDED")
    db.sql("ALTER MATERIALIZED TABLE listed RESUME")
    diamond.has_shares(25, 75)


@pytest.mark.nightly
def test_tables_wait_for_a_dependent_that_lacks_slots(db: Client, diamond: Diamond) -> None:
    assert "parallelism 4" in db.command("rescale", db.status("listed")["jobid"], "-p", "4")
    diamond.group_by("country, channel")
    for table in "listed", "share":
        job = db.status(table)["jobid"]
        until("the backfill waits", lambda job=job: "waits for free slots" in db.command("info", job))
        assert db.sql("SELECT count(*) FROM sales") == [(1,)]
        db.command("upgrade", job, "--confirm", "-d")
    diamond.has_shares(25, 75)


@pytest.mark.nightly
def test_job_that_cannot_read_the_new_table_is_named(db: Client, diamond: Diamond) -> None:
    db.sql("CREATE TABLE void (total INT) WITH ('connector' = 'blackhole')")
    insert = "INSERT INTO void SELECT total FROM sales"
    job = re.findall(r"JobID (\w+)", db.command("run", "-d", "-e", insert))[0]
    diamond.group_by("country", "SUM(2 * n)")
    db.becomes("SELECT total FROM revenue", [(80,)])
    with pytest.raises(psycopg.errors.DependentObjectsStillExist, match=job):
        diamond.group_by("country, channel")

    db.command("cancel", job)
    diamond.group_by("country, channel")
    diamond.has_shares(25, 75)
    resumed = db.command("upgrade", job, "-e", insert, "--allow-non-restored-state")
    db.command("cancel", re.findall(r"JobID (\w+)", resumed)[0])
    assert "error" not in resumed


@pytest.mark.nightly
@pytest.mark.parametrize("diamond", ["slow"], indirect=True)
def test_statements_during_a_backfill_extend_restart_or_revert_it(db: Client, diamond: Diamond) -> None:
    old_jobs = diamond.jobs()
    listed = "CREATE OR ALTER MATERIALIZED TABLE listed AS SELECT country, total FROM sales"
    diamond.group_by("country, channel")
    db.sql(listed + " WHERE channel = 'web'")
    assert "is cancelled" in diamond.group_by("country")
    assert diamond.jobs() == old_jobs

    diamond.group_by("country, channel", "SUM(2 * n)")
    db.sql(listed + " WHERE channel = 'web'")
    diamond.group_by("country, channel")
    pending = [db.status(table)["refreshing"] for table in diamond.TABLES]
    diamond.group_by("country, channel")
    db.sql(listed + " WHERE channel = 'web'")
    assert diamond.jobs() == pending
    diamond.has_shares(25)


@pytest.mark.nightly
@pytest.mark.parametrize("diamond", ["slow"], indirect=True)
@pytest.mark.parametrize("victim", ["jm0", "tm0"])
def test_backfill_of_dependents_survives_a_kill(db: Client, diamond: Diamond, victim: str) -> None:
    db.becomes("SELECT total FROM listed", [(40,)])
    diamond.group_by("country, channel")
    db.host.kill(victim)
    db.host.start(victim)
    if victim == "jm0":
        db.reconnect()
    seen: set[tuple[int, int]] = set()

    def has_switched() -> bool:
        with contextlib.suppress(psycopg.errors.ObjectNotInPrerequisiteState):
            seen.update(db.read("SELECT (SELECT count(*) FROM sales), (SELECT sum(total) FROM listed)") or [])
        return (2, 40) in seen

    until("the switch", has_switched, 180)
    assert seen <= {(1, 40), (2, 40)}
    diamond.has_shares(25, 75)


def test_refresh_fills_in_the_background_and_then_swaps(db: Client) -> None:
    db.source("slow", "n INT", [{"n": n} for n in range(40)], ", 'source.max-rows-per-second' = '5'")
    db.sql("CREATE MATERIALIZED TABLE counted AS SELECT COUNT(*) AS n FROM slow")
    db.becomes("SELECT n FROM counted", [(40,)])
    assert "is being recomputed" in db.sql("ALTER MATERIALIZED TABLE counted AS SELECT COUNT(*) * 2 AS n FROM slow")
    assert db.status("counted")["refreshing"]
    seen: set[tuple[int]] = set()

    def is_swapped() -> bool:
        seen.update(db.sql("SELECT n FROM counted"))
        return (80,) in seen

    until("the swap", is_swapped)
    assert seen == {(40,), (80,)}
    db.sql("DROP MATERIALIZED TABLE counted")


SCALED = "MATERIALIZED TABLE scaled AS SELECT COUNT(*) * {} AS n FROM paced"


@pytest.fixture
def scaled(db: Client) -> Iterator[None]:
    """A table of the value 40, whose recomputation takes longer than a statement waits for it."""
    db.source("paced", "n INT", [{"n": n} for n in range(40)], ", 'source.max-rows-per-second' = '4'")
    db.sql(f"CREATE {SCALED.format(1)}")
    db.becomes("SELECT n FROM scaled", [(40,)])
    yield
    db.sql("DROP TABLE paced CASCADE")


@pytest.mark.usefixtures("scaled")
@pytest.mark.parametrize(("verb", "factor"), [
    ("CREATE OR ALTER", 1),
    *[pytest.param(verb, factor, marks=pytest.mark.nightly)
      for verb, factor in [("CREATE OR ALTER", 2), ("CREATE OR ALTER", 3), ("ALTER", 1), ("ALTER", 3), ("upgrade", 1), ("upgrade", 3)]],
])
def test_the_last_definition_wins_over_a_pending_one(db: Client, verb: str, factor: int) -> None:
    assert "is being recomputed" in db.sql(f"ALTER {SCALED.format(2)}")
    if verb == "upgrade":
        options = ["-d", "--savepoint-dir", f"{db.host.directory}/savepoints", "-e", f"CREATE OR ALTER {SCALED.format(factor)}"]
        output = db.command("upgrade", db.status("scaled")["jobid"], *options)
        if "was modified concurrently" in output and not db.status("scaled")["refreshing"]:
            # On a slow machine, the ALTER can take over during the command, which then asks for a retry.
            output = db.command("upgrade", db.status("scaled")["jobid"], *options)
        assert "error" not in output
    else:
        db.sql(f"{verb} {SCALED.format(factor)}")

    until("the last takeover", lambda: not db.status("scaled")["refreshing"])
    db.becomes("SELECT n FROM scaled", [(40 * factor,)])
    assert f"* {factor}" in str(db.sql("SHOW CREATE MATERIALIZED TABLE scaled"))


@pytest.mark.nightly
@pytest.mark.usefixtures("scaled")
def test_an_unchanged_definition_does_not_restart_a_refresh(db: Client) -> None:
    refresh_job = re.findall(r"recomputed by job (\w+)", db.sql("ALTER MATERIALIZED TABLE scaled REFRESH"))[0]
    db.sql(f"CREATE OR ALTER {SCALED.format(1)}")

    until("the takeover", lambda: not db.status("scaled")["refreshing"])
    assert db.status("scaled")["jobid"] == refresh_job


@pytest.fixture
def weighted(db: Client) -> Iterator[str]:
    """A slow materialized view of the value 40 over a plain table and another materialized view. Yields its query."""
    db.source("ticks", "n INT", [{"n": n} for n in range(40)], ", 'source.max-rows-per-second' = '2'")
    db.sql("CREATE TABLE offsets (v int PRIMARY KEY, spare int)")
    db.sql("INSERT INTO offsets VALUES (1, 0)")
    db.sql("CREATE MATERIALIZED VIEW weights AS SELECT v FROM offsets")
    query = "SELECT sum(w.v * o.v) AS n FROM ticks, weights w, offsets o"
    db.sql(f"CREATE MATERIALIZED VIEW weighted AS {query}")
    db.becomes("SELECT n FROM weighted", [(40,)])
    yield query
    db.sql("DROP TABLE ticks, offsets CASCADE")


@pytest.mark.nightly
@pytest.mark.usefixtures("weighted")
def test_changes_during_a_refresh_outlast_its_takeover(db: Client) -> None:
    # On the PostgreSQL port, the commit would replace the reader's job at once.
    assert "is being recomputed" in db.command("sql", "--dialect", "postgres", "-e", "ALTER MATERIALIZED VIEW weights RENAME TO renamed")
    with pytest.raises(psycopg.errors.DependentObjectsStillExist):
        db.sql("DROP MATERIALIZED VIEW renamed")
    db.sql("COMMENT ON MATERIALIZED VIEW weighted IS 'stays'")
    assert db.status("weighted")["refreshing"]

    until("the takeover", lambda: not db.status("weighted")["refreshing"])
    db.sql("UPDATE offsets SET v = 2")
    db.becomes("SELECT n FROM weighted", [(160,)])
    assert "stays" in str(db.sql("SHOW CREATE MATERIALIZED TABLE weighted"))


@pytest.mark.nightly
def test_no_statement_loses_or_is_lost_to_a_pending_definition(db: Client, weighted: str) -> None:
    edits = [
        "COMMENT ON MATERIALIZED VIEW weighted IS 'stays'",
        "COMMENT ON COLUMN weighted.n IS 'stays'",
        "ALTER TABLE offsets RENAME COLUMN v TO u",
        "ALTER TABLE offsets DROP COLUMN spare",
        "ALTER MATERIALIZED VIEW weights RENAME TO renamed",
        "ALTER MATERIALIZED VIEW weighted RENAME TO moved",
    ]
    assert "is being recomputed" in db.sql(f"ALTER MATERIALIZED TABLE weighted AS {weighted.replace('sum(', '2 * sum(')}")
    for edit in edits:
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="retry once that has taken over"):
            db.sql(edit)

    until("the takeover", lambda: not db.status("weighted")["refreshing"])
    for edit in edits:
        db.sql(edit)
    db.becomes("SELECT n FROM moved", [(80,)])


@pytest.mark.nightly
def test_the_new_inputs_of_a_pending_definition_have_a_dependent(db: Client, weighted: str) -> None:
    db.sql("CREATE TABLE factors (f int PRIMARY KEY)")
    db.sql("INSERT INTO factors VALUES (3)")
    db.sql("CREATE TABLE bases (id int PRIMARY KEY, b int NOT NULL)")
    db.sql("INSERT INTO bases VALUES (1, 5)")
    db.sql("CREATE MATERIALIZED VIEW copied AS SELECT b FROM bases")
    db.sql("CREATE VIEW shown AS SELECT b FROM copied")
    query = weighted.replace("sum(", "sum(f * b * ") + ", factors, shown"
    assert "is being recomputed" in db.sql(f"ALTER MATERIALIZED TABLE weighted AS {query}")

    for breaking in ("DROP TABLE factors", "DROP VIEW shown", "ALTER MATERIALIZED TABLE copied AS SELECT CAST(b AS STRING) AS b FROM bases"):
        with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="weighted"):
            db.sql(breaking)
    edits = ["ALTER TABLE factors RENAME COLUMN f TO g", "ALTER TABLE factors RENAME TO moved", "ALTER MATERIALIZED VIEW copied RENAME TO renamed"]
    for edit in [*edits, "ALTER TABLE factors ALTER COLUMN f TYPE bigint", "ALTER TABLE bases ALTER COLUMN b DROP NOT NULL"]:
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="retry once that has taken over"):
            db.sql(edit)

    db.sql("ALTER TABLE bases RENAME TO origins")
    assert "repeat it with the new name" in db.sql("ALTER VIEW shown RENAME TO visible")
    db.sql(f"ALTER MATERIALIZED TABLE weighted AS {query.replace('shown', 'visible')}")
    until("the takeover", lambda: not db.status("weighted")["refreshing"])
    for edit in edits:
        db.sql(edit)
    db.sql("UPDATE moved SET g = 7")
    db.becomes("SELECT n FROM weighted", [(40 * 7 * 5,)])
    db.sql("DROP TABLE moved, origins CASCADE")


def test_deduplication_of_change_events_ignores_a_keyless_materialized_table(db: Client) -> None:
    db.sql("CREATE TABLE amounts (v int PRIMARY KEY)")
    db.sql("INSERT INTO amounts VALUES (1), (2)")
    db.sql("CREATE MATERIALIZED TABLE parities AS SELECT MOD(v, 2) AS p FROM amounts")
    db.sql("SET 'table.exec.source.cdc-events-duplicate' = 'true'")
    db.sql("CREATE MATERIALIZED TABLE parity_count AS SELECT COUNT(*) AS n FROM parities")
    db.sql("RESET 'table.exec.source.cdc-events-duplicate'")
    db.becomes("SELECT n FROM parity_count", [(2,)])
    db.sql("DROP TABLE amounts CASCADE")


def test_a_cycle_of_materialized_tables_is_rejected(db: Client) -> None:
    db.sql("CREATE TABLE seeds (v int PRIMARY KEY)")
    db.sql("INSERT INTO seeds VALUES (1)")
    db.sql("CREATE VIEW sown AS SELECT v FROM seeds")
    db.sql("CREATE MATERIALIZED TABLE grown AS SELECT v FROM sown")
    db.sql("CREATE VIEW viewed AS SELECT v FROM grown")
    db.sql("CREATE MATERIALIZED TABLE echoed AS SELECT v FROM viewed")
    db.becomes("SELECT v FROM echoed", [(1,)])

    with pytest.raises(psycopg.Error, match="`grown` would depend on itself, through `echoed`"):
        db.sql("ALTER MATERIALIZED TABLE grown AS SELECT v FROM seeds UNION SELECT v FROM echoed")
    db.sql("CREATE OR REPLACE VIEW sown AS SELECT v FROM seeds UNION SELECT v FROM echoed")
    with pytest.raises(psycopg.Error, match="would depend on itself"):
        db.sql("ALTER MATERIALIZED TABLE grown REFRESH")

    db.sql("DELETE FROM seeds")
    db.becomes("SELECT v FROM echoed", [])
    db.sql("DROP TABLE seeds CASCADE")


def test_create_reports_a_table_that_cannot_run(db: Client) -> None:
    db.source("few", "n INT", [{"n": 1}])
    db.sql("SET 'parallelism.default' = '4'")
    assert "slots" not in db.sql("CREATE MATERIALIZED TABLE wide AS SELECT * FROM few")
    db.becomes("SELECT n FROM wide", [(1,)])
    assert "waiting for slots" in db.sql("CREATE MATERIALIZED TABLE starved AS SELECT * FROM few")
    db.sql("DROP MATERIALIZED TABLE starved")
    # The new job can only run in the slots of the old one.
    db.sql("ALTER MATERIALIZED TABLE wide AS SELECT n + 1 AS n FROM few")
    job = db.status("wide")["jobid"]
    until("the backfill waits", lambda: "waits for free slots" in db.command("info", job))
    assert db.sql("SELECT n FROM wide") == [(1,)]
    db.command("upgrade", job, "--confirm")
    db.becomes("SELECT n FROM wide", [(2,)])
    db.sql("SET 'parallelism.default' = '1'")
    assert "slots" not in db.sql("CREATE MATERIALIZED TABLE small AS SELECT * FROM few")
    assert db.sql("SELECT n FROM small") == [(1,)]
    db.sql("DROP TABLE few CASCADE")


def test_an_idle_table_takes_no_checkpoints(db: Client) -> None:
    db.source("rare", "n INT", [{"n": 1}])
    db.sql("CREATE MATERIALIZED TABLE quiet AS SELECT SUM(n) AS n FROM rare")
    db.sql("CREATE MATERIALIZED TABLE quieter AS SELECT n FROM quiet")
    for total in (1, 2):
        db.becomes("SELECT n FROM quieter", [(total,)])
        until("both are idle", lambda: [db.status(table)["age_ms"] for table in ("quiet", "quieter")] == [0, 0])
        patterns = [f"{db.host.directory}/checkpoints/{db.status(table)['jobid']}/chk-*/_metadata" for table in ("quiet", "quieter")]
        until("old checkpoints are deleted", lambda patterns=patterns: all(len(glob.glob(pattern)) == 1 for pattern in patterns))
        before = [glob.glob(pattern) for pattern in patterns]
        time.sleep(2.5)
        assert all(before)
        assert [glob.glob(pattern) for pattern in patterns] == before
        db.add("rare", [{"n": 1}])
    db.sql("DROP TABLE rare CASCADE")


def test_a_temporal_filter_retracts_rows_on_time(db: Client) -> None:
    start = time.time()

    def row(seconds: float) -> dict[str, str]:
        at = datetime.datetime.fromtimestamp(start + seconds, datetime.UTC)
        return {"kind": f"k{int(seconds) % 3}", "ts": at.strftime("%Y-%m-%d %H:%M:%S.%f")[:-3] + "Z"}

    offsets = [n / 4 for n in range(-60, 40)]
    db.source("clicks", "kind STRING, ts TIMESTAMP_LTZ(3)", [row(seconds) for seconds in offsets])
    query = "SELECT kind, count(*) AS n FROM clicks WHERE ts BETWEEN now() - interval '10' second AND now() GROUP BY kind"
    assert "do not retract" in db.sql(f"CREATE MATERIALIZED TABLE frozen AS {query}")
    db.sql(f"CREATE MATERIALIZED VIEW recent AS {query}")
    db.sql("CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n, max(kind) AS kind FROM clicks WHERE ts > now() - interval '10' second")
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="cannot keep"):
        db.sql("CREATE MATERIALIZED VIEW other AS SELECT * FROM clicks WHERE kind = 'k0' OR ts > now()")
    with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="recent.*CASCADE"):
        db.sql("DROP TABLE clicks")

    def is_recent() -> bool:
        """Whether the view has the rows of some moment in the last three seconds."""
        found, now = dict(db.sql("SELECT * FROM recent")), time.time() - start
        moments = (now - step / 10 for step in range(30))
        return any(found == collections.Counter(row(at)["kind"] for at in offsets if moment - 10 <= at <= moment) for moment in moments)

    until("the first rows", is_recent)
    assert "parallelism 2" in db.command("rescale", db.status("recent")["jobid"], "-p", "2")
    db.host.kill("tm0")
    db.host.start("tm0")
    until("the rows after a rescale and a kill", is_recent)
    db.becomes("SELECT * FROM recent", [])
    db.becomes("SELECT * FROM total", [(0, None)])
    db.add("clicks", [row(3600)])
    db.becomes("SELECT * FROM total", [(1, "k0")])
    assert time.time() - start > offsets[-1] + 10
    db.sql("DROP TABLE clicks CASCADE")


@pytest.mark.nightly
def test_300_idle_tables_use_under_a_tenth_of_a_core_and_write_nothing(binary: str, directory: str) -> None:
    rows: list[Comparison] = []
    idle_tables.measure(Settings(Path(binary), Path(directory), scale=1, only="", flink_home=None, flink_everyday=""), rows.append)
    usage = rows[0].ours
    assert usage.cpu_s < usage.wall_s / 10, usage
    assert usage.written_files == 0


def test_view_shows_only_valid_results_and_fails_on_an_error_that_remains(db: Client) -> None:
    db.source("parts", "id INT", [{"id": 1}, {"id": 2}])
    db.source("weights", "id INT, n INT", [{"id": 1, "n": 1}, {"id": 2, "n": 3}])
    db.sql("CREATE MATERIALIZED VIEW ratios AS SELECT id, 60 / sum(n) / (SELECT count(*) FROM parts) AS r FROM weights GROUP BY id")
    query = "SELECT r FROM ratios ORDER BY id"
    db.becomes(query, [(30,), (10,)])

    db.add("weights", [{"id": 1, "n": -1}])
    time.sleep(1.5)  # Longer than the checkpoint interval.
    assert db.sql(query) == [(30,), (10,)]
    db.add("weights", [{"id": 1, "n": 2}])
    db.becomes(query, [(15,), (10,)])

    db.add("weights", [{"id": 2, "n": -3}])
    db.await_state("ratios", "STALE")
    assert db.sql(query) == [(15,), (10,)]
    assert "division by zero" in " ".join(db.notices)
    db.sql("DROP MATERIALIZED VIEW ratios")


def test_delete_of_a_failed_row_removes_its_earlier_version(db: Client) -> None:
    rows = [{"op": "c", "after": {"id": key, "n": 2}} for key in (0, 1)]
    db.sql(db.host.folder("divisors", "id INT, n INT", rows).replace("'json'", "'debezium-json'"))
    db.sql("CREATE MATERIALIZED VIEW quotients AS SELECT id, 60 / min(n) AS q FROM divisors GROUP BY id")
    db.becomes("SELECT * FROM quotients ORDER BY id", [(0, 30), (1, 30)])

    deletes = [{"op": "d", "before": {"id": 1, "n": n}} for n in (2, 0)]
    db.add("divisors", [{"op": "c", "after": {"id": 1, "n": 0}}, *deletes])
    db.becomes("SELECT * FROM quotients", [(0, 30)])
    db.sql("DROP MATERIALIZED VIEW quotients")
