"""Finds the examples of a manual page, runs them in order, and compares their output with the page's.

CONTRIBUTING.md describes the blocks and marks, under "Examples in the manual".
"""

import re
import time
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from harness.manual import OUTPUT_TIMEOUT_S, Shell, save_file, wildcard_pattern

ELEMENT = re.compile(
    r"""^<!--[ ]examples:[ ](?P<client>[^\n]*?)[ ]-->$
    | (?:[Ss]ave\sthis\sas\s`(?P<file>[^`]+)`:\n\n)?
      (?:^<!--[ ]example:[ ](?P<mark>[^\n]*?)[ ]-->\n+)?
      ^(?P<indent>[ ]*)```(?P<language>[\w,]*)\n(?P<code>.*?)^(?P=indent)```$""",
    re.DOTALL | re.MULTILINE | re.VERBOSE,
)
OUTPUT = re.compile(r"(?ms)\n\n```text\n(.*?)\n```$")
# An ellipsis, or a job's id as an argument.
PLACEHOLDER = re.compile(r"…|streamkeeper .* JOB\b")
STATEMENT_END = re.compile(r"(?m)(?<=;) *(?:--.*)?\n")
REPEATABLE_STATEMENT = re.compile(r"(?i)(?:\s|--.*\n)*(SELECT|WITH|TABLE|SHOW|EXPLAIN|DESC|SET|USE|\\d)")
TABLE_RULE = re.compile(r"(?m)^\+?-+(\+-+)*\+?$")
START_CLUSTER = "streamkeeper standalone --set sql.postgres.port=5433 --data-dir ../cluster > ../cluster.log 2>&1 &"


class Client(StrEnum):
    """The program that runs `sql` blocks."""

    LOCAL = "local"
    CLUSTER = "cluster"
    PSQL = "psql"


@dataclass(frozen=True)
class Example:
    line: int
    language: str
    code: str
    client: Client
    # The file that the block is saved as, instead of being run.
    file: str | None
    mark: str | None
    output: str

    @property
    def starts_cluster(self) -> bool:
        return not self.file and bool(re.search(r"(?m)streamkeeper standalone\b.*&$", self.code))


def examples_of(text: str) -> list[Example]:
    """The blocks that are saved or run."""
    examples, client, mark_count = [], Client.LOCAL, 0
    for element in ELEMENT.finditer(text):
        if element["client"]:
            client = Client(element["client"])
            continue

        file, mark, language, code = element.group("file", "mark", "language", "code")
        mark_count += mark is not None
        if mark and re.fullmatch(r"fragment|needs .+", mark):
            continue
        assert mark in (None, "continues", "fails"), f"unknown mark: {mark}"

        commands = "\n".join(re.findall(r"(?m)^\$ .*", code)) if language == "console" else code
        if file or language in ("sql", "sh", "console") and not PLACEHOLDER.search(commands):
            line = text.count("\n", 0, element.start("language")) + 1
            output = OUTPUT.match(text, element.end())
            examples.append(Example(line, language, code, client, file, mark, output[1] if output else ""))

    assert mark_count == text.count("<!-- example:"), "a mark does not stand directly before a block"
    return examples


def is_expected_output(expected: str, stdout: str, stderr: str = "") -> bool:
    if TABLE_RULE.search(expected):
        return is_same_table(expected, stdout)
    if expected.startswith("+I["):
        return expected == stdout

    # An excerpt, in which a page may wrap a long line, and align columns differently.
    printed, position = re.sub(" +", " ", f"{stdout}\n{stderr}"), 0
    for wanted in expected.splitlines():
        found = re.compile(wildcard_pattern(" ".join(wanted.split()))).search(printed, position)
        if not found:
            return False
        position = found.end()
    return True


def is_same_table(expected: str, printed: str) -> bool:
    """Ignores the order of the rows, and what surrounds the table, such as a row count or psql's command tags."""

    def table_lines(text: str) -> list[str]:
        return [line.rstrip() for line in text.splitlines() if line.strip() and line[0] in "+|- "]

    unmatched = table_lines(printed)
    for wanted in sorted(table_lines(expected), key=lambda line: "…" in line):
        match = next((line for line in unmatched if re.fullmatch(wildcard_pattern(wanted), line)), None)
        if match is None:
            return False
        unmatched.remove(match)
    return not unmatched


class PageRun:
    """The shell, the local session and the cluster that the examples of one page share."""

    def __init__(self, shell: Shell, directory: str) -> None:
        self.shell = shell
        self.directory = Path(directory)
        self.has_cluster = False

    def run(self, example: Example) -> None:
        self.has_cluster |= example.starts_cluster
        if example.client != Client.LOCAL and not self.has_cluster and not example.file:
            self.shell.expect(START_CLUSTER, "")
            self.shell.expect("streamkeeper list", "No jobs.")
            self.has_cluster = True

        if example.file:
            save_file(str(self.directory), example.file, example.code)
        elif example.language == "console":
            self.shell.follow_console(example.code)
        else:
            self.check(example)

    def check(self, example: Example) -> None:
        must_fail = example.mark == "fails"
        code, stdout, stderr = self.execute(example, example.code)
        assert (code != 0) == must_fail, f"{example.code}exited with {code}:\n{stdout}\n{stderr}"

        # A table on a cluster shows a write only after its next checkpoint.
        is_repeatable = example.language == "sql" and example.client != Client.LOCAL and not must_fail
        reads = "\n".join(filter(REPEATABLE_STATEMENT.match, STATEMENT_END.split(example.code)))
        deadline = time.monotonic() + OUTPUT_TIMEOUT_S
        while not is_expected_output(example.output, stdout, stderr):
            can_retry = is_repeatable and reads and time.monotonic() < deadline
            assert can_retry, f"{example.code}printed:\n{stdout}\n{stderr}\ninstead of:\n{example.output}"
            time.sleep(1)
            _, stdout, stderr = self.execute(example, reads)

    def execute(self, example: Example, code: str) -> tuple[int, str, str]:
        """Returns the exit code, the standard output and the standard error."""
        if example.language == "sh":
            # `set -e` would end the page's shell.
            command = f"failure=0; trap 'failure=$?' ERR\n{code}trap - ERR; (exit $failure)"
        else:
            script = self.directory / "example.sql"
            script.write_text(code)
            command = f"{self.client_command(example)} -f {script}"

        errors = self.directory / "errors"
        exit_code, stdout = self.shell.run(f"{{ {command}\n}} 2>{errors}")
        return exit_code, stdout, errors.read_text()

    def client_command(self, example: Example) -> str:
        if example.client == Client.PSQL:
            return "psql -X -v ON_ERROR_STOP=1 -h localhost -p 5433"

        command = f"streamkeeper sql --quiet --format {'changelog' if example.output.startswith('+I[') else 'table'}"
        if example.client == Client.CLUSTER:
            return f"{command} -m localhost:8081"

        session = self.directory / "session.sql"
        if example.mark != "continues":
            session.write_text((self.directory / "work/examples/shop/tables.sql").read_text())
        return f"{command} --session {session}"
