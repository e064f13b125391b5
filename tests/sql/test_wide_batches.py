"""Keyed operators stay within a job's memory limit even if a few batches of their input exceed it."""

import pytest

from harness.local_sql import sql_rows

pytestmark = pytest.mark.nightly

ROWS = 50_000
SOURCE = f"""SET 'state.job.memory-limit' = '16 mb'; SET 'execution.runtime-mode' = 'streaming';
    CREATE TABLE numbers (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '100000000',
        'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '{ROWS}');
    CREATE VIEW wide AS SELECT n, CAST(n AS STRING) || REPEAT('x', 1000) AS note FROM numbers;"""
QUERIES = {
    "aggregation": "SELECT note, MAX(n) AS n FROM wide GROUP BY note",
    "join": "SELECT a.note, b.n FROM wide a JOIN wide b ON a.note = b.note",
    "top_n": "SELECT note, n FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY note ORDER BY n) AS r FROM wide) WHERE r <= 2",
}


@pytest.mark.parametrize("operator", QUERIES)
def test_wide_keys_spill_within_the_job_memory_limit(binary: str, operator: str) -> None:
    [row] = sql_rows(binary, f"{SOURCE} SELECT COUNT(note), SUM(n) FROM ({QUERIES[operator]})", "-p", "1")
    assert row == f"{ROWS},{ROWS * (ROWS + 1) // 2}"
