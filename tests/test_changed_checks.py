"""`.ci/run --changed` selects the checks of a change, and all checks for a file that it does not know."""

import runpy
from pathlib import Path

ROOT = Path(__file__).parents[1]
CHANGED = runpy.run_path(str(ROOT / ".ci/changed.py"))
select = CHANGED["select"]


def test_connector_selects_its_own_tests():
    selection = select(["crates/connectors/src/kafka/mod.rs"])
    assert selection.steps == {"fmt", "clippy", "test", "system"}
    assert selection.packages == {"streamkeeper-connectors", "streamkeeper-test-imports"}
    assert "tests/connectors/test_kafka.py" in selection.tests
    assert not any("iceberg" in path for path in selection.tests)


def test_shared_or_unknown_file_selects_everything():
    for path in "Cargo.lock", "crates/dataflow/src/lib.rs", "crates/kafka/Cargo.toml", "tests/harness/servers/kafka.py", ".ci/run", "new.txt":
        assert select(["README.md", path]) is None, path


def test_each_rule_names_existing_code_and_tests():
    for prefix in CHANGED["SYSTEM_TESTS"] | CHANGED["TESTING_PACKAGES"]:
        assert list(ROOT.glob(f"crates/{prefix}*")), prefix
    for patterns in CHANGED["SYSTEM_TESTS"].values():
        CHANGED["Selection"]().add_tests(patterns)
