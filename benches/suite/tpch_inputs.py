"""TPC-H's queries and tables, which DuckDB's `tpch` extension generates, as Parquet files or as changelogs."""

from __future__ import annotations

import importlib
import re
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from .settings import Settings

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

# Data sets are sized by their number of orders.
ORDERS_AT_SCALE_1 = 1_500_000
PRIMARY_KEYS = {
    "region": ["r_regionkey"],
    "nation": ["n_nationkey"],
    "supplier": ["s_suppkey"],
    "customer": ["c_custkey"],
    "part": ["p_partkey"],
    "partsupp": ["ps_partkey", "ps_suppkey"],
    "orders": ["o_orderkey"],
    "lineitem": ["l_orderkey", "l_linenumber"],
}
# The queries name their rows, so these tables never change.
CONSTANT_TABLES = {"region", "nation"}
UPDATED_PERCENT, DELETED_PERCENT = 10, 2


@dataclass(frozen=True)
class Table:
    path: Path
    # The name and the SQL type of each column.
    columns: list[tuple[str, str]]
    # The number of rows, or of events in a changelog.
    rows: int


@dataclass(frozen=True)
class DataSet:
    tables: dict[str, Table]
    is_changelog: bool

    def create_tables(self) -> str:
        statements = []
        for name, table in self.tables.items():
            elements = [f"{column} {kind} NOT NULL" for column, kind in table.columns]
            if self.is_changelog:
                elements.append(f"PRIMARY KEY ({', '.join(PRIMARY_KEYS[name])}) NOT ENFORCED")
            options = f"'connector' = 'filesystem', 'path' = '{table.path}', 'format' = '{'debezium-json' if self.is_changelog else 'parquet'}'"
            statements.append(f"CREATE TABLE {name} ({', '.join(elements)}) WITH ({options});\n")
        return "".join(statements)

    def rows_read_by(self, query: str) -> int:
        return sum(table.rows for name, table in self.tables.items() if re.search(rf"\b{name}\b", query))


def connect_generator() -> DuckDBPyConnection:
    from duckdb import connect

    package = Path(importlib.import_module("duckdb_extension_tpch").__path__[0])
    duckdb = connect(config={"threads": 1})
    duckdb.execute(f"LOAD '{next(package.rglob('tpch.duckdb_extension'))}'; SET enable_progress_bar = false")
    return duckdb


def queries(settings: Settings) -> dict[str, str]:
    """The selected queries in DuckDB's dialect, without their semicolons."""
    with connect_generator() as duckdb:
        numbered = duckdb.execute("SELECT query_nr, query FROM tpch_queries() ORDER BY 1").fetchall()
    return {f"q{number}": text.strip().removesuffix(";") for number, text in numbered if settings.selects(f"q{number}")}


def in_flink_dialect(query: str) -> str:
    """Flink reserves the word `value` of q11, and cannot group by the alias of q15."""
    return re.sub(r"(GROUP BY\s+)supplier_no", r"\1l_suppkey", re.sub(r"\bvalue\b", "`value`", query))


def changelog_query(table: str, columns: list[str]) -> str:
    """Debezium events: all inserts, then the updates, then the deletes.

    A row that will be updated is inserted with the values of the previous row, except in its key. So foreign keys change too.
    """
    key = ", ".join(PRIMARY_KEYS[table])
    percentile = "100" if table in CONSTANT_TABLES else f"hash({key}) % 100"
    final = ", ".join(f"{column}: {column}" for column in columns)
    initial = ", ".join(f"{column}: {column if column in PRIMARY_KEYS[table] else f'lag({column}, 1, {column}) OVER by_key'}" for column in columns)
    is_updated = f"percentile < {UPDATED_PERCENT}"
    is_deleted = f"percentile BETWEEN {UPDATED_PERCENT} AND {UPDATED_PERCENT + DELETED_PERCENT - 1}"
    return f"""
        WITH versions AS (
            SELECT {{{initial}}} AS initial, {{{final}}} AS final, {percentile} AS percentile, row_number() OVER by_key AS number
            FROM {table} WINDOW by_key AS (ORDER BY {key})
        )
        SELECT before, after, op FROM (
            SELECT 1 AS phase, number, NULL AS before, if({is_updated}, initial, final) AS after, 'c' AS op FROM versions
            UNION ALL SELECT 2, number, initial, final, 'u' FROM versions WHERE {is_updated}
            UNION ALL SELECT 3, number, final, NULL, 'd' FROM versions WHERE {is_deleted}
        ) ORDER BY phase, number"""


def generate(settings: Settings, orders: int, is_changelog: bool) -> DataSet:
    directory = settings.directory / f"tpch-{orders}"
    directory.mkdir(exist_ok=True)
    tables = {}
    with connect_generator() as duckdb:
        duckdb.execute(f"CALL dbgen(sf = {orders / ORDERS_AT_SCALE_1})")
        for name in PRIMARY_KEYS:
            columns = [(column, kind.replace("VARCHAR", "STRING")) for column, kind, *_ in duckdb.execute(f"DESCRIBE {name}").fetchall()]
            path = directory / f"{name}.{'json' if is_changelog else 'parquet'}"
            source = f"({changelog_query(name, [column for column, _ in columns])})" if is_changelog else name
            [(rows,)] = duckdb.execute(f"COPY {source} TO '{path}'").fetchall()
            tables[name] = Table(path, columns, rows)
    return DataSet(tables, is_changelog)
