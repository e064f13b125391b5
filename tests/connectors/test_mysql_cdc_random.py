"""`mysql-cdc` under random DML, DDL, XA, character sets, compression, failovers, kills and restores.

The job writes its changelog to files, exactly once. The server is the oracle: each transaction also records the row
versions that it writes. Every emitted row must be a committed version, and the changelog must add up to the tables.
"""

from __future__ import annotations

import collections
import glob
import json
import os
import random
import shutil
import time

import pytest

from harness.checks import check, until
from harness.jobs.job import KEYS, Job
from harness.servers.binlog_server import APPEND, KIND, SERVERS, BinlogServer

COLUMNS = "id int PRIMARY KEY, a int, b int, s varchar(40), e enum('x', 'y', 'é')"
VERSION = "CONCAT_WS(',', id, a, b, HEX(CONVERT(s USING utf8mb4)), HEX(CONVERT(e USING utf8mb4)))"
CHARSETS = ["utf8mb4", "latin1", "latin5", "sjis", "ujis", "big5", "gbk", "euckr", "greek", "koi8u", "cp850", "utf16"]
CHARACTERS = "aZ üé€ğ〜£¢−¥Ёжλ中文한🎈"
# The only accepted failure: without column names in the binlog, a table's columns were unknown, and changed again.
UNCERTAIN = "binlog_row_metadata = FULL on the server avoids this"


class Scenario:
    def __init__(self, binary: str, database: BinlogServer, directory: str, seed: int, bulk_rows: int) -> None:
        self.database, self.directory, self.random, self.bulk_rows = database, directory, random.Random(seed), bulk_rows
        self.tables, self.prepared, self.last_id = ["t0"], [], 0
        self.metadata = ["DEFAULT", "FULL", "MINIMAL"][seed % 3]
        self.may_be_uncertain, self.counts = False, collections.Counter()
        os.mkdir(directory)
        self.configure()
        database.ask(f"""DROP DATABASE shop; CREATE DATABASE shop CHARACTER SET utf8mb4; USE shop; CREATE TABLE t0 ({COLUMNS});
            CREATE TABLE versions (v varchar(500) CHARACTER SET ascii); CREATE TABLE model ({COLUMNS});
            ALTER TABLE model MODIFY a int AFTER b; {"".join(self.insert() for _ in range(40))}""")
        columns = "id INT, a BIGINT, b BIGINT, s STRING, e STRING"
        options = APPEND | {"scan.incremental.snapshot.chunk.size": "7"}
        sink = f"'connector' = 'filesystem', 'path' = '{directory}/rows', 'format' = 'json', 'sink.rolling-policy.file-size' = '1b'"
        self.job = Job(binary, KEYS.format(directory=directory) + database.log("t[0-9]+", f"{KIND}, {columns}", options)
                       + f"SET 'parallelism.default' = '1'; CREATE TABLE changes (what STRING, {columns}) WITH ({sink});"
                       + "INSERT INTO changes SELECT * FROM log;", directory)
        self.clear_changelog()

    def configure(self) -> None:
        self.database.ask(f"SET GLOBAL binlog_row_metadata = {self.metadata}; SET GLOBAL TRANSACTION ISOLATION LEVEL READ COMMITTED")

    def run(self, statements: str) -> None:
        """Runs statements in a session with random binlog settings."""
        switch = self.random.choice(["ON", "OFF", "OFF"])
        if self.database.is_mariadb:
            settings = f"SET GLOBAL log_bin_compress = {switch}, GLOBAL log_bin_compress_min_len = 10, SESSION binlog_alter_two_phase = {switch};"
        else:
            settings = f"SET binlog_transaction_compression = {switch};"
            settings += "SET gtid_next = 'AUTOMATIC:tagged';" * (self.database.kind == "mysql-gtid" and self.random.random() < 0.1)
        self.trace(settings + statements)
        self.database.ask(f"SET sql_mode = ''; {settings} {statements}")

    def trace(self, text: str) -> None:
        with open(f"{self.directory}/statements.sql", "a", encoding="utf-8") as log:
            print(text, file=log)

    # Statements.

    def recorded(self, statement: str, table: str, rows: str) -> str:
        return f"{statement}; INSERT INTO versions (v) SELECT {VERSION} FROM {table} WHERE {rows};"

    def text(self) -> str:
        return "'" + "".join(self.random.choices(CHARACTERS, k=6)) + ".'"

    def insert(self, table: str | None = None, sign: int = 1) -> str:
        self.last_id += 1
        table, key, number = table or self.random.choice(self.tables), sign * self.last_id, self.random.randrange(1000)
        values = f"{key}, {number}, {number + 1000}, {self.text()}, {self.random.randint(1, 3)}"
        return self.recorded(f"INSERT INTO {table} (id, a, b, s, e) VALUES ({values})", table, f"id = {key}")

    def change(self) -> str:
        """Leaves the negative ids alone, which prepared XA transactions lock."""
        table, first = self.random.choice(self.tables), self.random.randint(1, self.last_id)
        rows = f"id BETWEEN {first} AND {first + 5}"
        return self.random.choice([
            self.insert(),
            self.recorded(f"UPDATE {table} SET a = a + 1, s = {self.text()} WHERE {rows}", table, rows),
            f"DELETE FROM {table} WHERE id = {first};",
        ])

    def reset_values(self, table: str) -> str:
        """ALTER TABLE logs no rows, so it may only meet values that it cannot change."""
        return self.recorded(f"UPDATE {table} SET s = 'plain', e = 'x', b = a", table, "TRUE")

    def alteration(self, table: str) -> str:
        rng, is_mariadb = self.random, self.database.is_mariadb
        charset, pad = rng.choice(CHARSETS), f"pad{rng.randrange(1 << 30)}"
        position = rng.choice(["", "FIRST", "AFTER id"])
        number = rng.choice(["int", "bigint", "int unsigned", "smallint"])
        labels = ", ".join(rng.sample(["'x'", "'y'", "'é'", "'z'"], 4))
        pads = self.database.ask(f"SELECT column_name FROM information_schema.columns WHERE table_name = '{table}' AND column_name LIKE 'pad%' ORDER BY 1")
        choices = [
            f"MODIFY {rng.choice('ab')} {number} {position}",
            f"CHANGE a b {number}, CHANGE b a int {position}",
            "RENAME COLUMN a TO b, RENAME COLUMN b TO a",
            f"MODIFY s {rng.choice(['varchar(40)', 'char(40)', 'text'])} CHARACTER SET {charset} {position}",
            f"MODIFY s varchar(40) {position}, DEFAULT CHARSET {rng.choice([charset, 'DEFAULT'] if is_mariadb else [charset])}",
            f"MODIFY e enum({labels}) CHARACTER SET {rng.choice(['utf8mb4', 'latin1', 'cp850'])} {position}",
            f"CONVERT TO CHARACTER SET {rng.choice(['latin1', 'cp850'])}",
            # The servers reinterpret the bytes of labels, which would leave ill-formed UTF-8.
            f"MODIFY e enum({labels}), CONVERT TO CHARACTER SET {rng.choice(['utf8mb4', 'DEFAULT'])}",
            f"ADD {pad} {rng.choice(['int', 'year', 'bigint unsigned', 'text', 'json', 'point', 'bit(9)', 'datetime(3)'])} {position}",
            f"ADD {pad} int /*M! FIRST */",
            f"DROP {rng.choice(pads)}" if pads else "FORCE",
        ]
        choices += is_mariadb * [
            f"ADD IF NOT EXISTS {pad} int FIRST, ADD IF NOT EXISTS {pad} int AFTER id",
            f"MODIFY {table}.a {number} {position}, DROP IF EXISTS missing",
            f"MODIFY e enum({labels}), DEFAULT CHARSET {charset}, CONVERT TO CHARACTER SET utf8mb4",
        ]
        choice = rng.choice(choices)
        # The effect of CONVERT TO on the label `é` is not predictable.
        self.may_be_uncertain |= "CONVERT TO" in choice and self.metadata != "FULL"
        return choice

    # Steps.

    def transaction(self) -> None:
        end = self.random.choice(["COMMIT", "COMMIT", "ROLLBACK", "ROLLBACK TO p; COMMIT"])
        self.run(f"BEGIN; {self.change()} {self.change()} SAVEPOINT p; {self.change()} {end}")

    def prepare_xa(self) -> None:
        statements, xid = self.insert(sign=-1), f"'x{self.random.randrange(5)}'"
        if xid not in self.prepared:
            self.run(f"XA START {xid}; {statements} XA END {xid}; XA PREPARE {xid}")
            self.prepared.append(xid)

    def decide_xa(self) -> None:
        while self.prepared:
            statement = f"XA {self.random.choice(['COMMIT', 'COMMIT', 'ROLLBACK'])} {self.prepared.pop()}"
            # The server may not have closed the preparing session yet.
            until(statement, lambda statement=statement: self.database.run(statement).returncode == 0)

    def alter(self) -> None:
        self.decide_xa()
        table = self.random.choice(self.tables)
        self.run(f"{self.reset_values(table)} ALTER TABLE {table} {self.alteration(table)}; {self.insert(table)}")

    def alter_unlogged(self) -> None:
        if self.metadata == "FULL":
            self.decide_xa()
            self.run(f"SET sql_log_bin = 0; ALTER TABLE t0 MODIFY id int AFTER {self.random.choice('abs')}; SET sql_log_bin = 1; {self.insert('t0')}")

    def alter_online(self) -> None:
        """Swaps in an altered copy, as gh-ost does."""
        self.decide_xa()
        table = self.random.choice(self.tables)
        self.run(f"""{self.reset_values(table)} CREATE TABLE _t_gho LIKE {table}; ALTER TABLE _t_gho {self.alteration(table).replace(f"{table}.", "")};
            INSERT INTO _t_gho (id, a, b, s, e) SELECT id, a, b, s, e FROM {table}; RENAME TABLE {table} TO old, _t_gho TO {table};
            DROP TABLE old; {self.insert(table)}""")

    def create_table(self) -> None:
        self.decide_xa()
        table = f"t{len(self.tables)}"
        statement = self.random.choice([
            f"CREATE TABLE {table} LIKE t0",
            f"CREATE TABLE IF NOT EXISTS {table} ({COLUMNS}); ALTER DATABASE shop CHARACTER SET {self.random.choice(['latin1', 'cp850', 'utf8mb4'])}",
            f"CREATE TABLE IF NOT EXISTS model ({COLUMNS}); CREATE TABLE {table} LIKE model",
        ])
        self.may_be_uncertain |= "model" in statement and self.metadata != "FULL"
        self.tables.append(table)
        self.run(f"{statement}; {self.insert(table)}")

    def kill_job(self) -> None:
        """The job stays down until the next restore or comparison."""
        self.job.kill()
        self.job.process = None

    def restore_job(self) -> None:
        self.kill_job()
        self.job.start()

    def start_afresh(self) -> None:
        self.kill_job()
        for path in [f"{self.directory}/rows", self.job.checkpoints]:
            shutil.rmtree(path, ignore_errors=True)
        open(self.job.log, "w").close()
        self.clear_changelog()
        self.job.start()

    def start_with_prepared_xa(self) -> None:
        self.prepare_xa()
        self.run("FLUSH LOGS")
        self.start_afresh()
        self.compare()
        self.decide_xa()

    def crash_server(self) -> None:
        self.decide_xa()
        # MariaDB does not flush an XA ROLLBACK. The transaction would be prepared again after the crash, with its locks.
        self.database.ask("FLUSH NO_WRITE_TO_BINLOG ENGINE LOGS")
        self.database.stop()
        self.database.start()
        self.configure()

    def fail_over(self) -> None:
        """The job is killed in or near a large transaction. The replica sends a transaction of its own before that one."""
        if self.database.kind == "mysql":
            return
        self.decide_xa()
        primary = self.database
        primary.shut_down()
        replica = self.database = BinlogServer(primary.kind, f"{self.directory}/server{primary.number + 1}", primary)
        try:
            for server in (primary, replica):
                server.start()
                server.ask(f"SET GLOBAL binlog_row_metadata = {self.metadata}")
            replica.follow(primary)
            self.database = primary
            self.compare()
            domain = f"SET gtid_domain_id = {replica.number};" * replica.is_mariadb
            replica.ask(f"SET sql_mode = ''; FLUSH LOGS; {domain} CREATE USER monitor{replica.number}; {self.insert('t0')}")
            rows, before = ", ".join(f"({(1 << 30) + n}, 1, 2, 'bulk', 'x')" for n in range(self.bulk_rows)), self.emitted
            self.run(self.recorded(f"INSERT INTO t0 (id, a, b, s, e) VALUES {rows}", "t0", f"id >= {1 << 30}"))
            until("the transaction is emitted", lambda: self.read_changelog() > before)
            self.kill_job()
            self.counts["failovers inside a transaction"] += self.read_changelog() < before + self.bulk_rows
            replica.catch_up(primary)
            replica.replace(primary)
        finally:
            primary.stop()
            self.database = replica
        shutil.rmtree(f"{primary.directory}/data")
        self.configure()
        self.compare()
        self.run(f"DELETE FROM t0 WHERE id >= {1 << 30}")

    # The oracle.

    def clear_changelog(self) -> None:
        self.files, self.copy, self.versions, self.emitted = set(), collections.Counter(), set(), 0

    def read_changelog(self) -> int:
        """Applies the newly committed files to the copy, and returns the number of changes so far."""
        for path in set(glob.glob(f"{self.directory}/rows/part-*")) - self.files:
            self.files.add(path)
            with open(path, encoding="utf-8") as file:
                for row in map(json.loads, file):
                    version = ",".join([*(str(row[name]) for name in ("id", "a", "b")), *(row[name].encode().hex().upper() for name in "se")])
                    self.copy[version] += 1 if row["what"].startswith("+") else -1
                    self.versions.add(version)
                    self.emitted += 1
        return self.emitted

    def compare(self) -> None:
        if self.job.process is None:
            self.job.start()
        # The changelog is in order, so the copy is complete once it has the last row.
        self.run(self.insert("t0"))
        expected = collections.Counter(self.database.ask(" UNION ALL ".join(f"SELECT {VERSION} FROM {table}" for table in self.tables)))
        deadline = time.monotonic() + 120
        while (self.read_changelog(), self.copy)[1] != expected:
            if self.job.process.poll() is not None:
                with open(self.job.log, encoding="utf-8") as log:
                    said = log.read()
                check(self.may_be_uncertain and UNCERTAIN in said, f"the job has failed:\n{said[-2000:]}")
                self.counts["failures on uncertain columns"] += 1
                self.start_afresh()
            wrong = [(row, self.copy[row], expected[row]) for row in self.copy.keys() | expected.keys() if self.copy[row] != expected[row]]
            check(time.monotonic() < deadline, f"{len(wrong)} rows differ (row, copy, table): {wrong[:10]}; see {self.directory}")
            time.sleep(0.1)
        invented = self.versions - set(self.database.ask("SELECT v FROM versions"))
        check(not invented, f"rows that were never committed: {sorted(invented)[:10]}; see {self.directory}")

    def play(self, steps: int, failovers: int) -> None:
        weights = {self.transaction: 8, self.alter: 8, self.alter_online: 1, self.alter_unlogged: 1, self.create_table: 1, self.prepare_xa: 3,
                   self.decide_xa: 1, self.kill_job: 1, self.restore_job: 2, self.start_afresh: 0.3, self.crash_server: 0.2, self.compare: 1}
        plan = [*self.random.choices(list(weights), list(weights.values()), k=steps), *[self.fail_over] * failovers]
        self.random.shuffle(plan)
        for step in [self.start_with_prepared_xa, *plan, self.decide_xa, self.compare]:
            self.trace(f"-- {time.strftime('%T')} {step.__name__}")
            step()
            self.counts[step.__name__] += 1


@pytest.mark.nightly
@pytest.mark.parametrize("kind", SERVERS)
def test_the_copy_equals_the_tables(kind, parameters, directory):
    args = parameters(rounds=(1, 12), steps=(60, 300), failovers=(1, 2), bulk_rows=(25_000, 60_000))
    database = BinlogServer(kind, f"{directory}/server1")
    try:
        database.start()
        database.create_users()
        for seed in range(args.seed, args.seed + args.rounds):
            scenario = Scenario(args.binary, database, f"{directory}/seed{seed}", seed, args.bulk_rows)
            try:
                scenario.play(args.steps, args.failovers)
            finally:
                scenario.job.kill()
                database = scenario.database
                print(f"{kind}, seed {seed}, binlog_row_metadata = {scenario.metadata}: {dict(scenario.counts)}")
    finally:
        database.stop()
