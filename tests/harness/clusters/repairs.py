"""A standalone cluster, and jobs from files into PostgreSQL that tests break and repair with the CLI."""

import itertools
import json
import os
import re
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from harness.checks import check, is_listening, until
from server import free_port

JOB_NUMBERS = itertools.count()


class Standalone:
    def __init__(self, binary: str, directory: str, *settings: str) -> None:
        self.binary = binary
        self.directory = Path(directory)
        self.port = free_port()
        keys = [f"rest.port={self.port}", "jobmanager.rpc.port=0", "taskmanager.numberOfTaskSlots=8", *settings]
        self.arguments = ["--data-dir", "data", "--zookeeper-port", str(free_port()), *(f"--set={key}" for key in keys)]
        self.start()

    def start(self) -> None:
        with open(self.directory / "log", "a") as log:
            self.process = subprocess.Popen([self.binary, "standalone", *self.arguments], cwd=self.directory, stdout=log, stderr=log)
        until("the cluster starts", lambda: is_listening(self.port) and self.get("/v1/streamkeeper/leader")["leads"])

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def get(self, path: str) -> Any:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}{path}", timeout=60) as response:
            return json.load(response)

    def post(self, path: str, body: object) -> Any:
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", json.dumps(body).encode(), {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)

    def cli(self, *words: str, succeeds: bool = True) -> str:
        """The output of a command, with its standard error."""
        done = subprocess.run([self.binary, *words, "-m", f"127.0.0.1:{self.port}"], cwd=self.directory, check=False, text=True,
                              stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=150)
        check((done.returncode == 0) == succeeds, f"{words} exited with {done.returncode}: {done.stdout}")
        return done.stdout


class Job:
    """A script with the tables `src` and `dst`. It has a database role of its own, and follows its job's id."""

    def __init__(self, cluster: Standalone, database: Any, query: str, columns: str = "k INT, v INT") -> None:
        self.cluster = cluster
        self.database = database
        self.name = f"job{next(JOB_NUMBERS)}"
        self.id = ""
        self.input = cluster.directory / self.name
        self.input.mkdir()

        database.execute(f"""CREATE ROLE {self.name} LOGIN PASSWORD 'one'; CREATE TABLE {self.name} (k int PRIMARY KEY, v text);
                             GRANT ALL ON {self.name} TO {self.name}""")
        self.script = f"""SET 'pipeline.name' = '{self.name}';
            CREATE TEMPORARY TABLE src ({columns}) WITH ('connector' = 'filesystem', 'path' = '{self.input}',
              'source.monitor-interval' = '100 ms', 'format' = 'json');
            CREATE TEMPORARY TABLE dst (k INT, v STRING, PRIMARY KEY (k) NOT ENFORCED) WITH ('connector' = 'jdbc', 'sink.max-retries' = '0',
              'url' = 'jdbc:postgresql://127.0.0.1:{database.info.port}/postgres', 'table-name' = '{self.name}',
              'username' = '{self.name}', 'password' = 'one');
            INSERT INTO dst {query}"""

    def edit(self, old: str, new: str) -> None:
        check(old in self.script, f"the script lacks {old}")
        self.script = self.script.replace(old, new)

    def set(self, key: str, value: str) -> None:
        self.edit("INSERT INTO", f"SET '{key}' = '{value}'; INSERT INTO")

    def add_source_option(self, key: str, value: str) -> None:
        self.edit("'source.monitor-interval'", f"'{key}' = '{value}', 'source.monitor-interval'")

    def put(self, *rows: object) -> None:
        """Adds a file of JSON objects or raw lines."""
        hidden = self.input / ".new"
        hidden.write_text("".join((row if isinstance(row, str) else json.dumps(row)) + "\n" for row in rows))
        hidden.rename(self.input / f"{len(os.listdir(self.input)):04}")

    def command(self, line: str, *more: str, succeeds: bool = True) -> str:
        """Runs a command line, in which JOB is this job and job.sql or FILE its script."""
        (self.cluster.directory / "job.sql").write_text(self.script)
        words = [{"JOB": self.id, "FILE": "job.sql"}.get(word, word) for word in line.removeprefix("streamkeeper ").split()]
        output = self.cluster.cli(*words, *more, succeeds=succeeds)
        if submitted := re.search(r"JobID (\w{32})|Job (\w{32}) runs the new version", output):
            self.id = submitted[1] or submitted[2]
        return output

    def run(self, *options: str) -> str:
        return self.command("run -d -f job.sql", *options)

    def details(self) -> Any:
        return self.cluster.get(f"/v1/streamkeeper/jobs/{self.id}")

    def checkpoint(self) -> None:
        self.command("checkpoint JOB")

    def await_error(self) -> str:
        return str(until("the job fails", lambda: self.details()["error"]))

    def rows(self) -> dict[int, str]:
        return dict(self.database.execute(f"TABLE {self.name}"))

    def await_rows(self, expected: dict[int, object]) -> None:
        texts = {key: None if value is None else str(value) for key, value in expected.items()}
        try:
            until(f"the sink has {texts}", lambda: self.rows() == texts)
        finally:
            print(f"the sink has {self.rows()}")

    def rotate_password(self) -> None:
        """Changes the password in the database and in the script, but not in the running job."""
        self.database.execute(f"ALTER ROLE {self.name} PASSWORD 'two'")
        self.database.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = %s", [self.name])
        self.edit("'one'", "'two'")

    def end(self) -> None:
        if self.id and self.details()["state"] not in ("FINISHED", "FAILED", "CANCELED"):
            self.command("cancel -d JOB")
