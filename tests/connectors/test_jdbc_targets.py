"""The JDBC sink inspects its table, and stays right under its unique and foreign keys."""

import contextlib
import itertools
import json
import subprocess
import time
from pathlib import Path

import pytest

from harness.binlog_server import MYSQL, BinlogServer
from harness.checks import until
from harness.constrained_mirror import ConstrainedMirror, jdbc_options
from harness.job import Job, wait_for
from harness.local_sql import run_sql, sql_error, sql_rows
from harness.pipelines.rounds import Round
from harness.pipelines.targets import ConstrainedSink
from harness.runner import with_clause
from processes import Cluster

NAMES = (f"t{n}" for n in itertools.count())
KEY = "PRIMARY KEY (id) NOT ENFORCED"
CHECKPOINTS = "SET 'execution.checkpointing.interval' = '300 ms'; SET 'restart-strategy.type' = 'none';"


class MySqlTarget(BinlogServer):
    def ask(self, statements, database="shop"):
        return [line.replace("\t", ",") for line in super().ask(statements, database)]


@pytest.fixture(scope="module", params=["postgres", pytest.param("mariadb", marks=pytest.mark.needs("mariadb")), pytest.param("mysql", marks=MYSQL)])
def server(request, module_directory, postgres):
    if request.param == "postgres":
        yield postgres
        return

    server = MySqlTarget(request.param, f"{module_directory}/{request.param}")
    with contextlib.ExitStack() as stack:
        stack.callback(server.stop)
        server.start()
        server.create_users()
        server.ask("GRANT ALL ON shop.* TO al@'127.0.0.1'")
        server.url = server.url.replace("copies", "shop")
        yield server


def table(server, name, columns=""):
    return f"CREATE TABLE {name} {columns} {with_clause(jdbc_options(server, name))};"


def changes(directory, name, events):
    """Declares a changelog like the table `name`, from pairs of an operation and a row."""
    lines = [json.dumps({"op": op, "before" if op == "d" else "after": row}) for op, row in events]
    Path(directory, name).write_text("\n".join(lines))
    options = {"connector": "filesystem", "path": f"{directory}/{name}", "format": "debezium-json"}
    return f"CREATE TABLE {name}_log {with_clause(options)} LIKE {name} (EXCLUDING OPTIONS);"


def cdc(server, name):
    options = {"connector": "postgres-cdc", "username": "postgres", "database-name": "postgres", "schema-name": "public", "slot.name": name}
    if isinstance(server, BinlogServer):
        options = {"connector": "mysql-cdc", "username": "cdc", "database-name": "shop"}
    options |= {"hostname": "127.0.0.1", "port": server.port, "password": "secret", "table-name": name, "scan.startup.mode": "snapshot"}
    return f"CREATE TABLE {name} {with_clause(options)};"


@pytest.mark.parametrize(("elements", "message"), [
    ("id int, v int PRIMARY KEY", "ADD UNIQUE"),
    ("id int PRIMARY KEY, w int", "does not exist"),
    ("id int PRIMARY KEY, v int, w int NOT NULL", "has no default"),
    ("id int PRIMARY KEY, v int GENERATED ALWAYS AS (id + 1) STORED", "is generated"),
])
def test_mismatch_is_reported_without_any_row(binary, directory, server, elements, message):
    name = next(NAMES)
    server.ask(f"CREATE TABLE {name} ({elements})")
    script = table(server, name, f"(id INT, v INT, {KEY})") + changes(directory, name, [])
    done = run_sql(binary, f"{script} INSERT INTO {name} SELECT * FROM {name}_log")
    assert message in done.stderr
    assert (done.returncode == 0) == (isinstance(server, BinlogServer) and "default" in message)


def test_duplicate_never_updates_another_row(binary, server):
    name = next(NAMES)
    server.ask(f"CREATE TABLE {name} (id int PRIMARY KEY, v int, n int, CONSTRAINT {name}_one_v UNIQUE (v)); INSERT INTO {name} VALUES (1, 1, 1)")
    assert "one_v" in sql_error(binary, f"{table(server, name)} INSERT INTO {name} VALUES (2, 1, 2)")
    assert server.ask(f"SELECT * FROM {name}") == ["1,1,1"]


def test_delete_compares_in_the_types_of_the_table_and_uses_its_index(binary, directory, server):
    def rows_read():
        status = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Handler_read_rnd_next', 'Handler_read_next')"
        return sum(int(line.split(",")[1]) for line in server.ask(status)) if isinstance(server, BinlogServer) else 0

    name = next(NAMES)
    large = 2**60
    rows = ", ".join(f"('{n}', {large}), ('0{n}', {large}), ('{n}', {large + 1})" for n in range(1000))
    server.ask(f"CREATE TABLE {name} (a varchar(9), b bigint, PRIMARY KEY (a, b)); INSERT INTO {name} VALUES {rows}")
    events = [("c" if n % 2 else "d", {"a": n, "b": str(large)}) for n in range(20)]
    script = table(server, name, "(a INT, b STRING, PRIMARY KEY (a, b) NOT ENFORCED)") + changes(directory, name, events)

    before = rows_read()
    sql_rows(binary, f"{script} INSERT INTO {name} SELECT * FROM {name}_log", "-p", "1")
    assert rows_read() - before < 3000
    assert server.ask(f"SELECT COUNT(*) FROM {name}") == ["2990"]


@pytest.mark.parametrize(("action", "orphans"), [("CASCADE", []), ("SET NULL", ["1,0,7", "3,0,0"])])
def test_delete_cascades_if_the_input_omits_the_children(binary, directory, server, action, orphans):
    parent, child = next(NAMES), next(NAMES)
    server.ask(f"""CREATE TABLE {parent} (id int PRIMARY KEY); INSERT INTO {parent} VALUES (1), (2);
        CREATE TABLE {child} (id int PRIMARY KEY, p int, note int DEFAULT 0, FOREIGN KEY (p) REFERENCES {parent} (id) ON DELETE {action});
        INSERT INTO {child} VALUES (1, 1, 7), (2, 1, 7)""")
    script = (table(server, parent) + changes(directory, parent, [("d", {"id": 1}), ("c", {"id": 3}), ("d", {"id": 3})])
              + table(server, child, f"(id INT, p INT, {KEY})") + changes(directory, child, [("c", {"id": 2, "p": 2}), ("c", {"id": 3, "p": 3})]))
    sql_rows(binary, f"{script} EXECUTE STATEMENT SET BEGIN INSERT INTO {parent} TABLE {parent}_log; INSERT INTO {child} TABLE {child}_log; END")
    assert server.ask(f"SELECT id, COALESCE(p, 0), note FROM {child} ORDER BY id") == sorted(["2,2,7", *orphans])


@pytest.mark.parametrize("source", [pytest.param(table, marks=pytest.mark.nightly), cdc])
def test_copy_permutes_unique_values_and_loads_children_after_parents(parameters, server, source):
    args = parameters(digits=(2, 4))
    parent, child, parent_copy, child_copy = itertools.islice(NAMES, 4)
    for first, second in (parent, child), (parent_copy, child_copy):
        server.ask(f"""CREATE TABLE {first} (id int PRIMARY KEY, u int NOT NULL UNIQUE);
            CREATE TABLE {second} (id int PRIMARY KEY, p int NOT NULL, FOREIGN KEY (p) REFERENCES {first} (id)); CREATE INDEX {second}_p ON {second} (p)""")
    server.ask(f"INSERT INTO {parent} VALUES (0, 0)")
    for power in range(args.digits):
        server.ask(";".join(f"INSERT INTO {parent} SELECT id + {n * 10**power}, u + {n * 10**power} FROM {parent} WHERE id < {10**power}" for n in range(1, 10)))
    half = 10**args.digits // 2
    server.ask(f"INSERT INTO {child} SELECT * FROM {parent}; INSERT INTO {parent_copy} SELECT id, (id * 7 + 1) % {half} FROM {parent} WHERE id < {half}")

    script = source(server, child) + source(server, parent) + table(server, parent_copy) + table(server, child_copy)
    sql_rows(args.binary, f"{script} EXECUTE STATEMENT SET BEGIN INSERT INTO {child_copy} TABLE {child}; INSERT INTO {parent_copy} TABLE {parent}; END", "-p", "3")
    assert server.ask(f"SELECT COUNT(*) FROM {child_copy} c JOIN {parent_copy} p ON p.u = c.p AND p.id = c.id") == [str(2 * half)]


def test_table_without_columns_has_those_of_the_database(binary, server):
    name = next(NAMES)
    assert "no columns to read" in sql_error(binary, f"{table(server, name)} TABLE {name}")

    server.ask(f"CREATE TABLE {name} (id bigint PRIMARY KEY, price decimal(7, 2), wide decimal(50, 0)); INSERT INTO {name} VALUES (1, 2.5, 3)")
    for script in table(server, name), cdc(server, name):
        shown = run_sql(binary, f"{script} SHOW CREATE TABLE {name}").stdout
        assert all(part in shown for part in ("`id` BIGINT NOT NULL", "`price` DECIMAL(7, 2)", "PRIMARY KEY (`id`)")), shown
        assert sql_rows(binary, f"{script} SELECT * FROM {name}")[0].endswith("1,2.5,3")


def test_random_pipelines(parameters, directory, postgres, server):
    args = parameters(seeds=("3000..3002", "3000..3100"))
    Round(args.binary, directory, postgres, ConstrainedSink, server).check(args.seeds)


def converge(mirror, check_job):
    try:
        until("the copy equals its source", lambda: check_job() or not mirror.difference(), 90)
    finally:
        print(mirror.name, mirror.difference())


def check_mirror(binary, directory, mirror, cleanup):
    def start(name, *options):
        home = Path(directory, mirror.name, name)
        home.mkdir(parents=True, exist_ok=True)
        job = Job(binary, f"{CHECKPOINTS} SET 'execution.checkpointing.dir' = '{home}/checkpoints'; {script}", str(home))
        job.command += ["-p", str(mirror.rng.choice([1, 2, 4])), *options]
        cleanup.callback(job.kill)
        print(job.command)
        job.start()
        wait_for(job.has_checkpoint, "a checkpoint completes", job)
        return job

    script = mirror.script()
    mirror.change(200)
    for _ in range(2):
        job = start("first")
        for _ in range(4):
            mirror.change(60)
            time.sleep(mirror.rng.choice([0, 0.1]))
        converge(mirror, job.check)
        mirror.change(60)
        job.kill()

    mirror.change(200)
    job = start("second", "--resnapshot")
    converge(mirror, job.check)


def test_random_mirrors_survive_crashes_and_resnapshots(parameters, directory, postgres, server):
    args = parameters(seeds=("0..1", "0..40"))
    for seed in range(*map(int, args.seeds.split(".."))):
        mirror = ConstrainedMirror(seed, postgres, server)
        print(f"--param seeds={seed}..{seed + 1}\n{mirror.ddl}")
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(mirror.drop_slots)
            check_mirror(args.binary, directory, mirror, cleanup)


@pytest.mark.nightly
def test_random_mirrors_span_processes_and_backfill(parameters, directory, cleanup, postgres, server):
    args = parameters(seeds=("0..2", "0..10"))
    cluster = Cluster(args.binary, f"keeper:{args.binary}", f"{directory}/cluster", job_managers=1, task_managers=3, slots=2, session_ms=10000)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    for seed in range(*map(int, args.seeds.split(".."))):
        mirror = ConstrainedMirror(seed, postgres, server, has_cycles=False)
        print(f"--param seeds={seed}..{seed + 1}\n{mirror.ddl}")
        mirror.change(200)
        script = CHECKPOINTS + mirror.script()
        job = cluster.submit(script, "-p", "3")
        for _ in range(4):
            mirror.change(100)
            converge(mirror, lambda job=job: not cluster.wait_running(job))

        # The new query gives each row the unique value of another.
        Path(directory, "new.sql").write_text(script.replace("SELECT * FROM items", "SELECT id + 1, u, parent FROM items"))
        command = [args.binary, "upgrade", job, "--savepoint-dir", f"{directory}/savepoints",
                   "-f", f"{directory}/new.sql", "-m", f"127.0.0.1:{cluster.rest['jm0']}"]
        subprocess.run(command, check=True, timeout=200)
        expected = postgres.ask(f"SELECT id + 1, u FROM {mirror.name}_items ORDER BY 1")
        query = f"SELECT id, u FROM {mirror.name}_copy_items ORDER BY 1"
        until("the backfill is written", lambda query=query, expected=expected: server.ask(query) == expected)
        for running in cluster.ask("/jobs/overview")["jobs"]:
            if running["state"] == "RUNNING":
                cluster.ask(f"/jobs/{running['jid']}", "PATCH")
        mirror.drop_slots()
