"""Runs rustdoc on a source tree, and stores and loads the public items that it reports."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tomllib
from pathlib import Path

from .compare import compared_part
from .workspace import Workspace

ROOT = Path(__file__).resolve().parents[2]
RUSTDOC_FLAGS = "-Zunstable-options --output-format json --document-hidden-items --cap-lints allow"


def output(*command: str, cwd: Path = ROOT) -> bytes:
    return subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.PIPE).stdout


def profile_overrides(source: Path) -> list[str]:
    """Returns Cargo options that turn optimization and debug info off, so that all releases share dependency builds."""
    manifest = tomllib.loads((source / "Cargo.toml").read_text())
    packages = manifest.get("profile", {}).get("dev", {}).get("package", {})
    profiles = ["dev", "dev.build-override", *(f'dev.package."{package}"' for package in packages)]
    return [f"--config=profile.{profile}.{setting}" for profile in profiles for setting in ("opt-level=0", "debug=false")]


def clean_other_source(source: Path, target_directory: Path, packages: list[str]) -> None:
    """Removes the workspace crates that another source tree has built. Cargo would take them for up to date."""
    marker = target_directory / "source"
    if marker.exists() and marker.read_text() == str(source):
        return

    if target_directory.exists():
        selection = [f"--package={package}" for package in packages]
        output("cargo", "clean", "--quiet", "--locked", f"--target-dir={target_directory}", *selection, cwd=source)
    target_directory.mkdir(parents=True, exist_ok=True)
    marker.write_text(str(source))


def document(source: Path, destination: Path, target_directory: Path) -> None:
    """Writes the public items of each library crate in `source`, and then the features, to `destination`."""
    # rustdoc's JSON output is unstable, and RUSTC_BOOTSTRAP enables it on a stable toolchain.
    environment = os.environ | {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": RUSTDOC_FLAGS, "CARGO_INCREMENTAL": "0"}
    metadata = json.loads(output("cargo", "metadata", "--no-deps", "--format-version", "1", cwd=source))
    clean_other_source(source, target_directory, [package["name"] for package in metadata["packages"]])
    command = ["cargo", "doc", "--workspace", "--lib", "--no-deps", "--all-features", "--locked", f"--target-dir={target_directory}"]
    command += profile_overrides(source)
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


def load(directory: Path, *, includes_hidden: bool = True) -> Workspace:
    crates = {path.stem: json.loads(path.read_bytes()) for path in (directory / "crates").glob("*.json")}
    return Workspace(crates, json.loads((directory / "features.json").read_text()), includes_hidden=includes_hidden)
