"""How a script is run in one process, by Streamkeeper or by Flink, and where its checkpoints are."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

NEXMARK = Path(__file__).parents[2] / "crates/bench/src/nexmark"
PACKAGES = ["lang", "util", "net", "io", "nio", "time", "util.concurrent", "util.concurrent.atomic"]


def command(binary: str, flink: str | None, script: Path, heap: str = "2g") -> list[str]:
    """With `flink`, the directory of a distribution, that runs it."""
    if not flink:
        return [binary, "sql", "--quiet", "-f", str(script)]
    opens = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in PACKAGES]
    return ["java", f"-Xmx{heap}", *opens, "-cp", f"{flink}/lib/*", str(NEXMARK / "OnFlink.java"), str(script)]


@contextmanager
def until(word: str, arguments: list[str], directory: Path) -> Iterator[None]:
    """A job has printed a row with this word, and is killed afterwards."""
    output, errors = directory / "output", directory / "errors"
    with output.open("w") as out, errors.open("w") as err:
        process = subprocess.Popen(arguments, stdout=out, stderr=err)
    try:
        while word not in output.read_text():
            if process.poll() is not None:
                sys.exit(errors.read_text()[-3000:])
            time.sleep(0.05)
        yield
    finally:
        process.kill()
        process.wait()
        subprocess.run(["find", directory / "local", "-mindepth", "1", "-delete"], check=True)


def latest(directory: Path) -> tuple[int, Path]:
    """The number of the last complete checkpoint, and its directory."""
    found = [(int(path.parent.name[4:]), path.parent) for path in directory.glob("checkpoints/*/chk-*/_metadata")]
    return max(found, default=(0, directory))
