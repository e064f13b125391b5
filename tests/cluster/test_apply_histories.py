"""Random histories of a project: after edits, rollbacks and kills of the client or the leader, each table and sink
equals the applied commit, and a second apply changes nothing. `--param seeds=7..8` repeats one history."""

from harness.projects import ProjectCluster, run_history


def test_tables_and_sinks_equal_the_applied_commit(parameters, directory, postgres, cleanup):
    options = parameters(seeds=("1..2", "0..100"), steps=(3, 5))
    cluster = ProjectCluster(options.binary, f"{directory}/cluster", job_managers=2)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()

    first, end = map(int, options.seeds.split(".."))
    for seed in range(first, end):
        run_history(cluster, postgres, seed, options.steps)
