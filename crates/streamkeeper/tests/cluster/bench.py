#!/usr/bin/env python3
"""Runs `streamkeeper bench cluster --quick` as a user would, and looks at what it leaves: a report whose parts agree, and nothing else.

    bench.py BINARY

A whole round with the built-in faults; one that is interrupted; one on a cluster that runs already, interrupted as well; and what is
asked wrongly. No figure is judged but that the output was right.
"""
import argparse
import html.parser
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time

from processes import Cluster

# What is asked wrongly, and what is told.
WRONG = [
    (["--plan", "no such file"], "no such file"),
    (["--plan", "PLAN"], "line 2, column 3: unknown fault `leader-kil`"),
    (["-m", "localhost:1", "--plan", "PLAN"], "omit -m"),
    (["--set", "nonsense"], "KEY=VALUE"),
]


class Page(html.parser.HTMLParser):
    """Counts elements, and refuses what is not in the page itself."""

    def __init__(self):
        super().__init__()
        self.counts, self.open = {}, []

    def handle_starttag(self, tag, attributes):
        self.counts[tag] = self.counts.get(tag, 0) + 1
        if tag not in ("meta",):
            self.open.append(tag)
        for name, value in attributes:
            check(name not in ("src", "href", "onload", "onclick"), f"the page has {tag} {name}={value}")
        check(tag not in ("script", "link", "iframe", "img"), f"the page has <{tag}>")

    def handle_startendtag(self, tag, attributes):
        self.counts[tag] = self.counts.get(tag, 0) + 1

    def handle_endtag(self, tag):
        check(self.open and self.open[-1] == tag, f"</{tag}> closes {self.open[-1:]}")
        self.open.pop()


def check(right, what):
    if not right:
        sys.exit(f"bench.py: {what}")


def children(binary):
    """Processes of this binary."""
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            if os.path.samefile(f"/proc/{pid}/exe", binary):
                found.append(int(pid))
        except OSError:
            pass
    return found


def run(binary, *options, directory):
    return subprocess.run([binary, "bench", "cluster", *options], cwd=directory, capture_output=True, text=True, timeout=300)


def whole(binary, directory):
    done = run(binary, "--quick", "--output", "out", "--json", directory=directory)
    check(done.returncode == 0, f"exit code {done.returncode}: {done.stderr}")
    check("The cluster's processes were stopped, and its files deleted." in done.stderr, done.stderr)
    report = json.loads(done.stdout)
    out = os.path.join(directory, "out")
    check(sorted(os.listdir(out)) == ["report.html", "report.json", "report.txt"], os.listdir(out))
    with open(f"{out}/report.json") as file:
        check(json.load(file) == report, "what is printed is not what is kept")
    faults, rows = report["faults"], report["rows"]
    check([e["fault"] for e in faults["events"]] == ["leader-kill", "worker-kill", "zookeeper-restart"], faults["events"])
    check(all(e["back_s"] > e["at_s"] and e["gap_s"] is not None for e in faults["events"]), faults["events"])
    check(faults["events"][0]["new_leader_s"] is not None, "no new leader was seen")
    availability = faults["availability"]
    seconds, down = availability["seconds"], availability["down"]
    check(abs(availability["percent"] - 100 * (seconds - len(down)) / seconds) < 1e-9, availability)
    check(len(faults["timeline"]) == seconds == report["settings"]["watched_s"], "the timeline has other seconds")
    check(rows["percent"] == 100 and rows["expected"] == rows["equal"] > 10_000, rows)
    check(report["replicas"] == "one-server", report["replicas"])
    for stage in ("stream", "zookeeper"):
        levels = report[stage]["levels"]
        check(report[stage]["maximum"]["per_s"]["value"] > 0 and len(levels) == 3, stage)
        for level in levels:
            figures = [level["latency"][name]["value"] for name in ("p50_ms", "p90_ms", "p99_ms")] + [level["latency"]["max_ms"]]
            check(figures == sorted(figures) and figures[0] > 0, f"{stage}: {figures}")
    starts = {p["name"]: p["starts"] for p in report["processes"]}
    check(set(starts) == {"zk", "jm0", "jm1", "tm0", "tm1", "bench"} and sum(starts.values()) == 9, starts)
    check(all(p["cpu_s"] > 0 and p["peak_mib"] > 1 for p in report["processes"]), report["processes"])
    with open(f"{out}/report.html") as file:
        page = Page()
        page.feed(file.read())
    check(not page.open and page.counts["svg"] == 4 and page.counts["h2"] >= 8, page.counts)
    with open(f"{out}/report.txt") as file:
        text = file.read()
    for told in ("one server: not applicable", "there is no earlier run", "Under faults", "Environment"):
        check(told in text, f"the text has no `{told}`")
    print(f"a round of {report['wall_s']:.0f} s: availability {availability['percent']:.1f} %, {rows['equal']} rows equal")


def interrupted(binary, directory, *options):
    output = os.path.join(directory, "interrupted")
    process = subprocess.Popen([binary, "bench", "cluster", "--quick", "--output", output, *options],
                               stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    # With the load at work.
    for line in process.stderr:
        if "rows:" in line:
            break
    time.sleep(2)
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=60)
    check(process.returncode == 1 and "interrupted" in errors, f"exit code {process.returncode}: {errors}")
    check(os.listdir(output) == [], f"there is left {os.listdir(output)}")


def foreign(binary, directory):
    cluster = Cluster(binary, f"keeper:{binary}", os.path.join(directory, "foreign"), job_managers=1, task_managers=1, slots=4)
    try:
        cluster.start_all()
        cluster.until("the cluster", lambda: (cluster.ask("/taskmanagers") or {}).get("taskmanagers"))
        interrupted(binary, directory, "-m", f"127.0.0.1:{cluster.rest['jm0']}")
        shown, _ = cluster.until("the jobs", lambda: cluster.ask("/jobs/overview"))
        jobs = [job["state"] for job in shown["jobs"]]
        check(jobs == ["CANCELED"], f"the jobs are {jobs}")
        check(cluster.died() == {}, f"ended of themselves: {cluster.died()}")
    finally:
        cluster.stop_all()
    print("a run on a cluster of somebody else's is interrupted: its job is cancelled")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    given = parser.parse_args().binary
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        # Of a copy, all processes are this script's.
        binary = shutil.copy(given, os.path.join(directory, "streamkeeper"))
        with open(os.path.join(directory, "PLAN"), "w") as file:
            file.write("5 worker-kill\n7 leader-kil\n")
        for options, told in WRONG:
            done = run(binary, *options, directory=directory)
            check(done.returncode == 2 and told in done.stderr, f"{options}: exit code {done.returncode}: {done.stderr}")
        interrupted(binary, directory)
        check(not children(binary), "processes are left")
        print("an interrupted run leaves nothing")
        foreign(binary, directory)
        whole(binary, directory)
        check(not children(binary), "processes are left")


main()
