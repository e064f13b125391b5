"""State that is large enough to be written, rehashed and compacted in steps survives a kill.

Each round has one row for every key. The job prints the sum of a round's ids, which it derives from its state.
"""

import itertools
import re
from functools import partial

import pytest

from harness.jobs.large_state import Workload, file_sizes, run

QUERIES = {
    "aggregation": "SELECT COUNT(*) - 1 AS turn, MAX(id) AS id FROM keyed GROUP BY k",
    "top-n": "SELECT turn, id FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY id DESC) AS n FROM keyed) WHERE n = 1",
    "window": "SELECT MAX(turn) AS turn, SUM(id) AS id FROM keyed GROUP BY k, TUMBLE(ts, INTERVAL '1' SECOND)",
}
SCRIPT = """
SET 'execution.checkpointing.dir' = '{directory}/checkpoints';
SET 'execution.checkpointing.interval' = '3 s';
SET 'taskmanager.memory.managed.size' = '{memory}';
SET 'restart-strategy.type' = 'none';
CREATE TABLE ids (id BIGINT, ts AS TO_TIMESTAMP_LTZ(id / {keys}, 0), WATERMARK FOR ts AS ts)
  WITH ('connector' = 'filesystem', 'path' = 'file://{directory}/inserts', 'format' = 'csv', 'source.monitor-interval' = '100 ms');
CREATE VIEW keyed AS SELECT 'a key of some length: ' || CAST(MOD(id, {keys}) AS STRING) AS k, id / {keys} AS turn, id, ts FROM ids;
CREATE TABLE results (turn BIGINT, total BIGINT) WITH ('connector' = 'print');
INSERT INTO results SELECT SUM(turn) / {keys}, SUM(id) FROM ({query})
  GROUP BY {grouping} HAVING COUNT(*) = {keys} AND MOD(SUM(turn), {keys}) = 0;
"""
# Two steps of the smallest keys.
MAX_COPIED_KEYS = 2 << 16
MAX_ROUNDS = 8


def has_prepared_barrier(log):
    """Whether a barrier has copied few keys after its preparation."""
    after_preparations = log.read_text().split("preparing a checkpoint")[1:]
    barriers = [re.search(r"a barrier copies (\d+) of \d{6,} keys", text) for text in after_preparations]
    return any(barrier and int(barrier[1]) < MAX_COPIED_KEYS for barrier in barriers)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("query", "keys", "memory"),
    [("aggregation", 900_000, "4g"), ("window", 500_000, "4g"), ("top-n", 1_400_000, "400m")],
)
def test_hot_keys_are_written_before_the_barrier_and_survive_a_kill(binary, tmp_path, monkeypatch, query, keys, memory):
    monkeypatch.setenv("STREAMKEEPER_LOG", "warn,streamkeeper_dataflow::job::master=debug,streamkeeper_sql_operators::keyed=debug")
    workload = Workload(tmp_path, query)
    script = tmp_path / "job.sql"
    grouping = "turn" if query == "window" else "()"
    script.write_text(SCRIPT.format(directory=tmp_path, memory=memory, keys=keys, query=QUERIES[query], grouping=grouping))
    command = [binary, "sql", "-f", script, "-p", "1"]
    stored_files = partial(file_sizes, tmp_path / "checkpoints")
    turns = itertools.count()

    def play_round(job):
        turn = next(turns)
        assert turn < MAX_ROUNDS
        workload.add_file("inserts", map(str, range(turn * keys, (turn + 1) * keys)))

        # A window ends with the first row of the next round.
        complete = turn - 1 if query == "window" else turn
        if complete >= 0:
            job.wait_until(lambda: complete in job.results)
            assert int(job.results[complete]) == sum(range(complete * keys, (complete + 1) * keys))

    with run(command, tmp_path, stored_files) as job:
        play_round(job)
        play_round(job)
        while memory == "4g" and not has_prepared_barrier(job.log):
            play_round(job)
            # An optimized build could play all rounds between two barriers.
            job.await_checkpoint()
        job.await_checkpoint()
        assert ("state exceeds the memory limit" in job.log.read_text()) == (memory != "4g")

    with run([*command, "--from-checkpoint", tmp_path / "checkpoints"], tmp_path, stored_files) as job:
        play_round(job)
