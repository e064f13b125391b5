"""The costs of checkpoints, restores and rescales follow the changes, and not the size of the state."""

import time
from functools import partial
from pathlib import Path

import pytest

from harness import memory_store
from harness.large_state import QUERIES, TEXT_BYTES, Workload, file_sizes, run


def start(binary, workload, parallelism, *options):
    checkpoints = workload.directory / "checkpoints"
    script = workload.write_script({
        "execution.checkpointing.dir": str(checkpoints),
        "execution.checkpointing.interval": "100 ms",
        "taskmanager.memory.managed.size": "2m",
    })
    return run([binary, "sql", "-f", script, "-p", str(parallelism), *options], workload.directory, partial(file_sizes, checkpoints))


def fill(workload, job, key_count):
    last_keys = range(key_count - 20, key_count)
    workload.insert(range(key_count))
    workload.probe(last_keys)
    assert job.await_texts(last_keys)
    job.await_checkpoint()


def new_bytes(job, earlier):
    return sum(size for name, size in job.stored_files().items() if name not in earlier)


def io_counter(job, name):
    counters = dict(line.split(": ") for line in Path(f"/proc/{job.process.pid}/io").read_text().splitlines())
    return int(counters[name])


@pytest.mark.parametrize("query", [query if query == "join" else pytest.param(query, marks=pytest.mark.nightly) for query in QUERIES])
def test_rescale_after_a_kill_serves_the_stored_rows_without_rewriting_them(binary, tmp_path, query):
    key_count = 50_000
    workload = Workload(tmp_path, query)
    with start(binary, workload, 2) as job:
        fill(workload, job, key_count)
        workload.delete([*range(0, 1000, 2), *range(key_count - 20, key_count)])
        job.wait_until(lambda: not job.results)
        job.await_checkpoint()

    workload.probe(range(1000))
    with start(binary, workload, 3, "--from-checkpoint", tmp_path / "checkpoints") as job:
        assert job.await_texts(range(1, 1000, 2))
        # Each subtask downloads the files that it shares, and may finish a merge that the kill has interrupted.
        assert io_counter(job, "wchar") < 4 * sum(job.stored_files().values())
        job.await_checkpoint()
        assert sorted(job.results) == list(range(1, 1000, 2))


@pytest.mark.nightly
def test_steady_deletes_never_rewrite_the_state(binary, tmp_path):
    key_count = 300_000
    workload = Workload(tmp_path, "aggregation")
    with start(binary, workload, 1) as job:
        fill(workload, job, key_count)
        written = []
        for first in range(0, 18_000, 600):
            earlier = job.stored_files()
            workload.delete(range(first, first + 600))
            job.await_checkpoint()
            written.append(new_bytes(job, earlier))

    # The first rounds may include the merges of the initial load.
    assert max(written[15:]) < key_count * TEXT_BYTES / 2, written


@pytest.mark.nightly
def test_checkpoints_complete_although_uploading_all_state_exceeds_their_timeout(binary, tmp_path):
    bytes_per_s, timeout_s, keys_per_round = 500_000, 10, 5_000
    bucket = memory_store.Bucket()
    workload = Workload(tmp_path, "aggregation")
    script = workload.write_script({
        "execution.checkpointing.dir": "s3://bucket/checkpoints",
        "execution.checkpointing.interval": "200 ms",
        "execution.checkpointing.timeout": f"{timeout_s} s",
    })

    def stored_files():
        return {name: len(content) for name, content in bucket.objects.copy().items()}

    with (
        memory_store.serve(bucket.respond, lambda request: time.sleep(len(request.body) / bytes_per_s)) as options,
        run([binary, "sql", "-f", script, *options], tmp_path, stored_files) as job,
    ):
        for first in range(0, 3 * bytes_per_s * timeout_s // TEXT_BYTES, keys_per_round):
            workload.insert(range(first, first + keys_per_round))
            workload.probe([first])
            assert job.await_texts([first])
            job.await_checkpoint()
