"""A join on computed keys restores a checkpoint that has its rows under other keys, at another parallelism.

By default the first job's condition hides its keys from the planner, which gives the state of a release that did not use
them. With `--param release=BINARY` that release runs the first job, with the same query; add `--param kind=FULL` for outer
joins, which do not inherit the state of another condition.
"""

import collections
import contextlib
import datetime
import os
import random
import subprocess

import pytest

from harness.checks import until

Row = collections.namedtuple("Row", "id i s second")
TABLE = """
CREATE TABLE {name} (id BIGINT, i INT, s STRING, ts TIMESTAMP(3), WATERMARK FOR ts AS ts - INTERVAL '1' HOUR) WITH (
  'connector' = 'filesystem', 'path' = '{path}', 'format' = 'csv', 'csv.null-literal' = '', 'source.monitor-interval' = '50 ms');
"""
WINDOWS = "(SELECT * FROM TABLE(TUMBLE(TABLE {}, DESCRIPTOR(ts), INTERVAL '1' MINUTE)))"
NEXT = ("a.id = b.i + 1", lambda a, b: b.i is not None and a.id == b.i + 1)
# The inputs, the equality whose keys are computed, and the other conditions; each with its oracle.
CASES = {
    "regular": ("a", "b", NEXT, ("TRUE", lambda a, b: True)),
    "with-a-column-key": ("a", "b", NEXT, ("a.s = b.s", lambda a, b: a.s == b.s)),
    "interval": ("a", "b", NEXT, ("a.ts BETWEEN b.ts AND b.ts + INTERVAL '40' SECOND", lambda a, b: 0 <= a.second - b.second <= 40)),
    "window": (
        WINDOWS.format("a"),
        WINDOWS.format("b"),
        NEXT,
        ("a.window_start = b.window_start AND a.window_end = b.window_end", lambda a, b: a.second // 60 == b.second // 60),
    ),
}


def add_file(directory, table, rows):
    start = datetime.datetime(2026, 1, 1)
    lines = [f"{row.id},{'' if row.i is None else row.i},{row.s},{start + datetime.timedelta(seconds=row.second)}\n" for row in rows]
    os.makedirs(f"{directory}/{table}", exist_ok=True)
    with open(f"{directory}/new", "w") as file:
        file.writelines(lines)
    os.rename(f"{directory}/new", f"{directory}/{table}/{len(os.listdir(f'{directory}/{table}'))}.csv")


@contextlib.contextmanager
def job(binary, directory, query, *options):
    tables = "".join(TABLE.format(name=name, path=f"{directory}/{name}") for name in "ab")
    script = f"{tables} CREATE TABLE o (a BIGINT, b BIGINT) WITH ('connector' = 'print'); INSERT INTO o {query}"
    settings = ["--set", "execution.checkpointing.interval=100 ms", "--set", f"execution.checkpointing.dir=file://{directory}/checkpoints"]
    settings += ["--set", "table.exec.source.idle-timeout=1 s"]
    with open(f"{directory}/out", "a") as out, open(f"{directory}/log", "a") as log:
        process = subprocess.Popen([binary, "sql", "-q", *settings, *options, "-e", script], stdout=out, stderr=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def results(directory):
    counts = collections.Counter()
    with open(f"{directory}/out") as file:
        for line in (line for line in file if line.endswith("]\n")):
            kind, _, values = line.split("> ")[-1].partition("[")
            counts[values[:-2]] += 1 if kind.startswith("+") else -1
    return {row: count for row, count in counts.items() if count}


def stored_rows(binary, directory):
    """The number of rows that the join has in the latest checkpoint, or fewer if that has just been replaced."""
    inspect = [binary, "savepoint", "inspect", f"{directory}/checkpoints", "--json", "--rows", "Join", "--state"]
    return sum(subprocess.run([*inspect, state], capture_output=True, check=False).stdout.count(b"\n") for state in ("left", "right"))


@pytest.mark.parametrize("case", CASES)
def test_a_checkpoint_with_other_keys_is_restored(binary, directory, parameters, case):
    options = parameters(release="", kind="INNER")
    release, kind = options.release, options.kind
    left, right, (equality, is_equal), (rest, accepts) = CASES[case]
    query = f"SELECT a.id, b.id FROM {left} a {kind} JOIN {right} b ON {rest} AND "
    pick = random.Random(1).choice
    a, b = ([Row(n, pick([None, *range(120)]), pick("xy"), pick(range(120))) for n in range(120)] for _ in "ab")
    pairs = [(x.id, y.id) for x in a for y in b if is_equal(x, y) and accepts(x, y)]
    if kind == "FULL":
        pairs += [(x.id, "null") for x in a if all(x.id != p[0] for p in pairs)] + [("null", y.id) for y in b if all(y.id != p[1] for p in pairs)]
    expected = {f"{x}, {y}": 1 for x, y in pairs}

    add_file(directory, "a", a[::2])
    add_file(directory, "b", b[::2])
    with job(release or binary, directory, query + (equality if release else f"COALESCE({equality}, FALSE)"), "-p", "2"):
        until("a checkpoint with all rows", lambda: stored_rows(binary, directory) >= 120)
    add_file(directory, "a", a[1::2])
    add_file(directory, "b", b[1::2])
    with job(binary, directory, query + equality, "-p", "3", "--from-checkpoint", f"{directory}/checkpoints") as process:
        until("a checkpoint with the new rows", lambda: stored_rows(binary, directory) > 220 or process.poll() is not None)
        assert process.poll() is None
        if case in ("interval", "window"):
            # Rows without partners advance the watermark.
            add_file(directory, "a", [Row(-5, None, "x", 86_400)])
            add_file(directory, "b", [Row(-5, -5, "y", 86_400)])
        with contextlib.suppress(pytest.fail.Exception):
            until("the results", lambda: results(directory) == expected, 20)
    assert results(directory) == expected
