"""Transforms with NULL in each operand, and a runner that records what Flink CDC's transform operator makes of them."""

import random
import subprocess
from pathlib import Path
from typing import NamedTuple

from harness.paths import PROGRAMS

NULL = r"\N"
COLUMNS = {"id": "int", "a": "int", "b": "int", "s": "text", "t": "text", "big": "bigint", "price": "numeric(8, 2)", "ratio": "double precision",
           "flag": "boolean", "seen": "timestamp"}
ROWS = [
    ("1", "7", "7", "Alice", "Alice", "1", "1.25", "0.5", "true", "2024-02-29T10:11:12"),
    ("2", "-8", "3", " bob ", "12", "3000000000", "20.50", "-1.5", "false", "2025-01-01T00:00:00"),
    ("3", NULL, "3", NULL, "x", "-3000000000", "0.00", "0.0", "true", "2025-06-30T23:59:59.120"),
    ("4", "9", NULL, "x", NULL, "300", "-3.75", "1e12", "false", "2025-06-30T23:50:10.000001"),
    ("5", *[NULL] * 9),
    ("6", "0", "20", "TRUE", "-2.9", "9007199254740993", "999999.99", "2.5", "true", "1999-12-31T00:00:00.5"),
    ("7", "3", "0", "yes", "9007199254740993", "0", "0.50", "1.0", "false", "2000-01-01T10:00:20"),
    ("8", "300", "9", "2024-02-29T10:11:12", " 3e2 ", "-1", "7.00", "-0.25", "true", "2000-01-01T10:10:00"),
    ("9", "1", "1", "2024-02-29", "", "2", "7.01", "3.0", "false", "2000-01-01T10:10:00"),
]


class Rule(NamedTuple):
    projection: str
    filter: str = ""
    is_for_all_tables: bool = False


# Each is recorded as a column, as a filter and as a negated filter.
PREDICATES = [
    *(f"a {operator} b" for operator in ("=", "<>", "<", "<=", ">", ">=")),
    "s = t", "s <> 'x'", "s < t", "price > 1", "ratio <= 0.5", "id < 3", "id NOT IN (1, 2)",
    "a BETWEEN 0 AND 8", "a NOT BETWEEN 0 AND 8", "a NOT BETWEEN b AND 8", "a NOT BETWEEN 0 AND b", "s NOT BETWEEN 'A' AND 'Z'",
    "a IN (7, 9)", "a NOT IN (7, 9)", "a IN (b, 9)", "a NOT IN (b, 9)", "id NOT IN (b, 9)", "s NOT IN ('x', 'yes')", "s IN ('x', NULL)", "s NOT IN ('x', NULL)",
    "s LIKE 'l.c'", "s NOT LIKE 'l.c'", "s IS NULL", "s IS NOT NULL", "flag", "flag = TRUE", "flag <> TRUE", "flag IS NOT TRUE",
    "(a < b) IS FALSE", "(a < b) IS NOT FALSE", "(a < b) IS TRUE", "(a < b) IS NOT TRUE", "(a < b) = (s < t)",
]
VALUES = [
    "s || t", "'<' || s || '>'", "CONCAT(s, '-', t)", "COALESCE(s, '') || '!'", "__table_name__ IS NULL",
    "CASE WHEN a > 7 THEN 'hi' ELSE 'lo' END", "CASE WHEN NOT (a > 7) THEN 'lo' ELSE 'hi' END", "CASE a WHEN b THEN 1 ELSE 0 END",
    "IF(a > 0, 1, 0)", "IF(a NOT IN (7), 1, 0)", "COALESCE(a, b, 0)",
    "a < 5 OR b > 5", "a > 0 AND (id = 1 OR b > 5)", "a * 2 - 1", "a / 2", "a % 4", "(a + 1) * 2", "ABS(a)", "ROUND(price, 1)",
    "UPPER(s)", "TRIM(s)", "CHAR_LENGTH(s)", "SUBSTR(s, 1, 2)", "REGEXP_REPLACE(s, 'l+', '_')",
    "DATE_FORMAT(seen, 'yyyyMMdd')", "TIMESTAMP_DIFF('DAY', TO_TIMESTAMP('2024-01-01 00:00:00'), seen)",
    *(f"CAST({column} AS {target})" for column in ("t", "a", "big", "price", "ratio", "flag")
      for target in ("BOOLEAN", "BIGINT", "DOUBLE", "DECIMAL(6, 1)", "VARCHAR")),
    "CAST(CASE WHEN id <> 7 THEN t END AS INT)", "CAST(CASE WHEN id < 7 THEN t END AS TINYINT)", "CAST(a AS SMALLINT)", "CAST(price AS INT)", "CAST(flag AS INT)",
    "CAST(s AS BOOLEAN)", "CAST(s AS VARCHAR(2))", "CAST(a AS CHAR(5))", "CAST(seen AS VARCHAR)", "CAST('x' AS INT)",
]


def random_condition(rng: random.Random, depth: int) -> str:
    """Flink CDC 3.6 ignores parentheses around AND and OR, so conditions are nested with CASE."""
    def term() -> str:
        if depth == 0 or rng.random() < 0.7:
            atom = rng.choice([predicate for predicate in PREDICATES if not any(word in predicate for word in ("flag", "LIKE", " IS "))])
        else:
            atom = "CASE WHEN {} THEN {} ELSE {} END".format(*(random_condition(rng, depth - 1) for _ in range(3)))
        return rng.choice([atom, f"NOT ({atom})"])

    return term() + "".join(rng.choice([" AND ", " OR "]) + term() for _ in range(rng.randrange(3)))


def column_case(expression: str) -> list[Rule]:
    return [Rule(f"id, {expression} AS v")]


CASES: dict[str, list[Rule]] = {
    **{expression: column_case(expression) for expression in PREDICATES + VALUES},
    **{f"WHERE {condition}": [Rule("id", condition)] for predicate in PREDICATES for condition in (predicate, f"NOT ({predicate})")},
    **{f"random filter {seed}": [Rule("id", random_condition(random.Random(seed), 2))] for seed in range(30)},
    "filter on a computed column": [Rule("id, a < b AS v", "NOT v")],
    "filter on a redefined column": [Rule("id, COALESCE(b, 0) * 2 AS a", "a > 8")],
    "filtered rows do not reach a later rule": [Rule("id, a", "a > 0"), Rule("id, s", is_for_all_tables=True)],
    "rules without filters": [Rule("id, 'a' AS v"), Rule("id, 'b' AS v")],
}


def run_flink_cdc(classpath: str, directory: Path) -> dict[str, dict[str, str]]:
    """The result of each case by id: the value after the id, or `throws` and an exception. A filtered row has no entry."""
    lines: list[tuple[str, ...]] = [("COLUMN", *column) for column in COLUMNS.items()]
    lines += [("ROW", *row) for row in ROWS]
    for name, rules in CASES.items():
        lines += [("RULE", r"app.\.*" if rule.is_for_all_tables else "app.item", rule.projection, rule.filter) for rule in rules]
        lines.append(("CASE", name))
    (directory / "cases.tsv").write_text("".join("\t".join(line) + "\n" for line in lines))

    options = ["-Xmx1g", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", classpath]
    command = ["java", *options, str(PROGRAMS / "FlinkCdcTransforms.java"), "cases.tsv"]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, cwd=directory, timeout=900).stdout

    results: dict[str, dict[str, str]] = {}
    for kind, first, *fields in (line.split("\t") for line in output.splitlines()):
        if kind == "CASE":
            rows = results.setdefault(first, {})
        elif kind == "ROW":
            rows[first] = "".join(fields)
        elif kind == "FAILED":
            rows[first] = f"throws {fields[0]}"
        else:
            rows.update({row[0]: f"throws {first}" for row in ROWS})
    return {name: dict(sorted(rows.items())) for name, rows in results.items()}
