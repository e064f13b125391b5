#!/usr/bin/env python3
"""Keeps `cargo test -p CRATE` from rebuilding what `cargo test --workspace` has built.

    dist/unify_features.py                     # rewrites the dependencies of crates/test-features
    dist/unify_features.py --check             # only lists the packages that would be built again
    dist/unify_features.py --check --step 8    # checks `cargo build` and every eighth crate

Cargo enables the features that the selected crates ask for, so each selection can need another build of `tokio` or
`syn`, and of everything above them. `crates/test-features` asks for the features of the whole workspace. It is a
dev-dependency of every crate, so it does not affect programs that depend on Streamkeeper.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[1]
MANIFEST = ROOT / "crates/test-features/Cargo.toml"
MARKER = "# dist/unify_features.py generates the rest of this file.\n"
# With an explicit target, Cargo's unit graph distinguishes build dependencies from the others.
TARGET = "x86_64-unknown-linux-gnu"


class Library(NamedTuple):
    """One build of a package's library."""

    package_id: str
    is_build_dependency: bool


def cargo_json(*arguments: str) -> Any:
    # The unit graph is an unstable option. Nothing is compiled with this variable.
    environment = {**os.environ, "RUSTC_BOOTSTRAP": "1"}
    return json.loads(subprocess.check_output(["cargo", "-q", *arguments], cwd=ROOT, env=environment))


def resolved_features(*selection: str, command: str = "test") -> dict[Library, list[str]]:
    graph = cargo_json(command, *selection, "--target", TARGET, "-Zunstable-options", "--unit-graph")
    return {
        Library(unit["pkg_id"], unit["platform"] is None): unit["features"]
        for unit in graph["units"]
        if unit["mode"] == "build" and unit["target"]["kind"][0] not in ("custom-build", "bin", "example")
    }


def rebuilt_libraries(crates: list[str], unified: dict[Library, list[str]]) -> dict[Library, list[str]]:
    """Returns the libraries whose features differ from `unified`, each with the commands that cause that."""
    rebuilt: dict[Library, list[str]] = {}
    commands = {f"cargo test -p {crate}": resolved_features("-p", crate) for crate in crates}
    # A plain build lacks `test-features`, so it differs if that crate retains the features of a removed dependency.
    commands["cargo build"] = resolved_features(command="build")
    for command, libraries in commands.items():
        for library, features in libraries.items():
            if features != unified.get(library):
                rebuilt.setdefault(library, []).append(command)
    return rebuilt


def dependency_line(library: Library, features: list[str]) -> str:
    name, version = library.package_id.split("#")[1].split("@")
    major, minor = version.split(".")[:2]
    series = major if major != "0" else f"0.{minor}"
    key = f"{name}-{series.replace('.', '-')}"
    return f'{key} = {{ package = "{name}", version = "{series}", default-features = false, features = {json.dumps(features)} }}\n'


def write_manifest(libraries: dict[Library, list[str]]) -> None:
    text = MANIFEST.read_text().partition(MARKER)[0] + MARKER
    for section, is_build_dependency in (("dependencies", False), ("build-dependencies", True)):
        text += f"\n[{section}]\n"
        for library, features in sorted(libraries.items()):
            if library.is_build_dependency == is_build_dependency:
                text += dependency_line(library, features)
    MANIFEST.write_text(text)


def unify(crates: list[str]) -> dict[Library, list[str]]:
    """Rewrites the manifest. Returns the libraries that are still rebuilt."""
    listed: dict[Library, list[str]] = {}
    write_manifest(listed)
    unified = resolved_features("--workspace")

    # A listed package brings its own dependencies into each selection, and their features can differ in turn.
    while True:
        rebuilt = rebuilt_libraries(crates, unified)
        missing = [library for library in rebuilt if library.package_id.startswith("registry+") and library not in listed]
        if not missing:
            return rebuilt
        listed.update({library: unified[library] for library in missing})
        write_manifest(listed)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--step", type=int, default=1)
    arguments = parser.parse_args()

    packages = cargo_json("metadata", "--no-deps", "--format-version=1")["packages"]
    # The tests of a procedural macro are built for the host, where the features of the target do not apply.
    crates = [package["name"] for package in packages if package["targets"][0]["kind"] != ["proc-macro"]]
    rebuilt = rebuilt_libraries(crates[:: arguments.step], resolved_features("--workspace")) if arguments.check else unify(crates)

    for library, causes in sorted(rebuilt.items()):
        print(f"{library.package_id.split('#')[1]} is rebuilt by {', '.join(causes)}")
    if rebuilt:
        print("Run dist/unify_features.py. Enable the features of our own crates in the [dev-dependencies] of those listed.")
    return 1 if rebuilt else 0


if __name__ == "__main__":
    sys.exit(main())
