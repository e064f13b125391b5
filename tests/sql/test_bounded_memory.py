"""Each stateful SQL operator handles ten times more state than its memory budget, through a kill and a restore.

A case runs under `ulimit -v` and `ulimit -n`. The job is killed once a checkpoint holds ten times the budget, and restored at
another parallelism with more input to come. State must spill, the rows must equal the oracle's, and peak resident memory must
stay within the budget plus OVERHEAD_MIB.

The short round uses a budget of 1 MiB, which suits a debug binary. Its state is smaller than OVERHEAD_MIB, so only `--long`
shows that memory does not grow with the state.
"""

import collections
import contextlib
import dataclasses
import glob
import hashlib
import itertools
import json
import os
import re
import subprocess
import time
from collections.abc import Callable

import pytest

from harness.checks import until
from harness.jobs.checkpoints import Files, latest, log_of
from harness.peers.postgres_drivers import connect, outcome
from server import free_port

MIB = 1 << 20
# What a process may take beside its budget: code, batches in flight, and buffers of files and checkpoints (docs/operations/operations.md).
OVERHEAD_MIB = 250
# Mostly reserved and never touched: thread stacks and the allocator's arenas.
ADDRESS_SPACE_MIB = 2000
STATE_FACTOR = 10
RUN_TIMEOUT_S = 600
PAD_BYTES = 4096
# The rate limit keeps batches at 2 MiB, so that the state decides the peak, and not the rows in flight.
ROWS_PER_SECOND = 10_000
MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000

# `head` has one row for each key, and fills the state. `tail` returns to a quarter of the keys. It trickles until the kill, which keeps
# the job alive and all windows open however slow the machine is.
TABLE = """
CREATE TABLE {name} (
  n BIGINT,
  k AS MOD(n * 7919, {keys}),
  pad AS REPEAT(MD5(CAST(MOD(n * 7919, {keys}) AS STRING)), {repeats}),
  ts AS TO_TIMESTAMP_LTZ(1700006400000 + n * {step}, 3),
  WATERMARK FOR ts AS ts - INTERVAL {delay}
) WITH ('connector' = 'filesystem', 'path' = 'file://{data}/{name}.csv', 'format' = 'csv', 'source.max-rows-per-second' = '{rate}');
"""
SCRIPT = """
SET 'table.local-time-zone' = 'UTC';
SET 'execution.runtime-mode' = '{mode}';
SET 'execution.checkpointing.interval' = '{interval}';
SET 'execution.checkpointing.dir' = 'file://{directory}/checkpoints';
{tables}
CREATE VIEW events AS SELECT * FROM head UNION ALL SELECT * FROM tail;
CREATE TABLE results (tag STRING, a BIGINT, b BIGINT{key})
  WITH ('connector' = 'filesystem', 'path' = 'file://{directory}/out', 'format' = '{format}');
INSERT INTO results SELECT {tag}, a, b FROM ({query}) {on_conflict};
"""

Event = collections.namedtuple("Event", "n k tag ms")


@dataclasses.dataclass(frozen=True)
class Case:
    """A query with the columns pad, a and b, and the oracle that computes (tag, a, b) from the events."""

    name: str
    query: str
    oracle: Callable
    mode: str = "streaming"
    updates: bool = False
    # With an ORDER BY, the rows have to come in the oracle's order.
    ordered: bool = False
    # The sink has the primary key `a`, and the state is that of ON CONFLICT.
    upserts: bool = False
    # The watermark advances, so the state is the operator's history. Otherwise it is the rows that wait for the watermark.
    advances: bool = False
    # Definitions of further tables.
    tables: str = ""


def groups(events, key=lambda e: e.k):
    """The events of each key, in the order of time."""
    found = collections.defaultdict(list)
    for event in events:
        found[key(event)].append(event)
    return found.values()


def totals(all_groups):
    return [(rows[0].tag, len(rows), sum(e.n for e in rows)) for rows in all_groups]


def pairs(all_groups, matches=lambda a, b: True):
    return [(a.tag, a.n, b.n) for rows in all_groups for a in rows for b in rows if matches(a, b)]


def running_sums(events):
    return [(e.tag, e.n, total) for rows in groups(events) for e, total in zip(rows, itertools.accumulate(e.n for e in rows), strict=True)]


def windows(events, ends):
    """The events of each key and window. `ends` lists the windows of a time."""
    found = collections.defaultdict(list)
    for event in events:
        for end in ends(event.ms):
            found[event.k, end].append(event)
    return found.values()


def tumble(events):
    return windows(events, lambda ms: [ms // (12 * HOUR)])


def sessions(events):
    for rows in groups(events):
        start = 0
        for end in range(1, len(rows) + 1):
            if end == len(rows) or rows[end].ms - rows[end - 1].ms > 30 * HOUR:
                yield rows[start:end]
                start = end


def leads(events):
    for rows in groups(events, lambda e: e.n % 500):
        yield from ((after.tag, e.n, len(rows)) for e, after in zip(rows, [*rows[1:], rows[-1]], strict=True))


TOTALS = "SELECT MAX(pad) AS pad, COUNT(*) AS a, SUM(n) AS b FROM"
BY_WINDOW = "GROUP BY k, window_start, window_end"
TUMBLE = "TABLE(TUMBLE(TABLE events, DESCRIPTOR(ts), INTERVAL '12' HOUR))"
SESSION = "TABLE(SESSION(TABLE events PARTITION BY k, DESCRIPTOR(ts), INTERVAL '30' HOUR))"
PAIRS = "SELECT l.pad, l.n AS a, r.n AS b FROM"


def first_by(order, source="events", partition="k", ranks="= 1"):
    numbered = f"SELECT *, ROW_NUMBER() OVER (PARTITION BY {partition} ORDER BY {order}) AS place FROM {source}"
    return f"SELECT pad, n AS a, k AS b FROM ({numbered}) WHERE place {ranks}"


CASES = [
    Case("group-by", f"{TOTALS} events GROUP BY k", lambda events: totals(groups(events)), updates=True),
    Case("group-by-batch", f"{TOTALS} events GROUP BY k", lambda events: totals(groups(events)), mode="batch"),
    Case("distinct", "SELECT DISTINCT pad, k AS a, k AS b FROM events", lambda events: {(e.tag, e.k, e.k) for e in events}),
    Case(
        "count-distinct",
        "SELECT 'all' AS pad, MOD(k, 2) AS a, COUNT(DISTINCT pad) AS b FROM events GROUP BY MOD(k, 2)",
        lambda events: [("all", rows[0].k % 2, len({e.k for e in rows})) for rows in groups(events, lambda e: e.k % 2)],
        updates=True,
    ),
    Case("first-row", first_by("ts", partition="pad"), lambda events: [(rows[0].tag, rows[0].n, rows[0].k) for rows in groups(events)], advances=True),
    Case("last-row", first_by("ts DESC"), lambda events: [(rows[-1].tag, rows[-1].n, rows[0].k) for rows in groups(events)], updates=True),
    Case(
        "top-n",
        first_by("n DESC", ranks="<= 2"),
        lambda events: [(e.tag, e.n, e.k) for rows in groups(events) for e in rows[-2:]],
        updates=True,
    ),
    Case("join", f"{PAIRS} events l JOIN events r ON l.k = r.k", lambda events: pairs(groups(events))),
    Case(
        "join-hot-key",
        f"{PAIRS} events l JOIN (SELECT n, k FROM events WHERE k < 2) r ON MOD(l.k, 2) = r.k",
        lambda events: [(e.tag, e.n, hot.n) for hot in events if hot.k < 2 for e in events if e.k % 2 == hot.k],
    ),
    Case(
        "interval-join",
        f"{PAIRS} events l JOIN events r ON l.k = r.k AND r.ts BETWEEN l.ts AND l.ts + INTERVAL '2' DAY",
        lambda events: pairs(groups(events), lambda a, b: a.ms <= b.ms),
    ),
    Case(
        "temporal-join",
        """WITH versions AS (SELECT k, n, ts, pad FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY ts DESC) AS place FROM head) WHERE place = 1)
           SELECT r.pad, l.n AS a, r.n AS b FROM events l JOIN versions FOR SYSTEM_TIME AS OF l.ts r ON l.k = r.k""",
        lambda events: [(e.tag, e.n, rows[0].n) for rows in groups(events) for e in rows],
        advances=True,
    ),
    Case(
        "window-join",
        f"""{PAIRS} (SELECT * FROM {TUMBLE}) l JOIN (SELECT * FROM {TUMBLE}) r
            ON l.k = r.k AND l.window_start = r.window_start AND l.window_end = r.window_end""",
        lambda events: pairs(tumble(events)),
    ),
    Case(
        "window-top-n",
        first_by("n DESC", TUMBLE, "window_start, window_end, k", "<= 2"),
        lambda events: [(e.tag, e.n, e.k) for rows in tumble(events) for e in rows[-2:]],
    ),
    Case(
        "window-top-n-many-windows",
        first_by("n DESC", TUMBLE.replace("'12' HOUR", "'1' MINUTE"), "window_start, window_end, k", "<= 2"),
        lambda events: [(e.tag, e.n, e.k) for e in events],
    ),
    Case("tumble", f"{TOTALS} {TUMBLE} {BY_WINDOW}", lambda events: totals(tumble(events))),
    Case(
        "hop-many-slices",
        f"{TOTALS} TABLE(HOP(TABLE events, DESCRIPTOR(ts), INTERVAL '1' MINUTE, INTERVAL '2' MINUTE)) {BY_WINDOW}",
        lambda events: totals(windows(events, lambda ms: [ms // MINUTE, ms // MINUTE + 1])),
    ),
    Case(
        "cumulate",
        f"{TOTALS} TABLE(CUMULATE(TABLE events, DESCRIPTOR(ts), INTERVAL '1' DAY, INTERVAL '2' DAY)) {BY_WINDOW}",
        lambda events: totals(windows(events, lambda ms: range(ms // DAY, 2))),
    ),
    Case("session", f"{TOTALS} {SESSION} {BY_WINDOW}", lambda events: totals(sessions(events))),
    Case(
        "session-table-function",
        f"SELECT pad, n AS a, CAST(TIMESTAMPDIFF(HOUR, window_start, window_end) AS BIGINT) AS b FROM {SESSION}",
        lambda events: [(e.tag, e.n, (rows[-1].ms - rows[0].ms) // HOUR + 30) for rows in sessions(events) for e in rows],
    ),
    Case(
        "over",
        """SELECT MAX(pad) OVER recent AS pad, n AS a, SUM(n) OVER recent AS b FROM events
           WINDOW recent AS (PARTITION BY k ORDER BY ts ROWS BETWEEN 2 PRECEDING AND CURRENT ROW)""",
        running_sums,
        advances=True,
    ),
    Case("over-any-order", "SELECT pad, n AS a, SUM(n) OVER (PARTITION BY k ORDER BY n) AS b FROM events", running_sums, updates=True),
    Case(
        "over-batch",
        """SELECT LEAD(pad, 1, pad) OVER (PARTITION BY MOD(n, 500) ORDER BY n) AS pad, n AS a, COUNT(*) OVER (PARTITION BY MOD(n, 500)) AS b
           FROM events""",
        leads,
        mode="batch",
    ),
    Case(
        "match-recognize",
        """SELECT * FROM events MATCH_RECOGNIZE (PARTITION BY k ORDER BY ts MEASURES X.pad AS pad, X.n AS a, Y.n AS b
           PATTERN (X Y) DEFINE Y AS Y.n > X.n)""",
        lambda events: pairs(groups(events), lambda a, b: a.n < b.n),
        advances=True,
    ),
    Case(
        "order-by",
        "SELECT pad, k AS a, n AS b FROM events ORDER BY k DESC, n LIMIT 1000000000",
        lambda events: [(e.tag, e.k, e.n) for e in sorted(events, key=lambda e: (-e.k, e.n))],
        ordered=True,
    ),
    Case(
        "order-by-updates",
        f"SELECT * FROM ({first_by('ts DESC')}) ORDER BY b LIMIT 1000000000",
        lambda events: sorted(((rows[-1].tag, rows[-1].n, rows[0].k) for rows in groups(events)), key=lambda row: row[2]),
        ordered=True,
    ),
    Case("on-conflict", "SELECT pad, k AS a, k AS b FROM events", lambda events: {(e.tag, e.k, e.k) for e in events}, updates=True, upserts=True),
]
CASES += [dataclasses.replace(case, name=f"{case.name}-backlog", advances=False) for case in CASES if case.advances]

# It ends at a fixed offset, which the topic reaches only after the kill.
UPSERT_TABLE = """
CREATE TABLE upserts (k BIGINT, n BIGINT, pad STRING, PRIMARY KEY (k) NOT ENFORCED) WITH (
  'connector' = 'upsert-kafka', 'properties.bootstrap.servers' = '{address}', 'topic' = 'upserts', 'key.format' = 'json', 'value.format' = 'json',
  'scan.bounded.mode' = 'specific-offsets', 'scan.bounded.specific-offsets' = 'partition:0,offset:{end}');
"""


@dataclasses.dataclass(frozen=True)
class Input:
    """The tables `head` and `tail` as files, and their rows for the oracles."""

    directory: str
    keys: int
    events: list


def write_input(directory, budget):
    # A tenth more than the factor needs. Odd, and no multiple of 7919, so that `k` is a permutation.
    keys = next(n for n in itertools.count((STATE_FACTOR + 1) * budget * MIB // PAD_BYTES | 1, 2) if n % 7919)
    events = []
    for table, rows in (("head", range(keys)), ("tail", range(keys, keys + keys // 4))):
        with open(f"{directory}/{table}.csv", "w") as file:
            file.writelines(f"{n}\n" for n in rows)
        for n in rows:
            k = n * 7919 % keys
            events.append(Event(n, k, hashlib.md5(str(k).encode()).hexdigest()[-8:], n * (DAY // keys)))
    return Input(directory, keys, events)


def script(case, data, directory, tail_rate, interval):
    def table(name, rate):
        delay = "'1' SECOND" if case.advances else "'30' DAY"
        return TABLE.format(name=name, data=data.directory, keys=data.keys, repeats=PAD_BYTES // 32, step=DAY // data.keys, rate=rate, delay=delay)

    tables = table("head", ROWS_PER_SECOND) + table("tail", tail_rate) + case.tables
    return SCRIPT.format(
        mode=case.mode,
        interval=interval,
        directory=directory,
        tables=tables,
        format="debezium-json" if case.updates else "csv",
        query=case.query,
        tag="pad" if case.upserts else "RIGHT(pad, 8)",
        key=", PRIMARY KEY (a) NOT ENFORCED" if case.upserts else "",
        on_conflict="ON CONFLICT DO DEDUPLICATE" if case.upserts else "",
    )


class Failure(Exception):
    """A case has failed."""


@contextlib.contextmanager
def limited_process(args, directory, arguments):
    """The binary with the memory budget and the `ulimit`s. It is killed on exit."""
    limits = f'ulimit -v {ADDRESS_SPACE_MIB << 10} && ulimit -n {args.open_files} && exec "$@"'
    command = ["bash", "-c", limits, "bash", args.binary, *arguments]
    command += ["--set", f"taskmanager.memory.managed.size={args.budget}m", "--set", f"io.tmp.dirs={directory}/spill"]
    with open(f"{directory}/log", "ab") as log:
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield child
    finally:
        child.kill()
        child.wait()


def peak_mib(child):
    """Peak resident memory, or 0 once the process has exited. Not ru_maxrss, which includes this script's memory from before the exec."""
    with open(f"/proc/{child.pid}/status") as status:
        return max((int(kib) >> 10 for kib in re.findall(r"VmHWM:\s+(\d+)", status.read())), default=0)


def run(args, directory, sql, options, kill_when=None):
    """Runs a job to its end, or kills it once `kill_when` holds. Returns its peak resident memory in MiB."""
    with open(f"{directory}/job.sql", "w") as file:
        file.write(sql)
    peak, deadline = 0, time.monotonic() + RUN_TIMEOUT_S
    with limited_process(args, directory, ["sql", "-f", f"{directory}/job.sql", "--quiet", *options]) as child:
        while child.poll() is None:
            is_due = kill_when and kill_when()
            peak = max(peak, peak_mib(child))
            if "Too many open files" in log_of(directory):
                raise Failure(f"file descriptors ran out: {log_of(directory)[-1000:]}")
            if is_due:
                return peak
            if time.monotonic() > deadline:
                raise Failure(f"no {'large checkpoint' if kill_when else 'end'} within {RUN_TIMEOUT_S} s: {log_of(directory)[-1000:]}")
            time.sleep(0.1)
    if child.returncode != 0:
        raise Failure(f"exit code {child.returncode} {'before the kill' if kill_when else 'after the restore'}: {log_of(directory)[-1000:]}")
    if kill_when:
        raise Failure(f"the job has ended without a large checkpoint: {log_of(directory)[-1000:]}")
    return peak


def checkpoint_bytes(stored):
    try:
        return sum(state["length"] for state in latest(stored)[0]["states"])
    except (StopIteration, FileNotFoundError):
        # There is none yet, or a later one has just replaced it.
        return 0


def read_results(case, directory):
    """The committed rows; of a changelog, those that it adds up to."""
    lines = []
    for path in sorted(glob.glob(f"{directory}/out/part-*"), key=lambda path: int(re.findall(r"\d+", path)[-1])):
        with open(path) as file:
            lines += file.read().splitlines()
    if not case.updates:
        return [(tag.strip('"'), int(a), int(b)) for tag, a, b in (line.split(",") for line in lines)]
    counts = collections.Counter()
    for change in map(json.loads, lines):
        for image, weight in (("before", -1), ("after", 1)):
            if row := change.get(image):
                counts[row["tag"][-8:], row["a"], row["b"]] += weight
    if -counts:
        raise Failure(f"rows are retracted that were never emitted, such as {list(-counts)[:3]}")
    return list(counts.elements())


def run_case(args, case, data, directory, before_restore=lambda: None):
    """Runs a case, and returns its figures."""
    stored = Files(f"{directory}/checkpoints")

    def is_large():
        return checkpoint_bytes(stored) >= STATE_FACTOR * args.budget * MIB

    running = run(args, directory, script(case, data, directory, 1, "500ms"), ["--parallelism", "1"], is_large)
    state = checkpoint_bytes(stored) // MIB
    if "state exceeds the memory limit" not in log_of(directory):
        raise Failure(f"{state} MiB of state did not spill; peak {running} MiB")
    before_restore()
    sql = script(case, data, directory, ROWS_PER_SECOND, "5s")
    restored = run(args, directory, sql, ["--parallelism", "2", "--from-checkpoint", stored.directory])
    actual, expected = read_results(case, directory), list(case.oracle(data.events))
    missing, extra = (collections.Counter(a) - collections.Counter(b) for a, b in ((expected, actual), (actual, expected)))
    if missing or extra:
        raise Failure(f"{missing.total()} rows are missing, such as {list(missing)[:3]}; {extra.total()} are wrong, such as {list(extra)[:3]}")
    if case.ordered and actual != expected:
        raise Failure("the rows are not in order")
    figures = f"{len(actual)} rows, {state} MiB of state, peak {running} MiB before the kill and {restored} MiB after it"
    if max(running, restored) > args.budget + OVERHEAD_MIB:
        raise Failure(f"{figures}: more than {args.budget} + {OVERHEAD_MIB} MiB")
    return figures


SHORT_ROUND = {"group-by", "first-row-backlog", "over-batch", "order-by"}


@pytest.fixture(scope="module")
def args(parameters):
    return parameters(budget=(1, 32), open_files=256)


@pytest.fixture(scope="module")
def data(args, module_directory):
    return write_input(module_directory, args.budget)


@pytest.mark.parametrize("case", [pytest.param(case, id=case.name, marks=[] if case.name in SHORT_ROUND else pytest.mark.nightly) for case in CASES])
def test_operator_stays_within_its_budget(args, case, data, directory):
    print(run_case(args, case, data, directory))


@pytest.mark.nightly
def test_changelog_normalize_stays_within_its_budget(args, data, directory, kafka):
    """The planner adds ChangelogNormalize only after an upsert source, so this case reads a topic instead of the files."""
    kafka.create("upserts", partitions=1)
    producer = kafka.producer()

    def produce(events):
        for event in events:
            pad = hashlib.md5(str(event.k).encode()).hexdigest() * (PAD_BYTES // 32)
            producer.produce("upserts", key=json.dumps({"k": event.k}), value=json.dumps({"k": event.k, "n": event.n, "pad": pad}))
            if len(producer) >= 1000:
                producer.flush()
        producer.flush()

    case = Case(
        "changelog-normalize",
        "SELECT pad, n AS a, k AS b FROM upserts",
        lambda events: [(rows[-1].tag, rows[-1].n, rows[0].k) for rows in groups(events)],
        updates=True,
        tables=UPSERT_TABLE.format(address=kafka.address, end=len(data.events)),
    )
    produce(data.events[: data.keys])
    print(run_case(args, case, data, directory, before_restore=lambda: produce(data.events[data.keys :])))


@pytest.mark.nightly
def test_materialized_table_stays_within_its_budget(args, data, directory):
    """A materialized table needs a cluster, so this case kills and restarts `standalone`, and scans the table through its PostgreSQL port."""
    psycopg = pytest.importorskip("psycopg")
    ports = {key: free_port() for key in ("rest.port", "jobmanager.rpc.port", "taskmanager.data.port", "sql.postgres.port")}
    standalone = ["standalone", "--data-dir", f"{directory}/cluster", "--zookeeper-port", str(free_port())]
    standalone += [word for key, port in ports.items() for word in ("--set", f"{key}={port}")]
    os.mkdir(f"{directory}/events")

    def query(statement):
        try:
            with connect(f"postgresql://reader@127.0.0.1:{ports['sql.postgres.port']}/db") as connection:
                return outcome(connection, statement)
        except psycopg.OperationalError:
            return None

    def ingest(name, events):
        """Adds a file, and checks the table against all events so far."""
        os.link(f"{data.directory}/{name}.csv", f"{directory}/events/{name}.csv")
        expected = {event.k: (event.k, event.n, event.tag) for event in events}
        last = events[-1]
        until(f"the rows of {name}", lambda: query(f"SELECT n FROM pads WHERE k = {last.k}") == [(last.n,)], RUN_TIMEOUT_S)
        assert sorted(query("SELECT k, n, right(pad, 8) FROM pads")) == sorted(expected.values())

    with limited_process(args, directory, standalone) as child:
        until("the PostgreSQL port", lambda: query("SHOW TABLES") == [])
        source = f"""CREATE TABLE events (n BIGINT NOT NULL, k AS MOD(n * 7919, {data.keys})) WITH ('connector' = 'filesystem', 'format' = 'csv',
          'path' = '{directory}/events', 'source.monitor-interval' = '1 s', 'source.max-rows-per-second' = '{ROWS_PER_SECOND}')"""
        assert query(source) == "CREATE TABLE"
        table = f"""CREATE MATERIALIZED TABLE pads (PRIMARY KEY (k) NOT ENFORCED)
          AS SELECT k, n, REPEAT(MD5(CAST(k AS STRING)), {PAD_BYTES // 32}) AS pad FROM events"""
        assert query(table) == "CREATE MATERIALIZED TABLE"
        ingest("head", data.events[: data.keys])
        running = peak_mib(child)
    assert "state exceeds the memory limit" in log_of(directory)
    with limited_process(args, directory, standalone) as child:
        ingest("tail", data.events)
        restored = peak_mib(child)
    print(f"{data.keys} rows, peak {running} MiB before the kill and {restored} MiB after it")
    assert max(running, restored) <= args.budget + OVERHEAD_MIB
