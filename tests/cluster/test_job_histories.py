"""Random job histories: after changes, bad values, outages and kills, a keyed sink equals its latest query.
An unrelated change or a rejected command preserves every row.

A failure prints its history, its scripts and the command that repeats it. CONTRIBUTING.md lists the parameters.
"""

import pytest

from harness.job_histories import outputs
from harness.job_histories.rounds import PARAMETERS, Round
from server import Server


@pytest.fixture
def check_histories(parameters, directory, postgres):
    def check(output, seeds, server=None):
        Round(parameters(seeds=seeds, **PARAMETERS), directory, postgres, output, server).check()

    return check


def test_jdbc(check_histories):
    # The short round's seed has a backfill, and a rejected change of a lookup join.
    check_histories(outputs.JDBC, ("259", "0..830"))


@pytest.mark.nightly
def test_iceberg(check_histories):
    check_histories(outputs.ICEBERG, "830..870")


@pytest.mark.nightly
def test_znodes(check_histories, binary):
    with Server(f"keeper:{binary}", {"maxClientCnxns": 0}) as keeper:
        check_histories(outputs.ZNODES, "870..900", keeper)


@pytest.mark.nightly
def test_materialized_tables(check_histories):
    check_histories(outputs.MATERIALIZED_TABLE, "900..940")


@pytest.mark.nightly
def test_upsert_kafka(check_histories, kafka):
    check_histories(outputs.KAFKA, "940..970", kafka)


@pytest.mark.nightly
def test_opensearch(check_histories, opensearch):
    check_histories(outputs.OPENSEARCH, "970..1000", opensearch)
