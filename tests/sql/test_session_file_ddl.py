"""DDL in a session that spans processes, as Python's does, has PostgreSQL's results and loses no rows."""

import itertools
import json
import os
import re
import resource
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.generators.ddl_histories import SCHEMAS, DdlGenerator, relations_of
from harness.jobs.local_sql import run_sql, sql_error, sql_rows
from harness.peers.postgres_drivers import connect

psycopg = pytest.importorskip("psycopg")


def session_at(path):
    return ["--session", str(path), "--dialect", "postgres"]


def succeeds(oracle, statement):
    try:
        oracle.execute(statement)
    except psycopg.Error:
        return False
    return True


def compare_rows(binary, session, oracle):
    queries = [f"SELECT '{relation.name}' AS relation, * FROM {relation.name}" for relation in relations_of(oracle)]
    if not queries:
        return
    expected = [list(row.items()) for query in queries for (row,) in oracle.execute(f"SELECT to_json(x) FROM ({query}) x")]
    output = subprocess.check_output([binary, "sql", "--quiet", "--format", "json", *session, "-e", ";".join(queries)], text=True)
    found = [list(json.loads(line).items()) for line in output.splitlines() if line]
    assert sorted(found, key=repr) == sorted(expected, key=repr)


@pytest.mark.needs("postgres")
def test_random_histories_have_postgresqls_results(binary, postgres, parameters, tmp_path):
    args = parameters(histories=(1, 20), steps=(10, 30))
    with connect(f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres", prepare_threshold=None) as oracle:
        for seed in range(args.seed, args.seed + args.histories):
            print(f"-- seed {seed}")
            session = session_at(tmp_path / f"{seed}.sql")
            generator = DdlGenerator(seed, has_materialized_views=False)

            for step in range(1, args.steps + 1):
                for statement in generator.statements(relations_of(oracle)):
                    print(f"{statement};")
                    done = run_sql(binary, statement, *session)
                    assert (done.returncode == 0) == succeeds(oracle, statement), done.stderr
                    assert "cannot restore" not in done.stderr
                if step % 5 == 0:
                    compare_rows(binary, session, oracle)
            oracle.execute(f"DROP SCHEMA IF EXISTS {', '.join(SCHEMAS)} CASCADE")


@pytest.mark.parametrize("statement", [
    "CREATE OR REPLACE TABLE t AS SELECT 1 / (id - 1) AS id, n FROM t",
    "ALTER TABLE t ALTER id TYPE bigint USING 1 / (id - 1)",
])
def test_a_failed_statement_keeps_the_rows(binary, tmp_path, statement):
    session = session_at(tmp_path / "session.sql")
    sql_rows(binary, "CREATE TABLE t (id int, n text); INSERT INTO t VALUES (1, 'a')", *session)
    assert "division" in sql_error(binary, statement, *session).lower()
    assert sql_rows(binary, "SELECT * FROM t", *session) == ["1,a"]


def test_alterations_lose_no_concurrent_insert(binary, parameters, tmp_path):
    session = session_at(tmp_path / "session.sql")
    sql_rows(binary, "CREATE TABLE t (id int)", *session)
    rounds = range(parameters(rounds=(4, 30)).rounds)
    statements = list(itertools.chain.from_iterable((f"ALTER TABLE t ADD c{n} int DEFAULT {n}", f"INSERT INTO t (id) VALUES ({n})") for n in rounds))

    def run_until_it_succeeds(statement):
        # Each conflict means that another statement has succeeded.
        for _ in range(2 * len(statements)):
            done = run_sql(binary, statement, *session)
            if done.returncode == 0:
                return
            assert "meanwhile" in done.stderr
        pytest.fail(done.stderr)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(run_until_it_succeeds, statements))
    query = f"SELECT id, {', '.join(f'c{n}' for n in rounds)} FROM t"
    assert sql_rows(binary, query, *session) == sorted(",".join(map(str, [n, *rounds])) for n in rounds)


# What another command does, the relation that then has the rows, and those rows.
INTERFERENCES = [
    ("ALTER TABLE t ADD n text DEFAULT 'a'", "t", ["1,a"]),
    ("ALTER TABLE t RENAME TO u", "u", ["1"]),
    ("DROP TABLE t; CREATE TABLE t AS SELECT 'a' AS s", "t", ["a"]),
    ("ALTER TABLE t ADD CHECK (id < 2)", "t", ["1"]),
]


def run_after(binary, tmp_path, interference, statement):
    """Runs `interference` after the command of `statement` has replayed the session, which has the table `t`."""
    session = session_at(tmp_path / "session.sql")
    sql_rows(binary, "CREATE TABLE t (id int); INSERT INTO t VALUES (1)", *session)
    os.mkfifo(tmp_path / "script.sql")
    with subprocess.Popen([binary, "sql", *session, "-f", tmp_path / "script.sql"], stderr=subprocess.PIPE, text=True) as command:
        with open(tmp_path / "script.sql", "w") as script:
            sql_rows(binary, interference, *session)
            script.write(statement)
        error = command.communicate(timeout=120)[1]
    return session, error if command.returncode else None


@pytest.mark.parametrize(("interference", "relation", "rows"), INTERFERENCES)
@pytest.mark.parametrize("statement", ["INSERT INTO t VALUES (2)", "SELECT * FROM t", "ALTER TABLE t ADD m int"])
def test_a_command_does_not_use_a_table_that_another_has_redefined(binary, tmp_path, interference, relation, rows, statement):
    session, error = run_after(binary, tmp_path, interference, statement)
    assert "meanwhile" in error
    assert sql_rows(binary, f"SELECT * FROM {relation}", *session) == rows


@pytest.mark.parametrize("statement", ["ALTER TABLE t RENAME TO u", "CREATE TABLE u AS SELECT 3 AS id"])
def test_a_command_does_not_overwrite_a_table_that_another_has_created(binary, tmp_path, statement):
    session, error = run_after(binary, tmp_path, "CREATE TABLE u AS SELECT 2 AS id", statement)
    assert "meanwhile" in error
    assert sql_rows(binary, "SELECT * FROM t, u", *session) == ["1,2"]


def test_ddl_of_other_tables_is_no_conflict(binary, tmp_path):
    script = "ALTER TABLE t ADD n int DEFAULT 5; CREATE TABLE v AS SELECT *, 1.5 AS d, 'a' AS s FROM t; INSERT INTO v (id) VALUES (3)"
    session, error = run_after(binary, tmp_path, "CREATE TABLE u (id int); ALTER TABLE u ADD n int; INSERT INTO t VALUES (2)", script)
    assert error is None
    assert sql_rows(binary, "SELECT id, n FROM v", *session) == ["1,5", "2,5", "3,"]


ROWS = "CREATE TABLE t (id int PRIMARY KEY, n text); INSERT INTO t VALUES (1, 'a'); CREATE TABLE u AS SELECT 2 AS id; CREATE TABLE e (id int)"
# Each changes table files as well as definitions.
REDEFINITIONS = [
    "ALTER TABLE t DROP n, ADD m int DEFAULT 5",
    "ALTER TABLE t RENAME TO v",
    "DROP TABLE t, u",
    "CREATE TABLE v AS SELECT n FROM t",
    "CREATE OR REPLACE TABLE e AS SELECT n FROM t",
]
# A leftover file would give its rows to a later table of the same name.
CONTENTS = "".join(f"CREATE TABLE IF NOT EXISTS {name} (missing int); SELECT '{name}' AS relation, * FROM {name};" for name in "tuve")


def contents(binary, directory):
    done = run_sql(binary, CONTENTS, *session_at(directory / "session.sql"))
    assert done.returncode == 0, done.stderr
    assert "cannot restore" not in done.stderr
    assert not (directory / "session.tables-undo").exists()
    return done.stdout


def states_around(binary, tmp_path, statement):
    """Creates the session `initial`, and returns its contents without and with the statement."""
    (tmp_path / "initial").mkdir()
    sql_rows(binary, ROWS, *session_at(tmp_path / "initial/session.sql"))
    before, after = (shutil.copytree(tmp_path / "initial", tmp_path / name) for name in ("before", "after"))
    sql_rows(binary, statement, *session_at(after / "session.sql"))
    return contents(binary, before), contents(binary, after)


@pytest.mark.parametrize("statement", [REDEFINITIONS[0], *(pytest.param(other, marks=pytest.mark.nightly) for other in REDEFINITIONS[1:])])
def test_a_killed_statement_and_its_killed_recovery_are_atomic(binary, tmp_path, statement):
    def is_killed(script, directory, step):
        command = [binary, "sql", *session_at(directory / "session.sql"), "-e", script]
        done = subprocess.run(command, env=os.environ | {"STREAMKEEPER_FAULT": f"session-ddl:{step}"}, capture_output=True, check=False)
        assert done.returncode in (0, -signal.SIGABRT), done.stderr
        return done.returncode != 0

    states = states_around(binary, tmp_path, statement)
    outcomes = []
    for step in itertools.count(1):
        directory = shutil.copytree(tmp_path / "initial", tmp_path / str(step))
        if not is_killed(statement, directory, step):
            break
        is_killed("SHOW TABLES", directory, 2)
        outcomes.append(states.index(contents(binary, directory)))
    assert outcomes == sorted(outcomes)
    assert set(outcomes) == {0, 1}


@pytest.mark.nightly
@pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")
@pytest.mark.parametrize("statement", [*REDEFINITIONS, "INSERT INTO t VALUES (2, 'b')", "DELETE FROM t"])
def test_each_change_is_synced_before_the_session_file_and_the_exit(binary, tmp_path, statement):
    session = tmp_path / "session.sql"
    sql_rows(binary, ROWS, *session_at(session))
    trace = ["strace", "-fyz", "-o", tmp_path / "trace", "-e", "trace=/^(write|fsync|fdatasync|rename.*|link.*|unlink.*)$"]
    subprocess.run([*trace, binary, "sql", *session_at(session), "-e", statement], capture_output=True, check=True)

    unsynced = set()
    changed = set()
    for call, arguments in re.findall(r"(\w+)\((.*)", (tmp_path / "trace").read_text()):
        paths = re.findall(rf'{re.escape(str(tmp_path))}[^">]*', arguments)
        if not paths:
            continue
        if call.endswith("sync"):
            unsynced.discard(paths[0])
        elif call == "write":
            assert paths[0] != str(session) or not unsynced
            unsynced.add(paths[0])
        elif not (call.startswith("unlink") and "scratch" in arguments):
            assert paths[0] not in unsynced
            unsynced.add(os.path.dirname(paths[-1]))
        changed |= unsynced
    assert f"{tmp_path}/session.tables" in changed
    assert not unsynced


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("statement", REDEFINITIONS)
def test_a_statement_that_cannot_be_saved_changes_nothing(binary, tmp_path, statement, is_killed):
    before, _ = states_around(binary, tmp_path, statement)
    path = tmp_path / "initial/session.sql"
    with path.open("a") as file:
        file.write(f"-- {'larger than a table file ' * 1000}\n")

    # At the limit, SIGXFSZ kills the process, unless it stays ignored as in Python. The error follows a partial write.
    limit = path.stat().st_size + (0 if is_killed else 10)
    done = subprocess.run([binary, "sql", *session_at(path), "-e", statement], capture_output=True, text=True, check=False, restore_signals=is_killed,
                          preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit)))
    assert done.returncode == -signal.SIGXFSZ if is_killed else "cannot write" in done.stderr
    assert contents(binary, path.parent) == before


def test_a_replaced_plain_table_leaves_no_rows(binary, tmp_path):
    session = session_at(tmp_path / "session.sql")
    sql_rows(binary, ROWS, *session)
    sql_rows(binary, "CREATE OR REPLACE TABLE u WITH ('connector' = 'blackhole') AS SELECT 3 AS id", "--session", str(tmp_path / "session.sql"))
    assert sql_rows(binary, "DROP TABLE u; CREATE TABLE u (id int); SELECT count(*) FROM u", *session) == ["0"]
