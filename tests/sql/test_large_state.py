"""The costs of checkpoints, restores and rescales follow the changes, and not the size of the state."""

import contextlib
import os
import random
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from harness.jobs.large_state import QUERIES, TEXT_BYTES, Workload, file_sizes, run, text_of
from harness.servers import memory_store


def start(binary, workload, parallelism, *options, memory="2m"):
    checkpoints = workload.directory / "checkpoints"
    script = workload.write_script({
        "execution.checkpointing.dir": str(checkpoints),
        "execution.checkpointing.interval": "100 ms",
        "taskmanager.memory.managed.size": memory,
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


def open_inodes(job):
    inodes = set()
    for descriptor in Path(f"/proc/{job.process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            inodes.add(descriptor.stat().st_ino)
    return inodes


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has staged files")
@pytest.mark.parametrize("query", [query if query == "join" else pytest.param(query, marks=pytest.mark.nightly) for query in QUERIES])
def test_state_in_memory_is_written_once_and_survives_the_loss_of_its_files(binary, tmp_path, query):
    key_count = 10_000
    workload = Workload(tmp_path, query)
    with start(binary, workload, 1, memory="256m") as job:

        def large_files():
            return [name for name in job.stored_files() if name.endswith(".run")]

        def are_all_open():
            with contextlib.suppress(FileNotFoundError):
                return (inodes := {os.stat(name).st_ino for name in large_files()}) and inodes <= open_inodes(job)

        fill(workload, job, key_count)
        for lose in [lambda name: os.truncate(name, 1000), os.unlink]:
            assert any(job.await_checkpoint() or are_all_open() for _ in range(10)), "the job's files are those of its checkpoint"
            for name in large_files():
                with contextlib.suppress(FileNotFoundError):
                    lose(name)
            job.await_checkpoint()

    workload.probe(range(key_count - 20))
    with start(binary, workload, 2, "--from-checkpoint", tmp_path / "checkpoints") as job:
        assert job.await_texts(range(key_count - 20))


def summary_by_group(source, *aggregates):
    return f"SELECT g, CONCAT_WS('_', {', '.join(f'CAST({call} AS STRING)' for call in aggregates)}) FROM {source} GROUP BY g"


def distinct_summary(keys, _probe_count):
    return len(keys), sum(key % 5 == 0 for key in keys), len({key // 7 for key in keys}), min(keys), max(map(text_of, keys))


def join_summary(keys, probe_count):
    return probe_count * len(keys), probe_count * sum(keys), probe_count * len(keys) * TEXT_BYTES


GROUP_COUNT = 3
DISTINCT = summary_by_group(f"(SELECT *, MOD(k, {GROUP_COUNT}) AS g FROM texts)",
                            "COUNT(DISTINCT v)", "COUNT(DISTINCT v) FILTER (WHERE MOD(k, 5) = 0)", "COUNT(DISTINCT k / 7)", "MIN(k)", "MAX(v)")
# The texts are used after the join, so that it stores them.
JOIN = summary_by_group(f"(SELECT t.*, p.k AS g FROM texts t JOIN probes p ON MOD(t.k, {GROUP_COUNT}) = p.k)",
                        "COUNT(*)", "SUM(k)", "SUM(CHAR_LENGTH(v || CAST(g AS STRING)) - 1)")


@pytest.mark.parametrize(("query", "summarize", "ttl"), [
    pytest.param(DISTINCT, distinct_summary, "1d", id="expiring distinct values", marks=pytest.mark.nightly),
    pytest.param(DISTINCT, distinct_summary, "0", id="distinct values", marks=pytest.mark.nightly),
    pytest.param(JOIN, join_summary, "0", id="join", marks=pytest.mark.nightly),
    pytest.param(JOIN.replace("texts", "inserts"), join_summary, "0", id="insert-only join", marks=pytest.mark.nightly),
])
def test_wide_keys_are_restored_and_changed_without_rewriting_their_entries(binary, tmp_path, query, summarize, ttl):
    key_count = 60_000
    workload = Workload(tmp_path, query)
    live = set(range(key_count))
    options = [f"--set=table.exec.state.ttl={ttl}"]

    def await_results(job, probe_count=1):
        groups = {group: [key for key in live if key % GROUP_COUNT == group] for group in range(GROUP_COUNT)}
        expected = {group: "_".join(map(str, summarize(keys, probe_count))) for group, keys in groups.items()}
        job.wait_until(lambda: job.results == expected)
        job.await_checkpoint()

    def change(new_keys, deleted_keys):
        workload.insert(new_keys)
        live.update(new_keys)
        if "texts" in query:
            workload.delete(deleted_keys)
            live.difference_update(deleted_keys)

    workload.probe(range(GROUP_COUNT))
    workload.insert(range(key_count))
    with start(binary, workload, 2, *options) as job:
        await_results(job)

    options += ["--from-checkpoint", tmp_path / "checkpoints"]
    new_fractions = []
    for number, parallelism in enumerate([3, 1, 2], start=1):
        earlier = job.stored_files()
        change(range(number * key_count, number * key_count + 30), random.Random(number).sample(sorted(live), 30))
        with start(binary, workload, parallelism, *options) as job:
            await_results(job)
            new_fractions.append(new_bytes(job, earlier) / sum(job.stored_files().values()))
    # A restore may finish a merge that the kill has interrupted.
    assert min(new_fractions) < 0.2, new_fractions

    # The next minimums are spilled, and a probe reads all rows of its key.
    change([], sorted(live)[:10_000])
    workload.probe(range(GROUP_COUNT))
    with start(binary, workload, 2, *options) as job:
        await_results(job, probe_count=2)


@pytest.mark.nightly
def test_idle_job_frees_the_storage_of_deleted_keys(binary, tmp_path):
    key_count = 60_000
    workload = Workload(tmp_path, "join")
    with start(binary, workload, 2) as job:
        fill(workload, job, key_count)
        workload.delete(range(key_count // 5, key_count))
        job.wait_until(lambda: sum(job.stored_files().values()) < 2 * key_count // 5 * (TEXT_BYTES + 25))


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
