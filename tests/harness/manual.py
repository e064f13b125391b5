"""Follows a page of the manual literally, in an empty directory.

A block after "Save this as `NAME`:" becomes that file. The commands of all `console` blocks run in one shell, and must succeed. A
command with output is repeated until it prints that, as a reader would; `…` stands for any text within a line.
"""

import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

from harness.paths import ROOT

BLOCK = re.compile(r"(?ms)(?:^Save this as `([^`]+)`:\n\n)?^```(\w+)\n(.*?)^```$")
OUTPUT_TIMEOUT_S = 120
# Pages with fixed ports run in a network namespace of their own.
LOOPBACK_UP = ["ip", "link", "set", "lo", "up"]


class Shell:
    def __init__(self, process: subprocess.Popen[str], output: Path) -> None:
        self.process = process
        self.output = output

    def run(self, command: str) -> tuple[int, str]:
        """Returns the exit code and the output, without trailing spaces."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(f"{{ {command}\n}} </dev/null >{self.output} 2>&1; echo $?\n")
        self.process.stdin.flush()
        code = int(self.process.stdout.readline())
        return code, re.sub(r"(?m) +$", "", self.output.read_text()).strip("\n")

    def expect(self, command: str, expected: str) -> None:
        pattern = ".*".join(map(re.escape, expected.split("…")))
        deadline = time.monotonic() + OUTPUT_TIMEOUT_S
        while True:
            code, output = self.run(command)
            if code == 0 and (not expected or re.fullmatch(pattern, output)):
                print(f"$ {command}\n{output}")
                return
            assert expected, f"$ {command}\nexited with {code}:\n{output}"
            assert time.monotonic() < deadline, f"$ {command}\nprinted:\n{output}\ninstead of:\n{expected}"
            time.sleep(0.5)


def follow(page: str, binary: str, directory: str, replacements: Iterable[tuple[str, str]] = ()) -> None:
    """Runs the page's commands in the subdirectory `work`."""
    text = (ROOT / "docs" / page).read_text()
    for old, new in replacements:
        text = text.replace(old, new)
    programs, work = Path(directory, "bin"), Path(directory, "work")
    programs.mkdir()
    work.mkdir(exist_ok=True)
    (programs / "streamkeeper").symlink_to(binary)
    environment = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
    with subprocess.Popen(["bash"], cwd=work, env=environment, start_new_session=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        shell = Shell(process, Path(directory, "output"))
        try:
            for name, language, content in BLOCK.findall(text):
                if name:
                    (work / name).write_text(content)
                elif language == "console":
                    for step in re.split(r"(?m)^\$ ", content)[1:]:
                        command, _, expected = step.partition("\n")
                        shell.expect(command, expected.rstrip("\n"))
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
