"""The PostgreSQL dialect over a random history of inserts, updates and deletes: after a kill and a restore, also of spilled state, the sink
has the rows that PostgreSQL computes from the final table."""

import collections
import json
import os
import random
import signal
import subprocess

import pytest

from harness.sampling import sampled

COLUMNS = ("id", "g", "x", "y")
STATISTICS = ("corr", "covar_samp", "regr_intercept", "regr_r2")
QUERIES = {
    "aggregates": f"""SELECT g, {", ".join(f"round({name}(y, x)::numeric * 1000)::int AS {name}" for name in STATISTICS)}, regr_count(y, x),
        bit_and(x), bit_xor(y), percentile_disc(0.3) WITHIN GROUP (ORDER BY x DESC), mode() WITHIN GROUP (ORDER BY y::text),
        sum(100 / x) FILTER (WHERE x <> 0) FROM t GROUP BY ROLLUP (g)""",
    "frames": """SELECT id, sum(y) OVER (w GROUPS BETWEEN 1 PRECEDING AND 2 FOLLOWING EXCLUDE TIES) AS a,
        min(y) OVER (w RANGE BETWEEN 1 FOLLOWING AND 3 FOLLOWING) AS b, last_value(id) OVER (ORDER BY id ROWS 2 PRECEDING EXCLUDE CURRENT ROW) AS c,
        count(*) OVER (ORDER BY date '2026-01-31' + id RANGE '1 month'::interval PRECEDING EXCLUDE GROUP) AS d
        FROM t WINDOW w AS (PARTITION BY g ORDER BY x)""",
    "ties": "SELECT id, x FROM t ORDER BY x FETCH FIRST 9 ROWS WITH TIES",
    "empty": "SELECT count(*) AS n, max(x) AS x, g FROM t WHERE id < 0 GROUP BY CUBE (g) UNION ALL SELECT count(*), min(y), 1 FROM t WHERE id < 0",
}


def history(seed, changes):
    """Debezium events, and the final rows. The rows with negative ids are all deleted in the end."""
    generator = random.Random(seed)
    rows = {}
    events = []

    def change(key, new):
        old = rows.pop(key, None)
        if new:
            rows[key] = new
        if old or new:
            events.append({"op": "u" if old and new else "d" if old else "c", "before": old, "after": new})

    for _ in range(changes):
        key = generator.randrange(-5, 60)
        x, y = (generator.choice([None, *range(-4, 9)]) for _ in "xy")
        change(key, {"id": key, "g": generator.randrange(4), "x": x, "y": y} if generator.random() < 0.8 else None)
    for key in range(-5, 0):
        change(key, None)
    return events, list(rows.values())


def final_rows(directory):
    counts = collections.Counter()
    for file in directory.glob("part-*"):
        for event in map(json.loads, file.read_bytes().splitlines()):
            row = event["after"] or event["before"]
            counts[",".join("" if value is None else str(value) for value in row.values())] += 1 if event["after"] else -1
    return {row: count for row, count in counts.items() if count}


@pytest.mark.parametrize(("name", "memory"), sampled([(name, memory) for name in QUERIES for memory in ("64mb", "1b")], 3))
def test_restored_job_ends_with_the_rows_of_postgres(binary, postgres, tmp_path, parameters, name, memory):
    given = parameters(changes=(300, 3000))
    events, rows = history(given.seed, given.changes)
    (tmp_path / "t.json").write_text("".join(json.dumps(event) + "\n" for event in events))
    columns = ", ".join(f"{column} INT" for column in COLUMNS)
    expected = postgres.ask(f"WITH t AS (SELECT * FROM json_to_recordset('{json.dumps(rows)}') AS r ({columns})) {QUERIES[name]}")

    script = f"""
        CREATE TABLE t ({columns}) WITH ('connector' = 'filesystem', 'path' = 't.json', 'format' = 'debezium-json',
            'source.max-rows-per-second' = '{len(events)}');
        SET 'table.sql-dialect' = 'postgres';
        CREATE VIEW v AS {QUERIES[name]};
        SET 'table.sql-dialect' = 'default';
        CREATE TABLE sink WITH ('connector' = 'filesystem', 'path' = 'sink', 'format' = 'debezium-json') AS SELECT * FROM v"""
    settings = [f"taskmanager.memory.managed.size={memory}", "execution.checkpointing.dir=checkpoints", "execution.checkpointing.interval=50ms"]
    command = [binary, "sql", "--quiet", *(f"--set={setting}" for setting in settings), "-e", script]

    def run(*options, fault=""):
        environment = os.environ | {"STREAMKEEPER_FAULT": fault}
        return subprocess.run([*command, *options], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120, check=False)

    killed = run("-p", "2", fault="pointer-written:3")
    assert killed.returncode == -signal.SIGABRT, killed.stderr
    restored = run("-p", "3", "--from-checkpoint=checkpoints")
    assert restored.returncode == 0, restored.stderr
    assert final_rows(tmp_path / "sink") == collections.Counter(expected)


def test_streaming_count_does_not_return_to_zero_between_updates(binary):
    script = """
        CREATE TABLE t (id INT) WITH ('connector' = 'datagen', 'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '3',
            'rows-per-second' = '10');
        CREATE TABLE p (n BIGINT) WITH ('connector' = 'print');
        INSERT INTO p SELECT count(*) FROM t"""
    changes = subprocess.run([binary, "sql", "--quiet", "--dialect=postgres", "-e", script], capture_output=True, text=True, check=True).stdout.split()
    counts = [int(change[3:-1]) for change in changes if change.startswith("+")]
    assert counts == sorted(counts) and counts[-1] == 3, changes
