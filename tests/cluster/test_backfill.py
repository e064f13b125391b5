"""After `upgrade`, each keyed sink holds the result of its new query."""

import concurrent.futures
import contextlib
import itertools
import json
import random
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.shop import COPY, FILTERED, JOINED, NEGATED, TOTALS, open_shop, running_cluster
from harness.jobs.old_plans import restore_option
from harness.jobs.runner import with_clause
from harness.peers.iceberg_reader import read_table
from harness.releases import LATEST_PLAN_VERSION

pytestmark = pytest.mark.needs("postgres")

GUIDE = Path(__file__).parents[2] / "docs/operations/job-upgrades.md"
LOOKUP = "(SELECT *, PROCTIME() AS pt FROM orders) o JOIN b FOR SYSTEM_TIME AS OF o.pt ON o.id = b.id"

cluster = pytest.fixture(running_cluster, name="cluster", scope="module")
shop = pytest.fixture(open_shop, name="shop")


def test_only_changes_that_can_alter_a_row_are_backfilled(shop):
    shop.run(a=TOTALS)
    script = shop.script(a=TOTALS)
    equivalents = [
        ("'127.0.0.1'", "'localhost'"),
        ("//127.0.0.1", "//localhost"),
        ("'jdbc'", "'jdbc', 'sink.max-retries' = '9'"),
        ("note STRING", "spare INT, note STRING"),
        ("amount > 0 AND id > 3", "3 < id AND amount > 0"),
        ("FROM orders", "FROM (WITH o AS (SELECT note, id, amount, customer FROM orders) SELECT * FROM o) AS aliased"),
        ("CAST", "TRY_CAST"),
        ("EXECUTE", "SET 'table.local-time-zone' = 'Asia/Tokyo'; EXECUTE"),
    ]
    changes = [
        ("'secret'", "'rotated'", ["KEEP"]),
        ("id > 3", "id >= 3", ["BACKFILL"]),
        (" AND ", " OR ", ["BACKFILL"]),
        ("SUM(", "SUM(DISTINCT ", ["BACKFILL"]),
        ("GROUP BY customer", "GROUP BY customer HAVING COUNT(*) > 1", ["BACKFILL"]),
        ("= 'orders'", "= 'orders_.*'", ["BACKFILL"]),
        (".a'", ".b'", ["BACKFILL"]),
        ("v INT", "v BIGINT", ["BACKFILL"]),
        (" END", f"INSERT INTO b {COPY}; END", ["KEEP", "BACKFILL"]),
        ("INTO a", "INTO b", ["BACKFILL", "REMOVE"]),
        ("'postgres-cdc'", "'postgres-cdc', 'scan.startup.mode' = 'latest-offset'", ["REFUSE"]),
    ]
    for old, new, actions in [(*pair, ["KEEP"]) for pair in equivalents] + changes:
        assert old in script
        report = json.loads(shop.command("upgrade", shop.job, "-e", script.replace(old, new), "--dry-run", "--json", code=2 if "REFUSE" in actions else 0).stdout)
        assert [sink["action"] for sink in report["sinks"]] == actions, (new, report)

    refused = script.replace(*changes[-1][:2])
    assert "--from-now" in shop.command("upgrade", shop.job, "-e", refused, code=2).stderr

    for old, new in equivalents:
        script = script.replace(old, new)
    assert "keeps its state" in shop.command("upgrade", shop.job, "-e", script).stderr
    shop.follows(a=TOTALS)


def test_renamed_and_respelled_tables_keep_their_state_and_rows(shop):
    inbox = Path(shop.directory, "in")
    inbox.mkdir()
    (inbox / "1").write_text("1,5\n1,6\n")
    shop.declare("files", "v INT", {"connector": "filesystem", "path": inbox, "format": "csv", "source.monitor-interval": "100 ms"})
    queries = {"a": JOINED, "b": "SELECT 1, SUM(v) FROM files GROUP BY id"}
    shop.run(**queries)
    shop.follows(a=JOINED, b="SELECT 1, 11")
    slots = shop.slots()
    # A backfill would delete this row.
    shop.ask("INSERT INTO a VALUES (-1, 0)")

    def renamed(suffix):
        script = re.sub(r"(TABLE|FROM|JOIN|INTO) (orders|customers|files|a)\b", rf"\1 \2_{suffix}", shop.script(**queries))
        return script.replace(f"{inbox}'", f"{inbox}/'").replace("'csv'", "'csv', 'csv.field-delimiter' = ','")

    assert shop.command("upgrade", shop.job, "-e", renamed("upgraded")).stderr.count("keeps its state") == 2
    (inbox / "2").write_text("1,7\n")
    shop.follows(a=JOINED + "; SELECT -1, 0", b="SELECT 1, 18")

    savepoint = shop.command("stop", shop.job).stdout.split()[-1]
    (inbox / "3").write_text("1,8\n")
    shop.resume("run", "-d", "-e", renamed("restored"), "--from-savepoint", savepoint)
    shop.follows(a=JOINED + "; SELECT -1, 0", b="SELECT 1, 26")
    assert shop.slots() == slots


@pytest.mark.nightly
@pytest.mark.parametrize("options", [[], [restore_option(3)]], ids=["latest", "version-3"])
def test_repeated_backfills_leave_other_sinks_alone(shop, options):
    """The job takes all slots of the cluster."""
    shop.run("-p", "2", *options, a=COPY, b=TOTALS)
    shop.follows(a=COPY, b=TOTALS)
    shop.ask("INSERT INTO b VALUES (-1, 0)")

    slots = 3 if options else 1
    for query in JOINED, FILTERED + "; SELECT -id - 1, bonus FROM customers":
        shop.upgrade(a=query, b=TOTALS)
        assert shop.holds("a", query)
        shop.follows(a=query, b=TOTALS + "; SELECT -1, 0")
        shop.wait_for_slots(slots)
    assert "already runs" in shop.upgrade(a=query, b=TOTALS).stdout

    shop.upgrade(b=TOTALS)
    shop.wait_for_slots(1)
    shop.upgrade(a=FILTERED, b=TOTALS)
    shop.follows(a=FILTERED)

    savepoint = shop.command("stop", shop.job).stdout.split()[-1]
    restored = shop.command("run", "-d", "-e", shop.script(a=COPY, b=TOTALS), "--from-savepoint", savepoint)
    assert re.findall(r"\.(\w): is backfilled", restored.stderr) == ["a"]
    shop.follows(a=COPY, b=TOTALS + "; SELECT -1, 0")


@pytest.mark.nightly
def test_tables_join_and_leave_the_reader_which_keeps_its_slot(shop):
    bonuses = "SELECT id, bonus FROM customers"
    slots = [f"{shop.schema}_orders"]
    shop.run(a=COPY)
    shop.ask("INSERT INTO a VALUES (-1, 0)")

    # The writes make the job's slot advance past the position at which the shadow job ends.
    with concurrent.futures.ThreadPoolExecutor() as pool:
        upgrade = pool.submit(shop.upgrade, a=COPY, b=bonuses)
        for key in itertools.count(100):
            shop.ask(f"INSERT INTO customers VALUES ({key}, 0); UPDATE orders SET amount = {key} WHERE id = 299")
            if concurrent.futures.wait([upgrade], timeout=0.2).done:
                break
        upgrade.result()
    shop.follows(a=COPY + "; SELECT -1, 0", b=bonuses)
    until("the job has its old slot", lambda: shop.slots() == slots)

    shop.ask("INSERT INTO b VALUES (-1, 0)")
    assert "exactly one" in shop.upgrade("--reread", "c", a=COPY, b=bonuses, code=2).stderr
    shop.upgrade("--reread", "a", a=COPY, b=bonuses)
    shop.follows(a=COPY, b=bonuses + "; SELECT -1, 0")

    shop.upgrade(b=bonuses)
    shop.follows(b=bonuses + "; SELECT -1, 0")
    until("the slot outlives the table that named it", lambda: shop.slots() == slots)

    def customers_are_streaming():
        metrics = shop.cluster.job(shop.job)["vertices"][0]["subtasks"][0]["own_metrics"]
        status = {name.rsplit(".", 1)[1]: value for name, value in metrics.items() if ".customers." in name}
        return status.get("phase") == 1 and status["rows"] == 2 and status["position"] > 0 and status["lagMs"] == 0

    until("the table's metrics", customers_are_streaming)


@pytest.mark.nightly
def test_job_that_moves_to_the_latest_plan_version_keeps_its_slots(shop):
    shop.run(restore_option(3), a=JOINED)
    shop.follows(a=JOINED)
    shop.tables += f"SET 'table.plan.version' = '{LATEST_PLAN_VERSION}';"
    shop.upgrade(a=JOINED)
    shop.follows(a=JOINED)
    assert shop.ask("SELECT slot_name FROM pg_replication_slots WHERE active ORDER BY 1") == [f"{shop.schema}_customers", f"{shop.schema}_orders"]


@pytest.mark.nightly
def test_table_cannot_join_a_reader_whose_tables_are_all_suspended(shop):
    bonuses = "SELECT id, bonus FROM customers"
    shop.tables = shop.tables.replace("'postgres-cdc'", "'postgres-cdc', 'scan.divergence.mode' = 'suspend'")
    shop.run(a=COPY)
    shop.follows(a=COPY)
    shop.ask("TRUNCATE orders; INSERT INTO orders SELECT generate_series(1, 20), 1, 1")
    until("the suspension", lambda: "is suspended" in str(shop.cluster.job(shop.job)))

    assert "--reread" in shop.upgrade(a=COPY, b=bonuses, code=1).stderr
    # The backfill deletes the truncated rows, which are nearly all.
    assert "--confirm" in shop.upgrade("--reread", a=COPY, b=bonuses, code=1).stderr
    shop.command("upgrade", shop.job, "--confirm")
    shop.follows(a=COPY, b=bonuses)
    shop.wait_for_slots(1)


def test_commands_of_the_guide(shop):
    guide = GUIDE.read_text().split("## State compatibility")[0]
    preview, upgrade, detached, _info, cancel = re.findall(r"(?m)^(?:\$ )?streamkeeper (.*)", guide)[:5]
    from_now = f"{upgrade} --from-now"

    def run(line, query):
        Path(shop.directory, "new.sql").write_text(shop.script(a=query))
        return shop.command(*shlex.split(line.replace("JOB", shop.job), comments=True))

    shop.run(a=COPY)
    assert re.search("a: is backfilled: .* reads again: .*orders; all rows .* deleted, including those of other writers", run(preview, FILTERED).stdout)
    run(upgrade, FILTERED)
    assert shop.holds("a", FILTERED)
    shop.wait_for_slots(1)
    slots = shop.slots()

    with shop.hold_backfills():
        run(detached, JOINED)
        shop.wait_for_slots(2)
        shop.follows(a=FILTERED)
        assert shop.backfill()["phase"] == "FILLING"
        run(cancel, JOINED)
    until("only the old version's slot remains", lambda: shop.slots() == slots)
    shop.follows(a=FILTERED)

    run(from_now, COPY)
    shop.ask("INSERT INTO orders VALUES (9999, 1, 0)")
    until("only the new row is added", lambda: shop.holds("a", FILTERED + " OR id = 9999"))


@pytest.mark.parametrize("expression", ["7 / amount", pytest.param("amount * 200000", marks=pytest.mark.nightly)], ids=["query", "sink"])
def test_failed_backfill_leaves_the_old_version(shop, expression):
    shop.tables += "SET 'table.exec.deferred-errors.timeout' = '200 ms';"
    shop.run(a=FILTERED)
    shop.upgrade(a=f"SELECT id, {expression} FROM orders", code=1)
    until("the end of any repair", lambda: shop.backfill().get("phase") == "DONE")
    shop.follows(a=FILTERED)
    shop.wait_for_slots(1)


def declare_dead_letters(shop, request, kind):
    """Returns the statements that enable a dead-letter table, and a function that reads the ids of its rows."""
    path = Path(shop.directory, "lake/db/letters")
    columns = "id STRING, row_data STRING, row_bytes BYTES, failed_at TIMESTAMP(3)"
    if kind == "jdbc":
        shop.ask("CREATE TABLE letters (id text PRIMARY KEY, row_data text, row_bytes bytea, failed_at timestamp)")
        columns += ", PRIMARY KEY (id) NOT ENFORCED"
        options = {"url": shop.postgres.url, "username": "postgres", "password": "secret", "table-name": f"{shop.schema}.letters"}
    elif kind == "kafka":
        kafka = request.getfixturevalue("kafka")
        kafka.create("letters", partitions=1)
        options = {"topic": "letters", "properties.bootstrap.servers": kafka.address, "format": "json",
                   "sink.delivery-guarantee": "exactly-once", "sink.transactional-id-prefix": "letters"}
    elif kind == "iceberg":
        options = {"catalog-name": "lake", "catalog-type": "hadoop", "warehouse": f"{shop.directory}/lake", "catalog-database": "db"}
    else:
        options = {"path": str(path), "format": "json"}

    read = {
        "jdbc": lambda: [{"row_data": row} for row in shop.ask("SELECT row_data FROM letters")],
        "kafka": lambda: [json.loads(record.value()) for record in kafka.read("letters")],
        "iceberg": lambda: read_table(path),
        "filesystem": lambda: [json.loads(line) for file in path.glob("part-*") for line in file.read_text().splitlines()],
    }[kind]
    statements = f"""CREATE TEMPORARY TABLE letters ({columns}) {with_clause({"connector": kind} | options)};
        SET 'table.exec.dead-letter-table' = 'letters'; SET 'table.exec.deferred-errors.timeout' = '200 ms';"""
    return statements, lambda: sorted(json.loads(letter["row_data"])["id"] for letter in read())


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["filesystem", "jdbc", "iceberg", pytest.param("kafka", marks=pytest.mark.needs("kafka"))])
def test_rows_that_only_the_new_query_rejects_become_dead_letters(shop, request, kind):
    policy, letters = declare_dead_letters(shop, request, kind)
    parsed = "SELECT id, CAST(note AS INT) FROM orders"
    bonuses = "SELECT id, 9000 / (bonus + 1) FROM customers"
    shop.run(a=COPY, b=bonuses)
    shop.tables += policy
    assert "is backfilled" not in shop.upgrade(a=COPY, b=bonuses).stderr

    # The old version and the backfill write dead letters at the same time.
    shop.ask("UPDATE orders SET note = 'x' WHERE id = 101; UPDATE orders SET note = '2000000' WHERE id = 102; UPDATE customers SET bonus = -1 WHERE id = 5")
    shop.upgrade(a=parsed, b=bonuses, code=1)
    shop.confirm()
    shop.ask("UPDATE orders SET note = 'y' WHERE id = 103")
    until("the last letter", lambda: 103 in letters())
    assert letters() == [5, 101, 102, 103]
    shop.follows(a=f"{parsed} WHERE id NOT IN (101, 102, 103)", b=bonuses + " WHERE id <> 5")

    shop.tables = shop.tables.removesuffix(policy)
    shop.upgrade(a=parsed, b=bonuses)
    shop.ask("UPDATE orders SET note = '7' WHERE id IN (101, 102, 103); UPDATE customers SET bonus = 1 WHERE id = 5")
    shop.follows(a=parsed, b=bonuses)
    assert letters() == [5, 101, 102, 103]


@pytest.mark.nightly
def test_materialized_table_writes_dead_letters(shop, request):
    policy, letters = declare_dead_letters(shop, request, "filesystem")
    setting = "'table.exec.dead-letter-table' = 'letters'"
    tables = (shop.tables + policy).replace("TEMPORARY ", "").replace(f"SET {setting};", "")
    shop.command("sql", "-e", f"CREATE DATABASE bad; USE bad; {tables} CREATE MATERIALIZED TABLE parsed AS SELECT id, CAST(note AS INT) AS n FROM orders")
    request.addfinalizer(lambda: shop.command("sql", "-e", "DROP MATERIALIZED TABLE bad.parsed"))

    def alter(action, settings=""):
        shop.command("sql", "-e", f"USE bad; {settings} ALTER MATERIALIZED TABLE parsed {action}")

    def ids():
        return sorted(re.findall(r"#(\d)", shop.command("sql", "-e", "SELECT '#' || CAST(id AS STRING) FROM bad.parsed WHERE id < 4").stdout))

    until("the snapshot", lambda: ids() == ["1", "2", "3"])
    shop.ask("UPDATE orders SET note = 'x' WHERE id = 1")
    until("the table is stale", lambda: "stale" in shop.command("sql", "-e", "SELECT COUNT(*) FROM bad.parsed").stderr)
    alter(f"RESUME WITH ({setting})")
    until("the first letter", lambda: letters() == [1] and ids() == ["2", "3"])

    # These sessions do not know the job's dead-letter table.
    alter("SUSPEND")
    alter("RESUME")
    shop.ask("UPDATE orders SET note = '1' WHERE id = 1; UPDATE orders SET note = 'x' WHERE id = 2")
    until("the second letter", lambda: letters() == [1, 2] and ids() == ["1", "3"])
    alter("REFRESH")
    until("the letter of the new job", lambda: letters() == [1, 2, 2] and ids() == ["1", "3"])

    alter("AS SELECT id, CAST(note AS INT) AS n, 6 / (id - 3) AS m FROM orders", f"SET {setting};")
    shop.confirm(shop.refresh_job("parsed"))
    until("the letter of the new query", lambda: 3 in letters() and ids() == ["1"])


@pytest.mark.nightly
def test_failed_job_is_backfilled(shop):
    shop.tables += "SET 'table.exec.deferred-errors.timeout' = '200 ms';"
    shop.run(a="SELECT id, 70 / (amount + 1) FROM orders", b=TOTALS)
    shop.ask("UPDATE orders SET amount = -1 WHERE id = 99")
    until("the failure", lambda: (shop.cluster.job(shop.job) or {}).get("state") == "FAILED")

    successor = json.loads(shop.upgrade("--json", a=FILTERED, b=TOTALS).stdout)["jobid"]
    shop.cluster.wait_running(successor)
    shop.follows(a=FILTERED, b=TOTALS)


@pytest.mark.nightly
def test_rows_of_other_writers_are_not_deleted(shop):
    other = "SELECT -id - 1, bonus FROM customers"
    shop.run(b=other)
    shop.run(a=COPY)
    assert "deleted" not in shop.upgrade(a=COPY, b=COPY).stderr
    shop.follows(b=f"{COPY}; {other}")
    assert "would delete the rows that job" in shop.upgrade(a=COPY, b=FILTERED, code=2).stderr


@pytest.fixture(params=["memory", "spilled"])
def any_memory(request, cluster):
    def restart(keys):
        cluster.keys = keys
        cluster.kill("tm0")
        cluster.start("tm0")

    if request.param == "spilled":
        keys = list(cluster.keys)
        restart([*keys, "taskmanager.memory.managed.size=1b"])
        request.addfinalizer(lambda: restart(keys))


@pytest.mark.nightly
def test_files_and_tables_are_read_again(any_memory, shop):
    """The result exceeds the sizes from which checkpoints are incremental, and restores are lazy."""
    rows = 200_000
    Path(shop.directory, "in").mkdir()
    for part in range(4):
        Path(shop.directory, f"in/{part}").write_text("".join(f"{n},{n % 7}\n" for n in range(part, rows, 4)))
    files = {"connector": "filesystem", "path": f"{shop.directory}/in", "format": "csv"}
    shop.declare("watched", "v INT", files | {"source.monitor-interval": "200 ms"})
    shop.declare("bounded", "v INT", files)
    shop.command("sql", "-e", "CREATE TABLE IF NOT EXISTS plain (id INT PRIMARY KEY NOT ENFORCED, v INT); DELETE FROM plain; INSERT INTO plain VALUES (1, 1), (2, 2)")
    shop.run(a=COPY, b=COPY)

    numbers = f"SELECT n, n % 7 FROM generate_series(0, {rows - 1}) n"
    for query, expected in [("SELECT id, SUM(v) FROM watched GROUP BY id", numbers), ("SELECT * FROM bounded WHERE v = 1", numbers + " WHERE n % 7 = 1")]:
        shop.upgrade(a=query, b=COPY)
        assert shop.holds("a", expected)

    shop.upgrade(a="SELECT * FROM plain WHERE v = 2", b=COPY, code=1)
    shop.confirm()
    assert shop.holds("a", "SELECT 2, 2")


@pytest.mark.nightly
@pytest.mark.parametrize("options", [{"source.monitor-interval": "100 ms"}, {}], ids=["monitored", "bounded"])
def test_backfill_is_refused_while_a_consumed_file_is_missing(shop, options):
    inbox = Path(shop.directory, "in")
    inbox.mkdir()
    for n in range(1, 5):
        (inbox / str(n)).write_text(f"{n},{n}\n")
    shop.declare("files", "v INT", {"connector": "filesystem", "path": inbox, "format": "csv"} | options)
    shop.run("-p", "2", a="SELECT * FROM files", b=COPY)
    shop.follows(a="SELECT n, n FROM generate_series(1, 4) n")
    shop.command("checkpoint", shop.job)

    (inbox / "2").unlink()
    script = shop.script(a="SELECT id, -v FROM files", b=COPY)
    for variant in script, re.sub(r"\bfiles\b", "renamed", script):
        assert re.search("(?s)lacks 1 of the 4 files .* --from-now", shop.command("upgrade", shop.job, "-e", variant, code=2).stderr)
    assert shop.holds("a", "SELECT n, n FROM generate_series(1, 4) n")

    (inbox / "2").write_text("7,7\n")
    assert "overwritten" in shop.command("upgrade", shop.job, "-e", script, code=2).stderr

    (inbox / "2").write_text("2,2\n")
    shop.command("upgrade", shop.job, "-e", script.replace(f"{inbox}'", f"{inbox}/3'"))
    assert shop.holds("a", "SELECT 3, -3")


@pytest.mark.parametrize(("options", "padding", "rows"), [
    ({"source.monitor-interval": "100 ms"}, 100, 401),
    pytest.param({"source.monitor-interval": "100 ms"}, 4000, 400, marks=pytest.mark.nightly),
    pytest.param({}, 100, 400, marks=pytest.mark.nightly),
    pytest.param({}, 4000, 400, marks=pytest.mark.nightly),
], ids=["longer", "same length", "bounded", "bounded and large"])
def test_backfill_is_refused_if_a_file_was_edited_in_the_middle(shop, options, padding, rows):
    file = Path(shop.directory, "export")
    staged = Path(shop.directory, "new")

    def export(ids):
        staged.write_text("".join(f"{n},1,{'x' * padding}\n" for n in ids))
        if file.exists():
            shutil.copystat(file, staged)
        staged.rename(file)

    export(range(1, 301 if options else 401))
    shop.declare("files", "v INT, padding STRING", {"connector": "filesystem", "path": file, "format": "csv"} | options)
    shop.run(a="SELECT id, v FROM files", b=COPY)
    if options:
        shop.follows(a="SELECT generate_series(1, 300), 1")
        export(range(1, 401))
    shop.follows(a="SELECT generate_series(1, 400), 1")
    shop.command("checkpoint", shop.job)
    has_checksum = options or file.stat().st_size < 2**20
    if has_checksum:
        shutil.copy2(file, staged).rename(file)
    assert "a: is backfilled" in shop.upgrade("--dry-run", a="SELECT id, -v FROM files", b=COPY).stdout

    export(999 if n == 200 else n for n in range(1, rows + 1))
    shop.follows(a=f"SELECT generate_series(1, {rows}), 1")
    shop.command("checkpoint", shop.job)
    assert "overwritten" in shop.upgrade(a="SELECT id, -v FROM files", b=COPY, code=2).stderr
    assert shop.holds("a", f"SELECT generate_series(1, {rows}), 1")


@pytest.mark.nightly
@pytest.mark.parametrize("event", ["copied", "touched"])
def test_backfill_is_refused_if_a_large_file_cannot_be_verified(shop, event):
    file = Path(shop.directory, "export")
    file.write_text("".join(f"{n},1,{'x' * 4000}\n" for n in range(1, 401)))
    # A file that has just changed gets a checksum.
    until("the file has aged", lambda: time.time() > file.stat().st_ctime + 2)
    shop.declare("files", "v INT, padding STRING", {"connector": "filesystem", "path": file, "format": "csv"})
    shop.run(a="SELECT id, v FROM files", b=COPY)
    shop.follows(a="SELECT generate_series(1, 400), 1")
    shop.command("checkpoint", shop.job)

    if event == "copied":
        shutil.copy2(file, file.with_name("new")).rename(file)
    else:
        file.touch()
    refusal = shop.upgrade(a="SELECT id, -v FROM files", b=COPY, code=2).stderr
    assert "cannot be shown to be unchanged" in refusal
    assert shop.holds("a", "SELECT generate_series(1, 400), 1")

    assert "--from-now" in refusal
    shop.upgrade("--from-now", a="SELECT id, -v FROM files", b=COPY)
    assert shop.holds("a", "SELECT generate_series(1, 400), 1")


@pytest.mark.parametrize("loss", ["deleted", pytest.param("rotated", marks=pytest.mark.nightly)])
def test_takeover_is_refused_if_a_file_is_lost_during_the_backfill(shop, loss):
    file = Path(shop.directory, "in/log")
    file.parent.mkdir()
    shop.declare("files", "v INT", {"connector": "filesystem", "path": file.parent, "format": "csv", "source.monitor-interval": "100 ms"})
    shop.run(a="SELECT * FROM files")

    expected = "VALUES (-1, 1)"
    with shop.hold_backfills():
        # The new version lists the directory only once, so it misses the file.
        shop.upgrade("-d", a=f"SELECT * FROM files /*+ OPTIONS('source.monitor-interval' = '1 h') */ UNION ALL {COPY}")
        shop.wait_for_slots(1)
        file.write_text("-1,1\n")
        shop.follows(a=expected)
        if loss == "deleted":
            file.unlink()
        else:
            file.write_text("-22,2\n")
            expected += ", (-22, 2)"
            shop.follows(a=expected)

    until("the end of the backfill", lambda: shop.backfill().get("phase") == "DONE")
    assert "no longer complete" in shop.backfill()["upgrade"]["reason"]
    assert shop.holds("a", expected)
    shop.wait_for_slots(0)


@pytest.mark.parametrize(("unaligned", "source", "is_buffered"), [
    (None, "orders o", True),
    ("true", "orders o", False),
    ("true", "orders /*+ OPTIONS('scan.transaction.max-checkpoint-delay' = '1 min') */ o", True),
    (None, LOOKUP, True),
    ("false", LOOKUP, True),
    (None, LOOKUP + " JOIN customers c ON c.id = o.customer", True),
])
def test_transactions_stay_whole_unless_checkpoints_must_be_unaligned(shop, unaligned, source, is_buffered):
    setting = f"SET 'execution.checkpointing.unaligned.enabled' = '{unaligned}';" if unaligned else ""
    plan = shop.command("sql", "-e", f"{setting} {shop.tables} EXPLAIN INSERT INTO a SELECT customer, SUM(amount) FROM {source} GROUP BY customer")
    assert ("TransactionBuffer" in plan.stdout) == is_buffered


@pytest.mark.nightly
def test_unchanged_insert_keeps_the_state_that_it_has_shared(shop):
    shop.tables = shop.tables.replace("'postgres-cdc'", "'postgres-cdc', 'changelog-mode' = 'upsert'")
    shop.run(a=TOTALS, b=FILTERED)
    shop.follows(a=TOTALS, b=FILTERED)

    assert "b: keeps its state" in shop.upgrade(a=NEGATED, b=FILTERED).stderr
    assert "already runs" in shop.upgrade(a=NEGATED, b=FILTERED).stdout
    shop.follows(a=NEGATED, b=FILTERED)


@pytest.mark.nightly
def test_savepoint_reverts_later_rows_with_another_checkpoint_directory(shop):
    inbox = Path(shop.directory, "in")
    inbox.mkdir()
    shop.declare("files", "v INT", {"connector": "filesystem", "path": inbox, "format": "debezium-json", "source.monitor-interval": "100 ms"})
    (inbox / "1").write_text('{"op": "c", "after": {"id": 1, "v": 1}}\n')
    shop.run(a="SELECT * FROM files")
    savepoint = re.search(r"/\S+savepoint-\S+", shop.command("savepoint", shop.job).stdout)[0]
    (inbox / "2").write_text('{"op": "c", "after": {"id": 2, "v": 2}}\n')
    shop.follows(a="VALUES (1, 1), (2, 2)")
    shop.command("cancel", shop.job)

    (inbox / "2").unlink()
    shop.tables += f"SET 'execution.checkpointing.dir' = '{shop.directory}/other';"
    assert "--reread" not in shop.resume("run", "-d", "-e", shop.script(a="SELECT * FROM files"), "--from-savepoint", savepoint).stderr
    shop.follows(a="VALUES (1, 1)")
    shop.upgrade("--reread", a="SELECT * FROM files")
    assert shop.holds("a", "VALUES (1, 1)")


@pytest.mark.nightly
def test_upgrade_supersedes_a_takeover_that_hangs(shop):
    shop.run(a=COPY)
    with shop.stalled_takeover(NEGATED):
        shop.upgrade(a=FILTERED)
        shop.follows(a=FILTERED)
    shop.follows(a=FILTERED)
    shop.wait_for_slots(1)


@pytest.mark.nightly
def test_iceberg_stream_is_read_again_until_rows_are_deleted(shop):
    lake = f"CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{shop.directory}/lake');"
    stream = "lake.db.t /*+ OPTIONS('streaming' = 'true', 'monitor-interval' = '200 ms') */"

    def write(statements):
        subprocess.run([shop.cluster.binary, "sql", "--set=execution.runtime-mode=batch", "-e", lake + statements], check=True, timeout=120)

    write("CREATE DATABASE lake.db; CREATE TABLE lake.db.t (id INT, v INT); INSERT INTO lake.db.t VALUES (1, 1), (2, 2)")
    shop.tables += lake
    shop.run("-p", "2", a=f"SELECT * FROM {stream}")
    write("INSERT INTO lake.db.t VALUES (3, 3)")
    shop.upgrade(a=f"SELECT id, -SUM(v) FROM {stream} WHERE id > 1 GROUP BY id")
    assert shop.holds("a", "VALUES (2, -2), (3, -3)")
    write("INSERT INTO lake.db.t VALUES (3, 1)")
    shop.follows(a="VALUES (2, -2), (3, -4)")

    write("INSERT OVERWRITE lake.db.t VALUES (4, 4)")
    until("the job fails", lambda: shop.cluster.job(shop.job)["state"] == "FAILED")
    assert shop.holds("a", "VALUES (2, -2), (3, -4)")


@pytest.mark.nightly
def test_takeover_outlasts_the_checkpoint_timeout(shop):
    shop.tables += "SET 'execution.checkpointing.timeout' = '3 s';"
    shop.run(a=COPY)
    with shop.stalled_takeover(NEGATED):
        time.sleep(20)
    until("the end of the backfill", lambda: shop.backfill().get("phase") == "DONE")
    shop.follows(a=NEGATED)


@pytest.mark.nightly
@pytest.mark.parametrize("completes", [False, True], ids=["last-checkpoint", "savepoint"])
def test_stop_during_the_takeover_retains_only_the_slot_of_its_savepoint(shop, completes):
    shop.tables += f"SET 'execution.checkpointing.savepoint-fallback-timeout' = '{0 if completes else 1} s';"
    shop.run(a=COPY)
    with concurrent.futures.ThreadPoolExecutor() as pool, shop.stalled_takeover(NEGATED):
        stop = pool.submit(shop.command, "stop", shop.job)
        concurrent.futures.wait([stop], timeout=2 if completes else None)
    shop.wait_for_slots(1)

    if not completes:
        # Stands for a row that the takeover has written.
        shop.ask("INSERT INTO a VALUES (-1, -1)")
    query = NEGATED if completes else COPY
    shop.resume("run", "-d", "-e", shop.script(a=query), "--from-savepoint", stop.result().stdout.split()[-1])
    shop.follows(a=query)
    shop.wait_for_slots(1)


@pytest.mark.nightly
def test_rerun_repairs_the_sink_of_a_rolled_back_takeover(shop):
    shop.run(a=COPY)
    with shop.stalled_takeover(NEGATED):
        hold = shop.hold_backfills()
        shop.ask("CREATE OR REPLACE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE insufficient_privilege; END'")
        shop.ask("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")
    with hold:
        until("the repair starts", lambda: shop.backfill().get("phase") == "FILLING")
        shop.command("cancel", shop.job)

    # Stands for a row that the takeover has written.
    shop.ask("INSERT INTO a VALUES (-1, 1)")
    assert "may hold rows of an upgrade" in shop.resume("rerun", shop.job).stderr
    shop.follows(a=COPY)
    until("the end of the repair", lambda: shop.backfill().get("phase") == "DONE")
    shop.wait_for_slots(1)


# `hold_backfills` holds only a materialized table that creates a replication slot.
OWN_READER = "SET 'materialized-table.shared-reader.enabled' = 'false';"


def test_backfill_of_a_materialized_table_is_reported_and_cancelled(shop, cleanup):
    def table():
        return next(table for table in shop.cluster.ask("/v1/streamkeeper/tables", timeout=30)["tables"] if table["name"] == "altered")

    definition = "CREATE OR ALTER MATERIALIZED TABLE altered AS "
    shop.command("sql", "-e", shop.tables.splitlines()[0].replace("TEMPORARY ", "") + definition + COPY)
    cleanup.callback(shop.command, "sql", "-e", "DROP MATERIALIZED TABLE altered; DROP TABLE orders")
    shop.run(a="SELECT * FROM altered")
    shop.follows(a=COPY)
    shop.job = table()["jobid"]

    with shop.hold_backfills():
        shop.command("sql", "-e", f"{OWN_READER} ALTER MATERIALIZED TABLE altered AS {FILTERED}")
        until("the backfill", lambda: shop.backfill().get("phase") == "FILLING")
        shop.command("upgrade", shop.job, "--cancel")
    until("the end of the backfill", lambda: shop.backfill().get("phase") == "DONE")
    shop.follows(a=COPY)
    assert not table()["stale"]

    failing = "SET 'table.exec.deferred-errors.timeout' = '100 ms';" + definition + "SELECT id, 1 / amount AS amount FROM orders"
    assert f"job {shop.job} was not upgraded" in shop.command("upgrade", shop.job, "-e", failing, code=1).stderr
    upgraded = shop.command("upgrade", shop.job, "-e", definition + FILTERED)
    assert f"Job {table()['jobid']} runs the new version" in upgraded.stdout
    shop.follows(a=FILTERED)
    shop.wait_for_slots(1)


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["table-updated:1", "backfill-phase:2"])
def test_next_leader_retires_a_replaced_refresh_job(shop, monkeypatch, fault):
    cluster = shop.cluster
    shop.command("sql", "-e", shop.tables.splitlines()[0].replace("TEMPORARY ", "") + f"{OWN_READER} CREATE MATERIALIZED TABLE swapped AS {COPY}")
    shop.run(a="SELECT * FROM swapped")
    shop.follows(a=COPY)
    with monkeypatch.context() as patch:
        patch.setenv("STREAMKEEPER_FAULT", fault)
        cluster.kill("jm0")
        cluster.start("jm0")
    cluster.wait_running(shop.job)

    with shop.hold_backfills():
        shop.command("sql", "-e", f"{OWN_READER} ALTER MATERIALIZED TABLE swapped AS {FILTERED}")
    until("the leader dies", lambda: "jm0" in cluster.died())
    assert len(shop.slots()) == 2
    cluster.start("jm0")
    shop.wait_for_slots(1)
    shop.follows(a=FILTERED)
    shop.command("sql", "-e", "DROP MATERIALIZED TABLE swapped; DROP TABLE orders")


@pytest.mark.nightly
def test_resnapshot_drops_the_slot_of_a_backfill(shop):
    shop.run(a=COPY)
    shop.upgrade(a=FILTERED)
    shop.wait_for_slots(1)
    assert shop.slots()[0] in shop.command("cancel", shop.job).stdout
    shop.run("--resnapshot", a=COPY)
    shop.follows(a=COPY)
    assert shop.slots() == [f"{shop.schema}_orders"]


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_topic_is_read_again_only_while_it_is_complete(shop, kafka):
    kafka.create("events", partitions=1)
    producer = kafka.producer()
    for n in range(100):
        producer.produce("events", json.dumps({"id": n}))
    producer.flush()
    options = {"connector": "kafka", "topic": "events", "properties.bootstrap.servers": kafka.address, "format": "json",
               "properties.group.id": "shop", "properties.auto.offset.reset": "earliest"}
    shop.tables += f"CREATE TEMPORARY TABLE events (id INT) {with_clause(options)};"

    shop.run(a="SELECT id, 0 FROM events")
    shop.upgrade(a="SELECT id, 1 FROM events WHERE id < 50")
    assert shop.holds("a", "SELECT generate_series(0, 49), 1")

    kafka.create("compacted", partitions=1, **{"cleanup.policy": "compact"})
    assert "is compacted" in shop.upgrade(a="SELECT id, 2 FROM events /*+ OPTIONS('topic' = 'compacted') */", code=2).stderr
    kafka.forget("events", 0, 10)
    assert "no records before offset 10" in shop.upgrade(a="SELECT id, 2 FROM events", code=2).stderr


@pytest.mark.nightly
def test_upgrade_of_a_materialized_table_recomputes_it(shop):
    definition = "CREATE OR ALTER MATERIALIZED TABLE m AS "
    shop.command("sql", "-e", shop.tables.splitlines()[0].replace("TEMPORARY ", "") + definition + COPY)
    shop.run(a="SELECT * FROM m")
    shop.follows(a=COPY)

    jobs = shop.cluster.ask("/jobs/overview", timeout=30)["jobs"]
    shop.command("upgrade", next(job["jid"] for job in jobs if job["name"].endswith(".m")), "-e", definition + FILTERED)
    shop.follows(a=FILTERED)
    shop.wait_for_slots(1)

    with pytest.importorskip("psycopg").connect(host="127.0.0.1", port=shop.postgres.port, user="postgres", password="secret", dbname="template1",
                                                autocommit=True) as admin:
        admin.execute("ALTER DATABASE postgres ALLOW_CONNECTIONS false")
        try:
            shop.command("sql", "-e", "DROP MATERIALIZED TABLE m; DROP TABLE orders")
            shop.cluster.kill("jm0")
            shop.cluster.start("jm0")
        finally:
            admin.execute("ALTER DATABASE postgres ALLOW_CONNECTIONS true")
    shop.wait_for_slots(0)


@pytest.mark.nightly
def test_backfill_continues_without_the_slots_that_it_loses(binary, directory, postgres, cleanup):
    cluster = cleanup.enter_context(contextlib.contextmanager(running_cluster)(binary, directory, task_managers=2))
    shop = cleanup.enter_context(contextlib.contextmanager(open_shop)(cluster, postgres, directory))
    cluster.kill("tm1")
    until("one TaskManager", lambda: cluster.ask("/overview")["taskmanagers"] == 1)
    shop.run("-p", "2", a=COPY)
    cluster.start("tm1")
    until("the new slots", lambda: cluster.ask("/overview")["slots-available"] == 2)
    shop.follows(a=COPY)

    with shop.hold_backfills():
        shop.upgrade("-d", a=JOINED)
        until("the backfill takes the slots", lambda: cluster.ask("/overview")["slots-available"] == 0)
        cluster.kill("tm1")
    until("the end of the backfill", lambda: shop.backfill().get("phase") == "DONE", 120)
    shop.follows(a=JOINED)


def test_backfill_survives_kills(shop, parameters, monkeypatch):
    """Each leader dies just before it stores its second phase, and a random process shortly after that."""
    settings = parameters(rounds=(1, 10), other_kills=(0, 1))
    chance = random.Random(settings.seed)
    cluster = shop.cluster
    shop.run("-p", "2", a=COPY, b=TOTALS)

    def restart(name):
        cluster.kill(name)
        cluster.start(name)

    def has_ended():
        if "jm0" in cluster.died():
            shop.change()
            cluster.start("jm0")
            for _ in range(settings.other_kills):
                time.sleep(chance.uniform(0, 6))
                restart(chance.choice(["tm0", "zk"]))
        backfill = shop.backfill()
        # A detached upgrade returns before its backfill replaces the previous one.
        if backfill.get("phase") != "DONE" or backfill["shadow_jobid"] in ended:
            return False
        ended.add(backfill["shadow_jobid"])
        return True

    ended = set()
    monkeypatch.setenv("STREAMKEEPER_FAULT", "backfill-phase:2")
    restart("jm0")
    cluster.wait_running(shop.job)
    for query in itertools.islice(itertools.cycle([JOINED, FILTERED]), settings.rounds):
        shop.upgrade("-d", a=query, b=TOTALS)
        until("the end of the backfill", has_ended, 300)
        shop.follows(a=query, b=TOTALS)
        shop.wait_for_slots(1)

    monkeypatch.undo()
    restart("jm0")
    cluster.leading()


@pytest.mark.nightly
def test_postgres_subquery_is_repaired_by_a_dead_letter_table(shop, request):
    """In this dialect, the dead-letter table changes the plan."""
    policy, letters = declare_dead_letters(shop, request, "filesystem")
    setting = "'table.exec.dead-letter-table' = 'letters'"
    tables = (shop.tables + policy).replace("TEMPORARY ", "").replace(f"SET {setting};", "")
    query = "SELECT id, (SELECT SUM(o.id + CAST(note AS INT)) FROM orders o WHERE o.customer = c.id) AS total FROM customers c"
    shop.command("sql", "-e", f"CREATE DATABASE nested; USE nested; {tables}")
    shop.command("sql", "--dialect", "postgres", "-e", f"USE nested; CREATE MATERIALIZED VIEW totals AS {query}")
    request.addfinalizer(lambda: shop.command("sql", "-e", "DROP MATERIALIZED TABLE nested.totals"))

    def read():
        return shop.command("sql", "-e", "SELECT '#' || CAST(id AS STRING) || ',' || CAST(total AS STRING) FROM nested.totals")

    def has_valid_totals():
        return sorted(re.findall(r"#(\d+,\d+)", read().stdout)) == sorted(shop.ask(query.replace("WHERE", "WHERE note <> 'x' AND")))

    until("the snapshot", has_valid_totals)
    shop.ask("UPDATE orders SET note = 'x' WHERE id = 1")
    until("the table is stale", lambda: "stale" in read().stderr)
    shop.command("sql", "-e", f"USE nested; ALTER MATERIALIZED TABLE totals RESUME WITH ({setting})")
    shop.confirm(shop.refresh_job("totals"))
    until("the letter", lambda: letters() == [1] and has_valid_totals())
    shop.change()
    until("later changes", has_valid_totals)
