"""Every column type of PostgreSQL, MySQL and MariaDB, as every declared type, on every path.

Each value is equal, or is a bad row that names its column, or a source rounds it with a warning that names its column.
A table has one column per type, and each row has one value, so that one job tries all of them.
"""

import base64
import collections
import itertools
import json
import random
import re
from decimal import Decimal
from pathlib import Path

import pytest

from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.old_plans import restore_statement
from harness.jobs.runner import SqlRunner, with_clause
from harness.servers.binlog_server import APPEND, MYSQL, BinlogServer
from harness.values.databases import HOST_ZONE, MySqlValues, PostgresArrays, PostgresValues, Zones
from harness.values.keys import MARIADB_KEYS, MYSQL_KEYS, POSTGRES_KEYS, spellings
from harness.values.oracle import EQUAL, ROUNDED, WRONG, compare
from harness.values.types import ARRAYS, DECLARED, TEMPORAL, Type, never_fits

NAMES = (f"t{n}" for n in itertools.count())
EAST = Zones("+08:00", "America/New_York")
ZONES = [EAST, Zones(HOST_ZONE, "Asia/Kathmandu", HOST_ZONE), Zones("-03:30", "UTC", "America/New_York")]
SAMPLE = [kind for kind in DECLARED if kind.name in ("DECIMAL(10, 2)", "STRING", "TIMESTAMP_LTZ(6)")]
MATRIX = [pytest.param(ZONES[1], SAMPLE, id="sample"), *(pytest.param(zones, DECLARED, id=zones.server, marks=pytest.mark.nightly) for zones in ZONES)]
ARRAY_MATRIX = [pytest.param(EAST, [kind for kind in ARRAYS if kind.family == "text"], id="sample"),
                *(pytest.param(zones, ARRAYS, id=zones.server, marks=pytest.mark.nightly) for zones in ZONES)]
REJECTED = ("rejected",)
MYSQL_SERVERS = [pytest.param("mariadb", marks=pytest.mark.needs("mariadb")), pytest.param("mysql", marks=MYSQL)]


@pytest.fixture(scope="module")
def postgres_values(postgres):
    return PostgresValues(postgres)


@pytest.fixture(scope="module", params=[pytest.param("postgres", marks=pytest.mark.needs("postgres")), *MYSQL_SERVERS])
def database(request, module_directory):
    if request.param == "postgres":
        yield request.getfixturevalue("postgres_values")
        return
    server = BinlogServer(request.param, f"{module_directory}/{request.param}")
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", HOST_ZONE)
            server.start()
        server.create_users()
        yield MySqlValues(server)
    finally:
        server.stop()


def runner_in(zones, binary, database):
    database.use(zones)
    return SqlRunner(binary, f"SET 'table.local-time-zone' = '{zones.session}'; SET 'parallelism.default' = '1';")


class Table:
    """A database table with a column for each type. Row n has only the value `cells[n]`, a column's index and its value."""

    def __init__(self, database, types, values=lambda stored: stored.values):
        self.database, self.types, self.name = database, types, next(NAMES)
        self.cells = [(at, value) for at, stored in enumerate(types) for value in values(stored)]
        self.columns = [f"c{at}" for at in range(len(types))]
        database.run(f"CREATE TABLE {self.name} (id int PRIMARY KEY, {', '.join(f'c{at} {database.column_type(stored)} NULL' for at, stored in enumerate(types))})")

    def fill(self):
        inserts = (f"INSERT INTO {self.name} (id, c{at}) VALUES ({row}, {self.database.literal(value, self.types[at])});"
                   for row, (at, value) in enumerate(self.cells))
        self.database.run(f"BEGIN; {' '.join(inserts)} COMMIT")

    def declared_as(self, kind):
        return "id INT, " + ", ".join(f"{column} {kind.name}" for column in self.columns)

    def fetch(self):
        texts = ", ".join(map(self.database.text_sql, self.columns, self.types))
        query = f"SELECT CONCAT(id, ' ', v) FROM (SELECT id, COALESCE({texts}) AS v FROM {self.name}) AS t WHERE v IS NOT NULL"
        rows = (line.split(" ", 1) for line in self.database.run(query))
        return {int(row): self.database.decode(text, self.types[self.cells[int(row)][0]]) for row, text in rows}


def declare(name, columns, options):
    return f"CREATE TABLE {name} ({columns}) {with_clause(options)};\n"


def statement_set(inserts):
    return f"EXECUTE STATEMENT SET BEGIN {' '.join(inserts)} END;"


class Files:
    """The JSON tables of one job, including its dead letters."""

    def __init__(self, directory):
        self.path = Path(directory, next(NAMES))
        self.path.mkdir()
        self.policy = self.table("letters", "source_table STRING, row_data STRING, error_message STRING")
        self.policy += "SET 'table.exec.dead-letter-table' = 'letters';"

    def table(self, name, columns, rows=None):
        if rows is not None:
            (self.path / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
        return declare(name, columns, {"connector": "filesystem", "path": self.path / name, "format": "json",
                                       "sink.rolling-policy.rollover-interval": "1 ms", "sink.rolling-policy.check-interval": "100 ms"})

    def rows(self, name):
        return [json.loads(line, parse_int=str, parse_float=str) for file in self.path.glob(f"{name}/part-*") for line in file.read_bytes().splitlines()]

    def rejected(self, table, source):
        """The rows of a source that are dead letters. Each error must name the column before it quotes the row."""
        rows = {}
        for letter in self.rows("letters"):
            if re.search(rf"\b{source}\b", letter["source_table"]):
                row = int(re.search(r"\d+", letter["row_data"])[0])
                error = letter["error_message"].partition("(id, ")[0]
                rows[row] = REJECTED if re.search(rf"\bc{table.cells[row][0]}\b", error) else f"the error names no column: {error}"
        return rows


def from_json(value, kind):
    if kind in ARRAYS:
        value = value[0] if value and value[1:] == [None] else None
    if isinstance(value, bool):
        return str(value).lower()
    return base64.b64decode(value) if kind.family == "bytes" and value is not None else value


def to_json(value, kind):
    if kind.family == "bytes":
        value = base64.b64encode(value).decode()
    if kind.family == "instant":
        value = f"{value}Z"
    return [value, None] if kind in ARRAYS else value


def read_script(files, table, kinds, options, is_lookup=False):
    script, inserts = files.policy, []
    for at, kind in enumerate(kinds):
        source = f"in{at}"
        script += declare(f"dim{at}" if is_lookup else source, table.declared_as(kind), options) + files.table(f"out{at}", f"id INT, v {kind.name}")
        if is_lookup:
            script += files.table(source, "k INT, p AS PROCTIME()", [{"k": row} for row in range(len(table.cells))])
            source += f" JOIN dim{at} FOR SYSTEM_TIME AS OF {source}.p ON id = k"
        inserts.append(f"INSERT INTO out{at} SELECT id, COALESCE({', '.join(table.columns)}) FROM {source};")
    return script + statement_set(inserts)


def read_results(files, table, kinds):
    return [{int(row["id"]): from_json(row["v"], kind) for row in files.rows(f"out{at}")} | files.rejected(table, f"in{at}")
            for at, kind in enumerate(kinds)]


class Report:
    def __init__(self):
        self.counts, self.problems = collections.Counter(), []

    def add(self, what, outcome, has_warning, must_fit=False):
        self.counts[outcome] += 1
        if outcome == WRONG or (outcome == ROUNDED and not has_warning) or (must_fit and (outcome != EQUAL or has_warning)):
            self.problems.append(f"{what[:400]}: {outcome}, {'with' if has_warning else 'without'} a warning")

    def check(self):
        print(dict(self.counts))
        if self.problems:
            pytest.fail("\n".join(self.problems), pytrace=False)


def read_with_cdc(runner, directory, cleanup, table, kinds, log_start):
    paths = {path: Files(directory) for path in ("snapshot", "log")}
    options = table.database.cdc(table.name) | APPEND
    runner.succeeds(read_script(paths["snapshot"], table, kinds, options | {"scan.startup.mode": "snapshot"}))
    script = read_script(paths["log"], table, kinds, options | log_start)
    job = Job(runner.binary, runner.preamble + KEYS.format(directory=directory) + script, directory)
    cleanup.callback(job.kill)
    job.start()
    wait_for(lambda: len(paths["log"].rows("*")) >= len(kinds) * len(table.cells), "the log has every value", job)
    job.kill()
    return paths


def check_reads(binary, directory, cleanup, database, zones, kinds):
    runner = runner_in(zones, binary, database)
    table = Table(database, [stored for stored in database.types if kinds is DECLARED or "gbk" not in stored.name])
    log_start = database.start_log(table.name)
    table.fill()

    # A job shows a limited number of warnings, so each type is scanned on its own.
    report, scans = Report(), []
    for kind in kinds:
        files = Files(directory)
        warnings = runner.succeeds(read_script(files, table, [kind], database.jdbc(table.name))).stderr
        scans += read_results(files, table, [kind])
        for row, (at, value) in enumerate(table.cells):
            stored, found = table.types[at], scans[-1].get(row)
            outcome = "rejected" if found is REJECTED else compare(value, stored, found, kind, database.zone_of(stored))
            report.add(f"{stored.name} {value!r} as {kind.name} is {found!r}", outcome, f"`c{at}` of type" in warnings, stored.fitting == kind.name)

    paths = {"lookup": Files(directory)} | read_with_cdc(runner, directory, cleanup, table, kinds, log_start)
    runner.succeeds(read_script(paths["lookup"], table, kinds, database.jdbc(table.name), is_lookup=True))
    for path, files in paths.items():
        for kind, scanned, results in zip(kinds, scans, read_results(files, table, kinds), strict=True):
            report.problems += [f"{table.types[at].name} {value!r} as {kind.name}: the {path} has {results.get(row)!r}, the scan {scanned.get(row)!r}"
                                for row, (at, value) in enumerate(table.cells) if results.get(row) != scanned.get(row)]
    report.check()


def check_writes(binary, directory, database, zones, kinds):
    runner = runner_in(zones, binary, database)
    report = Report()
    for kind in kinds:
        types = [stored for stored in database.types if not never_fits(kind, stored)]
        if zones != EAST:
            types = [stored for stored in types if stored.family in TEMPORAL or kind.family in TEMPORAL or (stored.fitting == kind.name and kind.family != "text")]
        table = Table(database, types, lambda _, kind=kind: kind.values)
        files = Files(directory)
        rows = [{"id": row, f"c{at}": to_json(value, kind)} for row, (at, value) in enumerate(table.cells)]
        script = files.policy + files.table("s", table.declared_as(kind), rows) + declare("t", table.declared_as(kind), database.jdbc(table.name))
        runner.succeeds(script + "INSERT INTO t SELECT * FROM s")

        results = table.fetch() | files.rejected(table, "s")
        for row, (at, value) in enumerate(table.cells):
            stored, found = types[at], results.get(row)
            outcome = "rejected" if found is REJECTED else compare(value, kind, found, stored, database.zone_of(stored))
            report.add(f"{kind.name} {value!r} in {stored.name} is {found!r}", outcome, has_warning=False)
    report.check()


@pytest.mark.parametrize(("zones", "kinds"), MATRIX)
def test_scan_lookup_snapshot_and_log_read_equal_values(binary, directory, cleanup, database, zones, kinds):
    check_reads(binary, directory, cleanup, database, zones, kinds)


@pytest.mark.parametrize(("zones", "kinds"), MATRIX)
def test_sink_writes_equal_values(binary, directory, database, zones, kinds):
    check_writes(binary, directory, database, zones, kinds)


@pytest.mark.parametrize(("zones", "kinds"), ARRAY_MATRIX)
def test_array_elements_are_read_as_equal_values(binary, directory, cleanup, postgres_values, zones, kinds):
    check_reads(binary, directory, cleanup, PostgresArrays(postgres_values), zones, kinds)


@pytest.mark.nightly
@pytest.mark.parametrize("zones", ZONES, ids=lambda zones: zones.server)
def test_array_elements_are_written_as_equal_values(binary, directory, postgres_values, zones):
    check_writes(binary, directory, PostgresArrays(postgres_values), zones, ARRAYS)


@pytest.mark.nightly
def test_array_rejects_values_of_another_shape(binary, directory, cleanup, database):
    runner = runner_in(EAST, binary, database)
    kinds = [Type("ARRAY<STRING>", "list", [])]
    if isinstance(database, PostgresValues):
        cases = {"int[]": {"{}": [], "{1,2}": ["1", "2"], "{{1},{2}}": REJECTED}, "int": {"1": REJECTED}, "text": {"a,b": REJECTED},
                 "jsonb": {"[1]": REJECTED, '{"a": 1}': REJECTED}}
    else:
        cases = {"set('a', 'b')": {"": [], "a,b": ["a", "b"]}, "int": {"1": REJECTED}, "text": {"a,b": REJECTED}, "json": {"[1]": REJECTED}}
    table = Table(database, [Type(name, "notation", list(values)) for name, values in cases.items()])
    log_start = database.start_log(table.name)
    table.fill()

    paths = read_with_cdc(runner, directory, cleanup, table, kinds, log_start)
    scan = Files(directory)
    script = read_script(scan, table, kinds, database.jdbc(table.name))
    if isinstance(database, PostgresValues):
        runner.succeeds(script)
        paths["scan"] = scan
    else:
        runner.fails(script, "does not support column `c0`")

    expected = dict(enumerate(result for values in cases.values() for result in values.values()))
    for path, files in paths.items():
        assert read_results(files, table, kinds) == [expected], path


# The stored bytes of each character set, with their text, or REJECTED if Unicode lacks one of their codes.
LEGACY_STRINGS = {
    "cp1250": {b"a?\x8a": "a?Š", b"a\x81": REJECTED, b"?\x83": REJECTED}, "latin1": {b"?\x81\x80": "?\x81€"},
    "greek": {b"\xe1": "α", b"\xff": REJECTED}, "sjis": {b"\x95\x5c?": "表?", b"\xf0\x40": REJECTED, b"\x87\x40": REJECTED},
    "gbk": {b"\xd6\xd0": "中", b"\xaa\xa1": REJECTED}, "ujis": {b"\x8f\xb0\xa1": "丂", b"\x8f\xa1\xa1": REJECTED},
    "tis620": {b"\xa1?": "ก?", b"\xdb": REJECTED},
}


@pytest.mark.nightly
@pytest.mark.parametrize("database", MYSQL_SERVERS, indirect=True)
def test_code_without_a_unicode_mapping_is_a_bad_row(binary, directory, cleanup, database):
    runner = runner_in(EAST, binary, database)
    kinds = [Type("STRING", "text", []), Type("BYTES", "bytes", [])]
    table = Table(database, [Type(f"varchar(9) CHARACTER SET {name}", "text", list(values)) for name, values in LEGACY_STRINGS.items()])
    log_start = database.start_log(table.name)
    table.fill()

    paths = read_with_cdc(runner, directory, cleanup, table, kinds, log_start) | {"scan": Files(directory), "lookup": Files(directory)}
    for path in ("scan", "lookup"):
        runner.succeeds(read_script(paths[path], table, kinds, database.jdbc(table.name), is_lookup=path == "lookup"))

    texts = dict(enumerate(text for values in LEGACY_STRINGS.values() for text in values.values()))
    stored = dict(enumerate(value for _, value in table.cells))
    for path, files in paths.items():
        assert read_results(files, table, kinds) == [texts, stored], path


@pytest.mark.nightly
def test_inferred_type_rounds_no_value(binary, database):
    runner = runner_in(EAST, binary, database)
    name = next(NAMES)
    database.run(f"CREATE TABLE {name} (id int PRIMARY KEY, t time(6), ts {'timestamp' if isinstance(database, PostgresValues) else 'datetime'}(6));"
                 f"INSERT INTO {name} VALUES (1, '10:00:00.123', '2024-02-29 10:00:00.123456')")
    cdc = database.cdc(name) | {"scan.startup.mode": "snapshot"}
    connection = {key: value for key, value in cdc.items() if key not in ("connector", "table-name", "slot.name")} | {"type": cdc["connector"]}
    schema = cdc.get("schema-name", cdc["database-name"])
    inferred = [f"CREATE TABLE s {parts} {with_clause(options)}; SELECT t, ts FROM s"
                for options in (cdc, database.jdbc(name)) for parts in ("", "(WATERMARK FOR ts AS ts)")]
    inferred.append(f"CREATE CONNECTION db {with_clause(connection)}; SELECT t FROM db.`{schema}`.{name}")
    catalog = {"type": "jdbc", "base-url": database.jdbc(name)["url"], "username": database.jdbc(name)["username"], "password": "secret"}
    inferred.append(f"CREATE CATALOG c {with_clause(catalog)}; USE CATALOG c; SELECT t FROM {name}")
    for script in inferred:
        assert "10:00:00.123" in runner.succeeds(script).stdout

    database.run(f"UPDATE {name} SET t = '10:00:00.123456'")
    for script in inferred:
        runner.fails(script, "column `t`")
    assert "10:00:00.123" in runner.succeeds(declare("s", "t TIME(3)", cdc) + "SELECT t FROM s").stdout


def test_array_of_boxes_is_not_split_at_commas(binary, postgres_values):
    runner = runner_in(EAST, binary, postgres_values)
    table = Table(postgres_values, [Type("box[]", "notation", ["{(1,1),(0,0);(2,2),(0,0)}"])])
    table.fill()

    query = "SELECT c0[2] FROM t"
    assert "(2,2),(0,0)" in runner.succeeds(declare("t", "c0 ARRAY<STRING>", postgres_values.jdbc(table.name)) + query).stdout
    for start in {"scan.startup.mode": "snapshot"}, postgres_values.start_log(table.name):
        runner.fails(declare("t", "c0 ARRAY<STRING>", postgres_values.cdc(table.name) | APPEND | start) + query, "column `c0`")


def test_number_in_json_is_unchanged_or_a_bad_row(binary, directory, database):
    runner = runner_in(EAST, binary, database)
    numbers = [2**64 - 1, 2**64, -2**63, -2**63 - 1, 10**30 + 1, "0.10", "-1.5E+3", "0.30000000000000004", "0.30000000000000001",
               "9007199254740993.0", "1e-400", f'"\\"{10**30 + 1}"']
    documents = [f'{{"a\\\\": [true, {{"b": {number}}}]}}' for number in numbers]
    table = Table(database, [Type("json", "notation", [document]) for document in documents])
    inserts = (f"INSERT INTO t (id, c{at}) VALUES ({at}, '{document}');" for at, document in table.cells)
    columns = table.declared_as(Type("STRING", "text", []))
    runner.succeeds(Files(directory).policy + declare("t", columns, database.jdbc(table.name)) + statement_set(inserts))
    original = Table(database, table.types)
    original.fill()

    stored, reference = table.fetch(), original.fetch()
    for at, document in table.cells:
        is_changed = json.loads(reference[at], parse_float=Decimal) != json.loads(document, parse_float=Decimal)
        assert stored.get(at) == (None if is_changed else reference[at]), document


@pytest.mark.parametrize("zones", [Zones(HOST_ZONE, "UTC"), *(pytest.param(zones, marks=pytest.mark.nightly) for zones in ZONES)])
def test_copy_with_fitting_types_is_identical(binary, database, zones):
    runner = runner_in(zones, binary, database)
    types = [stored for stored in database.types if stored.fitting]
    original, copy = Table(database, types), Table(database, types)
    original.fill()

    columns = "id INT PRIMARY KEY NOT ENFORCED, " + ", ".join(f"c{at} {stored.fitting}" for at, stored in enumerate(types))
    script = declare("s", columns, database.jdbc(original.name)) + declare("t", columns, database.jdbc(copy.name))
    assert "of type" not in runner.succeeds(script + "INSERT INTO t SELECT * FROM s").stderr
    assert copy.fetch() == original.fetch()


@pytest.mark.nightly
@pytest.mark.parametrize("zones", [Zones(HOST_ZONE, "UTC"), ZONES[2]])
def test_key_of_each_type_finds_and_deletes_its_own_row(binary, directory, database, zones):
    runner = runner_in(zones, binary, database)
    types = [stored for stored in database.types
             if stored.fitting and stored.family not in ("notation", "geometry") and not stored.name.endswith(("text", "blob"))]
    names = [next(NAMES) for _ in types]
    files = Files(directory)
    setup, script, lookups, copies = [], "", [], []
    for name, stored in zip(names, types, strict=True):
        rows = ", ".join(f"({row}, {database.literal(value, stored)})" for row, value in enumerate(stored.values))
        for table, key in [(name, "id"), (f"{name}_copy", "k")]:
            setup.append(f"CREATE TABLE {table} (id int, k {stored.name}, PRIMARY KEY ({key})); INSERT INTO {table} VALUES {rows}")
        # A padded key needs the type CHAR.
        columns = f"id INT, k {stored.name if stored.family == 'padded' else stored.fitting}"
        script += declare(name, f"{columns}, p AS PROCTIME()", database.jdbc(name))
        script += declare(f"{name}_copy", f"{columns} PRIMARY KEY NOT ENFORCED", database.jdbc(f"{name}_copy"))
        lookups.append(f"INSERT INTO matches SELECT '{name}', s.id, t.id FROM {name} s JOIN {name}_copy FOR SYSTEM_TIME AS OF s.p t ON s.k = t.k;")
        # Each key is written, and those of even rows are then retracted.
        copies.append(f"INSERT INTO {name}_copy SELECT MAX(id), k FROM {name} CROSS JOIN UNNEST(ARRAY[1, 2]) AS u (n) "
                      "GROUP BY k HAVING COUNT(*) = 1 OR MOD(MAX(id), 2) = 1;")
    database.run("; ".join(setup))

    script += files.table("matches", "name STRING, a INT, b INT") + "SET 'table.optimizer.disabled-rules' = 'all';"
    runner.succeeds(script + statement_set(lookups) + statement_set(copies))
    matches = sorted((row["name"], row["a"], row["b"]) for row in files.rows("matches"))
    remaining = database.run(" UNION ALL ".join(f"SELECT CONCAT('{name} ', id) FROM {name}_copy" for name in names))
    for name, stored in zip(names, types, strict=True):
        ids = [str(row) for row in range(len(stored.values))]
        assert [match[1:] for match in matches if match[0] == name] == [(row, row) for row in ids], stored.name
        assert sorted(line.split()[1] for line in remaining if line.split()[0] == name) == ids[1::2], stored.name


@pytest.mark.parametrize(("seed", "value_count"), [(0, 2), pytest.param(1, 25, marks=pytest.mark.nightly)])
def test_string_keys_never_merge_and_those_that_the_server_prints_are_written(binary, directory, database, seed, value_count):
    runner = runner_in(Zones("+00:00", "UTC"), binary, database)
    is_postgres = isinstance(database, PostgresValues)
    generators = POSTGRES_KEYS if is_postgres else MARIADB_KEYS if database.server.is_mariadb else MYSQL_KEYS
    names = {column: next(NAMES) for column in generators}
    rng, files = random.Random(seed), Files(directory)

    setup, script, reads, inserts = ["CREATE EXTENSION IF NOT EXISTS citext"] * is_postgres, "", [], []
    for column, name in names.items():
        values = [database.literal(generators[column](rng), Type(column, "text", [])) for _ in range(value_count)]
        setup += [f"CREATE TABLE {name}_values (k {column} NULL)", f"INSERT INTO {name}_values VALUES ({'), ('.join(values)})",
                  f"CREATE TABLE {name} (id int, k {column} PRIMARY KEY)"]
        script += declare(f"{name}_values", "k STRING", database.jdbc(f"{name}_values"))
        reads.append(f"SELECT '{name}', {'RTRIM(k)' if column == 'char(4)' else 'k'} FROM {name}_values")
    database.run("; ".join(setup))
    runner.succeeds(script + files.table("printed", "name STRING, k STRING") + f"INSERT INTO printed {' UNION ALL '.join(reads)};")

    script, keys, ids = files.policy, {}, itertools.count()
    for column, name in names.items():
        printed = sorted({row["k"] for row in files.rows("printed") if row["name"] == name})
        variants = sorted({variant for key in printed for variant in spellings(key)} - set(printed))
        rows = {next(ids): key for key in printed + variants}
        keys |= {row: (column, key, key in printed) for row, key in rows.items()}
        script += files.table(f"{name}_keys", "id INT, k STRING NOT NULL", [{"id": row, "k": key} for row, key in rows.items()])
        script += declare(name, "id INT, k STRING PRIMARY KEY NOT ENFORCED", database.jdbc(name))
        inserts.append(f"INSERT INTO {name} SELECT * FROM {name}_keys;")
    runner.succeeds(script + statement_set(inserts))

    stored = set(map(int, database.run(" UNION ALL ".join(f"SELECT id FROM {name}" for name in names.values()))))
    rejected = {json.loads(letter["row_data"])["id"] for letter in files.rows("letters")}
    assert not [keys[row] for row in keys.keys() - stored - rejected], "these keys were overwritten"
    # Of the printed numerics 1.5 and 1.50, only the first can be stored.
    assert not [keys[row] for row in rejected if keys[row][2] and keys[row][0] != "numeric"]
    assert {keys[row][0] for row in stored} == set(names)


def test_key_that_could_merge_is_rejected_and_its_remedy_works(binary, database):
    runner = runner_in(Zones("+00:00", "UTC", "Europe/Berlin"), binary, database)
    for column, declared, matching in [("double precision", "STRING", "DOUBLE"), ("float(24)", "DOUBLE", "FLOAT")]:
        name = next(NAMES)
        database.run(f"CREATE TABLE {name} (k {column} PRIMARY KEY)")

        def insert(kind, name=name):
            return declare("t", f"k {kind} PRIMARY KEY NOT ENFORCED", database.jdbc(name)) + f"INSERT INTO t VALUES (CAST(1 AS {kind}));"

        runner.fails(insert(declared), "could merge different keys")
        runner.succeeds(insert(matching))
        assert database.run(f"SELECT k FROM {name}") == ["1"]

    # Both integers have the same nearest `float(24)`, which is the type of the last table.
    runner.fails(insert("INT").replace("(CAST(1 AS INT))", "(123456790), (123456792)"), "merges integers above 2^24")
    runner.succeeds(insert("INT"))

    if not isinstance(database, PostgresValues):
        # These instants have the same local time in Berlin.
        name = next(NAMES)
        database.run(f"CREATE TABLE {name} (k datetime PRIMARY KEY)")
        script = declare("t", "k TIMESTAMP_LTZ(3) PRIMARY KEY NOT ENFORCED", database.jdbc(name))
        script += "INSERT INTO t VALUES (TO_TIMESTAMP_LTZ(1729989000, 0)), (TO_TIMESTAMP_LTZ(1729992600, 0));"
        runner.fails(script, "occurs twice")
        runner.succeeds(script.replace("Europe/Berlin", "UTC"))
        assert database.run(f"SELECT COUNT(*) FROM {name}") == ["2"]


@pytest.mark.nightly
def test_sink_rejects_a_type_that_never_fits_before_it_writes(binary, database):
    runner = runner_in(EAST, binary, database)
    table = Table(database, database.types)
    pairs = {(kind.family, stored.family): (kind, at) for kind in DECLARED for at, stored in enumerate(table.types) if never_fits(kind, stored)}
    for kind, at in pairs.values():
        script = declare("t", f"id INT, c{at} {kind.name}", database.jdbc(table.name)) + f"INSERT INTO t VALUES (0, CAST(NULL AS {kind.name}))"
        runner.fails(script, f"column `c{at}` is declared as")
    assert table.fetch() == {}


def test_only_a_restored_job_retains_the_notations_of_plan_version_4(binary, database):
    runner = runner_in(EAST, binary, database)
    name = next(NAMES)
    if isinstance(database, PostgresValues):
        kept, changed, old, new = "boolean", "char(3)", 'true,"1  "', 't,"1  "'
    else:
        kept, changed, old, new = "int(3) zerofill", "float", "001,1.0", "1,1.0"
    database.run(f"CREATE TABLE {name} (a {kept}, b {changed}); INSERT INTO {name} VALUES ('1', '1')")

    script = declare("t", "a STRING, b STRING", database.jdbc(name)) + "SELECT * FROM t"
    assert runner.succeeds(restore_statement(4) + script).stdout.splitlines()[1:] == [old]
    assert runner.succeeds(script).stdout.splitlines()[1:] == [new]


def test_load_time_changes_neither_other_columns_nor_defaults(binary, database):
    runner = runner_in(Zones(HOST_ZONE, "UTC"), binary, database)
    name = next(NAMES)
    local, instant = ("timestamp", "timestamptz") if isinstance(database, PostgresValues) else ("datetime", "timestamp")
    database.run(f"CREATE TABLE {name} (paid {instant} NULL, loaded {instant}(3) NULL, created {local} DEFAULT CURRENT_TIMESTAMP)")

    script = declare("a", "paid TIMESTAMP(0)", database.jdbc(name)) + declare("b", "paid TIMESTAMP(0), loaded TIMESTAMP_LTZ(3)", database.jdbc(name))
    times = "(VALUES (TIMESTAMP '2024-01-01 09:30:00'), (TIMESTAMP '2024-07-01 09:30:00')) AS v (paid)"
    runner.succeeds(script + statement_set([f"INSERT INTO a SELECT paid FROM {times};", f"INSERT INTO b SELECT paid, NOW() FROM {times};"]))
    assert database.run(f"SELECT COUNT(DISTINCT paid) FROM {name} HAVING MAX(created) < MIN(created) + INTERVAL '10' MINUTE") == ["2"]


def test_job_of_plan_version_3_replaces_no_value(binary, database, directory, cleanup):
    runner = runner_in(EAST, binary, database)
    name = next(NAMES)
    database.run(f"CREATE TABLE {name} (id int PRIMARY KEY, n decimal(12, 2)); CREATE TABLE {name}_count (id int PRIMARY KEY, n bigint)")
    script = declare("s", "id INT, n DECIMAL(4, 2)", database.cdc(name) | database.start_log(name))
    script += declare("t", "id INT PRIMARY KEY NOT ENFORCED, n BIGINT", database.jdbc(f"{name}_count"))
    script = runner.preamble + KEYS.format(directory=directory) + script + "INSERT INTO t SELECT 0, COUNT(*) FROM s WHERE n IS NULL"

    database.run(f"INSERT INTO {name} VALUES (1, 1000)")
    job = Job(binary, restore_statement(3) + script, directory)
    cleanup.callback(job.kill)
    job.start()
    assert job.process.wait(120) != 0
    assert "1" not in database.run(f"SELECT n FROM {name}_count")
    assert "column `n` of type DECIMAL(4, 2): cannot convert the value 1000.00" in Path(job.log).read_text()
