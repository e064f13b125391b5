"""Snapshot expiry by the Iceberg sink, and the metadata tables. PyIceberg tells which files the snapshots need."""

import glob
import json
import os
import random
import uuid
from pathlib import Path

import pytest

from harness.checks import check
from harness.jobs.local_sql import sql_error
from harness.jobs.runner import SqlRunner, with_clause
from harness.servers.iceberg import Lake

pytest.importorskip("pyiceberg")

import pyarrow as pa
import pyarrow.parquet as pq
from pyiceberg.manifest import ManifestEntryStatus
from pyiceberg.table import StaticTable

BATCH = "SET 'execution.runtime-mode' = 'batch';"
EXPIRY = {"flink-maintenance.expire-snapshots.enabled": "true", "history.expire.max-snapshot-age-ms": "0",
          "history.expire.min-snapshots-to-keep": "3", "commit.manifest.min-count-to-merge": "3"}


@pytest.fixture
def lake(binary, directory, cleanup):
    return Lake(binary, directory, cleanup)


def needed_files(table):
    files = set()
    for snapshot in table.snapshots():
        files.add(snapshot.manifest_list)
        for manifest in snapshot.manifests(table.io):
            files |= {manifest.manifest_path, *(entry.data_file.file_path for entry in manifest.fetch_manifest_entry(table.io))}
    return {file.removeprefix("file://") for file in files}


def removed_files(table):
    """The files that a retained snapshot has removed. They are deleted when that snapshot expires."""
    files = set()
    for snapshot in table.snapshots():
        entries = (entry for manifest in snapshot.manifests(table.io) for entry in manifest.fetch_manifest_entry(table.io, discard_deleted=False))
        files |= {entry.data_file.file_path for entry in entries if (entry.status, entry.snapshot_id) == (ManifestEntryStatus.DELETED, snapshot.snapshot_id)}
    return {file.removeprefix("file://") for file in files}


def stored_files(table):
    return {file for file in glob.glob(f"{table.location().removeprefix('file://')}/**", recursive=True) if file.endswith((".avro", ".parquet"))}


def random_writes(rng, rows, count):
    """Returns INSERT statements, and applies them to `rows`."""
    statements = []
    for _ in range(count):
        n, partition = rng.randrange(10**9), rng.randrange(2)
        overwrites = rng.random() < 0.3
        rows[:] = [row for row in rows if not (overwrites and row[1] == partition)] + [(n, partition)]
        statements.append(f"INSERT {'OVERWRITE' if overwrites else 'INTO'} t VALUES ({n}, {partition});")
    return f"{BATCH} {' '.join(statements)}"


def rows_of(table, snapshot=None):
    return sorted((row["n"], row["p"]) for row in table.scan(snapshot_id=snapshot).to_arrow().to_pylist())


def test_expiry_deletes_exactly_the_files_that_no_snapshot_lists(lake, parameters):
    args = parameters(writes=(12, 300))
    rng, rows = random.Random(args.seed), []
    lake.options = {"type": "iceberg", "catalog-type": "hadoop", "warehouse": f"{lake.directory}/hadoop", "default-database": "db"}
    properties = ", ".join(f"'{key}' = '{value}'" for key, value in EXPIRY.items())
    lake.run(f"CREATE TABLE t (n BIGINT, p BIGINT) PARTITIONED BY (p) WITH ({properties}); {random_writes(rng, rows, args.writes)}")
    assert lake.stderr() == ""
    table = StaticTable.from_metadata(f"{lake.directory}/hadoop/db/t")
    assert (len(table.snapshots()), len(table.history()), rows_of(table)) == (3, 3, sorted(rows))
    assert stored_files(table) == needed_files(table) | removed_files(table)


def test_orphan_removal_deletes_exactly_the_old_unreferenced_files(lake, parameters):
    rng, rows = random.Random(parameters().seed), []
    lake.options = {"type": "iceberg", "catalog-type": "hadoop", "warehouse": f"{lake.directory}/hadoop", "default-database": "db"}
    lake.run(f"CREATE TABLE t (n BIGINT, p BIGINT) PARTITIONED BY (p); {random_writes(rng, rows, 8)}")
    root = Path(lake.directory, "hadoop/db/t")
    orphans = {root / "data/orphan.parquet", root / "data/p=7/orphan.parquet", root / "metadata/orphan-m0.avro"}
    for file in (*orphans, root / "data/nested/data/other-table.parquet", root / "data/notes.txt"):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    for file in root.rglob("*"):
        os.utime(file, (0, 0))
    (root / "data/uncommitted.parquet").touch()
    before = set(root.rglob("*"))

    call = "CALL system.remove_orphan_files('db.t'"
    catalog = f"CREATE CATALOG lake {with_clause(lake.options)}; USE CATALOG lake;"
    assert "24 hours" in sql_error(lake.binary, f"{catalog} {call}, CURRENT_TIMESTAMP)")
    assert "gc.enabled" in sql_error(lake.binary, f"{catalog} ALTER TABLE t SET ('gc.enabled' = 'false'); {call})")
    assert lake.run(f"ALTER TABLE t RESET ('gc.enabled'); {call})") == ["3"]
    assert before - set(root.rglob("*")) == orphans
    assert rows_of(StaticTable.from_metadata(str(root))) == sorted(rows)


@pytest.mark.nightly
def test_expiry_spares_tags_and_branches(lake, parameters):
    args = parameters(steps=(2, 30))
    rng, rows, references = random.Random(args.seed), [], {}
    table = lake.create("t", EXPIRY, pa.schema([("n", pa.int64()), ("p", pa.int64())]))
    with table.update_spec() as change:
        change.add_identity("p")
    for step in range(args.steps):
        lake.run(random_writes(rng, rows, 5))
        assert lake.stderr() == ""
        assert needed_files(table.refresh()) <= stored_files(table)
        assert {snapshot: rows_of(table, snapshot) for snapshot in references} == references
        head, change = table.current_snapshot().snapshot_id, table.manage_snapshots()
        rng.choice([change.create_tag, change.create_branch])(head, f"reference{step}").commit()
        references[head] = sorted(rows)
    assert len(table.snapshots()) < 5 * args.steps and rows_of(table) == sorted(rows)
    table.transaction().set_properties({"gc.enabled": "false"}).commit_transaction()
    known = len(table.snapshots())
    lake.run("INSERT INTO t VALUES (0, 0)")
    assert "'gc.enabled' is false" in lake.stderr() and len(table.refresh().snapshots()) == known + 1


@pytest.mark.nightly
def test_large_metadata_raises_a_warning(lake):
    lake.options = {"type": "iceberg", "catalog-type": "hadoop", "warehouse": f"{lake.directory}/hadoop", "default-database": "db"}
    lake.run("CREATE TABLE t (n BIGINT)")
    with open(f"{lake.directory}/hadoop/db/t/metadata/v1.metadata.json", "r+") as file:
        metadata = json.load(file) | {"padding": "x" * (8 << 20)}
        file.seek(0)
        json.dump(metadata, file)
    lake.run("INSERT INTO t VALUES (1)")
    assert "has 8 MiB of metadata" in lake.stderr() and "expire-snapshots.enabled" in lake.stderr()


def test_metadata_tables_match_pyiceberg(lake):
    table = lake.create("t", {"tag": "only a label"})
    first = lake.append("t", 1, 2)
    lake.append("t", 3)
    table.refresh().manage_snapshots().rollback_to_snapshot(first).commit()
    with table.update_spec() as change:
        change.add_identity("n")
    lake.append("t", 4, 5)
    inspect = table.refresh().inspect

    def text(*values):
        return ",".join("" if value is None else str(value).upper() if isinstance(value, bool) else str(value) for value in values)

    history = [text(row["snapshot_id"], row["parent_id"], row["is_current_ancestor"]) for row in inspect.history().to_pylist()]
    assert [row.upper() for row in lake.run("SELECT snapshot_id, parent_id, is_current_ancestor FROM `t$history`")] == sorted(history)
    files = [text(row["content"], row["file_path"], row["spec_id"], row["partition"]["n"], row["record_count"], dict(row["value_counts"])[1],
                  row["split_offsets"][0]) for row in inspect.files().to_pylist()]
    columns = "content, file_path, spec_id, f.`partition`.n, record_count, value_counts[1], split_offsets[1]"
    assert lake.run(f"SELECT {columns} FROM (SELECT * FROM `t$files`) f") == sorted(files)
    assert len(lake.run(f"SELECT file_path FROM `t$files` /*+ OPTIONS('snapshot-id' = '{first}') */")) == 1
    others = "CARDINALITY(column_sizes), CARDINALITY(lower_bounds), CARDINALITY(upper_bounds), key_metadata, equality_ids[1], sort_order_id"
    assert lake.run(f"SELECT {others}, file_format FROM `t$files`") == ["1,1,1,,,,PARQUET"] * 3
    assert lake.run("SELECT * FROM t") == ["1", "2", "4", "5"]


def test_uuid_columns_are_annotated_and_drop_keeps_files(lake):
    schema = pa.schema([("id", pa.uuid())])
    rows = pa.table({"id": pa.array([uuid.UUID(int=7).bytes], pa.binary(16)).cast(pa.uuid())}, schema)
    lake.create("source", schema=schema).append(rows)
    table = lake.create("t", schema=schema)
    lake.run("INSERT INTO t SELECT * FROM source")
    assert table.refresh().scan().to_arrow().to_pylist() == rows.to_pylist()
    files = {name: next(iter(lake.load(name).scan().plan_files())).file.file_path.removeprefix("file://") for name in ("t", "source")}
    assert str(pq.ParquetFile(files["t"]).schema.column(0).logical_type) == "UUID"
    lake.run("DROP TABLE t")
    lake.options["rest.purge-on-drop"] = "true"
    lake.run("DROP TABLE source")
    check(os.path.exists(files["t"]) and not os.path.exists(files["source"]), "only a purge deletes files")


@pytest.mark.parametrize(("commits", "delete_files", "cleans_up", "warning"), [
    (10, 10, False, ""),
    (1000, 10, True, ""),
    (1000, 10, False, "retains the metadata file of every commit"),
    (10, 1000, False, "has 1000 delete files"),
])
def test_accumulating_files_raise_a_warning(binary, directory, commits, delete_files, cleans_up, warning):
    sql = SqlRunner(binary, f"CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{directory}');")
    insert = "INSERT INTO lake.db.t VALUES (1);"
    sql.succeeds(f"CREATE DATABASE lake.db; CREATE TABLE lake.db.t (n INT) WITH ('write.metadata.delete-after-commit.enabled' = '{cleans_up}'); {insert}")
    path = max(Path(directory).glob("db/t/metadata/*.metadata.json"))
    metadata = json.loads(path.read_text())
    metadata["last-sequence-number"] = commits
    metadata["snapshots"][0]["summary"]["total-delete-files"] = str(delete_files)
    path.write_text(json.dumps(metadata))

    stderr = sql.succeeds(insert).stderr
    assert warning in stderr if warning else stderr == ""
