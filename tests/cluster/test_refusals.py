"""A dry run has the exit code of its command, and each remedy that a refusal prints succeeds.
`--param seeds=7..8` repeats one change."""

import pytest

from harness.clusters.projects import ProjectCluster
from harness.generators.refused_changes import QUERIES, WIDER_QUERY, Change, check_change

pytestmark = pytest.mark.needs("postgres")

FROM_NOW = frozenset(["--from-now"])


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    cluster = ProjectCluster(binary, f"{module_directory}/cluster")
    try:
        cluster.start_all()
        cluster.leading()
        yield cluster
    finally:
        cluster.stop_all()


def test_new_aggregation_of_a_changelog_is_backfilled_but_never_starts_from_now(cluster, postgres):
    change = Change("upgrade job", QUERIES["copy"], QUERIES["sums"], is_changelog=True, has_gap=False, options=FROM_NOW)
    assert check_change(cluster, postgres, change) == [set()]


def test_table_that_gains_a_function_cannot_keep_its_rows(cluster, postgres):
    change = Change("apply table", QUERIES["sums"], WIDER_QUERY, is_changelog=False, has_gap=True, options=FROM_NOW)
    assert check_change(cluster, postgres, change) == [{"--reread"}]


def test_dry_runs_agree_and_remedies_succeed(cluster, postgres, parameters):
    first, end = map(int, parameters(seeds=("1..3", "0..140")).seeds.split(".."))
    for seed in range(first, end):
        change = Change.draw(seed)
        print(f"seed {seed}: {change}")
        print("remedies:", check_change(cluster, postgres, change))
