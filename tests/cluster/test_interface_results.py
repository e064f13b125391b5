"""A query has the same columns and rows in the shell, `run`, the web editor, the SQL Gateway and Python."""

import itertools
import json
import re
import subprocess
import urllib.request
from collections import Counter
from pathlib import Path

import pytest

import streamkeeper as sk
from harness.checks import until
from harness.clusters.repairs import Standalone
from harness.manual_examples import STATEMENT_END, Client, examples_of
from harness.paths import ROOT
from harness.sampling import sampled

CASES = ROOT / "crates/streamkeeper/tests/data/queries"
SCRIPTS = "/v1/streamkeeper/scripts"
QUERY = re.compile(r"(?i)(?:\s|--.*\n)*(SELECT|WITH|TABLE|VALUES|FROM|\()")
DECLARATION = re.compile(r"(?i)(?:\s|--.*\n)*(SET\b|CREATE (TEMPORARY )?(VIEW|TABLE\b(?=[\s\S]*'connector')(?![\s\S]*\bAS\s+SELECT)))")
KINDS = {"INSERT": "+I", "UPDATE_BEFORE": "-U", "UPDATE_AFTER": "+U", "DELETE": "-D"}

# The types of these tables are inferred by the client, and must reach the job unchanged.
FILES = {
    "numbers.csv": "k,n,d,ts\na,1,0.5,2024-01-01 00:00:01\na,2,1.5,2024-01-01 00:00:02\nb,,2.25,2024-01-01 00:01:03\n",
    "numbers.json": '{"k":"a","n":1,"r":{"m":3},"l":[1,2]}\n{"k":"a","n":2,"r":{"m":4},"l":[4]}\n',
}
INFERRED = {
    "average": "SELECT k, AVG(n) AS mean, SUM(n) / 2 AS half, MAX(ts) AS latest FROM 'numbers.csv' GROUP BY k",
    "all columns": "SELECT * FROM 'numbers.csv'",
    "nested": "SELECT AVG(r.m) AS mean, AVG(e) AS element FROM 'numbers.json', UNNEST(l) AS u (e)",
    "view": "CREATE VIEW halves AS SELECT n / 2 AS half FROM 'numbers.csv';\nSELECT * FROM halves",
    "table": "CREATE TABLE t WITH ('connector' = 'filesystem', 'path' = 'numbers.json');\nSELECT AVG(n) AS mean FROM t",
    "window": "SELECT window_start, AVG(n) AS mean FROM TUMBLE(TABLE 'numbers.csv', DESCRIPTOR(ts), INTERVAL '1' MINUTE) GROUP BY window_start, window_end",
    "postgres": "SET 'table.sql-dialect' = 'postgres';\nSELECT avg(n) AS mean, sum(n) / 2 AS half FROM 'numbers.csv'",
    "time zone": "SET 'table.local-time-zone' = 'Asia/Tokyo';\nSELECT TO_TIMESTAMP_LTZ(n, 0) AS instant FROM 'numbers.csv'",
}


def statements_of(script):
    """Splits a script, and makes its tables temporary, so that scripts can share a cluster."""
    script = re.sub(r"(?i)\bCREATE (TABLE|VIEW)\b", r"CREATE TEMPORARY \1", script)
    return [statement.strip().removesuffix(";") for statement in STATEMENT_END.split(script + "\n") if statement.strip()]


def queries_of(name, statements):
    """Yields each query with the declarations before it, until a statement has another effect."""
    declarations = []
    for number, statement in enumerate(statements):
        if QUERY.match(statement):
            yield f"{name}-{number}", [*declarations, statement]
        elif DECLARATION.match(statement):
            declarations.append(statement)
        else:
            return


def sections(path):
    return dict(section.split("\n", 1) for section in ("\n" + path.read_text()).split("\n== ")[1:])


def conformance_queries():
    rejected = {name for name, text in sections(CASES / "differences.txt").items() if "\nerror" in text}
    for path in sorted(CASES.glob("*.case")):
        for name, text in sections(path).items():
            script, _, expected = text.partition("\n=>")
            if name not in rejected and "\nerror" not in expected:
                yield from queries_of(name, statements_of(script))


PAGES = {path.stem: examples_of(path.read_text()) for path in sorted([*ROOT.glob("docs/sql/*.md"), *ROOT.glob("docs/guides/*.md")])}


def manual_queries():
    """The examples whose rows the manual shows."""
    shop = statements_of((ROOT / "examples/shop/tables.sql").read_text())
    for page, examples in PAGES.items():
        earlier = []
        for example in examples:
            if example.language == "sql" and example.client == Client.LOCAL and not example.file and example.mark != "fails":
                own = statements_of(example.code)
                earlier = earlier if example.mark == "continues" else shop
                if example.output:
                    yield from queries_of(f"{page}:{example.line}", earlier + own)
                earlier = earlier + [statement for statement in own if not QUERY.match(statement)]


QUERIES = dict([*(query for name, script in INFERRED.items() for query in queries_of(name, statements_of(script))), *manual_queries(), *conformance_queries()])


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    directory = Path(module_directory)
    (directory / "examples").symlink_to(ROOT / "examples")
    # The cluster's own files share the directory `data` with the cases' inputs.
    (directory / "data").mkdir()
    for path in (CASES / "data").iterdir():
        (directory / "data" / path.name).symlink_to(path)
    for name, text in FILES.items():
        (directory / name).write_text(text)
    for example in itertools.chain(*PAGES.values()):
        if example.file:
            (directory / example.file).parent.mkdir(parents=True, exist_ok=True)
            (directory / example.file).write_text(example.code)
        elif example.language == "sh" and re.fullmatch(r"printf .* > [\w.-]+\n", example.code):
            subprocess.run(["sh", "-c", example.code], cwd=directory, check=True)

    cluster = Standalone(binary, module_directory)
    yield cluster
    cluster.kill()


def call(cluster, method, path):
    with urllib.request.urlopen(urllib.request.Request(f"http://127.0.0.1:{cluster.port}{path}", method=method), timeout=60) as response:
        return json.load(response)


def final_rows(changes):
    rows = Counter()
    for kind, *values in changes:
        rows[tuple(values)] += 1 if kind.startswith("+") else -1
    # A retraction of a row that was never added has no effect.
    return +rows


def normalized(line):
    """A table's line without its padding, and with one notation for floats: the shell prefers that without an exponent."""
    return re.sub(r"\d+\.(\d*[1-9]|0)(E-?\d+)?\b", lambda number: repr(float(number[0])), " ".join(line.split()))


def table_line(cells):
    texts = ("<NULL>" if cell is None else cell.translate({9: r"\t", 10: r"\n", 13: r"\r"}) for cell in cells)
    return normalized(f"| {' | '.join(texts)} |")


def as_table(columns, changes):
    return table_line(columns), final_rows((kind, table_line(cells)) for kind, *cells in changes)


def cli(cluster, script, *command):
    return subprocess.run([cluster.binary, *command, "-e", script], cwd=cluster.directory, capture_output=True, text=True, timeout=120, check=False)


def in_shell(cluster, script, *options):
    """The header, unless the result is empty, and the rows."""
    done = cli(cluster, script, "sql", "-q", "--format=table", *options)
    assert done.returncode == 0, done.stderr
    header, *rows = [normalized(line) for line in done.stdout.split("\n") if line.startswith("|")] or [None]
    return header, final_rows(("+I", row) for row in rows)


def written_by(cluster, statements, output, *command):
    """The rows that a job of the query writes, by column name. `None` if the sink does not accept its columns."""
    *declarations, query = statements
    sink = f"'connector' = 'filesystem', 'path' = '{output}', 'format' = 'debezium-json', 'debezium-json.map-null-key.mode' = 'LITERAL'"
    create = f"CREATE TABLE `{output.parent.name}` WITH ({sink}) AS {query}"
    done = cli(cluster, ";\n".join([*declarations, create]), *command)
    if done.returncode == 2:
        return None
    assert done.returncode == 0, done.stderr
    events = [json.loads(line) for file in output.glob("part-*") for line in file.read_bytes().splitlines()]
    return final_rows(("+" if event["after"] else "-", json.dumps(event["after"] or event["before"])) for event in events)


def start_script(cluster, script):
    path = f"{SCRIPTS}/" + cluster.post(SCRIPTS, {"script": script})["scriptid"]
    call(cluster, "PUT", path)
    return path


def in_editor(cluster, script):
    path, events, has_ended = start_script(cluster, script), [], False
    while not has_ended:
        response = cluster.get(f"{path}?from={len(events)}")
        events += response["events"]
        has_ended = response["ended"]
    assert not [event for event in events if event["what"] == "error"]
    (query,) = (event for event in events if event["what"] == "query")
    return as_table([column["name"] for column in query["columns"]], [row for event in events if event["what"] == "rows" for row in event["rows"]])


def in_gateway(cluster, statements):
    session = "/v2/sessions/" + cluster.post("/v2/sessions", {})["sessionHandle"]
    for statement in statements:
        operation = cluster.post(f"{session}/statements", {"statement": statement})["operationHandle"]
        next_page, columns, changes = f"{session}/operations/{operation}/result/0?rowFormat=PLAIN_TEXT", [], []
        while next_page:
            page = cluster.get(next_page)
            results = page.get("results") or {}
            columns = [column["name"] for column in results.get("columns", [])] or columns
            changes += [[KINDS[row["kind"]], *row["fields"]] for row in results.get("data", [])]
            next_page = page.get("nextResultUri")
    call(cluster, "DELETE", session)
    return as_table(columns, changes)


def in_python(session, script):
    """The schema, and the rows unless Arrow cannot represent them."""
    result = session.sql(script)
    try:
        table = result.arrow()
    except sk.JobError as error:
        assert "Arrow cannot hold a map with a NULL key" in str(error)
        return result.schema, None
    return table.schema, Counter(zip(*([repr(value) for value in column] for column in table.columns)))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", sampled(QUERIES, 200))
def test_every_interface_has_the_result_of_the_shell(cluster, monkeypatch, tmp_path, name):
    monkeypatch.chdir(cluster.directory)
    statements, address = QUERIES[name], f"127.0.0.1:{cluster.port}"
    script = ";\n".join(statements)

    schema, values = in_python(sk.Session(), script)
    assert in_python(sk.connect(address), script) == (schema, values)

    header, rows = in_shell(cluster, script)
    assert header in (None, table_line(schema.names))
    assert values is None or rows.total() == values.total()
    assert in_shell(cluster, script, "-m", address) == (header, rows)
    assert in_editor(cluster, script) == (table_line(schema.names), rows)
    assert in_gateway(cluster, statements) == (table_line(schema.names), rows)

    # `run` accepts no query, so its job writes files.
    assert written_by(cluster, statements, tmp_path / "cluster", "run", "-m", address) == written_by(cluster, statements, tmp_path / "local", "sql", "-q")


def test_query_of_a_script_frees_its_slot_after_a_restart(cluster):
    def live_jobs():
        return [job["state"] for job in cluster.get("/jobs/overview")["jobs"] if job["state"] not in ("FINISHED", "CANCELED", "FAILED")]

    until("the earlier queries have ended", lambda: not live_jobs())
    start_script(cluster, "CREATE TEMPORARY TABLE ticks (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '1'); SELECT * FROM ticks")
    until("the query runs", lambda: live_jobs() == ["RUNNING"])
    cluster.process.terminate()
    cluster.process.wait()
    cluster.start()

    # The client's timeout is three minutes.
    until("the query has ended", lambda: cluster.get("/jobs/overview")["jobs"] and not live_jobs(), 30)
    until("all slots are free", lambda: cluster.get("/overview")["slots-available"] == 8)
