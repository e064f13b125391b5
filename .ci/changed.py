#!/usr/bin/env python3
"""Selects the checks of `.ci/run --changed`: those closest to the files that differ from a commit.

    .ci/changed.py [COMMIT]     # default: where this branch left its upstream, or else HEAD

Each line of the output is `step NAME`, `package NAME` or `tests PATH`. A file that no rule covers selects everything.
"""

import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

# The system tests of a crate or module, below `tests`. The first matching prefix, below `crates`, applies.
SYSTEM_TESTS = {
    "connectors/src/db/jdbc/": "connectors/test_jdbc_* connectors/test_database_values.py",
    "connectors/src/db/mysql/": "connectors/test_mysql_* connectors/test_jdbc_mariadb.py connectors/test_database_values.py",
    "connectors/src/db/postgres/": "connectors/test_postgres_* connectors/test_jdbc_postgres.py connectors/test_database_values.py",
    "connectors/src/db/": "connectors/test_*cdc* connectors/test_jdbc_* connectors/test_database_values.py connectors/test_shared_reader.py",
    "connectors/src/datagen/": "",
    "connectors/src/elasticsearch/": "connectors/test_elasticsearch.py",
    "connectors/src/faker/": "",
    "connectors/src/filesystem/": "connectors/test_file_* connectors/test_parquet.py connectors/test_s3.py connectors/test_text_formats.py",
    "connectors/src/iceberg/": "connectors/test_iceberg*",
    "connectors/src/kafka/": "connectors/test_kafka* connectors/test_schema_registry.py",
    "connectors/src/print.rs": "",
    "connectors/src/blackhole.rs": "",
    "connectors/src/zookeeper/": "manual/test_zookeeper_example.py",
    "connectors/": "connectors",
    "connector-api/": "connectors",
    "db-client/": "connectors/test_*cdc* connectors/test_jdbc_*",
    "files/": "connectors/test_s3.py connectors/test_gcs_and_azure.py connectors/test_hdfs* connectors/test_object_store_faults.py",
    "flink-connectors/": "connectors/test_*jar* connectors/test_paimon.py",
    "formats/": "connectors/test_avro_types.py connectors/test_file_* connectors/test_kafka_protobuf.py connectors/test_parquet.py connectors/test_text_formats.py",
    "hdfs/": "connectors/test_hdfs*",
    "iceberg-format/": "connectors/test_iceberg*",
    "kafka/": "connectors/test_kafka*",
    "mirror/": "connectors/test_mirror.py cluster/test_database_mirrors.py",
    "openai/": "sql/test_ml_predict.py",
    "cluster-access/": "security",
    "cluster-alerts/": "cluster/test_alerts.py",
    "cluster/src/rest/": "interop/test_rest_clients.py interop/test_sql_gateway.py interop/test_web_ui* security",
    "cluster": "cluster",
    "coordination/": "cluster",
    "flink-": "interop/test_flink_* interop/test_pyflink_*",
    "keeper": "keeper",
    "pg-catalog/": "interop/test_postgres_* interop/test_dbt_postgres.py interop/test_sqlalchemy.py",
    "postgres/": "interop/test_postgres_* interop/test_dbt_postgres.py interop/test_sqlalchemy.py cluster/test_plain_* cluster/test_prepared_reads.py "
                 "cluster/test_subscriptions.py",
    "sql": "sql",
    "start/": "cluster sql",
    "bench/": "",
    "datastream/": "",
    "derive/": "",
    "fuzz/": "",
    "table/": "",
    "test-imports/": "",
}
# Code whose Rust tests are in another package, besides its own.
TESTING_PACKAGES = {
    "connectors/src/datagen/": "streamkeeper",
    "connectors/src/faker/": "streamkeeper",
    "connectors/src/print.rs": "streamkeeper",
    "connectors/src/zookeeper/": "streamkeeper",
    "derive/": "streamkeeper-datastream",
    "fuzz/": "streamkeeper",
    "keeper-database/": "streamkeeper-keeper",
    "sql-": "streamkeeper-sql",
}
# These read the source as text, so any Rust file can break them.
SOURCE_TESTS = "mutation test_vocabulary.py"


@dataclass
class Selection:
    steps: set[str] = field(default_factory=set)
    packages: set[str] = field(default_factory=set)
    tests: set[str] = field(default_factory=set)

    def add_tests(self, patterns: str) -> None:
        for pattern in patterns.split():
            paths = sorted((ROOT / "tests").glob(pattern))
            if not paths:
                raise SystemExit(f"tests/{pattern} matches nothing: correct it in .ci/changed.py")
            self.tests.update(str(path.relative_to(ROOT)) for path in paths)


def first_match(rules: dict[str, str], path: str) -> str | None:
    return next((value for prefix, value in rules.items() if path.startswith(f"crates/{prefix}")), None)


def add_crate_file(selection: Selection, path: str) -> bool:
    manifest = ROOT.joinpath(*path.split("/")[:2], "Cargo.toml")
    system_tests = first_match(SYSTEM_TESTS, path)
    if system_tests is None or not manifest.exists() or path.endswith("Cargo.toml"):
        return False

    # Clippy checks the whole workspace, so a change that breaks a dependent crate is found.
    selection.steps.update(("fmt", "clippy"))
    selection.packages.add("streamkeeper-test-imports")
    selection.packages.add(tomllib.loads(manifest.read_text())["package"]["name"])
    if package := first_match(TESTING_PACKAGES, path):
        selection.packages.add(package)
    selection.add_tests(f"{system_tests} {SOURCE_TESTS}")
    return True


def add_file(selection: Selection, path: str) -> bool:
    """Adds the checks for a changed file. Returns False if no rule covers it."""
    if path.endswith(".py"):
        selection.steps.update(("ruff", "mypy"))
    if path.endswith((".js", ".mjs")):
        selection.steps.add("web")

    if path.endswith(".md") or path.startswith("docs/"):
        selection.packages.add("streamkeeper")
        selection.add_tests("manual test_vocabulary.py")
    elif path.startswith("crates/"):
        return add_crate_file(selection, path)
    elif fnmatch(path, "tests/*test_*.py"):
        if (ROOT / path).exists():
            selection.tests.add(path)
    elif path.startswith("python/"):
        selection.tests.add("python/tests")
    elif path.startswith("java/"):
        selection.steps.add("java")
        selection.add_tests("connectors/test_*jar* connectors/test_paimon.py interop/test_flink_* interop/test_pyflink_*")
    elif not fnmatch(path, "tests/web/*.mjs"):
        return False
    return True


def select(paths: list[str]) -> Selection | None:
    """The checks for these changed files, or None if they need all checks."""
    selection = Selection()
    for path in paths:
        if not add_file(selection, path):
            print(f"{path} can affect any check, so all of them run", file=sys.stderr)
            return None
    if selection.packages:
        selection.steps.add("test")
    if selection.tests:
        selection.steps.add("system")
    return selection


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def default_base() -> str:
    upstream = git("for-each-ref", "--format=%(upstream)", git("rev-parse", "--symbolic-full-name", "HEAD").strip()).strip()
    return git("merge-base", "HEAD", upstream).strip() if upstream else "HEAD"


def main() -> None:
    base = sys.argv[1] if len(sys.argv) > 1 else default_base()
    names = git("diff", "-z", "--name-only", "--no-renames", base, "--") + git("ls-files", "-z", "--others", "--exclude-standard")
    selection = select([name for name in names.split("\0") if name])
    if selection is None:
        print("everything")
        return
    for kind, values in ("step", selection.steps), ("package", selection.packages), ("tests", selection.tests):
        for value in sorted(values):
            print(kind, value)


if __name__ == "__main__":
    main()
