"""Fixtures: the binary, test parameters, temporary directories and servers.

A server is shared by the tests of one module, which run in file order on one worker.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from harness.checks import check
from harness.install import java17_home
from harness.paths import BINARY, FOREIGN, ROOT
from harness.servers.mariadb import MariaDb
from harness.servers.opensearch import OpenSearch
from harness.servers.postgres import Postgres

if TYPE_CHECKING:
    from harness.peers.paimon import PaimonReader
    from harness.servers.kafka import Broker
    from harness.servers.s3 import S3


@pytest.fixture(scope="session", autouse=True)
def working_directory() -> Iterator[None]:
    """Example scripts name their inputs relative to the repository's root."""
    with contextlib.chdir(ROOT):
        yield


@pytest.fixture(scope="session")
def binary() -> str:
    check(os.access(BINARY, os.X_OK), f"{BINARY} is missing: run `cargo build`, or set STREAMKEEPER_BINARY")
    return BINARY


@pytest.fixture(scope="module")
def java17() -> Iterator[None]:
    """Selects Java 17 for the rest of a module. On Java 25, Flink's own clients and SQL Gateway do not start without Hadoop."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("JAVA_HOME", str(java17_home()))
        patch.setenv("PATH", str(java17_home() / "bin"), prepend=os.pathsep)
        yield


@pytest.fixture(scope="session")
def parameters(pytestconfig: pytest.Config, binary: str) -> Callable[..., SimpleNamespace]:
    """Resolves a test's parameters, as in `parameters(faults=(4, 100), rows=6000)`.

    A pair holds the values for the short round and for `--long`. `--param NAME=VALUE` overrides either. The result also
    has `binary` and `seed`.
    """
    option = pytestconfig.option
    overrides = dict(each.split("=", 1) for each in option.param)

    def resolve(**defaults: object) -> SimpleNamespace:
        values = {name: value[option.long] if isinstance(value, tuple) else value for name, value in defaults.items()}
        values |= {name: type(values[name])(text) for name, text in overrides.items() if name in values}
        print(f"seed {option.seed}, parameters {values}")
        return SimpleNamespace(binary=binary, seed=option.seed, **values)

    return resolve


@contextlib.contextmanager
def scratch_directory(request: pytest.FixtureRequest) -> Iterator[str]:
    """A directory that is retained if a test fails.

    Unlike `tmp_path`, it has a short path, for Unix sockets, and no private parent, for servers that run as another user.
    """
    path, failures = tempfile.mkdtemp(prefix="streamkeeper-test-"), request.session.testsfailed
    print(f"files and logs: {path}")
    yield path
    if request.session.testsfailed == failures:
        shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def directory(request: pytest.FixtureRequest) -> Iterator[str]:
    with scratch_directory(request) as path:
        yield path


@pytest.fixture(scope="module")
def module_directory(request: pytest.FixtureRequest) -> Iterator[str]:
    with scratch_directory(request) as path:
        yield path


@pytest.fixture
def cleanup(directory: str) -> Iterator[contextlib.ExitStack]:
    """Callbacks that run after the test, before its directory is removed."""
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture(scope="session")
def postgres_template() -> Iterator[Postgres]:
    with tempfile.TemporaryDirectory(prefix="streamkeeper-test-") as path:
        yield Postgres(path)


@pytest.fixture(scope="module")
def postgres(request: pytest.FixtureRequest, postgres_template: Postgres) -> Iterator[Postgres]:
    with scratch_directory(request) as path, contextlib.ExitStack() as stack:
        server = Postgres(path, template=postgres_template)
        stack.callback(server.stop)
        server.start()
        yield server


@pytest.fixture(scope="module")
def paimon() -> Iterator[PaimonReader]:
    from harness.peers.paimon import PaimonReader

    with contextlib.closing(PaimonReader()) as reader:
        yield reader


@pytest.fixture(scope="module")
def mariadb(request: pytest.FixtureRequest) -> Iterator[MariaDb]:
    with scratch_directory(request) as path, contextlib.ExitStack() as stack:
        server = MariaDb(path)
        stack.callback(server.stop)
        server.start()
        yield server


@pytest.fixture(scope="module")
def opensearch(request: pytest.FixtureRequest) -> Iterator[OpenSearch]:
    with scratch_directory(request) as path, contextlib.ExitStack() as stack:
        server = OpenSearch(f"{FOREIGN}/opensearch", path)
        stack.callback(server.stop)
        server.start()
        server.wait()
        yield server


@pytest.fixture(scope="module")
def kafka(request: pytest.FixtureRequest) -> Iterator[Broker]:
    # Imported here, because the import skips the test if the client library is missing.
    from harness.servers.kafka import Broker

    with scratch_directory(request) as path, contextlib.ExitStack() as stack:
        broker = Broker(path)
        stack.callback(broker.stop)
        broker.start()
        broker.wait()
        yield broker


@pytest.fixture(scope="module")
def s3(request: pytest.FixtureRequest) -> Iterator[S3]:
    from harness.servers.s3 import S3

    with scratch_directory(request) as path, contextlib.ExitStack() as stack:
        server = S3(path)
        stack.callback(server.stop)
        yield server
