"""An Iceberg table's history is bounded by size, and a REST catalog can redirect its clients."""

import json
from pathlib import Path

import pytest

from harness.servers.iceberg import Lake, serve

pytest.importorskip("pyiceberg")

from pyiceberg.table import StaticTable


@pytest.fixture
def lake(binary, directory, cleanup):
    return Lake(binary, directory, cleanup)


@pytest.mark.parametrize(("properties", "age_minutes", "retained"), [
    pytest.param({}, 60, [1, 4, 5, 6, 7], id="default"),
    pytest.param({}, 0, [1, 2, 3, 4, 5, 6, 7], id="recent", marks=pytest.mark.nightly),
    pytest.param({"history.expire.max-snapshot-age-ms": "86400000"}, 60, [1, 2, 3, 4, 5, 6, 7], id="explicit age", marks=pytest.mark.nightly),
    pytest.param({"history.expire.max-snapshot-age-ms": "86400000", "history.expire.max-history-bytes": "1500000"}, 60, [1, 6, 7], id="explicit size",
                 marks=pytest.mark.nightly),
])
def test_oldest_snapshots_expire_beyond_the_size_limit(lake, properties, age_minutes, retained):
    lake.options = {"type": "iceberg", "catalog-type": "hadoop", "warehouse": f"{lake.directory}/hadoop", "default-database": "db"}
    lake.run("CREATE TABLE t (n BIGINT PRIMARY KEY NOT ENFORCED) WITH ('flink-maintenance.rewrite.enabled' = 'false');"
             + ";".join(f"INSERT INTO t VALUES ({n})" for n in range(1, 7)))

    def latest_file():
        return max(Path(lake.directory, "hadoop/db/t/metadata").glob("v*.metadata.json"), key=lambda file: int(file.name[1:].split(".")[0]))

    # Each snapshot stands for a thousand.
    metadata = json.loads(latest_file().read_text())
    for snapshot in metadata["snapshots"]:
        snapshot["summary"]["padding"] = "x" * (1 << 20)
        snapshot["timestamp-ms"] -= age_minutes * 60_000
    metadata["properties"] |= properties
    metadata["refs"]["first"] = {"type": "tag", "snapshot-id": metadata["snapshots"][0]["snapshot-id"]}
    latest_file().write_text(json.dumps(metadata))

    lake.run("INSERT INTO t VALUES (7)")
    table = StaticTable.from_metadata(str(latest_file()))
    assert [snapshot.sequence_number for snapshot in table.snapshots()] == retained
    for snapshot in table.snapshots():
        numbers = table.scan(snapshot_id=snapshot.snapshot_id).to_arrow()["n"].to_pylist()
        assert sorted(numbers) == list(range(1, snapshot.sequence_number + 1))


def test_requests_go_to_the_uri_that_the_catalog_overrides(lake, cleanup):
    config = {"overrides": {"uri": lake.options["uri"]}}
    lake.options["uri"] = serve(lambda request: (200, config) if request.path.startswith("/v1/config") else (404, {}), cleanup)
    lake.create("t")
    lake.run("INSERT INTO t VALUES (1)")
    assert lake.numbers("t") == [1]
