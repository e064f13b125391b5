"""A mock of version 2 of Nessie's REST API: branches, contents, paginated entries, and commits with conflict detection."""

import contextlib
import json
import threading
import urllib.parse
import uuid

from harness.servers.iceberg import Handler, Response, serve

TOKEN = "nessie-token"
Contents = dict[tuple[str, ...], dict]


def error(status: int, code: str, message: str) -> Response:
    return status, {"status": status, "reason": code, "message": message, "errorCode": code}


class Nessie:
    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        self.commits: dict[str, Contents] = {"0" * 32: {}}
        self.branches = {"main": "0" * 32}
        self.lock = threading.Lock()
        self.url = serve(self.respond, cleanup)

    def respond(self, request: Handler) -> Response:
        if request.headers["Authorization"] != f"Bearer {TOKEN}":
            return 401, None
        url = urllib.parse.urlsplit(request.path)
        query = dict(urllib.parse.parse_qsl(url.query))
        reference, *path = map(urllib.parse.unquote, url.path.removeprefix("/api/v2/trees/").split("/"))
        name, _, commit = ("main" if reference == "-" else reference).partition("@")
        if name not in self.branches:
            return error(404, "REFERENCE_NOT_FOUND", f"Named reference '{name}' not found")

        with self.lock:
            effective = {"type": "BRANCH", "name": name, "hash": commit or self.branches[name]}
            contents = self.commits[effective["hash"]]
            match path:
                case ["contents"]:
                    key = tuple(part.replace("\x1d", ".") for part in query["key"].split("."))
                    found = [{"key": {"elements": key}, "content": contents[key]}] if key in contents else []
                    return 200, {"contents": found, "effectiveReference": effective}
                case ["entries"]:
                    start = int(query.get("page-token", 0))
                    page = [{"type": contents[key]["type"], "name": {"elements": key}} for key in sorted(contents)[start:start + 1]]
                    return 200, {"entries": page, "hasMore": start + 1 < len(contents), "token": str(start + 1), "effectiveReference": effective}
                case ["history", "commit"] if commit:
                    return self.commit(name, contents, json.loads(request.body)["operations"])
        return 404, None

    def commit(self, branch: str, expected: Contents, operations: list[dict]) -> Response:
        contents = dict(self.commits[self.branches[branch]])
        for operation in operations:
            key = tuple(operation["key"]["elements"])
            if contents.get(key) != expected.get(key):
                return error(409, "REFERENCE_CONFLICT", f"{key} has changed")
            if operation["type"] == "DELETE":
                if any(other[:-1] == key for other in contents):
                    return error(409, "REFERENCE_CONFLICT", f"Namespace {key} is not empty")
                del contents[key]
                continue
            content_id = operation["content"].get("id")
            if content_id != contents.get(key, {}).get("id"):
                return error(400, "BAD_REQUEST", f"{key} has another content id")
            contents[key] = operation["content"] | {"id": content_id or str(uuid.uuid4())}

        self.branches[branch] = uuid.uuid4().hex
        self.commits[self.branches[branch]] = contents
        return 200, {"targetBranch": {"type": "BRANCH", "name": branch, "hash": self.branches[branch]}}
