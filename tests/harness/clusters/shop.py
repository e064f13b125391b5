"""A small PostgreSQL database with one CDC job on a cluster. `running_cluster` and `open_shop` are the bodies of fixtures."""

import contextlib
import itertools
import re
import subprocess

import pytest

from harness.checks import until
from harness.jobs.runner import with_clause
from processes import Cluster

SCHEMAS = (f"shop{n}" for n in itertools.count())
COPY = "SELECT id, amount FROM orders"
FILTERED = COPY + " WHERE amount > 2"
NEGATED = "SELECT id, -amount FROM orders"
JOINED = "SELECT o.id, o.amount + c.bonus FROM orders o JOIN customers c ON o.customer = c.id"
TOTALS = "SELECT customer, SUM(CAST(note AS INT)) FROM orders WHERE amount > 0 AND id > 3 GROUP BY customer"


def running_cluster(binary, module_directory, task_managers=1, slots=2):
    keys = ["execution.checkpointing.interval=300 ms", f"execution.checkpointing.savepoint-dir={module_directory}/savepoints"]
    cluster = Cluster(binary, f"keeper:{binary}", f"{module_directory}/cluster", job_managers=1, task_managers=task_managers, slots=slots, keys=keys)
    try:
        cluster.start_all()
        cluster.leading()
        yield cluster
    finally:
        cluster.stop_all()


class Shop:
    """Two CDC tables, the sinks `a` and `b`, and one job. A job is given as the queries of each sink."""

    def __init__(self, cluster, postgres, directory):
        self.cluster = cluster
        self.postgres = postgres
        self.directory = directory
        self.schema = next(SCHEMAS)
        self.job = None
        self.ask(f"""CREATE SCHEMA {self.schema};
            CREATE TABLE orders (id int PRIMARY KEY, customer int, amount int, note text, spare int);
            CREATE TABLE customers (id int PRIMARY KEY, bonus int);
            ALTER TABLE orders REPLICA IDENTITY FULL; ALTER TABLE customers REPLICA IDENTITY FULL;
            INSERT INTO orders SELECT n, n % 10, n % 7, n % 5 FROM generate_series(1, 300) n;
            INSERT INTO customers SELECT n, 100 * n FROM generate_series(0, 8) n;
            CREATE TABLE a (id int PRIMARY KEY, v int CHECK (v < 1000000)); CREATE TABLE b (id int PRIMARY KEY, v int)""")

        login = {"username": "postgres", "password": "secret"}
        self.tables = ""
        for name, columns in ("orders", "customer INT, amount INT, note STRING"), ("customers", "bonus INT"):
            self.declare(name, columns, {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": postgres.port, **login, "database-name": "postgres",
                                         "schema-name": self.schema, "table-name": name, "slot.name": f"{self.schema}_{name}"})
        for name in "ab":
            self.declare(name, "v INT", {"connector": "jdbc", "url": postgres.url, **login, "table-name": f"{self.schema}.{name}"})

    def declare(self, name, columns, options):
        self.tables += f"CREATE TEMPORARY TABLE {name} (id INT PRIMARY KEY NOT ENFORCED, {columns}) {with_clause(options)};\n"

    def ask(self, statement):
        return [line for line in self.postgres.ask(f"SET search_path = {self.schema}; {statement}") if line != "SET"]

    def script(self, **sinks):
        inserts = "".join(f"INSERT INTO {sink} {query};" for sink, queries in sinks.items() for query in queries.split(";"))
        return f"{self.tables} EXECUTE STATEMENT SET BEGIN {inserts} END"

    def command(self, *arguments, code=0):
        command = [self.cluster.binary, *arguments, "-m", f"127.0.0.1:{self.cluster.rest['jm0']}"]
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=240, cwd=self.directory)
        assert done.returncode == code, done.stdout + done.stderr
        return done

    def run(self, *options, **sinks):
        self.job = self.cluster.submit(self.script(**sinks), *options)
        until("a checkpoint", lambda: (self.cluster.job(self.job) or {}).get("checkpoints", {}).get("retained"))

    def upgrade(self, *options, code=0, **sinks):
        return self.command("upgrade", self.job, "-e", self.script(**sinks), *options, code=code)

    def backfill(self):
        return (self.cluster.job(self.job) or {}).get("backfill") or {}

    def confirm(self, job=None):
        """Confirms a job's backfill once it waits for that."""
        job = job or self.job
        until("the backfill waits", lambda: ((self.cluster.job(job) or {}).get("backfill") or {}).get("phase") == "WAITING")
        self.command("upgrade", job, "--confirm")

    def refresh_job(self, table):
        return next(each["jobid"] for each in self.cluster.ask("/v1/streamkeeper/tables", timeout=30)["tables"] if each["name"] == table)

    def change(self):
        self.ask("""UPDATE orders SET amount = (amount + 3) % 7 WHERE id % 4 = 0; UPDATE customers SET bonus = bonus + 1 WHERE id = 1;
            DELETE FROM orders WHERE id IN (SELECT id FROM orders ORDER BY id LIMIT 5); INSERT INTO orders SELECT max(id) + 1, 1, 5, 1 FROM orders""")

    def holds(self, sink, queries):
        return sorted(self.ask(f"TABLE {sink}")) == sorted(self.ask(queries.replace(";", " UNION ALL ")))

    def follows(self, **sinks):
        self.change()
        until(f"the sinks equal {sinks}", lambda: all(self.holds(*sink) for sink in sinks.items()))

    def slots(self):
        return self.ask(f"SELECT slot_name FROM pg_replication_slots WHERE starts_with(slot_name, '{self.schema}_') ORDER BY 1")

    def wait_for_slots(self, count):
        until(f"{count} replication slots", lambda: len(self.slots()) == count)

    def hold_backfills(self):
        """Blocks the creation of replication slots until the returned connection is closed."""
        connection = pytest.importorskip("psycopg").connect(host="127.0.0.1", port=self.postgres.port, user="postgres", password="secret")
        connection.execute("SELECT txid_current()")
        return connection

    @contextlib.contextmanager
    def stalled_takeover(self, query):
        """Upgrades the sink `a`, whose writes of negative values wait until the block ends."""
        self.ask("""CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(7); RETURN NEW; END';
            CREATE TRIGGER stall BEFORE INSERT OR UPDATE ON a FOR EACH ROW WHEN (NEW.v < 0) EXECUTE FUNCTION stall()""")
        with pytest.importorskip("psycopg").connect(host="127.0.0.1", port=self.postgres.port, user="postgres", password="secret", autocommit=True) as blocker:
            blocker.execute("SELECT pg_advisory_lock(7)")
            self.upgrade("-d", a=query)
            until("the takeover writes", lambda: self.ask("SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"))
            yield

    def resume(self, *arguments):
        done = self.command(*arguments)
        self.job = re.search(r"JobID (\w{32})", done.stdout)[1]
        return done


def open_shop(cluster, postgres, directory):
    yield Shop(cluster, postgres, directory)
    for job in cluster.ask("/jobs/overview", timeout=30)["jobs"]:
        if job["state"] not in ("CANCELED", "FAILED", "FINISHED") and re.fullmatch(r"insert-into\S+", job["name"]):
            cluster.ask(f"/jobs/{job['jid']}", "PATCH")
    postgres.ask("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active")
