"""A seeded life of a PostgreSQL mirror: a table shape, a publication, and DDL between writes and restarts.

The job must go on, with an equal copy, through every harmless step. A life may end with one harmful step, after which
the job must stop with the cause. Any write that the server rejects fails the test.
"""

import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.checks import until
from harness.jobs.job import KEYS, Job
from harness.jobs.runner import with_clause

TIMEOUT_SECONDS = 90
KEY_SHAPES = ["PRIMARY KEY ({})", "PRIMARY KEY ({}) INCLUDE (n)", "PRIMARY KEY ({}) DEFERRABLE", "CHECK (({}) IS NOT NULL)"]
PUBLICATIONS = {
    "automatic": "",
    "empty": "CREATE PUBLICATION p",
    "table": "CREATE PUBLICATION p FOR TABLE ONLY t",
    "via root": "CREATE PUBLICATION p FOR TABLE ONLY t WITH (publish_via_partition_root)",
    "schema": "CREATE PUBLICATION p FOR TABLES IN SCHEMA public",
    "all tables": "CREATE PUBLICATION p FOR ALL TABLES",
}
TAGS = [None, [], ["a"], ["", None, "NULL"], ['"q"', "b\\", "{x,y}", " ü\t\n"]]


class UnverifiableRewrite(Exception):
    """The job has stopped, because a harmless rewrite looks like SET LOGGED."""


class Mirror:
    """Table `t`, whose `id` is unique and whose `part` selects the partition, is copied to `mirror.copy`."""

    def __init__(self, binary: str, connection: Any, directory: Path, seed: int) -> None:
        self.binary = binary
        self.connection = connection
        self.directory = directory
        self.rng = rng = random.Random(seed)
        self.is_18 = connection.info.server_version >= 180_000
        self.mode = rng.choice(["all", "upsert"])
        self.layout = rng.choice(["plain", "inherited", "root", "root", "pattern"])
        self.is_partitioned = self.layout in ("root", "pattern")
        self.key = rng.choice(KEY_SHAPES)
        self.has_immediate_key = self.key in KEY_SHAPES[:2]
        self.is_full = self.mode == "all" or not self.has_immediate_key or rng.random() < 0.3
        self.publication = rng.choice([name for name in ["automatic", "automatic", *PUBLICATIONS] if name != "via root" or self.layout != "pattern"])
        self.is_via_root = self.is_partitioned and self.publication == "via root"
        # Without a declared key, the sink gets a materializer.
        self.declares_key = self.mode == "upsert" or rng.random() < 0.6
        self.columns = {"id": "INT", "part": "INT", "n": "INT", "v": "STRING", "mood": "STRING", "tags": "ARRAY<STRING>"}
        self.parts: list[int] = []
        self.counter = 0
        self.history = [f"-- seed {seed}, {self.mode}, {self.layout}, {self.publication}"]
        self.job = Job(binary, "", str(directory))
        self.is_running = False
        self.has_new_column = False
        self.may_doubt_rewrite = False

    def execute(self, statement: str, *values: object) -> Any:
        self.history.append(statement)
        return self.connection.execute(statement, values or None)

    def next_number(self) -> int:
        # The gap leaves room for shifted keys.
        self.counter += 100
        return self.counter

    def identity(self, table: str) -> str:
        return f"ALTER TABLE {table} REPLICA IDENTITY FULL;" if self.is_full else ""

    def create(self) -> None:
        key = self.key.format("id, part" if self.is_partitioned else "id")
        generated = self.rng.choice(["", "twice int GENERATED ALWAYS AS (part * 2) STORED,"])
        partitioning = "PARTITION BY LIST (part)" if self.is_partitioned else ""
        self.execute(f"""
            CREATE TYPE mood AS ENUM ('good');
            CREATE TABLE t (id int, part int, n int, {generated} v varchar(9000), mood mood DEFAULT 'good', tags text[], {key}) {partitioning};
            ALTER TABLE t ALTER v SET STORAGE EXTERNAL; {self.identity("t")}
            CREATE TABLE mirror.copy (id int PRIMARY KEY, part int, n int, v text, mood text, tags text)""")
        if self.layout == "inherited":
            self.execute("CREATE TABLE child () INHERITS (t); ALTER TABLE child REPLICA IDENTITY FULL; INSERT INTO child VALUES (-1, 0, 0)")
        for _ in range(2):
            self.create_partition()
        if statement := PUBLICATIONS[self.publication]:
            self.execute(statement + ("; ALTER PUBLICATION p SET (publish_generated_columns = stored)" if self.is_18 else ""))

    @property
    def target(self) -> str:
        return "t" if self.is_partitioned else "ONLY t"

    def insert(self, part: int, table: str = "t") -> None:
        first = self.next_number()
        value = self.rng.choice([None, "small", "large" * 600])
        self.execute(f"INSERT INTO {table} (id, part, n, v, tags) SELECT {first} + i, {part}, i / 2, %s, %s::text[] FROM generate_series(0, 3) i",
                     value, self.rng.choice(TAGS))

    def write(self) -> None:
        rng = self.rng
        with self.connection.transaction(force_rollback=rng.random() < 0.1):
            for _ in range(rng.randint(1, 4)):
                self.insert(rng.choice(self.parts))
                assignments = ["n = n + 1", f"part = {rng.choice(self.parts)}", "tags = tags || 'more'::text"]
                assignments += [f"{name} = n" for name in self.columns if name.startswith("added")]
                self.execute(f"UPDATE {self.target} SET {rng.choice(assignments)} WHERE mod(id, 3) = {rng.randrange(3)}")
                self.execute(f"DELETE FROM {self.target} WHERE mod(id, 7) = {rng.randrange(7)}")
                if "DEFERRABLE" in self.key:
                    self.execute(f"UPDATE {self.target} SET id = {rng.choice(['id + 1', 'id # 1'])}")
                else:
                    self.execute(f"UPDATE {self.target} SET id = {self.next_number()} WHERE id = (SELECT min(id) FROM {self.target})")

    def start(self) -> None:
        if self.is_running:
            return
        port = self.connection.info.port
        user = {"username": "postgres", "password": ""}
        source = user | {
            "connector": "postgres-cdc", "hostname": "127.0.0.1", "port": port, "database-name": "postgres", "schema-name": "public",
            "table-name": {"pattern": "t_[0-9]+", "inherited": "t|child"}.get(self.layout, "t"), "slot.name": "s", "changelog-mode": self.mode,
            "debezium.publication.name": "p", "scan.catalog-check.interval": "500 ms",
        }
        sink = user | {"connector": "jdbc", "url": f"jdbc:postgresql://127.0.0.1:{port}/postgres", "table-name": "mirror.copy",
                       "sink.buffer-flush.interval": "30 ms"}
        columns = ", ".join(f"{name} {kind}" for name, kind in self.columns.items())
        key = ", PRIMARY KEY (id) NOT ENFORCED"
        script = KEYS.format(directory=self.directory) + f"""
            SET 'parallelism.default' = '{self.rng.randint(1, 2)}';
            CREATE TABLE t ({columns}{key if self.declares_key else ""}) {with_clause(source)};
            CREATE TABLE copy ({columns.replace("ARRAY<STRING>", "STRING")}{key}) {with_clause(sink)};
            INSERT INTO copy SELECT {self.select_list("ARRAY_JOIN")} FROM t;"""
        self.history.append("-- start")
        self.job = Job(self.binary, script, str(self.directory))
        self.job.start(*(["--from-now"] if self.has_new_column else []))
        self.is_running = True

    def select_list(self, join: str) -> str:
        return ", ".join(self.columns).replace("tags", f"{join}(tags, '|', '?')")

    def stop(self) -> None:
        self.history.append("-- kill")
        self.job.kill()
        self.is_running = False

    def close(self) -> None:
        self.stop()
        is_connected = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE starts_with(application_name, 'streamkeeper')"
        until("the job is disconnected", lambda: not self.execute(is_connected).fetchall())
        self.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
        self.execute("DROP PUBLICATION IF EXISTS p; DROP SCHEMA public, mirror CASCADE; CREATE SCHEMA public")

    def log(self) -> str:
        return Path(self.job.log).read_text()

    def has_stopped(self) -> bool:
        return self.job.process is not None and self.job.process.poll() is not None

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            if self.has_stopped() and self.may_doubt_rewrite and "cannot rule out that it was unlogged" in self.log():
                raise UnverifiableRewrite
            if self.has_stopped() or time.monotonic() > deadline:
                assert condition(), f"expected {what}; differences: {sorted(self.differences())[:6]}\n{self.log()[-1500:]}"
            time.sleep(0.05)

    def differences(self) -> set[str]:
        queries = [f"SELECT {self.select_list('array_to_string')} FROM t", f"SELECT {', '.join(self.columns)} FROM mirror.copy"]
        source, copy = [{str(row).replace("large" * 600, "large") for row in self.connection.execute(query)} for query in queries]
        return {f"{row} missing" for row in source - copy} | {f"{row} surplus" for row in copy - source}

    def catch_up(self) -> None:
        self.start()
        self.insert(self.parts[0])
        self.wait("an equal copy", lambda: not self.differences())

    def checkpoint(self) -> None:
        def latest() -> int:
            return max((int(path.name[4:]) for path in Path(self.job.checkpoints).glob("*/chk-*")), default=0)

        self.catch_up()
        wanted = latest() + 3
        self.wait("a checkpoint", lambda: latest() >= wanted)

    def maybe_stop(self) -> None:
        if self.rng.random() < 0.5:
            self.stop()

    def disconnect(self) -> None:
        self.execute("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE active")

    def create_partition(self) -> None:
        part = self.next_number()
        self.parts.append(part)
        if self.is_partitioned:
            parent = "t"
            if self.rng.random() < 0.3:
                parent = f"middle_{part}"
                self.execute(f"CREATE TABLE {parent} PARTITION OF t FOR VALUES IN ({part}) PARTITION BY LIST (part)")
            self.execute(f"CREATE TABLE t_{part} PARTITION OF {parent} FOR VALUES IN ({part})")
            if self.publication in ("automatic", "empty"):
                self.execute(f"DELETE FROM t_{part}")
            self.execute(self.identity(f"t_{part}"))
        self.insert(part)

    def attach_partition(self) -> None:
        part = self.next_number()
        self.execute(f"CREATE TABLE t_{part} (LIKE t INCLUDING ALL); {self.identity(f't_{part}')}")
        self.insert(part, f"t_{part}")
        self.execute(f"ALTER TABLE t ATTACH PARTITION t_{part} FOR VALUES IN ({part})")
        self.parts.append(part)

    def drop_emptied_partition(self) -> None:
        self.create_partition()
        self.checkpoint()
        self.maybe_stop()
        part = self.parts.pop(self.rng.randrange(len(self.parts)))
        self.execute(f"DELETE FROM t_{part}; DROP TABLE t_{part}")

    def migrate(self, definition: str = "") -> str:
        name = f"added{self.next_number()}"
        self.execute(f"ALTER TABLE t ADD {name} int {definition}; ALTER TABLE mirror.copy ADD {name} int")
        return name

    def declare(self, name: str) -> None:
        self.stop()
        columns = list(self.columns.items())
        columns.insert(self.rng.choice([0, 2, len(columns), len(columns)]), (name, "INT"))
        self.columns = dict(columns)
        self.has_new_column = True

    def add_column(self) -> None:
        self.checkpoint()
        self.maybe_stop()
        self.write()
        name = self.migrate()
        self.write()
        if self.rng.random() < 0.5:
            self.checkpoint()
            assert f"has a new column `{name}`" in self.log()
        self.declare(name)
        self.execute(f"UPDATE {self.target} SET {name} = 1 WHERE mod(id, 2) = 0")
        self.checkpoint()

    def alter(self) -> None:
        name = f"other{self.next_number()}"
        self.execute(self.rng.choice([
            f"ALTER TABLE t ADD {name} int DEFAULT 7",
            f"ALTER TABLE t ADD {name} int; UPDATE t SET {name} = 1; ALTER TABLE t DROP {name}",
            f"ALTER TABLE t ALTER v TYPE varchar({9000 + self.counter})",
            f"ALTER TABLE t ALTER n SET DEFAULT {self.counter}",
            f"ALTER TABLE t RENAME TO {name}; UPDATE {name} SET n = n + 1; ALTER TABLE {name} RENAME TO t",
            f"ALTER TYPE mood ADD VALUE '{name}'",
            "CREATE INDEX ON t (n); ANALYZE t",
            f"CREATE TABLE {name} (LIKE t); INSERT INTO {name} (id, part) VALUES (-2, 0)",
        ]))

    def rewrite(self) -> None:
        # Together with ALTER COLUMN between two checks, a rewrite cannot be told from a conversion.
        self.checkpoint()
        self.maybe_stop()
        statement = self.rng.choice(["VACUUM FULL t", f"ALTER TABLE t ADD other{self.next_number()} int GENERATED ALWAYS AS (part) STORED"])
        # Without old rows, the job has no checksum by which to verify a table that the publication does not name.
        is_listed = not self.is_partitioned and self.publication not in ("schema", "all tables")
        self.may_doubt_rewrite |= self.mode == "upsert" and not is_listed and statement.startswith("ALTER")
        self.execute(statement)
        self.checkpoint()

    def harmful_steps(self) -> list[tuple[str, str | Callable[[], None]]]:
        """The text that the job's error must contain, and the DDL or action."""
        update = "UPDATE t SET n = n + 1"
        leaf = f"t_{self.parts[0]}" if self.is_partitioned else "t"
        steps: list[tuple[str, str | Callable[[], None]]] = [
            ("was truncated", f"TRUNCATE {leaf}"),
            ("was altered and rewritten", "ALTER TABLE t ALTER v TYPE varchar(90000) USING 'converted'"),
            ("was altered and rewritten", "ALTER TABLE t ALTER tags TYPE text[] USING '{}'"),
            ("was replaced", "ALTER TABLE t DROP v; ALTER TABLE t ADD v text"),
            ("enum label", "ALTER TYPE mood RENAME VALUE 'good' TO 'fine'"),
            ("now omits", f"ALTER PUBLICATION p SET (publish = 'insert'); {update}"),
            ("may have omitted", f"ALTER PUBLICATION p SET (publish = ''); {update}; ALTER PUBLICATION p SET (publish = 'insert, update, delete, truncate')"),
            ("publication", f"DROP PUBLICATION p; {update}; CREATE PUBLICATION p"),
            ("has values that the job has not read", lambda: self.declare(self.migrate("DEFAULT 7"))),
            # A volatile default rewrites the partitions, which a publication via their root cannot tell from TRUNCATE.
            ("was truncated or rewritten" if self.is_via_root else "has values that the job has not read",
             lambda: self.declare(self.migrate("DEFAULT random()"))),
            ("has values that the job has not read", self.declare_written_column),
        ]
        if self.publication in ("table", "via root"):
            steps += [("left publication", f"ALTER PUBLICATION p DROP TABLE ONLY t; {update}; ALTER PUBLICATION p ADD TABLE ONLY t")] * 2
        if self.is_partitioned:
            steps.append(("dropped or detached", f"DROP TABLE {leaf}"))
        elif self.publication in ("automatic", "empty", "table"):
            steps.append(("row filter", "ALTER PUBLICATION p SET TABLE ONLY t WHERE (id < 0)"))
        if self.is_via_root:
            steps += [("attached with rows", self.attach_partition)] * 3
        if self.mode == "all" and self.has_immediate_key:
            steps.append(("no old row values", f"ALTER TABLE {leaf} REPLICA IDENTITY DEFAULT; {update}"))
        if self.publication == "automatic":
            steps.append(("was removed from publication", f"ALTER TABLE {leaf} REPLICA IDENTITY NOTHING"))
            if self.is_18 and self.is_full:
                steps += [("was removed from publication", "ALTER TABLE t ADD computed int GENERATED ALWAYS AS (n) VIRTUAL")] * 2
        return steps

    def declare_written_column(self) -> None:
        name = self.migrate()
        self.execute(f"UPDATE t SET {name} = 1")
        self.checkpoint()
        self.declare(name)

    def run(self) -> str:
        """Returns the outcome."""
        try:
            return self.run_steps()
        except UnverifiableRewrite:
            return "stopped: unverifiable rewrite"

    def run_steps(self) -> str:
        self.create()
        self.start()
        while not self.job.has_checkpoint() and self.counter < 2000:
            self.write()
            time.sleep(0.05)
        self.checkpoint()

        steps = [self.stop, self.start, self.disconnect, self.catch_up, self.alter, self.alter, self.add_column]
        if not self.is_via_root:
            steps.append(self.rewrite)
        if self.is_partitioned:
            steps += [self.create_partition] * 2
            if not self.is_via_root:
                steps += [self.attach_partition, self.drop_emptied_partition]
        for step in self.rng.choices(steps, k=5):
            step()
            self.write()
        self.checkpoint()
        if self.rng.random() < 0.5:
            return "equal"

        cause, harm = self.rng.choice(self.harmful_steps())
        self.maybe_stop()
        if isinstance(harm, str):
            self.execute(harm)
        else:
            harm()
        self.start()
        self.wait(f"a stop with: {cause}", self.has_stopped)
        assert any(cause in line and "--resnapshot" in line for line in self.log().splitlines()), f"expected {cause}: {self.log()}"
        self.execute("UPDATE t SET n = n + 1; DELETE FROM t")
        return f"equal, then stopped: {cause}"
