"""Draws small reads of one table, and the changes of a session that could outdate their plans.

Each table has a twin with the suffix `_scan`, which has no key and no index, so that a job scans it.
"""

import datetime
import random
import uuid
from decimal import Decimal
from typing import Any

COLUMNS = "id int NOT NULL, tag varchar(3) NOT NULL, code uuid NOT NULL, at timestamp(3) NOT NULL, price numeric(8, 2) NOT NULL, n smallint, note text, doc jsonb"
KEYS = {"by_id": "id", "by_pair": "tag, n2", "by_code": "code", "by_time": "at", "by_price": "price"}
INDEXES = ["n", "tag, at", "note"]
ROW_COUNT = 24
TAGS = ["a", "o'k", "b"]
NOTES = ["", "$1", "now", "a\\b", "x ", None]
START = datetime.datetime(2024, 3, 31)
ITEMS = ["*", "id, note", "upper(note), n + 1", "price * 2, at::timestamptz::text", "coalesce(note, tag), doc ->> 'k'", "12 / n",
         "jsonb_build_object('id', id, 'doc', doc)", "current_schema, id"]


def row(number: int) -> dict[str, Any]:
    return {
        "id": number - 3, "tag": TAGS[number % 3], "code": uuid.UUID(int=number * 0xABCDEF), "at": START + datetime.timedelta(hours=number, milliseconds=number),
        "price": Decimal(number * 25) / 100, "n": None if number % 7 == 0 else number % 5, "note": NOTES[number % 6], "doc": f'{{"k": {number % 4}}}',
        "n2": number // 3,
    }


def literal(value: Any) -> str:
    if value is None:
        return "NULL"
    return str(value) if isinstance(value, (int, Decimal)) else "'" + str(value).replace("'", "''") + "'"


def insert(table: str, numbers: list[int]) -> str:
    rows = ", ".join(f"({', '.join(map(literal, row(number).values()))})" for number in numbers)
    return f"INSERT INTO {table}@ VALUES {rows}"


def create(table: str, key: str, numbers: list[int], kind: str = "") -> list[tuple[str, str]]:
    """The statements that create a table, each with its counterpart for the scanned table."""
    return [
        (f"CREATE {kind} TABLE {table} ({COLUMNS}, n2 bigint NOT NULL, PRIMARY KEY ({key}))", f"CREATE {kind} TABLE {table}_scan ({COLUMNS}, n2 bigint NOT NULL)"),
        both(insert(table, numbers)),
    ]


def both(statement: str) -> tuple[str, str]:
    """A statement for the tables with a key, and for those without. `@` follows each table's name."""
    return statement.replace("@ ", " "), statement.replace("@ ", "_scan ")


class Read:
    """A query whose operands are drawn again for each execution, so that its plans are reused."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        # The column of each `%s`, or `limit`, and whether it is an array.
        self.operands: list[tuple[str, bool]] = []
        table = rng.choice([*KEYS, "by_id", "by_id", "recent"])
        if table in ("by_id", "recent") and rng.random() < 0.6:
            conditions = [self.comparison(column) for column in rng.choice([*INDEXES, "id"]).split(", ")]
        else:
            conditions = [self.equality(column) for column in KEYS.get(table, "id").split(", ")]
        condition = " AND ".join(conditions)
        if table == "by_pair" and rng.random() < 0.5:
            condition = f"({condition} OR tag = {self.operand('tag')} AND n2 = {self.operand('n2')})"
        if rng.random() < 0.5:
            condition += " AND " + self.comparison(rng.choice(["id", "n", "price", "at", "note"]))

        self.is_ordered = rng.random() < 0.5
        items = rng.choice(ITEMS)
        order = f" ORDER BY {rng.choice(['', 'n DESC, ', 'note NULLS FIRST, ', 'at DESC, '])}t.id" if self.is_ordered else ""
        # PostgreSQL does not evaluate the rows beyond a limit.
        if self.is_ordered and "/" not in items:
            order += rng.choice([lambda: "", lambda: " LIMIT 2", lambda: f" LIMIT {self.operand('limit')} OFFSET {self.operand('limit')}"])()
        self.text = f"SELECT {items} FROM {table}@ t WHERE {condition}{order.replace('at DESC', 't.at DESC')}"

    def operand(self, column: str, is_array: bool = False) -> str:
        self.operands.append((column, is_array))
        return "%s"

    def equality(self, column: str) -> str:
        form = self.rng.randrange(5)
        if form == 0:
            return f"{column} IN ({self.operand(column)}, {self.operand(column)}, {self.operand(column)})"
        if form == 1:
            return f"{column} = ANY({self.operand(column, is_array=True)})"
        return f"({self.operand(column)} = {column})" if form == 2 else f"{column} = {self.operand(column)}"

    def comparison(self, column: str) -> str:
        form = self.rng.randrange(4)
        if form == 0:
            return f"{column} BETWEEN {self.operand(column)} AND {self.operand(column)}"
        return f"{column} {self.rng.choice(['<', '<=', '>', '>=', '<>'])} {self.operand(column)}" if form == 1 else self.equality(column)

    def value(self, column: str) -> Any:
        if column == "limit":
            return self.rng.randrange(4)
        value = row(self.rng.randrange(ROW_COUNT + 4))[column]
        if value is None or self.rng.random() < 0.8:
            return value

        # No row has these values, but a cast to the column's type could round or truncate them to one.
        near_misses = {"at": datetime.timedelta(microseconds=1), "price": Decimal("0.001"), "tag": "long", "id": 2**32, "n": 2**16, "n2": Decimal("0.5")}
        return self.rng.choice([None, value + near_misses[column] if column in near_misses else value])

    def values(self) -> list[Any]:
        def array(column: str) -> list[Any]:
            values = [self.value(column) for _ in range(self.rng.randrange(5))]
            # The driver requires elements of one type.
            return [value for value in values if column != "n2" or not isinstance(value, Decimal)]

        return [array(column) if is_array else self.value(column) for column, is_array in self.operands]

    def with_literals(self, values: list[Any]) -> str:
        def text(value: Any) -> str:
            if not isinstance(value, list):
                return literal(value)
            return literal("{" + ",".join("NULL" if item is None else '"' + str(item).replace("\\", "\\\\") + '"' for item in value) + "}")

        return self.text % tuple(map(text, values))


def view(rng: random.Random) -> tuple[str, str]:
    return both(f"CREATE OR REPLACE VIEW public.recent@ AS SELECT * FROM public.by_id@ WHERE id > {rng.randrange(-4, 8)}")


def change(rng: random.Random) -> list[tuple[str, str]]:
    """Statements that change what a query returns, and are valid in any order."""
    table = rng.choice(list(KEYS))
    number = rng.randrange(ROW_COUNT + 4)
    some_rows = rng.sample(range(ROW_COUNT), ROW_COUNT // 2)
    setting = rng.choice(["search_path = other, public", "search_path = public", "TIME ZONE 'Europe/Berlin'", "TIME ZONE 'UTC'"])
    return rng.choice([
        [both(f"DELETE FROM {table}@ WHERE id = {number - 3}"), both(insert(table, [number]))],
        [both(f"DELETE FROM {table}@ WHERE id = {number - 3}")],
        [both(f"UPDATE {table}@ SET n = {number % 5}, note = 'new' WHERE id % 4 = {number % 4}")],
        [both(f"SET {setting}")],
        [both(f"SET {setting}")],
        [view(rng)],
        [both("DROP TABLE IF EXISTS pg_temp.by_id@ "), *create("by_id", "id", some_rows, kind="TEMP")],
        [both("DROP TABLE IF EXISTS pg_temp.by_id@ ")],
    ])
