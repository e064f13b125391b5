"""Finds the `streamkeeper` command."""

from __future__ import annotations

import functools
import os
import shutil
import sysconfig
from pathlib import Path


def binary() -> str:
    """The command that was installed with this package, unless $STREAMKEEPER_BINARY names another."""
    if named := os.environ.get("STREAMKEEPER_BINARY"):
        return named
    return _installed_binary()


@functools.cache
def _installed_binary() -> str:
    """Searches only once, because the search would be a noticeable part of each small query."""
    # Where pip puts commands: in an environment, for a user, and with `pip install --target`.
    package = Path(__file__).resolve().parent
    places = [sysconfig.get_path("scripts"), sysconfig.get_path("scripts", f"{os.name}_user"), str(package.parent / "bin")]
    for place in places:
        command = Path(place, "streamkeeper")
        if command.is_file():
            return str(command)
    if found := shutil.which("streamkeeper"):
        return os.path.abspath(found)
    message = "cannot find the streamkeeper binary: reinstall this package, or set STREAMKEEPER_BINARY to its path"
    raise FileNotFoundError(message)
