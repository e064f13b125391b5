"""Every complete example of the SQL pages and the guides runs, and prints what the manual shows."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness.install import UNSHARE
from harness.manual import LOOPBACK_UP, open_shell
from harness.manual_examples import Client, PageRun, examples_of, is_expected_output
from harness.paths import ROOT
from harness.servers.postgres import Postgres

DOCS = ROOT / "docs"
POSTGRES_MARK = "<!-- server: postgres -->"


def page_examples(page):
    text = (DOCS / f"{page}.md").read_text()
    is_followed = page.startswith(("sql/", "guides/")) or "<!-- examples: " in text
    return examples_of(text) if is_followed else []


def pages():
    for path in sorted(DOCS.rglob("*.md")):
        page = str(path.relative_to(DOCS).with_suffix(""))
        try:
            examples = page_examples(page)
        except (AssertionError, ValueError) as error:
            error.add_note(f"in docs/{page}.md")
            raise
        has_postgres = POSTGRES_MARK in path.read_text()
        marks = [pytest.mark.netns, pytest.mark.nightly] if has_postgres else [pytest.mark.needs("netns")]
        if has_postgres or any(example.client == Client.PSQL or "psql " in example.code for example in examples):
            marks.append(pytest.mark.needs("postgres"))
        if examples:
            yield pytest.param(page, marks=marks)


@pytest.mark.parametrize("page", list(pages()))
def test_examples(binary, directory, cleanup, monkeypatch, page):
    # Examples name default ports and real hosts, so they run in a private network. With PostgreSQL, the whole test does.
    launcher = UNSHARE
    if POSTGRES_MARK in (DOCS / f"{page}.md").read_text():
        launcher = []
        subprocess.run(LOOPBACK_UP, check=True)
        Path(directory).chmod(0o755)
        Path(directory, "postgres").mkdir()
        postgres = Postgres(f"{directory}/postgres")
        postgres.port = 5432
        cleanup.callback(postgres.stop)
        postgres.start()
    # Python UDFs need an interpreter with pyarrow.
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    shutil.copytree(ROOT / "examples", Path(directory, "work/examples"))

    with open_shell(binary, directory, launcher) as shell:
        shell.expect(" ".join(LOOPBACK_UP), "")
        run = PageRun(shell, directory)
        for example in page_examples(page):
            try:
                run.run(example)
            except AssertionError as error:
                error.add_note(f"in docs/{page}.md:{example.line}")
                raise


def test_only_marked_blocks_and_evident_fragments_are_left_out():
    blocks = [
        "```sql\nSELECT 1;\n```\n\n```text\n+I[1]\n```",
        "```sql\nSELECT … FROM t;\n```",
        "```sh\nstreamkeeper cancel JOB\n```",
        "<!-- example: needs Kafka -->\n\n```sql\nSELECT 2;\n```",
        "<!-- examples: psql -->",
        "```console\n$ date\n… UTC …\n```",
    ]
    examples = examples_of("\n\n".join(blocks))
    assert [(example.line, example.client, example.output) for example in examples] == [(1, "local", "+I[1]"), (25, "psql", "")]
    with pytest.raises(AssertionError, match="unknown mark"):
        examples_of("<!-- example: skip -->\n\n```sql\nSELECT 1;\n```")


def test_wrong_output_is_detected():
    table = "+---+\n| a |\n+---+\n| 1 |\n| 2 |\n+---+"
    assert is_expected_output(table, "+---+\n| a |\n+---+\n| 2 |\n| 1 |\n+---+\n2 rows in set")
    assert not is_expected_output(table, table.replace("2", "1"))
    assert not is_expected_output(table, table + "\n| 3 |")
    assert not is_expected_output("+I[1]\n+I[2]", "+I[2]\n+I[1]")
    assert is_expected_output("Join(…)\nScan", "Calc\n+- Join(a)\n   +- Scan")
    assert not is_expected_output("Scan\nJoin(…)", "Calc\n+- Join(a)\n   +- Scan")
