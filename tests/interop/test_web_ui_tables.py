"""The web UI's tables, lineage, configuration documents and alert settings, in Chromium."""

import json
import random
import urllib.parse

import pytest

from harness.checks import until
from harness.clusters.shop import open_shop, running_cluster
from harness.peers.web_ui import open_ui, running_browser

pytestmark = pytest.mark.needs("chromium")

ENDLESS = "WITH ('connector' = 'datagen', 'rows-per-second' = '5')"

shop = pytest.fixture(open_shop, name="shop")
browser = pytest.fixture(running_browser, name="browser", scope="module")
ui = pytest.fixture(open_ui, name="ui")


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    yield from running_cluster(binary, module_directory, slots=12)


def api(ui, method, path, body=None):
    """The status and the exact text of a response. A body that is a string is JSON already."""
    script = """const [method, path, body, done] = arguments;
        fetch('/v1/streamkeeper/' + path, { method, body, headers: { 'content-type': 'application/json' } })
          .then(async (response) => done([response.status, await response.text()]))"""
    return ui.run(script, method, path, json.dumps(body) if isinstance(body, dict) else body)


def fetch(ui, path):
    status, text = api(ui, "GET", path)
    assert status == 200, text
    return json.loads(text)


def run_script(ui, script):
    path = "scripts/" + json.loads(api(ui, "POST", "scripts", {"script": script})[1])["scriptid"]
    api(ui, "PUT", path)
    events = []

    def has_ended():
        response = fetch(ui, f"{path}?from={len(events)}")
        events.extend(response["events"])
        return response["ended"]

    until("the script ends", has_ended, 120)
    assert [event for event in events if event["what"] == "error"] == []
    return [event["jobid"] for event in events if event["what"] == "job"]


def open_table(ui, name):
    ui.visit("tables/" + urllib.parse.quote(json.dumps(["default_database", name], separators=(",", ":")), safe=""))
    ui.see("Lineage", "Upstream")


def fill(ui, **fields):
    for name, value in fields.items():
        xpath = f"//dialog//*[@name='{name}']"
        ui.js("arguments[0].value = arguments[1]", until(xpath, lambda xpath=xpath: ui.find(xpath))[0], value)


def close_dialog(ui):
    ui.click("Close", "//dialog")


def test_sample_rows_follow_the_table(ui):
    run_script(ui, "CREATE TABLE `stock #1?%2F` (item STRING); INSERT INTO `stock #1?%2F` VALUES ('pen')")
    ui.visit("tables")
    ui.click("stock #1?%2F")
    ui.see(r"1\s+rows", "pen", "Read at")
    run_script(ui, "INSERT INTO `stock #1?%2F` VALUES ('ink')")

    def is_current():
        text = ui.text()
        if "\n2\nrows" in text and "ink" not in text:
            assert "has changed since" in text
        return "ink" in text and "has changed since" not in text

    until("the new row", is_current, 90)

    # This changes neither the row count nor the size.
    ui.visit("tables")
    run_script(ui, "UPDATE `stock #1?%2F` SET item = UPPER(item)")
    ui.click("stock #1?%2F")
    ui.see("Sample rows")
    assert "pen\n" not in ui.text()
    ui.see("PEN")
    run_script(ui, "DROP TABLE `stock #1?%2F`")
    ui.see("Table not found")


@pytest.mark.nightly
def test_lineage_shows_jobs_freshness_and_stale_inputs(ui, cluster):
    jobs = run_script(ui, f"""CREATE TABLE clicks (page TINYINT) {ENDLESS};
        CREATE TABLE report (page TINYINT, n BIGINT) WITH ('connector' = 'blackhole');
        CREATE MATERIALIZED TABLE visits AS SELECT page, COUNT(*) AS n FROM clicks GROUP BY page;
        CREATE MATERIALIZED TABLE total AS SELECT SUM(n) AS n FROM visits;
        CREATE VIEW popular AS SELECT * FROM visits WHERE n > 3;
        SET 'pipeline.name' = 'export'; INSERT INTO report SELECT * FROM popular""")
    open_table(ui, "visits")
    ui.see(r"(?s)Upstream\s+clicks datagen.*Downstream\s+popular view\s+total materialized table ·\s+Running\s+· freshness",
           r"(?s)export job ·\s+Running\s+· checkpoint age.*writes\s+report blackhole", "Read at")
    ui.capture("tables-lineage")
    open_table(ui, "report")
    ui.see(r"(?s)Upstream\s+export job.*reads\s+popular view\s+visits materialized table.*Downstream\s+none")

    run_script(ui, "CREATE MATERIALIZED TABLE doubled AS SELECT 2 * n AS n FROM total")
    refresh_job = next(table["jobid"] for table in fetch(ui, "tables")["tables"] if table["name"] == "visits")
    ui.visit("tables")
    ui.see(r"(?s)Tables of jobs and mirrors\s+export job.*popular view.*report blackhole")
    ui.capture("tables-list")
    cluster.ask(f"/jobs/{jobs[-1]}", "PATCH")
    ui.see("No INSERT job or mirror is running")

    cluster.ask(f"/jobs/{refresh_job}", "PATCH")
    open_table(ui, "total")
    ui.see("Stale: its input default_database.visits is stale", r"(?s)Downstream\s+doubled.*Stale: its input default_database.total is stale")
    ui.capture("tables-stale")
    run_script(ui, "; ".join(f"DROP MATERIALIZED TABLE {name}" for name in ("doubled", "total", "visits")))


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_mirror_maps_its_source_tables_to_its_targets(ui, shop, tmp_path):
    source = {"type": "postgres", "hostname": "127.0.0.1", "port": shop.postgres.port, "username": "postgres", "password": "secret",
              "tables": rf"postgres.{shop.schema}.\.*", "slot.name": "lineage"}
    sink = {"type": "iceberg", "catalog.properties.type": "hadoop", "catalog.properties.warehouse": f"{tmp_path}/lake"}
    route = [{"source-table": f"{shop.schema}.orders", "sink-table": "lake.purchases"}]
    (tmp_path / "shop.yaml").write_text(json.dumps({"source": source, "sink": sink, "route": route, "pipeline": {"name": "shop-to-lake"}}))
    shop.resume("run", "-d", f"{tmp_path}/shop.yaml")

    ui.visit("tables")
    streams = r"postgres-cdc · streaming · lag [^\n]+\s+"
    ui.see("shop-to-lake mirror", rf"{shop.schema}\.orders {streams}lake\.purchases iceberg",
           rf"{shop.schema}\.customers {streams}{shop.schema}\.customers iceberg")
    ui.capture("tables-mirror")
    assert "secret" not in json.dumps(fetch(ui, "lineage/overview"))
    shop.command("cancel", shop.job)


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_sample_of_a_jdbc_table_is_read_on_request(ui, shop):
    options = f"'connector' = 'jdbc', 'url' = '{shop.postgres.url}', 'username' = 'postgres', 'password' = 'secret'"
    run_script(ui, f"CREATE TABLE bonuses (id INT, bonus INT) WITH ({options}, 'table-name' = '{shop.schema}.customers')")
    open_table(ui, "bonuses")
    ui.see("Runs a query", r"'password' = '\*{6}'")
    ui.click("Load")
    ui.see(r"8\s+800", "Read at")
    ui.capture("tables-jdbc")
    shop.ask("UPDATE customers SET bonus = 4242 WHERE id = 8")
    ui.click("Reload")
    ui.see(r"8\s+4242")

    shop.ask("DROP TABLE customers")
    ui.click("Reload")
    ui.see("does not exist")
    assert "4242" not in ui.text()


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_sample_of_a_kafka_table_ends_and_commits_no_offsets(ui, cluster, kafka):
    from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

    kafka.create("many", "few", partitions=1)
    producer = kafka.producer()
    for topic, count in ("many", 25), ("few", 2):
        for number in range(count):
            producer.produce(topic, json.dumps({"word": f"{topic}-{number}"}))
        run_script(ui, f"""CREATE TABLE {topic} (word STRING) WITH ('connector' = 'kafka', 'topic' = '{topic}', 'format' = 'json',
            'properties.bootstrap.servers' = '{kafka.address}', 'properties.group.id' = 'billing', 'scan.startup.mode' = 'earliest-offset')""")
    producer.flush()

    for topic, count in ("many", 10), ("few", 2):
        open_table(ui, topic)
        ui.see(f"'topic' = '{topic}'")
        ui.click("Load")
        ui.see(f"{topic}-{count - 1}")
        assert len(ui.find("//section[contains(h2, 'Sample rows')]//tbody/tr")) == count
        ui.capture(f"tables-kafka-{topic}")

    def queries_have_ended():
        return all(job["state"] in ("FINISHED", "CANCELED", "FAILED") for job in fetch(ui, "jobs")["jobs"] if job["name"].startswith("query"))

    until("the queries end", queries_have_ended)
    consumer = Consumer({"bootstrap.servers": kafka.address, "group.id": "billing"})
    committed = []

    def coordinator_responds():
        # The first request creates the offsets topic, and fails until the broker has loaded it.
        try:
            committed.extend(consumer.committed([TopicPartition("many", 0), TopicPartition("few", 0)], timeout=60))
        except KafkaException as error:
            if error.args[0].code() != KafkaError.NOT_COORDINATOR:
                raise
        return committed

    until("the group's coordinator responds", coordinator_responds)
    consumer.close()
    assert [partition.offset for partition in committed if partition.offset >= 0] == []


def random_values(seed, max_exponent):
    """JSON texts of values that JavaScript would change."""
    rng = random.Random(seed)
    numbers = [str(rng.randrange(-2**63, 2**64)) for _ in range(20)] + [f"{rng.randrange(100)}.0" for _ in range(5)]
    numbers += [f"{rng.randrange(10**15)}e{rng.randrange(-max_exponent, max_exponent)}" for _ in range(200)]
    return [*numbers, "-0.0", '"two  spaces #tag \\u2028 \\r\\n <b>"', '{"2": 1, "1": 2, "__proto__": 3}']


@pytest.mark.nightly
@pytest.mark.parametrize("max_exponent", [20, 290])
def test_values_and_schema_outlast_an_edit_and_a_rollback(ui, max_exponent):
    name = f"rules #{max_exponent}?%2F"
    path = "config/" + urllib.parse.quote(f"shared/{name}", safe="")
    schema = {"type": "object", "properties": {"limit": {"type": "integer"}}}
    content = f'{{"limit": 5, "values": [{", ".join(random_values(7, max_exponent))}]}}'
    status, text = api(ui, "PUT", path, f'{{"data": {content}, "schema": {json.dumps(schema)}}}')
    assert status == 200, text
    first = fetch(ui, path)
    assert first["data"] == json.loads(content)

    ui.visit("configuration")
    ui.click(f"shared/{name}")
    ui.click("Edit")
    fill(ui, data=ui.js("document.querySelector('dialog textarea').value").replace('"limit": 5', '"limit": 6'))
    ui.click("Save")
    ui.see("revision 2")
    second = fetch(ui, path)
    assert (second["text"], second["author"]) == (first["text"].replace('"limit": 5', '"limit": 6'), "127.0.0.1")

    assert api(ui, "DELETE", path)[0] == 200
    ui.see("This document was deleted")
    ui.click("Roll back")
    ui.click("Save")
    ui.see("revision 4")
    restored = fetch(ui, path)
    assert (restored["text"], restored["schema"]) == (first["text"], schema)

    ui.visit("configuration")
    for new_name, error in (name, "already exists"), ("shared/../other", "not allowed in a name"):
        ui.click("New document")
        fill(ui, scope=new_name, data="{}")
        ui.click("Save")
        ui.see(error)
        close_dialog(ui)
    assert fetch(ui, path)["revision"] == 4
    assert "shared/other" not in fetch(ui, "config")["documents"]


@pytest.mark.nightly
def test_alert_settings_are_validated_by_the_server(ui):
    def stored():
        return fetch(ui, "config/alerts")["data"]

    def edit_rule(name, **fields):
        ui.js("arguments[0].click()", until(name, lambda: ui.find(f"//button[@aria-label='Edit {name}']"))[0])
        fill(ui, **fields)
        ui.click("Save")

    ui.visit("alerts")
    ui.see("Receivers")
    ui.js("document.querySelector('details.rules').open = true")
    edit_rule("job-restarts", threshold="5", time="30 min")
    ui.see("5 restarts, within 30 min")
    edit_rule("job-restarts", threshold="", time="")
    ui.see("3 restarts, within 10 min")
    edit_rule("skew", threshold="500")
    ui.see("must be at most 100")
    ui.capture("tables-rule")
    close_dialog(ui)
    assert api(ui, "PUT", "config/alerts", {"data": {"rules": {"skew": {"threshold": 101}}}})[0] == 400
    assert stored() == {"rules": {"job-restarts": {"enabled": True}}}

    for recipient, outcome in ("first@example.com", "Added ops"), ("second@example.com", "ops already exists"):
        ui.click("Add email")
        fill(ui, name="ops", to=recipient, server="127.0.0.1:1", **{"from": "cluster@example.com"})
        ui.click("Add", "//dialog")
        ui.see(outcome)
    assert stored()["receivers"]["ops"]["email"]["to"] == ["first@example.com"]
    assert api(ui, "POST", "alerts", {"change": {"receivers": None}})[0] == 200

    status, text = api(ui, "POST", "alerts/silence", {"for": "soon"})
    assert (status, json.loads(text)["errors"]) == (400, ["invalid silence duration `soon`: it must be a duration such as `10 s`, `500 ms`, `1 min` or `PT10S`"])
