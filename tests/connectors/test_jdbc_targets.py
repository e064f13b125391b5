"""The JDBC sink inspects its table, and stays right under its unique and foreign keys."""

import contextlib
import itertools
import json
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.checks import until
from harness.generators.constrained_mirror import ConstrainedMirror, jdbc_options
from harness.generators.lagging_tables import LaggingTables
from harness.jobs.bad_rows import committed, letter_ids, policy
from harness.jobs.job import Job, wait_for
from harness.jobs.local_sql import run_sql, sql_error, sql_rows
from harness.jobs.old_plans import restore_statement
from harness.jobs.runner import with_clause
from harness.pipelines.rounds import Round
from harness.pipelines.targets import ConstrainedSink
from harness.proxies.metered_proxy import MeteredProxy
from harness.servers.binlog_server import MYSQL, BinlogServer
from processes import Cluster

NAMES = (f"t{n}" for n in itertools.count())
KEY = "PRIMARY KEY (id) NOT ENFORCED"
DROP_SLOTS = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active"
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


def start_cluster(binary, directory, cleanup, slots=1):
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=3, slots=slots, session_ms=10000)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    return cluster


def table(server, name, columns=""):
    return f"CREATE TABLE {name} {columns} {with_clause(jdbc_options(server, name))};"


def with_option(script, option, value):
    return script.replace("'connector' = 'jdbc'", f"'connector' = 'jdbc', '{option}' = '{value}'")


def changes(directory, name, events):
    """Declares a changelog like the table `name`, from pairs of an operation and a row."""
    lines = [json.dumps({"op": op, "before" if op == "d" else "after": row}) for op, row in events]
    Path(directory, name).write_text("".join(f"{line}\n" for line in lines))
    options = {"connector": "filesystem", "path": f"{directory}/{name}", "format": "debezium-json"}
    return f"CREATE TABLE {name}_log {with_clause(options)} LIKE {name} (EXCLUDING OPTIONS);"


def cdc(server, name, mode="snapshot"):
    options = {"connector": "postgres-cdc", "username": "postgres", "database-name": "postgres", "schema-name": "public", "slot.name": name}
    if isinstance(server, BinlogServer):
        options = {"connector": "mysql-cdc", "username": "cdc", "database-name": "shop"}
    options |= {"hostname": "127.0.0.1", "port": server.port, "password": "secret", "table-name": name, "scan.startup.mode": mode}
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
    # A trigger that the user cannot see may fill the column.
    if isinstance(server, BinlogServer) and "default" in message:
        assert done.returncode == 0
    else:
        assert done.returncode != 0
        assert message in done.stderr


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


@pytest.mark.parametrize(("action", "orphans"), [("CASCADE", []), ("SET NULL", ["1,0,7"])])
def test_delete_cascades_at_the_end_if_the_input_omits_the_children(binary, directory, server, action, orphans):
    parent, child = next(NAMES), next(NAMES)
    server.ask(f"""CREATE TABLE {parent} (id int PRIMARY KEY); INSERT INTO {parent} VALUES (1), (2);
        CREATE TABLE {child} (id int PRIMARY KEY, p int, note int DEFAULT 0, FOREIGN KEY (p) REFERENCES {parent} (id) ON DELETE {action});
        INSERT INTO {child} VALUES (1, 1, 7), (2, 1, 7)""")
    script = (table(server, parent) + changes(directory, parent, [("d", {"id": 1})])
              + table(server, child, f"(id INT, p INT, {KEY})") + changes(directory, child, [("c", {"id": 2, "p": 2})]))
    sql_rows(binary, f"{script} EXECUTE STATEMENT SET BEGIN INSERT INTO {parent} TABLE {parent}_log; INSERT INTO {child} TABLE {child}_log; END")
    assert server.ask(f"SELECT id, COALESCE(p, 0), note FROM {child} ORDER BY id") == sorted(["2,2,7", *orphans])


def test_delete_does_not_cascade_if_its_children_cannot_be_read(binary, directory, postgres):
    parent, child = next(NAMES), next(NAMES)
    postgres.ask(f"""CREATE TABLE {parent} (id int PRIMARY KEY); INSERT INTO {parent} VALUES (1);
        CREATE TABLE {child} (p int REFERENCES {parent} ON DELETE CASCADE); INSERT INTO {child} VALUES (1);
        CREATE USER {parent} PASSWORD 'secret'; GRANT ALL ON {parent} TO {parent}""")
    script = table(postgres, parent) + changes(directory, parent, [("d", {"id": 1})])
    script += f"INSERT INTO {parent} /*+ OPTIONS('username' = '{parent}', 'sink.related-tables' = '{child}') */ TABLE {parent}_log"
    assert "Grant SELECT" in sql_error(binary, script)
    assert postgres.ask(f"TABLE {child}") == ["1"]


def test_update_cascades_only_to_references_that_the_input_changes(binary, directory, server):
    def script(parents, children):
        text = policy(directory)
        for name, rows in (parent, parents), (child, children):
            text += table(server, name) + changes(directory, name, [("c", {"id": key, "u": value}) for key, value in rows])
        return f"{text} EXECUTE STATEMENT SET BEGIN INSERT INTO {parent} TABLE {parent}_log; INSERT INTO {child} TABLE {child}_log; END"

    parent, child = next(NAMES), next(NAMES)
    server.ask(f"""CREATE TABLE {parent} (id int PRIMARY KEY, u int NOT NULL UNIQUE); INSERT INTO {parent} VALUES (1, 10);
        CREATE TABLE {child} (id int PRIMARY KEY, u int NOT NULL, FOREIGN KEY (u) REFERENCES {parent} (u) ON UPDATE CASCADE);
        INSERT INTO {child} VALUES (1, 10)""")
    sql_rows(binary, script([(1, 20)], [(1, 20)]), "-p", "2")
    assert server.ask(f"SELECT u FROM {child}") == ["20"]

    # The child's value moves to another parent.
    assert "'UPDATES'" in sql_error(binary, script([(1, 30), (2, 20)], []), "-p", "1")
    assert server.ask(f"SELECT u FROM {child}") == ["20"]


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
    sql_rows(args.binary, f"{script} EXECUTE STATEMENT SET BEGIN INSERT INTO {child_copy} TABLE {child}; INSERT INTO {parent_copy} TABLE {parent}; END", "-p", "3", "--from-now")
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


class Hierarchy:
    """Mirrors three tables, in which row n refers to row n + 1 of the table before. Only the copies have foreign keys."""

    def __init__(self, source, target, cleanup, action="CASCADE", is_cyclic=False):
        self.target = target
        self.sources = list(itertools.islice(NAMES, 3))
        self.copies = [f"{name}_copy" for name in self.sources]
        self.script = ""
        for name, copy in zip(self.sources, self.copies, strict=True):
            source.ask(f"""CREATE TABLE {name} (id int PRIMARY KEY, p int); ALTER TABLE {name} REPLICA IDENTITY FULL;
                INSERT INTO {name} SELECT n, (n + 1) % 20 FROM generate_series(0, 19) AS n""")
            target.ask(f"CREATE TABLE {copy} (id int PRIMARY KEY, p int)")
            self.script += cdc(source, name, "initial") + table(target, copy)
        for at in range(0 if is_cyclic else 1, 3):
            target.ask(f"ALTER TABLE {self.copies[at]} ADD FOREIGN KEY (p) REFERENCES {self.copies[at - 1]} (id) ON DELETE {action}")
        self.script += f"EXECUTE STATEMENT SET BEGIN {' '.join(f'INSERT INTO {name}_copy TABLE {name};' for name in self.sources)} END;"
        cleanup.callback(source.ask_anyway, DROP_SLOTS)

    def script_with(self, option, value):
        return with_option(self.script, option, value)

    def counts(self):
        counts = ", ".join(f"(SELECT COUNT(p) FROM {copy})" for copy in self.copies)
        return [int(count) for count in self.target.ask(f"SELECT CONCAT_WS(' ', {counts})")[0].split()]

    def wait_for_counts(self, *counts):
        until(f"the copies have {counts} rows", lambda: self.counts() == list(counts), 90)


def test_late_changes_lose_no_row_to_a_cascade(binary, directory, cleanup, postgres):
    tables = Hierarchy(postgres, postgres, cleanup)
    parent, child, _ = tables.sources
    job = Job(binary, f"SET 'parallelism.default' = '2'; {tables.script}", directory)
    job.command.remove("--quiet")
    cleanup.callback(job.kill)
    job.start()
    tables.wait_for_counts(20, 20, 20)

    postgres.ask(f"DELETE FROM {parent} WHERE id < 2; INSERT INTO {child} VALUES (20, 0)")
    wait_for(lambda: "waits for related tables" in Path(job.log).read_text() or tables.counts()[0] < 20, "the deletes have waited", job)
    assert tables.counts()[2] == 20

    # One parent's key is reused, and the other's child moves.
    postgres.ask(f"INSERT INTO {parent} VALUES (0, 0); UPDATE {child} SET p = 2 WHERE p = 1")
    tables.wait_for_counts(19, 21, 20)


def start_job(binary, directory, cleanup, script):
    job = Job(binary, f"{CHECKPOINTS} SET 'execution.checkpointing.dir' = '{directory}/checkpoints'; {script}", directory)
    cleanup.callback(job.kill)
    job.start()
    wait_for(job.has_checkpoint, "a checkpoint completes", job)
    return job


@pytest.mark.nightly
def test_omitted_cascade_fails_before_any_harm_and_its_remedy_works(binary, directory, cleanup, postgres, server):
    tables = Hierarchy(postgres, server, cleanup)
    job = start_job(binary, directory, cleanup, tables.script_with("sink.related-tables.timeout", "2 s"))
    tables.wait_for_counts(20, 20, 20)
    await_checkpoint(job.checkpoints, job.check)

    postgres.ask(f"DELETE FROM {tables.sources[0]} WHERE id >= 15")
    assert job.process.wait(200)
    assert "'sink.related-tables.cascade' = 'ALL'" in Path(job.log).read_text()
    assert tables.counts() == [20, 20, 20]

    start_job(binary, directory, cleanup, tables.script_with("sink.related-tables.cascade", "ALL"))
    tables.wait_for_counts(15, 15, 15)


@pytest.mark.nightly
def test_delete_cascades_at_a_released_plan_version(binary, directory, cleanup, postgres):
    tables = Hierarchy(postgres, postgres, cleanup)
    postgres.ask(";".join(f"INSERT INTO {name}_copy TABLE {name}" for name in tables.sources))
    job = start_job(binary, directory, cleanup, restore_statement(3) + tables.script)
    postgres.ask(";".join(f"INSERT INTO {name} VALUES (20, 0)" for name in tables.sources))
    tables.wait_for_counts(21, 21, 21)

    postgres.ask(f"DELETE FROM {tables.sources[0]} WHERE id BETWEEN 15 AND 19")
    tables.wait_for_counts(16, 16, 16)
    job.check()


PARENT = "CREATE TABLE @p (id int PRIMARY KEY, u int UNIQUE); INSERT INTO @p VALUES (1, 1);"
CHILD = "CREATE TABLE @c (id int PRIMARY KEY, p int, FOREIGN KEY (p) REFERENCES @p (id) ON DELETE CASCADE);"
CODE_CHILD = CHILD.replace("(id) ON DELETE", "(u) ON UPDATE")
PARENT_VIEW = "CREATE VIEW @v AS SELECT * FROM @p;"
PARTITIONED = """CREATE TABLE @p (id int PRIMARY KEY, u int) PARTITION BY RANGE (id); CREATE TABLE @p1 PARTITION OF @p DEFAULT;
    INSERT INTO @p VALUES (1, 1);"""
# The tables, the two that the job writes, and the parent's operation.
CASCADE_PATHS = {
    "insert-only": (PARENT + CHILD, "p", "c", "d"),
    "keyless": (PARENT + CHILD.replace(" PRIMARY KEY", ""), "p", "c", "d"),
    "child-view": (PARENT + CHILD + "CREATE VIEW @v AS SELECT * FROM @c; CREATE VIEW @w AS SELECT * FROM @v;", "p", "w", "d"),
    "parent-view": (PARENT + CHILD + PARENT_VIEW, "v", "c", "d"),
    "indirect": (PARENT + CHILD.replace("@c", "@m") + "INSERT INTO @m VALUES (1, 1);" + CHILD.replace("@p", "@m"), "p", "c", "d"),
    "update": (PARENT + CODE_CHILD, "p", "c", "c"),
    "view-update": (PARENT + CODE_CHILD + PARENT_VIEW, "v", "c", "c"),
    "written-partition": (PARTITIONED + CHILD, "p1", "c", "d"),
    "referenced-partition": (PARTITIONED + CHILD.replace("@p", "@p1"), "p", "c", "d"),
}


def unbounded(script):
    return script.replace("'format' = 'debezium-json'", "'format' = 'debezium-json', 'source.monitor-interval' = '50 ms'")


@pytest.mark.nightly
@pytest.mark.parametrize("path", CASCADE_PATHS)
def test_cascade_to_a_written_table_fails_before_any_harm_unless_permitted(binary, directory, cleanup, server, path):
    ddl, parent, child, operation = CASCADE_PATHS[path]
    if "PARTITION" in ddl and isinstance(server, BinlogServer):
        pytest.skip("partitioned tables have no foreign keys")
    prefix = next(NAMES)
    parent, child = prefix + parent, prefix + child
    server.ask(f"{ddl} INSERT INTO @c VALUES (1, 1)".replace("@", prefix))

    script = table(server, parent, f"(id INT, u INT, {KEY})") + unbounded(changes(directory, parent, [(operation, {"id": 1, "u": 2})]))
    script += f"""{table(server, child)} EXECUTE STATEMENT SET BEGIN INSERT INTO {parent} TABLE {parent}_log;
        INSERT INTO {child} VALUES (2, CAST(NULL AS INT)); END"""
    mode = "ALL" if operation == "d" else "UPDATES"
    error = sql_error(binary, CHECKPOINTS + policy(directory) + with_option(script, "sink.related-tables.timeout", "200 ms"))
    assert f"'sink.related-tables.cascade' = '{mode}'" in error
    assert server.ask(f"SELECT id FROM {child} WHERE p = 1") == ["1"]

    server.ask(f"DELETE FROM {child} WHERE id = 2")
    job = start_job(binary, directory, cleanup, with_option(script, "sink.related-tables.cascade", mode))
    wait_for(lambda: not server.ask(f"SELECT id FROM {child} WHERE p = 1"), "the change cascades", job)


MOVE_CHILD = [("c", {"id": 1, "p": 2})]
# The ancestors of the table `c`, and their changes. None of these succeeds before the child moves, which needs them all.
CYCLES = {
    "unique-value": (PARENT + CHILD, {"p": [("d", {"id": 1}), ("c", {"id": 2, "u": 1})]}),
    "restricted": (PARENT + CHILD.replace("CASCADE", "RESTRICT"), {"p": [("d", {"id": 1}), ("c", {"id": 2, "u": 1})]}),
    "referenced-value": (PARENT + CODE_CHILD.replace("@c", "@m") + "INSERT INTO @m VALUES (1, 1);" + CHILD.replace("@p", "@m"),
                         {"p": [("c", {"id": 1, "u": 2})], "m": [("d", {"id": 1}), ("c", {"id": 2, "p": 2})]}),
}


@pytest.mark.parametrize("written", ["v", pytest.param("c", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("cycle", CYCLES)
def test_cycle_is_resolved_through_a_view_as_through_its_table(binary, directory, server, cycle, written):
    ddl, events = CYCLES[cycle]
    events = events | {written: MOVE_CHILD}
    prefix = next(NAMES)
    server.ask(f"{ddl} INSERT INTO @c VALUES (1, 1); CREATE VIEW @v AS SELECT * FROM @c".replace("@", prefix))

    script = ""
    for name, log in events.items():
        column = "u" if name == "p" else "p"
        script += table(server, prefix + name, f"(id INT, {column} INT, {KEY})") + changes(directory, prefix + name, log)
    inserts = "".join(f"INSERT INTO {prefix}{name} TABLE {prefix}{name}_log;" for name in events)
    sql_rows(binary, f"{script} EXECUTE STATEMENT SET BEGIN {inserts} END")

    for name, log in events.items():
        assert server.ask(f"SELECT * FROM {prefix}{name}") == [",".join(map(str, log[-1][1].values()))]


@pytest.mark.nightly
@pytest.mark.parametrize("path", ["child-view", "parent-view"])
def test_view_with_a_hidden_definition_loses_no_row_to_a_cascade(binary, directory, server, path):
    if not isinstance(server, BinlogServer):
        pytest.skip("PostgreSQL hides no definitions")
    ddl, parent, child, _ = CASCADE_PATHS[path]
    user = next(NAMES)
    parent, child = user + parent, user + child
    server.ask(f"{ddl} INSERT INTO @c VALUES (1, 1)".replace("@", user))
    server.ask(f"CREATE USER {user}@'127.0.0.1' IDENTIFIED BY 'secret'; GRANT SELECT, INSERT, UPDATE, DELETE ON shop.* TO {user}@'127.0.0.1'")

    script = table(server, parent, f"(id INT, u INT, {KEY})") + table(server, child, "(id INT, p INT)") + changes(directory, parent, [("d", {"id": 1})])
    script = CHECKPOINTS + with_option(script, "sink.related-tables.timeout", "200 ms").replace(f"'{server.user}'", f"'{user}'")
    delete = f"INSERT INTO {parent} TABLE {parent}_log;"
    error = run_sql(binary, f"{unbounded(script)} EXECUTE STATEMENT SET BEGIN {delete} INSERT INTO {child} VALUES (2, CAST(NULL AS INT)); END").stderr
    assert "Grant SHOW VIEW" in error
    assert "'sink.related-tables.cascade' = 'ALL'" in error
    assert server.ask(f"SELECT id FROM {child} WHERE p = 1") == ["1"]

    # A job that does not write the child may cascade to it.
    sql_rows(binary, script + delete)
    assert not server.ask(f"SELECT id FROM {child} WHERE p = 1")


@pytest.mark.nightly
@pytest.mark.parametrize("key", ["", " PRIMARY KEY"])
def test_orphan_is_a_dead_letter_only_if_its_parent_cannot_arrive(binary, directory, server, key):
    prefix = next(NAMES)
    parent, child = f"{prefix}p", f"{prefix}c"
    server.ask((PARENT + CHILD.replace(" PRIMARY KEY", key)).replace("@", prefix))
    script = CHECKPOINTS + policy(directory) + table(server, parent) + table(server, child) + changes(directory, parent, [("c", {"id": 2})])
    script += f"EXECUTE STATEMENT SET BEGIN INSERT INTO {parent} TABLE {parent}_log; INSERT INTO {child} VALUES (2, 2), (3, 3); END"

    assert "raise 'sink.related-tables.timeout'" in sql_error(binary, with_option(unbounded(script), "sink.related-tables.timeout", "200 ms"))
    assert not committed(directory)

    sql_rows(binary, script)
    assert (server.ask(f"SELECT DISTINCT id FROM {child}"), letter_ids(directory)) == (["2"], [3])


@pytest.mark.nightly
def test_resnapshot_is_atomic_unless_it_would_cascade(binary, postgres):
    def script(columns):
        sink = with_option(table(postgres, parent, columns), "sink.related-tables", f"{parent};{prefix}c" if KEY in columns else parent)
        return f"{CHECKPOINTS} SET 'execution.resnapshot' = 'true'; {cdc(postgres, prefix)} {sink} INSERT INTO {parent} TABLE {prefix}"

    prefix = next(NAMES)
    parent = f"{prefix}p"
    postgres.ask(f"""{PARENT} {CHILD} INSERT INTO @p VALUES (2, 2); INSERT INTO @c VALUES (1, 1); ALTER TABLE @p ADD CHECK (u > 0);
        CREATE TABLE @ (id int PRIMARY KEY, u int); INSERT INTO @ VALUES (1, 1), (3, -3)""".replace("@", prefix))
    assert "check constraint" in sql_error(binary, script(f"(id INT, u INT, {KEY})"))
    assert postgres.ask(f"SELECT id FROM {parent} ORDER BY id") == ["1", "2"]

    postgres.ask(f"UPDATE {prefix} SET u = id")
    assert "Declare a PRIMARY KEY" in sql_error(binary, script("(id INT, u INT)"))
    sql_rows(binary, script(f"(id INT, u INT, {KEY})"))
    assert postgres.ask(f"SELECT id FROM {parent} ORDER BY id") == ["1", "3"]
    assert postgres.ask(f"SELECT id FROM {prefix}c") == ["1"]


@pytest.mark.nightly
def test_rows_with_mandatory_mutual_references_are_deleted_together(binary, directory, cleanup, postgres):
    tables = Hierarchy(postgres, postgres, cleanup, "CASCADE DEFERRABLE INITIALLY DEFERRED", is_cyclic=True)
    postgres.ask(";".join(f"ALTER TABLE {copy} ALTER p SET NOT NULL" for copy in tables.copies))
    start_job(binary, directory, cleanup, tables.script)
    tables.wait_for_counts(20, 20, 20)

    postgres.ask(";".join(f"DELETE FROM {name}" for name in tables.sources))
    tables.wait_for_counts(0, 0, 0)


@pytest.mark.nightly
def test_checkpoints_complete_while_the_parents_always_lag(binary, directory, cleanup, postgres):
    def append_rows():
        key = next(keys)
        for table, row in (1, {"id": key, "parent": key + 10}), (0, {"id": key}):
            with (tables.home / tables.names[table] / "changes.json").open("a") as file:
                print(json.dumps({"op": "c", "after": row}), file=file)
        job.check()

    keys = itertools.count(100)
    tables = LaggingTables(0, directory, postgres, postgres, kinds=["file"] * 3, has_codes=False)
    job = start_job(binary, directory, cleanup, tables.script())
    for _ in range(6):
        await_checkpoint(job.checkpoints, append_rows)


@pytest.mark.nightly
def test_dead_letters_are_committed_while_orphans_keep_arriving(binary, directory, cleanup, postgres):
    tables = Hierarchy(postgres, postgres, cleanup)
    script = with_option(tables.script_with("sink.related-tables.timeout", "2 s"), "sink.related-tables.on-timeout", "BAD-ROW")
    job = start_job(binary, directory, cleanup, policy(directory) + script)
    tables.wait_for_counts(20, 20, 20)

    def has_letters_after_another_orphan():
        postgres.ask(f"INSERT INTO {tables.sources[1]} SELECT MAX(id) + 1, -1 FROM {tables.sources[1]}")
        return committed(directory)

    wait_for(has_letters_after_another_orphan, "an orphan is a dead letter", job)
    assert tables.counts() == [20, 20, 20]


@pytest.mark.nightly
def test_mirror_follows_the_cascades_of_its_source(parameters, directory, cleanup, postgres, server):
    def is_equal():
        rows = [server.ask(f"SELECT COUNT(*), SUM(id) FROM {name}") for name in (parent, child, parent_copy, child_copy)]
        return rows[:2] == rows[2:]

    args = parameters(rows=(100, 20_000))
    parent, child, parent_copy, child_copy = itertools.islice(NAMES, 4)
    for first, second in (parent, child), (parent_copy, child_copy):
        server.ask(f"""CREATE TABLE {first} (id int PRIMARY KEY);
            CREATE TABLE {second} (id int PRIMARY KEY, p int, FOREIGN KEY (p) REFERENCES {first} (id) ON DELETE CASCADE);
            CREATE INDEX {second}_p ON {second} (p)""")
    if server is postgres:
        server.ask(f"ALTER TABLE {parent} REPLICA IDENTITY FULL; ALTER TABLE {child} REPLICA IDENTITY FULL")
        cleanup.callback(server.ask_anyway, DROP_SLOTS)
    server.ask(f"INSERT INTO {parent} VALUES {', '.join(f'({key})' for key in range(100))}")
    server.ask(f"""INSERT INTO {parent} SELECT n FROM (SELECT a.id + 100 * b.id + 10000 * c.id AS n FROM {parent} a, {parent} b, {parent} c) AS s
        WHERE n >= 100 AND n < {args.rows}; INSERT INTO {child} SELECT id, id FROM {parent}""")

    script = cdc(server, parent, "initial") + cdc(server, child, "initial") + table(server, parent_copy) + table(server, child_copy)
    script += f"EXECUTE STATEMENT SET BEGIN INSERT INTO {child_copy} TABLE {child}; INSERT INTO {parent_copy} TABLE {parent}; END"
    job = start_job(args.binary, directory, cleanup, f"SET 'parallelism.default' = '2'; {script}")
    wait_for(is_equal, "the snapshot is copied", job)

    # The reinserted parent has no children.
    server.ask(f"BEGIN; DELETE FROM {parent} WHERE id >= 50; INSERT INTO {parent} VALUES (50); COMMIT")
    wait_for(is_equal, "the deletes are copied", job)


@pytest.mark.nightly
def test_rows_refer_to_each_other_across_processes(binary, directory, cleanup, postgres, server):
    tables = Hierarchy(postgres, server, cleanup, "RESTRICT", is_cyclic=True)
    start_cluster(binary, directory, cleanup).submit(CHECKPOINTS + tables.script, "-p", "3")
    tables.wait_for_counts(20, 20, 20)

    postgres.ask(";".join(f"DELETE FROM {name}" for name in tables.sources))
    until("the copies are empty", lambda: not any(server.ask(f"SELECT id FROM {copy}") for copy in tables.copies), 90)


def converge(mirror, check_job):
    try:
        until("the copy equals its source", lambda: check_job() or not mirror.difference(), 90)
    finally:
        print(mirror.difference())


def await_checkpoint(directory, check_job):
    def completed():
        return {checkpoint for pointer in Path(directory).glob("*/_latest") for checkpoint in json.loads(pointer.read_text())["retained"]}

    known = completed()
    until("a checkpoint completes", lambda: check_job() or completed() - known, 90)


def check_lagging_tables(tables, args, check_job, crash):
    converge(tables, check_job)
    for _ in range(args.rounds):
        for _ in range(3):
            tables.diverge()
            time.sleep(tables.rng.choice([0, 0.1, 0.7, 0.7, args.longest_lag_s]))
            check_job()
            if tables.rng.random() < 0.25:
                crash()
        tables.catch_up()
        converge(tables, check_job)


def check_lagging_tables_locally(tables, args, cleanup):
    def restart():
        job.kill()
        job.command[-1] = str(tables.rng.choice([1, 2, 4]))
        job.start()

    job = Job(args.binary, f"{CHECKPOINTS} SET 'execution.checkpointing.dir' = '{tables.home}/checkpoints'; {tables.script()}", str(tables.home))
    job.command += ["-p", "1"]
    cleanup.callback(job.kill)
    restart()
    wait_for(job.has_checkpoint, "a checkpoint completes", job)
    check_lagging_tables(tables, args, job.check, restart)
    await_checkpoint(job.checkpoints, job.check)
    converge(tables, job.check)


def test_lagging_tables_converge_after_crashes(parameters, directory, postgres, server):
    args = parameters(seeds=("6..7", "0..30"), rounds=(1, 3), longest_lag_s=(1, 7))
    for seed in range(*map(int, args.seeds.split(".."))):
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(postgres.ask_anyway, DROP_SLOTS)
            check_lagging_tables_locally(LaggingTables(seed, directory, postgres, server), args, cleanup)


@pytest.mark.parametrize("seed", [10, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in (0, 6, 19))])
def test_lagging_tables_converge_on_a_distant_server(parameters, directory, cleanup, postgres, seed):
    """A retry takes longer than the checkpoint interval, so the declined checkpoints must leave time for the input."""
    proxy = MeteredProxy(postgres.port, sys.maxsize, cleanup)
    proxy.delay_s = 0.003
    target = SimpleNamespace(ask=postgres.ask, user=postgres.user, url=postgres.url.replace(str(postgres.port), str(proxy.port)))
    cleanup.callback(postgres.ask_anyway, DROP_SLOTS)
    check_lagging_tables_locally(LaggingTables(seed, directory, postgres, target), parameters(rounds=(2, 3), longest_lag_s=1), cleanup)


@pytest.mark.nightly
def test_lagging_tables_converge_across_processes(parameters, directory, cleanup, postgres, server):
    def crash():
        worker = tables.rng.choice(cluster.workers)
        cluster.kill(worker)
        cluster.start(worker)

    def check_job():
        cluster.wait_running(job, 120)

    args = parameters(seeds=("5..7", "0..10"), rounds=(2, 3), longest_lag_s=(1, 7))
    cluster = start_cluster(args.binary, directory, cleanup)
    for seed in range(*map(int, args.seeds.split(".."))):
        # Across processes, an update of a referenced code fails the job.
        tables = LaggingTables(seed, directory, postgres, server, has_codes=False)
        job = cluster.submit(f"SET 'execution.checkpointing.interval' = '300 ms'; {tables.script()}", "-p", "3")
        check_job()
        print("parallelism", [len(vertex["subtasks"]) for vertex in cluster.job(job)["vertices"]])
        check_lagging_tables(tables, args, check_job, crash)

        cluster.ask(f"/jobs/{job}", "PATCH")
        until("the job is canceled", lambda job=job: cluster.job(job)["state"] == "CANCELED", 90)
        postgres.ask_anyway(DROP_SLOTS)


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
    cluster = start_cluster(args.binary, directory, cleanup, slots=2)
    for seed in range(*map(int, args.seeds.split(".."))):
        mirror = ConstrainedMirror(seed, postgres, server)
        print(f"--param seeds={seed}..{seed + 1}\n{mirror.ddl}")
        mirror.change(200)
        script = CHECKPOINTS + mirror.script()
        job = cluster.submit(script, "-p", "3")
        for _ in range(4):
            mirror.change(100)
            converge(mirror, lambda job=job: not cluster.wait_running(job))

        # The new query gives each row the unique value of another. Its keys differ, so no row may refer to them.
        postgres.ask(f"UPDATE {mirror.name}_users SET parent = NULL")
        converge(mirror, lambda job=job: not cluster.wait_running(job))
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
