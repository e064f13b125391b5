"""Every start of a job continues a keyed sink, backfills it, or is refused before it changes a row."""

import json
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.shop import COPY, FILTERED, NEGATED, open_shop, running_cluster

pytestmark = pytest.mark.needs("postgres")

LOOKUP = "SELECT o.id, {sign}b.v FROM (SELECT *, PROCTIME() AS pt FROM orders) o JOIN b FOR SYSTEM_TIME AS OF o.pt ON o.id = b.id"

cluster = pytest.fixture(running_cluster, name="cluster", scope="module")
shop = pytest.fixture(open_shop, name="shop")


def rows(shop, sink="a"):
    return sorted(shop.ask(f"TABLE {sink}"))


def refused_upgrade(shop, **sinks):
    """Returns the error, which the dry run must share."""
    before = rows(shop)
    dry_run = shop.upgrade("--dry-run", code=2, **sinks)
    real = shop.upgrade(code=2, **sinks)
    assert dry_run.stderr.split("error:")[-1] == real.stderr.split("error:")[-1]
    assert rows(shop) == before
    return real.stderr


def refused_local_run(shop, savepoint, **sinks):
    command = [shop.cluster.binary, "sql", "-e", shop.script(**sinks), "--from-savepoint", savepoint]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=120, cwd=shop.directory)
    assert done.returncode == 2, done.stderr
    return done.stderr


def test_backfill_that_would_lose_rows_needs_a_choice(shop):
    shop.ask("INSERT INTO b SELECT n, 1 FROM generate_series(1, 300) n")
    shop.run(a=LOOKUP.format(sign=""))
    until("the first result", lambda: shop.holds("a", "SELECT id, 1 FROM orders"))
    shop.ask("UPDATE b SET v = 2")

    error = refused_upgrade(shop, a=LOOKUP.format(sign="-"))
    assert all(part in error for part in ("lookup join", "--from-now", "--reread"))
    # The old query has written rows that no other can compute again.
    assert "lookup join" in refused_upgrade(shop, a=COPY)

    shop.upgrade("--reread", a=COPY)
    shop.follows(a=COPY)

    shop.upgrade("--from-now", a=FILTERED)
    assert "rows from before its current query" in refused_upgrade(shop, a=NEGATED)


def test_restore_into_a_changed_query_is_backfilled_unless_its_job_still_runs(shop):
    shop.run(a=COPY)
    shop.follows(a=COPY)
    savepoint = shop.command("savepoint", shop.job).stdout.split()[-1]
    for flags in [], ["--from-now"]:
        beside = shop.command("run", "-d", "-e", shop.script(a=FILTERED), "-s", savepoint, *flags, code=2)
        assert f"job {shop.job} still writes it" in beside.stderr

    assert "still writes it" in refused_local_run(shop, savepoint, a=COPY)

    savepoint = shop.command("stop", shop.job).stdout.split()[-1]
    assert "only a cluster can backfill it" in refused_local_run(shop, savepoint, a=FILTERED)

    assert "is backfilled" in shop.resume("run", "-d", "-e", shop.script(a=FILTERED), "-s", savepoint).stderr
    shop.follows(a=FILTERED)


def test_snapshot_into_a_filled_table_needs_a_choice(shop):
    shop.ask("INSERT INTO a VALUES (-1, 0)")
    error = shop.command("run", "-d", "-e", shop.script(a=COPY), code=2).stderr
    assert "--resnapshot" in error and "--from-now" in error
    assert rows(shop) == ["-1,0"] and shop.slots() == []

    shop.run("--from-now", a=COPY)
    shop.follows(a=COPY + "; SELECT -1, 0")
    refused_upgrade(shop, a=FILTERED)

    shop.upgrade("--reread", a=FILTERED)
    shop.follows(a=FILTERED)
    assert [sink["action"] for sink in json.loads(shop.upgrade("--dry-run", "--json", a=COPY).stdout)["sinks"]] == ["BACKFILL"]


@pytest.mark.nightly
def test_cancelled_backfill_of_a_restore_is_repeated_by_the_next_start(shop):
    shop.run(a=COPY)
    shop.follows(a=COPY)
    savepoint = shop.command("stop", shop.job).stdout.split()[-1]
    with shop.hold_backfills():
        shop.resume("run", "-d", "-e", shop.script(a=FILTERED), "-s", savepoint)
        until("the backfill", lambda: shop.backfill().get("phase") == "FILLING")
        shop.command("upgrade", shop.job, "--cancel")
        savepoint = shop.command("stop", shop.job).stdout.split()[-1]

    assert "did not complete" in shop.resume("run", "-d", "-e", shop.script(a=FILTERED), "-s", savepoint).stderr
    shop.follows(a=FILTERED)


@pytest.mark.nightly
def test_ended_job_is_resumed_only_once(shop):
    shop.run(a=COPY)
    ended = shop.job
    shop.command("cancel", ended)
    shop.resume("rerun", ended)
    shop.follows(a=COPY)

    assert f"it was resumed as job {shop.job}" in shop.command("rerun", ended, code=2).stderr
    for flags in ["--dry-run"], []:
        assert f"it was resumed as job {shop.job}" in shop.command("upgrade", ended, "-e", shop.script(a=COPY), *flags, code=2).stderr
    shop.follows(a=COPY)


@pytest.mark.nightly
def test_local_run_is_not_resumed_while_it_is_alive(binary, directory):
    def committed():
        return sorted(line for path in Path(directory, "out").glob("part*") for line in path.read_text().split())

    script = """SET 'execution.checkpointing.interval' = '200 ms'; SET 'execution.checkpointing.dir' = 'checkpoints';
        CREATE TABLE i (id INT) WITH ('connector' = 'filesystem', 'path' = 'in', 'format' = 'csv', 'source.monitor-interval' = '100 ms');
        CREATE TABLE o (id INT) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv'); INSERT INTO o SELECT * FROM i"""
    Path(directory, "in").mkdir()
    Path(directory, "in/1").write_text("1\n")
    with subprocess.Popen([binary, "sql", "--quiet", "-e", script], cwd=directory) as first:
        try:
            until("the first row", committed)
            command = [binary, "sql", "-e", script, "--from-checkpoint", "checkpoints"]
            second = subprocess.run(command, check=False, capture_output=True, text=True, timeout=120, cwd=directory)
            assert second.returncode == 2 and "stop that run first" in second.stderr, second.stderr
            Path(directory, "2").write_text("2\n")
            Path(directory, "2").rename(Path(directory, "in/2"))
            until("each row once", lambda: committed() == ["1", "2"])
        finally:
            first.kill()
