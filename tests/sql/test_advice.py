"""Errors and warnings for common mistakes propose a remedy, and the remedy works."""

import re
import subprocess

import pytest

from harness.jobs.local_sql import run_sql
from harness.paths import ROOT

DATA = "city,x,y,s,ts\nOslo,1,0.5,a,2025-01-05 10:00:00\nOslo,2,1.5,b,2025-01-05 10:01:00\n"
DECLARED = "CREATE TABLE declared (x INT) WITH ('connector' = 'datagen', 'number-of-rows' = '1');"


@pytest.fixture
def run(binary, tmp_path):
    (tmp_path / "data.csv").write_text(DATA)

    def run(*arguments, code=0):
        done = subprocess.run([binary, *arguments], cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stderr
        return done

    return run


@pytest.fixture
def sql(run):
    return lambda text, code=0: run("sql", "--quiet", "--format", "csv", "--table", "t=data.csv", "-e", text, code=code)


def test_every_proposed_function_is_valid_and_no_foreign_one_is_built_in(sql):
    source = (ROOT / "crates/sql-expr/src/expr/equivalents.rs").read_text()
    rows = re.findall(r'^    \(&\[(.*?)\], "(.*?)", "', source, re.MULTILINE)
    assert len(rows) > 40
    assert not {name for names, _ in rows for name in re.findall(r"\w+", names)} & set(sql("SHOW FUNCTIONS").stdout.upper().split())
    view = "CREATE VIEW v AS SELECT x, s, ts, ts AS earlier, ts AS later, ARRAY[s] AS items FROM t;"
    sql(view + "".join(f"CREATE VIEW v{index} AS SELECT {replacement} FROM v;" for index, (_, replacement) in enumerate(rows)))


@pytest.mark.parametrize(
    ("statement", "advice"),
    [
        ("SELECT length(s) FROM t", "use CHAR_LENGTH(s)"),
        ("SELECT DATEDIFF(day, ts, ts) FROM t", "use TIMESTAMPDIFF(DAY"),
        ("SELECT city, STRING_AGG(s, ',' ORDER BY s) FROM t GROUP BY city", "use LISTAGG"),
        ("SELECT MEDIAN(x) OVER (PARTITION BY city) FROM t", "use PERCENTILE"),
        ("SELECT PERCENTILE_CONT(0.5) WITHIN GROUP (ORDER BY x) FROM t", "use PERCENTILE"),
        ("SELECT COALESE(x, 0) FROM t", "did you mean COALESCE?"),
        ("SELECT UPPER(city), x, COUNT(*) FROM t GROUP BY 1, x", "not a column position: write GROUP BY UPPER(city), x"),
        ("SELECT * FROM t GROUP BY 1", "not a column position: list the expressions"),
        ("SELECT UPPER(city) AS name FROM t GROUP BY name", "GROUP BY cannot use an alias of the select list: repeat its expression, UPPER(city)"),
        ("SELECT city, COUNT(*) AS n FROM t GROUP BY city HAVING n > 1", "HAVING cannot use an alias of the select list: repeat its expression, COUNT(*)"),
        ("SELECT x + 1 AS z FROM t WHERE z > 1", "WHERE cannot use an alias"),
        ("SELECT s ->> 'a' FROM t", "use JSON_VALUE"),
        ("SELECT s ~ 'a' FROM t", "use REGEXP"),
        ("SELECT x ^ 2 FROM t", "use POWER"),
        ("SELECT * FROM data", "quote its path: 'data.csv'"),
        (f"{DECLARED} SELECT * FROM declard", "did you mean `declared`?"),
        ("CREATE MATERIALIZED VIEW v AS SELECT 1", "MATERIALIZED TABLE"),
    ],
)
def test_an_error_proposes_flinks_form(sql, statement, advice):
    assert advice in sql(statement, code=2).stderr.splitlines()[0]


def test_the_command_line_proposes_options_and_keys(run):
    assert "streamkeeper sql -f job.sql" in run("sql", "job.sql", code=2).stderr
    assert "streamkeeper sql -f job.sql" in run("job.sql", code=2).stderr
    assert "streamkeeper run -f job.sql" in run("run", "job.sql", code=2).stderr
    assert "use -e" in run("sql", "SELECT 1.5", code=2).stderr
    assert "FROM 'data.csv'" in run("sql", "data.csv", code=2).stderr
    warnings = run("sql", "--set", "paralelism.default=2", "-e", "SET 'table.local-timezone' = 'UTC'; SET 'my.own.key' = '1'").stderr
    assert re.findall(r"did you mean '(.*)'", warnings) == ["parallelism.default", "table.local-time-zone"]


@pytest.mark.parametrize("dialect", ["default", "postgres"])
def test_ties_in_a_plain_file_have_the_standard_rank(run, dialect):
    query = "SELECT x, RANK() OVER (ORDER BY city) AS r, DENSE_RANK() OVER (ORDER BY city) AS d FROM 'data.csv'"
    rows = run("sql", "--quiet", "--format", "csv", "--set", f"table.sql-dialect={dialect}", "-e", query).stdout.splitlines()
    assert sorted(rows) == ["1,1,1", "2,1,1", "x,r,d"]


@pytest.mark.parametrize("key", ["state.backend", "state.backend.type"])
def test_the_hashmap_backend_warns_that_it_turns_spilling_off(binary: str, key: str) -> None:
    assert "turns spilling off" in run_sql(binary, f"SET '{key}' = 'hashmap'").stderr
    assert "turns spilling off" in run_sql(binary, "SELECT 1", "--set", f"{key}=hashmap").stderr
