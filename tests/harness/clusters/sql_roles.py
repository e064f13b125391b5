"""The role that each kind of SQL statement requires, and checks of it on the PostgreSQL port and the SQL Gateway.

The kinds are read from the source, so a new kind of statement fails the test until it has a sample here.
"""

import base64
import glob
import http.client
import json
import re
import subprocess

from harness.checks import expect, expect_that, until
from harness.clusters.postgres_cluster import has, numbers
from harness.clusters.secured_cluster import PASSWORD
from harness.paths import ROOT
from harness.peers.postgres_drivers import connect, outcome

DENIED = "42501"
NO_JOB = "0123456789abcdef0123456789abcdef"
SINK = "WITH ('connector' = 'blackhole')"
SETUP = [
    numbers("source", 3),
    "CREATE MATERIALIZED TABLE kept (PRIMARY KEY (n) NOT ENFORCED) AS SELECT n FROM source",
    "CREATE TABLE plain (n INT)",
    "CREATE VIEW of_kept AS SELECT n FROM kept",
    "CREATE VIEW of_source AS SELECT n FROM source",
]
# By enum and variant: statements that `see` may run, and statements that need `operate`. Most of the latter name objects
# that do not exist: for `operate` they fail in another way, and change nothing.
SAMPLES = {
    "Statement": {
        "Query": (["SELECT count(*) FROM kept", "SELECT * FROM of_kept"],
                  ["SELECT * FROM source", "SELECT * FROM of_source", "SELECT n FROM kept WHERE n IN (SELECT n FROM source)"]),
        "Insert": ([], ["INSERT INTO nowhere VALUES (1)"]),
        "StatementSet": ([], ["EXECUTE STATEMENT SET BEGIN INSERT INTO nowhere VALUES (1); END"]),
        "BeginStatementSet": ([], ["BEGIN STATEMENT SET"]),
        # Outside a statement set, PostgreSQL's END is COMMIT.
        "EndStatementSet": ([], []),
        "Execute": ([], ["EXECUTE INSERT INTO nowhere VALUES (1)"]),
        "Explain": (["EXPLAIN SELECT * FROM kept"], ["EXPLAIN SELECT * FROM source", f"EXPLAIN CREATE TABLE t {SINK} AS SELECT 1 AS n"]),
        "CreateTable": ([], [f"CREATE TEMPORARY TABLE t (n INT) {SINK}", f"CREATE TABLE t {SINK} AS SELECT * FROM nowhere"]),
        "CreateView": ([], ["CREATE TEMPORARY VIEW v AS SELECT 1 AS n"]),
        "CreateMaterializedTable": ([], ["CREATE MATERIALIZED TABLE m AS SELECT * FROM nowhere"]),
        "CreateCatalog": ([], ["CREATE CATALOG c WITH ('type' = 'generic_in_memory')"]),
        "CreateConnection": ([], ["CREATE CONNECTION c WITH ('type' = 'none')", "CREATE TEMPORARY CONNECTION c WITH ('type' = 'none')"]),
        "AlterConnection": ([], ["ALTER CONNECTION nowhere SET ('a' = 'b')"]),
        "CreateDatabase": ([], ["CREATE DATABASE default_database"]),
        "CreateFunction": ([], ["CREATE TEMPORARY FUNCTION f AS 'nowhere.f' LANGUAGE PYTHON"]),
        "CreateModel": ([], ["CREATE MODEL m INPUT (a STRING) OUTPUT (b STRING) WITH ('provider' = 'none')"]),
        "Drop": ([], ["DROP TABLE nowhere", "DROP MATERIALIZED TABLE nowhere", "DROP DATABASE nowhere", "DROP CONNECTION nowhere"]),
        "AlterTable": ([], ["ALTER TABLE nowhere RENAME TO elsewhere"]),
        "AlterView": ([], ["ALTER VIEW nowhere RENAME TO elsewhere"]),
        "AlterDatabase": ([], ["ALTER DATABASE nowhere SET ('a' = 'b')"]),
        "AlterCatalog": ([], ["ALTER CATALOG nowhere SET ('a' = 'b')"]),
        "AlterFunction": ([], ["ALTER FUNCTION nowhere AS 'nowhere.f' LANGUAGE PYTHON"]),
        "AlterMaterializedTable": ([], ["ALTER MATERIALIZED TABLE nowhere SUSPEND"]),
        "Set": ([], ["SET", "SET 'pipeline.name' = 'x'"]),
        "Reset": ([], ["RESET 'pipeline.name'"]),
        "UseCatalog": ([], ["USE CATALOG default_catalog"]),
        "Use": (["USE default_database"], []),
        "UseModules": ([], ["USE MODULES core"]),
        "Show": ([], []),
        "Describe": (["DESCRIBE source"], ["DESCRIBE 'nowhere.csv'", "DESCRIBE CONNECTION nowhere"]),
        "AddJar": ([], ["ADD JAR 'nowhere.jar'"]),
        "RemoveJar": ([], ["REMOVE JAR 'nowhere.jar'"]),
        "LoadModule": ([], ["LOAD MODULE nowhere"]),
        "UnloadModule": ([], ["UNLOAD MODULE nowhere"]),
        "Analyze": ([], ["ANALYZE TABLE nowhere COMPUTE STATISTICS"]),
        # The port rejects the TRUNCATE of a table that is not plain for every role.
        "Truncate": (["TRUNCATE TABLE nowhere"], ["TRUNCATE TABLE plain"]),
        "Delete": ([], ["DELETE FROM nowhere"]),
        "Update": ([], ["UPDATE nowhere SET n = 1"]),
        "Call": ([], ["CALL nowhere()"]),
        "Flush": ([], ["FLUSH"]),
        "PostgresDdl": ([], ["DROP INDEX nowhere", "CALL POSTGRES 'DROP TABLE nowhere'", "GRANT SELECT ON nowhere TO ann",
                             "REVOKE SELECT ON nowhere FROM ann"]),
        "CompilePlan": ([], ["COMPILE PLAN 'nowhere.json' FOR INSERT INTO nowhere VALUES (1)"]),
        "ExecutePlan": ([], ["EXECUTE PLAN 'nowhere.json'"]),
        "StopJob": ([], [f"STOP JOB '{NO_JOB}'"]),
    },
    "ShowKind": {
        **{kind: ([f"SHOW {words}"], []) for kind, words in {
            "Catalogs": "CATALOGS", "CurrentCatalog": "CURRENT CATALOG", "Databases": "DATABASES", "CurrentDatabase": "CURRENT DATABASE",
            "Tables": "TABLES", "MaterializedTables": "MATERIALIZED TABLES", "Views": "VIEWS", "Functions": "FUNCTIONS LIKE 'abs'",
            "Jobs": "JOBS", "Columns": "COLUMNS FROM source"}.items()},
        **{kind: ([], [f"SHOW {words}"]) for kind, words in {
            "UserFunctions": "USER FUNCTIONS", "Procedures": "PROCEDURES", "Models": "MODELS", "Modules": "MODULES", "Jars": "JARS",
            "FullModules": "FULL MODULES", "Partitions": "PARTITIONS source", "CreateTable": "CREATE TABLE source",
            "CreateView": "CREATE VIEW of_kept", "CreateCatalog": "CREATE CATALOG nowhere",
            "Grants": "GRANTS", "Connections": "CONNECTIONS", "CreateConnection": "CREATE CONNECTION nowhere",
            "CreateMaterializedTable": "CREATE MATERIALIZED TABLE kept", "CreateModel": "CREATE MODEL nowhere"}.items()},
    },
    # What only the PostgreSQL port has.
    "Action": {
        "Empty": ([";"], []),
        "Command": (["BEGIN; SET application_name = 'x'; SHOW TimeZone; COMMIT"], []),
        "Declare": (["DECLARE c CURSOR WITH HOLD FOR SELECT * FROM kept; CLOSE c"], ["DECLARE c CURSOR WITH HOLD FOR SELECT * FROM source"]),
        "Copy": (["COPY kept TO STDOUT"], ["COPY source TO STDOUT", "COPY (SUBSCRIBE source) TO STDOUT"]),
        "CopyFrom": ([], ["COPY nowhere FROM STDIN"]),
        "Write": ([], ["INSERT INTO plain VALUES (1)", "WITH w AS (SELECT 1) DELETE FROM plain"]),
        "Subscribe": (["DECLARE c CURSOR WITH HOLD FOR SUBSCRIBE kept; CLOSE c"], ["SUBSCRIBE source", "SUBSCRIBE (SELECT * FROM of_source)"]),
        "Explain": (["EXPLAIN (FORMAT JSON) SELECT * FROM kept"], ["EXPLAIN (FORMAT JSON) SELECT * FROM source"]),
        "Read": (["SELECT n FROM kept WHERE n = 1"], ["SELECT n FROM source WHERE n = 1"]),
        "Catalog": (["SELECT relname FROM pg_class"], []),
        "Query": (["SELECT * FROM `kept`"], ["SELECT * FROM `source`", "SELECT * FROM `kept`, 'nowhere.csv'"]),
        "Flink": ([], ['INSERT INTO "nowhere" SELECT 1::int']),
    },
}
READS_OF_KEPT = [
    "SELECT count(*) FROM kept", "SELECT n FROM kept WHERE n = 1", "SELECT * FROM `kept`", "COPY kept TO STDOUT",
    "DECLARE c CURSOR WITH HOLD FOR SELECT * FROM kept; CLOSE c", "DECLARE c CURSOR WITH HOLD FOR SUBSCRIBE kept; CLOSE c",
]
SOURCES = {"Statement": "sql-parser/src/parser/ast.rs", "ShowKind": "sql-parser/src/parser/ast.rs", "Action": "postgres/src/statement.rs"}


def variants(enum):
    with open(f"{ROOT}/crates/{SOURCES[enum]}") as file:
        return set(re.findall(r"^    ([A-Z]\w+)", re.search(rf"enum {enum} \{{(.*?)^\}}", file.read(), re.DOTALL | re.MULTILINE)[1], re.MULTILINE))


def samples(*enums):
    """Each statement with the lowest role that may run it on the PostgreSQL port."""
    return [(statement, role) for enum in enums for both in SAMPLES[enum].values()
            for role, statements in zip(("see", "operate"), both, strict=True) for statement in statements]


class SqlRoles:
    """The checks, against the standby `jm1` of a `PostgresCluster` that also has the users `ann` and `bob`."""

    def __init__(self, cluster):
        self.cluster = cluster
        with self.connect("operate") as connection:
            for statement in SETUP:
                connection.execute(statement)
            until("the table has its rows", lambda: outcome(connection, "SELECT count(*) FROM kept") == [(3,)])

    def connect(self, user):
        return connect(self.cluster.url(user=user))

    def set_role(self, user, role):
        subprocess.run([self.cluster.binary, "user", "add", user, "--role", role, "--file", self.cluster.users],
                       input=PASSWORD + "\n", text=True, check=True, capture_output=True, timeout=60)

    def request(self, user, method, path, body=None):
        """The status and the JSON of the response."""
        connection = http.client.HTTPConnection("127.0.0.1", self.cluster.rest["jm1"], timeout=60)
        login = base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
        try:
            connection.request(method, path, body and json.dumps(body), {"authorization": f"Basic {login}"})
            response = connection.getresponse()
            return response.status, json.load(response)
        finally:
            connection.close()

    def audit_lines(self, ending):
        lines = []
        for path in glob.glob(f"{self.cluster.directory}/logs/files/*{ending}"):
            with open(path) as file:
                lines += [json.loads(line) for line in file]
        return sorted(lines, key=lambda line: line["time_ms"])

    @staticmethod
    def sqlstate(connection, statement):
        """Runs a statement in the simple protocol, where any statement works. Returns its SQLSTATE, or None."""
        from psycopg import pq
        result = connection.pgconn.exec_(statement.encode())
        if result.status == pq.ExecStatus.COPY_OUT:
            while connection.pgconn.get_copy_data(0)[0] >= 0:
                pass
            result = connection.pgconn.get_result()
            connection.pgconn.get_result()
        code = result.error_field(pq.DiagnosticField.SQLSTATE)
        return code and code.decode()

    def check_port(self):
        for enum, kinds in SAMPLES.items():
            expect(f"the variants of {enum} without a sample", variants(enum) - set(kinds), set())
        before, everything = len(self.audit_lines(".audit.refused.jsonl")), samples(*SAMPLES)
        for user in ("see", "operate"):
            with self.connect(user) as connection:
                for statement, role in everything:
                    code = self.sqlstate(connection, statement)
                    expect(f"{statement} as {user} ({code}) is denied", code == DENIED, user == "see" and role == "operate")
                    expect_that(f"{statement} as {user} is a syntax error", code != "42601")
                    if statement == "BEGIN STATEMENT SET":
                        self.sqlstate(connection, "END")
        denials = self.audit_lines(".audit.refused.jsonl")[before:]
        expect("audited denials", [(line["user"], line["status"]) for line in denials], [("see", 403) for _, role in everything if role == "operate"])
        expect("the objects of denials", [line["path"] for line in denials], has("table source", "DROP TABLE nowhere"))

    def check_port_with_one_grant(self):
        """The role `read` runs only those statements of `see` that query its table, or no table."""
        with self.connect("operate") as connection:
            connection.execute("GRANT SELECT ON kept TO read")
        allowed = {*SAMPLES["Action"]["Empty"][0], *SAMPLES["Action"]["Command"][0], *SAMPLES["Action"]["Catalog"][0], *READS_OF_KEPT}
        with self.connect("read") as connection:
            for statement, _ in samples(*SAMPLES):
                expect(f"{statement} as read", self.sqlstate(connection, statement), None if statement in allowed else DENIED)

    def open_session(self, user):
        return "/v4/sessions/" + self.request(user, "POST", "/v4/sessions", {"properties": {}})[1]["sessionHandle"]

    def execute(self, user, session, statement):
        return f"{session}/operations/" + self.request(user, "POST", f"{session}/statements", {"statement": statement})[1]["operationHandle"]

    def check_gateway(self):
        """No statement runs in a session of another user, or in one's own after a demotion."""
        self.set_role("ann", "operate")
        until("ann is promoted", lambda: self.request("ann", "POST", "/v4/sessions", {"properties": {}})[0] == 200)
        session = self.open_session("ann")
        self.set_role("ann", "see")
        until("ann is demoted", lambda: self.request("ann", "GET", session)[0] == 403)
        for statement, _ in samples("Statement", "ShowKind"):
            for path in ("statements", "configure-session"):
                statuses = [self.request(user, "POST", f"{session}/{path}", {"statement": statement})[0] for user in ("ann", "administer")]
                expect(f"{statement} at {path}", statuses, [403, 404])

    def check_result_owners(self):
        """The rows of a query belong to its submitter, whether it came through the Gateway or as a job."""
        session = self.open_session("operate")
        operation = self.execute("operate", session, "SELECT * FROM (VALUES ('private')) AS v(x)")
        for method, path in [("GET", "status"), ("GET", "result/0"), ("POST", "cancel"), ("DELETE", "close")]:
            expect(f"{path} of another user's operation", self.request("administer", method, f"{operation}/{path}")[0], 404)
        spec = self.request("operate", "POST", "/v1/streamkeeper/sql", {"script": "SELECT 'private'"})[1]["steps"][0]["spec"]
        spec["details"]["owner"] = "administer"
        submitted = self.request("operate", "POST", "/v1/streamkeeper/jobs", {"spec": spec})[1]["jobid"]
        jobs = [line["objects"][0].split()[2] for line in self.audit_lines(".audit.jsonl") if "query: " in str(line.get("objects"))]
        expect("the audited jobs of both queries", (len(jobs), jobs[-1:]), (2, [submitted]))
        for job in jobs:
            for start in (0, 1, 2):
                status = self.request("administer", "GET", f"/v1/streamkeeper/jobs/{job}/results?from={start}")[0]
                expect("another user fetches the rows", status, 403)
        expect("the audited denial", self.audit_lines(".audit.refused.jsonl")[-1]["path"], has(f"{submitted}/results"))
        results = f"/v1/streamkeeper/jobs/{submitted}/results?from=0&form=text"
        expect("the submitter's rows", until("rows", lambda: self.request("operate", "GET", results)[1].get("rows")), [["+I", "private"]])
        page, rows = f"{operation}/result/0", []
        while page:
            response = self.request("operate", "GET", page)[1]
            page, rows = response.get("nextResultUri"), rows + response["results"]["data"]
        expect("the session's rows", [row["fields"] for row in rows], [["private"]])

    def check_demotion(self):
        """A demoted user keeps nothing that needed the higher role, and a removed user's subscription ends."""
        self.set_role("bob", "operate")
        with self.connect("bob") as connection:
            until("bob is promoted", lambda: outcome(connection, "SELECT count(*) FROM source") == [(3,)])
            for statement in [
                "SET TIME ZONE 'Asia/Tokyo'", "CREATE CATALOG mine WITH ('type' = 'generic_in_memory')", "CREATE TEMPORARY VIEW own AS SELECT 1 AS n",
                ("CREATE MODEL m INPUT (a STRING) OUTPUT (b STRING) WITH ('provider' = 'openai', 'api-key' = 'k', 'model' = 'x', "
                f"'endpoint' = 'http://127.0.0.1:{self.cluster.rest['jm0']}/v1/chat/completions')"),
                "DECLARE open CURSOR WITH HOLD FOR SELECT * FROM source",
            ]:
                connection.execute(statement)
            prepared = "SELECT n FROM source WHERE n = %s"
            expect("a prepared statement", outcome(connection, prepared, 1, prepare=True), [(1,)])
            self.set_role("bob", "see")
            until("bob is demoted", lambda: outcome(connection, "SHOW MODELS") == DENIED)
            expect("the prepared statement", outcome(connection, prepared, 1, prepare=True), DENIED)
            expect("the open cursor", outcome(connection, "FETCH 1 open"), DENIED)
            expect("the temporary view", outcome(connection, "SELECT * FROM own"), "42P01")
            expect("the model", lambda: connection.execute("DESCRIBE MODEL m"), has("does not exist"))
            expect("the catalogs", outcome(connection, "SHOW CATALOGS"), [("default_catalog",)])
            expect("the time zone", outcome(connection, "SELECT to_timestamp(0)::timestamp::text FROM kept LIMIT 1"), has("1970-01-01 09:00:00"))
            changes = connection.cursor().stream("SUBSCRIBE kept")
            next(changes)
            subprocess.run([self.cluster.binary, "user", "remove", "bob", "--file", self.cluster.users], check=True, capture_output=True, timeout=60)
            expect("the subscription of a removed user", lambda: list(changes), has('role "bob" does not exist'))

    def check_audited_objects(self):
        with self.connect("operate") as connection:
            connection.execute(f"CREATE TABLE audited (n BIGINT) {SINK}; INSERT INTO audited SELECT n FROM source")
        self.execute("operate", self.open_session("operate"), "DROP TABLE audited")
        lines = [(line["path"], line["objects"]) for line in self.audit_lines(".audit.jsonl") if "objects" in line]
        expect("audited changes", lines[-3:], has("CREATE TABLE audited", "create default_database.audited", "INSERT INTO audited", "submit job",
                                                   "/statements", "drop default_database.audited"))

    def check_secret_parameters(self):
        with self.connect("operate") as connection:
            notices = []
            connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
            connection.execute("SET 'pipeline.global-job-parameters' = 'mode:fast,db.password:''hunter,two'''; SET 'java.options' = '-Dapi_key=hunter'")
            connection.execute(f"{numbers('slow', 1_000, rate=1)}; CREATE TABLE ignored (n BIGINT) {SINK}; INSERT INTO ignored SELECT n FROM slow")
        job = re.search("[0-9a-f]{32}", notices[-1])[0]
        until("the job runs", lambda: self.request("see", "GET", f"/jobs/{job}/status")[1].get("status") == "RUNNING")
        for path in (f"/jobs/{job}/config", f"/v1/streamkeeper/jobs/{job}/sql", f"/v1/streamkeeper/zookeeper?path=/jobs/{job}/spec"):
            shown = json.dumps(self.request("see", "GET", path)[1])
            expect_that(f"{path} shows a secret, or not the key: {shown}", "global-job-parameters" in shown and not re.search("hunter|two", shown))
