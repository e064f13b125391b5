"""Programs that Debian does not have, from conda-forge."""

from __future__ import annotations

import os
import shutil
import subprocess

FOREIGN = os.path.abspath(os.environ.get("FOREIGN_DIR", os.path.join(os.path.dirname(__file__), "../../../../target/foreign")))


def installed(name: str, *packages: str) -> str | None:
    """The directory `name` among the foreign programs, with these packages; None if they cannot be had."""
    prefix = f"{FOREIGN}/{name}"
    if not os.path.exists(f"{prefix}/complete"):
        if shutil.which("micromamba") is None:
            return None
        shutil.rmtree(prefix, ignore_errors=True)
        if subprocess.run(["micromamba", "create", "-y", "-q", "-p", prefix, "-c", "conda-forge", *packages], check=False).returncode != 0:
            return None
        open(f"{prefix}/complete", "w", encoding="utf-8").close()
    return prefix
