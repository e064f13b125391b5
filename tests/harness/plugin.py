"""The pytest plugin: options, markers, one port range per worker, and the results for `.ci/run`."""

import os
import re
import signal
import sys
from collections.abc import Generator

import pytest

from harness.checks import deferred_failures, fail
from harness.install import COMPONENTS, UNSHARE, install
from harness.paths import BINARY, FOREIGN, ROOT
from harness.scripts import run_command

# Below the kernel's ephemeral ports, so that no outgoing connection takes the port of a restarting server.
DEFAULT_PORTS = "4000-31999"
LONG_TIMEOUT_S = 3 * 3600
# Set inside a private network namespace. hosts.py reads it too.
IN_NETNS = "STREAMKEEPER_PRIVATE_NETWORK"
# The caller's settings for Streamkeeper and for the systems that it connects to. A test sets those that it needs.
USER_VARIABLES = r"(FLINK|HADOOP|HIVE|AWS|AZURE|GOOGLE|KRB5|PG|MYSQL|OPENAI).*|STREAMKEEPER_(CONF|LOG|LOGIN|HEADERS|MESSAGES|FAULT|SECRET.*)|JVM_ARGS|TZ"


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("streamkeeper")
    group.addoption("--long", action="store_true", help="run long rounds: more faults, rows and seeds")
    group.addoption("--seed", type=int, default=1, help="seed of randomized faults and data")
    group.addoption("--param", action="append", default=[], metavar="NAME=VALUE", help="override a test parameter, such as faults=100")
    group.addoption("--manual", action="store_true", help="also run tests marked `manual`")
    group.addoption("--install", action="store_true", help="with --collect-only: install what the selected tests need")
    group.addoption("--results", metavar="FILE", help="append each test's outcome and name to this file")
    group.addoption("--cpu-times", metavar="FILE", help="write each test's CPU time to this file, and list the most expensive")


def pytest_configure(config: pytest.Config) -> None:
    for name in list(os.environ):
        if re.fullmatch(USER_VARIABLES, name):
            del os.environ[name]
    os.environ.update(STREAMKEEPER_BINARY=BINARY, FOREIGN_DIR=str(FOREIGN), AWS_EC2_METADATA_DISABLED="true")
    first, last = map(int, os.environ.setdefault("TEST_PORTS", DEFAULT_PORTS).split("-"))
    if worker := getattr(config, "workerinput", None):
        size = (last - first + 1) // worker["workercount"]
        first += size * (int(worker["workerid"].removeprefix("gw")) % worker["workercount"])
        os.environ["TEST_PORTS"] = f"{first}-{first + size - 1}"
    # Unwind on SIGTERM, so that fixtures stop their servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # A shell's background job ignores SIGINT. Child processes would inherit that, and tests could not interrupt them.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Only now: `server.py` reads TEST_PORTS on import.
    config.pluginmanager.import_plugin("harness.fixtures")
    if config.option.cpu_times:
        config.pluginmanager.import_plugin("harness.cpu_time")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.option.manual:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("manual")])
        items[:] = [item for item in items if not item.get_closest_marker("manual")]
    if config.option.timeout is None:
        for item in items:
            if config.option.long or config.option.param or item.get_closest_marker("manual"):
                item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))


def components(item: pytest.Item) -> list[str]:
    """The third-party components that a test needs."""
    marked = [name for marker in item.iter_markers("needs") for name in marker.args]
    implied = [*getattr(item, "fixturenames", []), *(marker.name for marker in item.iter_markers())]
    return marked + [name for name in implied if name in COMPONENTS]


def pytest_report_collectionfinish(config: pytest.Config, items: list[pytest.Item]) -> list[str]:
    needed = sorted({name for item in items for name in components(item)}) if config.option.install else []
    return [install(name) or f"installed: {name}" for name in needed]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    # The parent process has installed everything; the namespace has no route to a package server.
    if IN_NETNS not in os.environ:
        for name in components(item):
            if reason := install(name):
                pytest.skip(reason)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs a `netns` test in a child pytest, inside a new network namespace."""
    if not pyfuncitem.get_closest_marker("netns") or IN_NETNS in os.environ:
        return None
    option = pyfuncitem.config.option
    options = [f"--seed={option.seed}", *(f"--param={each}" for each in option.param), *(["--long"] if option.long else [])]
    child = [sys.executable, "-m", "pytest", "-qs", "--manual", "--timeout=0", "-p", "no:cacheprovider", *options]
    run_command(*UNSHARE, *child, ROOT / pyfuncitem.nodeid, **{IN_NETNS: "1"})
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    try:
        yield
        if deferred_failures:
            fail("\n".join([f"{len(deferred_failures)} expectations failed:", *deferred_failures]))
    finally:
        deferred_failures.clear()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    # The controller of parallel workers has all results, so a worker would count its own a second time.
    if not config.option.results or hasattr(config, "workerinput"):
        return
    # A later outcome wins: a test that passes and then fails in teardown has failed.
    outcomes = {"passed": "passed", "skipped": "skipped", "failed": "failed", "error": "failed"}
    results = {report.nodeid: outcome for key, outcome in outcomes.items() for report in terminalreporter.stats.get(key, [])}
    with open(config.option.results, "a") as file:
        file.writelines(f"{outcome}\t{name}\n" for name, outcome in results.items())
