#!/usr/bin/env python3
"""Checks that the working tree still has the public Rust API of every release.

    dist/check_api.py               # all releases
    dist/check_api.py fa0267de      # one release, or any other commit

It compares paths, kinds, fields, variants, methods, signatures, bounds, trait items, trait impls and Cargo
features of all published library crates. It follows re-exports across crates, and counts hidden items as present. It
does not compare lifetimes, the bounds of trait impls, or which feature an item needs.

All public items of the releases before 0.2.0 are protected, including hidden ones. From 0.2.0 on, only the items that
rustdoc shows are protected, so a hidden item that those releases added may change.

`api/known/RELEASE.txt` lists the known exceptions, as lines of this script's output. The public items of each
release are cached in `target/api`, so only the first run builds the releases.
"""

from __future__ import annotations

import argparse
import gc
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

from api.compare import compare
from api.rustdoc import ROOT, document, load, output

RELEASES = ["86eee26", "fa0267de", "dfbc00b4", "85261683", "d1178fa1"]
LAST_RELEASE_WITH_PROTECTED_HIDDEN_ITEMS = "85261683"
KNOWN_DIFFERENCES = ROOT / "dist/api/known"


def protects_hidden_items(release: str) -> bool:
    later_commits = output("git", "rev-list", "--max-count=1", f"{LAST_RELEASE_WITH_PROTECTED_HIDDEN_ITEMS}..{release}")
    return not later_commits


def document_release(release: str, cache: Path) -> Path:
    """Returns the directory with the public items of a release, and writes them unless they are cached."""
    # The JSON format and the paths of the standard library depend on the compiler.
    compiler = output("rustc", "--version").decode().split()[1]
    commit = output("git", "rev-parse", "--verify", f"{release}^{{commit}}").decode()[:12]
    directory = cache / f"{commit}-{compiler}"
    if not (directory / "features.json").exists():
        with tempfile.TemporaryDirectory() as source:
            subprocess.run(["tar", "-xC", source], input=output("git", "archive", commit), check=True)
            document(Path(source), directory, cache / "build")
    return directory


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("releases", nargs="*", default=RELEASES, help="commits to compare with (all releases)")
    parser.add_argument("--cache", type=Path, default=ROOT / "target/api", help="cache directory (target/api)")
    parser.add_argument("--no-build", action="store_true", help="reuse the working tree's JSON from the last run")
    arguments = parser.parse_args()
    # Collecting garbage among millions of JSON objects would take three quarters of the time.
    gc.disable()
    cache = arguments.cache.resolve()
    # The working tree is built last, so that the next run can reuse its crates.
    directories = {release: document_release(release, cache) for release in arguments.releases}
    if not arguments.no_build:
        # Not the usual target directory: RUSTC_BOOTSTRAP would make the next build start over.
        document(ROOT, cache / "current", cache / "build")
    current = load(cache / "current")
    failures = 0
    for release, directory in directories.items():
        exceptions = KNOWN_DIFFERENCES / f"{release}.txt"
        known = set(exceptions.read_text().splitlines()) if exceptions.exists() else set()
        breaks = compare(load(directory, includes_hidden=protects_hidden_items(release)), current)
        unexpected = [found for found in breaks if f"{found.path}: {found.change}" not in known]
        print(f"# {release}: {len(unexpected)} incompatible changes, {len(breaks) - len(unexpected)} known")
        for found in unexpected:
            print(f"{found.path}: {found.change}\n{textwrap.indent(found.detail, '    ')}".rstrip())
        failures += len(unexpected)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
