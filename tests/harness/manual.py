"""Follows a page of the manual literally, in an empty directory.

A block after "Save this as `NAME`:" becomes that file. The commands of all `console` blocks run in one shell, and must succeed. A
command with output is repeated until it prints that, as a reader would; `…` stands for any text within a line.
"""

import contextlib
import os
import re
import select
import signal
import subprocess
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from harness.paths import ROOT

BLOCK = re.compile(r"(?ms)(?:^Save this as `([^`]+)`:\n\n)?^```(\w+)\n(.*?)^```$")
OUTPUT_TIMEOUT_S = 120
COMMAND_TIMEOUT_S = 300
# Pages with fixed ports run in a network namespace of their own.
LOOPBACK_UP = ["ip", "link", "set", "lo", "up"]


def wildcard_pattern(expected: str) -> str:
    return ".*?".join(map(re.escape, expected.split("…")))


class Shell:
    def __init__(self, process: subprocess.Popen[str], output: Path) -> None:
        self.process = process
        self.output = output

    def run(self, command: str) -> tuple[int, str]:
        """Returns the exit code and the output, without trailing spaces."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(f"{{ {command}\n}} </dev/null >{self.output} 2>&1; echo $?\n")
        self.process.stdin.flush()
        assert select.select([self.process.stdout], [], [], COMMAND_TIMEOUT_S)[0], f"$ {command}\ndid not end"
        code = int(self.process.stdout.readline())
        return code, re.sub(r"(?m) +$", "", self.output.read_text()).strip("\n")

    def expect(self, command: str, expected: str) -> None:
        pattern = wildcard_pattern(expected)
        deadline = time.monotonic() + OUTPUT_TIMEOUT_S
        while True:
            code, output = self.run(command)
            if code == 0 and (not expected or re.fullmatch(pattern, output)):
                print(f"$ {command}\n{output}")
                return
            assert expected, f"$ {command}\nexited with {code}:\n{output}"
            assert time.monotonic() < deadline, f"$ {command}\nprinted:\n{output}\ninstead of:\n{expected}"
            time.sleep(0.5)

    def follow_console(self, content: str) -> None:
        for step in re.split(r"(?m)^\$ ", content)[1:]:
            command, _, expected = step.partition("\n")
            self.expect(command, expected.rstrip("\n"))


@contextlib.contextmanager
def open_shell(binary: str, directory: str, launcher: Iterable[str] = ()) -> Iterator[Shell]:
    """A shell in the subdirectory `work`. Its background processes end with it."""
    programs, work = Path(directory, "bin"), Path(directory, "work")
    programs.mkdir()
    work.mkdir(exist_ok=True)
    (programs / "streamkeeper").symlink_to(binary)
    environment = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
    command = [*launcher, "bash"]
    with subprocess.Popen(command, cwd=work, env=environment, start_new_session=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Shell(process, Path(directory, "output"))
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def save_file(directory: str, name: str, content: str) -> None:
    path = Path(directory, "work", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)


def follow(page: str, binary: str, directory: str, replacements: Iterable[tuple[str, str]] = ()) -> None:
    """Runs the page's commands in the subdirectory `work`."""
    text = (ROOT / "docs" / page).read_text()
    for old, new in replacements:
        text = text.replace(old, new)
    with open_shell(binary, directory) as shell:
        for name, language, content in BLOCK.findall(text):
            if name:
                save_file(directory, name, content)
            elif language == "console":
                shell.follow_console(content)
