"""The SQL examples that need no server run on the sample tables, and print what the manual shows.

The `sql` blocks of a page each run on their own, with the tables of `examples/shop`. A `text` block directly after
one is its output: a changelog, or a table whose rows may come in any order.
"""

import re
import subprocess
from pathlib import Path

import pytest

from harness.paths import ROOT

PAGES = [
    "sql/sql",
    "sql/sql-statements",
    "sql/sql-queries",
    "sql/sql-joins",
    "sql/sql-windows",
    "sql/sql-changelogs",
    "sql/sql-types",
    "connectors/querying-files",
    "connectors/files",
    "connectors/formats",
    "connectors/datagen",
]
EXAMPLE = re.compile(r"(?ms)^```sql\n(.*?)^```$(?:\n\n```text\n(.*?)^```$)?")


def run_example(binary: str, directory: Path, sql: str, output_format: str) -> list[str]:
    """Returns the printed lines, without the row count."""
    command = [binary, "sql", "--quiet", "--init", "examples/shop/tables.sql", "--format", output_format, "--execute", sql]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, f"{sql}\n{done.stderr}"
    return [line for line in done.stdout.splitlines() if not re.fullmatch(r"\d+ rows? in set", line)]


@pytest.mark.parametrize("page", PAGES)
def test_examples(binary: str, tmp_path: Path, page: str) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    examples = EXAMPLE.findall((ROOT / f"docs/{page}.md").read_text())
    assert examples
    for sql, expected in examples:
        if expected.startswith("+I["):
            assert run_example(binary, tmp_path, sql, "changelog") == expected.splitlines(), sql
        else:
            printed = run_example(binary, tmp_path, sql, "table")
            assert not expected or sorted(printed) == sorted(expected.splitlines()), sql
