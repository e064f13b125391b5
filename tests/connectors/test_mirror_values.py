"""A mirror between databases of one kind is a copy: every value is unchanged, and the target's own logic does not run.

The servers themselves print both sides, so no comparison here depends on Streamkeeper's conversions.
"""

import itertools
import json
import os
import subprocess
import time
from pathlib import Path

import pytest

from harness.checks import until
from harness.servers.binlog_server import MYSQL, BinlogServer
from harness.values import types

NAMES = (f"d{n}" for n in itertools.count())
ENVIRONMENT = os.environ | {"PGPASSWORD": "", "MYSQL_PWD": "secret"}
LOG_OFFSET = 10_000

INFINITIES = ["infinity", "-infinity"]
POSTGRES_EDGES = {
    "numeric(10, 2)": ["NaN"], "numeric(38, 0)": ["NaN", "9" * 38], "numeric(2, 5)": ["0.00099"], "amount": ["NaN"],
    "real": ["-0", "1e-45", "Infinity"], "double precision": ["-0", "5e-324", "1e+23"],
    "date": [*INFINITIES, "4713-11-24 BC", "0001-12-31 BC", "5874897-12-31"], "time(0)": ["24:00:00"], "time(3)": ["24:00:00", "00:00:00.001"],
    "timestamp(3)": [*INFINITIES, "4713-11-24 00:00:00.001 BC"], "timestamp": ["294276-12-31 23:59:59.999999"],
    "timestamptz": [*INFINITIES, "0044-03-15 10:00:00+00 BC", "294276-12-31 23:59:59.999999+00", "1880-01-01 00:00:00+00"],
    "timetz": ["24:00:00-15:59"], "interval": ["-178000000 years", "1 mon -1 day", "-00:00:00.000001"], "text": ["\\x41", "\\.", "\r"],
    "int[]": ["{}", "[0:1]={7,8}", "{{{1}},{{2}}}"], "tstzrange": ["empty", "(-infinity,infinity)"], "jsonb": ["null", "1e400"], '"char"': ["", "\\377"],
}
POSTGRES_KEYS = {
    "date": [*INFINITIES, "2024-02-29"], "timestamptz": [*INFINITIES, "2024-10-27 00:30:00.5+00"], "timestamp(3)": ["infinity", "0044-03-15 10:00:00 BC"],
    "numeric(6, 2)": ["NaN", "-0.50", "0"], "time(0)": ["24:00:00", "00:00:00"], "char(4)": ["a", "abcd", ""],
}
ZERO_TIME = "0000-00-00 00:00:00"
MYSQL_EDGES = {
    "date": ["0000-00-00", "1985-00-00", "1985-03-00", "2024-02-31", "0000-01-01"], "datetime(0)": [ZERO_TIME, "1985-00-00 10:00:00"],
    "datetime(3)": [ZERO_TIME, "2024-02-30 23:59:59.500"], "timestamp(0)": [ZERO_TIME], "timestamp(3)": [ZERO_TIME, "2024-10-27 01:30:00.500"],
    "double": ["5e-324"], "time(0)": ["838:59:59", "-00:00:01"], "text": ["\0", "\\\0'"],
}
SHAPES = {
    "point": "POINT(0.1 -2)", "linestring": "LINESTRING(0 0,1 1)", "polygon": "POLYGON((0 0,1 0,1 1,0 0))", "multipoint": "MULTIPOINT(0 0,1 1)",
    "multilinestring": "MULTILINESTRING((0 0,1 1))", "multipolygon": "MULTIPOLYGON(((0 0,1 0,1 1,0 0)))",
    "geometrycollection": "GEOMETRYCOLLECTION(POINT(1 1),LINESTRING(0 0,1 1))",
}
MYSQL_KEYS = {
    "date": ["0000-00-00", "1985-00-00", "2024-02-29"], "datetime(3)": [ZERO_TIME, "2024-02-30 00:00:00.500", "2024-10-27 02:30:00"],
    "timestamp(3)": [ZERO_TIME, "2024-10-27 00:30:00.500", "2024-10-27 01:30:00.500"], "year": ["0000", "2155"],
}


def text_literal(value):
    return "'" + value.replace("'", "''") + "'"


class PostgresDatabase:
    keys = POSTGRES_KEYS
    set_other_zone = "SET TimeZone = 'Asia/Kathmandu'"
    setup = "CREATE TYPE mood AS ENUM ('ok'); CREATE TYPE pair AS (a int, b text); CREATE DOMAIN amount AS numeric(5, 1); CREATE DOMAIN price AS amount;"

    def __init__(self, server):
        self.server, self.name = server, next(NAMES)
        server.ask(f"CREATE DATABASE {self.name}")
        server.ask(f"ALTER DATABASE {self.name} SET TimeZone = 'Europe/Berlin'")
        self.url = f"postgres://postgres@127.0.0.1:{server.port}/{self.name}"

    def run(self, statements, check=True):
        command = [*self.server.psql(), "-d", self.name, "-qv", "ON_ERROR_STOP=1"]
        done = subprocess.run(command, input=f"SET TimeZone = UTC; {statements};", check=False, capture_output=True, text=True)
        assert done.returncode == 0 or not check, done.stderr
        return done.stdout.splitlines()

    def columns(self):
        """Pairs of a type and the literals of its values. Each type also occurs as the element of a nested array."""
        def literal(value):
            return f"'\\x{value.hex()}'" if isinstance(value, bytes) else text_literal(value)

        scalars = [(kind.name, kind.values) for kind in types.POSTGRES] + list(POSTGRES_EDGES.items())
        columns = [(name, list(map(literal, values))) for name, values in scalars]
        return columns + [(f"{name}[]", [f"ARRAY[ARRAY[{', '.join(literals)}, NULL]::{name}[]]"]) for name, literals in columns if not name.endswith("]")]

    def printed(self, column, kind):
        return f"CASE WHEN num_nonnulls({column}) = 1 THEN to_json(format('%s', {column})) END"


class MySqlDatabase:
    keys = MYSQL_KEYS
    set_other_zone = "SET time_zone = '+05:45'"
    setup = ""

    def __init__(self, server):
        self.server, self.name = server, next(NAMES)
        server.ask(f"CREATE DATABASE {self.name} CHARACTER SET utf8mb4")
        self.url = f"mysql://al@127.0.0.1:{server.port}/{self.name}"

    def run(self, statements, check=True):
        done = self.server.run(f"SET time_zone = '+00:00', sql_mode = 'ALLOW_INVALID_DATES,NO_AUTO_VALUE_ON_ZERO'; {statements}", self.name)
        assert done.returncode == 0 or not check, done.stderr
        return done.stdout.splitlines()

    def columns(self):
        def literal(value, family="text"):
            if isinstance(value, bytes):
                return f"x'{value.hex()}'"
            return value if family in ("number", "bits") else f"_utf8mb4 x'{value.encode().hex()}'"

        kinds = types.MARIADB if self.server.is_mariadb else types.MYSQL
        return ([(kind.name, [literal(value, kind.family) for value in kind.values]) for kind in kinds]
                + [(name, list(map(literal, values))) for name, values in MYSQL_EDGES.items()]
                + [(name, [f"ST_GeomFromText('{shape}', 3857)"]) for name, shape in SHAPES.items()])

    def printed(self, column, kind):
        if kind in SHAPES or kind == "geometry":
            return f"CONCAT(ST_SRID({column}), ST_AsText({column}))"
        if kind.endswith("blob") or "binary" in kind:
            return f"HEX({column})"
        if kind == "float":
            return f"{column} + 0e0"
        if kind.startswith("bit"):
            return f"HEX(BINARY {column})"
        # A created target does not repeat the padding with zeros.
        if kind.startswith("double(") or "zerofill" in kind:
            return f"{column} + 0e0"
        return f"HEX(CONVERT({column} USING utf8mb4))"


@pytest.fixture(scope="module", params=[pytest.param("mariadb", marks=pytest.mark.needs("mariadb")), pytest.param("mysql", marks=MYSQL)])
def mysql(request, module_directory):
    """A server in a zone that it does not name, whose defaults reject zero dates."""
    server = BinlogServer(request.param, f"{module_directory}/{request.param}")
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "Europe/Berlin")
            server.start()
        server.create_users()
        server.ask("GRANT ALL ON *.* TO al@'127.0.0.1'; SET GLOBAL time_zone = SYSTEM, GLOBAL sql_mode = TRADITIONAL, GLOBAL sync_binlog = 0")
        server.ask("SET GLOBAL explicit_defaults_for_timestamp = OFF")
        yield server
    finally:
        server.stop()


class Mirror:
    def __init__(self, binary, directory):
        self.binary, self.directory, self.process = binary, directory, None
        self.log = Path(directory, "mirror.log")

    def start(self, *arguments):
        command = [self.binary, "mirror", *arguments, "--name", "copy", "--set", "execution.checkpointing.interval=300 ms"]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT, stdout=log, stderr=log)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def run(self, *arguments, code=0):
        done = subprocess.run([self.binary, *arguments], cwd=self.directory, env=ENVIRONMENT, check=False, capture_output=True, text=True, timeout=300)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def await_rows(self, target, query, expected):
        deadline = time.monotonic() + 120
        while (actual := sorted(target.run(query, check=False))) != sorted(expected) and time.monotonic() < deadline and self.process.poll() is None:
            time.sleep(0.5)
        assert actual == sorted(expected), self.log.read_text()

    def await_copy(self, source, target, query):
        expected = source.run(query)
        assert expected
        self.await_rows(target, query, expected)


@pytest.fixture
def mirror(binary, directory, cleanup):
    started = Mirror(binary, directory)
    cleanup.callback(started.kill)
    return started


def check_every_type(mirror, source, target, is_restored, is_verified):
    """Table `t` has a column for each type, and one value in each row. Each further table has a key of another type."""
    columns = source.columns()
    schema = source.setup + f"CREATE TABLE t (id int PRIMARY KEY, {', '.join(f'c{at} {kind} NULL' for at, (kind, _) in enumerate(columns))});"
    schema += "".join(f"CREATE TABLE k{at} (k {kind} DEFAULT {text_literal(values[-1])} PRIMARY KEY, n int);" for at, (kind, values) in enumerate(source.keys.items()))
    for database in [source, target] if is_restored else [source]:
        database.run(schema)

    cells = [(at, literal) for at, (_, literals) in enumerate(columns) for literal in literals]
    source.run("".join(f"INSERT INTO t (id, c{at}) VALUES ({row}, {literal});" for row, (at, literal) in enumerate(cells)))
    source.run("".join(f"INSERT INTO k{at} VALUES ({text_literal(value)}, {row});" for at, values in enumerate(source.keys.values()) for row, value in enumerate(values)))
    queries = [f"SELECT id, '{at}', {source.printed(f'c{at}', kind)} FROM t WHERE c{at} IS NOT NULL" for at, (kind, _) in enumerate(columns)]
    query = ";".join([source.set_other_zone, *queries, "SELECT COUNT(*) FROM t", *(f"SELECT {at}, k, n FROM k{at}" for at in range(len(source.keys)))])

    mirror.start(source.url, target.url)
    mirror.await_copy(source, target, query)

    source.run(f"UPDATE t SET id = id + {LOG_OFFSET};" + "".join(f"DELETE FROM k{at} WHERE n = 0; UPDATE k{at} SET n = n + 1;" for at in range(len(source.keys))))
    mirror.await_copy(source, target, query)
    assert "is read again" not in mirror.log.read_text() and "WARN column" not in mirror.log.read_text()
    if not is_verified:
        return

    source.run("".join(f"INSERT INTO k{at} VALUES ({text_literal(values[0])}, 0);" for at, values in enumerate(source.keys.values())))
    target.run(f"DELETE FROM t WHERE id < {LOG_OFFSET + 3}")
    assert "t: 3 keys differ" in mirror.run("verify", "copy.mirror", "--repair")
    mirror.await_copy(source, target, query)


TARGETS = [pytest.param(False, False, id="sample"), pytest.param(False, True, id="created", marks=pytest.mark.nightly),
           pytest.param(True, True, id="restored", marks=pytest.mark.nightly)]


@pytest.mark.needs("postgres")
@pytest.mark.parametrize(("is_restored", "is_verified"), TARGETS)
def test_every_value_of_postgres_is_unchanged(mirror, postgres, is_restored, is_verified):
    check_every_type(mirror, PostgresDatabase(postgres), PostgresDatabase(postgres), is_restored, is_verified)


@pytest.mark.parametrize(("is_restored", "is_verified"), TARGETS)
def test_every_value_of_mysql_is_unchanged(mirror, mysql, is_restored, is_verified):
    check_every_type(mirror, MySqlDatabase(mysql), MySqlDatabase(mysql), is_restored, is_verified)


BANK = """CREATE TABLE account (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, balance int);
    CREATE TABLE entry (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, account int REFERENCES account ON DELETE CASCADE, amount int);
    CREATE FUNCTION book() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN UPDATE account SET balance = balance + NEW.amount WHERE id = NEW.account; RETURN NEW; END';
    CREATE TRIGGER book AFTER INSERT ON entry FOR EACH ROW EXECUTE FUNCTION book();"""
BANK_ROWS = "SELECT 'a', * FROM account; SELECT 'e', * FROM entry"


@pytest.mark.needs("postgres")
def test_postgres_target_fires_no_trigger_and_keeps_identities(mirror, postgres):
    source, target = PostgresDatabase(postgres), PostgresDatabase(postgres)
    target.run(BANK)
    source.run(BANK + """ALTER TABLE account ALTER id RESTART 7; INSERT INTO account (balance) SELECT 0 FROM generate_series(1, 300);
        INSERT INTO entry (account, amount) SELECT id, 100 FROM account""")
    mirror.start(source.url, target.url)
    mirror.await_copy(source, target, BANK_ROWS)

    source.run("INSERT INTO entry (account, amount) VALUES (7, 5); DELETE FROM entry WHERE account = 8; DELETE FROM account WHERE id = 9")
    mirror.await_copy(source, target, BANK_ROWS)

    # A new column with a default makes the mirror replace the rows.
    source.run("ALTER TABLE entry ADD note text DEFAULT 'x'; INSERT INTO entry (account, amount) VALUES (10, 1)")
    mirror.await_copy(source, target, BANK_ROWS)


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_user_who_cannot_disable_triggers_is_rejected_and_the_remedy_works(mirror, postgres):
    source, target = PostgresDatabase(postgres), PostgresDatabase(postgres)
    user = f"{target.name}_owner"
    source.run(BANK + "INSERT INTO account (balance) VALUES (0); INSERT INTO entry (account, amount) VALUES (1, 100)")
    target.run(f"CREATE ROLE {user} LOGIN; GRANT ALL ON SCHEMA public TO {user}; SET ROLE {user}; {BANK}")
    url = target.url.replace("postgres@", f"{user}@")

    script = mirror.run("mirror", source.url, url, "--print-sql").replace("******", "")
    remedy = f'ALTER ROLE "{user}" SET session_replication_role = replica'
    assert remedy in mirror.run("sql", "-e", script, code=1)
    assert "trigger" in mirror.run("mirror", source.url, url, code=2)
    assert target.run("TABLE entry") == []

    target.run(remedy)
    mirror.start(source.url, url)
    mirror.await_copy(source, target, BANK_ROWS)


def test_mysql_target_keeps_auto_increment_values_and_computes_generated_columns(mirror, mysql):
    source, target = MySqlDatabase(mysql), MySqlDatabase(mysql)
    for database in source, target:
        database.run("""CREATE TABLE parent (id int AUTO_INCREMENT PRIMARY KEY, n int, twice int AS (2 * n) STORED,
                changed timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP ON UPDATE CURRENT_TIMESTAMP);
            CREATE TABLE child (id int PRIMARY KEY, parent int, FOREIGN KEY (parent) REFERENCES parent (id))""")
    source.run("""INSERT INTO parent (id, n, changed) VALUES (0, 1, '2020-01-01'), (2, 2, '2020-01-01');
        SET foreign_key_checks = 0; INSERT INTO child VALUES (1, 0), (2, 404)""")
    query = "SELECT * FROM parent; SELECT * FROM child"
    mirror.start(source.url, target.url)
    mirror.await_copy(source, target, query)

    source.run("UPDATE parent SET n = n + 1, changed = changed")
    mirror.await_copy(source, target, query)

    mirror.kill()
    target.run("CREATE TRIGGER bump BEFORE INSERT ON parent FOR EACH ROW SET NEW.n = NEW.n + 1")
    assert "bump" in mirror.run("mirror", source.url, target.url, "--name", "second", code=2)


def write_pipeline(directory, source, target, options, transform):
    def endpoint(database):
        common = {"hostname": "127.0.0.1", "port": database.server.port}
        if isinstance(database, MySqlDatabase):
            return common | {"type": "mysql", "username": "al"}
        return common | {"type": "postgres", "username": "postgres", "database": database.name}

    old, new = (f"{database.name if isinstance(database, MySqlDatabase) else 'public'}.t" for database in (source, target))
    pipeline = {"source": endpoint(source) | {"tables": old} | options, "sink": endpoint(target),
                "transform": [{"source-table": old} | transform], "route": [{"source-table": old, "sink-table": new}]}
    Path(directory, "pipeline.yaml").write_text(json.dumps(pipeline, indent=1))


@pytest.mark.nightly
@pytest.mark.needs("postgres")
@pytest.mark.parametrize(("mode", "replacement"), [("LIMIT", "9999-12-31"), ("NULL", "")])
def test_verify_counts_a_replaced_infinity_as_a_difference(mirror, directory, postgres, mode, replacement):
    source, target = PostgresDatabase(postgres), PostgresDatabase(postgres)
    source.run("CREATE TABLE t (id int PRIMARY KEY, filtered date, copied date); "
               "INSERT INTO t VALUES (1, 'infinity', NULL), (2, '9999-12-31', 'infinity'), (3, '1999-01-01', NULL)")
    transform = {"projection": "id, filtered, copied AS renamed", "filter": "filtered IS NULL OR filtered > DATE '2000-01-01'"}
    write_pipeline(directory, source, target, {"scan.infinity.mode": mode}, transform)
    mirror.start("pipeline.yaml")
    mirror.await_rows(target, "TABLE t", [f"1,{replacement},", "2,9999-12-31,infinity"])

    report = mirror.run("verify", "copy.mirror", code=3)
    assert "1 key differs" in report and "different  id = 1" in report


@pytest.mark.nightly
def test_verify_counts_a_replaced_zero_date_as_a_difference(mirror, directory, mysql):
    source, target = MySqlDatabase(mysql), MySqlDatabase(mysql)
    source.run("CREATE TABLE t (id int PRIMARY KEY, born date, home point); INSERT INTO t VALUES (1, '1985-00-00', POINT(1, 2)), (2, NULL, NULL)")
    transform = {"projection": "id, born, YEAR(born) AS born_in, home, CHAR_LENGTH(home) > 0 AS has_home"}
    write_pipeline(directory, source, target, {"jdbc.properties.zeroDateTimeBehavior": "CONVERT_TO_NULL"}, transform)
    mirror.start("pipeline.yaml")
    mirror.await_rows(target, "SELECT id, born, home FROM t", ['1\tNULL\t{"coordinates":[1,2],"type":"Point","srid":0}', "2\tNULL\tNULL"])

    report = mirror.run("verify", "copy.mirror", code=3)
    assert "1 key differs" in report and "different  id = 1" in report


@pytest.mark.nightly
@pytest.mark.needs("postgres")
@pytest.mark.parametrize(("kind", "value"), [("date", "infinity"), ("timestamptz", "0044-03-15 BC"), ("numeric(5, 2)", "NaN"), ("real", "NaN")])
def test_value_that_another_kind_of_database_lacks_is_not_replaced(mirror, postgres, mysql, kind, value):
    source, target = PostgresDatabase(postgres), MySqlDatabase(mysql)
    source.run(f"CREATE TABLE t (id int PRIMARY KEY, odd {kind}); INSERT INTO t VALUES (1, '{value}')")
    mirror.start(source.url, target.url)
    until("the error", lambda: mirror.process.poll() is not None or "column `odd`" in mirror.log.read_text(), 120)
    assert "column `odd`" in mirror.log.read_text()
    assert target.run("SELECT * FROM t") == []
