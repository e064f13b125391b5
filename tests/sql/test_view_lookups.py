"""Processing-time temporal joins with a view: the result is that of a regular join with the view's final rows."""

import random
import subprocess
import time
from pathlib import Path

import pytest

from harness.jobs.runner import SqlRunner, with_clause

VIEWS = [
    "SELECT k, SUM(n) AS n FROM facts GROUP BY k",
    "SELECT k, COUNT(*) AS n FROM facts GROUP BY k HAVING COUNT(*) < 4",
    "SELECT k, n FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY n DESC) AS r FROM facts) WHERE r = 1",
    "SELECT k, n FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY ts DESC) AS r FROM facts) WHERE r = 1",
]
JOIN = "SELECT e.n, v.n FROM events AS e {kind} JOIN v {time} ON e.k = v.k {more}"
AS_OF = "FOR SYSTEM_TIME AS OF e.p"


def tables(directory: Path, rates: tuple[int | None, int | None] = (None, None)) -> str:
    choose, script = random.Random(1), ""
    for name, rate in zip(["events", "facts"], rates, strict=True):
        (directory / name).write_text("".join(f"{choose.choice(['', *range(40)])},{n}\n" for n in range(120)))
        options = {"connector": "filesystem", "path": directory / name, "format": "csv", "csv.null-literal": ""}
        script += f"""CREATE TABLE {name} (k INT, n INT, p AS PROCTIME(), ts AS TO_TIMESTAMP_LTZ(n, 0), WATERMARK FOR ts AS ts)
        {with_clause(options, source__max_rows_per_second=rate)};"""
    return script


@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize(("kind", "more"), [("", ""), ("LEFT", "AND v.n < e.n")])
def test_rows_are_those_of_a_regular_join(binary: str, tmp_path: Path, view: str, kind: str, more: str) -> None:
    sql = SqlRunner(binary, f"{tables(tmp_path)} CREATE VIEW v AS {view};")
    expected = sql.succeeds(JOIN.format(kind=kind, time="", more=more)).stdout.splitlines()[1:]
    assert len(expected) > 20
    for options in (["-p", "3"], ["--set", "execution.runtime-mode=batch"]):
        sql.rows(JOIN.format(kind=kind, time=AS_OF, more=more), expected, *options)


def test_event_time_survives_a_slow_view(binary: str, tmp_path: Path) -> None:
    sql = SqlRunner(binary, f"{tables(tmp_path, (None, 400))} CREATE VIEW v AS {VIEWS[0]};")
    query = f"SELECT COUNT(*) FROM events AS e LEFT JOIN v {AS_OF} ON e.k = v.k GROUP BY TUMBLE(e.ts, INTERVAL '1' MINUTE)"
    sql.rows(query, ["60", "60"])


@pytest.mark.parametrize("rates", [(60, None), (None, 60)])
def test_restore_before_and_after_the_view_has_ended(binary: str, tmp_path: Path, rates: tuple[int | None, int | None]) -> None:
    view, checkpoints = f"CREATE VIEW v AS {VIEWS[0]};", tmp_path / "checkpoints"
    expected = SqlRunner(binary, tables(tmp_path) + view).succeeds(JOIN.format(kind="", time="", more="")).stdout.splitlines()[1:]
    script = tmp_path / "job.sql"
    script.write_text(f"""{tables(tmp_path, rates)} {view}
    SET 'execution.checkpointing.dir' = '{checkpoints}'; SET 'execution.checkpointing.interval' = '100 ms';
    CREATE TABLE o (a INT, b INT) {with_clause({"connector": "filesystem", "path": tmp_path / "o", "format": "csv"})};
    INSERT INTO o {JOIN.format(kind="", time=AS_OF, more="")}""")
    command = [binary, "sql", "--quiet", "-f", str(script)]
    with subprocess.Popen(command) as first:
        while first.poll() is None and not list(checkpoints.glob("*/_latest")):
            time.sleep(0.02)
        time.sleep(0.3)
        first.kill()
    subprocess.run([*command, "-p", "2", "--from-checkpoint", str(checkpoints)], check=True, timeout=120)
    assert sorted(line for path in (tmp_path / "o").glob("part-*") for line in path.read_text().splitlines()) == sorted(expected)


def test_an_unbounded_left_input_is_joined_as_it_arrives(binary: str, tmp_path: Path) -> None:
    SqlRunner(binary, tables(tmp_path)).rows(f"""
    CREATE TABLE e (k INT, p AS PROCTIME()) WITH ('connector' = 'datagen', 'fields.k.min' = '1', 'fields.k.max' = '1');
    CREATE VIEW v AS SELECT MOD(n, 2) AS k, MAX(n) AS n FROM facts GROUP BY MOD(n, 2);
    SELECT v.n FROM e JOIN v {AS_OF} ON e.k = v.k LIMIT 2""", ["119", "119"])


@pytest.mark.parametrize(("view", "message"), [
    ("SELECT k, COUNT(*) AS n FROM endless GROUP BY k", "view of unbounded input"),
    ("SELECT k, n FROM facts UNION ALL SELECT k, n FROM facts", "no primary key"),
    ("SELECT k, n FROM facts GROUP BY k, n", "'n' is missing"),
])
def test_rejected_views(binary: str, tmp_path: Path, view: str, message: str) -> None:
    script = f"{tables(tmp_path)} CREATE TABLE endless (k INT) WITH ('connector' = 'datagen'); CREATE VIEW v AS {view};"
    SqlRunner(binary, script).fails(JOIN.format(kind="", time=AS_OF, more=""), message)
