"""Iceberg's Glue and Nessie catalogs, against local mocks. PyIceberg reads what the jobs write."""

import http.client
import json
import urllib.parse
from types import SimpleNamespace

import pytest

from harness.jobs.local_sql import sql_error, sql_rows
from harness.jobs.runner import with_clause
from harness.servers.iceberg import Lake, serve
from harness.servers.nessie import TOKEN, Nessie
from harness.servers.s3 import BUCKET

pytest.importorskip("pyiceberg")

import pyarrow as pa
from pyiceberg.catalog.glue import GlueCatalog
from pyiceberg.table import StaticTable


def proxy(url, on_commits, cleanup):
    """Forwards requests. Each function of `on_commits` handles one commit, and receives the function that forwards it."""
    def respond(request):
        def forward():
            connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc)
            connection.request(request.command, request.path, request.body, dict(request.headers))
            response = connection.getresponse()
            return response.status, response.read()

        is_commit = request.path.endswith("/commit") or request.headers["X-Amz-Target"] == "AWSGlue.UpdateTable"
        return on_commits.pop(0)(forward, request) if is_commit and on_commits else forward()

    return serve(respond, cleanup)


def use_catalog(options):
    return f"CREATE CATALOG c {with_clause(options, type='iceberg')}; USE CATALOG c;"


@pytest.fixture
def glue(s3, cleanup, monkeypatch):
    for name, value in {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_EC2_METADATA_DISABLED": "true"}.items():
        monkeypatch.setenv(name, value)
    options = {"warehouse": f"s3://{BUCKET}/glue", "client.region": "us-east-1", "s3.endpoint": s3.endpoint, "glue.endpoint": s3.endpoint}
    theirs = GlueCatalog("c", **options)

    def conditionally(forward, request):
        """moto ignores the version of an update."""
        if json.loads(request.body)["VersionId"] != theirs.glue.get_table(DatabaseName="db", Name="t")["Table"]["VersionId"]:
            return 400, {"__type": "ConcurrentModificationException"}
        return forward()

    on_commits = []
    options |= {"catalog-impl": "org.apache.iceberg.aws.glue.GlueCatalog", "io-impl": "org.apache.iceberg.aws.s3.S3FileIO",
                "glue.endpoint": proxy(s3.endpoint, on_commits, cleanup)}
    return SimpleNamespace(options=options, on_commits=on_commits, theirs=theirs, load=lambda: theirs.load_table("db.t"), commit=conditionally,
                           busy=(400, {"__type": "ThrottlingException"}))


@pytest.fixture
def nessie(directory, cleanup):
    server = Nessie(cleanup)
    on_commits = []
    options = {"catalog-impl": "org.apache.iceberg.nessie.NessieCatalog", "uri": proxy(server.url, on_commits, cleanup) + "/api/v1", "ref": "main",
               "warehouse": directory, "authentication.type": "BEARER", "authentication.token": TOKEN}

    def load():
        return StaticTable.from_metadata(server.commits[server.branches["main"]]["db", "t"]["metadataLocation"])

    return SimpleNamespace(options=options, on_commits=on_commits, server=server, load=load, commit=lambda forward, _: forward(), busy=(503, None))


@pytest.mark.parametrize("kind", ["glue", "nessie"])
def test_commits_are_applied_once_despite_conflicts_and_lost_responses(binary, request, kind):
    catalog = request.getfixturevalue(kind)
    use = use_catalog(catalog.options)
    assert sql_rows(binary, use + "CREATE DATABASE db; USE db; CREATE TABLE t (n INT); CREATE TABLE u LIKE t; SHOW TABLES") == ["t", "u"]

    def lose_response(forward, _):
        forward()
        return 504, None

    def overtake(forward, commit):
        sql_rows(binary, use + "INSERT INTO db.t VALUES (0)")
        return catalog.commit(forward, commit)

    for n, fault in enumerate([lose_response, overtake, lambda *_: catalog.busy], 1):
        catalog.on_commits.append(fault)
        sql_rows(binary, use + f"INSERT INTO db.t VALUES ({n})")
    sql_rows(binary, use + "ALTER TABLE db.t RENAME n TO m")
    assert sorted(catalog.load().scan().to_arrow()["m"].to_pylist()) == [0, 1, 2, 3]

    assert "not empty" in sql_error(binary, use + "DROP DATABASE db")
    assert "db" not in sql_rows(binary, use + "DROP TABLE db.t; DROP TABLE db.u; DROP DATABASE db; SHOW DATABASES")


def test_glue_is_shared_with_other_engines(binary, glue):
    use = use_catalog(glue.options) + "USE shared;"
    glue.theirs.create_namespace("shared", {"location": f"s3://{BUCKET}/elsewhere"})
    glue.theirs.glue.create_table(DatabaseName="shared", TableInput={"Name": "hive"})
    glue.theirs.create_table("shared.theirs", pa.schema([("n", pa.int64())])).append(pa.table({"n": [1]}))
    assert sql_rows(binary, use + "CREATE TABLE ours AS SELECT * FROM theirs; SHOW TABLES") == ["ours", "theirs"]

    ours = glue.theirs.load_table("shared.ours")
    assert ours.location() == f"s3://{BUCKET}/elsewhere/ours"
    ours.append(pa.table({"n": [2]}))
    assert sql_rows(binary, use + "SELECT * FROM ours") == ["1", "2"]
    assert "not an Iceberg table" in sql_error(binary, use + "SELECT * FROM hive")


def test_nessie_branches_are_isolated(binary, nessie):
    main = use_catalog(nessie.options)
    sql_rows(binary, main + "CREATE DATABASE db; CREATE TABLE db.t AS SELECT 1 AS n")
    fork = nessie.server.branches["etl/dev"] = nessie.server.branches["main"]
    assert sql_rows(binary, use_catalog(nessie.options | {"ref": "etl/dev"}) + "INSERT INTO db.t VALUES (2); SELECT * FROM db.t") == ["1", "2"]
    assert sql_rows(binary, main + "SELECT * FROM db.t") == ["1"]
    assert nessie.load().properties["gc.enabled"] == "false"
    assert "read-only" in sql_error(binary, use_catalog(nessie.options | {"ref.hash": fork}) + "DROP TABLE db.t")
    assert "'typo' not found" in sql_error(binary, use_catalog(nessie.options | {"ref": "typo"}))


def test_location_is_derived_if_a_rest_server_requires_one(binary, directory, cleanup):
    locations = []

    def respond(request):
        if request.command == "POST":
            locations.append(json.loads(request.body).get("location"))
            return (200, {}) if locations[-1] else (400, {"error": {"message": "Location information cannot be null"}})
        return (200, {"properties": {"location": f"{directory}/db/"}}) if request.path.endswith("/db") else None

    lake = Lake(binary, directory, cleanup)
    lake.intercept = respond
    lake.run("CREATE TABLE t (n INT)")
    assert locations == [None, f"{directory}/db/t"]


def test_catalog_opens_without_access_to_its_default_database(binary, cleanup):
    def respond(request):
        if "/config" in request.path or b"shop" in request.path.encode() + request.body:
            return 200, {"identifiers": [{"name": "t"}], "TableList": [{"Name": "t", "Parameters": {"table_type": "ICEBERG"}}]}
        return 403, {"__type": "AccessDeniedException"}

    url = serve(respond, cleanup)
    aws = {"client.region": "us-east-1", "rest.access-key-id": "key", "rest.secret-access-key": "secret"}
    for options in [{"catalog-type": "rest", "uri": url}, {"catalog-type": "glue", "glue.endpoint": url} | aws]:
        assert sql_rows(binary, use_catalog(options) + "USE shop; SHOW TABLES") == ["t"]
