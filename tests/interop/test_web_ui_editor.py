"""The web UI's SQL editor in Chromium: examples, results, charts, browser storage and restores."""

import csv
import io
import json
import math
import random
import re
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Standalone
from harness.peers.web_ui import EDITOR, TIMEOUT_S, open_ui, running_browser

pytestmark = pytest.mark.needs("chromium")

browser = pytest.fixture(running_browser, name="browser", scope="module")
ui = pytest.fixture(open_ui, name="ui")

SECRET = "hunter2"
STORAGE = "JSON.stringify([sessionStorage, localStorage])"
SLOW = "CREATE TEMPORARY TABLE slow (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '5', 'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '99999');"


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    """A new cluster with one slot, which is the default on one core. Its directory's name needs quoting in globs and URLs."""
    directory = Path(module_directory) / "new cluster [1] 50%*"
    directory.mkdir()
    started = Standalone(binary, directory, "taskmanager.numberOfTaskSlots=1")
    started.rest = {"jm0": started.port}
    yield started
    started.kill()


def rows_of(ui):
    """The cells of the last result, as they are rendered."""
    return ui.js("Array.from(document.querySelectorAll('.results:last-of-type tbody tr'), (row) => Array.from(row.cells, (cell) => cell.innerText))")


def bars_of(ui):
    return ui.js("Array.from(document.querySelectorAll('.bars dt'), (label) => label.innerText)")


def lines_of(ui):
    """The data that the line chart has drawn."""
    drawn = "(({ plot, model }) => plot && { xs: plot.data[0], direction: plot.scales.x.dir, series: model.lines.map(([name], at) => [name, plot.data[at + 1]]) })"
    return until("a line chart", lambda: ui.js(f"{drawn}(document.querySelector('line-chart') ?? {{}})"), TIMEOUT_S)


def wait_for(what, condition):
    return until(what, condition, TIMEOUT_S)


def run_to_end(ui, script=None):
    if script is not None:
        ui.set_script(script)
    ui.click("Run")
    ui.see("rows? · complete")
    ui.wait_for_script()
    return rows_of(ui)


def stop(ui):
    ui.click("Stop script")
    ui.see("rows? · stopped")
    ui.wait_for_script()


def check_ranking(ui, _):
    ui.click("Run")
    rankings = set()

    def has_changed_often():
        rows = rows_of(ui)
        totals = [int(total) for _, total in rows]
        assert totals == sorted(totals, reverse=True)
        if len(rows) == 5:
            assert all(re.fullmatch(r"customer [1-9]", name) for name, _ in rows)
            rankings.add(tuple(totals))
        return len(rankings) >= 3

    wait_for("the ranking changes", has_changed_often)
    stop(ui)
    names = [name for name, _ in rows_of(ui)]
    ui.click("Chart")
    assert bars_of(ui) == names


def check_time_series(ui, _):
    sensors = {"cellar": (11, 1), "hall": (21, 2), "roof": (18, 9)}
    celsius = {name: [round(mean - swing * math.cos(math.pi * (hour - 3) / 12), 1) for hour in range(24)] for name, (mean, swing) in sensors.items()}
    assert run_to_end(ui) == [[f"2026-06-01 {hour:02}:00:00", name, str(celsius[name][hour])] for hour in range(24) for name in sensors]
    ui.click("Chart")
    assert dict(lines_of(ui)["series"]) == celsius


def check_file(ui, _):
    assert run_to_end(ui) == [["Oslo", "2", "100"], ["Bergen", "2", "50"], ["Tromsø", "1", "12"]]


def check_live_configuration(ui, round_number):
    def wait_for_revision(revision, limit):
        def counts():
            return [(int(payments), int(flagged)) for *key, payments, flagged in rows_of(ui) if key == [revision, limit] and int(payments) >= 5]

        return wait_for(f"the query applies revision {revision}", counts)[0]

    ui.click("Run")
    wait_for_revision(*(("2", "0") if round_number else ("NULL", "900")))
    for revision, limit in enumerate((1000, 0), 1 + 2 * round_number):
        ui.write("//form//input[@type='number']", str(limit))
        ui.click("Set limit")
        payments, flagged = wait_for_revision(str(revision), str(limit))
        assert flagged == (0 if limit else payments)
    if round_number == 0:
        ui.see(r"Reported \d+ s after the start: configuration document 'example' does not exist")
        ui.capture("live-configuration-first")
    stop(ui)


EXAMPLES = {"Live ranking": check_ranking, "Time series": check_time_series, "Query a file": check_file, "Live configuration": check_live_configuration}


def test_every_example_runs_twice_on_a_new_cluster(ui, cluster):
    assert ui.js("Array.from(document.querySelectorAll('.examples button'), (one) => one.innerText)") == list(EXAMPLES)
    ui.capture("empty")
    ui.select_dialect("PostgreSQL")
    for name, check in EXAMPLES.items():
        ui.click(name)
        for round_number in range(2):
            check(ui, round_number)
        ui.capture(name.lower().replace(" ", "-"))
    assert cluster.get("/v1/streamkeeper/catalog")["objects"] == []


@pytest.mark.nightly
def test_chart_follows_types_order_and_the_users_choice(ui):
    numbers = """CREATE TEMPORARY TABLE numbers (n INT) WITH ('connector' = 'datagen', 'fields.n.kind' = 'sequence', 'fields.n.start' = '-30', 'fields.n.end' = '29');"""

    def chart(query):
        rows = run_to_end(ui, numbers + query)
        ui.click("Chart")
        return rows

    ascending = list(range(-30, 30))
    chart("SELECT -1 - n AS x, n * n AS square, CAST(NULLIF(n, 0) AS DECIMAL(6, 2)) AS amount FROM numbers")
    drawn = lines_of(ui)
    assert (drawn["xs"], dict(drawn["series"])) == (ascending, {"square": [(x + 1) ** 2 for x in ascending], "amount": [-1 - x or None for x in ascending]})
    ui.click("square", "//*[@aria-label='Measures']")
    assert list(dict(lines_of(ui)["series"])) == ["amount"]
    ui.write("//select[@aria-label='Axis']", "amount")
    ui.see("Choose a measure")
    ui.click("x", "//*[@aria-label='Measures']")
    ui.see("x by amount", "Not drawn: 1 of the rows, whose amount is NULL")
    ui.capture("chart-choice")

    chart("SELECT DATE '2026-01-31' + n * INTERVAL '1' DAY AS `day`, MOD(n + 30, 3) = 0 AS is_third, n FROM numbers ORDER BY 1 DESC")
    drawn = lines_of(ui)
    assert (drawn["direction"], [name for name, _ in drawn["series"]]) == (-1, ["FALSE", "TRUE"])
    ui.capture("chart-descending")

    for query in "SELECT n, MOD(n * 37, 61) AS m FROM numbers ORDER BY m DESC, n", "SELECT n, 1 AS one FROM numbers ORDER BY MOD(n * 37, 61), n":
        rows = chart(query)
        assert bars_of(ui) == [n for n, _ in rows]

    rows = chart("SELECT 'item ' || CAST(n * 5 + k AS STRING) AS name, n * 5 + k AS v FROM numbers, (VALUES (0), (1), (2), (3), (4)) AS t (k) ORDER BY v DESC")
    assert lines_of(ui)["series"] == [["v", list(range(149, -151, -1))]]
    ui.capture("chart-many")

    chart("SELECT * FROM (VALUES ('Oslo', 'tea', 3), ('Oslo', 'coffee', -2), ('Bergen', 'tea', 5), ('Bergen', 'coffee', NULL), (NULL, 'tea', 1)) AS t (city, drink, n)")
    ui.see(r"Oslo\s+tea\s+3\s+coffee\s+-2\s+Bergen\s+tea\s+5\s+coffee\s+NULL\s+NULL\s+tea\s+1")
    ui.capture("chart-groups")


@pytest.mark.nightly
def test_texts_are_unchanged_in_cells_and_stay_texts_in_a_download(ui, cluster, tmp_path):
    texts = ["#tag", "a  b", " c ", "<b>d</b>", "+49 170", "-", "", "=1+1", "@a", "+1+cmd|x", 'e "f", g']
    values = ", ".join(f"({-at}, CAST('{text}' AS STRING))" for at, text in enumerate(texts))
    query = f"SELECT * FROM (VALUES {values}) AS t (`#n`, `a#  b`) ORDER BY 1 DESC"
    assert run_to_end(ui, query) == [[str(-at), text] for at, text in enumerate(texts)]
    assert ui.js("Array.from(document.querySelectorAll('.results th'), (one) => one.innerText)") == ["#n", "a#  b"]
    ui.capture("texts")

    ui.cdp("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    ui.click("Download CSV")
    wait_for("the download", (tmp_path / "rows.csv").exists)
    cluster.cli("sql", "-e", query, "--output", str(tmp_path / "cli.csv"))
    downloaded, exported = (list(csv.reader(io.StringIO((tmp_path / name).read_text("utf-8-sig")))) for name in ("rows.csv", "cli.csv"))
    assert downloaded == exported
    assert [text for _, text in downloaded[1:]] == ["'" + text if text in ("=1+1", "@a", "+1+cmd|x") else text for text in texts]


@pytest.mark.nightly
def test_query_is_not_shown_as_running_after_a_failure_or_without_a_connection(ui):
    ui.execute(f"{SLOW} SELECT 10 / (8 - n) FROM slow", "rows? · failed", "(?i)division by zero")
    ui.wait_for_script()
    assert "running" not in ui.text()

    ui.execute(f"{SLOW} SELECT n FROM slow", "rows? · running")
    ui.cdp("Network.enable")
    ui.cdp("Network.setBlockedURLs", urls=["*from=*"])
    try:
        ui.see("rows? · disconnected")
    finally:
        ui.cdp("Network.setBlockedURLs", urls=[])
    ui.see("rows? · running")
    stop(ui)


@pytest.mark.nightly
def test_double_click_runs_a_script_once(ui):
    ui.execute("CREATE TABLE clicks (n INT)", "catalog was updated")
    ui.wait_for_script()
    ui.set_script("INSERT INTO clicks VALUES (1)")
    # The second click comes after the end of the script.
    for count in 1, 2:
        ui.js("document.querySelector('.run button').dispatchEvent(new MouseEvent('click', { detail: arguments[0] }))", count)
        ui.wait_for_script()
    assert run_to_end(ui, "SELECT COUNT(*) FROM clicks; DROP TABLE clicks") == [["1"]]


@pytest.mark.nightly
def test_updating_rows_are_reported_as_unsorted_without_their_sort_key(ui):
    unbounded = "CREATE TEMPORARY TABLE g (n INT, score INT) WITH ('connector' = 'datagen', 'rows-per-second' = '20');"
    ui.execute(f"{unbounded} SELECT n FROM g ORDER BY score LIMIT 3", "3 rows · running", "Select each ORDER BY expression")
    stop(ui)


@pytest.mark.nightly
def test_database_dialect_history_and_parallelism_carry_over(ui, cluster):
    ui.execute("CREATE DATABASE carried; USE carried", "Database: carried")
    ui.wait_for_script()
    ui.select_dialect("PostgreSQL")
    assert run_to_end(ui, "SELECT 1::text") == [["1"]]

    first_tab = ui.call("GET", "/window")
    address = ui.js("location.href")
    ui.call("POST", "/window", {"handle": ui.call("POST", "/window/new", {"type": "tab"})["handle"]})
    ui.open(address)
    assert run_to_end(ui, "SELECT 'second tab'") == [["second tab"]]
    wait_for("the second tab's history", lambda: "second tab" in ui.js("localStorage['streamkeeper.history']"))
    ui.call("DELETE", "/window")
    ui.call("POST", "/window", {"handle": first_tab})

    ui.select_dialect("Flink SQL")
    ui.click("Job options")
    ui.write("//input[@id='parallelism']", "3")
    ui.execute("CREATE TABLE g (n INT) WITH ('connector' = 'datagen'); CREATE MATERIALIZED TABLE m AS SELECT n, COUNT(*) AS c FROM g GROUP BY n", "catalog was updated")
    ui.wait_for_script()
    objects = {one["object"]: one["content"] for one in cluster.get("/v1/streamkeeper/catalog")["objects"] if one["database"] == "carried"}
    job = objects["m"]["details"]["materialized"]["job"]
    assert "SET 'parallelism.default' = '3'" in cluster.get(f"/v1/streamkeeper/jobs/{job}/sql")["script"]
    cluster.cli("sql", "-e", "DROP MATERIALIZED TABLE carried.m")

    ui.click("Recent scripts")
    ui.see("second tab")
    ui.click("SELECT 1::text")
    assert ui.js(f"[{EDITOR}.value, document.getElementById('dialect').value]") == ["SELECT 1::text", "postgres"]


SCRIPTS_WITH_SECRETS = [
    "CREATE TABLE t (n INT) WITH ('connector' = 'jdbc', 'password' = '@', 'pwd' = '@', 'pin' = '@')",
    "CREATE TABLE t (n INT) WITH ('url' = 'jdbc:mysql://al:@@h/d?password=@')",
    "CREATE TABLE t (n INT) WITH ('url' = 'jdbc:sqlserver://h;PWD=@', 'password' = E'@')",
    "CREATE TABLE t (n INT) WITH ('password' = @, 'token' = '******@')",
    "SET s3.secret-key = @",
    "SET 'db.pwd' = '@'",
    "-- 'pwd' = '@'\nSELECT 1",
    "CREATE USER al WITH PASSWORD '@'",
    "CREATE USER al IDENTIFIED BY '@'",
]
SCRIPTS_WITHOUT_SECRETS = [
    "SELECT * FROM a JOIN b ON a.token = b.token AND a.pwd = b.pwd WHERE c = 'd'",
    'SELECT * FROM a JOIN b ON "a"."token" = "b"."token"',
    "UPDATE a SET token = other_token",
    "SELECT '******', password /* it's é */ FROM a",
]


def test_redaction_hides_each_secret_even_beside_a_stray_quote(cluster):
    def redact(script):
        return cluster.post("/v1/streamkeeper/redact", {"script": script})["script"]

    for script in SCRIPTS_WITHOUT_SECRETS:
        assert redact(script) == script
    with_secrets = [re.sub("@(?!h)", SECRET, script) for script in SCRIPTS_WITH_SECRETS]
    generator = random.Random(1)
    for _ in range(200):
        statements = generator.sample(with_secrets + SCRIPTS_WITHOUT_SECRETS, 4)
        redacted = redact(";\n".join(statements))
        assert SECRET not in redacted
        assert redact(redacted) == redacted

        statements.insert(generator.randrange(5), "SELECT 'unfinished")
        assert SECRET not in (redact(";\n".join(statements)) or "")


@pytest.mark.nightly
def test_browser_storage_holds_no_password(ui):
    table = f"CREATE TEMPORARY TABLE t (n INT) WITH ('connector' = 'jdbc', 'pwd' = '{SECRET}');"
    ui.js("localStorage.setItem('streamkeeper.history', arguments[0])", json.dumps([{"at": 1, "script": "-- From 0.3\n" + table}]))
    ui.call("POST", "/refresh", {})
    ui.see("Connectors")
    assert "From 0.3" in ui.js(STORAGE)

    for number, script in enumerate((table, "SELECT 'unfinished;\n" + table)):
        ui.execute(f"-- Script {number}\n{script}")
        ui.wait_for_script()
        wait_for("the first script is stored", lambda: ui.js(STORAGE).count("Script 0") == 3)
        assert SECRET not in ui.js(STORAGE)
    ui.call("POST", "/refresh", {})
    ui.see("Connectors")
    assert ui.js(f"{EDITOR}.value") == "-- Script 0\n" + table.replace(SECRET, "******")
    ui.click("Run")
    ui.see("redacted secret")

    ui.visit("configuration")
    ui.click("New document")
    ui.write("//dialog//textarea", json.dumps({"password": SECRET}))
    assert SECRET not in ui.js(STORAGE)


@pytest.mark.nightly
def test_savepoints_of_any_directory_are_offered_and_restored_once(ui, cluster, tmp_path):
    sink = f"CREATE TEMPORARY TABLE copies (n INT) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/copies', 'format' = 'csv');"
    script = f"SET 'execution.checkpointing.interval' = '500 ms'; {SLOW} {sink} INSERT INTO copies SELECT n FROM slow"

    def copies():
        return sorted(int(line) for file in tmp_path.glob("copies/part*") for line in file.read_text().split())

    def submit():
        count = len(copies())
        ui.execute(script, "Submitted")
        wait_for("the job writes rows", lambda: len(copies()) > count)
        return ui.js("document.querySelector('.output a').hash.split('/').at(-1)")

    def offered():
        ui.call("POST", "/refresh", {})
        ui.see("Connectors")
        return {path for path in ui.js("Array.from(document.querySelectorAll('#restore-paths option'), (one) => one.value)") if "savepoint-" in path}

    job = submit()
    cluster.cli("savepoint", job, str(tmp_path / "manual"))
    cluster.cli("stop", job, "-p", str(tmp_path / "stopped"))
    [manual], [stopped] = (tmp_path.glob(f"{name}/savepoint-*") for name in ("manual", "stopped"))
    assert offered() == {str(manual), str(stopped)}
    cluster.cli("savepoint", "dispose", str(manual))
    assert offered() == {str(stopped)}

    ui.click("Job options")
    ui.write("//input[@id='from']", str(stopped))
    cluster.cli("cancel", submit())
    assert copies() == list(range(1, len(copies()) + 1))
    ui.call("POST", "/refresh", {})
    ui.see("Connectors")
    assert ui.js("document.getElementById('from').value") == ""
