"""The backup that each release took of a project, an index, a grant and a configuration document restores in this build."""

import shutil
import tarfile
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.projects import ProjectCluster, changes, write_project
from harness.paths import ROOT

RELEASED = ROOT / "crates/streamkeeper/tests/released"
PROJECT = {
    "project.yaml": "name: depot",
    "tables.sql": """CREATE TABLE parcels (id INT PRIMARY KEY NOT ENFORCED, route INT, grams INT);
        CREATE MATERIALIZED TABLE loads FRESHNESS = INTERVAL '0.2' SECOND AS SELECT route, SUM(grams) AS grams FROM parcels GROUP BY route;""",
    "config/limits.yaml": "grams: 500",
}


@pytest.fixture
def cluster(binary, directory, cleanup):
    cluster = ProjectCluster(binary, f"{directory}/cluster", slots=4)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    return cluster


def await_loads(cluster, rows):
    until(f"the loads are {rows}", lambda: cluster.query("SELECT * FROM loads") == rows)


@pytest.mark.parametrize("archive", sorted(RELEASED.glob("*/backup.tar.xz")), ids=lambda path: path.parent.name)
def test_backup_of_a_release_restores(cluster, directory, archive):
    shutil.unpack_archive(archive, f"{directory}/backup")
    cluster.command("restore", f"{directory}/backup")

    await_loads(cluster, ["0,20", "1,40"])
    assert "by_grams" in "".join(cluster.query("EXPLAIN SELECT route FROM loads WHERE grams = 40"))
    assert "courier" in "".join(cluster.query("SHOW GRANTS"))
    assert changes(cluster.apply(write_project(Path(directory, "project"), PROJECT), "--dry-run", "--prune")) == {}

    assert cluster.query("INSERT INTO parcels VALUES (4, 0, 5)") == []
    await_loads(cluster, ["0,25", "1,40"])


@pytest.mark.manual
def test_write_the_backup_of_a_release(parameters, cluster, directory):
    args = parameters(release="")
    if not args.release:
        pytest.skip("name the release with --param release=COMMIT")
    cluster.apply(write_project(Path(directory, "project"), PROJECT))
    for statement in [
        "INSERT INTO parcels VALUES (1, 1, 10), (2, 0, 20), (3, 1, 30)",
        "CREATE INDEX by_grams ON loads (grams)",
        "GRANT SELECT ON loads TO courier",
    ]:
        assert cluster.query(statement) == []
    await_loads(cluster, ["0,20", "1,40"])

    cluster.command("backup", f"{directory}/backup")
    with tarfile.open(RELEASED / args.release / "backup.tar.xz", "w:xz") as archive:
        archive.add(f"{directory}/backup", ".")
