"""`mysql-cdc` and the statements that the binlog has without rows: DDL, and writes in statement format.

The server is the oracle: a generated statement that has changed the rows of a captured table must fail the job.
"""

from __future__ import annotations

import collections
import itertools
import random
import subprocess

import pytest

from harness.checks import expect_that
from harness.jobs.jdbc import JdbcRunner
from harness.servers.binlog_server import APPEND, SERVERS, BinlogServer

TABLES = (f"t{n}" for n in itertools.count())


@pytest.fixture(scope="module", params=SERVERS[:2])
def runner(request, binary, module_directory):
    database = BinlogServer(request.param, f"{module_directory}/{request.param}")
    try:
        database.start()
        database.create_users()
        database.ask("""CREATE USER trusted@'127.0.0.1' IDENTIFIED BY 'secret'; SET GLOBAL sync_binlog = 0;
            GRANT SELECT, TRIGGER, REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO trusted@'127.0.0.1'""")
        yield JdbcRunner(binary, database, password="secret")
    finally:
        database.stop()


class History:
    """A captured table `@` with the columns `id` and `v`. A job reads it from before its creation."""

    def __init__(self, runner: JdbcRunner, setup: str) -> None:
        self.runner, self.database, self.table = runner, runner.database, next(TABLES)
        self.start = self.database.here()
        self.ask(f"SET sql_mode = ''; {setup}")

    def ask(self, statements: str) -> list[str]:
        return self.database.ask(statements.replace("@", self.table))

    def succeeds(self, statements: str) -> bool:
        return self.database.run(statements.replace("@", self.table)).returncode == 0

    def rows(self, value: str = "v") -> list[str]:
        return sorted(self.ask(f"SELECT id, HEX(CONVERT(CONCAT({value}) USING utf8mb4)) FROM @"))

    def read(self, user: str = "cdc") -> subprocess.CompletedProcess[str]:
        """Runs a job to the end of the history."""
        self.ask("CREATE TABLE IF NOT EXISTS @_end (id int, v int); INSERT INTO @_end VALUES (-1, NULL)")
        options = APPEND | self.start | {"scan.divergence.mode": "fail", "username": user, "jdbc.properties.zeroDateTimeBehavior": "CONVERT_TO_NULL"}
        log = self.database.log(f"{self.table}(_end)?", "id INT, v STRING", options)
        return self.runner.run(log + "SELECT * FROM log WHERE id = -1 LIMIT 1;")


def has_diverged(done: subprocess.CompletedProcess[str]) -> bool:
    return done.returncode != 0 and any(cause in done.stderr for cause in ("may differ from the source", "can differ from its binlog"))


# Related types, and the values that a conversion between them is likely to change.
FAMILIES = [
    (["tinyint", "smallint unsigned", "int", "int unsigned", "bigint", "bigint unsigned", "year", "decimal(5, 2)", "decimal(12, 2)",
      "decimal(12, 2) unsigned", "decimal(12, 4)", "decimal(12)", "double", "double unsigned", "double(6, 1)", "varchar(30)"],
     ["0", "-1", "99", "1.255", "70000", "-3000000000", "1e19"]),
    (["char(3)", "char(9)", "varchar(3)", "varchar(9)", "varchar(9) BINARY", "varchar(9) CHARSET latin1", "varchar(9) CHARSET ascii", "tinytext",
      "text", "text CHARSET latin1", "text(10)", "binary(8)", "varbinary(8)", "blob", "enum('a', 'B')", "enum('B', 'a', 'b ')", "enum('A', 'b', 'a', 'B') BINARY",
      "set('a', 'B')", "set('B', 'a')", "set('a', 'B', 'c')"],
     ["''", "'a'", "'B'", "'a  '", "'a,B'", "'é€'", "'🎈'", "REPEAT('é', 200)", "CONCAT('a', SPACE(300))"]),
    (["date", "datetime", "datetime(3)", "timestamp", "timestamp(3)", "time", "time(3)", "varchar(30)"],
     ["'2024-02-29 23:59:59.987'", "'0000-00-00'", "'1985-00-00'", "'1000-01-01'"]),
]
SQL_MODES = ["DEFAULT", "DEFAULT", "''", "'NO_ZERO_DATE,NO_ZERO_IN_DATE'", "'STRICT_ALL_TABLES'", "'PAD_CHAR_TO_FULL_LENGTH,STRICT_TRANS_TABLES'"]
PARTITIONINGS = ["", "", "", "PARTITION BY HASH (id) (PARTITION p, PARTITION q)",
                 "PARTITION BY LIST (id) (PARTITION p VALUES IN (0, 1, 2), PARTITION q VALUES IN (3, 4, 5, 6, 7, 8, 9))",
                 "PARTITION BY RANGE (id) (PARTITION p VALUES LESS THAN (2), PARTITION q VALUES LESS THAN (10))"]
PARTITION_CLAUSES = [
    "DROP PARTITION p", "TRUNCATE PARTITION q", "COALESCE PARTITION 1", "REBUILD PARTITION p, q", "REMOVE PARTITIONING", "OPTIMIZE PARTITION p",
    "ADD PARTITION (PARTITION r VALUES IN (20))", "ADD PARTITION PARTITIONS 1", "CONVERT PARTITION p TO TABLE @_part",
    "REORGANIZE PARTITION p INTO (PARTITION p VALUES IN (1))", "REORGANIZE PARTITION p, q INTO (PARTITION p VALUES IN (1, 3))",
    "REORGANIZE PARTITION q INTO (PARTITION q VALUES LESS THAN (3))", "PARTITION BY LIST (id) (PARTITION p VALUES IN (1))",
    "REORGANIZE PARTITION q INTO (PARTITION q VALUES LESS THAN (3), PARTITION r VALUES LESS THAN MAXVALUE)",
    "PARTITION BY RANGE (id) (PARTITION p VALUES LESS THAN (2))", "PARTITION BY KEY (id) (PARTITION p ENGINE = BLACKHOLE)",
]
TABLE_CLAUSES = [
    "FORCE", "ENGINE = MyISAM", "ENGINE = BLACKHOLE", "COMMENT 'x' ENGINE MEMORY", "ENGINE = MRG_MyISAM", "ENGINE = CSV", "ORDER BY v, id", "ALGORITHM = COPY",
    "ADD UNIQUE (w)", "ADD PRIMARY KEY (id, v)", "ADD CONSTRAINT PRIMARY KEY (v(3), id)", "ADD CHECK (id > 1)", "ADD x int FIRST", "ALTER v SET DEFAULT 1",
    "CONVERT TO CHARACTER SET latin1", "CONVERT TO CHARACTER SET utf8mb4", "CONVERT TO CHARACTER SET binary", "DEFAULT CHARSET ascii",
    "MODIFY id int AUTO_INCREMENT UNIQUE", "AUTO_INCREMENT = 5", "ROW_FORMAT = COMPACT", "MAX_ROWS = 1",
]


def draw_alteration(rng: random.Random) -> tuple[str, str, str]:
    """The statements that create a table, one that alters it, and the expression for the value that a job reads."""
    types, values = rng.choice(FAMILIES)
    # Only conversions between similar types can be harmless, so prefer those.
    old_type = rng.choice(types)
    similar = [other for other in types if other[:3] == old_type[:3]]
    partitioning, is_generated = rng.choice(PARTITIONINGS), rng.random() < 0.15
    stored = "w" if is_generated else "v"
    columns = f"w {old_type}, v varchar(400) AS (CONCAT(w)) VIRTUAL" if is_generated else f"v {old_type} NULL, w int DEFAULT 1"
    rows = ", ".join(f"({n}, {value})" for n, value in enumerate(rng.sample([*values, "NULL"], 4)))
    setup = f"CREATE TABLE @ (id int, {columns}) {partitioning or rng.choice(['', 'ENGINE = MyISAM'])}; INSERT INTO @ (id, {stored}) VALUES {rows}"

    def redefinition() -> str:
        verb = rng.choice([f"MODIFY {stored}", f"CHANGE {stored} {stored}"])
        return f"{verb} {rng.choice(rng.choice([types, similar]))} {rng.choice(['NULL', 'NULL', '', 'NOT NULL', 'FIRST'])}"

    if partitioning and rng.random() < 0.5:
        clauses = [rng.choice(PARTITION_CLAUSES)]
    else:
        clauses = [redefinition()] * (rng.random() < 0.7) + rng.sample(TABLE_CLAUSES, rng.choice([0, 1, 1, 2]))
    value = "v + 0e0" if old_type.startswith("double") and not is_generated else "v"
    ignore = "IGNORE" * (rng.random() < 0.05)
    return setup, f"SET sql_mode = {rng.choice(SQL_MODES)}; ALTER {ignore} TABLE @ {', '.join(clauses)}", value


def test_alter_table_that_changes_rows_is_a_divergence(runner, parameters):
    args, counts = parameters(changes=(4, 300)), collections.Counter()
    rng = random.Random(args.seed)
    while counts["changed rows"] < args.changes:
        setup, statement, value = draw_alteration(rng)
        history = History(runner, setup)
        before = history.rows(value)
        if not history.succeeds(statement):
            counts["rejected"] += 1
        elif history.rows(value) == before:
            counts["kept rows"] += 1
        else:
            counts["changed rows"] += 1
            done = history.read()
            expect_that(f"{setup}; {statement}\n{before} became {history.rows(value)}\n{done.stderr}", has_diverged(done))
        history.ask("DROP TABLE @")
    print(dict(counts))


WRITE_SETUP = """CREATE TABLE @ (id int PRIMARY KEY, v int) ENGINE = {engine}; INSERT INTO @ VALUES (1, 1), (2, 2);
    CREATE TABLE @_other (id int, v int); INSERT INTO @_other VALUES (1, 1);"""
FUNCTION = "DELIMITER //\nCREATE FUNCTION @_f() RETURNS int DETERMINISTIC BEGIN UPDATE @ SET v = v + 1; RETURN 1; END//\nDELIMITER ;\n"
TRIGGERS = "".join(f"CREATE TRIGGER @_{event} AFTER {event} ON @_other FOR EACH ROW UPDATE @ SET v = v + 1;" for event in ("INSERT", "UPDATE", "DELETE"))
# The objects that lead to the captured table, the relation to write, an expression to evaluate, and DDL that hides the route afterwards.
ROUTES = [
    ("", "@", "1", []),
    ("CREATE VIEW @_view AS SELECT * FROM @", "@_view", "1",
     ["DROP VIEW @_view", "RENAME TABLE @_view TO @_moved", "DROP VIEW @_view; CREATE TABLE @_view (id int)"]),
    (TRIGGERS, "@_other", "1",
     ["DROP TRIGGER @_INSERT; DROP TRIGGER @_UPDATE; DROP TRIGGER @_DELETE", "DROP TABLE @_other", "ALTER TABLE @_other RENAME @_moved"]),
    (FUNCTION, "@_other", "@_F()", ["DROP FUNCTION @_f"]),
    (FUNCTION + "CREATE VIEW @_view AS SELECT @_f() AS x", "@_other", "(SELECT x FROM shop.@_view)", ["DROP VIEW @_view"]),
    ("CREATE TABLE @_merged (id int PRIMARY KEY, v int) ENGINE = MERGE UNION = (@) INSERT_METHOD = LAST", "@_merged", "1", ["DROP TABLE @_merged"]),
]
WRITES = [
    "INSERT INTO {target} VALUES (3, {value})", "REPLACE LOW_PRIORITY shop.{target} SET id = 1, v = {value} + 5",
    "/* a comment */ UPDATE IGNORE `{target}` SET v = {value} + 5", "DELETE FROM {target} WHERE id = {value}",
    "UPDATE (SELECT 1 AS a) x JOIN (SELECT 2 AS b) y ON a < b JOIN ({target} z) ON TRUE SET z.v = {value} + 5",
    "DELETE z FROM (SELECT 1) x, {target} AS z WHERE id = {value}", "WITH c AS (SELECT 5 AS a) UPDATE {target}, c SET v = a + {value}",
    "ANALYZE UPDATE {target} SET v = {value} + 5", "SET STATEMENT max_statement_time = 9 FOR DELETE FROM {target} WHERE id = {value}",
    "SELECT 7, 7 INTO OUTFILE '@.txt'; LOAD DATA INFILE '@.txt' INTO TABLE {target} (id, v) SET v = {value}",
    "DO {value}", "CREATE TABLE @_copy SELECT {value} AS x", "CREATE TEMPORARY TABLE @_copy AS SELECT {value} AS x",
    "CREATE PROCEDURE @_p() UPDATE {target} SET v = {value} + 5; CALL @_p()", "USE copies; UPDATE shop.{target} SET v = 5; USE shop",
]
TRANSACTIONS = ["{}", "{}", "BEGIN; DELETE FROM @_other WHERE id = 9; {}; COMMIT", "BEGIN; UPDATE @_other SET v = 9; {}; ROLLBACK",
                "BEGIN; UPDATE @_other SET v = 9; SAVEPOINT p; {}; ROLLBACK TO p; COMMIT"]


def test_statement_based_write_that_changes_rows_is_a_divergence(runner, parameters):
    args, changes = parameters(changes=(5, 200)), 0
    rng = random.Random(args.seed)
    while changes < args.changes:
        objects, target, value, removals = rng.choice(ROUTES)
        history = History(runner, WRITE_SETUP.format(engine=rng.choice(["InnoDB", "MyISAM"])) + "\n" + objects)
        write = rng.choice(TRANSACTIONS).format(rng.choice(WRITES).format(target=target, value=value))
        before = history.rows()
        history.succeeds(f"SET binlog_format = STATEMENT; {write}")
        if history.rows() == before:
            continue

        changes += 1
        removal, user = rng.choice(["DO 0", *removals]), rng.choice(["cdc", "trusted", "trusted"])
        history.ask(removal)
        done = history.read(user)
        expect_that(f"as {user}: {objects}; {write}; {removal}\n{done.stderr}", has_diverged(done))


def test_statement_based_write_to_another_table_is_harmless_if_its_triggers_are_visible(runner):
    history = History(runner, WRITE_SETUP.format(engine="InnoDB") + "CREATE TABLE mysql.@_heartbeat (id int PRIMARY KEY, value bigint)")
    history.ask("SET binlog_format = STATEMENT; INSERT INTO mysql.@_heartbeat (id, value) VALUES (1, 2) ON DUPLICATE KEY UPDATE value = 2")
    assert history.read().stdout.splitlines()[1:] == ["-1,"]

    history.ask("DROP TABLE @_end")
    history.start = runner.database.here()
    history.ask("""CREATE TABLE copies.@ (id int, v bigint); SET binlog_format = STATEMENT;
        REPLACE INTO copies.@ (id, v) SELECT COUNT(*), BIT_XOR(CRC32(v)) FROM @ FORCE INDEX (PRIMARY); UPDATE copies.@ SET v = 0""")
    done = history.read()
    assert has_diverged(done) and "GRANT TRIGGER ON `copies`.* TO cdc" in done.stderr, done.stderr

    runner.database.ask("GRANT TRIGGER ON copies.* TO cdc@'127.0.0.1'")
    done = history.read()
    assert done.returncode == 0, done.stderr


# The statements of Django, Alembic and routine maintenance.
MIGRATIONS = """
CREATE INDEX `by_v` ON `@` (`v`); CREATE UNIQUE INDEX one ON @ (id, v); DROP INDEX `by_v` ON `@`; ALTER TABLE @ RENAME INDEX one TO two;
ALTER TABLE `@` ADD CONSTRAINT `@_uniq` UNIQUE (`v`, `id`); ALTER TABLE @ DROP INDEX @_uniq; CREATE FULLTEXT INDEX words ON @ (v); DROP INDEX words ON @;
ALTER TABLE `@` ADD COLUMN `owner_id` integer NULL , ADD CONSTRAINT `@_fk` FOREIGN KEY (`owner_id`) REFERENCES `@_parent`(`id`);
ALTER TABLE @ DROP FOREIGN KEY @_fk; ALTER TABLE @ ADD CONSTRAINT @_check CHECK (v <> ''); ALTER TABLE @ DROP CONSTRAINT @_check;
ALTER TABLE `@` ADD COLUMN `engine` bool DEFAULT b'0' NOT NULL; ALTER TABLE `@` ALTER COLUMN `engine` DROP DEFAULT; ALTER TABLE @ ALTER COLUMN v SET DEFAULT 'x';
ALTER TABLE @ MODIFY v varchar(20) NOT NULL COMMENT 'select a value'; ALTER TABLE @ CHANGE v v varchar(200) NULL; ALTER TABLE @ MODIFY id bigint AUTO_INCREMENT NOT NULL;
ALTER TABLE @ RENAME COLUMN engine TO flag; ALTER TABLE @ DROP COLUMN flag, DROP owner_id; ALTER TABLE `@` COMMENT = 'orders'; ALTER TABLE @ COMMENT 'engine = x';
ALTER TABLE @ CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_bin; ALTER TABLE @ DEFAULT CHARACTER SET = latin1 ROW_FORMAT=DYNAMIC; ALTER TABLE @ AUTO_INCREMENT = 100;
ALTER TABLE @ ENGINE=InnoDB, ALGORITHM=COPY, LOCK=SHARED; ALTER TABLE @ DROP PRIMARY KEY, ADD PRIMARY KEY (id); /*!40000 ALTER TABLE `@` DISABLE KEYS */;
ALTER TABLE @ PARTITION BY RANGE (id) (PARTITION p VALUES LESS THAN (5) ENGINE = InnoDB, PARTITION q VALUES LESS THAN MAXVALUE);
ALTER TABLE @ REORGANIZE PARTITION q INTO (PARTITION q VALUES LESS THAN (9), PARTITION r VALUES LESS THAN MAXVALUE); ALTER TABLE @ REMOVE PARTITIONING;
ANALYZE TABLE @; OPTIMIZE TABLE @; FLUSH TABLES; CREATE TABLE @_copy AS SELECT * FROM @; CREATE TEMPORARY TABLE @_work SELECT * FROM @; DROP TABLE @_work, @_copy;
CREATE VIEW @_view AS SELECT * FROM @; ALTER VIEW @_view AS SELECT 1; DROP VIEW @_view; CREATE TRIGGER @_r BEFORE INSERT ON @ FOR EACH ROW SET NEW.v = 'a'; DROP TRIGGER @_r;
CREATE PROCEDURE @_p() DELETE FROM @; ALTER PROCEDURE @_p COMMENT 'x'; DROP PROCEDURE @_p; CREATE EVENT @_e ON SCHEDULE EVERY 1 DAY DISABLE DO DELETE FROM @; DROP EVENT @_e;
CREATE USER @_u; CREATE ROLE @_role; GRANT @_role TO @_u; GRANT SELECT ON @ TO @_u; REVOKE SELECT ON @ FROM @_u; ALTER USER @_u IDENTIFIED BY 'x'; RENAME USER @_u TO @_v; DROP USER @_v;
"""


def test_ordinary_migrations_are_harmless(runner):
    history = History(runner, """CREATE TABLE @_parent (id int PRIMARY KEY); CREATE TABLE @ (id integer AUTO_INCREMENT NOT NULL PRIMARY KEY, v varchar(20));
        INSERT INTO @ VALUES (1, 'a'), (2, 'é')""")
    before = history.rows()
    history.ask(MIGRATIONS)
    assert history.rows() == before
    done = history.read()
    assert done.returncode == 0, done.stderr


def test_table_whose_contents_can_differ_from_its_binlog_is_rejected(runner):
    history = History(runner, "CREATE TABLE @ (id int, v int) ENGINE = MERGE")
    assert "convert it to InnoDB" in history.read().stderr

    if runner.database.is_mariadb:
        for statements in ["CREATE TABLE @ (id int, v int) WITH SYSTEM VERSIONING", "CREATE TABLE @ (id int, v int); ALTER TABLE @ ADD SYSTEM VERSIONING"]:
            done = History(runner, f"{statements}; DROP TABLE @").read()
            assert has_diverged(done) and "system" in done.stderr.lower(), done.stderr
