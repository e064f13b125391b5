"""Three hosts with default timeouts suffer random faults, while clients write to them and read from them.

Each plan is a test with its own network, PostgreSQL and Kafka, so plans can run in parallel. CONTRIBUTING.md describes them.
"""

from pathlib import Path

import pytest

from harness.chaos.broker import ApacheBroker
from harness.chaos.gaps import DEFAULT_FILE, longest_gaps, record_gaps
from harness.chaos.oracles import find_violations
from harness.chaos.plans import draw_plan
from harness.chaos.scenario import Scenario
from harness.chaos.systems import Database, Systems
from harness.checks import check
from harness.clusters.three_hosts import BRIDGE_ADDRESS, ApacheHostCluster, HostCluster
from harness.sampling import parse_seeds

pytestmark = [pytest.mark.nightly, pytest.mark.netns, pytest.mark.needs("nft", "postgres", "kafka")]


def pytest_generate_tests(metafunc):
    option = metafunc.config.option
    overrides = dict(each.split("=", 1) for each in option.param)
    count = 20 if option.long else 2
    seeds = parse_seeds(overrides.get("seeds", f"{option.seed * count}..{(option.seed + 1) * count}"))

    cases = []
    for plan in map(draw_plan, seeds):
        marks = [pytest.mark.needs("zookeeper")] if plan.has_apache_zookeeper else []
        cases.append(pytest.param(plan, id=str(plan.seed), marks=marks))
    metafunc.parametrize("plan", cases)


def test_faults_do_no_harm(plan, parameters, directory, cleanup):
    args = parameters(gaps=str(DEFAULT_FILE))
    print(f"{plan}\nrepeat it with: pytest tests/cluster/test_chaos.py --param seeds={plan.seed}", flush=True)
    cluster_type = ApacheHostCluster if plan.has_apache_zookeeper else HostCluster
    scenario = Scenario(plan, args.binary, directory, cleanup, cluster_type,
                        lambda: Systems(ApacheBroker(directory, BRIDGE_ADDRESS, cleanup), Database(directory, cleanup, BRIDGE_ADDRESS)))
    try:
        scenario.run()
    finally:
        print(scenario.history.describe_timeline())

    record_gaps(Path(args.gaps), plan.seed, scenario.history)
    for record in longest_gaps(scenario.history):
        print(f"longest gaps, {record['fault']}: " + ", ".join(f"{output} {seconds} s" for output, seconds in record["seconds"].items()))
    violations = find_violations(scenario.history)
    check(not violations, "\n".join([str(plan), *violations]))
