"""Adding a column to a `postgres-cdc` mirror whose query joins tables. PostgreSQL runs the same query as the oracle."""

import itertools
import random
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.runner import with_clause

TABLES = "abc"
SCHEMAS = (f"joined{n}" for n in itertools.count())
JOINS = {
    "inner": "a JOIN b ON a.ref = b.id",
    "left": "a LEFT JOIN b ON a.ref = b.id AND a.v <= b.v",
    "three": "a JOIN b ON a.ref = b.id LEFT JOIN c ON b.ref = c.id",
    "star": "a LEFT JOIN b ON a.ref = b.id LEFT JOIN c ON a.v = c.id LEFT JOIN b d ON a.id = d.id JOIN c e ON a.id = e.id",
}


class JoinedMirror:
    """Copies a join of the tables into the table `copy`, whose column `extra` receives the added column."""

    def __init__(self, postgres, binary, directory, cleanup, join, seed):
        self.postgres, self.binary, self.directory, self.cleanup, self.join = postgres, binary, directory, cleanup, join
        self.rng = random.Random(seed)
        self.schema = next(SCHEMAS)
        self.columns = {table: ["id", "ref", "v"] for table in TABLES}
        self.outputs = {"id": "a.id", "x": "a.v", "y": "b.v"}
        self.ask(f"CREATE SCHEMA {self.schema}; CREATE TABLE copy (id int PRIMARY KEY, x int, y int, extra int)")
        for table in TABLES:
            self.ask(f"""CREATE TABLE {table} (id int PRIMARY KEY, ref int, v int); ALTER TABLE {table} REPLICA IDENTITY FULL;
                INSERT INTO {table} SELECT n, n % 7, n % 3 FROM generate_series(0, 39) n""")
        cleanup.callback(self.drop_slots)

    def ask(self, statement):
        return self.postgres.ask(f"SET search_path = {self.schema}; {statement}")[1:]

    def drop_slots(self):
        until("the slots are released", lambda: not self.ask("SELECT 1 FROM pg_replication_slots WHERE active"))
        self.ask("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")

    def query(self):
        return f"SELECT {', '.join(self.outputs.values())} FROM {self.join}"

    def start(self, parallelism):
        script = KEYS.format(directory=self.directory) + f"SET 'parallelism.default' = '{parallelism}';"
        login = {"username": "postgres", "password": "secret"}
        tables = {"copy": (self.outputs, {"connector": "jdbc", "url": self.postgres.url, "table-name": f"{self.schema}.copy"})}
        for table, columns in self.columns.items():
            tables[table] = (columns, {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": self.postgres.port, "database-name": "postgres",
                                       "schema-name": self.schema, "table-name": table, "slot.name": table})
        for table, (columns, options) in tables.items():
            script += f"CREATE TABLE `{table}` ({' INT, '.join(columns)} INT, PRIMARY KEY (id) NOT ENFORCED) {with_clause(options | login)};"

        self.job = Job(self.binary, f"{script} INSERT INTO `copy` {self.query()}", self.directory)
        self.cleanup.callback(self.job.kill)
        self.job.start("--from-now")

    def write(self):
        for table, columns in self.columns.items():
            updates = [f"UPDATE {table} SET {column} = NULLIF({self.rng.randrange(8)}, 0) WHERE id % 9 = {self.rng.randrange(9)}" for column in columns if column != "id"]
            self.ask(f"{'; '.join(updates)}; DELETE FROM {table} WHERE id = {self.rng.randrange(40)}")

    def latest_checkpoint(self):
        return max((int(path.name[4:]) for path in Path(self.job.checkpoints).glob("*/chk-*")), default=0)

    def catch_up(self):
        expected = self.ask(self.query() + " ORDER BY 1")
        wait_for(lambda: self.ask(f"SELECT {', '.join(self.outputs)} FROM copy ORDER BY 1") == expected, "the copy differs", self.job)

    def run_and_stop(self):
        self.start(parallelism=2)
        self.catch_up()
        self.write()
        self.catch_up()
        wanted = self.latest_checkpoint() + 3
        wait_for(lambda: self.latest_checkpoint() >= wanted, "there is no checkpoint", self.job)
        self.job.kill()

    def add_column(self, table, position, definition=""):
        self.ask(f"ALTER TABLE {table} ADD w int {definition}")
        self.columns[table].insert(position, "w")
        self.outputs["extra"] = f"{table}.w"


CASES = [(join, table, position) for join in JOINS for table in ("abc" if join == "three" else "ab") for position in (0, 3)]
QUICK_CASES = [("left", "a", 0), ("three", "b", 3)]


@pytest.mark.parametrize(("join", "table", "position"), [pytest.param(*case, marks=[] if case in QUICK_CASES else pytest.mark.nightly) for case in CASES])
def test_join_state_gets_the_added_column(postgres, directory, cleanup, parameters, join, table, position):
    args = parameters()
    mirror = JoinedMirror(postgres, args.binary, directory, cleanup, JOINS[join], args.seed)
    mirror.run_and_stop()

    mirror.write()
    mirror.add_column(table, position)
    mirror.write()
    mirror.start(parallelism=3)
    for _ in range(3):
        mirror.catch_up()
        mirror.write()
    mirror.catch_up()


def test_join_asks_for_a_snapshot_if_the_added_column_has_values(postgres, directory, cleanup, parameters):
    args = parameters()
    mirror = JoinedMirror(postgres, args.binary, directory, cleanup, JOINS["inner"], args.seed)
    mirror.run_and_stop()

    mirror.add_column("b", 3, "DEFAULT 7")
    mirror.start(parallelism=2)
    assert mirror.job.process.wait(120)
    assert "has values that the job has not read" in Path(mirror.job.log).read_text()
