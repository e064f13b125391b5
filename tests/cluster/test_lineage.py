"""The lineage routes report exactly the edges with which a generator has built a catalog and its jobs."""

import base64
import json
import random
import urllib.error
import urllib.parse
import urllib.request

import pytest

from harness.checks import until
from harness.clusters.secured_cluster import PASSWORD, SecuredCluster

LINEAGE = "/v1/streamkeeper/lineage"
ENDLESS = "WITH ('connector' = 'datagen', 'rows-per-second' = '1')"
HOLE = "WITH ('connector' = 'blackhole')"
SHAPES = ["union", "join", "in", "exists", "scalar", "shadow", "lookup"]


@pytest.fixture(scope="module")
def host(binary, module_directory):
    cluster = SecuredCluster(binary, module_directory, task_managers=1, slots=24)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


def rest(host, path, method="GET", user="operate"):
    request = urllib.request.Request(f"http://127.0.0.1:{host.rest['jm1']}{path}", method=method)
    request.add_header("authorization", "Basic " + base64.b64encode(f"{user}:{PASSWORD}".encode()).decode())
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def execute(host, *statements):
    done = host.command("jm0", "operate", "run", "--detached", "-e", ";\n".join(statements))
    assert done.returncode == 0, done.stderr


def lineage_of(host, database, name):
    return rest(host, f"{LINEAGE}?" + urllib.parse.urlencode({"database": database, "name": name}))


def job_named(host, name):
    return next((job for job in rest(host, f"{LINEAGE}/overview")["jobs"] if job["name"] == name), None)


def flows_of(job):
    def key(relation):
        return relation["database"], relation["name"]
    return [({key(one) for one in flow["inputs"]}, key(flow["output"])) for flow in job["flows"]]


def cancel(host, job):
    rest(host, f"/jobs/{job['jobid']}", "PATCH")
    until("the job leaves the lineage", lambda: not job_named(host, job["name"]))


class Generator:
    """Builds two databases with the same table names. Each object is a pair of its database and its name."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.databases = [f"east{seed}", f"west{seed}"]
        self.statements = [f"CREATE DATABASE {database}" for database in self.databases]
        self.inputs = {}
        self.views = set()
        self.sinks = [(database, name) for database in self.databases for name in ("sink0", "sink1")]
        self.dimension = (self.databases[0], "dimension")
        self.current, self.is_postgres = None, False
        self.shapes = self.rng.sample(SHAPES, len(SHAPES))

        for database in self.databases:
            for name in "source0", "source1":
                self.statements.append(f"CREATE TABLE {database}.{name} (n INT) {ENDLESS}")
                self.inputs[database, name] = set()
        self.statements += [f"CREATE TABLE {database}.{name} (n INT) {HOLE}" for database, name in self.sinks]
        self.statements.append(f"CREATE TABLE {'.'.join(self.dimension)} (n INT PRIMARY KEY NOT ENFORCED)")
        self.inputs[self.dimension] = set()

    def use(self, is_postgres):
        self.current, self.is_postgres = self.rng.choice(self.databases), is_postgres
        dialect = "postgres" if is_postgres else "default"
        return ["SET 'table.sql-dialect' = 'default'", f"USE {self.current}", f"SET 'table.sql-dialect' = '{dialect}'"]

    def spell(self, relation, ctes=()):
        database, name = relation
        is_bare = database == self.current and name not in ctes and self.rng.random() < 0.8
        text = name if is_bare else f"{database}.{name}"
        return text.upper() if self.is_postgres and self.rng.random() < 0.7 else text

    def query(self):
        """A query with the column `n`, and the objects that it names. The shapes take turns, so that each seed has all."""
        self.shapes.append(self.shapes.pop(0))
        shape = self.shapes[0]
        first, second, third = (self.rng.choice(sorted(self.inputs)) for _ in range(3))
        a, b, c = map(self.spell, (first, second, third))
        match shape:
            case "join":
                return f"SELECT x.n FROM ({a} x JOIN ({b} y JOIN {c} z ON y.n = z.n) ON x.n = y.n)", {first, second, third}
            case "in":
                return f"SELECT n FROM {a} WHERE n IN (SELECT n FROM {b})", {first, second}
            case "exists":
                return f"SELECT x.n FROM {a} x WHERE NOT EXISTS (SELECT 1 FROM {b} y WHERE y.n = x.n)", {first, second}
            case "scalar":
                return f"SELECT n FROM {a} WHERE n > (SELECT MAX(n) FROM {b})", {first, second}
            case "shadow":
                a, b = self.spell(first, ["source0"]), self.spell(second, ["source0"])
                return f"WITH source0 AS (SELECT n FROM {a}) SELECT n FROM source0 UNION ALL SELECT n FROM {b}", {first, second}
            case "lookup" if not self.is_postgres:
                probe = (self.current, "source1")
                lookup = f"{self.spell(self.dimension)} FOR SYSTEM_TIME AS OF x.pt AS y"
                return f"SELECT x.n FROM (SELECT n, PROCTIME() AS pt FROM source1) x JOIN {lookup} ON x.n = y.n", {probe, self.dimension}
        # Neither a literal nor an alias is a table.
        return f"SELECT n FROM {a} AS sink0 WHERE 'FROM sink1' <> '' UNION ALL SELECT n FROM {b}", {first, second}

    def add_view(self, name):
        self.statements += self.use(self.rng.random() < 0.4)
        query, inputs = self.query()
        # A view's names resolve in the current database, which need not be its own.
        view = (self.rng.choice(self.databases), name)
        self.statements.append(f"CREATE VIEW {'.'.join(view)} AS {query}")
        self.inputs[view] = inputs
        self.views.add(view)

    def add_materialized_table(self, name):
        self.statements += self.use(False)
        source = (self.rng.choice(self.databases), "source0")
        self.statements.append(f"CREATE MATERIALIZED TABLE {name} AS SELECT DISTINCT n FROM {self.spell(source)}")
        self.inputs[self.current, name] = {source}

    def read_through_views(self, relations):
        """A job reads a view's inputs, but only the stored rows of a materialized table."""
        found = set(relations)
        for view in self.views & found:
            found |= self.read_through_views(self.inputs[view])
        return found

    def job(self, name, insert_count):
        """The statements of a job, and its flows."""
        statements = [f"SET 'pipeline.name' = '{name}'"]
        sinks = self.rng.sample(self.sinks, insert_count)
        is_hidden = self.rng.random() < 0.5
        if is_hidden:
            statements.append(f"CREATE TEMPORARY TABLE {'.'.join(sinks[0])} (n INT) {HOLE}")
        statements += self.use(insert_count == 1)

        inserts, flows = [], []
        for sink in sinks:
            query, inputs = self.query()
            endless = (self.current, "source0")
            # The PostgreSQL dialect does not fold the name of a target that has a connector.
            inserts.append(f"INSERT INTO {self.spell(sink).lower()} SELECT n FROM ({query}) q UNION ALL SELECT n FROM {'.'.join(endless)}")
            output = (None, sink[1]) if is_hidden and sink == sinks[0] else sink
            flows.append((self.read_through_views(inputs | {endless}), output))
        statements.append(inserts[0] if insert_count == 1 else f"EXECUTE STATEMENT SET BEGIN {'; '.join(inserts)}; END")
        return statements, flows


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 8))])
def test_lineage_has_the_edges_of_a_generated_catalog(host, seed):
    generator = Generator(seed)
    generator.add_materialized_table("stored")
    for number in range(len(SHAPES)):
        generator.add_view(f"view{number}")
    execute(host, *generator.statements)

    for relation, inputs in generator.inputs.items():
        lineage = lineage_of(host, *relation)
        readers = {reader for reader, named in generator.inputs.items() if relation in named}
        assert {tuple(one) for one in lineage["inputs"]} == inputs, lineage
        assert {tuple(one) for one in lineage["readers"]} == readers, relation
        assert lineage["input_error"] is None

    for insert_count in 1, 3:
        name = f"job {seed} {insert_count}"
        statements, flows = generator.job(name, insert_count)
        execute(host, *statements)
        job = until("the job's lineage", lambda name=name: job_named(host, name))
        assert flows_of(job) == flows, statements
        cancel(host, job)
    execute(host, f"DROP MATERIALIZED TABLE {next(database for database, name in generator.inputs if name == 'stored')}.stored")


def test_lineage_names_files_dead_letters_and_broken_inputs_but_no_secret(host, tmp_path):
    (tmp_path / "in.csv").write_text("n\n1\n")
    database = "'connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1:1/shop?password=hunter2', 'table-name' = 't'"
    execute(
        host,
        f"CREATE TABLE locked (n INT) WITH ({database}, 'username' = 'u', 'password' = 'hunter2')",
        f"CREATE VIEW of_file AS SELECT n FROM '{tmp_path}/in.csv'",
        "CREATE VIEW of_view AS SELECT n FROM of_file WHERE 'connector' = 'kafka'",
        f"CREATE TABLE gone (n INT) {ENDLESS}",
        "CREATE VIEW orphan AS SELECT n FROM gone",
        f"CREATE TABLE rejects (error_message STRING) {HOLE}",
        f"CREATE TABLE hole (n INT) {HOLE}",
        "SET 'pipeline.name' = 'odd'",
        "SET 'table.exec.dead-letter-table' = 'rejects'",
        "INSERT INTO hole SELECT n FROM gone UNION ALL SELECT CAST(n AS INT) FROM of_file",
    )
    job = until("the job's lineage", lambda: job_named(host, "odd"))
    inputs = {("default_database", "gone"), ("default_database", "of_file"), (None, f"{tmp_path}/in.csv")}
    assert flows_of(job) == [(inputs, ("default_database", "hole")), (set(), ("default_database", "rejects"))]
    assert [lineage_of(host, "default_database", view)["external_inputs"] for view in ("of_file", "of_view")] == [[f"{tmp_path}/in.csv"], []]

    execute(host, "DROP TABLE gone")
    assert "gone" in lineage_of(host, "default_database", "orphan")["input_error"]
    overview = rest(host, f"{LINEAGE}/overview")
    kinds = {one["name"]: (one["kind"], one["connector"]) for one in overview["objects"]}
    assert (kinds["locked"], kinds["of_view"]) == (("table", "jdbc"), ("view", None))
    assert "hunter2" not in json.dumps([overview, lineage_of(host, "default_database", "locked")])
    for path in f"{LINEAGE}/overview", f"{LINEAGE}?database=default_database&name=locked":
        with pytest.raises(urllib.error.HTTPError, match="403"):
            rest(host, path, user="see")
    cancel(host, job)


@pytest.mark.nightly
def test_lineage_of_a_job_follows_its_upgrade_and_outlasts_a_failover(host, tmp_path):
    tables = [f"CREATE TEMPORARY TABLE {name} (n INT) {ENDLESS}" for name in ("early", "late")]
    tables += [f"CREATE TEMPORARY TABLE {name} (n INT) {HOLE}" for name in ("one", "two")]
    settings = ["SET 'pipeline.name' = 'moving'", "SET 'execution.checkpointing.interval' = '500 ms'"]
    execute(host, *settings, *tables, "INSERT INTO one SELECT n FROM early")
    job = until("the job's lineage", lambda: job_named(host, "moving"))
    until("a checkpoint", lambda: job_named(host, "moving")["checkpoint_age_ms"] is not None)

    both = "EXECUTE STATEMENT SET BEGIN INSERT INTO one SELECT n FROM early; INSERT INTO two SELECT n FROM late; END"
    done = host.command("jm0", "operate", "upgrade", job["jobid"], "--savepoint-dir", str(tmp_path), "-e", ";\n".join([*settings, *tables, both]))
    assert done.returncode == 0, done.stderr
    expected = [({(None, "early")}, (None, "one")), ({(None, "late")}, (None, "two"))]
    assert flows_of(job_named(host, "moving")) == expected

    def has_lineage():
        try:
            return flows_of(job_named(host, "moving") or {"flows": []}) == expected
        except urllib.error.HTTPError:
            return False

    host.kill("jm0")
    until("the new leader has the lineage", has_lineage, 120)
    host.start("jm0")
    until("jm0 responds", lambda: host.answers("jm0"))
