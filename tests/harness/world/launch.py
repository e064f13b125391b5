"""Starts the simulator. This is the only module of the package that runs outside it."""

import os
import subprocess
import sys
from pathlib import Path

from harness.paths import BINARY, ROOT

SIMULATOR = Path(BINARY).with_name("streamkeeper-simulator")
# PostgreSQL does not run as root, so a user keeps its id.
UNSHARE = ["unshare", *([] if os.getuid() == 0 else ["--user", "--map-current-user", "--keep-caps"]),
           "--pid", "--fork", "--kill-child", "--mount-proc", "--net"]
SOURCE_DIRECTORIES = ["tests", "crates/streamkeeper/tests/cluster", "crates/keeper/tests/foreign"]
# The environment moves each process's stack, whose addresses seed some hash maps. So it must not vary.
ENVIRONMENT = {
    "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/dev/shm",
    "TMPDIR": "/dev/shm",
    "LC_ALL": "C.UTF-8",
    "PYTHONPATH": ":".join(str(ROOT / directory) for directory in SOURCE_DIRECTORIES),
    "PYTHONPYCACHEPREFIX": str(ROOT / "target/world/pycache"),
}


def simulate(seed: int, directory: Path, *arguments: object) -> subprocess.CompletedProcess[str]:
    """Runs Python with these arguments in the simulator. The file `directory/switches` gets each thread switch."""
    directory.mkdir(parents=True, exist_ok=True)
    command = [*UNSHARE, SIMULATOR, seed, "switches", sys.executable, *arguments]
    with open(directory / "output", "w") as output:
        done = subprocess.run(list(map(str, command)), cwd=directory, env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=False)
    return subprocess.CompletedProcess(command, done.returncode, (directory / "output").read_text())
