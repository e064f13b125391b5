"""Streaming operators return the standard result where Flink's is wrong."""

import json
import random
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.job import Job
from harness.jobs.local_sql import run_sql, sql_rows


def table(directory, name, columns, rows):
    Path(directory, name).write_text("".join(",".join(map(str, row)) + "\n" for row in rows))
    return f"CREATE TABLE {name} ({columns}) WITH ('connector' = 'filesystem', 'path' = '{directory}/{name}', 'format' = 'csv');"


def written(path):
    return sorted(tuple(json.loads(line).values()) for file in Path(path).glob("part-*") for line in file.read_text().splitlines())


@pytest.mark.parametrize("order", ["ts", "score"])
def test_ranks_and_lag_of_tied_rows(parameters, directory, order):
    args = parameters(rows=(200, 50_000))
    rng = random.Random(args.seed)
    rows = [(rng.randrange(5), rng.randrange(30)) for _ in range(args.rows)]
    source = table(directory, "t", "k INT, score INT, ts AS TO_TIMESTAMP_LTZ(score, 0), WATERMARK FOR ts AS ts - INTERVAL '1' HOUR", rows)
    done = run_sql(args.binary, f"""{source}
        CREATE TABLE o (k INT, score INT, r BIGINT, d BIGINT, l INT, n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{directory}/o', 'format' = 'json');
        INSERT INTO o SELECT k, score, RANK() OVER w, DENSE_RANK() OVER w, LAG(score, 1, -1) OVER w, COUNT(*) OVER w FROM t
        WINDOW w AS (PARTITION BY k ORDER BY {order})""")
    assert done.returncode == 0, done.stderr

    expected = []
    for key in range(5):
        scores = sorted(score for other, score in rows if other == key)
        ranks = {score: (scores.index(score) + 1, dense, scores.index(score) + scores.count(score)) for dense, score in enumerate(sorted(set(scores)), 1)}
        expected += [(key, score, *ranks[score][:2], lag, ranks[score][2]) for score, lag in zip(scores, [-1, *scores], strict=False)]
    assert written(f"{directory}/o") == sorted(expected)


@pytest.mark.parametrize("versions", ["c", "latest"])
def test_temporal_join_tests_the_version_of_the_rows_time(parameters, directory, versions):
    args = parameters(rows=(100, 5000))
    rng = random.Random(args.seed)
    customers = [(rng.randrange(4), rng.randrange(3), second) for second in range(args.rows)]
    orders = [(rng.randrange(4), rng.randrange(3), second) for second in range(args.rows)]
    time = "s INT, ts AS TO_TIMESTAMP_LTZ(s, 0), WATERMARK FOR ts AS ts - INTERVAL '1' SECOND"
    key = ", PRIMARY KEY (id) NOT ENFORCED" if versions == "c" else ""
    script = table(directory, "c", f"id INT, status INT, {time}{key}", customers) + table(directory, "o", f"id INT, status INT, {time}", orders)
    script += "CREATE VIEW latest AS SELECT id, status, s, ts FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY id ORDER BY ts DESC) AS n FROM c) WHERE n = 1;"
    join = f"SELECT o.s, v.s FROM o LEFT JOIN {versions} FOR SYSTEM_TIME AS OF o.ts AS v ON o.id = v.id AND o.status = v.status"

    expected, current = [], {}
    for (customer, status, second), (ordering, wanted, _) in zip(customers, orders, strict=True):
        current[customer] = status, second
        status, since = current.get(ordering, (None, None))
        expected.append(f"{second},{since if status == wanted else ''}")
    assert sql_rows(args.binary, script + join, "-p", "3") == sorted(expected)


def test_unnest_returns_null_rows(binary):
    rows = "ARRAY[ROW(1, 'a'), CAST(NULL AS ROW<n INT, s STRING>), ROW(3, 'c')]"
    assert sql_rows(binary, f"SELECT at_, n, s FROM (VALUES (0)), UNNEST({rows}) WITH ORDINALITY AS u (n, s, at_)") == ["1,1,a", "2,,", "3,3,c"]


def test_widened_sum_continues_the_state_that_has_overflowed(binary, directory, cleanup):
    inbox = Path(directory, "in")
    inbox.mkdir()

    def start(total):
        job = Job(binary, f"""SET 'execution.checkpointing.interval' = '100 ms'; SET 'execution.checkpointing.dir' = '{directory}/checkpoints';
            CREATE TABLE t (n INT, s INT, ts AS TO_TIMESTAMP_LTZ(s, 0), WATERMARK FOR ts AS ts)
                WITH ('connector' = 'filesystem', 'path' = '{inbox}', 'format' = 'csv', 'source.monitor-interval' = '50 ms');
            CREATE TABLE o (total BIGINT) WITH ('connector' = 'filesystem', 'path' = '{directory}/o', 'format' = 'json', 'sink.rolling-policy.rollover-interval' = '1 ms');
            INSERT INTO o SELECT {total} FROM TABLE(TUMBLE(TABLE t, DESCRIPTOR(ts), INTERVAL '1' MINUTE)) GROUP BY window_start, window_end""", directory)
        cleanup.callback(job.kill)
        job.start()
        return job

    def add(name, text):
        Path(directory, name).write_text(text)
        Path(directory, name).rename(inbox / name)

    add("1", "7,0\n" + "2000000000,61\n" * 3)
    job = start("SUM(n)")
    until("the first window is committed", lambda: written(f"{directory}/o") == [(7,)])
    add("2", "1,121\n")
    assert job.process.wait(60) and "SUM(CAST(x AS BIGINT))" in Path(job.log).read_text()

    job = start("SUM(CAST(n AS BIGINT))")
    until("the second window has the exact sum", lambda: job.check() or written(f"{directory}/o") == [(7,), (6_000_000_000,)])
