"""Each entrance runs statements of ten times the usual size, and survives those beyond a limit in 3 GiB of address space."""

import functools
import json
import resource
import subprocess
import urllib.error
import zipfile
from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest

from harness.checks import until
from harness.clusters.repairs import Standalone
from harness.generators.workbooks import ods_cell, ods_row, write_ods, write_xls, write_xlsx
from server import free_port

ADDRESS_SPACE = (3 << 30, 3 << 30)
# The PostgreSQL port interprets a query that reads no table, instead of planning it.
CREATE_TABLE = "CREATE TABLE ids (id INT) WITH ('connector' = 'datagen', 'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '3')"
TABLE = "WITH t AS (SELECT id FROM ids)"


class RejectedError(Exception):
    pass


def joined(count: int, item: str, separator: str = ", ") -> str:
    return separator.join(item.format(n=n, next=n + 1) for n in range(count))


def union(count: int, branch: str) -> str:
    return f"{TABLE} SELECT COUNT(*) FROM ({joined(count, branch, ' UNION ALL ')}) AS u"


def levels(count: int, query: str) -> str:
    return f"{TABLE}, c0 AS (SELECT id FROM t), {joined(count, 'c{next} AS (' + query + ')')} SELECT COUNT(*) FROM c{count}"


def grouped(sets: str) -> str:
    return f"{TABLE} SELECT COUNT(*) FROM (SELECT COUNT(*) FROM (SELECT DISTINCT {joined(10, 'id + {n} AS k{n}')} FROM t) AS d GROUP BY {sets}) AS g"


CUBE = f"CUBE ({joined(10, 'k{n}')})"
# name: query, count
LARGE = {
    "constant branches": (union(1000, "SELECT {n} AS n, 'row {n}' AS name"), 1000),
    "VALUES branches": (union(1000, "VALUES ({n})"), 1000),
    "filtered branches": (union(1000, "SELECT {n} AS n, id + 1 AS m FROM t WHERE id > 1 AND id < {n} + 9"), 2000),
    "cube": (grouped(CUBE), 3 * 1023 + 1),
    "IN list": (f"{TABLE} SELECT COUNT(*) FROM t WHERE id + 1 IN ({joined(20_000, '{n}')})", 3),
    "columns": (f"{TABLE} SELECT COUNT(*) FROM (SELECT {joined(1000, 'id + {n} AS k{n}')} FROM t) AS w", 3),
    "doubling views": (levels(30, "SELECT id FROM c{n} UNION SELECT id FROM c{n}"), 3),
}
# name: query, a pattern for the error
TOO_LARGE = {
    "branches": (union(6000, "SELECT {n}"), "more than 5000 queries"),
    "threads": (union(1000, "SELECT MAX(id) FROM t WHERE id < {n}"), "MiB of address space"),
    "joins": (f"{TABLE} SELECT 1 FROM t {joined(5000, 'JOIN t t{n} ON t.id = t{n}.id', ' ')}", "500 consecutive operators|10000 keywords"),
    "scalar subqueries": (f"{TABLE} SELECT {joined(700, '(SELECT MAX(id) FROM t WHERE id = {n})')} FROM t", "500 consecutive operators"),
    "cubes": (grouped(f"{CUBE}, {CUBE}"), "1024 grouping sets"),
    "rollup": (grouped(f"ROLLUP ({joined(9000, 'k1')})"), "1024 grouping sets"),
    "IN list": (f"{TABLE} SELECT 1 FROM t WHERE id IN ({joined(900_000, '1', ',')})", "statement is too (long|large)"),
    "doubling fields": (levels(40, "SELECT ROW(id, id) AS id FROM c{n}"), "100000 columns"),
    "doubling columns": (levels(40, "SELECT * FROM c{n} AS x, c{n} AS y"), "100000 columns"),
    "parentheses": (f"SELECT {'(' * 2000}1{')' * 2000}", "nested too deeply"),
}


def ask_cli(binary: str, directory: str, query: str) -> int:
    script = Path(directory, "query.sql")
    script.write_text(f"SET 'execution.runtime-mode' = 'batch'; {CREATE_TABLE};\n{query};")
    done = subprocess.run([binary, "sql", "--quiet", "--format", "csv", "-f", script], cwd=directory, check=False, capture_output=True,
                          text=True, timeout=120, preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, ADDRESS_SPACE))
    assert done.returncode >= 0, f"the process was aborted: {done.stderr[:500]}"
    if done.returncode != 0:
        raise RejectedError(done.stderr[:1000])
    return int(done.stdout.split()[-1])


def ask_gateway(cluster: Standalone, query: str) -> int:
    session = "/v1/sessions/" + cluster.post("/v1/sessions", {"properties": {"execution.runtime-mode": "batch"}})["sessionHandle"]
    try:
        operation = cluster.post(f"{session}/statements", {"statement": query})["operationHandle"]
        next_page = f"{session}/operations/{operation}/result/0"
        rows = []

        def has_ended() -> bool:
            nonlocal next_page
            page = cluster.get(next_page)
            next_page = page.get("nextResultUri")
            rows.extend((page.get("results") or {}).get("data", []))
            return page["resultType"] == "EOS"

        until("the result", has_ended)
        return rows[0]["fields"][0]
    except urllib.error.HTTPError as error:
        raise RejectedError(json.load(error)["errors"][0][:1000]) from error


def ask_postgres(port: int, query: str) -> int:
    with psycopg.connect(host="127.0.0.1", port=port, user="postgres", autocommit=True) as connection:
        try:
            return connection.execute(query.encode()).fetchall()[0][0]
        except psycopg.DatabaseError as error:
            raise RejectedError(str(error)[:1000]) from error


@pytest.fixture(params=["cli", "gateway", "postgres"])
def ask(request, binary, directory, cleanup) -> Callable[[str], int]:
    """Returns the only value of a query's result."""
    if request.param == "cli":
        return functools.partial(ask_cli, binary, directory)

    port = free_port()
    cluster = Standalone(binary, directory, f"sql.postgres.port={port}")
    cleanup.callback(cluster.kill)
    cluster.cli("sql", "-e", CREATE_TABLE)
    resource.prlimit(cluster.process.pid, resource.RLIMIT_AS, ADDRESS_SPACE)
    return functools.partial(ask_gateway, cluster) if request.param == "gateway" else functools.partial(ask_postgres, port)


@pytest.mark.nightly
def test_large_statements_run(ask):
    assert {name: ask(query) for name, (query, _) in LARGE.items()} == {name: count for name, (_, count) in LARGE.items()}


@pytest.mark.nightly
def test_statements_beyond_a_limit_are_rejected(ask):
    for name, (query, error) in TOO_LARGE.items():
        print(name)
        with pytest.raises(RejectedError, match=error):
            ask(query)
        assert ask(f"{TABLE} SELECT COUNT(*) FROM t") == 3


@pytest.mark.nightly
def test_large_files_are_read(binary, directory):
    home = Path(directory)
    cells = {(row, column): row for row in range(20_000) for column in range(5)}
    write_xlsx(home / "a.xlsx", cells)
    write_xls(home / "a.xls", cells)
    # LibreOffice pads each row and each sheet with styled cells.
    rows = "".join(ods_row(ods_cell(row, 5) + ods_cell(None, 16_379)) for row in range(20_000))
    write_ods(home / "a.ods", rows + ods_row(ods_cell(None, 16_384), 1_000_000))
    for name in "a.xlsx", "a.xls", "a.ods":
        assert ask_cli(binary, directory, f"SELECT SUM(column4) FROM '{name}'") == sum(range(20_000)), name

    (home / "equal.csv").write_text(f"{joined(50_000, 'a', ',')}\n{joined(50_000, '{n}', ',')}\n")
    assert ask_cli(binary, directory, "SELECT a_49999 FROM 'equal.csv'") == 49_999


@pytest.mark.nightly
def test_shared_strings_beyond_the_limit_are_rejected(binary, directory):
    path = Path(directory, "strings.xlsx")
    write_xlsx(path, {(0, 0): 1})
    megabyte = b"<si><t>" + b"x" * (1 << 20) + b"</t></si>"
    with zipfile.ZipFile(path, "a", zipfile.ZIP_DEFLATED) as book, book.open("xl/sharedStrings.xml", "w") as strings:
        strings.write(b"<sst>")
        for _ in range(600):
            strings.write(megabyte)
        strings.write(b"</sst>")
    with pytest.raises(RejectedError, match="more than 512 MiB"):
        ask_cli(binary, directory, "SELECT COUNT(*) FROM 'strings.xlsx'")


def test_files_beyond_a_limit_are_rejected(binary, directory):
    home = Path(directory)
    table = ods_row(ods_cell(1, 2), 5)
    write_xlsx(home / "distant.xlsx", {(0, 0): 1, (1_048_575, 16_383): 1})
    write_xls(home / "distant.xls", {(0, 0): 1, (65_535, 255): 1})
    write_ods(home / "distant.ods", table + ods_row(ods_cell(None), 6000) + ods_row(ods_cell(None, 16_000) + ods_cell(1)))
    write_ods(home / "sheets.ods", *[ods_row(ods_cell(1, 1000), 1000)] * 100)
    write_ods(home / "text.ods", ods_row(ods_cell("x" * 30_000, 1000), 1000))
    (home / "wide.csv").write_text(joined(500_000, "c{n}", ","))
    (home / "wide.json").write_text(json.dumps({f"c{n}": n for n in range(2000)}))

    errors = {
        "distant.xlsx": "A1 to XFD1048576",
        "distant.xls": "more than 10000000 cells",
        "distant.ods": "more than 10000000 cells",
        "sheets.ods": "more than 10000000 cells",
        "text.ods": "256 MiB of text",
        "wide.csv": "longer than the sample",
        "wide.json": "1,000 different names",
    }
    for name, error in errors.items():
        with pytest.raises(RejectedError, match=error):
            ask_cli(binary, directory, f"SELECT COUNT(*) FROM '{name}'")
