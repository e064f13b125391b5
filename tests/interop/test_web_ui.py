"""The web UI's editor, repairs, backfills and mirrors, in Chromium."""

import json
import re

import pytest

from harness.checks import until
from harness.clusters.shop import COPY, NEGATED, TOTALS, open_shop, running_cluster
from harness.peers.web_ui import SCREENS, open_ui, running_browser

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.nightly]

browser = pytest.fixture(running_browser, name="browser", scope="module")
cluster = pytest.fixture(running_cluster, name="cluster", scope="module")
shop = pytest.fixture(open_shop, name="shop")
ui = pytest.fixture(open_ui, name="ui")


def test_editor_switches_the_dialect_and_lists_plain_tables(ui):
    ui.execute("""CREATE TABLE rides (ts TIMESTAMP(3)); CREATE TABLE zones (id INT);
INSERT INTO rides VALUES (TIMESTAMP '2025-03-14 09:10:05')""", "1 row inserted")
    ui.execute("SELECT date_trunc('hour', ts) AS began, count(*) FROM rides GROUP BY 1", "switch the dialect to PostgreSQL")
    ui.capture("dialect-error")
    ui.device(*SCREENS["phone"])
    line_count = "const e = document.querySelector('.excerpt'); return e.clientHeight / parseFloat(getComputedStyle(e).lineHeight)"
    assert round(ui.js(f"(() => {{ {line_count} }})()")) == 3, "the source line is wrapped away from its carets"
    ui.device(*SCREENS["desktop"])
    ui.select_dialect("PostgreSQL")
    ui.call("POST", "/refresh", {})
    ui.click("Run")
    ui.see("2025-03-14 09:00:00", "complete")

    ui.visit("tables")
    ui.see(r"(?s)Materialized tables\s+None yet.*Plain tables.*rides.*zones.*Other tables")
    ui.capture("tables")
    ui.visit("")
    ui.see("No jobs yet")
    ui.click("Plain tables 1")
    ui.see(r"table \S*rides")
    ui.capture("jobs")


def test_editor_runs_statements_in_order_until_it_is_stopped(ui):
    ui.execute("""CREATE DATABASE moves; USE moves; CREATE TABLE a AS SELECT 6 * 707 AS n;
CREATE TABLE b AS SELECT * FROM a; DROP TABLE a; SELECT *, '******' AS mask FROM b""", r"4242\s+\*{6}", "complete", "Database: moves")
    slow = "CREATE TEMPORARY TABLE slow (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '1', 'number-of-rows' = '9999')"
    for statement, outcome in ("SELECT * FROM slow", "rows? · stopped"), ("INSERT INTO b SELECT * FROM slow", "statement was cancelled"):
        ui.execute(f"{slow};\n{statement};\nDELETE FROM b", r"Statement 2 of 3, line 2 · [1-9]\d* s")
        ui.capture("running")
        ui.click("Stop script")
        ui.see(outcome)
        ui.wait_for_script()

    # A script outlasts a lost connection, and runs once.
    ui.cdp("Network.enable")
    ui.cdp("Network.setBlockedURLs", urls=["*from=*"])
    ui.execute("INSERT INTO b VALUES (1); SELECT SUM(n) FROM b; DROP TABLE b; USE default_database", "Retrying")
    ui.cdp("Network.setBlockedURLs", urls=[])
    ui.see("1 row inserted", "4243", "complete")
    ui.wait_for_script()


def test_document_keeps_its_numbers_and_is_not_replaced_by_a_new_one(ui):
    content = '{"account": 1234567890123456789, "rate": 1.0, "limit": 5}'

    def create(name):
        ui.visit("configuration")
        ui.click("New document")
        ui.write("//dialog//input[@name='scope']", name)
        ui.write("//dialog//textarea", content)
        ui.click("Save")

    create("limits")
    ui.see("shared/limits: revision 1")
    for name, error in ("limits", "already exists"), ("limits#2", "invalid|limits#2: revision 1"):
        create(name)
        ui.see(error)
        ui.js("document.querySelector('dialog')?.close()")

    ui.visit("configuration/shared/limits")
    ui.click("Edit")
    ui.write("//dialog//textarea", ui.js("document.querySelector('dialog textarea').value").replace(": 5", ": 6"))
    ui.click("Save")
    ui.see("revision 2", '"account": 1234567890123456789,', r'"rate": 1\.0,', '"limit": 6')

    ui.run("fetch('/v1/streamkeeper/config/shared/limits', { method: 'DELETE' }).then(() => arguments[0]())")
    ui.visit("configuration")
    ui.see("shared/limits deleted")
    ui.click("shared/limits")
    ui.see("This document was deleted")
    ui.click("Roll back")
    ui.capture("rollback")
    ui.click("Save")
    ui.see("revision 4", '"account": 1234567890123456789,', r'"rate": 1\.0,', '"limit": 5')


def test_editor_executes_catalog_ddl(ui, tmp_path):
    catalog = f"CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{tmp_path}');\n"
    ui.execute(catalog + "CREATE DATABASE lake.shop; CREATE TABLE lake.shop.t (n INT);\nINSERT INTO lake.shop.t VALUES (6 * 707)", "Submitted")
    ui.click("insert-into_lake.shop.t")
    ui.see("Finished")
    ui.visit("sql")

    ui.execute(catalog + "ALTER TABLE lake.shop.t ADD note STRING; SELECT * FROM lake.shop.t", r"4242\s+NULL", "complete")
    ui.capture("catalog")
    ui.execute(catalog + "INSERT INTO lake.shop.t VALUES (7 * 707, 'x'); SELECT * FROM lake.shop.t; DROP TABLE lake.shop.t", r"4949\s+x", "complete")
    ui.wait_for_script()
    assert not list(tmp_path.glob("shop/t/metadata/*"))


def test_editor_says_why_a_query_has_no_rows(ui, tmp_path):
    script = f"""CREATE TEMPORARY TABLE t (ts TIMESTAMP(3), WATERMARK FOR ts AS ts) WITH (
  'connector' = 'filesystem', 'path' = '{tmp_path}', 'format' = 'csv', 'source.monitor-interval' = '1 s');
SELECT COUNT(*) FROM TUMBLE(TABLE t, DESCRIPTOR(ts), INTERVAL '1' HOUR) GROUP BY window_start, window_end"""
    for parallelism, message in (9, "9 needed.*lower parallelism.default"), (1, "windows wait for"):
        ui.execute(f"SET 'parallelism.default' = '{parallelism}';\n{script}", message)
        ui.capture(f"waiting-{parallelism}")
        ui.click("Stop script")
        ui.see("stopped")


@pytest.mark.needs("postgres")
def test_failed_job_is_edited_and_resumed_from_its_alert(ui, shop):
    shop.run(a=TOTALS)
    shop.follows(a=TOTALS)
    shop.ask("UPDATE orders SET note = 'many', amount = 1 WHERE id = 299")
    ui.visit(f"jobs/{shop.job}")
    ui.see("This job has failed", r"It can resume from checkpoint \d+")
    ui.capture("failed")
    ui.visit("alerts")
    ui.see(f"streamkeeper rerun {shop.job}")
    ui.capture("alert")

    ui.click("Edit and resume")
    ui.edit("CAST(", "TRY_CAST(")
    ui.capture("edit")
    ui.click("Preview and resume")
    ui.see("runs as a new job", "Restored")
    ui.capture("resume")
    ui.click("Resume job")
    ui.see("resumes as a new job", "Running")
    shop.follows(a=TOTALS.replace("note", "NULLIF(note, 'many')"))


def test_postgres_job_without_a_checkpoint_starts_again(ui, tmp_path):
    (tmp_path / "in.csv").write_text("7x\n")
    ui.select_dialect("PostgreSQL")
    ui.execute(f"""SET 'pipeline.name' = 'numbers'; SET 'execution.checkpointing.interval' = '1 h';
CREATE TABLE texts (s text) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/in.csv', 'format' = 'csv');
CREATE TABLE ints (n int) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/out', 'format' = 'csv');
INSERT INTO ints SELECT s::int FROM texts WHERE s <> 'none'""", "Submitted")
    ui.click("numbers")
    ui.see("It has no checkpoint")
    ui.click("Edit and resume")
    ui.edit("s::int", "rtrim(s, 'x')::int")
    ui.capture("edit-postgres")
    ui.click("Preview and resume")
    ui.click("Resume job")
    ui.see("Finished")
    assert [path.read_text() for path in tmp_path.glob("out/part-*")] == ["7\n"]


@pytest.mark.needs("postgres")
def test_backfill_is_previewed_and_followed_to_its_end(ui, shop):
    shop.run(a=COPY, b=TOTALS)
    ui.visit(f"jobs/{shop.job}/sql")
    ui.click("Upgrade")
    ui.edit(COPY, NEGATED)
    ui.click("Preview upgrade")
    ui.see(r"Backfilled\s+a", r"Unchanged\s+b")
    ui.capture("upgrade")

    with shop.hold_backfills():
        ui.click("Upgrade job")
        ui.see("Backfilling", "Cancel backfill")
        ui.capture("backfill")
    until("the backfill ends", lambda: shop.backfill().get("phase") == "DONE", 180)
    shop.follows(a=NEGATED, b=TOTALS)
    ui.visit(f"jobs/{shop.job}/sql")
    ui.see(re.escape(NEGATED))
    ui.visit("")
    ui.see("total throughput")
    ui.capture("jobs-after-backfill")


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_waiting_backfill_shows_its_reasons_and_is_confirmed(ui, shop):
    few = COPY + " WHERE id < 20"
    shop.run(a=COPY)
    until("the rows", lambda: shop.holds("a", COPY))
    shop.upgrade(a=few, code=1)

    ui.visit(f"jobs/{shop.job}")
    ui.see("would delete 281 of its 300 rows", "Cancel backfill")
    ui.click("Confirm backfill")
    ui.click("Take over")
    until("the takeover", lambda: shop.holds("a", few))


@pytest.mark.needs("postgres")
def test_mirror_shows_its_tables_and_names_its_upgrade_command(ui, shop, tmp_path):
    source = {"type": "postgres", "hostname": "127.0.0.1", "port": shop.postgres.port, "username": "postgres", "password": "secret",
              "tables": rf"postgres.{shop.schema}.\.*", "slot.name": "mirror"}
    sink = {"type": "iceberg", "catalog.properties.type": "hadoop", "catalog.properties.warehouse": f"{tmp_path}/lake"}
    pipeline = {"name": "shop mirror", "schema.change.behavior": "exception", "schema.check.interval": "1 s"}
    (tmp_path / "shop.yaml").write_text(json.dumps({"source": source, "sink": sink, "pipeline": pipeline}))
    shop.resume("run", "-d", f"{tmp_path}/shop.yaml")

    ui.visit(f"jobs/{shop.job}/tables")
    ui.see(r"orders\s+Streaming\s+300", r"customers\s+Streaming\s+9")
    ui.capture("mirror-tables")
    ui.click("Overview")
    ui.click("Upgrade")
    ui.see(f"streamkeeper upgrade {shop.job} -f", "throughput")
    ui.capture("mirror")

    ui.visit(f"jobs/{shop.job}/tables")
    shop.ask("ALTER TABLE orders DROP note; UPDATE orders SET amount = 1 WHERE id = 1")
    ui.see("was altered or dropped", r"customers\s+Stopped", f"streamkeeper upgrade {shop.job} -f")
    ui.capture("mirror-problem")
