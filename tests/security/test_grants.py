"""A user with the role `read` reads what its grants cover, and learns nothing else.

PostgreSQL is the oracle for how grants follow DDL. `test_authorization.py` tries every route and kind of statement.
"""

import random
import subprocess

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster, numbers
from harness.clusters.secured_cluster import PASSWORD
from harness.peers.postgres_drivers import connect, outcome

psycopg = pytest.importorskip("psycopg")

DENIED = "42501"


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", job_managers=1, task_managers=1, slots=8)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


def connect_as(cluster, user):
    return connect(cluster.url("jm0", user=user))


@pytest.fixture
def owner(cluster):
    with connect_as(cluster, "operate") as connection:
        yield connection
        connection.execute("DROP SCHEMA IF EXISTS public, one, two CASCADE")


@pytest.fixture
def app(cluster):
    with connect_as(cluster, "read") as connection:
        yield connection


def error_of(connection, statement):
    with pytest.raises(psycopg.Error) as raised:
        connection.execute(statement).fetchall()
    return raised.value.sqlstate, str(raised.value)


def random_statement(draw):
    schema, other_schema = draw.choice(["one", "two"]), draw.choice(["one", "two"])
    table, view = f"{schema}.{draw.choice('ab')}", f"{schema}.{draw.choice('vw')}"
    relation = draw.choice([table, view])
    return draw.choice([
        # Unlike PostgreSQL, a cluster accepts the repeated definition of an existing table.
        f"CREATE TABLE IF NOT EXISTS {table} (n int)",
        f"CREATE OR REPLACE VIEW {view} AS SELECT n FROM {other_schema}.{draw.choice('ab')}",
        f"CREATE OR REPLACE VIEW {view} AS SELECT 1 AS n",
        f"DROP TABLE {table} CASCADE",
        f"DROP VIEW {view}",
        f"ALTER TABLE {table} RENAME TO {draw.choice('ab')}",
        f"ALTER VIEW {view} RENAME TO {draw.choice('vw')}",
        f"ALTER TABLE {table} SET SCHEMA {other_schema}",
        f"COMMENT ON SCHEMA {schema} IS 'changed'",
        f"GRANT SELECT ON {relation} TO read",
        f"GRANT SELECT ON TABLE {table.upper()}, {view} TO READ, other",
        f"GRANT SELECT ON {relation} TO other",
        f"GRANT SELECT ON ALL TABLES IN SCHEMA {schema} TO read",
        f"REVOKE SELECT ON {relation} FROM read",
        f"REVOKE ALL ON ALL TABLES IN SCHEMA {schema} FROM {draw.choice(['read', 'other'])}",
    ])


def run_transaction(connection, statements, ending):
    """Returns whether all statements have succeeded."""
    try:
        connection.execute("BEGIN")
        for statement in statements:
            connection.execute(statement)
        connection.execute(ending)
    except psycopg.Error:
        connection.execute("ROLLBACK")
        return False
    return True


def test_grants_follow_random_ddl_as_in_postgres(owner, app, postgres, parameters):
    settings = parameters(transactions=(40, 2_000))
    draw = random.Random(settings.seed)
    url = f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres"
    relations = [f"{schema}.{name}" for schema in ("one", "two") for name in "abvw"]
    listed = "SELECT table_schema || '.' || table_name FROM information_schema.tables WHERE table_schema IN ('one', 'two') ORDER BY 1"
    readable_sets = set()
    with connect(url, prepare_threshold=None) as oracle, connect(url, prepare_threshold=None) as oracle_app:
        oracle.execute("CREATE ROLE read; CREATE ROLE other")
        oracle_app.execute("SET ROLE read")
        for connection in (owner, oracle):
            connection.execute("CREATE SCHEMA one; CREATE SCHEMA two; GRANT USAGE ON SCHEMA one, two TO read")
            connection.execute("CREATE TABLE one.a (n int); CREATE TABLE two.b (n int); CREATE VIEW one.v AS SELECT n FROM two.b")

        for _ in range(settings.transactions):
            statements = [random_statement(draw) for _ in range(draw.choice([1, 1, 1, 2, 3]))]
            ending = draw.choice(["COMMIT", "COMMIT", "COMMIT", "ROLLBACK"])
            print(statements, ending)
            assert run_transaction(owner, statements, ending) == run_transaction(oracle, statements, ending)
            assert outcome(owner, listed) == outcome(oracle, listed)

            readable = [name for name in relations if outcome(oracle_app, f"SELECT n FROM {name} WHERE n = 0") == []]
            assert outcome(app, listed) == [(name,) for name in readable]
            for name in relations:
                found = outcome(app, f"SELECT n FROM {name} WHERE n = 0", prepare=True)
                assert found == ([] if name in readable else DENIED), name
            readable_sets.add(tuple(readable))
    assert len(readable_sets) > 1


def test_grant_on_a_schema_covers_later_relations_but_no_connector(owner, app):
    owner.execute("CREATE SCHEMA one; GRANT SELECT ON SCHEMA one TO read")
    owner.execute(f"{numbers('one.source', 3)}; CREATE VIEW one.of_source AS SELECT n FROM one.source")
    owner.execute("CREATE TABLE one.later (n int PRIMARY KEY); INSERT INTO one.later VALUES (1)")
    assert outcome(app, "SELECT n FROM one.later") == [(1,)]
    for query in ["one.source", "one.of_source", "`one`.later /*+ OPTIONS('connector' = 'datagen') */ LIMIT 1"]:
        assert outcome(app, f"SELECT n FROM {query}") == DENIED, query
    for call in ["CONFIG('rules', 'limit')", "CONFIG_REVISION('rules')"]:
        for rest in ["", "FROM `one`.later", "FROM one.later WHERE n = 1"]:
            assert outcome(app, f"SELECT {call} {rest}") == DENIED, (call, rest)

    assert outcome(owner, "GRANT SELECT ON one.source TO read") == "42809"
    assert outcome(owner, "REVOKE SELECT ON one.later FROM read") == "55000"
    assert outcome(owner, "SHOW GRANTS") == [("read", "one", "*")]
    owner.execute("GRANT SELECT ON one.later TO read; REVOKE SELECT ON SCHEMA one FROM read")
    assert outcome(app, "SELECT n FROM one.later") == DENIED


def test_too_many_grants_are_rejected_and_change_nothing(owner, app):
    def users(count):
        return ", ".join(f"application_{number}" for number in range(count))

    owner.execute("CREATE VIEW v AS SELECT 1 AS n")
    owner.execute(f"GRANT SELECT ON v TO read, {users(5_000)}")
    with pytest.raises(psycopg.Error, match="bytes"):
        owner.execute(f"GRANT SELECT ON SCHEMA public TO {users(9_000)}")
    assert len(outcome(owner, "SHOW GRANTS")) == 5_001
    assert outcome(app, "SELECT n FROM v") == [(1,)]


def test_catalog_names_only_granted_relations(cluster, owner, app):
    owner.execute("""CREATE SCHEMA two; CREATE TABLE two.hidden (n int);
                     CREATE TABLE hidden (id int PRIMARY KEY, hidden_column int);
                     CREATE TABLE child (id int, CONSTRAINT parent FOREIGN KEY (id) REFERENCES hidden);
                     CREATE VIEW shown AS SELECT id FROM hidden WHERE hidden_column > 0; GRANT SELECT ON child, shown TO read""")
    catalogs = outcome(app, "SELECT table_schema, table_name FROM information_schema.tables WHERE table_schema <> 'public'")
    catalogs = {*catalogs, *(("pg_catalog", name) for name in ("pg_class", "pg_namespace", "pg_attribute", "pg_views", "pg_rewrite", "pg_constraint"))}
    for schema, name in catalogs:
        rows = outcome(app, f"SELECT * FROM {schema}.{name}")
        assert isinstance(rows, list), name
        assert not any(word in str(rows) for word in ("hidden", "'two'", "'operate'")), (name, rows)

    assert outcome(app, "SELECT usename FROM pg_stat_activity") == [("read",)]
    assert outcome(app, "SELECT pg_table_size('hidden')") == "42P01"
    assert error_of(app, "SELECT * FROM hidden")[1].replace("hidden", "absent") == error_of(app, "SELECT * FROM absent")[1]
    printed = cluster.psql("-c", r"\d", "-c", r"\d+ shown", "-c", r"\d child", url=cluster.url("jm0", user="read"))
    assert "shown" in printed and "child" in printed and "hidden" not in printed and "ERROR" not in printed, printed


# Each view has only the row 1. The other rows make each of the expressions below fail.
VIEWS = [
    "SELECT id, word, amount FROM secrets WHERE tenant = 'app'",
    "SELECT id, word, amount FROM secrets JOIN allowed USING (id)",
    "SELECT id, word, amount FROM secrets WHERE id IN (SELECT id FROM allowed)",
    "SELECT id, word, amount FROM secrets GROUP BY id, word, amount HAVING min(tenant) = 'app'",
    "SELECT id, word, amount FROM secrets EXCEPT SELECT id, word, amount FROM secrets WHERE id > 1",
]
EXPRESSIONS = ["CAST(word AS int)", "amount * 1000000000"]
QUERIES = [
    "SELECT id FROM {view} WHERE {expression} > 0",
    "SELECT id FROM (SELECT id, {expression} AS x FROM {view}) q WHERE x > 0",
    "SELECT id FROM {view} WHERE id > 0 ORDER BY {expression}",
    "SELECT min(id) FROM {view} GROUP BY {expression} HAVING {expression} > 0",
    "SELECT id FROM {view} JOIN (VALUES (1), (2)) AS other(x) ON {expression} >= x AND x = 1",
    "SELECT x FROM (VALUES (1)) AS other(x) WHERE EXISTS (SELECT FROM {view} WHERE {expression} >= x)",
]


def test_expressions_never_see_the_rows_that_a_view_hides(owner, app):
    owner.execute("""CREATE TABLE secrets (id int PRIMARY KEY, tenant text, word text, amount int); CREATE TABLE allowed (id int);
                     INSERT INTO secrets VALUES (1, 'app', '1', 1), (2, 'other', 'secret', 1000), (3, NULL, 'secret', 1000);
                     INSERT INTO allowed VALUES (1)""")
    for number, definition in enumerate(VIEWS):
        view = f"view_{number}"
        owner.execute(f"CREATE VIEW {view} AS {definition}; GRANT SELECT ON {view} TO read")
        assert [outcome(app, f"SELECT id FROM {view} WHERE id = %s", key) for key in (1, 2)] == [[(1,)], []]
        for query in QUERIES:
            for expression in EXPRESSIONS:
                text = query.format(view=view, expression=expression)
                assert outcome(app, text) == [(1,)], (definition, text)

        app.execute(f"DECLARE c CURSOR WITH HOLD FOR SUBSCRIBE (SELECT id FROM {view} WHERE CAST(word AS int) > 0)")
        assert outcome(app, "FETCH 1 c")[0][1:] == (1, 1), definition
        app.execute("CLOSE c")

    # Without a barrier, the optimizer evaluates such a condition before the view's join.
    assert "secret" in error_of(owner, QUERIES[0].format(view="view_1", expression=EXPRESSIONS[0]))[1]


def test_revoke_ends_cached_reads_and_subscriptions(owner, app):
    owner.execute("CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int); INSERT INTO a VALUES (1); GRANT SELECT ON a, b TO read")
    assert [outcome(app, "SELECT id FROM a WHERE id = %s", 1, prepare=True) for _ in range(2)] == [[(1,)]] * 2
    app.execute("DECLARE c CURSOR WITH HOLD FOR SUBSCRIBE a")
    assert outcome(app, "FETCH 1 c")[0][1:] == (1, 1)

    owner.execute("REVOKE SELECT ON b FROM read; INSERT INTO a VALUES (2)")
    assert outcome(app, "FETCH 1 c")[0][1:] == (1, 2)
    owner.execute("REVOKE SELECT ON a FROM read; INSERT INTO a VALUES (3)")
    assert outcome(app, "FETCH 1 c") == DENIED
    assert outcome(app, "SELECT id FROM a WHERE id = %s", 1, prepare=True) == DENIED


def test_demotion_ends_cached_reads_and_subscriptions(cluster, owner):
    def set_role(role):
        subprocess.run([cluster.binary, "user", "add", "ann", "--role", role, "--file", cluster.users],
                       input=PASSWORD + "\n", text=True, check=True, capture_output=True, timeout=60)

    owner.execute("CREATE TABLE a (id int PRIMARY KEY); INSERT INTO a VALUES (1)")
    set_role("see")
    until("ann exists", lambda: cluster.send("jm0", "GET", "/overview", "ann")[0] == 200)
    with connect_as(cluster, "ann") as ann:
        assert outcome(ann, "SELECT id FROM a WHERE id = %s", 1, prepare=True) == [(1,)]
        ann.execute("DECLARE c CURSOR WITH HOLD FOR SUBSCRIBE a")
        assert outcome(ann, "FETCH 1 c")[0][1:] == (1, 1)
        set_role("read")
        until("ann is demoted", lambda: outcome(ann, "SELECT id FROM a WHERE id = %s", 1, prepare=True) == DENIED)
        assert outcome(ann, "FETCH 1 c") == DENIED


def test_failure_of_a_job_is_not_disclosed(cluster, owner, app):
    owner.execute("CREATE TABLE words (id int PRIMARY KEY, word text); INSERT INTO words VALUES (1, '1')")
    owner.execute("SET 'restart-strategy.type' = 'none'")
    owner.execute("CREATE MATERIALIZED VIEW parsed AS SELECT id, CAST(word AS int) AS n FROM words; GRANT SELECT ON parsed TO read")
    until("the table has its row", lambda: outcome(app, "SELECT n FROM parsed") == [(1,)])

    def messages(connection):
        notices = []

        def handler(notice):
            notices.append(notice.message_primary)

        connection.add_notice_handler(handler)
        for query in ("SELECT n FROM parsed", "SELECT n FROM parsed WHERE id = 1"):
            try:
                connection.execute(query)
            except psycopg.Error as error:
                notices.append(str(error))
        connection.remove_notice_handler(handler)
        return " ".join(notices)

    owner.execute("INSERT INTO words VALUES (2, 'secret')")
    seen = []
    until("the table is stale", lambda: seen.append(messages(app)) or "stale" in seen[-1])
    assert "secret" in messages(owner) and "secret" not in str(seen), seen


def test_apply_and_scripts_retain_grants_until_a_drop(cluster, owner, app, tmp_path):
    def command(*arguments):
        done = cluster.command("jm0", "operate", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def apply(views):
        (tmp_path / "views.sql").write_text(f"CREATE DATABASE one; {views}")
        command("apply", str(tmp_path), "--prune")

    (tmp_path / "project.yaml").write_text("name: shop")
    apply("CREATE VIEW one.v AS SELECT 1 AS n; CREATE VIEW w AS SELECT 1 AS n;")
    command("sql", "-e", "GRANT SELECT ON one.v, w TO `read`")
    apply("CREATE VIEW one.v AS SELECT 2 AS n; CREATE VIEW w AS SELECT 2 AS n;")
    assert outcome(app, "SELECT * FROM one.v, w") == [(2, 2)]
    apply("")
    assert outcome(owner, "SHOW GRANTS") == []

    command("sql", "-e", "CREATE VIEW v AS SELECT 1 AS n; GRANT SELECT ON v TO `read`")
    assert outcome(app, "SELECT n FROM v") == [(1,)]
    command("sql", "-e", "DROP VIEW v; CREATE VIEW v AS SELECT 1 AS n")
    assert outcome(app, "SELECT n FROM v") == DENIED
