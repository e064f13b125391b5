"""Random pipelines against PostgreSQL: a keyed sink ends up with the query's result, also after crashes and rescales.

A failure prints its script and the command that repeats it. `--param operators=2` cuts the query after its second operator.
"""

import pytest

from harness.jobs.old_plans import RECOVERY_PATH, empty_savepoint
from harness.peers.paimon import needs_paimon
from harness.pipelines import sinks
from harness.pipelines.pipeline import MAX_OPERATORS
from harness.pipelines.rounds import Round
from server import Server


@pytest.fixture
def check_pipelines(parameters, directory, postgres):
    def check(sink_type, seeds, server=None):
        args = parameters(seeds=seeds, operators=MAX_OPERATORS)
        Round(args.binary, directory, postgres, sink_type, server, args.operators).check(args.seeds)

    return check


def test_iceberg(check_pipelines):
    check_pipelines(sinks.IcebergSink, ("100..104", "0..2700"))


def test_metadata_update_of_a_row_with_a_null_join_key(binary, directory, postgres):
    Round(binary, directory, postgres, sinks.IcebergSink).check("1411..1412")


def test_jdbc(check_pipelines):
    check_pipelines(sinks.JdbcSink, ("2700..2702", "2700..2800"))


def test_znodes(check_pipelines, binary):
    with Server(f"keeper:{binary}") as keeper:
        check_pipelines(sinks.ZnodeSink, ("2800..2802", "2800..2850"), keeper)


def test_materialized_tables(check_pipelines):
    check_pipelines(sinks.MaterializedTableSink, ("2850..2851", "2850..2900"))


# The quick rounds of the next two are in tests/connectors, where their servers already run.
@pytest.mark.nightly
def test_upsert_kafka(check_pipelines, kafka):
    check_pipelines(sinks.KafkaSink, "2900..2950", kafka)


@pytest.mark.nightly
def test_opensearch(check_pipelines, opensearch):
    check_pipelines(sinks.OpenSearchSink, "2950..3000", opensearch)


@pytest.mark.nightly
@pytest.mark.timeout(3600)
@needs_paimon
def test_paimon(check_pipelines, paimon):
    check_pipelines(sinks.PaimonSink, "3000..3050", paimon)


@pytest.mark.parametrize(
    ("problem", "settings"),
    [
        ("missing rows", {RECOVERY_PATH: empty_savepoint(4), "table.exec.sink.upsert-materialize": "NONE"}),
        ("unexpected rows", {"table.exec.state.ttl": "1 ms"}),
    ],
    ids=["no-materializer", "expired-state"],
)
def test_generator_finds_lost_and_stale_rows(binary, directory, postgres, problem, settings):
    class BoundedSink(sinks.IcebergSink):
        # The sink of a running job counts as wrong only after a timeout.
        unbounded_share = 0

    unsafe_plans = Round(binary, directory, postgres, BoundedSink, settings=settings)
    problems = ""
    for seed in range(100):
        problems += unsafe_plans.run(seed) or ""
        if problem in problems:
            return
    pytest.fail(f"the generator found only: {problems}")
