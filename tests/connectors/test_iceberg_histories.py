"""Other engines read the right rows at every snapshot of an upsert table. Even seeds start in format version 2, and odd ones in 3."""

import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.iceberg import stop
from harness.iceberg_history import History
from harness.iceberg_java import Java
from harness.job_histories.rounds import parse_seeds


def run_histories(args, directory, java):
    def run(seed):
        history = History(args.binary, directory, seed, java)
        try:
            history.run(args.steps)
        except (Exception, pytest.fail.Exception):  # noqa: BLE001
            print(f"seed {seed} failed: {traceback.format_exc(-3)}", flush=True)
            failed_seeds.append(seed)
        return history.checker.counts

    failed_seeds = []
    with ThreadPoolExecutor(args.concurrency) as pool:
        counts = sum(pool.map(run, parse_seeds(args.seeds)), Counter())
    print("checked snapshots:", *(f"{count:6} {kind}" for kind, count in sorted(counts.items())), sep="\n")
    assert not failed_seeds


def test_pyiceberg_reads_every_snapshot(parameters, directory):
    run_histories(parameters(seeds="0..2", steps=4, concurrency=2), directory, None)


@pytest.mark.nightly
@pytest.mark.needs("iceberg")
def test_both_libraries_read_every_snapshot_while_java_changes_the_table(parameters, directory, cleanup):
    java = Java(directory)
    cleanup.callback(stop, java.process)
    java.answer()
    run_histories(parameters(seeds=("0..10", "0..200"), steps=5, concurrency=3), directory, java)
