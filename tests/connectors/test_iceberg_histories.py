"""Other engines read the right rows at every snapshot of an upsert table. Even seeds start in format version 2, and odd ones in 3."""

import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.generators.iceberg_history import History, SnapshotChecker
from harness.jobs.runner import SqlRunner, with_clause
from harness.peers.iceberg_java import Java
from harness.sampling import parse_seeds
from harness.servers.iceberg import stop


@pytest.fixture
def java(directory, cleanup):
    peer = Java(directory)
    cleanup.callback(stop, peer.process)
    peer.answer()
    return peer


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
def test_both_libraries_read_every_snapshot_while_java_changes_the_table(parameters, directory, java):
    run_histories(parameters(seeds=("0..10", "0..200"), steps=5, concurrency=3), directory, java)


@pytest.mark.nightly
@pytest.mark.needs("iceberg")
@pytest.mark.parametrize("change", [
    "INSERT INTO t /*+ OPTIONS('upsert-enabled' = 'true') */ VALUES (2, 0, 0)",
    "SET 'execution.runtime-mode' = 'batch'; INSERT OVERWRITE t VALUES (2, 0, 0)",
    "CALL system.rewrite_data_files('t')",
], ids=["upsert", "overwrite", "compaction"])
def test_expiry_by_java_retains_vectors_that_shared_a_file(binary, directory, java, change):
    catalog = with_clause({"catalog-type": "hadoop"}, warehouse=f"{directory}/lake", type="iceberg", default_database="db")
    sql = SqlRunner(binary, f"CREATE CATALOG lake {catalog}; USE CATALOG lake;")
    keys = [0, 2, *range(1, 100, 2)]
    sql.succeeds(f"""CREATE TABLE t (k INT, p INT, v BIGINT, PRIMARY KEY (k, p) NOT ENFORCED) PARTITIONED BY (p) WITH ('format-version' = '3');
        INSERT INTO t VALUES {", ".join(f"({key}, {key % 2}, 0)" for key in keys)};""")

    # One file gets the vectors of both partitions, and the change replaces only that of the first.
    java.ask("delete-rows db.t 0,1")
    sql.succeeds(f"{change}; INSERT INTO t VALUES (-1, 5, 0);")
    table = Path(directory, "lake/db/t")
    java.ask(f"expire-before db.t {SnapshotChecker(table, None).loaded.current_snapshot().timestamp_ms}")

    checker = SnapshotChecker(table, None)
    assert [row.k for row in checker.read(checker.loaded.current_snapshot())] == [-1, 2, *range(3, 100, 2)]
