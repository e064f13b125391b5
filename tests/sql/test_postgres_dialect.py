"""The PostgreSQL dialect against PostgreSQL itself: random expressions and fixed queries, as SELECT and as materialized views."""

import itertools
import math
import os
import random
import re
import struct
import subprocess
import time
from collections.abc import Callable, Iterator
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest

from harness.generators.postgres_generator import AGGREGATES, SCALARS, WINDOWS, Generator
from harness.sampling import sampled
from harness.servers.postgres import Postgres
from server import free_port

ZONES = ["Europe/Berlin", "America/New_York", "UTC"]
BATCH = 40
NUMERIC, REAL, DOUBLE, TEXTS = 1700, 700, 701, (25, 1043)
# The columns of a result, each as its type and its values; or an error message.
Answer = list[tuple[int, list[str | None]]] | str


class Client:
    def __init__(self, port: int, database: str) -> None:
        psycopg = pytest.importorskip("psycopg")
        self.connection: Any = psycopg.connect(host="127.0.0.1", port=port, user="postgres", dbname=database, autocommit=True)
        self.notices: list[str] = []
        self.connection.add_notice_handler(lambda notice: self.notices.append(notice.message_primary))

    def ask(self, query: str) -> Answer:
        result = self.connection.pgconn.exec_(query.encode())
        if result.error_field(ord("M")):
            return str(result.error_field(ord("M")).decode())
        cells = [[result.get_value(row, column) for row in range(result.ntuples)] for column in range(result.nfields)]
        return [(result.ftype(at), [None if cell is None else cell.decode() for cell in column]) for at, column in enumerate(cells)]

    def has_data_error(self, query: str) -> bool:
        return (self.connection.pgconn.exec_(query.encode()).error_field(ord("C")) or b"").startswith(b"22")

    def run(self, statement: str) -> None:
        answer = self.ask(statement)
        assert not isinstance(answer, str), f"{statement}: {answer}"

    def materialized(self, query: str, rows: int, order: str = "ORDER BY 1", expected=None) -> Answer:
        """The rows of a materialized view of the query, once it has so many. One checkpoint holds all rows of `t`."""
        answer = self.ask(f"CREATE MATERIALIZED VIEW v AS {query}")
        if isinstance(answer, str):
            return answer
        deadline = time.monotonic() + 60
        while not isinstance(answer := self.ask(f"SELECT * FROM v {order}"), str) and time.monotonic() < deadline:
            # A global aggregate or an outer join has all its rows before `t` is read.
            if len(answer[0][1]) >= rows and (expected is None or difference(answer, expected) is None):
                break
            time.sleep(0.3)
        self.run("DROP MATERIALIZED VIEW v")
        return answer


@pytest.fixture(scope="module")
def clients(binary: str, module_directory: str, postgres: Postgres, pytestconfig: pytest.Config) -> Iterator[tuple[Client, Client]]:
    """Ours and PostgreSQL's, both with the table `t`."""
    psycopg = pytest.importorskip("psycopg")
    ports = {key: free_port() for key in ("rest.port", "jobmanager.rpc.port", "taskmanager.data.port", "sql.postgres.port")}
    keys = [word for key, port in ports.items() for word in ("--set", f"{key}={port}")]
    command = [binary, "standalone", "--data-dir", os.path.join(module_directory, "data"), "--zookeeper-port", str(free_port()), *keys]
    with open(os.path.join(module_directory, "standalone.log"), "w") as log, subprocess.Popen(command, stdout=log, stderr=log) as server:
        try:
            Client(postgres.port, "postgres").run("CREATE DATABASE dialect TEMPLATE template0 ENCODING 'UTF8' LC_COLLATE 'C' LC_CTYPE 'C.UTF-8'")
            theirs, deadline = Client(postgres.port, "dialect"), time.monotonic() + 120
            while True:
                try:
                    ours = Client(ports["sql.postgres.port"], "dialect")
                    ours.run("SHOW TABLES")
                    break
                except (psycopg.Error, AssertionError):
                    assert server.poll() is None and time.monotonic() < deadline
                    time.sleep(0.2)
            for client in (ours, theirs):
                client.run("SET TimeZone = 'UTC'")
                client.run(f"CREATE MATERIALIZED VIEW t AS {Generator(pytestconfig.option.seed).table(rows=16)}")
            while ours.ask("SELECT count(*) FROM t") != theirs.ask("SELECT count(*) FROM t"):
                assert time.monotonic() < deadline, ours.ask("SELECT count(*) FROM t")
                time.sleep(0.2)
            yield ours, theirs
        finally:
            server.kill()


def is_same_value(kind: int, ours: str | None, theirs: str | None) -> bool:
    """Allows the documented differences: the scale of a numeric, its places after the 16th, and the last digits of a float."""
    if ours == theirs or ours is None or theirs is None:
        return ours == theirs
    if kind == NUMERIC:
        return abs(Decimal(ours) - Decimal(theirs)) <= Decimal("1e-16") + abs(Decimal(theirs)) * Decimal("1e-14")
    if kind == REAL:
        return struct.pack("f", float(ours)) == struct.pack("f", float(theirs))
    return kind == DOUBLE and math.isclose(float(ours), float(theirs), rel_tol=1e-14)


def difference(ours: Answer, theirs: Answer) -> str | None:
    if isinstance(ours, str) or isinstance(theirs, str):
        return None if isinstance(ours, str) and isinstance(theirs, str) else f"{ours!s:.300} instead of {theirs!s:.300}"
    if len(ours) != len(theirs):
        return f"{len(ours)} columns instead of {len(theirs)}"
    for (kind, values), (their_kind, their_values) in zip(ours, theirs, strict=True):
        if kind != their_kind and not (kind in TEXTS and their_kind in TEXTS):
            return f"the type {kind} instead of {their_kind}"
        for row, (value, their_value) in enumerate(itertools.zip_longest(values, their_values, fillvalue="no row")):
            if "no row" in (value, their_value) or not is_same_value(kind, value, their_value):
                return f"{value!r} instead of {their_value!r} in row {row}"
    return None


def differences(expected: dict[str, Answer], ask: Callable[[str], Answer]) -> dict[str, str]:
    """Computes all expressions in one statement. If that fails, halves it to find the expression that does."""
    answer = ask(", ".join(f"{expression} AS c{at}" for at, expression in enumerate(expected)))
    items = list(expected.items())
    if isinstance(answer, str) and len(items) > 1:
        return differences(dict(items[: len(items) // 2]), ask) | differences(dict(items[len(items) // 2 :]), ask)
    found = [(expression, difference(answer if isinstance(answer, str) else [answer[0], answer[at + 1]], theirs)) for at, (expression, theirs) in enumerate(items)]
    return {expression: what for expression, what in found if what}


def operands(expression: str) -> Iterator[str]:
    """The casts, calls and parenthesized parts inside an expression."""
    yield from re.findall(r"\w+::\w+", expression)
    starts = []
    for token in re.finditer(r"'[^']*'|\w*\(|\)(::\w+)?", expression):
        if token[0].endswith("("):
            starts.append(token.start())
        elif token[0].startswith(")") and (operand := expression[starts.pop() : token.end()]) != expression:
            yield operand


def overflows_a_quotient(clients: tuple[Client, Client], query: str) -> bool:
    """The documented range of `numeric`: 18 of the widest quotient's 38 digits are fractional, and a larger value is an error."""
    ours, theirs = (client.ask(query) for client in clients)
    if " / " not in query or ours != "numeric field overflow" or isinstance(theirs, str):
        return False
    kind, values = theirs[-1]
    return kind == NUMERIC and any(abs(Decimal(value)) >= 10**20 for value in values if value is not None)


def skips_a_failing_operand(clients: tuple[Client, Client], form: str, expression: str) -> bool:
    """The documented difference in evaluation order: an operand fails in both engines, but only one evaluates it."""
    fails = [isinstance(client.ask(form.format(expression)), str) for client in clients]
    ours, theirs = clients
    queries = (form.format(operand) for operand in operands(expression))
    return fails[0] != fails[1] and any(theirs.has_data_error(query) and isinstance(ours.ask(query), str) for query in queries)


@pytest.mark.parametrize(("templates", "form", "counts"), [
    pytest.param(SCALARS, "SELECT id, {} FROM t", (len(SCALARS), 18_000), id="scalars"),
    pytest.param(AGGREGATES, "SELECT g, {} FROM t GROUP BY g", (len(AGGREGATES), 1_800), id="aggregates"),
    pytest.param(WINDOWS, "SELECT id, {} FROM t", (len(WINDOWS), 300), id="windows"),
])
def test_random_expressions(clients: tuple[Client, Client], parameters: Callable[..., SimpleNamespace], templates: list[str], form: str,
                            counts: tuple[int, int]) -> None:
    ours, theirs = clients
    given = parameters(expressions=counts, view_every=(3, 1), error_every=(3, 1))
    expressions, found, documented = Generator(given.seed).expressions(templates, given.expressions), [], []
    compared = {"as SELECT": 0, "as a view": 0, "as an error": 0}
    for number, start in enumerate(range(0, len(expressions), BATCH)):
        zone = ZONES[number % len(ZONES)]
        for client in clients:
            client.run(f"SET TimeZone = '{zone}'")
        answers = {expression: theirs.ask(form.format(expression) + " ORDER BY 1") for expression in expressions[start : start + BATCH]}
        valid = {expression: answer for expression, answer in answers.items() if not isinstance(answer, str)}
        rows = max(len(answer[0][1]) for answer in valid.values())
        wrong = differences(dict(valid), lambda columns: ours.ask(form.format(columns) + " ORDER BY 1"))
        compared["as SELECT"] += len(valid)
        valid = {expression: answer for expression, answer in valid.items() if expression not in wrong}
        if valid and number % given.view_every == 0:
            in_view = differences(dict(valid), lambda columns, rows=rows: ours.materialized(form.format(columns), rows))
            wrong |= {expression: f"as a view, {what}" for expression, what in in_view.items()}
            compared["as a view"] += len(valid)
        for expression in [each for each, answer in answers.items() if isinstance(answer, str)][:: given.error_every]:
            wrong |= differences({expression: answers[expression]}, lambda columns: ours.ask(form.format(columns)))
            compared["as an error"] += 1
        for expression, what in wrong.items():
            is_documented = skips_a_failing_operand(clients, form, expression) or overflows_a_quotient(clients, form.format(expression))
            (documented if is_documented else found).append(f"{zone}: {expression}: {what}")
    print(f"compared {compared}; {len(documented)} differ in which operands are evaluated, or exceed the range of numeric")
    assert len(documented) <= 1 + len(expressions) // 1000, documented
    assert not found, "\n".join([f"{len(found)} differences:", *sorted(found, key=len)[:60]])


def test_a_quotient_is_right_up_to_its_range_and_an_error_beyond(clients):
    query = "SELECT 100.0 * (id + {}) / 0.001 FROM t WHERE id = 0"
    assert difference(*(client.ask(query.format(10**15 - 1)) for client in clients)) is None
    assert overflows_a_quotient(clients, query.format(10**15))


JSON_SCALARS = ["null", "true", "0", "1", "1.0", "10", "1e1", "0.10", "1e-1", '"a"', '"1"', '""', r'"\u0061"', r'"a\\"', r'"\",]"', '"b: {"']
JSON_KEYS = ['"a"', '"b"', '"aa"', r'"\",]"', '""']


def random_document(rng: random.Random, depth: int, width: int) -> str:
    kind = rng.randrange(4) if depth else 0
    items = [random_document(rng, depth - 1, width) for _ in range(rng.randint(0, width) if kind else 0)]
    if kind == 0:
        return rng.choice(JSON_SCALARS)
    return "{" + ",".join(f"{rng.choice(JSON_KEYS)}:{item}" for item in items) + "}" if kind == 1 else f"[{','.join(items)}]"


def test_random_documents_have_the_same_texts_and_contain_the_same(clients: tuple[Client, Client], parameters: Callable[..., SimpleNamespace]) -> None:
    ours, theirs = clients
    given = parameters(documents=(40, 400))
    rng = random.Random(given.seed)
    rows = ", ".join(f"({number}, '{random_document(rng, 3, width=number % 4 + 1)}'::jsonb)" for number in range(given.documents))
    columns = [name for (name,) in theirs.connection.execute("SELECT attname FROM pg_attribute WHERE attrelid = 't'::regclass AND attnum > 0")]
    queries = [
        f"WITH d (id, doc) AS (VALUES {rows}) SELECT a.doc @> b.doc, a.doc <@ b.doc, a.doc ? (b.doc #>> '{{}}') FROM d a, d b ORDER BY a.id, b.id",
        f"SELECT json_agg(doc ORDER BY id), jsonb_agg(jsonb_build_object(id, doc) ORDER BY id) FROM (VALUES {rows}) d (id, doc)",
        "SELECT g, json_agg(t ORDER BY id), jsonb_agg(t ORDER BY id) FROM t GROUP BY g ORDER BY g",
        *(f"SELECT json_build_object('v', {name}), jsonb_build_object('v', {name}) FROM t ORDER BY id" for name in columns),
    ]
    for query in queries:
        expected = theirs.ask(query)
        assert not isinstance(expected, str), expected
        assert difference(ours.ask(query), expected) is None, query[:200]


SUPERSET_GRAINS = [
    *(f"DATE_TRUNC('{unit}', ts)" for unit in ("second", "minute", "hour", "day", "week", "month", "quarter", "year")),
    *(f"DATE_TRUNC('minute', ts) + INTERVAL '{n} seconds' * FLOOR(EXTRACT(SECOND FROM ts) / {n})" for n in (5, 30)),
    *(f"DATE_TRUNC('hour', tz) + INTERVAL '{n} minutes' * FLOOR(EXTRACT(MINUTE FROM tz) / {n})" for n in (5, 10, 15, 30)),
]

# Intervals that are equal, but are spelled differently. Which spelling a group shows is unspecified.
SPANS = "(SELECT id, (ARRAY['1 day', '24 hours', '1 mon', '30 days', '720 hours', '36 hours', NULL])[id % 7 + 1]::interval AS span FROM t)"

# Each also runs as a materialized view, in which only a limit makes the order matter.
MAINTAINED = [
    "SELECT DISTINCT ON (g) g, id, ts FROM t ORDER BY g, ts DESC, id",
    "SELECT id, s FROM (SELECT id, s, n FROM t ORDER BY n DESC NULLS LAST, id) AS wrapped LIMIT 3",
    "SELECT g, string_agg(id::text, ',') FROM (SELECT g, id FROM t ORDER BY s DESC, id) AS sorted GROUP BY 1",
    "SELECT id, rank() OVER w, dense_rank() OVER w, count(*) OVER w, row_number() OVER (ORDER BY id) FROM t WINDOW w AS (ORDER BY g) ORDER BY 1",
    "SELECT count(*) FROM (SELECT id, lag(id) OVER (ORDER BY g) AS earlier FROM t) AS lagged WHERE earlier IS NULL OR earlier = id",
    "SELECT id, r FROM (SELECT id, dense_rank() OVER (ORDER BY g) AS r FROM t) AS ranked WHERE r <= 2 ORDER BY 1",
    "SELECT k, count(id) FROM generate_series(2, 4) k LEFT JOIN t ON g = k GROUP BY 1",
    "SELECT g, avg(i4), sum(i2) AS i2, date_trunc('month', max(tz)) FROM public.\"t\" GROUP BY g ORDER BY sum(i2)",
    "SELECT g, count(*), sum(i4) FROM t WHERE id < 0 GROUP BY ROLLUP (g)",
    "SELECT g, sum(count(*)) OVER w FROM t GROUP BY g WINDOW w AS (ORDER BY g GROUPS 1 PRECEDING EXCLUDE CURRENT ROW) ORDER BY 1",
    "SELECT g FROM t ORDER BY g DESC FETCH FIRST 6 ROWS WITH TIES",
    "SELECT a.id, count(b.*) FROM t a LEFT JOIN t b ON a.id = b.i4 GROUP BY 1 ORDER BY 1",
    "SELECT 7 AS seven FROM t WHERE 1 / (id - id) = 1 HAVING 2 > 1",
    f"SELECT sum(id), justify_interval(span), count(*) FROM {SPANS} s GROUP BY span",
    f"SELECT sum(id), justify_interval(span) FROM {SPANS} s GROUP BY ROLLUP (span)",
    f"SELECT count(DISTINCT span), cardinality(array_agg(DISTINCT span)) FROM {SPANS} s",
    f"SELECT justify_interval(span) FROM (SELECT DISTINCT span FROM {SPANS} s) d",
    f"SELECT span FROM {SPANS} s WHERE id = 5 UNION SELECT span FROM {SPANS} s WHERE id = 12",
    *(f"SELECT justify_interval(span) FROM (SELECT span FROM {SPANS} s WHERE id % 2 = 0 {operator} SELECT span FROM {SPANS} s WHERE id IN (1, 3)) d"
      for operator in ("UNION", "INTERSECT", "EXCEPT ALL")),
    f"SELECT id, count(*) OVER (PARTITION BY span), rank() OVER (ORDER BY span) FROM {SPANS} s",
    f"SELECT DISTINCT ON (span) id FROM {SPANS} s ORDER BY span, id",
    f"SELECT id FROM {SPANS} s ORDER BY span, id LIMIT 7",
    f"SELECT id, span IN (SELECT span FROM {SPANS} u WHERE id = 1) FROM {SPANS} s WHERE span NOT IN (SELECT span FROM {SPANS} u WHERE id = 3)",
    f"SELECT a.id * 100 + b.id FROM {SPANS} a JOIN {SPANS} b USING (span)",
]

QUERIES = [
    f"SELECT {', '.join(SUPERSET_GRAINS)} FROM t ORDER BY id",
    (f"SELECT {SUPERSET_GRAINS[-1]} AS tz, sum(i4) AS \"SUM(i4)\" FROM public.t WHERE tz >= TO_TIMESTAMP('2026-03-08 00:00:00.000000', "
    f"'YYYY-MM-DD HH24:MI:SS.US') AND d < TO_DATE('2026-11-01', 'YYYY-MM-DD') GROUP BY {SUPERSET_GRAINS[-1]} ORDER BY 1 LIMIT 10000"),
    # Django's date lookups.
    """SELECT (t.tz AT TIME ZONE 'Asia/Tokyo')::date, EXTRACT(MONTH FROM "t"."tz" AT TIME ZONE 'UTC'), EXTRACT(DOW FROM tz AT TIME ZONE 'UTC-05:00') + 1,
       EXTRACT(SECOND FROM DATE_TRUNC('second', tz AT TIME ZONE 'UTC')), DATE_TRUNC('day', tz AT TIME ZONE 'America/Chicago'), EXTRACT(ISOYEAR FROM d)
       FROM t WHERE tz BETWEEN '2020-01-01T00:00:00+00:00'::timestamptz AND '2026-12-31T23:59:59.999999+00:00'::timestamptz OR UPPER(s::text) LIKE UPPER('%o%') ORDER BY id""",
    "WITH best AS (SELECT id FROM t ORDER BY id DESC) SELECT * FROM best LIMIT 2 OFFSET 1",
    "SELECT row_number() OVER (), id FROM (SELECT id FROM t ORDER BY s, id DESC LIMIT 5) AS first",
    "SELECT -id AS id FROM t ORDER BY id + 0",
    "SELECT DISTINCT ON (1) date_trunc('year', ts) AS ts, id FROM t ORDER BY ts, t.ts DESC, id",
    "SELECT * FROM (SELECT g, b FROM t) AS q GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT g AS k, b, count(*) FROM t GROUP BY ROLLUP (k, 2) ORDER BY 1, 2, 3",
    "SELECT g, sum(sum(i4)) OVER (ORDER BY g), 100.0 * count(*) / sum(count(*)) OVER () FROM t GROUP BY g ORDER BY g",
    "SELECT day, count(id) FROM generate_series(timestamptz '2026-10-24', '2026-10-27', '1 day') AS day LEFT JOIN t ON date_trunc('day', tz) = day GROUP BY 1 ORDER BY 1",
    "SELECT generate_series(min(d), min(d) + 2, interval '1 day')::date FROM t ORDER BY 1",
    "SELECT id, k FROM t, generate_series(1, g) WITH ORDINALITY AS series (k, nth) WHERE id < 6 AND nth = k ORDER BY 1, 2",
    "SELECT id, unnest(a) FROM t ORDER BY 1, 2",
    "SELECT ARRAY(SELECT id FROM t WHERE g = 1 ORDER BY id DESC) FROM t WHERE id = 0",
    "SELECT id FROM t WHERE (g, id) > (1, 4) AND (i4, b) NOT IN (SELECT i4, b FROM t WHERE id < 2) ORDER BY g, id",
    "SELECT d FROM t WHERE id < 2 UNION SELECT '2020-01-01' UNION ALL SELECT ts FROM t WHERE id = 3 ORDER BY 1",
    "SELECT column2 FROM t JOIN (VALUES (1, interval '1 day'), (2, '36 hours')) AS v ON id = column1 ORDER BY 1",
    "SELECT avg(i4) /*+ note */ FROM t",
    "SELECT 3000000000::int FROM t",
    "SELECT sum((id * 10000)::numeric(6, 2)) FROM t",
    "SELECT g, b, grouping(g, b)::int, count(*) FROM t GROUP BY GROUPING SETS (g, GROUPING SETS ((t.g, (g, b)), CUBE (2), ())) ORDER BY 3, 1, 2",
    "SELECT g, b, count(*) FROM t GROUP BY DISTINCT ROLLUP (g, b), ROLLUP (g) ORDER BY 1, 2, 3",
    "SELECT 1 AS x, 1 AS y, g, count(*) FROM t GROUP BY GROUPING SETS (1, 3) ORDER BY 3",
    "SELECT id, (SELECT count(*) FROM t AS u WHERE u.id = t.i4 GROUP BY GROUPING SETS (())) FROM t ORDER BY 1",
    "SELECT (SELECT max((SELECT i.i2 FROM t AS i WHERE i.id = o.g))) FROM t AS o",
    "SELECT g FROM t ORDER BY g USING > OFFSET 2 FETCH FIRST 5 ROWS WITH TIES",
    "SELECT j.k, j.b FROM ((SELECT id, b FROM t) AS x JOIN (SELECT id, s FROM t) AS y USING (id)) AS j (k) ORDER BY 1",
    "SELECT u.*, x.k FROM t AS x (k) FULL JOIN (SELECT id + 9 FROM t) AS y (k) USING (k) AS u ORDER BY 1",
    "SELECT (q).id, q IS NULL, ROW(q.*, 1) = ROW(id, g, 1) FROM (SELECT id, g FROM t) AS q ORDER BY 1",
    "SELECT q::text, ROW(s, '', NULL, b, ROW(ts, 'a\"b\\'), a)::text, ARRAY[ROW(id, s)]::text FROM (SELECT id, s, b, ts, a FROM t) AS q ORDER BY id",
    "SELECT l.* FROM (SELECT id, g FROM t) AS q, LATERAL (SELECT q.* FROM t WHERE t.id = q.g) AS l ORDER BY 1",
    "SELECT id, unnest(regexp_matches(s, '(\\w)(l+)', 'g')) FROM t ORDER BY 1, 2",
    "WITH w AS (SELECT id FROM t) (VALUES ((SELECT max(id) FROM t)), (1)) UNION ALL TABLE w ORDER BY 1",
    "SELECT sum(id) OVER (ORDER BY d RANGE '-1 month'::interval PRECEDING) FROM t",
    "SELECT sum(id) OVER (GROUPS 1 PRECEDING) FROM t",
    "SELECT id FROM t FETCH FIRST 1 ROW WITH TIES",
    # Without a table.
    "SELECT date '2026-01-31' + 1, timestamp '2026-01-31' + interval '1 month', to_char(timestamptz '2026-07-01 12:00+00', 'HH24:MI')",
    "SELECT 7 / 2.0, round(2.5), 2.5::int, left('Köln', -1), initcap('köln'), substr('abc', 0, 3)",
    "SELECT * FROM generate_series(date '2026-01-01', date '2026-01-03', interval '1 day')",
    "SELECT 3000000000::int",
]


@pytest.mark.parametrize("query", QUERIES + sampled(MAINTAINED, 4), ids=lambda query: query[:60])
def test_query(clients: tuple[Client, Client], query: str) -> None:
    ours, theirs = clients
    for client in clients:
        client.run("SET TimeZone = 'Europe/Berlin'")
    ordered = f"SELECT * FROM ({query}) AS q ORDER BY 1"
    asked = query if "ORDER BY" in query.rsplit(")", 1)[-1] or "LIMIT" in query or query in QUERIES else ordered
    assert difference(ours.ask(asked), theirs.ask(asked)) is None
    if query in MAINTAINED:
        expected = theirs.ask(ordered)
        assert not isinstance(expected, str)
        assert difference(ours.materialized(query, len(expected[0][1]), expected=expected), expected) is None


def test_arithmetic_on_exact_powers_roots_and_logarithms_is_exact(clients: tuple[Client, Client]) -> None:
    exact = [
        "trunc(power(10.0, 4) * (n / power(10.0, trunc(log10(n))::int) - 1.0))::int", "(power(n / 10.0, 2) * 100)::bigint % 7",
        "floor(sqrt(n * n / 100.0) * 10)::int", "power(n / 10.0, 2) = n * n / 100.0", "ceil(-(n * 10.0 ^ -2) * 100)::int",
        "floor(log(3, power(3, n % 20)::bigint))::int", "(round(n * power(0.1, 3), 2) * 100)::int", "(power(n * n / 100.0, 0.5) * 5)::int",
    ]
    ours, theirs = clients
    query = f"SELECT n, {', '.join(exact)} FROM generate_series(10000, 11000) n ORDER BY 1"
    assert not isinstance(theirs.ask(query), str)
    assert difference(ours.ask(query), theirs.ask(query)) is None

    # No DECIMAL has these results.
    extremes = "power(10.0, n * 10), n * power(2.0, n * 9), power(0.1, n * 10) * 3, 1e18 * power(10.0, n), sqrt(n + 0.5) / 1e9"
    for n in (1, 2, 9):
        expected = [10.0 ** (n * 10), n * 2.0 ** (n * 9), 0.1 ** (n * 10) * 3, 1e18 * 10.0**n, math.sqrt(n + 0.5) / 1e9]
        answer = ours.ask(f"SELECT {extremes} FROM generate_series({n}, {n}) n")
        assert [float(values[0]) for _, values in answer] == pytest.approx(expected, rel=1e-14, abs=0)


def test_trailing_blanks_of_a_char_column_are_not_significant(clients: tuple[Client, Client]) -> None:
    for client in clients:
        client.run("CREATE TABLE codes (id int, code char(4), name varchar(4))")
        client.run("INSERT INTO codes VALUES (1, 'a', 'a'), (2, 'a   ', 'ab'), (3, 'ab ', 'a '), (4, 'abcd      ', 'abcd')")
        client.run("UPDATE codes SET code = 'ab  ' WHERE id = 3")
    ours, theirs = clients
    for query in (
        "SELECT id, code = 'a', code = 'a  ', code > 'a ', code IN ('ab ', 'x'), length(code), code || '.' FROM codes ORDER BY 1",
        "SELECT code::text, count(*) FROM codes GROUP BY code ORDER BY 1",
        "SELECT c::text FROM (SELECT name::char(4) AS c FROM codes UNION SELECT code FROM codes) u ORDER BY 1",
        "SELECT name FROM codes UNION SELECT code::varchar FROM codes ORDER BY 1",
    ):
        assert not isinstance(theirs.ask(query), str)
        assert difference(ours.ask(query), theirs.ask(query)) is None, query


def test_series_that_ends_now_grows_in_a_materialized_view(clients: tuple[Client, Client]) -> None:
    ours, _ = clients
    start = int(time.time()) - 3_000
    series = f"generate_series(to_timestamp({start}), now(), interval '1 second') AS tick"
    ours.run(f"CREATE MATERIALIZED VIEW ticks AS SELECT tick FROM {series} WHERE tick > to_timestamp({start})")
    ours.run(f"CREATE MATERIALIZED VIEW latest AS SELECT id, tick FROM t, {series} WHERE id = 1 ORDER BY tick DESC LIMIT 1")

    def wait_for_a_new_second() -> None:
        target, deadline = int(time.time()) + 1, time.monotonic() + 60
        for view in ("ticks", "latest"):
            while ours.ask(f"SELECT max(tick) >= to_timestamp({target}) FROM {view}") != [(16, ["t"])]:
                assert time.monotonic() < deadline, ours.ask(f"SELECT max(tick) FROM {view}")
                time.sleep(0.2)
        is_complete = f"count(*) = count(DISTINCT tick) AND count(*) = extract(epoch FROM max(tick)) - {start} AND max(tick) <= now()"
        assert ours.ask(f"SELECT {is_complete} FROM ticks") == [(16, ["t"])]

    wait_for_a_new_second()
    ours.run("ALTER MATERIALIZED TABLE ticks SUSPEND")
    ours.run("ALTER MATERIALIZED TABLE ticks RESUME")
    wait_for_a_new_second()

    refusal = ours.ask("CREATE MATERIALIZED VIEW week AS SELECT * FROM generate_series(now() - interval '7 days', now(), interval '1 day')")
    assert "cannot follow the current time" in refusal
    ours.run(f"CREATE MATERIALIZED VIEW week AS SELECT tick FROM {series} WHERE tick > now() - interval '7 days'")
    for view in ("ticks", "latest", "week"):
        ours.run(f"DROP MATERIALIZED VIEW {view}")


def test_rows_that_a_query_builds_are_records_and_those_of_a_table_are_json(clients: tuple[Client, Client]) -> None:
    ours, theirs = clients
    query = "SELECT q, ROW(id, s), (SELECT u FROM (SELECT 4, 6.0) u) FROM (SELECT id, s, b FROM t) AS q ORDER BY id"
    assert [values for _, values in ours.ask(query)] == [values for _, values in theirs.ask(query)]

    assert ours.materialized("SELECT ROW(1, 'a') AS pair", rows=1) == [(114, ['{"EXPR$0":1,"EXPR$1":"a"}'])]


def test_a_view_keeps_its_dialect(clients: tuple[Client, Client]) -> None:
    ours, _ = clients
    ours.run('CREATE VIEW public."Mean" (mean) AS SELECT avg(id) FROM t')
    ours.run("CREATE VIEW truncated AS SELECT AVG(`id`) AS mean FROM t")
    assert "AVG of integers drops the fraction" in ours.notices[-1]
    assert ours.ask("SELECT p.`mean` = 7.5, f.`mean` FROM `Mean` p, truncated f") == [(16, ["t"]), (23, ["7"])]
    assert ours.ask('SELECT p.mean = 7.5, f.mean FROM "Mean" p, truncated f') == [(16, ["t"]), (23, ["7"])]
    assert ours.ask("SELECT * FROM mean") == 'relation "mean" does not exist'
    assert "AS POSTGRES 'SELECT avg(id) FROM t'" in str(ours.ask('SHOW CREATE VIEW "Mean"'))
    for statement in ('DROP VIEW "Mean"', "DROP VIEW IF EXISTS public.truncated", "CREATE MATERIALIZED VIEW IF NOT EXISTS t AS SELECT 1"):
        ours.run(statement)
    assert "more than once" in ours.ask("CREATE MATERIALIZED VIEW v AS SELECT count(i4), count(i8) FROM t")


def test_calls_nest_as_deeply_as_the_manual_says(clients: tuple[Client, Client]) -> None:
    ours, _ = clients
    assert ours.ask(f"SELECT {'abs(' * 55}id{')' * 55} FROM t WHERE g = 1 AND id < 2") == [(23, ["1"])]


def test_the_shell_offers_the_dialect(binary: str) -> None:
    def output(script: str, *arguments: str) -> str:
        return subprocess.run([binary, "sql", "--format", "csv", *arguments, "-e", script], check=True, capture_output=True, text=True).stdout

    query = "SELECT avg(n) AS mean FROM (VALUES (1), (2)) AS v (n)"
    assert output(query).split() == ["mean", "1"]
    assert output(query, "--dialect", "postgres").split() == ["mean", "1.5"]
    assert output(f"SET 'table.sql-dialect' = 'postgres'; CREATE VIEW \"it's\" AS {query}; RESET; SELECT mean * 2 = 3 AS ok FROM `it's`").split() == ["ok", "true"]
    assert output("SELECT '36 hours'::interval * 2 AS long", "--dialect", "postgres").split() == ["long", "72:00:00"]
