#!/usr/bin/env python3
"""Has schemathesis make requests from our OpenAPI document, right and wrong ones: no answer may be undescribed, and none a crash.

    openapi.py path/to/streamkeeper [SEED] [--login]

It runs where `setup.sh` has installed it. What it makes of a seed is always the same; its random requests are bounded by time. Half of the ids that it asks for are
those of a job that runs. With --login the cluster has users, and the requests come from one who may do everything.
"""
import json
import os
import subprocess
import sys
import tempfile

from standalone import ENDLESS, Standalone

SECONDS = 20
NOBODY = "0123456789abcdef0123456789abcdef"


def document(cluster, job):
    """The document, with ids of jobs that make sense, as a file."""
    _, described = cluster.ask("/v1/streamkeeper/openapi.json")
    for path in described["paths"].values():
        for operation in (value for value in path.values() if isinstance(value, dict)):
            for parameter in operation.get("parameters", []):
                if parameter.get("name") == "jobid":
                    parameter["schema"] = {"type": "string", "enum": [job, NOBODY]}
    # A random directory could be anywhere on this machine.
    for name in ["backup", "restore"]:
        body = described["paths"][f"/v1/streamkeeper/{name}"]["post"]["requestBody"]["content"]["application/json"]["schema"]
        body["properties"]["directory"] = {"type": "string", "enum": [f"{cluster.directory}/backup"]}
    path = f"{cluster.directory}/openapi.json"
    with open(path, "w") as file:
        json.dump(described, file)
    return path


def users(binary):
    """A file of users with one who administers."""
    path = os.path.join(tempfile.mkdtemp(prefix="openapi-"), "users")
    command = [os.path.abspath(binary), "user", "add", "ann", "--role", "administer", "--file", path]
    subprocess.run(command, input=b"open sesame\n", check=True)
    return path


def main():
    arguments = [argument for argument in sys.argv[1:] if argument != "--login"]
    seed = arguments[1] if len(arguments) > 1 else "1"
    has_login = "--login" in sys.argv
    keys, login = ([f"security.rest.users={users(arguments[0])}"], "ann:open sesame") if has_login else ([], None)
    schemathesis = os.path.join(os.path.dirname(sys.executable), "schemathesis")
    with Standalone(arguments[0], keys=keys, login=login) as cluster:
        job = cluster.running(cluster.submit(ENDLESS))
        checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,unsupported_method"
        command = [
            schemathesis, "run", document(cluster, job), "--url", f"http://{cluster.rest}", "--seed", seed, "--max-examples", "60",
            "--checks", checks, "--generation-database", "none", "--request-timeout", "20", "--no-color", "--warnings", "off",
            *(part for name, value in cluster.headers().items() for part in ("--header", f"{name}: {value}"))]
        # Each operation is tried once at least, however slow the machine is.
        phases = [["--phases", "examples,coverage"], ["--phases", "fuzzing", "--max-time", str(SECONDS)]]
        passed = [subprocess.run([*command, *phase], cwd=cluster.directory, timeout=600).returncode == 0 for phase in phases]
        # The cluster must survive all requests.
        running = cluster.state(job) == "RUNNING"
        if not running:
            print(f"job {job} does not run any more")
        sys.exit(0 if all(passed) and running else 1)


main()
