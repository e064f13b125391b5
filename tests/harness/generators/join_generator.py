"""Draws joins and subqueries with skewed, composite and computed keys, and tables of any size for them.

A query has the same text in both dialects and in DuckDB, and returns a count and a checksum.
"""

import datetime
import json
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

Row = dict[str, object]

TENANTS = 4
# The rows of each table, relative to the size of the data set.
TABLES = {"a": 1.0, "b": 1.0, "c": 0.5, "d": 0.3}
COLUMNS = {
    "pk": "INT", "tenant": "INT", "id": "INT", "fk": "INT", "fk2": "BIGINT", "hot": "INT", "opt": "INT", "status": "VARCHAR(20)",
    "email": "VARCHAR(20)", "login": "VARCHAR(20)", "code": "VARCHAR(20)", "ts": "TIMESTAMP(3)", "dt": "DATE",
}
FIRST_DAY = datetime.date(2020, 1, 1)

# Beside the tenant, each of these matches a row of `x` with a few rows of `y`.
SELECTIVE = [
    "{x}.fk = {y}.id",
    "{x}.fk2 = {y}.id",
    "{x}.hot = {y}.pk",
    "{x}.opt = {y}.id",
    "{x}.fk + 1 = {y}.id",
    "{x}.fk * 2 = {y}.id + {y}.id",
    "lower({x}.login) = {y}.email",
    "upper({x}.login) = upper(trim({y}.email))",
    "CAST({x}.ts AS DATE) = {y}.dt",
    "CAST({x}.code AS INT) = {y}.id",
    "{x}.code = CAST({y}.id AS VARCHAR(20))",
    "COALESCE({x}.opt, {x}.fk) = {y}.id",
    "CASE WHEN {x}.hot = 0 THEN {x}.fk ELSE {x}.id END = {y}.id",
    "({x}.opt IS NOT DISTINCT FROM {y}.id)",
    "{x}.fk BETWEEN {y}.id AND {y}.id + 1",
    "CAST({x}.code AS INT) = {y}.id AND {x}.pk <= {y}.pk * 3",
]
# Each of these matches a share of all rows, or cannot be indexed.
UNSELECTIVE = [
    "{x}.hot = {y}.hot",
    "{x}.status = {y}.status",
    "{x}.fk < {y}.id",
    "({x}.fk = {y}.id OR {x}.id = {y}.fk)",
    "{x}.fk + {y}.id = 20",
    "{x}.email < {y}.email",
]
# An EXISTS with one of these needs only the first match.
EXISTENTIAL = ["{y}.status <> {x}.status", "{y}.pk <> {x}.pk", "{y}.opt <> {x}.opt", "{y}.ts > {x}.ts", "{y}.id < {x}.fk"]


def draw_row(choose: random.Random, pk: int, size: int) -> Row:
    """The key is `pk`, and also `(tenant, id)`. Only tenant 0 has several statuses, and only tenant 1 has NULLs."""
    number, tenant = divmod(pk, TENANTS)
    fk, fk2, opt, login, code, day = (choose.randrange(size // TENANTS) for _ in range(6))
    return {
        "pk": pk, "tenant": tenant, "id": number, "fk": fk, "fk2": fk2,
        "hot": 0 if choose.random() < 0.3 else choose.randrange(size),
        "opt": None if tenant == 1 and choose.random() < 0.4 else opt,
        "status": choose.choice(["open", "done"]) if tenant == 0 else "done",
        "email": f"u{number}@x.org", "login": f"U{login}@X.org", "code": str(code),
        "ts": f"{FIRST_DAY + datetime.timedelta(day)} 0{choose.randrange(2)}:00:00", "dt": str(FIRST_DAY + datetime.timedelta(number)),
    }


def change_events(choose: random.Random, rows: list[Row], size: int) -> Iterator[Row]:
    """Debezium events that result in `rows`, with a tenth as many updates and deletes."""
    later: list[Row] = []
    for pk, row in enumerate(rows):
        if choose.random() < 0.9:
            yield {"op": "c", "after": row}
            continue

        updated = draw_row(choose, pk, size)
        deleted = draw_row(choose, len(rows) + pk, size)
        yield {"op": "c", "after": updated}
        yield {"op": "c", "after": deleted}
        later += [{"op": "u", "before": updated, "after": row}, {"op": "d", "before": deleted}]
    yield from later


def write_tables(directory: Path, size: int) -> None:
    """Writes each table in the formats `json` and `debezium-json`, with these suffixes."""
    directory.mkdir()
    choose = random.Random(size)
    for table, share in TABLES.items():
        rows = [draw_row(choose, pk, size) for pk in range(int(size * share))]
        for suffix, records in [("json", rows), ("debezium-json", change_events(choose, rows, size))]:
            (directory / f"{table}.{suffix}").write_text("".join(json.dumps(record) + "\n" for record in records))


@dataclass(frozen=True)
class Query:
    text: str
    # Whether the planner must find a near-linear plan, and may not just warn.
    is_linear: bool


class JoinGenerator:
    def __init__(self, seed: int, is_batch: bool) -> None:
        self.is_batch = is_batch
        self.choose = random.Random(seed)
        shapes = [self.joins, self.exists, self.membership, self.as_of, self.comma_joins, self.aggregate, self.top_n]
        self.shape = shapes[seed % len(shapes)]
        self.is_linear = True

    def query(self) -> Query:
        rows = self.shape()
        return Query(f"SELECT COUNT(*) AS n, SUM(CAST(COALESCE(p, 1) AS BIGINT) * COALESCE(q, -7)) AS s FROM ({rows}) r", self.is_linear)

    def condition(self, x: str, y: str, choices: list[str]) -> str:
        if self.is_linear and self.choose.random() < 0.1:
            self.is_linear = False
            choices = UNSELECTIVE
        parts = [f"{x}.tenant = {y}.tenant", self.choose.choice(choices).format(x=x, y=y)]
        self.choose.shuffle(parts)
        return " AND ".join(parts)

    def join_tree(self) -> list[tuple[str, str]]:
        """The tables that are joined with `a`, each with its condition on an earlier table."""
        tables = list(TABLES)[: self.choose.randint(2, 4)]
        return [(table, self.condition(self.choose.choice(tables[:at]), table, SELECTIVE)) for at, table in enumerate(tables) if at]

    def joins(self) -> str:
        tree = self.join_tree()
        kinds = ["INNER", "INNER", "INNER", "LEFT", "LEFT", "RIGHT", "FULL"]
        joins = " ".join(f"{self.choose.choice(kinds)} JOIN {table} ON {on}" for table, on in tree)
        where = self.choose.choice(["", " WHERE b.hot = 0", " WHERE a.status = 'done'"])
        return f"SELECT a.pk AS p, {tree[-1][0]}.pk AS q FROM a {joins}{where}"

    def comma_joins(self) -> str:
        if self.choose.random() < 0.3:
            key = self.choose.choice(["{}.pk", "upper({}.email)"]).format
            tables = f"a CROSS JOIN b {self.choose.choice(['LEFT', 'RIGHT', 'FULL'])} JOIN d ON d.pk = b.fk CROSS JOIN c"
            return f"SELECT a.pk AS p, d.pk AS q FROM {tables} WHERE {key('a')} = {key('c')} AND {key('b')} = {key('c')}"

        tree = self.join_tree()
        order = self.choose.sample(["a", *(table for table, _ in tree)], len(tree) + 1)
        return f"SELECT a.pk AS p, {tree[-1][0]}.pk AS q FROM {', '.join(order)} WHERE {' AND '.join(on for _, on in tree)}"

    def using(self, test: str) -> str:
        """Uses a boolean subquery as a filter or as a value."""
        if self.choose.random() < 0.7:
            return f"SELECT a.pk AS p, a.fk AS q FROM a WHERE {test}"
        return f"SELECT a.pk AS p, CASE WHEN {test} THEN 2 ELSE 3 END AS q FROM a"

    def exists(self) -> str:
        condition = self.condition("a", "b", self.choose.choice([SELECTIVE, EXISTENTIAL]))
        return self.using(f"{self.choose.choice(['', 'NOT '])}EXISTS (SELECT 1 FROM b WHERE {condition})")

    def membership(self) -> str:
        operands = [("a.opt", "b.fk"), ("a.opt", "b.opt"), ("a.fk2", "b.opt"), ("a.hot", "b.hot"), ("a.opt", "b.fk + 1"),
                    ("a.email", "lower(b.login)"), ("CAST(a.code AS INT)", "b.opt")]
        operand, value = self.choose.choice(operands)
        where = self.choose.choice(["b.tenant = a.tenant", "b.tenant = a.tenant", "b.tenant = 2"])
        operator = self.choose.choice(["IN", "NOT IN", "NOT IN"])
        # On streams, NOT IN with an operand that can fail has no summary, and may cause a warning.
        self.is_linear = self.is_batch or operator == "IN" or not ("CAST" in operand or "+" in value)
        return self.using(f"{operand} {operator} (SELECT {value} FROM b WHERE {where})")

    def as_of(self) -> str:
        value, limit = self.choose.choice([("b.ts", "a.ts"), ("CAST(b.dt AS TIMESTAMP(3))", "a.ts"), ("b.opt", "a.opt"), ("b.hot", "a.fk2")])
        operator = self.choose.choice(["<", "<=", ">", ">="])
        direction, extreme = ("DESC", "MAX") if "<" in operator else ("ASC", "MIN")
        key = self.choose.choice(["b.tenant = a.tenant", "upper(b.status) = upper(a.status)", "b.fk = a.fk"])
        condition = f"{key} AND {value} {operator} {limit}"
        order = f"ORDER BY {value} {direction}, b.pk"
        nearest = f"SELECT b.pk FROM b WHERE {condition} {order} LIMIT"
        ranked = f"SELECT a.pk AS p, b.pk AS q, ROW_NUMBER() OVER (PARTITION BY a.pk {order}) AS rn FROM a LEFT JOIN b ON {condition}"
        return self.choose.choice([
            f"SELECT a.pk AS p, x.pk AS q FROM a, LATERAL ({nearest} {self.choose.randint(1, 3)}) x",
            f"SELECT a.pk AS p, x.pk AS q FROM a LEFT JOIN LATERAL ({nearest} 1) x ON TRUE",
            f"SELECT a.pk AS p, ({nearest} 1) AS q FROM a",
            f"SELECT a.pk AS p, (SELECT {extreme}(b.opt) FROM b WHERE {key} AND b.opt {operator} a.fk) AS q FROM a",
            f"SELECT p, q FROM ({ranked}) x WHERE rn = 1",
        ])

    def aggregate(self) -> str:
        function = self.choose.choice(["COUNT(*)", "MAX(b.pk)", "SUM(b.fk)"])
        return f"SELECT a.pk AS p, (SELECT {function} FROM b WHERE {self.condition('a', 'b', SELECTIVE)}) AS q FROM a"

    def top_n(self) -> str:
        window = f"{self.choose.choice(['', 'PARTITION BY a.tenant', 'PARTITION BY a.hot'])} ORDER BY a.fk DESC, a.pk"
        ranked = f"SELECT a.pk AS p, ROW_NUMBER() OVER ({window}) AS q FROM a JOIN b ON {self.condition('a', 'b', SELECTIVE)}"
        return f"SELECT p, q FROM ({ranked}) x WHERE q BETWEEN {self.choose.randint(1, 2)} AND 5"
