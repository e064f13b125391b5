"""Short forms of queries, element accesses, sampling, and subqueries in clauses that the random queries do not cover."""

import pytest

from harness.jobs.runner import SqlRunner

TABLES = """
SET 'execution.runtime-mode' = 'batch';
CREATE VIEW t (k, n) AS VALUES (1, 10), (1, 20), (2, 30), (3, CAST(NULL AS INT));
CREATE VIEW u (k) AS VALUES 1, 2, 2;
CREATE VIEW nested AS SELECT k, ARRAY[CAST(ROW(n, k) AS ROW<_n INT, `a b` INT>)] AS items, MAP['k', k] AS tags FROM t WHERE n = 30;
CREATE VIEW cars (make, model, ts, sold) AS VALUES ('a', 'b', TIMESTAMP '2020-01-01 00:07:01', TIMESTAMP '2021-01-01 00:00:00');
CREATE TABLE numbers (n INT) WITH ('connector' = 'datagen', 'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '2000');
"""

RESULTS = [
    ("VALUES -1, (1 + 2) * 2, (7), CAST('4' AS INT)", ["-1", "6", "7", "4"]),
    ("SELECT * FROM (VALUES 1 UNION ALL VALUES 2, 3 ORDER BY 1 LIMIT 2)", ["1", "2"]),
    ("SELECT values - 1, (values + 1) AS table FROM (SELECT 5 AS values)", ["4,6"]),
    ("TABLE u EXCEPT ALL (TABLE default_database.u LIMIT 0)", ["1", "2", "2"]),
    ("SELECT n FROM (TABLE t) AS x WHERE x.k IN (TABLE u) AND n > 10", ["20", "30"]),
    ("SELECT x.items[1]._n, x.items[1].`a b`, items[1]['_n'], items[1][2], x.tags['k'] FROM nested x", ["30,2,30,2,2"]),
    ("SELECT items[1]._n AS _n FROM nested GROUP BY items[1] ORDER BY items[1]._n", ["30"]),
    ("SELECT (SELECT MAX(n) FROM t WHERE t.k = x.tags['k']) FROM nested x", ["30"]),
    ("SELECT CARDINALITY(ARRAY_AGG(n IGNORE NULLS)), CARDINALITY(ARRAY_AGG(n RESPECT NULLS)) FROM t", ["3,4"]),
    ("SELECT /*+ STATE_TTL(t = '1d', `u` = '2d') */ COUNT(*) FROM t JOIN u ON t.k = u.k", ["4"]),
    ("SELECT COUNT(*) BETWEEN 400 AND 600 FROM numbers TABLESAMPLE BERNOULLI (25) REPEATABLE (7)", ["true"]),
    ("SELECT COUNT(*) FROM (TABLE t) AS x TABLESAMPLE SYSTEM (0)", ["0"]),
    ("SELECT k IN (TABLE u), COUNT(*) FROM t GROUP BY k IN (TABLE u)", ["true,3", "false,1"]),
    ("SELECT k FROM t ORDER BY (SELECT COUNT(*) FROM u WHERE u.k = t.k) DESC LIMIT 1", ["2"]),
    ("SELECT k FROM t WHERE ROW(k, n) IN (SELECT k, 30 FROM u)", ["2"]),
    ("SELECT l.* FROM t, LATERAL (SELECT 7 FROM u WHERE u.k = t.k) AS l WHERE n = 10", ["7"]),
    ("SELECT k FROM t WHERE EXISTS (WITH w AS (SELECT * FROM u WHERE u.k > t.k) SELECT 1 FROM u WHERE u.k IN (TABLE w))", ["1", "1"]),
    ("SELECT k FROM t GROUP BY k HAVING EXISTS (SELECT 1 FROM u WHERE u.k = t.k AND u.k * 15 = SUM(t.n))", ["2"]),
    ("SELECT (SELECT MAX(t.n) + COUNT(u.k) FROM u), (SELECT MAX(t.k) FROM u AS t) FROM t", ["33,2"]),
    ("SELECT k0, n FROM (SELECT * FROM t, u WHERE t.k < u.k AND n = 10)", ["2,10", "2,10"]),
    ("SELECT k, n FROM t NATURAL JOIN UNNEST(ARRAY[n, 20]) AS e (n) WHERE k = 1", ["1,10", "1,20", "1,20"]),
    ("SELECT k FROM t JOIN LATERAL (SELECT k FROM u WHERE u.k * 15 = t.n) AS l USING (k)", ["2", "2"]),
    ("SELECT r.city, (SELECT COUNT(*) FROM u WHERE k = city) FROM (SELECT CAST(ROW(ROW(2)) AS ROW<home ROW<city INT>>) AS r)", ["2,2"]),
    ("SELECT TRY_CAST('10' AS DECIMAL(2, 1)) IS NULL, CAST('9.94' AS DECIMAL(2, 1))", ["true,9.9"]),
    ("SELECT make, model FROM cars sample", ["a,b"]),
    ("SELECT MINUTE(TUMBLE_START(ts, INTERVAL '60' SECOND)) FROM cars c GROUP BY TUMBLE(c.ts, INTERVAL '1' MINUTE)", ["7"]),
    ("SELECT MINUTE(HOP_END(c.`ts`, INTERVAL '1' MINUTE, INTERVAL '120' SECOND)) FROM cars c GROUP BY HOP(ts, INTERVAL '1' MINUTE, INTERVAL '2' MINUTE)",
     ["8", "9"]),
    ("SELECT COUNT(*) FROM cars GROUP BY SESSION(ts, INTERVAL '1' HOUR) HAVING HOUR(SESSION_END((cars.ts), INTERVAL '60' MINUTE)) = 1", ["1"]),
    # The domain must have the values of the same random rows.
    ("SELECT MIN((SELECT COUNT(*) FROM u WHERE u.k > r.x)) FROM (SELECT RAND() AS x FROM numbers LIMIT 50) AS r", ["3"]),
]

ERRORS = [
    ("SELECT TUMBLE_START(sold, INTERVAL '1' DAY) FROM cars GROUP BY TUMBLE(ts, INTERVAL '1' DAY)", "needs TUMBLE(sold"),
    ("SELECT TUMBLE_START(b.ts, INTERVAL '1' DAY) FROM cars a, cars b GROUP BY TUMBLE(a.ts, INTERVAL '1' DAY)", "needs TUMBLE(b.ts"),
    ("SELECT TUMBLE_START(ts, INTERVAL '2' DAY) FROM cars GROUP BY TUMBLE(ts, INTERVAL '1' DAY)", "needs TUMBLE(ts"),
    ("SELECT items[1]['m'] FROM nested", "Unknown field 'm'"),
    ("SELECT items[1]._n,\n  items[1]._n + nope FROM nested", "9:17: Column 'nope' not found"),
    ("SELECT * FROM t TABLESAMPLE BERNOULLI (101)", "between 0 and 100"),
    ("RESET 'execution.runtime-mode'; SELECT * FROM (SELECT COUNT(*) FROM t) AS x TABLESAMPLE BERNOULLI (5)", "insert-only input"),
    ("SELECT (SELECT SUM(n) FROM u) FROM t", "only columns of an enclosing query"),
    ("SELECT * FROM t FULL JOIN u ON t.k IN (TABLE u)", "ON condition of a FULL JOIN"),
    ("SELECT k FROM t GROUP BY k HAVING n IN (TABLE u)", "'n' is not being grouped"),
    ("SELECT CAST(CAST(n AS STRING) AS DECIMAL(2, 1)) FROM t", "is not a DECIMAL(2, 1)"),
]


@pytest.mark.parametrize(("query", "expected"), RESULTS)
def test_rows(binary: str, query: str, expected: list[str]) -> None:
    SqlRunner(binary, TABLES).rows(query, expected)


@pytest.mark.parametrize(("query", "message"), ERRORS)
def test_errors(binary: str, query: str, message: str) -> None:
    SqlRunner(binary, TABLES).fails(query, message)


def test_the_time_of_a_processing_time_window_is_one_key(binary: str) -> None:
    script = """
    CREATE TABLE ticks (n INT, p AS PROCTIME()) WITH ('connector' = 'datagen');
    EXPLAIN SELECT COUNT(*) FROM TABLE(TUMBLE(TABLE ticks, DESCRIPTOR(p), INTERVAL '1' HOUR)) GROUP BY window_start, window_end, window_time
    """
    plan = SqlRunner(binary).succeeds(script).stdout.partition("== Optimized Execution Plan ==")[2]
    assert "WindowAggregate(" in plan and "groupBy" not in plan, plan
