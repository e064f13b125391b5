#!/usr/bin/env python3
"""Does an operator's week on the web page with Chromium: submits, watches, changes, rescales, upgrades, stops and goes on.

    page.py path/to/streamkeeper [DIRECTORY | --short]

Pictures of all views go to the directory, if there is one: with a wide screen and a telephone's, light and dark.
`--short` only runs queries, submits a job, and opens each view.
"""
import os
import re
import sys

from browser import Browser
from standalone import Standalone

# A job name is untrusted input.
NAME = "<b>week&end</b>"

# A script with an error in its last line.
SCRIPT = f"""SET 'pipeline.name' = '{NAME}'; SET 'my.password' = 'hunter2';
CREATE TEMPORARY TABLE bids (bidder BIGINT, price BIGINT) WITH (
  'connector' = 'datagen', 'rows-per-second' = '300', 'fields.bidder.min' = '1', 'fields.bidder.max' = '9');
CREATE TEMPORARY TABLE s (bidder BIGINT, n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO s SELECT bidder, COUNT(*) FROM bids WHERE prize > CAST(CONFIG('rules', 'least') AS BIGINT) GROUP BY bidder;
"""

QUERY = "CREATE TABLE numbers (n INT, t STRING) WITH ('connector' = 'datagen', 'number-of-rows' = '12');\n" \
        "SELECT n, CAST(NULL AS STRING) AS nothing FROM numbers;"
ENDLESS = "CREATE TEMPORARY TABLE e (k INT) WITH ('connector' = 'datagen', 'rows-per-second' = '500', 'fields.k.min' = '1', 'fields.k.max' = '3');\n" \
          "SELECT k, COUNT(*) AS how_many FROM e GROUP BY k;"

KEYS = ["execution.checkpointing.interval=500ms", "execution.checkpointing.savepoint-dir=DIRECTORY/savepoints"]

SEARCH = "//main//input[@type='search']"
LOG_LINES = "Array.from(document.querySelectorAll('.log > span'), (line) => line.textContent)"
SCRIPT_FIELD = "//textarea[@id='script']"
DIALOG = "//dialog"
TAB, ENTER, ESCAPE, LEFT = "\ue004", "\ue007", "\ue00c", "\ue012"

# What the page computes without showing it.
MODULES = os.path.join(os.path.dirname(os.path.abspath(__file__)), "page_modules.js")


def query(browser, script, *patterns):
    browser.write(SCRIPT_FIELD, script)
    browser.click("Run")
    browser.see(*patterns)


def monday(browser):
    """A configuration document, queries, and a job."""
    browser.click("Configuration")
    browser.click("New document")
    browser.write(f"{DIALOG}//input[@name='scope']", "shared/rules")
    browser.write(f"{DIALOG}//textarea", '{"least": 15}')
    browser.write(f"{DIALOG}//input[@name='comment']", "to begin with")
    browser.click("Save")
    browser.see("shared/rules: revision 1")
    browser.click("SQL")
    browser.see("Connectors", "upsert-kafka", "Formats")
    query(browser, QUERY, "12 rows · complete", "nothing", "NULL", "The catalog was updated")
    browser.see(r"numbers\s+table")
    browser.click("Chart")
    browser.wait("a chart of the rows", lambda: browser.find("//dl[@class='bars']"))
    browser.js("document.querySelector('aside details').open = true")
    browser.see(r"t\s+STRING")
    query(browser, ENDLESS, "3 rows · running", "how_many")
    browser.click("Stop script")
    browser.see("3 rows · stopped")
    table_page(browser)
    typing(browser)
    query(browser, SCRIPT, r"5:\d+: Column 'prize' not found")
    marked = browser.js("document.activeElement.value.slice(document.activeElement.selectionStart, document.activeElement.selectionEnd)")
    assert marked == "prize", f"not the wrong word is marked, but `{marked}`"
    query(browser, SCRIPT.replace("prize", "price"), "Submitted: " + re.escape(NAME))
    browser.click(NAME)


def table_page(browser):
    """A table's page shows its columns, and its rows on request."""
    browser.click("Tables")
    browser.see(r"numbers\s+table\s+datagen")
    browser.click("numbers")
    browser.see("Lineage", r"t\s+STRING", "CREATE TABLE")
    browser.click("Load")
    browser.wait("sample rows", lambda: len(browser.find("//section[contains(h2, 'Sample rows')]//tbody/tr")) == 10)
    browser.click("SQL")


def plain_table(browser):
    browser.js("location.hash = '#/sql'")
    browser.see("Connectors")
    script = "CREATE TABLE stock (item STRING); INSERT INTO stock VALUES ('pen'), ('ink'); UPDATE stock SET item = UPPER(item); SELECT * FROM stock;"
    query(browser, script, "2 rows inserted", "2 rows updated", "PEN", "2 rows · complete")


def typing(browser):
    """Words are proposed, and what is typed outlasts the page."""
    text = lambda: browser.js("document.getElementById('script').value")
    browser.write(SCRIPT_FIELD, "SELECT n FROM num")
    browser.wait("a table is proposed", lambda: browser.find("//li[@role='option' and contains(., 'numbers')]"))
    browser.keys(TAB)
    assert text() == "SELECT n FROM numbers", text()
    browser.wait("the draft is saved", lambda: '"SELECT n FROM numbers"' in browser.js("sessionStorage['streamkeeper.draft']"))
    browser.js("location.reload()")
    browser.see("Connectors")
    assert text() == "SELECT n FROM numbers", text()
    browser.click("Recent scripts")
    browser.see(r"how_many FROM e")
    browser.write(SCRIPT_FIELD, "SET 's3.encryption.key' = 'hunter2';")
    browser.wait("a redacted draft", lambda: "encryption.key' = '******'" in browser.js("JSON.stringify(localStorage)"))
    assert "hunter2" not in browser.js("JSON.stringify(sessionStorage)")


def tuesday(browser, cluster):
    """What can be seen."""
    worker = cluster.ask("/taskmanagers")[1]["taskmanagers"][0]["id"]
    browser.see(re.escape(NAME) + r"\s+Running", "GroupAggregate", r"\d+ % busy", "Throughput, rows/s", "Latency", "availability")
    browser.js("document.querySelector('.chart').focus()")
    browser.keys(LEFT)
    browser.wait("a value of the chart", lambda: re.search(r": .+ in, .+ out", browser.js("document.querySelector('.chart output').textContent")))
    browser.js("document.querySelector('.vertex').click()")
    browser.see(r"GroupAggregate\(groupBy=\[bidder\]", r"[\d,]+ rows in, [\d,]+ out")
    for tab, patterns in {
        "Tasks": [r"TableSourceScan\("],
        "Timeline": [r"deploying [\d.]+ m?s · running \d+"],
        "Settings": [r"Job configuration[^$]+pipeline\.name", r"my\.password\s+\*{6}", r"Inherited from the cluster[^$]+interval\s+500ms"],
        "Checkpoints": ["completed and 0 failed", r"Checkpoint \d+\s*Completed"],
        "Events": ["job-running"],
        "SQL": ["INSERT INTO s SELECT bidder", "'rows-per-second' = '300'"],
    }.items():
        browser.click(tab, "//main")
        browser.see(re.escape(NAME), *patterns)
    for view, patterns in {
        f"taskmanagers/{worker}": [worker, r"standalone-0\.log", "Open files"],
        "events": ["leadership-granted", "job-submitted"],
        "zookeeper/config/shared/rules": ["standalone", "/streamkeeper/default/config/shared/rules", '"least": 15'],
        "logs": [r"standalone-0\.log"],
        "cluster": [worker, "ZooKeeper request latency"],
        "": [r"The cluster is healthy|attention|Details", re.escape(NAME), "Running", "rows/s"],
    }.items():
        browser.js("location.hash = '#/' + arguments[0]", view)
        browser.see(*patterns)
    # The label is followed by a count.
    browser.js("document.querySelector('header a[href=\"#/alerts\"]').click()")
    watches = cluster.ask("/v1/streamkeeper/alerts")[0] == 200
    browser.see("Receivers" if watches else "does not support alerts")
    browser.click("Cluster")
    browser.click("Run health checks")
    browser.see(r"\d+ passed, \d+ with problems", "no standby")
    browser.click("Logs")
    browser.click("standalone-0.log")
    browser.see(r"\d+ of the last \d+ lines")
    browser.write(SEARCH, "job-running")
    browser.wait("only lines with it", lambda: all("job-running" in line for line in browser.js(LOG_LINES)) and browser.js(LOG_LINES))
    browser.click("Jobs")
    browser.see("Sorted by severity", re.escape(NAME))
    browser.write(SEARCH, "nobody has this name")
    browser.see("No matching jobs")
    browser.write(SEARCH, "week&")
    browser.see(re.escape(NAME), "1 found")


def wednesday(browser, job):
    """Another revision, and back."""
    browser.click("Configuration")
    browser.click("shared/rules")
    browser.click("Edit")
    browser.write(f"{DIALOG}//textarea", "no JSON")
    browser.click("Save")
    browser.see("JSON")
    # The draft is restored after navigating away and back.
    browser.keys(ESCAPE)
    browser.wait("the dialog closes", lambda: not browser.find(DIALOG))
    browser.click("Edit")
    assert browser.js("document.querySelector('dialog textarea').value") == "no JSON"
    browser.write(f"{DIALOG}//textarea", '{"least": 30}')
    browser.click("Save")
    browser.see("revision 2", "current")
    browser.click("Roll back")
    browser.click("Save")
    browser.see("revision 3", "back to revision 1")
    browser.js("location.hash = '#/jobs/' + arguments[0]", job)
    browser.click("Events", "//main")
    browser.see("config-in-force")


def thursday_and_friday(browser):
    """More subtasks, a savepoint, another version."""
    browser.click("Rescale")
    browser.write(f"{DIALOG}//input", "2")
    browser.click("Rescale job")
    browser.see("runs at parallelism 2", "job-rescaled")
    browser.click("Overview", "//main")
    browser.click("Savepoint")
    browser.click("Take savepoint")
    browser.see("Savepoint: /.*/savepoint-")
    on_a_telephone(browser)
    browser.click("Upgrade")
    browser.see("Upgrade " + re.escape(NAME))
    text = browser.wait("the job's script", lambda: browser.js("document.getElementById('script').value"))
    browser.write(SCRIPT_FIELD, text.replace("COUNT(*)", "1 + COUNT(*)"))
    browser.click("Preview upgrade")
    browser.see("Restored", "GroupAggregate", "the job rolls back")
    browser.click("Upgrade job")
    browser.see("runs the new version. Savepoint of the old version: /")
    browser.click("Exit upgrade")


def saturday(browser, job):
    """The end, and a new job that goes on."""
    browser.js("location.hash = '#/jobs/' + arguments[0]", job)
    browser.click("Stop")
    browser.keys(ESCAPE)
    browser.wait("the dialog closes", lambda: not browser.find(DIALOG))
    browser.click("Stop")
    browser.click("Stop with savepoint")
    browser.see("has finished. Savepoint: /", "Finished")
    browser.js("location.reload()")
    browser.see("This job was stopped. Savepoint: /")
    browser.click("Resume")
    browser.see("resumes from /.*/savepoint-", "resumed as a new one")
    assert not browser.find("//button[.='Resume']")
    browser.click("View the new job")
    browser.see("parallelism 2")
    browser.see("Running")
    browser.click("Cancel")
    browser.click("Cancel job")
    browser.see("is canceled", "Canceled")
    browser.click("Edit and resume")
    browser.see("Preview and resume", "INSERT INTO s")
    browser.click("Discard")


def dialect_and_catalog(browser, cluster):
    """PostgreSQL's syntax needs the switch, and the DDL of an Iceberg catalog is executed."""
    browser.click("SQL", "//header")
    browser.see("Connectors")
    script = """CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = 'lake');
CREATE DATABASE lake.shop; CREATE TABLE lake.shop.notes (note text)"""
    browser.js("document.getElementById('script').value = arguments[0]", script)
    browser.click("Run")
    browser.see("switch the dialect to PostgreSQL")
    browser.write("//select[@id='dialect']", "PostgreSQL")
    browser.click("Run")
    browser.see("Done")
    assert os.listdir(f"{cluster.directory}/lake/shop") == ["notes"]


def backfill(browser, cluster):
    """A backfill is previewed, shows its progress and is cancelled. The change then applies from now on."""
    os.mkdir(f"{cluster.directory}/scores")
    with open(f"{cluster.directory}/scores/1", "w") as file:
        file.write("1\n" * 100_000)
    script = f"""CREATE TEMPORARY TABLE scores (n INT) WITH ('connector' = 'filesystem', 'path' = '{cluster.directory}/scores',
  'format' = 'csv', 'source.monitor-interval' = '1 s', 'source.max-rows-per-second' = '20');
CREATE TEMPORARY TABLE best (id STRING PRIMARY KEY NOT ENFORCED, n INT) WITH ('connector' = 'zookeeper', 'path' = '/best',
  'mode' = 'children', 'format' = 'json');
INSERT INTO best SELECT CAST(n AS STRING), MAX(n) FROM scores GROUP BY CAST(n AS STRING);"""
    job = cluster.submit(script)
    cluster.running(job)

    def preview():
        browser.click("Upgrade")
        browser.wait("the job's script", lambda: "best" in browser.js("document.getElementById('script')?.value ?? ''"))
        browser.js("Object.assign(document.getElementById('script'), { value: arguments[0] }).dispatchEvent(new Event('input'))",
                   script.replace("MAX(n)", "1 + MAX(n)"))
        browser.click("Preview upgrade")
        browser.see("Backfilled", r"reads again: \S*scores", "including those of other writers")

    browser.device(1280, 900, False)
    browser.js("location.hash = '#/jobs/' + arguments[0]", job)
    preview()
    browser.click("Upgrade job")
    browser.see("The backfill has started")
    browser.js("location.hash = '#/jobs/' + arguments[0]", job)
    browser.see(r"Backfilling: [1-9]\d* rows read", seconds=60)
    browser.click("Cancel backfill")
    browser.see("The job was not upgraded: the backfill was cancelled", seconds=60)

    preview()
    browser.js("document.querySelector('dialog [name=from_now]').click()")
    browser.click("Upgrade job")
    browser.see("runs the new version", seconds=60)


def savepoints(browser):
    """Those that are there, and one less."""
    browser.click("Cluster")
    browser.click("Savepoints and retained checkpoints")
    listed = browser.wait("savepoints", lambda: len(browser.find("//button[.='Delete']")))
    browser.click("Delete")
    browser.click("Delete savepoint")
    browser.see("The savepoint is deleted")
    browser.wait("one less", lambda: len(browser.find("//button[.='Delete']")) == listed - 1)


def by_keyboard(browser):
    """From the top of the page to another view without a mouse."""
    browser.js("(location.hash = '#/', location.reload())")
    browser.see("slots free")
    for _ in range(9):
        browser.keys(TAB)
        if browser.js("document.activeElement.textContent") == "Events":
            browser.keys(ENTER)
            return browser.see("leadership-granted")
    sys.exit("the events cannot be reached by keyboard")


def slow_job(browser):
    """A job of which the page has something to say, for its pictures."""
    browser.js("location.hash = '#/sql'")
    slow = "CHAR_LENGTH(REGEXP_REPLACE(REPEAT(CAST(price AS STRING) || 'x', 100), '[0-9]+x', 'y'))"
    script = SCRIPT.replace("WHERE prize > CAST(CONFIG('rules', 'least') AS BIGINT)", f"WHERE {slow} > 0").replace("'300'", "'5000'")
    query(browser, script.replace(NAME, "prices"), "Submitted: prices")
    browser.click("prices", "//div[@class='output']")
    browser.see("Running", r"\d+ % busy", "could read faster|bottleneck|limits the throughput")
    return re.search(r"jobs/(\w+)", browser.js("location.hash")).group(1)


def pictures(browser, job, directory):
    """Each view on a telephone: nothing is wider than that. With a directory also on other screens, and as pictures."""
    job = slow_job(browser) if directory else job
    views = {"jobs": "", "cluster": "cluster", "job": f"jobs/{job}", "timeline": f"jobs/{job}/timeline", "settings": f"jobs/{job}/settings",
             "sql": "sql", "events": "events", "alerts": "alerts", "configuration": "configuration/shared/rules",
             "zookeeper": "zookeeper", "logs": "logs/jobmanager/standalone-0.log"}
    screens = {"telephone": (390, 844, False)}
    if directory:
        screens |= {"telephone-dark": (390, 844, True), "tablet": (820, 1180, False), "tablet-dark": (820, 1180, True)}
        screens |= {"wide": (1280, 900, False), "wide-dark": (1280, 900, True)}
    for screen, (width, height, is_dark) in screens.items():
        browser.device(width, height, is_dark)
        for name, view in views.items():
            browser.js("(document.getElementById('view').replaceChildren(), location.hash = '#/' + arguments[0])", view)
            browser.wait(f"{name} is shown", lambda: browser.js("document.querySelector('h1')"))
            wide = browser.js("document.documentElement.scrollWidth")
            assert wide <= width, f"{name} is {wide} wide on a screen of {width}"
            if directory:
                browser.picture(f"{directory}/{name}-{screen}.png")


def on_a_telephone(browser):
    """What can be done with a job is folded, and can be done."""
    browser.device(390, 844, False)
    browser.see("Actions")
    assert not browser.find("//button[.='Checkpoint']")
    browser.click("Actions")
    browser.click("Checkpoint")
    browser.see(r"Checkpoint \d+ of .* is complete")
    assert not browser.find("//button[.='Checkpoint']")
    browser.device(1280, 900, False)


def tour(cluster, browser, address, directory=None, is_short=False):
    browser.open(address)
    browser.see("No jobs are running", "slots free")
    with open(MODULES) as modules:
        wrong = browser.run(modules.read())
    assert not wrong, wrong
    monday(browser)
    job = browser.wait("the job's page", lambda: re.search(r"jobs/(\w+)", browser.js("location.hash"))).group(1)
    if not is_short:
        tuesday(browser, cluster)
        wednesday(browser, job)
        thursday_and_friday(browser)
        saturday(browser, job)
        savepoints(browser)
        by_keyboard(browser)
    pictures(browser, job, directory)
    if not is_short:
        plain_table(browser)
        dialect_and_catalog(browser, cluster)
        backfill(browser, cluster)
    # Console errors for rejected requests are expected, but not for blocked scripts or styles.
    complaints = [text for text in browser.complaints() if "Failed to load resource" not in text]
    assert not complaints, "\n".join(complaints)


def main():
    is_short = sys.argv[2:] == ["--short"]
    directory = sys.argv[2] if len(sys.argv) > 2 and not is_short else None
    if directory:
        os.makedirs(directory, exist_ok=True)
    with Standalone(sys.argv[1], keys=KEYS) as cluster, Browser(cluster.directory) as browser:
        tour(cluster, browser, f"http://{cluster.rest}", directory, is_short)
    print("the week was done on the web page")


if __name__ == "__main__":
    main()
