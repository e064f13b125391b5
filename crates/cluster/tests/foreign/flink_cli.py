#!/usr/bin/env python3
"""Operates jobs with Flink's own command line, unchanged as PyPI has it: what it prints, how it ends, and what has become of the jobs.

    flink_cli.py path/to/streamkeeper

`setup.sh` has installed it below $FOREIGN_DIR. Ends with `N passed, N failed`.
"""
import os
import re
import subprocess
import sys

from standalone import ENDLESS, SHORT, Standalone

HOME = os.path.join(os.environ["FOREIGN_DIR"], "flink/pyflink")
NOBODY = "0123456789abcdef0123456789abcdef"
DATE = r"\d\d\.\d\d\.\d{4} \d\d:\d\d:\d\d"

counts = {True: 0, False: 0}


def check(what, good, shown=""):
    counts[bool(good)] += 1
    if not good:
        print(f"FAILED {what}\n{shown}")


class Flink:
    def __init__(self, cluster):
        self.cluster, self.at = cluster, ("-m", cluster.rest)
        # Two dozen JVMs that live for a second need no optimizing compiler.
        quick = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"
        self.environment = {**os.environ, "FLINK_CONF_DIR": f"{HOME}/conf", "FLINK_LOG_DIR": cluster.directory, "JVM_ARGS": quick}

    def call(self, *arguments):
        done = subprocess.run(
            [f"{HOME}/bin/flink", *arguments], env=self.environment, cwd=self.cluster.directory,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=120)
        return done.returncode, done.stdout

    def does(self, arguments, *patterns, without=()):
        """It succeeds and prints lines that match these; returns the groups of the last one."""
        code, out = self.call(*arguments)
        found = [re.search(f"^{pattern}$", out, re.M) for pattern in patterns]
        unwanted = [text for text in without if text in out]
        check(f"flink {' '.join(arguments)}", code == 0 and all(found) and not unwanted, f"exit {code}\n{out}")
        return found[-1].groups() if found and found[-1] else (None,)

    def refuses(self, arguments, *texts):
        """It fails and says this: at once, and not because it could not read the answer."""
        code, out = self.call(*arguments)
        good = code == 1 and all(text in out for text in texts) and "TimeoutException" not in out
        check(f"flink {' '.join(arguments)}", good, f"exit {code}\n{out}")


def lists(flink, endless, short):
    running, ended = f"{DATE} : {endless} : endless \\(RUNNING\\)", f"{DATE} : {short} : short \\(FINISHED\\)"
    flink.does(["list", *flink.at], running, "No scheduled jobs.", without=[short])
    host, port = flink.cluster.rest.split(":")
    flink.does(["list", "-r", f"-Drest.address={host}", f"-Drest.port={port}"], running, without=[short, "scheduled"])
    flink.does(["list", "-s", *flink.at], "No scheduled jobs.", without=[endless])
    flink.does(["list", "-a", *flink.at], running, ended)


def savepoints(flink, job):
    directory = f"{flink.cluster.directory}/savepoints"
    taken = f"Savepoint completed. Path: file:({directory}/savepoint-{job[:6]}-[0-9a-f]{{12}})"
    (path,) = flink.does(["savepoint", job, directory, *flink.at], taken)
    check("the savepoint is there", path and os.path.exists(f"{path}/_metadata"))
    flink.does(["savepoint", "-d", path, *flink.at], f"Savepoint '{path}' disposed.")
    check("the savepoint is gone", path and not os.path.exists(path))
    flink.refuses(["savepoint", "-d", path, *flink.at], "it is not a savepoint", path)
    flink.refuses(["savepoint", job, "/proc/savepoints", *flink.at], "savepoint /proc/savepoints/", "No such file")
    own = f"{flink.cluster.directory}/data/savepoints"
    (path,) = flink.does(["savepoint", job, *flink.at], f"Savepoint completed. Path: file:({own}/savepoint-.*)")
    check("a savepoint has a place of its own", path and os.path.exists(f"{path}/_metadata"))
    flink.refuses(["savepoint", NOBODY, directory, *flink.at], f"Job {NOBODY} not found")
    number = rf"Checkpoint (\d+) for job {job} completed."
    (checkpoint,) = flink.does(["checkpoint", job, *flink.at], number)
    status, shown = flink.cluster.ask(f"/jobs/{job}/checkpoints/details/{checkpoint}")
    check("the checkpoint is known", status == 200 and shown["status"] == "COMPLETED", shown)
    check("the job runs on", flink.cluster.state(job) == "RUNNING")


def ends(flink, jobs, short):
    cluster = flink.cluster
    directory = f"{cluster.directory}/savepoints"

    def ended(job, state, path=""):
        cluster.until(f"{job} is {state}", lambda: cluster.state(job) == state)
        check(f"{path} is a savepoint", path is not None and (not path or os.path.exists(f"{path}/_metadata")))

    taken = f"Savepoint completed. Path: file:({directory}/savepoint-.*)"
    stopped, drained, cancelled, suspended = jobs
    flink.refuses(["stop", stopped, "-p", "/proc/savepoints", *flink.at], "savepoint /proc/savepoints/", "No such file")
    check("the job runs on", cluster.state(stopped) == "RUNNING")
    (path,) = flink.does(["stop", "-p", directory, stopped, *flink.at], f'Suspending job "{stopped}" with a CANONICAL savepoint.', taken)
    ended(stopped, "FINISHED", path)
    (path,) = flink.does(["stop", "--drain", "-p", directory, drained, *flink.at], f'Draining job "{drained}" .*', taken)
    ended(drained, "FINISHED", path)
    flink.does(["cancel", cancelled, *flink.at], f"Cancelled job {cancelled}.")
    ended(cancelled, "CANCELED")
    stored = f"Cancelled job {suspended}. Savepoint stored in file:({directory}/savepoint-.*)\\."
    (path,) = flink.does(["cancel", "-s", directory, suspended, *flink.at], stored)
    ended(suspended, "FINISHED", path)

    flink.refuses(["cancel", short, *flink.at], "already reached another terminal state (FINISHED)")
    flink.refuses(["cancel", NOBODY, *flink.at], "Job could not be found")
    flink.refuses(["stop", short, "-p", directory, *flink.at], f"Job {short} has ended: FINISHED")
    flink.refuses(["stop", NOBODY, "-p", directory, *flink.at], f"Job {NOBODY} not found")
    flink.refuses(["cancel", "nonsense", *flink.at], 'Cannot parse JobID from "nonsense"')
    flink.does(["list", *flink.at], "No running jobs.", "No scheduled jobs.")


def main():
    with Standalone(sys.argv[1]) as cluster:
        flink = Flink(cluster)
        short = cluster.submit(SHORT)
        cluster.until("the short job's end", lambda: cluster.state(short) == "FINISHED")
        jobs = [cluster.running(cluster.submit(ENDLESS.replace("'endless'", f"'endless{suffix}'"))) for suffix in ["", "1", "2", "3"]]
        lists(flink, jobs[0], short)
        savepoints(flink, jobs[0])
        ends(flink, jobs, short)
        print(f"{counts[True]} passed, {counts[False]} failed")
        sys.exit(0 if counts[True] and not counts[False] else 1)


main()
