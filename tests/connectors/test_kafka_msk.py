"""IAM authentication for Amazon MSK, against a mock broker that has botocore verify each signature."""

from __future__ import annotations

import base64
import http.server
import json
import os
import socketserver
import struct
import threading
import urllib.parse
from collections.abc import Iterator

import pytest

from harness.checks import check
from harness.jobs.runner import SqlRunner, with_clause

pytest.importorskip("botocore")

from botocore.auth import SigV4Auth, SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

KEYS = Credentials("AKIDEXAMPLE", "a/secret+key", "a token/with+signs=")
# These have no access to the cluster, but may assume the role that has `KEYS`.
SOURCE_KEYS = Credentials("AKIDSOURCE", "another secret")
ROLE = "arn:aws:iam::1:role/reader"
REGION = "eu-west-1"
METADATA, SASL_HANDSHAKE, API_VERSIONS, SASL_AUTHENTICATE = 3, 17, 18, 36
AUTHENTICATION_FAILED = 58
JSON_FIELDS = ["Action", "X-Amz-Algorithm", "X-Amz-Credential", "X-Amz-Date", "X-Amz-Expires", "X-Amz-Security-Token", "X-Amz-SignedHeaders", "X-Amz-Signature"]
TOKEN_HANDLER = "software.amazon.msk.auth.iam.IAMOAuthBearerLoginCallbackHandler"


def is_signed(host: str, query: dict[str, str]) -> bool:
    signature = query.pop("X-Amz-Signature")
    request = AWSRequest("GET", f"https://{host}/", params=query)
    request.context["timestamp"] = query["X-Amz-Date"]
    signer = SigV4QueryAuth(KEYS, "kafka-cluster", REGION)
    expected = signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request)
    identity = (query["Action"], query["X-Amz-Credential"], query["X-Amz-Security-Token"])
    return signature == expected and identity == ("kafka-cluster:Connect", signer.scope(request), KEYS.token)


def is_authentic(mechanism: str, message: bytes) -> bool:
    if mechanism == "AWS_MSK_IAM":
        fields = json.loads(message)
        is_for_this_broker = (fields["version"], fields["host"]) == ("2020_10_22", "127.0.0.1")
        return is_for_this_broker and is_signed(fields["host"], {name: fields[name.lower()] for name in JSON_FIELDS})
    token = message.split(b"\x01")[1].removeprefix(b"auth=Bearer ")
    url = urllib.parse.urlsplit(base64.urlsafe_b64decode(token + b"==").decode())
    query = dict(urllib.parse.parse_qsl(url.query))
    return bool(query.pop("User-Agent")) and url.netloc == f"kafka.{REGION}.amazonaws.com" and is_signed(url.netloc, query)


class Connection(socketserver.StreamRequestHandler):
    """A cluster without topics, which answers only after authentication."""

    mechanism, is_authenticated = "", False

    def handle(self) -> None:
        while length := self.rfile.read(4):
            request = self.rfile.read(int.from_bytes(length, "big"))
            key, _, correlation, client_id = struct.unpack_from(">hhih", request)
            response = self.respond(key, request[10 + client_id :])
            self.wfile.write(struct.pack(">ii", len(response) + 4, correlation) + response)

    def respond(self, key: int, body: bytes) -> bytes:
        if key == API_VERSIONS:
            return struct.pack(">hi9h", 0, 3, METADATA, 0, 4, SASL_HANDSHAKE, 0, 1, SASL_AUTHENTICATE, 0, 1)
        if key == SASL_HANDSHAKE:
            self.mechanism = body[2:].decode()
            return struct.pack(">hi", 0, 0)
        if key == SASL_AUTHENTICATE:
            self.is_authenticated = is_authentic(self.mechanism, body[4:])
            return struct.pack(">hhiq", 0 if self.is_authenticated else AUTHENTICATION_FAILED, -1, 0, 0)
        assert self.is_authenticated and key == METADATA
        return struct.pack(">iihii", 0, 0, -1, -1, 0)


class Sts(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        authorization = dict(field.strip(",").split("=") for field in self.headers["Authorization"].split()[1:])
        headers = {name: self.headers[name] for name in authorization["SignedHeaders"].split(";")}
        request = AWSRequest("POST", f"http://{self.headers['Host']}{self.path}", headers, body)
        request.context["timestamp"] = self.headers["X-Amz-Date"]
        signer = SigV4Auth(SOURCE_KEYS, "sts", REGION)
        signature = signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request)

        expected = {"Action": "AssumeRole", "Version": "2011-06-15", "RoleArn": ROLE, "RoleSessionName": "orders", "ExternalId": "7"}
        is_allowed = signature == authorization["Signature"] and dict(urllib.parse.parse_qsl(body.decode())) == expected
        fields = {"AccessKeyId": KEYS.access_key, "SecretAccessKey": KEYS.secret_key, "SessionToken": KEYS.token} if is_allowed else {"Code": "AccessDenied"}
        self.send_response_only(200 if is_allowed else 403)
        self.end_headers()
        self.wfile.write("".join(f"<{name}>{value}</{name}>" for name, value in fields.items()).encode())


@pytest.fixture
def sts() -> Iterator[str]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Sts) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def broker() -> Iterator[str]:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Connection) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_address[1]}"
        server.shutdown()


@pytest.mark.parametrize(("mechanism", "handler"), [("AWS_MSK_IAM", None), ("OAUTHBEARER", TOKEN_HANDLER)])
def test_iam_authentication(binary: str, directory: str, broker: str, sts: str, mechanism: str, handler: str | None) -> None:
    def count(module: str = "") -> str:
        options = with_clause(
            {"connector": "kafka", "topic-pattern": ".*", "format": "json", "scan.startup.mode": "earliest-offset", "scan.bounded.mode": "latest-offset"},
            properties__bootstrap__servers=broker, properties__security__protocol="SASL_PLAINTEXT", properties__sasl__mechanism=mechanism,
            properties__sasl__jaas__config=f"software.amazon.msk.auth.iam.IAMLoginModule required {module};",
            properties__sasl__login__callback__handler__class=handler, properties__sasl__client__callback__handler__class="IAMClientCallbackHandler")
        return f"CREATE TABLE t (n INT) {options}; SELECT n FROM t"

    runner = SqlRunner(binary)
    bare = {"PATH": os.environ["PATH"], "HOME": directory, "AWS_REGION": REGION, "AWS_ENDPOINT_URL_STS": sts}
    keys = {"AWS_ACCESS_KEY_ID": KEYS.access_key, "AWS_SECRET_ACCESS_KEY": KEYS.secret_key, "AWS_SESSION_TOKEN": KEYS.token}
    runner.environment = bare | keys
    # Only an authenticated client learns that there is no topic.
    messages = runner.run(count()).stderr
    check("no topic name fully matches" in messages and "callback" not in messages, messages)
    runner.fails(count('awsProfileName="other"'), "'awsProfileName'", "not supported")

    runner.environment = bare | {"AWS_ACCESS_KEY_ID": SOURCE_KEYS.access_key, "AWS_SECRET_ACCESS_KEY": SOURCE_KEYS.secret_key}
    runner.fails(count(f'awsRoleArn="{ROLE}" awsRoleSessionName="orders" awsRoleExternalId="7"'), "no topic name fully matches")
    runner.fails(count(f'awsRoleArn="{ROLE}"'), "AccessDenied")
    runner.fails(count(f'awsRoleArn="{ROLE}" awsStsRegion="eu west"'), "is not an AWS region")
    for environment, error in [(keys | {"AWS_SECRET_ACCESS_KEY": "wrong"}, "authenticate to"), ({}, "no credentials"), (keys | {"AWS_REGION": ""}, "set AWS_REGION")]:
        runner.environment = bare | environment
        runner.fails(count(), error)
