"""Adding a column to a `mysql-cdc` mirror, in each order of stopping, migrating and resuming."""

from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.jdbc import JdbcRunner
from harness.jobs.job import KEYS, Job, wait_for
from harness.servers.binlog_server import SERVERS, BinlogServer

# The steps before the job resumes with the column, and whether the copy can then be equal.
ORDERS = {
    "stop write add fill": True,
    "add write stop fill": True,
    "stop write add resume write stop fill": True,
    "add fill stop": False,
    "stop write default": False,
    "default stop": False,
}
STATEMENTS = {
    "write": "UPDATE t SET v = v + 1",
    "add": "ALTER TABLE t ADD w int DEFAULT NULL AFTER id",
    "default": "ALTER TABLE t ADD w int DEFAULT 7",
    "fill": "UPDATE t SET w = 5 WHERE id = 1",
}


@pytest.fixture(scope="module", params=SERVERS[:2])
def runner(request, binary, module_directory):
    database = BinlogServer(request.param, f"{module_directory}/{request.param}")
    try:
        database.start()
        database.create_users()
        yield JdbcRunner(binary, database, password="secret", sink__buffer_flush__interval="100 ms")
    finally:
        database.stop()


@pytest.mark.parametrize("normalizes", ["true", pytest.param("false", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("order", ORDERS)
def test_the_copy_is_equal_or_the_job_asks_for_a_snapshot(runner, directory, cleanup, order, normalizes):
    ask = runner.database.ask
    ask("DROP TABLE IF EXISTS t, copies.t; CREATE TABLE t (id serial, v int); CREATE TABLE copies.t (id int PRIMARY KEY, v int, w int)")

    def start(names):
        columns = "".join(f"{name} INT, " for name in names.split(", ")) + "PRIMARY KEY (id) NOT ENFORCED"
        script = KEYS.format(directory=directory) + f"SET 'table.exec.source.cdc-events-duplicate' = '{normalizes}';"
        script += runner.database.log("t", columns, {}) + runner.table("t", columns) + "INSERT INTO t SELECT * FROM log;"
        started = Job(runner.binary, script, directory)
        cleanup.callback(started.kill)
        started.start("--from-now")
        return started

    def latest_checkpoint():
        return max((int(path.name[4:]) for path in Path(job.checkpoints).glob("*/chk-*")), default=0)

    def catch_up(names):
        ask("INSERT INTO t (v) VALUES (0)")
        expected = ask(f"SELECT {names} FROM t ORDER BY id")
        wait_for(lambda: ask(f"SELECT {names} FROM copies.t ORDER BY id") == expected, "the copy differs", job)
        wanted = latest_checkpoint() + 3
        wait_for(lambda: latest_checkpoint() >= wanted, "there is no checkpoint", job)

    job = start("id, v")
    catch_up("id, v")
    for step in order.split():
        if step == "stop":
            catch_up("id, v")
            job.kill()
        elif step == "resume":
            job = start("id, v")
        else:
            ask(STATEMENTS[step])
    log = Path(job.log)
    assert ("has a new column `w`" in log.read_text()) == (" stop" in order)

    job = start("id, v, w")
    if ORDERS[order]:
        catch_up("id, v, w")
    else:
        until("the job stops", job.process.poll)
        assert "`w` of table shop.t has values that the job has not read" in log.read_text()
        assert "--resnapshot" in log.read_text()
