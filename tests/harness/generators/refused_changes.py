"""Seeded changes of a job or a materialized table, through each command that can make them.

A dry run must have the outcome of its command. Each remedy of a refusal is executed, on a fresh copy of the job. After
any change that passes, the job must process the retraction of an old row, and its rows must be possible ones.
"""

import itertools
import json
import random
import re
import sqlite3
from dataclasses import dataclass
from pathlib import Path

from harness.checks import until
from harness.clusters.projects import ProjectCluster, write_project
from harness.jobs.runner import with_clause
from harness.servers.postgres import Postgres

QUERIES = {
    "copy": "SELECT id AS k, n AS v FROM src",
    "filtered copy": "SELECT id AS k, n AS v FROM src WHERE n > 1",
    "sums": "SELECT g AS k, SUM(n) AS v FROM src GROUP BY g",
    "filtered sums": "SELECT g AS k, SUM(n) AS v FROM src WHERE n > 1 GROUP BY g",
    "maxima": "SELECT g AS k, MAX(n) AS v FROM src GROUP BY g",
    "other key": "SELECT id AS k, SUM(n + g) AS v FROM src GROUP BY id",
    "join": "SELECT a.id AS k, a.n + b.n AS v FROM src a JOIN src b ON a.g = b.id",
}
# Only a materialized table can gain a column.
WIDER_QUERY = "SELECT g AS k, SUM(n) AS v, MAX(n) AS w FROM src GROUP BY g"
COMMANDS = ["upgrade job", "apply job", "restore job", "resume job", "upgrade table", "apply table", "alter table"]
KEYS = {"--from-now": "execution.state-recovery.from-now", "--reread": "execution.state-recovery.reread"}
NAMES = (f"change{number}" for number in itertools.count())

Options = frozenset[str]


@dataclass(frozen=True)
class Change:
    command: str
    old: str
    new: str
    is_changelog: bool
    # Whether the input has lost its oldest file.
    has_gap: bool
    options: Options

    @classmethod
    def draw(cls, seed: int) -> Change:
        rng = random.Random(seed)
        command = COMMANDS[seed % len(COMMANDS)]
        old, new = rng.sample(sorted(QUERIES.values()), 2)
        if command.endswith("table") and rng.random() < 0.3:
            old, new = QUERIES["sums"], WIDER_QUERY
        options = frozenset(rng.choice([[], ["--from-now"], ["--from-now"]]))
        return cls(command, old, new, rng.random() < 0.5, rng.random() < 0.7, options)


@dataclass(frozen=True)
class Outcome:
    code: int
    message: str

    def remedies(self, options: Options, name: str) -> list[Options]:
        """The options of each remedy in the message. `name` is the argument that each flag must have."""
        flags = {key: flag for flag, key in KEYS.items()}
        found = []
        for text in re.findall(r"(?:Repeat the \w+:?\s(?:- )?|\n- |; or )((?:with|without|after) .*?), to ", self.message):
            added, _, removed = text.replace("without", "instead of").partition("instead of")
            words = re.findall(r"(--[a-z-]+)( [\w.]+)?", added)
            assert not name or all(argument == f" {name}" for _, argument in words), self.message
            settings = re.findall(r"\b(SET|RESET) '(.*?)'", text)
            plus = {flag for flag, _ in words} | {flags[key] for verb, key in settings if verb == "SET"}
            minus = set(re.findall(r"--[a-z-]+", removed)) | {flags[key] for verb, key in settings if verb == "RESET"}
            assert minus <= options and not plus & options and plus | minus, self.message
            found.append(options - minus | plus)
        assert bool(found) != ("No option overcomes that" in self.message), self.message
        return found


class Deployment:
    """The old version of a change, which runs until the deployment is closed."""

    def __init__(self, cluster: ProjectCluster, postgres: Postgres, change: Change) -> None:
        self.cluster, self.postgres, self.change = cluster, postgres, change
        self.name = next(NAMES)
        self.verb, kind = change.command.split()
        self.is_table = kind == "table"
        self.home = Path(cluster.directory) / self.name
        (self.home / "in").mkdir(parents=True)
        self.files = 0
        self.input = sqlite3.connect(":memory:")
        self.input.execute("CREATE TABLE src (id, g, n)")
        self.savepoint = ""

    def start(self) -> None:
        if not self.is_table:
            self.postgres.ask(f"CREATE TABLE {self.name} (k int PRIMARY KEY, v int)")
        self.feed([(1, 1, 1), (2, 2, 5)])
        self.feed([(3, 1, 70), (4, 2, 1), (5, 5, 3)])
        script = self.script(self.change.old)
        self.cluster.command(*(["apply", self.check_out(script)] if self.verb == "apply" else ["run", "-d", "-e", script]))
        self.await_result(self.change.old)
        self.cluster.command("checkpoint", self.job())

        if self.verb == "restore":
            self.savepoint = self.cluster.command("stop", self.job())[0].split()[-1]
        elif self.verb == "resume":
            self.cluster.command("cancel", self.job())
        if self.change.has_gap:
            (self.home / "in" / "0.json").unlink()

    def close(self) -> None:
        self.input.close()
        if self.is_table:
            assert self.cluster.query(f"DROP MATERIALIZED TABLE {self.name}") == []
        else:
            with self.cluster.begin("cancel", self.name) as client:
                client.communicate()

    def job(self) -> str:
        if not self.is_table:
            return self.name
        tables = self.cluster.ask("/v1/streamkeeper/tables", timeout=30)["tables"]
        return str(next(table["jobid"] for table in tables if table["name"] == self.name))

    def feed(self, rows: list[tuple[int, int, int]], deleted: tuple[int, int, int] | None = None) -> None:
        def record(row: tuple[int, int, int]) -> dict[str, int]:
            return dict(zip(["id", "g", "n"], row, strict=True))

        events: list[object] = [{"op": "c", "after": record(row)} if self.change.is_changelog else record(row) for row in rows]
        self.input.executemany("INSERT INTO src VALUES (?, ?, ?)", rows)
        if deleted and self.change.is_changelog:
            events.insert(0, {"op": "d", "before": record(deleted)})
            self.input.execute("DELETE FROM src WHERE id = ?", deleted[:1])
        (self.home / "next").write_text("".join(json.dumps(event) + "\n" for event in events))
        (self.home / "next").rename(self.home / "in" / f"{self.files}.json")
        self.files += 1

    def definition(self, query: str) -> str:
        query = query.replace("src", f"{self.name}_src")
        if self.is_table:
            return f"CREATE OR ALTER MATERIALIZED TABLE {self.name} AS {query};"
        return f"SET 'pipeline.name' = '{self.name}'; INSERT INTO {self.name}_sink {query} ON CONFLICT DO DEDUPLICATE;"

    def script(self, query: str) -> str:
        key, form = (" PRIMARY KEY NOT ENFORCED", "debezium-json") if self.change.is_changelog else ("", "json")
        source = {"connector": "filesystem", "path": f"{self.home}/in", "format": form, "source.monitor-interval": "100 ms"}
        sink = {"connector": "jdbc", "url": self.postgres.url, "username": "postgres", "password": "secret", "table-name": self.name}
        create = "CREATE TABLE" if self.verb == "apply" else "CREATE TABLE IF NOT EXISTS"
        return f"""SET 'execution.checkpointing.interval' = '200 ms';
            {create} {self.name}_src (id INT{key}, g INT, n INT) {with_clause(source)};
            {create} {self.name}_sink (k INT PRIMARY KEY NOT ENFORCED, v INT) {with_clause(sink)};
            {self.definition(query)}"""

    def check_out(self, script: str) -> Path:
        return write_project(self.home / "project", {"project.yaml": f"name: {self.name}", "all.sql": script.replace("OR ALTER ", "")})

    def rows(self) -> list[str]:
        if self.is_table:
            return self.cluster.query(f"SELECT k, v FROM {self.name}")
        return sorted(self.postgres.ask(f"TABLE {self.name}"))

    def result(self, query: str) -> list[str]:
        return sorted(f"{k},{v}" for k, v, *_ in self.input.execute(query))

    def await_result(self, query: str) -> None:
        until(f"{self.name} has {self.result(query)}", lambda: self.rows() == self.result(query))

    def request(self, options: Options, *flags: str) -> Outcome:
        script = self.script(self.change.new)
        words: list[object] = [*sorted(options), *flags]
        if self.verb == "alter":
            settings = "".join(f"SET '{KEYS[option]}' = 'true';" for option in options)
            words = ["sql", "-e", settings + script]
        elif self.verb == "apply":
            words = ["apply", self.check_out(script), *(word for option in options for word in (option, self.name)), *flags]
        elif self.verb == "restore":
            words = ["run", "-d", "-e", script, "-s", self.savepoint, *words]
        else:
            words = ["upgrade", self.job(), "-e", script, *words]
        if self.verb == "alter":
            words += ["-m", f"127.0.0.1:{self.cluster.rest['jm0']}"]
        with self.cluster.begin(*words) as client:
            output, errors = client.communicate(timeout=180)
        return Outcome(client.returncode, output + errors)

    def attempt(self, options: Options) -> list[Options] | None:
        """Makes the change. Returns the remedies if it is refused."""
        rows = self.rows()
        dry_run = None if self.verb in ("restore", "alter") else self.request(options, "--dry-run")
        real = self.request(options)
        assert real.code in (0, 2), real.message
        assert not dry_run or dry_run.code == real.code, f"{dry_run}\n{real}"
        if real.code == 0:
            self.check_rows(options)
            return None

        argument = self.name if self.verb == "apply" else ""
        remedies = real.remedies(options, argument)
        assert not dry_run or dry_run.remedies(options, argument) == remedies, f"{dry_run}\n{real}"
        assert not remedies or ("SET '" in real.message) == (self.verb == "alter"), real.message
        assert self.rows() == rows
        return remedies

    def check_rows(self, options: Options) -> None:
        self.feed([(6, 1, 2), (9, 9, 900)], deleted=(3, 1, 70))
        if "--from-now" not in options:
            if self.change.has_gap:
                self.input.execute("DELETE FROM src WHERE id <= 2")
            self.await_result(self.change.new)
            return

        last = next(row for row in self.result(self.change.new) if row.startswith("9,"))
        until(f"{self.name} has {last}", lambda: last in self.rows())
        self.cluster.command("checkpoint", self.job())
        assert not any(",-" in row for row in self.rows()), self.rows()


def check_change(cluster: ProjectCluster, postgres: Postgres, change: Change) -> list[Options] | None:
    """Makes a change, or else follows each of its remedies, which it returns."""
    def deploy() -> Deployment:
        deployment = Deployment(cluster, postgres, change)
        deployment.start()
        return deployment

    deployment = deploy()
    remedies = deployment.attempt(change.options)
    for number, options in enumerate(remedies or []):
        if number > 0:
            deployment.close()
            deployment = deploy()
        assert deployment.attempt(options) is None, f"the remedy {sorted(options)} is refused"
    deployment.close()
    return remedies
