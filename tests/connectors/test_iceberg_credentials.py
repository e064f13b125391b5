"""Authentication with an Iceberg REST catalog, and its storage options. The catalog, the OAuth server and S3 are local mocks."""

import re
import time
import urllib.parse

import pytest

from harness.checks import check, until
from harness.servers.iceberg import FOLLOW, Lake, serve

pytest.importorskip("botocore")

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials


class WriteOnlyS3:
    """Accepts uploads that are signed with `key`, and records their headers."""

    def __init__(self, lake, cleanup):
        self.key, self.uploads = "first", []
        lake.options |= {"s3.endpoint": serve(self.respond, cleanup), "s3.access-key-id": "own", "s3.secret-access-key": "secret"}
        self.table = lake.create("t", {"write.data.path": "s3://bucket/data"})

    def respond(self, request):
        if re.search("Credential=([^/]*)", request.headers["Authorization"])[1] != self.key:
            return 403, b"<Error><Code>InvalidAccessKeyId</Code></Error>"
        self.uploads.append(request.headers)
        return 200, b""


@pytest.fixture
def lake(binary, directory, cleanup):
    return Lake(binary, directory, cleanup)


def vended(key, prefix="s3://bucket/data", lifetime_s=3600):
    config = {"s3.access-key-id": key, "s3.secret-access-key": "secret", "s3.session-token": f"{key}-token",
              "s3.session-token-expires-at-ms": str(int(time.time() + lifetime_s) * 1000)}
    return {"prefix": prefix, "config": config}


def test_vended_credentials_are_renewed_even_after_a_catalog_outage(lake, cleanup):
    s3 = WriteOnlyS3(lake, cleanup)
    lake.create("source")
    others = [vended("shorter", "s3://bucket"), vended("unrelated", "s3://bucket/data-of-another-table")]
    process, failures = None, []
    lake.intercept = lambda request: failures.pop() if failures and "/tables/t?" in request.path else None
    for count, (key, lifetime_s) in enumerate([("first", 3600), ("second", 0), ("third", 3600)], 1):
        s3.key = key
        lake.table_fields = {"config": vended("config")["config"], "storage-credentials": [*others, vended(key, lifetime_s=lifetime_s)]}
        failures += [(404, {})] * (key == "third")
        process = process or lake.start_streaming(f"INSERT INTO t SELECT * FROM source {FOLLOW}")
        lake.append("source", count)
        until("a commit", lambda count=count, job=process: len(s3.table.refresh().snapshots()) == count or check(job.poll() is None, lake.stderr()))
    assert [headers["x-amz-security-token"] for headers in s3.uploads] == ["first-token", "second-token", "third-token"]


@pytest.mark.parametrize(("options", "headers"), [
    ({"s3.sse.type": "kms", "s3.sse.key": "alias/lake"}, {"": "aws:kms", "-aws-kms-key-id": "alias/lake"}),
    pytest.param({"s3.sse.type": "s3"}, {"": "AES256"}, marks=pytest.mark.nightly),
    pytest.param({"s3.sse.type": "custom", "s3.sse.key": "a2V5"}, {"-customer-key": "a2V5"}, marks=pytest.mark.nightly),
])
def test_storage_options_are_applied_or_reported(lake, cleanup, options, headers):
    s3 = WriteOnlyS3(lake, cleanup)
    s3.key = "own"
    lake.options |= options | {"s3.acl": "private", "s3.multipart.num-threads": "2"}
    lake.table_fields = {"config": {"s3.remote-signing-enabled": "true"}}
    lake.run("INSERT INTO t VALUES (1)")
    assert {name: s3.uploads[0][f"x-amz-server-side-encryption{name}"] for name in headers} == headers
    assert set(re.findall("'(s3[.][^']*)'", lake.stderr())) == {"s3.acl", "s3.remote-signing-enabled"}


def test_oauth_tokens_are_renewed_before_they_expire(lake):
    table, issued, rejections = lake.create("t"), [], [(403, {})]

    def intercept(request):
        if request.path == "/v1/oauth/tokens":
            issued.append(f"Bearer token{len(issued)}")
            # A token without remaining lifetime serves only one request.
            return 200, {"access_token": issued[-1].split()[1], "expires_in": 0}
        if rejections:
            return rejections.pop()
        token = request.headers["Authorization"]
        if token == "Bearer of-table" if request.command == "POST" else token in issued:
            issued[:] = ["used" if known == token else known for known in issued]
            return None
        return 501, {}

    lake.intercept, lake.table_fields = intercept, {"config": {"token": "of-table"}}
    lake.options["credential"] = "client:secret"
    lake.run("INSERT INTO t VALUES (1)")
    assert len(table.refresh().snapshots()) == 1


@pytest.mark.parametrize("source", ["options", "environment"])
def test_sigv4_signatures_match_botocore(lake, source):
    table, verified = lake.create("a b*~é"), []
    signer = SigV4Auth(Credentials("id", "secret", "session"), "glue", "eu-west-1")

    def intercept(request):
        names, signature = re.search("SignedHeaders=(.*), Signature=(.*)", request.headers["Authorization"]).groups()
        url = urllib.parse.urlsplit(lake.options["uri"] + request.path)
        copy = AWSRequest(request.command, url._replace(query="").geturl(), {name: request.headers[name] for name in names.split(";")},
                          request.body, dict(urllib.parse.parse_qsl(url.query)))
        del copy.headers["x-amz-content-sha256"]
        copy.headers["x-amz-content-sha256"] = signer.payload(copy)
        copy.context["timestamp"] = request.headers["x-amz-date"]
        if signer.signature(signer.string_to_sign(copy, signer.canonical_request(copy)), copy) != signature:
            return 403, {"error": {"message": f"wrong signature for {signer.canonical_request(copy)}"}}
        verified.append((request.command, request.headers["Original-Authorization"], request.headers["x-amz-security-token"]))
        return None

    lake.intercept = intercept
    lake.options |= {"rest.auth.type": "sigv4", "rest.signing-name": "glue", "warehouse": "arn:aws:x/a b*~", "token": "t", "header.X-A": "b  c"}
    environment = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_SESSION_TOKEN": "session", "AWS_REGION": "eu-west-1"}
    if source == "options":
        lake.options |= dict(zip(["rest.access-key-id", "rest.secret-access-key", "rest.session-token", "rest.signing-region"], environment.values()))
    lake.run("INSERT INTO `a b*~é` VALUES (1)", environment if source == "environment" else {})
    assert len(table.refresh().snapshots()) == 1
    assert set(verified) == {("GET", "Bearer t", "session"), ("POST", "Bearer t", "session")}
