"""The `postgres-cdc` connector: errors, replication slots, server restarts, and exact copies under faults.

The faults are SIGKILL of the job, a server crash and dropped connections. The first ones hit during the snapshot.
"""

from __future__ import annotations

import collections
import random
import shutil
import socket
import subprocess
import tempfile
import threading
import time

import pytest

from harness.checks import check, fail
from harness.jobs.jdbc import JdbcRunner
from harness.jobs.job import KEYS, Job, wait_for
from harness.servers.postgres import Postgres
from server import free_port

TABLES = """
CREATE TABLE orders (name text PRIMARY KEY, region text, amount bigint, note text);
ALTER TABLE orders REPLICA IDENTITY FULL;
INSERT INTO orders SELECT 'Order ' || n, 'r' || n % 7, n % 100, repeat('x', n % 50) FROM generate_series(1, {rows}) AS n;
CREATE TABLE items (shop int, id bigint, price numeric(10, 2), at timestamptz, note text, PRIMARY KEY (shop, id));
ALTER TABLE items ALTER note SET STORAGE EXTERNAL;
INSERT INTO items SELECT n % 3, n, n / 4.0, to_timestamp(n), CASE n % 9 WHEN 0 THEN repeat('n' || n, 900) END FROM generate_series(1, {rows}) AS n;
CREATE TABLE orders_copy (LIKE orders INCLUDING INDEXES);
CREATE TABLE items_copy (LIKE items INCLUDING INDEXES);
CREATE TABLE totals (region text PRIMARY KEY, number bigint, total bigint);
CREATE TABLE visits (place int, what text);
ALTER TABLE visits REPLICA IDENTITY FULL;
INSERT INTO visits SELECT n % 5, 'x' FROM generate_series(1, 5000) AS n;
CREATE TABLE places (place int PRIMARY KEY, number bigint);
"""

# New rows, others, rows that go, rows that get another key, large values that stay (of items the log does not have them then); some of it is taken back.
CHANGES = """
DO $$ DECLARE k int; BEGIN
  FOR i IN 1..{number} LOOP
    k := random() * {rows} * 1.2;
    CASE (random() * 6)::int
      WHEN 0 THEN INSERT INTO orders VALUES ('Order ' || k, 'r' || k % 7, 1, (SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 200)))
        ON CONFLICT (name) DO UPDATE SET amount = orders.amount + 1;
      WHEN 1 THEN UPDATE orders SET amount = amount + 1, region = 'r' || i % 7 WHERE name = 'Order ' || k;
      WHEN 2 THEN DELETE FROM orders WHERE name = 'Order ' || k; DELETE FROM items WHERE id = k;
      WHEN 3 THEN UPDATE orders SET name = 'order ' || k WHERE name = 'Order ' || k AND NOT EXISTS (SELECT FROM orders WHERE name = 'order ' || k);
      WHEN 4 THEN UPDATE items SET shop = shop + 1 WHERE id = k;
      WHEN 5 THEN INSERT INTO visits VALUES (k % 5, 'x'); DELETE FROM visits WHERE ctid = (SELECT ctid FROM visits WHERE place = i % 5 LIMIT 1);
      ELSE INSERT INTO items VALUES (k % 3, k, random() * 1000, now(), repeat(i::text, 1500)) ON CONFLICT (shop, id) DO UPDATE SET price = items.price + 1;
    END CASE;
    IF random() < 0.1 THEN ROLLBACK; ELSIF random() < 0.7 THEN COMMIT; END IF;
  END LOOP;
END $$
"""


ORDERS = "name STRING, region STRING, amount BIGINT, note STRING, PRIMARY KEY (name) NOT ENFORCED"
ITEMS = "shop INT, id BIGINT, price DECIMAL(10, 2), at TIMESTAMP_LTZ(6), note STRING, PRIMARY KEY (shop, id) NOT ENFORCED"


def log_table(database: Postgres, name: str, columns: str, table: str, **options: str) -> str:
    given = {
        "connector": "postgres-cdc", "hostname": "127.0.0.1", "port": str(database.port), "username": "postgres", "password": "",
        "database-name": "postgres", "schema-name": "public", "table-name": table, "slot.name": name,
    } | {option.replace("__", ".").replace("_", "-"): value for option, value in options.items()}
    options_text = ", ".join(f"'{option}' = '{value}'" for option, value in given.items())
    return f"CREATE TABLE {name} ({columns}) WITH ({options_text});\n"


def write(database: Postgres, rows: int, is_over: threading.Event) -> None:
    """Changes rows until it is over, whatever happens to the server."""
    while not is_over.is_set():
        database.ask_anyway(CHANGES.format(number=60, rows=rows))
        is_over.wait(0.05)


def strike(database: Postgres, job: Job, rng: random.Random) -> str:
    what = rng.choice(["the job", "the job", "the job", "the server", "connections"])
    if what == "the job":
        job.kill()
        time.sleep(rng.uniform(0, 0.5))
        job.start()
    elif what == "the server":
        database.stop()
        time.sleep(rng.uniform(0, 0.5))
        database.start()
    else:
        database.ask_anyway("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE starts_with(application_name, 'streamkeeper')")
    return what


def differences(database: Postgres) -> list[str]:
    """What is in one of two tables only."""
    found = []
    expected = "SELECT region, COUNT(*), SUM(amount) FROM orders GROUP BY region"
    places = "SELECT place, COUNT(*) FROM visits GROUP BY place"
    pairs = [("TABLE orders", "TABLE orders_copy"), ("TABLE items", "TABLE items_copy"), (expected, "TABLE totals"), (places, "TABLE places")]
    for one, other in pairs:
        for a, b in [(one, other), (other, one)]:
            rows = database.ask(f"SELECT COUNT(*), MIN(left(t::text, 100)) FROM ({a} EXCEPT ALL {b}) AS t")
            if rows != ["0,"]:
                found.append(f"only in {a}: {rows[0]}")
    return found


def ends_with(job: Job, *parts: str) -> None:
    """The job ends by itself, and says why."""
    if job.process is None or job.process.wait(60) == 0:
        fail("the job has not failed")
    with open(job.log, encoding="utf-8") as log:
        text = log.read()
    check(all(part in text for part in parts), f"the job does not say {parts}:\n{text[-3000:]}")


class PausableProxy:
    """A way to the server on which nothing moves while it is held."""

    def __init__(self, port: int) -> None:
        self.port, self.is_open = free_port(), threading.Event()
        self.is_open.set()
        self.listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.accept, args=(port,), daemon=True).start()

    def accept(self, port: int) -> None:
        while True:
            client = self.listener.accept()[0]
            threading.Thread(target=self.carry, args=(client, port), daemon=True).start()

    def carry(self, client: socket.socket, port: int) -> None:
        self.is_open.wait()
        try:
            upstream = socket.create_connection(("127.0.0.1", port))
        except OSError:
            client.close()
            return
        threading.Thread(target=self.pump, args=(upstream, client), daemon=True).start()
        self.pump(client, upstream)

    def pump(self, source: socket.socket, target: socket.socket) -> None:
        try:
            while data := source.recv(1 << 16):
                self.is_open.wait()
                target.sendall(data)
            self.is_open.wait()
            target.shutdown(socket.SHUT_WR)
        except OSError:
            source.close()
            target.close()


@pytest.fixture(scope="module")
def runner(binary, postgres):
    return JdbcRunner(binary, postgres)


def test_configuration_errors(runner):
    """What is missing or wrong is said, with what to do."""
    ask = runner.database.ask
    ask("CREATE TABLE plain (id bigint PRIMARY KEY, v text)")
    ask("CREATE TABLE bare (v text)")

    def fails(*parts: str, table: str = "plain", columns: str = "id BIGINT, v STRING", **options: str) -> None:
        script = log_table(runner.database, "log", columns, table, **options) + "CREATE TABLE hole WITH ('connector' = 'blackhole') LIKE log (EXCLUDING OPTIONS);"
        runner.fails(script + "INSERT INTO hole SELECT * FROM log;", *parts)

    fails("REPLICA IDENTITY FULL", "'changelog-mode' = 'upsert'")
    fails("there is no table public.nowhere", table="nowhere")
    key = "id BIGINT, v STRING, PRIMARY KEY (id) NOT ENFORCED"
    fails("Primary key must be present", changelog_mode="upsert")
    fails("Add a PRIMARY KEY", table="bare", columns="v STRING, PRIMARY KEY (v) NOT ENFORCED", changelog_mode="upsert")
    fails("CREATE PUBLICATION \"mine\"", columns=key, changelog_mode="upsert", **{"debezium.publication.name": "mine", "debezium.publication.autocreate.mode": "disabled"})
    fails("pgoutput, which is built into every server", decoding__plugin__name="wal2json")
    fails("debezium.snapshot.mode", **{"debezium.snapshot.mode": "never"})
    ask("SELECT pg_create_logical_replication_slot('other', 'test_decoding')")
    fails("plugin 'test_decoding'", columns=key, changelog_mode="upsert", slot__name="other")
    ask("SELECT pg_drop_replication_slot('other')")
    ask("INSERT INTO plain VALUES (2, 'b'), (1, 'a')")
    metadata = "t STRING METADATA FROM 'table_name' VIRTUAL, d STRING METADATA FROM 'database_name' VIRTUAL, at TIMESTAMP_LTZ(3) METADATA FROM 'op_ts' VIRTUAL"
    read = log_table(runner.database, "log", f"id BIGINT, v STRING, {metadata}", "pla.*", scan__startup__mode="snapshot")
    runner.rows(read + "SELECT id, v, t, d, at FROM log;", ['1,a,plain,postgres,"1970-01-01 00:00:00Z"', '2,b,plain,postgres,"1970-01-01 00:00:00Z"'])


def test_slot_in_use_and_unreadable_tables(runner, directory):
    """A second reader of a slot hears whose it is, and what is in the way of a table is said before it is read."""
    ask = runner.database.ask
    ask("CREATE TABLE taken (id bigint PRIMARY KEY, net numeric(10, 2), gross numeric(10, 2) GENERATED ALWAYS AS (net * 1.19) STORED, until timestamptz)")
    ask("INSERT INTO taken VALUES (1, 10, DEFAULT, 'infinity')")
    columns = "id BIGINT, net DECIMAL(10, 2), until TIMESTAMP_LTZ(3), PRIMARY KEY (id) NOT ENFORCED"
    hole = "CREATE TABLE hole WITH ('connector' = 'blackhole') LIKE taken_log (EXCLUDING OPTIONS); INSERT INTO hole SELECT * FROM taken_log;"
    with_gross = log_table(runner.database, "taken_log", columns.replace("until", "gross DECIMAL(10, 2), until"), "taken", changelog_mode="upsert")
    runner.fails(with_gross + hole, "column `gross` of table public.taken is generated", "`gross AS (net * 1.19)`")
    of_log = log_table(runner.database, "taken_log", columns, "taken", changelog_mode="upsert", scan__infinity__mode="LIMIT")
    runner.fails(of_log.replace("net DECIMAL", "nett DECIMAL") + hole, "has no column `nett`; its columns are `id`, `net`, `gross`, `until`")
    job = Job(runner.binary, KEYS.format(directory=directory) + of_log + hole, directory)
    try:
        job.start()
        wait_for(lambda: ask("SELECT COUNT(*) FROM pg_replication_slots WHERE slot_name = 'taken_log' AND active") == ["1"], "the log is not followed", job)
        runner.fails(of_log + hole, "slot 'taken_log' is in use by streamkeeper ", " at 127.0.0.1 (process", "its own 'slot.name'")
        job.check()
    finally:
        job.kill()
    read = log_table(runner.database, "taken_log", columns, "taken", scan__startup__mode="snapshot", scan__infinity__mode="LIMIT")
    runner.rows(read + "SELECT * FROM taken_log;", ['1,10,"9999-12-31 23:59:59.999Z"'])
    ask("SELECT pg_drop_replication_slot('taken_log')")
    # The log has all rows, and this user sees none in the table.
    ask("CREATE ROLE carl LOGIN REPLICATION")
    ask("GRANT SELECT ON taken TO carl")
    ask("ALTER TABLE taken ENABLE ROW LEVEL SECURITY")
    of_carl = log_table(runner.database, "taken_log", columns, "taken", changelog_mode="upsert", username="carl")
    runner.fails(of_carl + hole, "cannot read table public.taken", "row-level security")
    assert not ask("SELECT 1 FROM pg_replication_slots WHERE slot_name = 'taken_log'")


def test_source_identity_is_verified(runner, directory):
    """A job reads on behind a promotion, and neither on another table of the name, nor on another slot or server."""
    database, columns = runner.database, "id BIGINT, PRIMARY KEY (id) NOT ENFORCED"
    ask = database.ask
    ask("CREATE TABLE known (id bigint PRIMARY KEY)")
    ask("CREATE TABLE known_copy (LIKE known INCLUDING INDEXES)")
    script = KEYS.format(directory=directory) + log_table(database, "known_log", columns, "known", changelog_mode="upsert") \
        + runner.table("known_copy", columns, sink__buffer_flush__interval="100 ms") + "INSERT INTO known_copy SELECT * FROM known_log;"
    job = Job(runner.binary, script, directory)

    def follows(number: int) -> None:
        job.start()
        ask(f"INSERT INTO known VALUES ({number})")
        wait_for(lambda: ask(f"SELECT COUNT(*) FROM known_copy WHERE id = {number}") == ["1"], f"row {number} does not come", job)
        # In a checkpoint, too: the next one begins behind the row.
        wait_for(job.has_checkpoint, "there is no checkpoint", job)
        time.sleep(0.5)
        job.kill()

    try:
        follows(1)
        database.control("pg_ctl", "-w", "-m", "fast", "stop")
        with open(f"{database.directory}/data/standby.signal", "w", encoding="utf-8"):
            pass
        database.start()
        database.control("pg_ctl", "-w", "promote")
        follows(2)
        # The old server's rows are of no use for another one.
        database.control("pg_ctl", "-w", "-m", "fast", "stop")
        other_directory = tempfile.mkdtemp(prefix="postgres-", dir="/tmp")
        other = Postgres(other_directory)
        other.port = database.port
        other.start()
        try:
            other.ask("CREATE TABLE known_copy (id bigint PRIMARY KEY)")
            job.start()
            ends_with(job, "one of its inputs is another table")
            job.start("--from-now")
            ends_with(job, "not the database cluster")
        finally:
            other.stop()
            shutil.rmtree(other_directory)
            database.start()
        ask("SELECT pg_drop_replication_slot('known_log')")
        ask("INSERT INTO known VALUES (3)")
        ask("SELECT pg_create_logical_replication_slot('known_log', 'pgoutput')")
        job.start()
        ends_with(job, "or recreated there", "If another job uses the slot")
        ask("DROP TABLE known")
        ask("CREATE TABLE known (id bigint PRIMARY KEY)")
        job.start("--from-now")
        ends_with(job, "was dropped and recreated")
    finally:
        job.kill()
    ask("SELECT pg_drop_replication_slot('known_log')")


@pytest.mark.nightly
def test_server_shutdown_with_a_blocked_sink(runner, directory):
    """The server shuts down while a job's sink is away, and neither waits for the job nor loses it a row."""
    database = runner.database
    database.ask("CREATE TABLE sold (id bigint PRIMARY KEY, note text)")
    database.ask("CREATE TABLE sold_copy (LIKE sold INCLUDING INDEXES)")
    held, columns = PausableProxy(database.port), "id BIGINT, note STRING, PRIMARY KEY (id) NOT ENFORCED"
    url = database.url.replace(f":{database.port}/", f":{held.port}/")
    script = KEYS.format(directory=directory) + log_table(database, "sold_log", columns, "sold", changelog_mode="upsert") \
        + runner.table("sold_copy", columns, url=url, sink__buffer_flush__interval="100 ms") + "INSERT INTO sold_copy SELECT * FROM sold_log;"
    job = Job(runner.binary, script, directory)
    try:
        job.start()
        wait_for(lambda: database.ask("SELECT COUNT(*) FROM pg_replication_slots WHERE slot_name = 'sold_log' AND active") == ["1"], "the log is not followed", job)
        held.is_open.clear()
        # Little, which the job has read and cannot confirm; then more than it reads while nobody takes it.
        for count in (10, 200_000):
            database.ask(f"INSERT INTO sold SELECT n, repeat('x', 300) FROM generate_series((SELECT COUNT(*) FROM sold), (SELECT COUNT(*) FROM sold) + {count}) AS n")
            time.sleep(1)
            # Without -t it would wait for a minute.
            database.control("pg_ctl", "-w", "-t", "20", "-m", "fast", "stop")
            database.start()
        held.is_open.set()
        copied = "SELECT COUNT(*) FROM (TABLE sold EXCEPT TABLE sold_copy) AS t"
        wait_for(lambda: database.ask(copied) == ["0"], "rows are missing after the server was shut down", job)
    finally:
        job.kill()
    database.ask_anyway("SELECT pg_drop_replication_slot('sold_log')")


@pytest.mark.parametrize(("name", "start", "change"), [
    ("moved", "initial", "UPDATE moved SET id = 2 WHERE id = 1"),
    ("replaced", "initial", "DELETE FROM replaced WHERE id = 0; UPDATE replaced SET id = 0"),
    ("unread", "latest-offset", "UPDATE unread SET id = 2 WHERE id = 1; UPDATE unread SET version = -1"),
])
def test_large_values_of_a_commit_that_waits_for_a_standby(runner, directory, cleanup, name, start, change):
    """Such a commit is in the WAL, while queries still see the old rows."""
    database = runner.database
    ask = database.ask
    ask(f"CREATE TABLE {name} (id int PRIMARY KEY, version int, note text); ALTER TABLE {name} ALTER note SET STORAGE EXTERNAL")
    ask(f"CREATE TABLE {name}_copy (LIKE {name} INCLUDING INDEXES); INSERT INTO {name} VALUES (0, 0, 'small'), (1, 0, repeat('large', 2000))")
    columns = "id INT, version INT, note STRING, PRIMARY KEY (id) NOT ENFORCED"
    script = KEYS.format(directory=directory) + log_table(database, f"{name}_log", columns, name, changelog_mode="upsert", scan__startup__mode=start)
    script += runner.table(f"{name}_copy", columns, sink__buffer_flush__interval="50 ms") + f"INSERT INTO {name}_copy SELECT * FROM {name}_log;"
    slot = f"pg_replication_slots WHERE slot_name = '{name}_log'"

    def configure(setting):
        ask(f"ALTER SYSTEM {setting}")
        ask("SELECT pg_reload_conf()")

    def drop_slot():
        wait_for(lambda: not ask(f"SELECT 1 FROM {slot} AND active"), "the slot is still in use")
        ask(f"SELECT pg_drop_replication_slot(slot_name) FROM {slot}")

    def rows(table, columns):
        return ask(f"SELECT {columns} FROM {table} ORDER BY id")

    # Only the test's own transaction waits for the standby.
    for setting, value in [("synchronous_commit", "local"), ("synchronous_standby_names", "absent")]:
        configure(f"SET {setting} = '{value}'")
        cleanup.callback(configure, f"RESET {setting}")
    job = Job(runner.binary, script, directory)
    cleanup.callback(drop_slot)
    cleanup.callback(job.kill)
    job.start()

    # A table's first change makes the reader check the catalog, which would hide the fault.
    wait_for(job.has_checkpoint, "there is no checkpoint", job)
    wait_for(lambda: ask(f"SELECT 1 FROM {slot} AND active AND confirmed_flush_lsn IS NOT NULL"), "the WAL is not read", job)
    for version in (1, 2):
        ask(f"UPDATE {name} SET version = {version} WHERE id = 0")
        wait_for(lambda: rows(f"{name}_copy", "id, version")[:1] == rows(name, "id, version")[:1], "the update is not copied", job)

    writer = subprocess.Popen(database.psql("SET synchronous_commit = on", change))
    waiting = "pg_stat_activity WHERE wait_event = 'SyncRep'"
    wait_for(lambda: ask(f"SELECT 1 FROM {waiting}"), "the commit does not wait", job)
    time.sleep(1)
    ask(f"SELECT pg_cancel_backend(pid) FROM {waiting}")
    assert writer.wait(60) == 0

    ask(f"INSERT INTO {name} VALUES (9, 0, 'last')")
    wait_for(lambda: rows(f"{name}_copy", "id, version") == rows(name, "id, version"), "the changes are not copied", job)
    assert rows(f"{name}_copy", "id, length(note)") == rows(name, "id, length(note)")


def test_copies_are_exact_under_faults(runner, parameters, directory):
    database, args = runner.database, parameters(faults=(2, 100), rows=(10_000, 30_000))
    rng, counts = random.Random(args.seed), collections.Counter()
    for statement in TABLES.format(rows=args.rows).strip().split(";\n"):
        database.ask(statement)
    often = {"sink__buffer_flush__interval": "100 ms"}
    script = (
        KEYS.format(directory=directory)
        + log_table(database, "orders_log", ORDERS, "orders")
        + log_table(database, "items_log", ITEMS, "items", changelog_mode="upsert")
        + runner.table("orders_copy", ORDERS, **often)
        + runner.table("items_copy", ITEMS, **often)
        + runner.table("totals", "region STRING, number BIGINT, total BIGINT, PRIMARY KEY (region) NOT ENFORCED", **often)
        + runner.table("places", "place INT, number BIGINT, PRIMARY KEY (place) NOT ENFORCED", **often)
        + log_table(database, "totals_log", ORDERS, "orders")
        + log_table(database, "visits_log", "place INT", "visits")
        + "BEGIN STATEMENT SET; INSERT INTO orders_copy SELECT * FROM orders_log; INSERT INTO items_copy SELECT * FROM items_log; "
        + "INSERT INTO totals SELECT region, COUNT(*), SUM(amount) FROM totals_log GROUP BY region; "
        + "INSERT INTO places SELECT place, COUNT(*) FROM visits_log GROUP BY place; END;\n"
    )
    job = Job(runner.binary, script, directory)
    is_over = threading.Event()
    writers = [threading.Thread(target=write, args=(database, args.rows, is_over), daemon=True) for _ in range(2)]
    try:
        job.start()
        for writer in writers:
            writer.start()
        for number in range(args.faults):
            time.sleep(rng.uniform(0.3, 1.5 if number < args.faults / 2 else 3))
            job.check()
            what = strike(database, job, rng)
            counts[what] += 1
            print(f"{time.strftime('%H:%M:%S')} {number}: {what}", flush=True)
        is_over.set()
        for writer in writers:
            writer.join()
        end = time.monotonic() + 120
        while (found := differences(database)) and time.monotonic() < end:
            job.check()
            time.sleep(0.5)
        check(not found, f"the copies are not equal; logs are in {directory}\n" + "\n".join(found))
        # What is in complete checkpoints is needed no more.
        lag = "SELECT COUNT(*) FROM pg_replication_slots WHERE confirmed_flush_lsn < pg_current_wal_lsn() - 100000"
        end = time.monotonic() + 60
        while database.ask(lag) != ["0"] and time.monotonic() < end:
            time.sleep(0.5)
        check(database.ask(lag) == ["0"], "the server was not told how far the log was read")
    finally:
        is_over.set()
        job.kill()
    changes = database.ask("SELECT n_tup_ins + n_tup_upd + n_tup_del FROM pg_stat_user_tables WHERE relname = 'orders'")[0]
    print(f"copies of tables with {args.rows} rows and {changes} changes are equal, after " + ", ".join(f"{n} × {what}" for what, n in counts.items()))
