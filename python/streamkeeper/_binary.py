"""Finds the `streamkeeper` command."""

from __future__ import annotations

import os
import shutil
import sysconfig
from pathlib import Path


def binary() -> str:
    """The command that was installed with this package, unless $STREAMKEEPER_BINARY names another."""
    if named := os.environ.get("STREAMKEEPER_BINARY"):
        return named
    # Where pip puts commands: in an environment, for a user, and with `pip install --target`.
    package = Path(__file__).resolve().parent
    places = [sysconfig.get_path("scripts"), sysconfig.get_path("scripts", f"{os.name}_user"), str(package.parent / "bin")]
    for place in places:
        command = Path(place, "streamkeeper")
        if command.is_file():
            return str(command)
    if found := shutil.which("streamkeeper"):
        return found
    message = "cannot find the streamkeeper binary: reinstall this package, or set STREAMKEEPER_BINARY to its path"
    raise FileNotFoundError(message)
