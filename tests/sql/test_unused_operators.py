"""An operator whose output a job does not read drops no rows, and blocks no change of the query."""

import subprocess
from pathlib import Path

import pytest

from harness.jobs.old_plans import restore_option
from harness.jobs.resumable_jobs import PRINT_SINK, ResumableJob
from harness.releases import PREVIOUS, needs_previous_release

TABLES = f"""{PRINT_SINK}
    CREATE TABLE payments (id INT, card INT, at_ms BIGINT, ts AS TO_TIMESTAMP_LTZ(at_ms, 3), WATERMARK FOR ts AS ts)
      WITH ('connector' = 'filesystem', 'path' = '/proc/self/cwd/in', 'format' = 'csv', 'source.monitor-interval' = '100 ms');
    CREATE TABLE cards (card INT PRIMARY KEY NOT ENFORCED, risk INT, ts TIMESTAMP_LTZ(3), WATERMARK FOR ts AS ts)
      WITH ('connector' = 'filesystem', 'path' = '/proc/self/cwd/cards', 'format' = 'debezium-json', 'source.monitor-interval' = '100 ms');"""
FRAME = "COUNT(*) OVER (PARTITION BY card ORDER BY ts {})"
VIEWS = {
    "OverAggregate": f"SELECT id, card, {FRAME.format('ROWS 2 PRECEDING')} AS feature FROM payments",
    "ROW_NUMBER": "SELECT id, card, ROW_NUMBER() OVER (PARTITION BY card ORDER BY id) AS feature FROM payments",
    "TemporalJoin": "SELECT id, p.card, risk AS feature FROM payments p LEFT JOIN cards FOR SYSTEM_TIME AS OF p.ts c ON p.card = c.card",
    "SESSION": """SELECT id, card, EXTRACT(SECOND FROM window_start) AS feature
        FROM TABLE(SESSION(TABLE payments PARTITION BY card, DESCRIPTOR(ts), INTERVAL '1' MINUTE))""",
}


def script(view, feature="0", verb="INSERT"):
    return f"{TABLES} CREATE VIEW features AS {view}; {verb} INTO sink SELECT id, card, {feature} FROM features"


def pay(job, payment, at_ms):
    (job.directory / "next").write_text(f"{payment},1,{at_ms}\n")
    (job.directory / "next").rename(job.directory / "in" / str(payment))


def prints(job, text, payments, *options):
    return job.run_to_rows(text, [(payment, 1, 0) for payment in payments], *options)


@pytest.fixture
def job(binary, directory):
    for table in "in", "cards":
        Path(directory, table).mkdir()
    return ResumableJob(binary, Path(directory))


@pytest.mark.parametrize("operator", VIEWS)
def test_operator_is_planned_only_if_its_column_is_read(job, operator):
    def plan(feature):
        command = [job.binary, "sql", "--quiet", "-e", script(VIEWS[operator], feature, "EXPLAIN INSERT")]
        done = subprocess.run(command, cwd=job.directory, capture_output=True, text=True, timeout=60, check=True)
        return done.stdout.partition("== Optimized")[2]

    assert operator in plan("feature")
    assert "payments" in plan("0") and operator not in plan("0") and "OverAggregate" not in plan("0")


@pytest.mark.parametrize("start", [[], [restore_option(5)]], ids=["new", "version-5"])
def test_unused_window_drops_no_late_row_and_can_be_changed(job, start):
    pay(job, 1, 5000)
    assert prints(job, script(VIEWS["OverAggregate"]), [1], *start), job.log.read_text()

    pay(job, 2, 1000)
    changed = f"SELECT id, card, {FRAME.format('RANGE UNBOUNDED PRECEDING')} AS feature FROM payments"
    assert prints(job, script(changed), [1, 2]), job.log.read_text()


@needs_previous_release
def test_rows_that_wait_in_an_unused_window_of_the_previous_release_are_emitted(job):
    text = script(VIEWS["OverAggregate"]).replace("FOR ts AS ts", "FOR ts AS ts - INTERVAL '1' HOUR")
    pay(job, 1, 0)
    pay(job, 2, 7_200_000)
    binary, job.binary = job.binary, PREVIOUS
    assert prints(job, text, [1]), job.log.read_text()

    job.binary = binary
    assert prints(job, text, [1, 2]), job.log.read_text()
    pay(job, 3, 7_200_001)
    assert prints(job, text, [1, 2, 3], "--set", "table.plan.version=6"), job.log.read_text()
