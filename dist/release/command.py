"""Compiles the `streamkeeper` binary and its JARs, and generates its man pages and shell completions."""

from __future__ import annotations

import gzip
import os
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "python"))
from build_wheel import machine_of

# The version of RHEL 7, which many Hadoop hosts still run.
OLDEST_GLIBC = "2.17"


@dataclass
class Release:
    """The binary to package, the output directory, the compression level and the JARs."""

    binary: Path
    out: Path
    level: int
    jars: list[Path] = field(default_factory=list)
    workspace: dict[str, str] = field(default_factory=lambda: tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"])

    @property
    def version(self) -> str:
        return self.workspace["version"]

    @property
    def address(self) -> str:
        """The project's URL from Cargo.toml, or an empty string if it is not set."""
        return self.workspace.get("repository", "")

    @property
    def machine(self) -> str:
        return machine_of(self.binary)[0]

    def gzip(self, content: bytes) -> bytes:
        # A fixed timestamp makes the archive reproducible.
        return gzip.compress(content, self.level, mtime=0)


def compile_static(machine: str) -> Path:
    """Compiles a statically linked binary, and returns its path."""
    return _compile(f"{machine}-unknown-linux-musl")


def compile_for_glibc(machine: str) -> Path:
    """Compiles a dynamically linked binary, which can load the Kerberos library, and returns its path."""
    return _compile(f"{machine}-unknown-linux-gnu", f".{OLDEST_GLIBC}")


def _compile(target: str, version_suffix: str = "") -> Path:
    commit = subprocess.run(["git", "rev-parse", "--short=8", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()
    environment = {**os.environ, "STREAMKEEPER_COMMIT": commit, "CARGO_INCREMENTAL": "0"}
    command = ["cargo", "zigbuild", "--locked", "--profile", "dist", "-p", "streamkeeper", "--bin", "streamkeeper", "--target", target + version_suffix]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)
    return Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"), target, "dist/streamkeeper")


def compile_jars() -> list[Path]:
    """Compiles the modules of `java/`, and returns the paths of their JARs."""
    if not shutil.which("mvn"):
        raise SystemExit("cannot build the JARs: install Maven and a JDK, 11 or later")
    project = ROOT / "java"
    subprocess.run(["mvn", "-q", "-B", "-f", project, "package", "-Dmaven.test.skip"], check=True)
    return [pom.parent / f"target/streamkeeper-{pom.parent.name}.jar" for pom in sorted(project.glob("*/pom.xml"))]


def strip_symbols(binary: Path, out: Path) -> Path:
    """Copies the binary into `out` without its symbols, and returns the path of the copy."""
    stripped = out / "streamkeeper"
    for strip in ("strip", f"{machine_of(binary)[0]}-linux-gnu-strip"):
        try:
            if subprocess.run([strip, "-o", stripped, binary], stderr=subprocess.DEVNULL, check=False).returncode == 0:
                return stripped
        except FileNotFoundError:
            continue
    stripped.write_bytes(binary.read_bytes())  # No installed `strip` supports this architecture.
    stripped.chmod(0o755)
    return stripped


def generated_files(binary: Path, out: Path) -> dict[str, str]:
    """Returns the man pages and shell completions, keyed by their paths under `share`.

    A cross-compiled binary cannot run here, so it reuses the files that the native build cached in `out`.
    """
    cache = out / ".generated"
    shells = {"bash": "bash-completion/completions/streamkeeper", "zsh": "zsh/site-functions/_streamkeeper", "fish": "fish/vendor_completions.d/streamkeeper.fish"}
    try:
        for shell, path in shells.items():
            (cache / path).parent.mkdir(parents=True, exist_ok=True)
            (cache / path).write_bytes(subprocess.run([binary, "completion", shell], capture_output=True, check=True).stdout)
        (cache / "man/man1").mkdir(parents=True, exist_ok=True)
        subprocess.run([binary, "manual", cache / "man/man1"], check=True)
    except OSError as error:
        if not cache.is_dir():
            message = f"cannot run {binary} ({error}): build the release for the host's architecture first"
            raise SystemExit(message) from error
    return {str(path.relative_to(cache)): path.read_text() for path in sorted(cache.rglob("*")) if path.is_file()}
