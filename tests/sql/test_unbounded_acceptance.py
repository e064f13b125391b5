"""Differential test: a query on unbounded sources that Flink's planner accepts is accepted here too,
unless Flink's result would be wrong.

Each query applies a time-based operator to a relation that has passed through other operators. Both planners only
explain it. `crates/sql/tests/it/times_after_joins.rs` checks the rows.
"""

import itertools
import subprocess

import pytest

from harness.jobs.local_sql import run_sql
from harness.paths import PROGRAMS
from harness.peers.java_udfs import FLINK_HOME

COLUMNS = "k INT, v INT, ts TIMESTAMP(3), pt AS PROCTIME(), WATERMARK FOR ts AS ts"
SETUP = [
    f"CREATE TABLE a ({COLUMNS}) WITH ('connector' = 'datagen')",
    f"CREATE TABLE b ({COLUMNS}) WITH ('connector' = 'datagen')",
    "CREATE TABLE plain (k INT, v INT) WITH ('connector' = 'datagen')",
    "CREATE VIEW versions AS SELECT k, v, ts FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY ts DESC) r FROM b) WHERE r = 1",
]

# Relations with the columns `k`, `v` and `t`. `{t}` is the time attribute of the tables.
RELATIONS = {
    "table": "SELECT k, v, {t} AS t FROM a",
    "scalar subquery": "SELECT k, v, {t} AS t FROM a WHERE k = (SELECT k FROM plain ORDER BY v DESC LIMIT 1)",
    "scalar aggregate": "SELECT k, v, {t} AS t FROM a WHERE v > (SELECT AVG(v) FROM b)",
    "correlated aggregate": "SELECT k, v, {t} AS t FROM a WHERE v > (SELECT AVG(v) FROM plain WHERE plain.k = a.k)",
    "selected subquery": "SELECT k, (SELECT MAX(v) FROM plain) AS v, {t} AS t FROM a",
    "IN": "SELECT k, v, {t} AS t FROM a WHERE k IN (SELECT k FROM plain)",
    "NOT IN": "SELECT k, v, {t} AS t FROM a WHERE k NOT IN (SELECT k FROM plain)",
    "EXISTS": "SELECT k, v, {t} AS t FROM a WHERE EXISTS (SELECT 1 FROM b WHERE b.k = a.k)",
    "NOT EXISTS": "SELECT k, v, {t} AS t FROM a WHERE NOT EXISTS (SELECT 1 FROM b WHERE b.k = a.k)",
    "join": "SELECT a.k, plain.v, a.{t} AS t FROM a JOIN plain ON a.k = plain.k",
    "left join": "SELECT a.k, b.v, a.{t} AS t FROM a LEFT JOIN b ON a.k = b.k",
    "padded side": "SELECT a.k, plain.v, a.{t} AS t FROM plain LEFT JOIN a ON a.k = plain.k",
    "interval join": "SELECT a.k, b.v, a.{t} AS t FROM a JOIN b ON a.k = b.k AND a.{t} BETWEEN b.{t} AND b.{t} + INTERVAL '1' MINUTE",
    "temporal join": "SELECT a.k, w.v, a.{t} AS t FROM a JOIN versions FOR SYSTEM_TIME AS OF a.ts w ON a.k = w.k",
    "UNION ALL": "SELECT k, v, {t} AS t FROM a UNION ALL SELECT k, v, {t} FROM b",
    "UNION": "SELECT k, v, {t} AS t FROM a UNION SELECT k, v, {t} FROM b",
    "INTERSECT": "SELECT k, v, {t} AS t FROM a INTERSECT SELECT k, v, {t} FROM b",
    "EXCEPT": "SELECT k, v, {t} AS t FROM a EXCEPT SELECT k, v, {t} FROM b",
    "DISTINCT": "SELECT DISTINCT k, v, {t} AS t FROM a",
    "GROUP BY time": "SELECT k, MAX(v) AS v, {t} AS t FROM a GROUP BY k, {t}",
    "MAX of time": "SELECT k, MAX(v) AS v, MAX({t}) AS t FROM a GROUP BY k",
    "window": "SELECT k, MAX(v) AS v, window_time AS t FROM TABLE(TUMBLE(TABLE a, DESCRIPTOR({t}), INTERVAL '1' SECOND)) "
    "GROUP BY k, window_start, window_end, window_time",
    "Top-N": "SELECT k, v, {t} AS t FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY v) r FROM a) WHERE r <= 3",
    "first row": "SELECT k, v, {t} AS t FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY {t}) r FROM a) WHERE r = 1",
    "last row": "SELECT k, v, {t} AS t FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY {t} DESC) r FROM a) WHERE r = 1",
    "OVER": "SELECT k, SUM(v) OVER (PARTITION BY k ORDER BY {t}) AS v, {t} AS t FROM a",
    "LIMIT": "SELECT k, v, {t} AS t FROM a LIMIT 1000",
    "UNNEST": "SELECT k, e AS v, {t} AS t FROM a CROSS JOIN UNNEST(ARRAY[k, v]) AS u (e)",
}

TUMBLE = "TABLE(TUMBLE(TABLE {r}, DESCRIPTOR(t), INTERVAL '1' MINUTE))"
OPERATORS = {
    "window function": f"SELECT k, window_end FROM {TUMBLE}",
    "window aggregation": f"SELECT k, SUM(v) FROM {TUMBLE} GROUP BY k, window_start, window_end",
    "window Top-N": f"SELECT k FROM (SELECT k, ROW_NUMBER() OVER (PARTITION BY window_start, window_end ORDER BY v) n FROM {TUMBLE}) WHERE n <= 2",
    "GROUP BY TUMBLE": "SELECT k, SUM(v) FROM {r} GROUP BY k, TUMBLE(t, INTERVAL '1' MINUTE)",
    "GROUP BY SESSION": "SELECT k, SUM(v) FROM {r} GROUP BY k, SESSION(t, INTERVAL '1' MINUTE)",
    "OVER": "SELECT k, SUM(v) OVER (PARTITION BY k ORDER BY t ROWS 2 PRECEDING) FROM {r}",
    "first row": "SELECT k, v FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY t) n FROM {r}) WHERE n = 1",
    "last row": "SELECT k, v FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY t DESC) n FROM {r}) WHERE n = 1",
    "interval join": "SELECT r.k, b.v FROM {r} r JOIN b ON r.k = b.k AND r.t BETWEEN b.{t} AND b.{t} + INTERVAL '1' MINUTE",
    "temporal join": "SELECT r.k, w.v FROM {r} r JOIN versions FOR SYSTEM_TIME AS OF r.t w ON r.k = w.k",
    "MATCH_RECOGNIZE": "SELECT * FROM {r} MATCH_RECOGNIZE (PARTITION BY k ORDER BY t MEASURES Y.v AS y PATTERN (X Y) DEFINE Y AS Y.v > X.v)",
    "ORDER BY": "SELECT k, v FROM {r} ORDER BY t",
}


REGULAR_JOINS = ["scalar subquery", "scalar aggregate", "selected subquery", "IN", "NOT IN", "EXISTS", "NOT EXISTS", "join", "left join", "padded side"]
UNSUPPORTED = {
    # Flink treats the maximum of a time attribute as a time attribute, although its updates retract older times.
    ("ts", "MAX of time", "temporal join"),
    *itertools.product(["ts", "pt"], ["MAX of time"], ["GROUP BY TUMBLE", "GROUP BY SESSION"]),
    # Flink drops the rows that a regular join emits after the watermark has passed. These operators cannot update instead.
    *itertools.product(["ts"], REGULAR_JOINS, ["GROUP BY SESSION", "temporal join"]),
    ("ts", "correlated aggregate", "GROUP BY SESSION"),
}


def compositions():
    """The view and the query of each composition, by the names of its time attribute, relation and operator."""
    queries = {}
    for number, (time, relation) in enumerate(itertools.product(["ts", "pt"], RELATIONS)):
        view = f"CREATE VIEW r{number} AS {RELATIONS[relation].format(t=time)}"
        for operator, query in OPERATORS.items():
            queries[time, relation, operator] = (view, "EXPLAIN " + query.format(r=f"r{number}", t=time))
    return queries


def errors_of_flink(queries, directory):
    """Flink's error for each query, or None."""
    views = dict.fromkeys(view for view, _ in queries.values())
    path = f"{directory}/all.sql"
    with open(path, "w") as file:
        file.writelines(f"{statement}\n" for statement in [*SETUP, *views, *(query for _, query in queries.values())])

    options = ["-Xmx1g", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    command = ["java", *options, "-cp", f"{FLINK_HOME}/lib/*", PROGRAMS / "Answers.java", path]
    lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    errors = [None if line == "--" else line for line in lines if line == "--" or line.startswith("refused ")]
    return dict(zip(queries, errors, strict=True))


def our_error(binary, statements):
    done = run_sql(binary, ";\n".join([*SETUP, *statements]))
    return done.stderr if done.returncode else None


@pytest.mark.nightly
@pytest.mark.needs("flink")
def test_queries_that_flink_accepts_are_accepted(binary, directory):
    queries = compositions()
    accepted = [name for name, error in errors_of_flink(queries, directory).items() if error is None]
    assert len(accepted) > len(queries) / 3, "Flink has rejected the setup"

    errors = {name: error for name in accepted if (error := our_error(binary, queries[name]))}
    assert errors.keys() == UNSUPPORTED, errors
