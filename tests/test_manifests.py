"""The crates' manifests must keep `cargo test` cheap, without hiding a test."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]


def has_doctests(source):
    opening_fences = re.findall(r"^\s*//[/!]\s*```(.*)", source, re.MULTILINE)[::2]
    is_rust = any(re.fullmatch("|(rust|no_run|compile_fail|should_panic).*", language) for language in opening_fences)
    return is_rust or "doc = include_str!" in source


def has_unit_tests(source):
    return re.search(r"#\[(tokio::)?test\b", source) is not None


def test_each_crate_resolves_the_features_of_the_workspace(pytestconfig):
    step = "1" if pytestconfig.option.long else "8"
    command = [sys.executable, ROOT / "dist/unify_features.py", "--check", "--step", step]
    result = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_only_empty_test_targets_are_disabled():
    for manifest in ROOT.glob("crates/*/Cargo.toml"):
        library = tomllib.loads(manifest.read_text()).get("lib", {})
        for file in manifest.parent.glob("src/**/*.rs"):
            for key, has_tests in (("doctest", has_doctests), ("test", has_unit_tests)):
                assert library.get(key, True) or not has_tests(file.read_text()), f"{file} has tests: remove `{key} = false` from {manifest}"
