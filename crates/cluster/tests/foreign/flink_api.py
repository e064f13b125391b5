#!/usr/bin/env python3
"""Reads everything with PyPI's client for Flink's REST API, which is made from Flink's own OpenAPI document.

    flink_api.py path/to/streamkeeper

Starts a cluster in one process, runs a job, and calls every function of the client that reads. A function passes when it understands our answer.
One that does not understand Flink's own answer either (the vendored reply of Flink 2.3) is the client's fault: those are known, and no other may
join them. Ends with `N passed, N failed, N not understood of Flink either`.
"""
import importlib
import inspect
import json
import os
import pkgutil
import re
import sys

import flink_job_manager_api.api.default as functions
import httpx
from flink_job_manager_api import Client

from standalone import ENDLESS, Standalone

REPLIES = os.path.join(os.path.dirname(os.path.abspath(__file__)), "../flink-rest")
# Unsupported endpoints, which return 501.
UNSUPPORTED = {
    "get_job_manager_thread_dump",
    "get_task_manager_thread_dump",
    "get_job_vertex_flame_graph",
}
# External log URLs, and the status endpoints of unsupported operations.
ABSENT = {
    "get_job_manager_log_url",
    "get_task_manager_log_url",
    "get_cluster_data_set_delete_status",
    "get_rescaling_status",
}
# The client cannot parse even Flink's own responses for these.
FAULTS = {
    "get_checkpoint_config",
    "get_checkpoint_statistic_details",
    "get_checkpointing_statistics",
    "get_job_details",
    "get_job_manager_metrics",
    "get_job_manager_operator_metrics",
    "get_job_metrics",
    "get_job_vertex_metrics",
    "get_job_vertex_watermarks",
    "get_subtask_metrics",
    "get_task_manager_metrics",
}
UNDERSTOOD = 38


def replies():
    """Flink's replies by the pattern of their path."""
    found = {}
    with open(os.path.join(REPLIES, "requests.txt")) as lines:
        for line in lines:
            name, path = line.split()
            if "?" not in path and "__finished" not in name:
                pattern = re.sub(r"\{\w+\}", "[^/]+", path).replace("/0", "/[0-9]+")
                with open(os.path.join(REPLIES, name)) as text:
                    found[re.compile(f"(/v1)?{pattern}")] = json.load(text)
    # It has the form of all lists of metrics.
    found[re.compile(".*/jm-operator-metrics")] = []
    return found


def attempt(module, client, arguments):
    """What is wrong with an answer; None: nothing."""
    try:
        answer = module.sync_detailed(client=client, **arguments)
        return None if answer.parsed is not None else f"{answer.status_code}: nothing was understood"
    except Exception as error:
        return f"{type(error).__name__}: {str(error)[:120]!r}"


def same(problem, other):
    """Whether two answers are misunderstood in the same way: by the same exception, and not for another status."""
    kind = lambda text: re.match(r"\w+(: .Unexpected status code: \d+)?", text or "").group()
    return other is not None and kind(problem) == kind(other)


def begin(cluster, path, body):
    """Begins an operation, and returns its id when it has ended."""
    status, begun = cluster.ask(path, "POST", body)
    if status not in (200, 202):
        sys.exit(f"{path}: {status} {begun}")
    of = path.replace("/stop", "/savepoints")
    looked_at = lambda: cluster.ask(f"{of}/{begun['request-id']}")[1]
    ended = cluster.until(path, lambda: (seen := looked_at())["status"]["id"] == "COMPLETED" and seen)
    return begun["request-id"], ended["operation"]


def check(cluster):
    # The latest ten checkpoints are kept: the one that is asked about has to be there until the end, however slow the machine is.
    job = cluster.running(cluster.submit(ENDLESS.replace("200 ms", "1 min")))
    read = lambda path: cluster.ask(path)[1]
    vertex = read(f"/jobs/{job}")["vertices"][-1]["id"]
    completed = lambda: (read(f"/jobs/{job}/checkpoints")["latest"]["completed"] or {}).get("id")
    checkpoint, _ = begin(cluster, f"/jobs/{job}/checkpoints", {})
    savepoint, taken = begin(cluster, f"/jobs/{job}/savepoints", {"target-directory": cluster.directory})
    disposal, _ = begin(cluster, "/savepoint-disposal", {"savepoint-path": taken["location"]})
    triggers = {
        "get_checkpoint_status": checkpoint,
        "get_savepoint_status": savepoint,
        "get_savepoint_disposal_status": disposal,
    }
    known = {
        "jobid": job,
        "vertexid": vertex,
        "taskmanagerid": read("/taskmanagers")["taskmanagers"][0]["id"],
        "subtaskindex": 0,
        "attempt": 0,
        "checkpointid": cluster.until("a checkpoint", completed),
    }
    cluster.until("metrics", lambda: (seen := read(f"/jobs/{job}/vertices/{vertex}/watermarks")) and seen[0].get("value"))
    known_replies = replies()

    def of_flink(request):
        matching = [reply for pattern, reply in known_replies.items() if pattern.fullmatch(request.url.path)]
        return httpx.Response(200, json=matching[0]) if matching else httpx.Response(404)

    ours = Client(base_url=f"http://{cluster.rest}", raise_on_unexpected_status=True)
    flinks = Client(base_url="http://flink", raise_on_unexpected_status=True)
    flinks.set_httpx_client(httpx.Client(base_url="http://flink", transport=httpx.MockTransport(of_flink)))
    passed = failed = 0
    faults = set()
    for part in pkgutil.iter_modules(functions.__path__):
        module = importlib.import_module(f"{functions.__name__}.{part.name}")
        if part.name in ABSENT or '"method": "get"' not in inspect.getsource(module):
            continue
        parameters = inspect.signature(module.sync_detailed).parameters.items()
        needed = [name for name, about in parameters if about.default is inspect.Parameter.empty and name != "client"]
        arguments = {name: triggers[part.name] if name == "triggerid" else known[name] for name in needed}
        problem = attempt(module, ours, arguments)
        if problem is None:
            passed += 1
        elif part.name in UNSUPPORTED:
            if "501" not in problem:
                print(f"FAILED {part.name}: not 501, but {problem}")
                failed += 1
        elif same(problem, with_flinks := attempt(module, flinks, arguments)):
            print(f"the client's fault: {part.name}: {problem[:100]}")
            faults.add(part.name)
        else:
            print(f"FAILED {part.name}: {problem}; with Flink's reply: {with_flinks}")
            failed += 1
    print(f"{passed} passed, {failed} failed, {len(faults)} not understood of Flink either")
    if faults != FAULTS or passed != UNDERSTOOD:
        print(f"expected are {UNDERSTOOD} passed, and as the client's fault {sorted(FAULTS)}")
    return failed == 0 and faults == FAULTS and passed == UNDERSTOOD


def main():
    with Standalone(sys.argv[1]) as cluster:
        sys.exit(0 if check(cluster) else 1)


main()
