"""A cluster to which tests apply projects, and the random histories of one project."""

import json
import os
import random
import shutil
import subprocess
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from harness.checks import until
from harness.servers.postgres import Postgres
from processes import Cluster
from server import free_port

Report = dict[str, Any]


class ProjectCluster(Cluster):
    """Clients find its leader in ZooKeeper, so they follow a failover."""

    def __init__(self, binary: str, directory: str, job_managers: int = 1, slots: int = 16) -> None:
        keys = [f"execution.checkpointing.savepoint-dir={directory}/savepoints", "table.local-time-zone=UTC"]
        super().__init__(binary, f"keeper:{binary}", directory, job_managers=job_managers, task_managers=1, slots=slots, keys=keys)
        self.ports = {name: free_port() for name in self.rest}

    def keys_of(self, name: str) -> list[str]:
        keys: list[str] = super().keys_of(name)
        return keys + (["--set", f"sql.postgres.port={self.ports[name]}"] if name in self.ports else [])

    def begin(self, *words: object) -> subprocess.Popen[str]:
        """Starts a client."""
        command = [self.binary, *map(str, words), "--set", f"high-availability.zookeeper.quorum={self.server.address}"]
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                                env={**os.environ, "STREAMKEEPER_CONF": "/dev/null"}, cwd=self.directory)

    def command(self, *words: object, code: int = 0, seconds: float = 180) -> tuple[str, str]:
        """The output and the errors of a client that exits with `code`."""
        with self.begin(*words) as client:
            try:
                output, errors = client.communicate(timeout=seconds)
            except subprocess.TimeoutExpired:
                client.kill()
                output, errors = client.communicate()
        assert client.returncode == code, f"{words} has exited with {client.returncode}:\n{output}{errors}"
        return output, errors

    def apply(self, project: Path, *options: str, code: int = 0, seconds: float = 180) -> Report:
        report: Report = json.loads(self.command("apply", project, "--json", *options, code=code, seconds=seconds)[0])
        return report

    def query(self, statement: str) -> list[str]:
        """The sorted rows, or the error."""
        hosts = ",".join(f"127.0.0.1:{port}" for port in self.ports.values())
        done = subprocess.run(["psql", "-XwqAtF", ",", "-d", f"postgresql://test@{hosts}/test", "-c", statement],
                              text=True, capture_output=True, check=False, timeout=120)
        return sorted(done.stdout.splitlines()) if done.returncode == 0 else [done.stderr]

    def fingerprint(self) -> object:
        """What any change of the catalog, a job, a document or a project alters."""
        def get(path: str) -> Any:
            return until(path, lambda: self.ask(f"/v1/streamkeeper/{path}", timeout=30))

        live = [job["jobid"] for job in get("jobs")["jobs"] if job["state"] not in ("CANCELED", "FAILED", "FINISHED")]
        jobs = {job: get(f"jobs/{job}") for job in live}
        # A replaced job may still be ending, and the leader cancels those that its predecessor never linked to a table.
        table_jobs = {table["jobid"] for table in get("tables")["tables"]}
        upgrades = {job: (details["upgrade"] or {}).get("id") for job, details in jobs.items()
                    if job in table_jobs or not details["name"].startswith("materialized table ")}
        # A job that has taken a table over shows its own backfill until that is cleaned up.
        upgrades = {job: None if upgrade == job else upgrade for job, upgrade in upgrades.items()}
        definitions = {(entry["database"], entry["object"]): entry["content"]["statement"] for entry in get("catalog")["objects"]}
        return definitions, table_jobs, upgrades, get("config")["in_force"], get("projects")


def changes(report: Report) -> dict[str, str]:
    """The action on each object that changes."""
    return {entry["name"]: entry["action"] for entry in report["objects"] if entry["changes"]}


def write_project(directory: Path, files: dict[str, str]) -> Path:
    """Replaces the directory's contents, as a checkout does."""
    shutil.rmtree(directory, ignore_errors=True)
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory


@dataclass(frozen=True)
class Commit:
    """One version of the shop: events, a view, chained tables, a keyed sink in PostgreSQL, and an append-only one."""

    minimum: int = 0
    factor: int = 1
    # `totals` has the column `n`, which `summary` and the keyed sink use.
    counts: bool = False
    bonus: int = 0
    has_largest: bool = False
    has_audit: bool = True
    parallelism: int = 1
    limit: int = 1

    def edited(self, rng: random.Random) -> Commit:
        edits: dict[str, Any] = {
            "minimum": rng.choice([0, 30, 60]), "factor": self.factor + 1, "counts": not self.counts, "bonus": self.bonus + 1,
            "has_largest": not self.has_largest, "has_audit": not self.has_audit, "parallelism": 3 - self.parallelism,
            "limit": self.limit + 1,
        }
        return replace(self, **dict(rng.sample(sorted(edits.items()), rng.randint(1, 3))))


@dataclass
class Shop:
    """A project in a database of its own, with its input and the oracle for its results."""

    cluster: ProjectCluster
    postgres: Postgres
    name: str
    events: list[tuple[int, int, int]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.home = Path(self.cluster.directory) / self.name
        (self.home / "events").mkdir(parents=True)
        self.postgres.ask(f"CREATE TABLE {self.name} (k INT PRIMARY KEY, amount BIGINT)")
        self.add_events(random.Random(0))

    def add_events(self, rng: random.Random) -> None:
        rows = [(len(self.events) + n, rng.randrange(8), rng.randrange(100)) for n in range(6)]
        self.events += rows
        (self.home / "incomplete").write_text("".join(f"{id},{k},{amount}\n" for id, k, amount in rows))
        (self.home / "incomplete").rename(self.home / "events" / f"{len(self.events):05}.csv")

    def files(self, commit: Commit) -> dict[str, str]:
        use = "USE ${var:shop};"
        files = {
            "project.yaml": f"name: {self.name}\nvariables: {{shop: {self.name}}}\nsettings: {{execution.checkpointing.interval: 200 ms}}",
            "sources.sql": f"""CREATE DATABASE ${{var:shop}}; {use}
                CREATE TABLE events (id INT, k INT, amount BIGINT) WITH ('connector' = 'filesystem', 'path' = '{self.home}/events',
                  'format' = 'csv', 'source.monitor-interval' = '100 ms');""",
            "model/paid.sql": f"{use} CREATE VIEW paid AS SELECT k, amount * {commit.factor} AS amount FROM events WHERE amount >= {commit.minimum}",
            "model/chain.sql": f"""{use}
                CREATE MATERIALIZED TABLE summary FRESHNESS = INTERVAL '0.2' SECOND AS
                  SELECT MOD(k, 2) AS parity, SUM({"total + n" if commit.counts else "total"}) AS total FROM totals GROUP BY MOD(k, 2);
                CREATE MATERIALIZED TABLE totals FRESHNESS = INTERVAL '0.2' SECOND AS
                  SELECT k, SUM(amount) AS total {", COUNT(*) AS n" if commit.counts else ""} FROM paid GROUP BY k;""",
            "export.sql": f"""{use} SET 'pipeline.name' = '${{var:shop}}-export';
                INSERT INTO exported SELECT k, total + {commit.bonus} {"+ n" if commit.counts else ""} FROM totals;
                CREATE TABLE exported (k INT, amount BIGINT, PRIMARY KEY (k) NOT ENFORCED) WITH ('connector' = 'jdbc',
                  'url' = '{self.postgres.url}', 'table-name' = '{self.name}', 'username' = 'postgres', 'password' = 'unchecked');""",
            f"config/{self.name}.yaml": f"limit: {commit.limit}",
        }
        if commit.has_largest:
            files["model/largest.sql"] = f"""{use}
                CREATE MATERIALIZED TABLE largest FRESHNESS = INTERVAL '0.2' SECOND AS SELECT MAX(total) AS total FROM summary"""
        if commit.has_audit:
            files["audit.sql"] = f"""{use} SET 'parallelism.default' = '{commit.parallelism}'; SET 'pipeline.name' = '${{var:shop}}-audit';
                CREATE TABLE audited (id INT) WITH ('connector' = 'filesystem', 'path' = '{self.home}/audit', 'format' = 'csv',
                  'sink.rolling-policy.rollover-interval' = '100 ms');
                INSERT INTO audited SELECT id FROM events;"""
        return files

    def check_out(self, commit: Commit, directory: str = "project") -> Path:
        return write_project(self.home / directory, self.files(commit))

    def expected(self, commit: Commit) -> dict[str, object]:
        totals: dict[int, list[int]] = {}
        for _, k, amount in self.events:
            if amount >= commit.minimum:
                totals.setdefault(k, []).append(amount * commit.factor)
        scores = {k: sum(amounts) + commit.counts * len(amounts) for k, amounts in totals.items()}
        summary = {parity: sum(score for k, score in scores.items() if k % 2 == parity) for parity in {k % 2 for k in scores}}
        return {
            "totals": sorted(f"{k},{sum(amounts)}" + commit.counts * f",{len(amounts)}" for k, amounts in totals.items()),
            "summary": sorted(f"{parity},{total}" for parity, total in summary.items()),
            "largest": [str(max(summary.values()))] if commit.has_largest else None,
            "exported": sorted(f"{k},{score + commit.bonus}" for k, score in scores.items()),
            "audited": [id for id, _, _ in self.events] if commit.has_audit else None,
            "document": {"limit": commit.limit},
        }

    def actual(self) -> dict[str, object]:
        def rows(table: str) -> list[str] | None:
            found = self.cluster.query(f"SELECT * FROM {self.name}.{table}")
            return None if "does not exist" in "".join(found) else found

        jobs = (self.cluster.ask("/v1/streamkeeper/jobs") or {}).get("jobs", [])
        audits = any(job["name"] == f"{self.name}-audit" and job["state"] != "CANCELED" for job in jobs)
        audited = sorted(int(id) for path in self.home.glob("audit/part-*") for id in path.read_text().split())
        return {
            **{table: rows(table) for table in ("totals", "summary", "largest")},
            "exported": sorted(self.postgres.ask(f"SELECT * FROM {self.name}")),
            "audited": audited if audits else None,
            "document": (self.cluster.ask(f"/v1/streamkeeper/config/{self.name}") or {}).get("data"),
        }

    def check(self, commit: Commit) -> None:
        """All results become those of `commit`, and applying it again from another directory changes nothing."""
        deadline = time.monotonic() + 60
        while (actual := self.actual()) != self.expected(commit) and time.monotonic() < deadline:
            time.sleep(0.3)
        assert actual == self.expected(commit), f"{actual} != {self.expected(commit)}"

        before = self.cluster.fingerprint()
        report = self.cluster.apply(self.check_out(commit, "other checkout"), "--prune")
        assert changes(report) == {}, report
        after = self.cluster.fingerprint()
        assert after == before, f"{after} != {before}"

    def drop(self) -> None:
        self.cluster.apply(write_project(self.home / "project", {"project.yaml": f"name: {self.name}"}), "--prune")


def interrupt(shop: Shop, commit: Commit, victim: str, rng: random.Random) -> None:
    """Kills the client or the leader at some point after an apply has begun."""
    cluster = shop.cluster
    with cluster.begin("apply", shop.check_out(commit), "--prune") as client:
        assert client.stdout
        client.stdout.readline()
        time.sleep(rng.choice([0, 0.1, 0.5, 3]) * rng.random())
        if victim == "leader":
            leader = cluster.leading()[0]
            cluster.kill(leader)
            cluster.start(leader)
            cluster.leading()
        client.kill()


def run_history(cluster: ProjectCluster, postgres: Postgres, seed: int, steps: int) -> None:
    """Edits and rolls back a project. An interrupted apply is followed by the same commit, or by the next step's."""
    rng = random.Random(seed)
    shop = Shop(cluster, postgres, f"shop_{seed}")
    commits = [Commit()]
    for step in range(steps):
        if step > 0:
            is_rollback = len(commits) > 1 and rng.random() < 0.35
            commits.append(commits[-2] if is_rollback else commits[-1].edited(rng))
        victim = rng.choice([None, None, "client", "client", "leader"])
        is_abandoned = victim and step < steps - 1 and rng.random() < 0.4
        print(f"seed {seed}, step {step}: {commits[-1]}, kill {victim}, abandoned: {bool(is_abandoned)}", flush=True)

        shop.add_events(rng)
        if victim:
            interrupt(shop, commits[-1], victim, rng)
        if not is_abandoned:
            print(changes(cluster.apply(shop.check_out(commits[-1]), "--prune")), flush=True)
            shop.add_events(rng)
            shop.check(commits[-1])
    shop.drop()
