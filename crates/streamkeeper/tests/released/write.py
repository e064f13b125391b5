#!/usr/bin/env python3
"""write.py BINARY RELEASE: stores what a release leaves behind in the directory RELEASE beside this.

`stored.tar.gz` is the directory in which a cluster of that release has run. Its jobs (`jobs/*.sql`) read and write below the current
directory of the cluster, by way of /proc/self/cwd, so that they go on wherever it is unpacked:
- data/: the cluster's: a keeper, a running job, one that was cancelled and has retained its checkpoints, tables, a view, configuration
- savepoints/JOB/: of the other jobs
- out/: the rows that were committed before; expected/: all rows of an undisturbed run
"""

import pathlib
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).resolve().parent
ROWS = 3000
CATALOG = """
CREATE TABLE kept (id BIGINT, name STRING, PRIMARY KEY (id) NOT ENFORCED) COMMENT 'a table' WITH ('connector' = 'datagen', 'number-of-rows' = '3');
CREATE VIEW kept_view AS SELECT id, UPPER(name) AS name FROM kept WHERE id > 1;
"""


def stamp(minute: float) -> str:
    """A time of a day, by its minutes."""
    seconds = int(minute * 60)
    return f"2024-05-01 {seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"


def write_input(directory: pathlib.Path) -> None:
    """Trips in a slight disorder, fares for most of them, and the rates of the methods of payment."""
    chance = random.Random(1)
    directory.mkdir()
    trips, fares = [], []
    for trip in range(ROWS):
        minute = trip * 600 / ROWS
        zone = chance.choice(["", "centre", "harbour", "airport", "hills"])
        late = max(0.0, minute - chance.random() * 0.4)
        trips.append(f"{trip},{stamp(late)},{chance.randrange(60)},{zone},{chance.randrange(100, 4000) / 100}")
        if chance.random() < 0.8:
            paid = minute + chance.random() * 4
            fares.append((minute, f"{trip},{stamp(paid)},{chance.choice(['cash', 'card', 'app'])},{chance.randrange(20, 400) / 4}"))
    rates = [f"{method},{stamp(hour * 60)},{hour + 1}" for hour in range(10) for method in ("cash", "card", "app")]
    fares.sort()
    for name, lines in (("trips", trips), ("fares", [line for _, line in fares]), ("rates", rates)):
        (directory / f"{name}.csv").write_text("\n".join(lines) + "\n")


class Cluster:
    """A cluster in one process, and commands to it."""

    def __init__(self, binary: str, directory: pathlib.Path) -> None:
        self.binary, self.directory = binary, directory
        keys = ["rest.port=0", "jobmanager.rpc.port=0", "taskmanager.numberOfTaskSlots=8"]
        command = [binary, "standalone", "--data-dir", "data", "--zookeeper-port", "0", *(part for key in keys for part in ("--set", key))]
        self.process = subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        line = self.process.stdout.readline() if self.process.stdout else ""
        found = re.search(r"http://(\S+?);.*ZooKeeper on (\S+?);", line)
        if not found:
            raise SystemExit(f"the cluster does not start: {line}")
        self.rest, self.zookeeper = found.groups()
        # What jobs print is in a file as well.
        self.reader = subprocess.Popen(["cat"], stdin=self.process.stdout, stdout=subprocess.DEVNULL)

    def run(self, *words: str) -> str:
        """What a command prints; it must succeed."""
        return subprocess.run([self.binary, *words], cwd=self.directory, check=True, capture_output=True, text=True).stdout

    def submit(self, job: str) -> str:
        """The id of a job that runs now."""
        script = self.directory / "script.sql"
        script.write_text("".join((self.directory / "jobs" / f"{name}.sql").read_text() for name in ("tables", job)))
        printed = self.run("run", "-f", "script.sql", "-p", "1", "--detached", "--set", f"pipeline.name={job}", "-m", self.rest)
        script.unlink()
        return re.search(r"JobID (\w+)", printed)[1]

    def stop(self) -> None:
        """Ends it as an operator would."""
        self.process.terminate()
        self.process.wait(30)
        self.reader.wait(30)


def undisturbed(binary: str, directory: pathlib.Path, jobs: list[str]) -> None:
    """The rows of each job when nothing happens to it."""
    expected = directory / "expected"
    expected.mkdir()
    for job in jobs:
        text = "".join((directory / "jobs" / f"{name}.sql").read_text() for name in ("tables", job))
        text = re.sub(r", 'source.max-rows-per-second' = '\d+'", "", text)
        printed = subprocess.run([binary, "sql", "--quiet", "-e", text], cwd=directory, check=True, capture_output=True, text=True).stdout
        files = sorted((directory / "out" / job).glob("part-*"))
        (expected / job).write_text("".join(file.read_text() for file in files) or printed)
    shutil.rmtree(directory / "out")


def store(binary: str, directory: pathlib.Path) -> None:
    """Lets a cluster run, and stops it in the middle."""
    shutil.copytree(HERE / "jobs", directory / "jobs")
    write_input(directory / "in")
    jobs = sorted(path.stem for path in (HERE / "jobs").glob("*.sql") if path.stem != "tables")
    undisturbed(binary, directory, jobs)
    cluster = Cluster(binary, directory)
    cluster.run("run", "-e", CATALOG, "-m", cluster.rest)
    for threshold in (1, 2, 3):
        cluster.run("config", "set", "shared/rules", f'{{"threshold": {threshold}}}', "--comment", f"step {threshold}", "--zookeeper", cluster.zookeeper)
    # The last one is to run still when the cluster stops.
    for job in [*(job for job in jobs if job != "running"), "running"]:
        begun = time.monotonic()
        job_id = cluster.submit(job)
        time.sleep(max(0.0, 1.5 - (time.monotonic() - begun)))
        if job == "running":
            continue
        if job == "retained":
            cluster.run("cancel", job_id, "-m", cluster.rest)
            continue
        cluster.run("stop", job_id, "-p", str(directory / "savepoints"), "-m", cluster.rest)
        next((directory / "savepoints").glob("savepoint-*")).rename(directory / "savepoints" / job)
    cluster.stop()
    printed = "".join(path.read_text() for path in sorted((directory / "data" / "log").glob("*.out*")))
    (directory / "out" / "groups").write_text(printed)
    shutil.rmtree(directory / "data" / "log")


def main() -> None:
    """Writes the archive."""
    binary, release = str(pathlib.Path(sys.argv[1]).resolve()), HERE / sys.argv[2]
    release.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        store(binary, pathlib.Path(scratch))
        subprocess.run(["tar", "--sparse", "--owner=0", "--group=0", "-czf", release / "stored.tar.gz", "-C", scratch, "."], check=True)


if __name__ == "__main__":
    main()
