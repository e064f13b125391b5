"""Random histories of a project: after edits, rollbacks and kills of the client or the leader, each table and sink
equals the applied commit, and a second apply changes nothing. `--param seeds=7..8` repeats one history."""

import pytest

from harness.clusters.projects import Commit, ProjectCluster, Shop, changes, run_history


def start_cluster(binary, directory, cleanup):
    cluster = ProjectCluster(binary, f"{directory}/cluster", job_managers=2)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    return cluster


def test_tables_and_sinks_equal_the_applied_commit(parameters, directory, postgres, cleanup):
    options = parameters(seeds=("1..2", "0..100"), steps=(3, 5))
    cluster = start_cluster(options.binary, directory, cleanup)
    first, end = map(int, options.seeds.split(".."))
    for seed in range(first, end):
        run_history(cluster, postgres, seed, options.steps)


@pytest.mark.nightly
def test_unchanged_project_stays_so_under_another_leader(binary, directory, postgres, cleanup):
    cluster = start_cluster(binary, directory, cleanup)
    shop = Shop(cluster, postgres, "shop")
    cluster.apply(shop.check_out(Commit()))
    cluster.kill(cluster.leading()[0])
    cluster.leading()
    assert changes(cluster.apply(shop.check_out(Commit()), "--dry-run")) == {}
