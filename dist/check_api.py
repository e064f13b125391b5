#!/usr/bin/env python3
"""Checks that the working tree still has the public Rust API of every release.

    dist/check_api.py               # all releases
    dist/check_api.py fa0267de      # one release, or any other commit

It compares paths, kinds, fields, variants, methods, signatures, bounds, trait items, trait impls and Cargo
features of all published library crates. It follows re-exports across crates, and counts hidden items as present. It
does not compare lifetimes, the bounds of trait impls, or which feature an item needs.

`api/known/RELEASE.txt` lists the known exceptions, as lines of this script's output. The public items of each
release are cached in `target/api`, so only the first run builds the releases.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

from api.compare import compare, compared_part
from api.workspace import Workspace

RELEASES = ["86eee26", "fa0267de", "dfbc00b4", "85261683"]
ROOT = Path(__file__).resolve().parents[1]
KNOWN_DIFFERENCES = ROOT / "dist/api/known"
RUSTDOC_FLAGS = "-Zunstable-options --output-format json --document-hidden-items --cap-lints allow"


def output(*command: str, cwd: Path = ROOT) -> bytes:
    return subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.PIPE).stdout


def document(source: Path, destination: Path, target_directory: Path) -> None:
    """Writes the public items of each library crate in `source`, and then the features, to `destination`."""
    # rustdoc's JSON output is unstable, and RUSTC_BOOTSTRAP enables it on a stable toolchain.
    environment = os.environ | {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": RUSTDOC_FLAGS, "CARGO_INCREMENTAL": "0"}
    metadata = json.loads(output("cargo", "metadata", "--no-deps", "--format-version", "1", cwd=source))
    command = ["cargo", "doc", "--workspace", "--lib", "--no-deps", "--all-features", "--locked", f"--target-dir={target_directory}"]
    # The first release optimizes all dependencies, which would only slow down the build of macros and C libraries.
    command += ['--config=profile.dev.package."*".opt-level=0']
    # An unpublished package has no API to keep, and the fuzzer's feature would compile libFuzzer.
    packages = [package for package in metadata["packages"] if package["publish"] != []]
    command += [f"--exclude={package['name']}" for package in metadata["packages"] if package not in packages]
    subprocess.run(command, cwd=source, env=environment, check=True)
    shutil.rmtree(destination, ignore_errors=True)
    (destination / "crates").mkdir(parents=True)
    for package in packages:
        for target in package["targets"]:
            if {"lib", "proc-macro"} & set(target["kind"]):
                name = f"{target['name'].replace('-', '_')}.json"
                crate = json.loads((target_directory / "doc" / name).read_bytes())
                (destination / "crates" / name).write_text(json.dumps(compared_part(crate)))
    features = {package["name"]: package["features"] for package in packages}
    (destination / "features.json").write_text(json.dumps(features))


def load(directory: Path) -> Workspace:
    crates = {path.stem: json.loads(path.read_bytes()) for path in (directory / "crates").glob("*.json")}
    return Workspace(crates, json.loads((directory / "features.json").read_text()))


def load_release(release: str, cache: Path) -> Workspace:
    # The JSON format and the paths of the standard library depend on the compiler.
    compiler = output("rustc", "--version").decode().split()[1]
    commit = output("git", "rev-parse", "--verify", f"{release}^{{commit}}").decode()[:12]
    directory = cache / f"{commit}-{compiler}"
    if not (directory / "features.json").exists():
        with tempfile.TemporaryDirectory() as source:
            # The releases share a target directory. With -m their files are newer than what is built there.
            subprocess.run(["tar", "-xmC", source], input=output("git", "archive", commit), check=True)
            document(Path(source), directory, cache / "build")
    return load(directory)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("releases", nargs="*", default=RELEASES, help="commits to compare with (all releases)")
    parser.add_argument("--cache", type=Path, default=ROOT / "target/api", help="cache directory (target/api)")
    parser.add_argument("--no-build", action="store_true", help="reuse the working tree's JSON from the last run")
    arguments = parser.parse_args()
    # Collecting garbage among millions of JSON objects would take three quarters of the time.
    gc.disable()
    cache = arguments.cache.resolve()
    if not arguments.no_build:
        # Not the usual target directory: RUSTC_BOOTSTRAP would make the next build start over.
        document(ROOT, cache / "current", cache / "current-build")
    current = load(cache / "current")
    failures = 0
    for release in arguments.releases:
        exceptions = KNOWN_DIFFERENCES / f"{release}.txt"
        known = set(exceptions.read_text().splitlines()) if exceptions.exists() else set()
        breaks = compare(load_release(release, cache), current)
        unexpected = [found for found in breaks if f"{found.path}: {found.change}" not in known]
        print(f"# {release}: {len(unexpected)} incompatible changes, {len(breaks) - len(unexpected)} known")
        for found in unexpected:
            print(f"{found.path}: {found.change}\n{textwrap.indent(found.detail, '    ')}".rstrip())
        failures += len(unexpected)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
