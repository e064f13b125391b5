"""`streamkeeper apply`: its verdicts, what it refuses, what it prunes, and how two applies are kept apart."""

import os
import resource
import signal
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.projects import Commit, ProjectCluster, Shop, changes, write_project


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    cluster = ProjectCluster(binary, f"{module_directory}/cluster")
    try:
        cluster.start_all()
        cluster.leading()
        yield cluster
    finally:
        cluster.stop_all()


class Small:
    """A project over a directory of numbers. Its objects are in a database of its name."""

    def __init__(self, cluster, name):
        self.cluster, self.name, self.home = cluster, name, Path(cluster.directory) / name
        (self.home / "in").mkdir(parents=True)
        self.feed(1)

    def feed(self, number):
        (self.home / "incomplete").write_text(f"{number}\n")
        (self.home / "incomplete").rename(self.home / "in" / f"{number}.csv")

    def check_out(self, script, files=None):
        tables = f"""CREATE DATABASE {self.name}; USE {self.name}; SET 'execution.checkpointing.interval' = '200 ms';
            CREATE TABLE numbers (n INT) WITH ('connector' = 'filesystem', 'path' = '{self.home}/in', 'format' = 'csv',
              'source.monitor-interval' = '100 ms');
            CREATE TABLE copies (n INT) WITH ('connector' = 'filesystem', 'path' = '{self.home}/out', 'format' = 'csv',
              'sink.rolling-policy.rollover-interval' = '100 ms');
            """
        return write_project(self.home / "project", {"project.yaml": f"name: {self.name}", "all.sql": tables + script, **(files or {})})

    def apply(self, script, *options, files=None, code=0):
        report = self.cluster.apply(self.check_out(script, files), *options, code=code)
        self.reasons = " ".join(entry["reason"] for entry in report["objects"])
        return {name.removeprefix(f"{self.name}."): action for name, action in changes(report).items()}

    def await_rows(self, table, rows):
        until(f"{table} has {rows}", lambda: self.cluster.query(f"SELECT * FROM {self.name}.{table}") == rows)

    def await_copies(self, numbers):
        def copies():
            return sorted(int(line) for path in self.home.glob("out/part-*") for line in path.read_text().split())

        until(f"{numbers} are copied", lambda: set(copies()) >= set(numbers))
        assert copies() == numbers


@pytest.fixture
def small(cluster, request):
    return Small(cluster, request.node.name[5:35].strip("_"))


def job(name, value="n"):
    return f"SET 'pipeline.name' = '{name}'; INSERT INTO copies SELECT {value} FROM numbers;"


def test_added_column_and_its_rollback_reach_tables_and_sinks(cluster, postgres):
    shop = Shop(cluster, postgres, "shop")
    first = Commit()
    before = cluster.fingerprint()
    report = cluster.apply(shop.check_out(first), "--dry-run", "--exit-code", code=3)
    assert set(changes(report).values()) == {"create"} and not report["applied"] and cluster.fingerprint() == before
    assert cluster.apply(shop.check_out(first))["objects"] == report["objects"]

    second = replace(first, counts=True, minimum=30, limit=2)
    expected = {"shop": "from_now", "shop.paid": "from_now", "shop.totals": "backfill", "shop.summary": "backfill", "shop-export": "backfill"}
    for commit in second, first:
        assert changes(cluster.apply(shop.check_out(commit))) == expected
        shop.check(commit)
    cluster.apply(shop.check_out(first), "--dry-run", "--exit-code")
    shop.drop()


def test_refused_table_leaves_everything_unchanged(cluster, small):
    def script(factor):
        return f"""CREATE VIEW scaled AS SELECT n * {factor} AS n FROM numbers; {job("refused", f"n * {factor}")}
            CREATE MATERIALIZED TABLE drawn AS SELECT n, MAX(RAND()) < 2 AS yes FROM scaled GROUP BY n;"""

    small.apply(script(1), files={"config/drawn.yaml": "n: 1"})
    small.await_rows("drawn", ["1,t"])
    before = cluster.fingerprint()
    verdicts = small.apply(script(10), files={"config/drawn.yaml": "n: 2"}, code=2)
    assert verdicts["drawn"] == "refuse" and "--reread" in small.reasons and cluster.fingerprint() == before

    verdicts = small.apply(script(10), "--reread", f"{small.name}.drawn", files={"config/drawn.yaml": "n: 1"})
    assert verdicts == {"scaled": "from_now", "drawn": "backfill", "refused": "from_now"}
    small.feed(2)
    small.await_rows("drawn", ["10,t", "20,t"])
    small.await_copies([1, 20])


def test_invalid_document_and_changed_plain_table_are_refused(cluster, small):
    assert small.apply("CREATE TABLE notes (n INT);")["notes"] == "create"
    assert cluster.query(f"INSERT INTO {small.name}.notes VALUES (7)") == []
    assert small.apply("CREATE TABLE notes (n INT);") == {}

    files = {"config/typed.yaml": "limit: many", "config/typed.schema.json": '{"properties": {"limit": {"type": "integer"}}}'}
    assert small.apply("CREATE TABLE notes (n INT, m INT);", files=files, code=2) == {"typed": "refuse", "notes": "refuse"}
    assert cluster.query(f"ALTER TABLE {small.name}.notes ADD m INT") == []
    assert small.apply("CREATE TABLE notes (n INT, m INT);") == {}
    small.await_rows("notes", ["7,"])

    _, errors = cluster.command("apply", small.check_out("\nCREATE VIEW v AS SELECT missing FROM numbers"), code=2)
    assert "all.sql:7:25" in errors


@pytest.mark.parametrize("number", [2**70, "0.12345678901234567890123"])
def test_number_is_rejected_instead_of_rounded(cluster, tmp_path, number):
    for name, text in ("n.json", f'{{"n": {number}}}'), ("n.yaml", f"n: {number}"):
        project = write_project(tmp_path / "project", {"project.yaml": "name: digits", f"config/{name}": text})
        for words in ["apply", project], ["config", "set", "n", "--file", project / "config" / name], ["config", "set", "n", f"n={number}"]:
            assert f'write it as the string "{number}"' in cluster.command(*words, code=2)[1]


def test_prune_drops_only_objects_of_its_project(cluster, small):
    script = "CREATE VIEW odd AS SELECT 1 AS n; CREATE MATERIALIZED TABLE counted AS SELECT COUNT(*) AS n FROM numbers;"
    small.apply(script + job("pruned"), files={"config/pruned.json": "{}"})
    cluster.command("sql", "-m", f"127.0.0.1:{cluster.rest['jm0']}", "-e",
                    f"USE {small.name}; CREATE VIEW manual AS SELECT * FROM odd; CREATE VIEW unrelated AS SELECT 2")
    other = write_project(small.home / "other", {"project.yaml": "name: other", "a.sql": f"CREATE VIEW {small.name}.odd AS SELECT 3"})
    assert "belongs to the project" in cluster.apply(other, code=2)["objects"][0]["reason"]

    assert small.apply("") == {} and "--prune" in small.reasons
    assert small.apply("", "--prune", code=2)["odd"] == "refuse" and "manual" in small.reasons
    cluster.apply(other)
    assert small.apply("", "--prune") == {"counted": "drop", "pruned": "drop"}
    assert "does not exist" in cluster.query(f"SELECT * FROM {small.name}.counted")[0]
    assert "shared/pruned" not in cluster.ask("/v1/streamkeeper/config")["documents"]
    assert [cluster.query(f"SELECT * FROM {small.name}.{view}") for view in ("odd", "unrelated")] == [["3"], ["2"]]


def test_view_replaces_only_a_materialized_table_of_its_project(cluster, small):
    small.apply("CREATE MATERIALIZED TABLE own AS SELECT n FROM numbers;")
    cluster.command("sql", "-m", f"127.0.0.1:{cluster.rest['jm0']}", "-e", f"USE {small.name}; CREATE MATERIALIZED TABLE manual AS SELECT n FROM numbers")
    assert small.apply("CREATE VIEW manual AS SELECT 2 AS n;", "--prune", code=2)["manual"] == "refuse"
    assert small.apply("CREATE VIEW own AS SELECT 2 AS n;", code=2)["own"] == "refuse"
    small.apply("CREATE VIEW own AS SELECT 2 AS n;", "--prune")
    assert "the rows of the materialized table are dropped" in small.reasons
    small.await_rows("own", ["2"])
    small.await_rows("manual", ["1"])


def test_job_never_repeats_its_output(cluster, small):
    small.apply(job("once"))
    small.await_copies([1])
    assert small.apply(job("renamed"), "--prune", code=2)["renamed"] == "refuse"
    assert small.apply("", "--prune") == {"once": "drop"}

    for number, command in [(2, None), (3, "stop"), (4, "cancel")]:
        if command:
            cluster.command(command, "once")
        small.feed(number)
        assert small.apply(job("once")) == {"once": "keep"}
        small.await_copies(list(range(1, number + 1)))

    assert small.apply(job("renamed"), "--prune", "--restart", "renamed") == {"renamed": "create", "once": "drop"}
    assert small.apply(job("once"), "--prune", code=2)["once"] == "refuse"


def test_edited_function_and_removed_setting_are_deployed(small):
    script = f"""SET 'python.executable' = '{sys.executable}'; SET 'python.client.executable' = '{sys.executable}';
        CREATE FUNCTION scale AS 'rules.scale' LANGUAGE PYTHON;
        CREATE VIEW calls AS SELECT scale(n) AS n FROM numbers; CREATE MATERIALIZED TABLE scaled AS SELECT n FROM calls;
        CREATE MATERIALIZED TABLE clock AS SELECT CAST(TO_TIMESTAMP_LTZ(n, 0) AS STRING) AS t FROM numbers;"""
    module = "from pyflink.table.udf import udf\n@udf(result_type='INT')\ndef scale(n):\n    return n * {}\n"
    small.apply("SET 'table.local-time-zone' = 'Asia/Tokyo';" + script, files={"rules.py": module.format(2)})
    small.await_rows("clock", ["1970-01-01 09:00:01.000"])

    assert small.apply(script, files={"rules.py": module.format(2)}) == {"scaled": "keep", "clock": "backfill"}
    small.await_rows("clock", ["1970-01-01 00:00:01.000"])
    assert small.apply(script, files={"rules.py": module.format(3)}) == {"scaled": "backfill"}
    small.await_rows("scaled", ["3"])
    assert small.apply(script, files={"rules.py": module.format(3)}) == {}


def test_external_table_is_created_only_by_a_real_apply(cluster, small):
    def script(columns):
        return f"""SET 'pipeline.name' = 'to-lake'; INSERT INTO lake.db.numbers (n) SELECT n FROM numbers;
            CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{small.home}/lake');
            CREATE DATABASE lake.db; CREATE TABLE lake.db.numbers ({columns});"""

    planned = small.apply(script("n INT"), "--dry-run")
    assert not (small.home / "lake" / "db").exists()
    assert small.apply(script("n INT")) == planned and planned["lake.db.numbers"] == planned["to-lake"] == "create"
    until("the job has written", lambda: list(small.home.glob("lake/db/numbers/data/*.parquet")))
    assert small.apply(script("n INT")) == {}
    assert small.apply(script("n INT, m INT"), code=2) == {"lake.db.numbers": "refuse"}


def test_edited_mirror_copies_its_table_again(small, postgres):
    postgres.ask("CREATE TABLE items (id INT PRIMARY KEY); INSERT INTO items VALUES (1), (2); CREATE SCHEMA copied")
    server = f"type: postgres, hostname: 127.0.0.1, port: {postgres.port}, username: postgres, password: unchecked, database: postgres"

    def apply(minimum, code=0):
        return small.apply("", code=code, files={"items.yaml": f"""
            source: {{{server}, tables: public.items}}
            sink: {{{server}}}
            route: [{{source-table: public.items, sink-table: copied.items}}]
            transform: [{{source-table: public.items, filter: id >= {minimum}}}]"""})

    postgres.ask("CREATE TABLE copied.items (id INT PRIMARY KEY); INSERT INTO copied.items VALUES (9)")
    before = small.cluster.fingerprint()
    assert apply(2, code=2)["items"] == "refuse" and "already has rows" in small.reasons and small.cluster.fingerprint() == before
    postgres.ask("DROP TABLE copied.items")

    for minimum, action, ids in [(2, "create", ["2"]), (1, "backfill", ["1", "2"])]:
        assert apply(minimum)["items"] == action
        until(f"the target has {ids}", lambda ids=ids: postgres.ask("SELECT id FROM copied.items ORDER BY id") == ids)
        assert apply(minimum) == {}
    assert small.apply("", "--prune") == {"items": "drop"}


def test_later_apply_supersedes_one_in_progress(cluster, small):
    # The table cannot get its slots, so the first apply waits for it before it submits its job.
    stuck = job("overtaken") + "SET 'parallelism.default' = '100'; CREATE MATERIALIZED TABLE waits AS SELECT n FROM numbers;"
    with cluster.begin("apply", small.check_out(stuck)) as first:
        until("the table exists", lambda: any(table["name"] == "waits" for table in cluster.ask("/v1/streamkeeper/tables", timeout=30)["tables"]))
        first.send_signal(signal.SIGSTOP)
        small.apply("CREATE MATERIALIZED TABLE waits AS SELECT n FROM numbers;", "--prune")
        first.send_signal(signal.SIGCONT)
        errors = first.communicate(timeout=60)[1]
    assert first.returncode == 1, errors
    assert "overtaken" not in [job["name"] for job in cluster.ask("/v1/streamkeeper/jobs")["jobs"]]
    small.await_rows("waits", ["1"])

    projects = {project["name"]: project["version"] for project in cluster.ask("/v1/streamkeeper/projects")["projects"]}
    with pytest.raises(SystemExit, match=r"409.*another apply of the project"):
        cluster.ask(f"/v1/streamkeeper/config/late?apply={small.name}:{projects[small.name] - 1}", "PUT", {"data": 1})


def cpu_seconds(cluster):
    """The CPU time of the ended clients, and that of the leader."""
    clients = resource.getrusage(resource.RUSAGE_CHILDREN)
    fields = Path(f"/proc/{cluster.running['jm0'].pid}/stat").read_text().rsplit(")", 1)[1].split()
    return clients.ru_utime + clients.ru_stime, (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@pytest.mark.nightly
@pytest.mark.parametrize("size", [500, 5000])
def test_benchmark_of_an_unchanged_project(binary, parameters, directory, cleanup, size):
    """Prints the CPU time. A unit of 50 objects has 14 tables, 33 views, two materialized tables and a job.

    For a small machine, `--param running_units=N` replaces the last three by views in all further units.
    """
    running_units = parameters(running_units=size // 50).running_units
    cluster = ProjectCluster(binary, f"{directory}/cluster", slots=size // 50 + 8)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    os.mkdir(f"{directory}/in")

    files = {"project.yaml": "name: large\nsettings: {execution.checkpointing.interval: 1 h}"}
    for unit in range(size // 50):
        statements = [f"""CREATE TABLE t{unit}_{n} (k INT, amount BIGINT, note STRING) WITH ('connector' = 'filesystem',
            'path' = '{directory}/in', 'format' = 'json', 'source.monitor-interval' = '1 h')""" for n in range(13)]
        statements += [f"CREATE VIEW v{unit}_{n} AS SELECT k, amount + {n} AS amount FROM {f't{unit}_{n}' if n < 11 else f'v{unit}_{n - 11}'} WHERE k > {n}"
                       for n in range(33)]
        statements += [f"CREATE MATERIALIZED TABLE m{unit}_{n} FRESHNESS = INTERVAL '10' SECOND AS SELECT k, SUM(amount) AS total FROM v{unit}_{30 + n} GROUP BY k"
                       for n in range(2)]
        statements += [f"CREATE TABLE s{unit} (k INT, total BIGINT) WITH ('connector' = 'blackhole')",
                       f"SET 'pipeline.name' = 'j{unit}'", f"INSERT INTO s{unit} SELECT k, amount FROM v{unit}_32"]
        if unit >= running_units:
            statements[46:] = [statements[48], *(f"CREATE VIEW w{unit}_{n} AS SELECT k FROM v{unit}_32" for n in range(3))]
        files[f"{unit}.sql"] = ";\n".join(statements)
    project = write_project(Path(directory) / "project", files)
    assert len(changes(cluster.apply(project, seconds=1200))) == size

    before = cpu_seconds(cluster)
    assert changes(cluster.apply(project)) == {}
    client, leader = (after - earlier for after, earlier in zip(cpu_seconds(cluster), before, strict=True))
    print(f"{size} unchanged objects: {client:.2f} CPU seconds in the client, {leader:.2f} in the leader")


@pytest.mark.nightly
def test_index_of_a_materialized_table_survives_applies(small):
    script = "CREATE MATERIALIZED TABLE scaled AS SELECT n * {} AS m FROM numbers;"
    small.apply(script.format(2))
    small.cluster.query(f"CREATE INDEX by_m ON {small.name}.scaled (m)")
    assert small.apply(script.format(2)) == {}

    small.apply(script.format(3))
    small.await_rows("scaled WHERE m = 3", ["3"])
    assert "index=[by_m]" in "".join(small.cluster.query(f"EXPLAIN SELECT * FROM {small.name}.scaled WHERE m = 3"))


def test_indexes_and_grants_are_created_changed_and_pruned(cluster, small):
    def script(column, user, factor=1):
        return f"""GRANT SELECT ON scaled, notes TO {user}; CREATE INDEX by_value ON scaled ({column}); CREATE UNIQUE INDEX ON notes (m);
            CREATE MATERIALIZED TABLE scaled AS SELECT n * {factor} AS m, n + 1 AS k FROM numbers; CREATE TABLE notes (m INT);
            CREATE MATERIALIZED TABLE above AS SELECT m FROM scaled;
            SET 'pipeline.name' = 'indexed'; INSERT INTO copies SELECT n FROM numbers WHERE n NOT IN (-1, -2);"""

    def members(verdicts):
        return {name.replace(f"{small.name}.", ""): action for name, action in verdicts.items() if " to " in name or name.endswith(("_idx", "by_value"))}

    def grants():
        return [row.replace(f"{small.name},", "") for row in cluster.query("SHOW GRANTS") if small.name in row]

    def is_indexed(table, column):
        return "index=[" in "".join(cluster.query(f"EXPLAIN SELECT * FROM {small.name}.{table} WHERE {column} = 3"))

    before = cluster.fingerprint()
    planned = small.apply(script("m", "ann"), "--dry-run")
    assert members(planned) == dict.fromkeys(["by_value", "notes_m_idx", "on scaled to ann", "on notes to ann"], "create")
    assert cluster.fingerprint() == before and small.apply(script("m", "ann")) == planned
    assert cluster.query(f"INSERT INTO {small.name}.notes VALUES (7)") == []
    assert "duplicate" in cluster.query(f"INSERT INTO {small.name}.notes VALUES (7)")[0]
    assert grants() == ["ann,notes", "ann,scaled"] and is_indexed("scaled", "m")
    assert small.apply(script("m", "ann")) == {}

    # Neither restarts a job. A removed grant stays until it is pruned.
    jobs = cluster.fingerprint()[1:3]
    changed = script("k", "bob") + f"CREATE INDEX by_note ON notes (m); GRANT SELECT ON SCHEMA {small.name} TO eve;"
    assert small.apply(changed)["by_value"] == "from_now" and cluster.fingerprint()[1:3] == jobs
    assert len(grants()) == 5 and is_indexed("scaled", "k") and not is_indexed("scaled", "m")
    assert small.apply(changed) == {}

    assert small.apply(script("k", "bob", factor=3), "--prune")["scaled"] == "backfill"
    small.await_rows("scaled WHERE k = 2", ["3,2"])
    assert grants() == ["bob,notes", "bob,scaled"] and is_indexed("scaled", "k")

    tables_only = script("k", "bob", factor=3).partition("\n")[2]
    assert set(members(small.apply(tables_only, "--prune")).values()) == {"drop"}
    assert not grants() and not is_indexed("scaled", "k") and not is_indexed("notes", "m")
    small.await_rows("notes", ["7"])
    assert small.apply(tables_only) == {}
    small.apply("", "--prune")


def test_first_objects_of_a_cluster_are_granted(binary, directory, cleanup):
    cluster = ProjectCluster(binary, f"{directory}/cluster")
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    files = {"project.yaml": "name: first", "all.sql": "CREATE VIEW one AS SELECT 1 AS n; GRANT SELECT ON one TO app"}
    cluster.apply(write_project(Path(directory, "project"), files))
    assert cluster.query("SHOW GRANTS") == ["app,default_database,one"]


def test_index_and_grant_on_a_table_outside_the_project(cluster, small):
    assert cluster.query("CREATE TABLE outside (n INT); INSERT INTO outside VALUES (1)") == []
    script = "CREATE INDEX of_outside ON public.outside (n); GRANT SELECT ON public.outside TO guest;"
    for text, options, exists in (script, [], True), ("", ["--prune"], False):
        small.apply(text, *options)
        assert ("of_outside" in "".join(cluster.query("EXPLAIN SELECT * FROM outside WHERE n = 1"))) == exists
        assert ("guest,default_database,outside" in cluster.query("SHOW GRANTS")) == exists
        assert cluster.query("SELECT * FROM outside") == ["1"] and small.apply(text) == {}


@pytest.mark.parametrize(("statement", "error"), [
    ("CREATE INDEX ON notes (missing)", "missing"),
    ("CREATE INDEX ON numbers (n)", "stored elsewhere"),
    ("GRANT SELECT ON missing TO ann", "does not exist"),
    ("GRANT SELECT ON ALL TABLES IN SCHEMA public TO ann", "GRANT SELECT ON SCHEMA"),
    ("REVOKE SELECT ON notes FROM ann", "has only CREATE"),
])
def test_invalid_index_or_grant_changes_nothing(cluster, tmp_path, statement, error):
    tables = "CREATE TABLE notes (n INT); CREATE TABLE numbers (n INT) WITH ('connector' = 'datagen');"
    project = write_project(tmp_path, {"project.yaml": "name: invalid", "all.sql": f"{tables}\n{statement}", "config/early.yaml": "n: 1"})
    before = cluster.fingerprint()
    errors = cluster.command("apply", project, code=2)[1]
    assert error in errors and "all.sql:2" in errors and cluster.fingerprint() == before
