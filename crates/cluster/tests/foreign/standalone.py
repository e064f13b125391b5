"""A cluster in one process for the tours of its REST API, with a directory of its own and free ports."""
import base64
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request

# Runs until it is stopped.
ENDLESS = """
SET 'pipeline.name' = 'endless';
SET 'execution.checkpointing.interval' = '200 ms';
CREATE TEMPORARY TABLE g (bidder BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '300', 'fields.bidder.min' = '1', 'fields.bidder.max' = '9');
CREATE TEMPORARY TABLE s (bidder BIGINT, n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO s SELECT bidder, COUNT(*) FROM g GROUP BY bidder;
"""
# Ends at once.
SHORT = """
SET 'pipeline.name' = 'short';
CREATE TEMPORARY TABLE g (n BIGINT) WITH ('connector' = 'datagen', 'number-of-rows' = '10');
CREATE TEMPORARY TABLE s (n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO s SELECT n FROM g;
"""


class Standalone:
    def __init__(self, binary, slots=8, keys=(), login=None):
        """`login`: `user:password` for all requests."""
        self.login = login
        self.binary, self.directory = os.path.abspath(binary), tempfile.mkdtemp(prefix="standalone-")
        keys = ["rest.port=0", "jobmanager.rpc.port=0", f"taskmanager.numberOfTaskSlots={slots}", *keys]
        keys = [key.replace("DIRECTORY", self.directory) for key in keys]
        command = [self.binary, "standalone", "--data-dir", f"{self.directory}/data", "--zookeeper-port", "0"]
        with open(f"{self.directory}/out", "w") as out, open(f"{self.directory}/err", "w") as err:
            self.process = subprocess.Popen(
                command + [part for key in keys for part in ("--set", key)], stdout=out, stderr=err, cwd=self.directory)
        self.rest = self.until("the cluster", self.address)
        self.until("a leader", lambda: self.ask("/overview")[0] == 200)

    def __enter__(self):
        return self

    def __exit__(self, kind, error, trace):
        self.process.terminate()
        self.process.wait(20)
        if kind is None or kind is SystemExit and error.code == 0:
            shutil.rmtree(self.directory, ignore_errors=True)
        else:
            print(f"the cluster's log is {self.directory}/err", file=sys.stderr)

    def address(self):
        with open(f"{self.directory}/out") as out:
            found = re.search(r"REST API on http://([\w.:]+)", out.read())
        return found and found.group(1)

    def until(self, what, look, seconds=60):
        """Waits until something is to be seen, and returns it."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if self.process.poll() is not None:
                sys.exit(f"the cluster has ended with {self.process.returncode}; its log is {self.directory}/err")
            found = look()
            if found:
                return found
            time.sleep(0.05)
        sys.exit(f"{what}: not within {seconds} s; the cluster's log is {self.directory}/err")

    def ask(self, path, method="GET", body=None):
        """Status and JSON of an answer."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.rest}{path}", data, {"content-type": "application/json", **self.headers()}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=30) as answer:
                return answer.status, json.load(answer)
        except urllib.error.HTTPError as error:
            return error.code, json.load(error)

    def headers(self):
        return {"authorization": "Basic " + base64.b64encode(self.login.encode()).decode()} if self.login else {}

    def submit(self, sql):
        """Submits a job, and returns its id."""
        command = [self.binary, "run", "-f", "-", "--detached", "--json", "-m", self.rest]
        done = subprocess.run(command, input=sql, capture_output=True, text=True, timeout=300,
                              env={**os.environ, "STREAMKEEPER_LOGIN": self.login or ""})
        if done.returncode != 0:
            sys.exit(f"run: {done.stderr}")
        return json.loads(done.stdout)["jobid"]

    def state(self, job):
        return self.ask(f"/jobs/{job}/status")[1].get("status")

    def running(self, job):
        """Waits until all tasks of a job run."""
        def runs():
            shown = self.ask(f"/v1/streamkeeper/jobs/{job}")[1]
            states = [task["state"] for vertex in shown.get("vertices", []) for task in vertex["subtasks"]]
            return shown.get("state") == "RUNNING" and states and set(states) == {"RUNNING"}
        self.until(f"job {job} runs", runs)
        return job
