"""For ten kinds of trouble, the first alert and `doctor` name the root cause and nothing else.

Rules fire as soon as their conditions hold. With `--param default_rules=1` they keep their default delays, which shows how
long a diagnosis takes in production. The tests need a C compiler and util-linux.
"""

import contextlib
import json
import os
import re
import subprocess
import threading
import time

import pytest

from harness.checks import fail
from harness.paths import PROGRAMS
from harness.sampling import sampled
from processes import Cluster

SOON = {"for": "1 s"}
RULES = {
    "late-rows": {"for": "4 s"},
    "malformed-rows": {"for": "4 s"},
    "job-restarts": {"for": "6 s"},
    "zookeeper-latency": {"enabled": False},
    "zookeeper-disk": {"enabled": False},
    **{name: SOON for name in ("skew", "back-pressure", "no-checkpoint", "event-time", "slots", "memory", "clock")},
    # Before that it is not known that it is dead.
    "taskmanager-lost": {"for": "4 s"},
}
# What this machine suffers from itself is not what is tried.
MACHINE = {"checkpoint-disk": {"enabled": False}}
JOB = """SET 'pipeline.name' = '{name}';
SET 'execution.checkpointing.interval' = '1 s';
SET 'execution.checkpointing.tolerable-failed-checkpoints' = '1000000';
{sql}"""
TICKS = """CREATE TEMPORARY TABLE ticks (n BIGINT, k AS {key}) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}',
  'fields.n.min' = '0', 'fields.n.max' = '1000000');"""
# It takes about a millisecond for each row. Jobs with it get far more rows than the fastest machine can take.
SLOW = "CHAR_LENGTH(REGEXP_REPLACE(REPEAT(CAST({0} AS STRING) || 'x', 100), '[0-9]+x', 'y'))"
CLICKS = """CREATE TEMPORARY TABLE clicks (at TIMESTAMP(3), n INT, WATERMARK FOR at AS at) WITH ('connector' = 'filesystem',
  'path' = '{path}', 'format' = 'csv', 'csv.ignore-parse-errors' = 'true', 'source.monitor-interval' = '200 ms');
CREATE TEMPORARY TABLE counts (w TIMESTAMP(3), c INT) WITH ('connector' = 'blackhole');
INSERT INTO counts SELECT window_start, SUM(n) FROM TABLE(TUMBLE(TABLE clicks, DESCRIPTOR(at), INTERVAL '1' SECOND))
  GROUP BY window_start, window_end;"""


def ticks(sink, query, rate=50, key="n"):
    """A job that reads numbers."""
    table = f"CREATE TEMPORARY TABLE seen (n BIGINT) WITH ('connector' = '{sink}'); INSERT INTO seen {query};"
    return TICKS.format(rate=rate, key=key) + table


class Host(Cluster):
    """A cluster whose processes can ail. The last TaskManager prints into a pipe that nobody has to read."""

    def __init__(self, args, directory, task_managers):
        os.makedirs(directory)
        super().__init__(args.binary, f"keeper:{args.binary}", directory, job_managers=1, task_managers=task_managers, slots=2)
        self.args, self.began = args, time.monotonic()
        for what in ("disk", "clock"):
            subprocess.run(["cc", "-shared", "-fPIC", "-o", f"{directory}/{what}.so", f"{PROGRAMS}/faulty_{what}.c", "-ldl"], check=True)

    def within(self, name):
        # One clock is wrong, or any disk.
        libraries = [f"{self.directory}/{what}.so" for what in ("disk", *["clock"][:name == "tm0"])]
        return ["env", f"LD_PRELOAD={':'.join(libraries)}", f"AILING={self.directory}", "AILING_PATH=/checkpoints/"]

    def start(self, name):
        if name != self.workers[-1]:
            return super().start(name)
        with open(f"{self.directory}/logs/{name}.log", "a") as log:
            self.running[name] = subprocess.Popen(
                [*self.within(name), self.binary, "taskmanager", *self.keys_of(name)], stdout=subprocess.PIPE, stderr=log)

    def say(self, text):
        print(f"{time.monotonic() - self.began:6.1f} {text}", flush=True)

    def command(self, *words, text=None):
        done = subprocess.run([self.binary, *words], check=False, input=text, capture_output=True, text=True, timeout=60)
        return done.stdout if done.stdout else fail(f"{words}: {done.stderr}")

    def address(self):
        return f"127.0.0.1:{self.rest['jm0']}"

    def causes(self):
        return (self.ask("/v1/streamkeeper/alerts") or {"causes": []})["causes"]

    def doctor(self):
        """What is not as it should be."""
        found = json.loads(self.command("doctor", "--json", "-m", self.address(), "--zookeeper", self.server.address))["findings"]
        return {one["check"]: one["seen"] for one in found if one["severity"] != "ok"}

    def watch(self, more=None):
        settings = {"rules": MACHINE | ({} if self.args.default_rules else RULES | (more or {})), "settle": "1 s"}
        self.command("alerts", "set", "--file", "-", "-m", self.address(), text=json.dumps(settings))

    def set_up(self):
        self.start_all()
        self.leading()
        self.until("all TaskManagers", lambda: len((self.ask("/taskmanagers") or {"taskmanagers": []})["taskmanagers"]) == len(self.workers))
        self.watch()
        # That it has no slots to spare, either. ZooKeeper's latency depends on the load of the machine.
        self.usual = {*self.doctor(), "slots", "latency"}

    def submit_job(self, name, sql, *options):
        return self.submit(JOB.format(name=name, sql=sql), *options)

    @contextlib.contextmanager
    def runs(self, name, sql, *options):
        job = self.submit_job(name, sql, *options)
        self.wait_running(job)
        yield job
        self.ask(f"/jobs/{job}?mode=cancel", "PATCH")

    def tell(self, name, rule, *words):
        """The cause is told first, by all, and nothing else is."""
        began = time.monotonic()

        def is_first():
            found = self.causes()
            return found and found[0]["rule"] == rule and all(word in found[0]["text"] for word in words) and found
        found, took = self.until(f"{name}: {rule} is told first, with {words}", is_first, 90)
        if len(found) > 1:
            fail(f"{name}: other causes are told as well: {[one['text'] for one in found]}")
        others = {check: seen for check, seen in self.doctor().items() if check not in self.usual}
        if list(others) != [rule]:
            fail(f"{name}: doctor says {others}")
        self.say(f"{name}: after {time.monotonic() - began:.1f} s: {found[0]['text']}")
        return name, took

    def mended(self):
        self.until("the end of all alerts", lambda: self.causes() == [], 120)


def hot_key(host):
    """One key has nearly all rows, and its subtask does something slow with each."""
    key = "CASE WHEN MOD(n, 20) = 0 THEN CAST(MOD(n, 97) AS STRING) ELSE 'EWR' END"
    airports = "(SELECT DISTINCT k, 1 AS one FROM ticks) AS a"
    sql = ticks("blackhole", f"SELECT {SLOW.format('t.n + a.one')} FROM ticks AS t JOIN {airports} ON t.k = a.k", 20_000, key)
    with host.runs("flights", sql, "-p", "4"):
        return host.tell("hot key", "skew", "flights", "'EWR' accounts for")


def slow_function(host):
    """It is in the task of its source, where nobody is seen to wait."""
    with host.runs("texts", ticks("blackhole", f"SELECT {SLOW.format('n')} FROM ticks", 20_000), "-p", "1"):
        return host.tell("slow function", "back-pressure", "texts", "REGEXP_REPLACE")


def stuck_sink(host):
    """Nobody takes what is printed."""
    # Only here: on a busy machine any batch may take so long.
    host.watch({"task-hangs": {"threshold": 2}})
    with host.runs("prints", ticks("print", "SELECT n FROM ticks", 100_000), "-p", str(2 * len(host.workers))):
        told = host.tell("stuck database", "task-hangs", "prints", "writing to table seen")
        threading.Thread(target=lambda: [None for _ in host.running[host.workers[-1]].stdout], daemon=True).start()
        return told


@contextlib.contextmanager
def ailing(host, what, content=""):
    with open(f"{host.directory}/{what}", "w") as file:
        file.write(content)
    yield
    os.remove(f"{host.directory}/{what}")


def slow_disk(host):
    with host.runs("steady", ticks("blackhole", "SELECT COUNT(*) FROM ticks GROUP BY n")), ailing(host, "slow", "1500"):
        return host.tell("slow disk", "slow-checkpoint", "steady", "were spent writing the state")


def full_disk(host):
    with host.runs("steady", ticks("blackhole", "SELECT COUNT(*) FROM ticks GROUP BY n")), ailing(host, "full"):
        return host.tell("full disk", "no-checkpoint", "steady", "No space left on device")


def lost_worker(host):
    with host.runs("wide", ticks("blackhole", "SELECT COUNT(*) FROM ticks GROUP BY n"), "-p", str(2 * len(host.workers))):
        host.kill("tm1")
        told = host.tell("lost worker", "taskmanager-lost", "tm1")
        host.start("tm1")
        host.mended()
        return told


def wrong_clock(host):
    with host.runs("steady", ticks("blackhole", "SELECT COUNT(*) FROM ticks GROUP BY n")), ailing(host, "clock", "300"):
        return host.tell("wrong clock", "clock", "tm0", "300 s ahead")


def little_memory(host):
    """The process may have a little more than it has."""
    process = host.running["tm1"].pid
    with open(f"/proc/{process}/status") as status:
        size = int(re.search(r"VmSize:\s+(\d+) kB", status.read()).group(1)) << 10
    subprocess.run(["prlimit", f"--pid={process}", f"--as={size + size // 20}:"], check=True)
    told = host.tell("memory nearly gone", "memory", "tm1", "of memory is free")
    subprocess.run(["prlimit", f"--pid={process}", "--as=unlimited:"], check=True)
    return told


def rows(host, name, rule, lines, *words):
    """Files come, of which one has rows that cannot be used."""
    place = f"{host.directory}/{name.replace(' ', '-')}"
    os.makedirs(place)
    now = time.time()

    def write(file, found):
        with open(f"{host.directory}/{file}", "w") as new:
            new.writelines(f"{time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(at))}.000,{n}\n" for at, n in found)
        os.rename(f"{host.directory}/{file}", f"{place}/{file}")
    write("a", [(now, n) for n in range(100)])
    with host.runs("clicks", CLICKS.format(path=place)) as job:
        host.until("the first rows", lambda: sum(s["metrics"].get("numRecordsIn", 0) for s in host.job(job)["vertices"][0]["subtasks"]) >= 100)
        time.sleep(1)
        write("b", lines(now))
        return host.tell(name, rule, "clicks", *words)


def late_rows(host):
    return rows(host, "late rows", "late-rows", lambda now: [(now - 60, n) for n in range(100)], "dropped as late")


def poison(host):
    return rows(host, "poison records", "malformed-rows", lambda now: [(now, "x")] * 100, "were malformed")


# The faults of a group share a cluster, one after the other.
GROUPS = [[hot_key, slow_function, stuck_sink], [slow_disk, full_disk, lost_worker], [late_rows, poison, wrong_clock, little_memory]]


@pytest.mark.parametrize("faults", sampled(GROUPS, 3), ids=lambda faults: "-".join(fault.__name__ for fault in faults))
def test_root_cause_is_reported(parameters, directory, cleanup, faults):
    host = Host(parameters(default_rules=0), f"{directory}/cluster", task_managers=2)
    cleanup.callback(host.stop_all)
    host.set_up()
    for fault in faults:
        fault(host)
        host.mended()
