"""Keyed operators stay within a job's memory limit even if a few batches of their input exceed it."""

import pytest

from harness.jobs.local_sql import sql_rows

pytestmark = pytest.mark.nightly

ROWS = 50_000
SOURCE = f"""SET 'state.job.memory-limit' = '16 mb'; SET 'execution.runtime-mode' = 'streaming';
    CREATE TABLE numbers (n INT, t AS TO_TIMESTAMP_LTZ(n, 3), WATERMARK FOR t AS t)
    WITH ('connector' = 'datagen', 'rows-per-second' = '100000000',
        'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '{ROWS}');
    CREATE VIEW wide AS SELECT n, t, CAST(n AS STRING) || REPEAT('x', 2000) AS note FROM numbers;"""
QUERIES = {
    "aggregation": "SELECT note, MAX(n) AS n FROM wide GROUP BY note",
    "join": "SELECT a.note, b.n FROM wide a JOIN wide b ON a.note = b.note",
    "top_n": "SELECT note, n FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY note ORDER BY n) AS r FROM wide) WHERE r <= 2",
    "window": "SELECT note, MAX(n) AS n FROM TABLE(TUMBLE(TABLE wide, DESCRIPTOR(t), INTERVAL '1' HOUR)) GROUP BY window_start, window_end, note",
}


@pytest.mark.parametrize("limit_mib", [16, 20, 32, 64])
@pytest.mark.parametrize("operator", QUERIES)
def test_wide_keys_spill_within_the_job_memory_limit(binary: str, operator: str, limit_mib: int) -> None:
    """The limits fall on different points between two doublings of a buffer."""
    limit = f"SET 'state.job.memory-limit' = '{limit_mib} mb';"
    [row] = sql_rows(binary, f"{SOURCE} {limit} SELECT COUNT(note), SUM(n) FROM ({QUERIES[operator]})", "-p", "1")
    assert row == f"{ROWS},{ROWS * (ROWS + 1) // 2}"


def test_narrow_rows_reload_wide_state_within_the_job_memory_limit(binary: str) -> None:
    keys = 16_000
    groups = f"SELECT MAX(CASE WHEN n <= {keys} THEN REPEAT(note, 3) END) AS note, COUNT(*) AS n FROM wide GROUP BY MOD(n, {keys})"
    assert sql_rows(binary, f"{SOURCE} SELECT COUNT(note), SUM(n) FROM ({groups})", "-p", "1") == [f"{keys},{ROWS}"]
