"""Generates rows, writes and the queries that indexes serve, and compares their results with those of scans."""

import collections
import dataclasses
import random
from collections.abc import Callable
from typing import Any

# Few values per column, so that ties and empty ranges are common. The integers change their encoded length.
VALUES = {
    "n": ("int", ["0", "1", "2", "-1", "255", "256", "-256", "-257", "2147483647", "-2147483647"]),
    "s": ("text", ["''", "'a'", "'ab'", "'a b'", "'b'", "'é'", "'éa'"]),
    "f": ("float8", [f"'{text}'::float8" for text in ["0", "-0", "1.5", "-1.5", "Infinity", "-Infinity", "NaN", "1e-300"]]),
    "d": ("numeric(30, 2)", ["0", "0.01", "-0.01", "2.5", "2.51", "1000000000000000000000000"]),
    "ts": ("timestamp(3)", [f"timestamp '{text}'" for text in ["1969-12-31 23:59:59.999", "1970-01-01 00:00:00", "2027-01-01 12:00:00.001"]]),
    "flag": ("boolean", ["true", "false"]),
    "b": ("bytea", [f"'\\x{text}'::bytea" for text in ["", "00", "0000", "00ff", "01", "ff", "ff00"]]),
}
# Constants that no column holds, and some that it cannot hold.
OTHER_CONSTANTS = {"n": ["3", "1.5", "3000000000", "-3000000000"], "s": ["'aa'", "'z'"], "f": ["1", "0"], "d": ["2.505", "1"], "ts": ["date '1970-01-01'"]}

SLOT_COUNT = 10
COLUMNS = ["part", "id", "slot", *VALUES]
DEFINITION = "part int NOT NULL, id int NOT NULL, slot int NOT NULL, " + ", ".join(f"{name} {kind}" for name, (kind, _) in VALUES.items())
KEY = ["part", "id"]
INDEXES = [["slot"], ["n", "s"], ["s", "ts", "n"], ["f"], ["flag", "f", "d"], ["d"], ["ts", "b"], ["b"]]


def stored_value(rng: random.Random, column: str) -> str:
    return rng.choice([*VALUES[column][1], "NULL"])


def insert(rng: random.Random, table: str, ids: range) -> str:
    """Inserts one row for each id. A query on a series builds them, which is cheaper than a long VALUES list."""
    def pick(column: str) -> str:
        kind, values = VALUES[column]
        choice = f"(g::bigint * {rng.randrange(10**6)} % {rng.choice([10007, 7919, 1009])}) % {len(values) + 1}"
        return f"CASE {choice} " + " ".join(f"WHEN {at} THEN ({value})::{kind}" for at, value in enumerate(values)) + " END"

    return f"INSERT INTO {table} SELECT g % 3, g, g % {SLOT_COUNT}, {', '.join(map(pick, VALUES))} FROM generate_series({ids.start}, {ids.stop - 1}) g"


def write(rng: random.Random, table: str) -> str:
    column = rng.choice(list(VALUES))
    rows = f"id % {rng.choice([3, 7, 31])} = {rng.randrange(3)}"
    return rng.choice([*[f"UPDATE {table} SET {column} = {stored_value(rng, column)} WHERE {rows}"] * 3, f"DELETE FROM {table} WHERE {rows} AND slot = 1"])


def condition(rng: random.Random, column: str, is_equality: bool) -> str:
    def constant() -> str:
        return rng.choice(VALUES[column][1] + OTHER_CONSTANTS.get(column, [])) if column in VALUES else str(rng.randrange(3 if column == "part" else 40))

    if is_equality:
        return rng.choice([*[f"{column} = {constant()}"] * 4, f"{column} IS NULL", f"{column} IN ({constant()}, {constant()})"])
    operator = rng.choice(["<", "<=", ">", ">="])
    return rng.choice([
        f"{column} {operator} {constant()}",
        f"{constant()} {operator} {column}",
        f"NOT ({column} {operator} {constant()})",
        f"{column} BETWEEN {constant()} AND {constant()}",
        f"({column} {operator} {constant()} OR {column} = {constant()} OR {column} IS NULL)",
        f"s LIKE '{rng.choice(['a', 'é', 'a '])}%'" if column == "s" else f"{column} <> {constant()}",
    ])


@dataclasses.dataclass
class Query:
    conditions: list[str]
    order: list[str]
    limit: str

    def text(self, source: str) -> str:
        where = " WHERE " + " AND ".join(self.conditions) if self.conditions else ""
        return f"SELECT * FROM {source}{where}{' ORDER BY ' if self.order else ''}{', '.join(self.order)}{self.limit}"


def random_query(rng: random.Random) -> Query:
    """A query that restricts and orders the leading columns of an index."""
    columns = rng.choice([*INDEXES, KEY])
    equal_count = rng.randrange(len(columns) + 1)
    rest = columns[equal_count:]
    conditions = [condition(rng, column, True) for column in columns[:equal_count]]
    is_ordered = rest and rng.random() < 0.6
    if rest and (rng.random() < 0.6 or not conditions and not is_ordered):
        conditions.append(condition(rng, rest[0], False))
    if rng.random() < 0.4:
        conditions.append(f"id % {rng.choice([2, 13, 1000])} = 1")

    directions = ["", " DESC", " NULLS FIRST", " DESC NULLS LAST"]
    order = [column + rng.choice(directions) for column in rest[:rng.randint(1, 2)]] if is_ordered else []
    has_limit = is_ordered or rng.random() < 0.2
    return Query(conditions, order, f" LIMIT {rng.choice([1, 3, 20])} OFFSET {rng.choice([0, 0, 4])}" if has_limit else "")


def sort_keys(rows: list[Any], positions: list[int]) -> list[str]:
    """The values at these positions, in a form in which NaNs are equal, and so are both zeros."""
    return [repr([row[at] + 0.0 if isinstance(row[at], float) else row[at] for at in positions]) for row in rows]


def check_queries(rng: random.Random, rows_of: Callable[[str], list[Any]], table: str, count: int) -> None:
    """Compares random queries with scans. The table must not change meanwhile."""
    def bag(rows: list[Any]) -> collections.Counter[str]:
        return collections.Counter(map(repr, rows))

    # No filter or order is pushed below a limit.
    scan = f"(SELECT * FROM {table} LIMIT 1000000000) scanned"
    for _ in range(count):
        query = random_query(rng)
        found, expected = rows_of(query.text(table)), rows_of(query.text(scan))
        if not query.limit:
            assert bag(found) == bag(expected), query.text(table)
            continue

        # Among rows that the order does not distinguish, any may be returned.
        positions = [COLUMNS.index(key.split()[0]) for key in query.order]
        assert sort_keys(found, positions) == sort_keys(expected, positions), query.text(table)
        if bag(found) != bag(expected):
            assert bag(found) <= bag(rows_of(Query(query.conditions, [], "").text(scan))), query.text(table)
