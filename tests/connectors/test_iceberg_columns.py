"""Iceberg's column features: the defaults, timestamps and row lineage of format version 3, name mappings and metrics modes."""

import json
from pathlib import Path

import pytest

from harness.jobs.runner import SqlRunner, with_clause
from harness.peers.iceberg_reader import metadata_file
from harness.servers.iceberg import Lake

pytest.importorskip("pyiceberg")

import pyarrow as pa
from pyarrow import parquet
from pyiceberg.table import StaticTable

REWRITE = "CALL system.rewrite_data_files('t', options => MAP['rewrite-all', 'true']);"


@pytest.fixture
def sql(binary, directory):
    catalog = with_clause({"type": "iceberg"}, catalog_type="hadoop", warehouse=f"{directory}/lake", default_database="db")
    return SqlRunner(binary, f"CREATE CATALOG lake {catalog}; USE CATALOG lake; SET 'parallelism.default' = '1'; SET 'table.local-time-zone' = 'UTC';")


@pytest.fixture
def table(directory):
    return Path(directory, "lake/db/t")


def load(table):
    return StaticTable.from_metadata(str(metadata_file(table)))


def edit_metadata(table, edit):
    """Stands in for another engine, because PyIceberg does not write format version 3."""
    metadata = json.loads(metadata_file(table).read_text())
    edit(metadata)
    metadata_file(table).write_text(json.dumps(metadata))


def test_defaults_are_read_written_and_retained(sql, table):
    defaults = [
        ("boolean", True, "TRUE"), ("float", 1.5, "1.5"), ("decimal(9, 2)", "-0.50", "-0.5"), ("date", "2017-11-16", "DATE '2017-11-16'"),
        ("time", "22:31:08.123", "TIME '22:31:08.123'"), ("timestamp", "2017-11-16T22:31:08.123456", "TIMESTAMP '2017-11-16 22:31:08.123456'"),
        ("timestamptz", "1970-01-01T00:00:01+00:00", "TO_TIMESTAMP_LTZ(1, 0)"), ("string", "ä", "'ä'"), ("fixed[2]", "00FF", "x'00ff'"),
        ("timestamp_ns", "2017-11-16T22:31:08.123456789", "TIMESTAMP '2017-11-16 22:31:08.123456789'"),
        ("uuid", "f79c3e09-677c-4bbd-a479-3f349cb785e7", "x'f79c3e09677c4bbda4793f349cb785e7'")]

    def add_columns(metadata):
        fields = metadata["schemas"][0]["fields"]
        changed_default = {"type": "int", "required": True, "initial-default": 1, "write-default": 2}
        fields[1]["type"]["element"]["fields"].append({"id": 10, "name": "b"} | changed_default)
        fields.append({"id": 11, "name": "n"} | changed_default)
        for index, (name, value, _) in enumerate(defaults):
            fields.append({"id": 20 + index, "name": f"c{index}", "type": name, "required": False, "initial-default": value, "write-default": value})
        metadata["last-column-id"] = 50

    sql.succeeds("CREATE TABLE t (k INT, items ARRAY<ROW<a INT>>) WITH ('format-version' = '3'); INSERT INTO t SELECT 1, ARRAY[ROW(5)];")
    edit_metadata(table, add_columns)
    older = with_clause({"connector": "iceberg"}, catalog_type="hadoop", warehouse=table.parent.parent, catalog_table="t")
    sql.succeeds(f"""ALTER TABLE t ADD note STRING; INSERT INTO t (k) VALUES (2); INSERT INTO t (k, n) VALUES (3, 9);
        CREATE TEMPORARY TABLE older (k INT, items ARRAY<ROW<a INT>>) {older}; INSERT INTO older SELECT 4, ARRAY[ROW(5)];""")

    has_defaults = " AND ".join(f"c{index} = {literal}" for index, (*_, literal) in enumerate(defaults))
    query = f"SELECT k, n, items[1].b FROM t WHERE {has_defaults};"
    expected = ["1,1,1", "2,2,", "3,9,", "4,2,2"]
    sql.rows(query, expected)
    sql.succeeds(REWRITE)
    sql.rows(query, expected)


@pytest.mark.parametrize("transform", ["hour", *(pytest.param(name, marks=pytest.mark.nightly) for name in ("identity", "month", "bucket[4]"))])
def test_nanosecond_timestamps_are_keys_and_partitions(sql, table, transform):
    times = ["1969-12-31 23:59:59.999999999", "2026-01-01 00:00:00.000000001", "2026-01-01 00:00:00.000000002"]
    sql.succeeds("CREATE TABLE t (ts TIMESTAMP(9) PRIMARY KEY NOT ENFORCED, v INT) PARTITIONED BY (ts)"
                 "WITH ('format-version' = '3', 'write.upsert.enabled' = 'true'); ALTER TABLE t ADD seen ARRAY<TIMESTAMP_LTZ(9)>;")
    edit_metadata(table, lambda metadata: metadata["partition-specs"][0]["fields"][0].update(name="part", transform=transform))
    rows = ", ".join(f"(TIMESTAMP '{time}', 0)" for time in times)
    sql.succeeds(f"INSERT INTO t VALUES {rows}; INSERT INTO t VALUES (TIMESTAMP '{times[1]}', 1);")

    sql.rows(f"SELECT ts, v FROM t WHERE ts IN (TIMESTAMP '{times[0]}', TIMESTAMP '{times[1]}');", [f'"{times[0]}",0', f'"{times[1]}",1'])
    loaded = load(table)
    assert str(loaded.schema().find_type("seen")) == "list<timestamptz_ns>"
    if transform == "identity":
        # PyIceberg cannot read a manifest with Avro's `timestamp-nanos`.
        return
    partition_of = loaded.spec().fields[0].transform.transform(loaded.schema().find_type("ts"))
    nanos = [-1, 1767225600 * 10**9 + 1, 1767225600 * 10**9 + 2]
    assert {task.file.partition[0] for task in loaded.scan().plan_files()} == set(map(partition_of, nanos))
    assert sorted(loaded.scan().to_arrow()["ts"].cast(pa.int64()).to_pylist()) == nanos


def test_other_types_are_rejected_by_name(sql, table):
    sql.succeeds("CREATE TABLE t (k INT, v INT) WITH ('format-version' = '3');")
    for name in ("variant", "unknown", "geometry(srid:4326)", "geography"):
        edit_metadata(table, lambda metadata, name=name: metadata["schemas"][0]["fields"][1].update(type=name))
        sql.fails("SELECT * FROM t;", f"`v` has the format version 3 type {name}")


def test_rows_get_ids_after_an_upgrade_and_retain_them_in_a_compaction(sql):
    query = """CREATE TEMPORARY TABLE lineage (id BIGINT METADATA FROM '_row_id' VIRTUAL, _last_updated_sequence_number BIGINT METADATA VIRTUAL) LIKE t;
        SELECT * FROM lineage WHERE n > 10 AND (id > 0 OR id IS NULL);"""
    sql.rows(f"CREATE TABLE t (n INT); INSERT INTO t VALUES (10), (11); ALTER TABLE t SET ('format-version' = '3'); {query}", ["11,,"])
    sql.rows(f"INSERT INTO t VALUES (12), (13); {query}", ["11,3,1", "13,1,2"])
    sql.succeeds(REWRITE)
    sql.rows(query, ["11,3,1", "13,1,2"])
    sql.fails("ALTER TABLE t SET ('format-version' = '2');", "from '3' to '2'")


def test_name_mapping_and_column_properties_follow_alter_table(binary, directory, cleanup):
    def add_file(name, **columns):
        parquet.write_table(pa.Table.from_pylist([columns]), f"{directory}/{name}.parquet")
        table.refresh().add_files([f"{directory}/{name}.parquet"])

    lake = Lake(binary, directory, cleanup)
    properties = {"write.metadata.metrics.column.r.a": "full", "write.parquet.bloom-filter-enabled.column.gone": "true"}
    table = lake.create("t", properties, pa.schema([("r", pa.struct([("a", pa.int64())])), ("gone", pa.int64())]))
    add_file("first", r={"a": 1})
    lake.run("ALTER TABLE t RENAME r TO s; ALTER TABLE t MODIFY s ROW<a BIGINT, b BIGINT>; ALTER TABLE t DROP gone; ALTER TABLE t ADD gone STRING")
    add_file("second", s={"a": 2, "b": 3}, gone="back")

    assert lake.run("SELECT s.a, s.b, gone FROM t") == ["1,,", "2,3,back"]
    assert {key: value for key, value in table.properties.items() if ".column." in key} == {"write.metadata.metrics.column.s.a": "full"}


def test_metrics_modes_limit_the_statistics_in_manifests(sql, table):
    modes = {"a": "none", "b": "counts", "c": "truncate(2)", "d": "full", "e": "unknown"}
    text = "ä\U0010ffff" + "x" * 100
    properties = with_clause({f"write.metadata.metrics.column.{name}": mode for name, mode in modes.items()})
    done = sql.succeeds(f"CREATE TABLE t ({' STRING, '.join(modes)} STRING) {properties}; INSERT INTO t SELECT s, s, s, s, s FROM (VALUES ('{text}')) v(s);")
    assert "column.e' is ignored" in done.stderr

    [task] = load(table).scan().plan_files()
    assert sorted(task.file.value_counts) == [2, 3, 4, 5]
    bounds = {field: (lower.decode(), task.file.upper_bounds[field].decode()) for field, lower in task.file.lower_bounds.items()}
    assert bounds == {3: (text[:2], "å"), 4: (text, text), 5: (text[:16], text[:15] + "y")}
