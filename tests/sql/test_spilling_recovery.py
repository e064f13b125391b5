"""Stateful operators with almost no memory, killed repeatedly, emit the rows of an undisturbed in-memory run.

The test also checks that state spilled, that checkpoints were incremental, and that corruption in any file of the latest
checkpoint is reported with the file's name.
"""

import collections
import glob
import os
import random
import subprocess
import time

import pytest

from harness.checks import fail
from harness.jobs.checkpoints import Files, Objects, latest, log_of

SQL = """
SET 'execution.checkpointing.interval' = '{interval}';
SET 'execution.checkpointing.dir' = '{checkpoints}';
CREATE TABLE orders (id BIGINT, customer STRING, amount BIGINT, at TIMESTAMP(3), WATERMARK FOR at AS at - INTERVAL '5' SECOND)
  WITH ('connector' = 'filesystem', 'path' = 'file://{data}/orders', 'format' = 'csv'{pace});
CREATE TABLE payments (id BIGINT, note STRING)
  WITH ('connector' = 'filesystem', 'path' = 'file://{data}/payments', 'format' = 'csv'{pace});
CREATE TABLE paid (id BIGINT, customer STRING, note STRING)
  WITH ('connector' = 'filesystem', 'path' = 'file://{dir}/out/paid', 'format' = 'csv');
CREATE TABLE customers (customer STRING)
  WITH ('connector' = 'filesystem', 'path' = 'file://{dir}/out/customers', 'format' = 'csv');
CREATE TABLE firsts (customer STRING, id BIGINT, at TIMESTAMP(3))
  WITH ('connector' = 'filesystem', 'path' = 'file://{dir}/out/firsts', 'format' = 'csv');
CREATE TABLE totals (customer STRING, id BIGINT, total BIGINT)
  WITH ('connector' = 'filesystem', 'path' = 'file://{dir}/out/totals', 'format' = 'csv');
CREATE TABLE spans (customer STRING, since TIMESTAMP(3), orders BIGINT, total BIGINT)
  WITH ('connector' = 'filesystem', 'path' = 'file://{dir}/out/spans', 'format' = 'csv');
CREATE TABLE visits (customer STRING, since TIMESTAMP(3), orders BIGINT)
  WITH ('connector' = 'filesystem', 'path' = 'file://{dir}/out/visits', 'format' = 'csv');
CREATE TABLE again (id BIGINT, next BIGINT)
  WITH ('connector' = 'filesystem', 'path' = 'file://{dir}/out/again', 'format' = 'csv');
CREATE TABLE reach (class BIGINT, since TIMESTAMP(3), customers BIGINT)
  WITH ('connector' = 'filesystem', 'path' = 'file://{dir}/out/reach', 'format' = 'csv');
CREATE TABLE alike (id BIGINT, other BIGINT)
  WITH ('connector' = 'filesystem', 'path' = 'file://{dir}/out/alike', 'format' = 'csv');
EXECUTE STATEMENT SET BEGIN
  INSERT INTO reach SELECT MOD(amount, 2), window_start, COUNT(DISTINCT customer)
    FROM TABLE(HOP(TABLE orders, DESCRIPTOR(at), INTERVAL '10' MINUTE, INTERVAL '20' MINUTE)) GROUP BY MOD(amount, 2), window_start, window_end;
  INSERT INTO alike SELECT o.id, p.id FROM orders o JOIN (SELECT id FROM payments WHERE MOD(id, 20000) = 1) p
    ON MOD(o.amount, 2) = MOD(p.id, 2) AND MOD(o.id + p.id, 100) < 1;
  INSERT INTO paid SELECT o.id, o.customer, p.note FROM orders o JOIN payments p ON o.id = p.id;
  INSERT INTO customers SELECT DISTINCT customer FROM orders;
  INSERT INTO firsts SELECT customer, id, at FROM (
    SELECT *, ROW_NUMBER() OVER (PARTITION BY customer ORDER BY at) AS n FROM orders) WHERE n = 1;
  INSERT INTO totals SELECT customer, id, SUM(amount) OVER (PARTITION BY customer ORDER BY at) FROM orders;
  INSERT INTO spans SELECT customer, window_start, COUNT(*), SUM(amount)
    FROM TABLE(TUMBLE(TABLE orders, DESCRIPTOR(at), INTERVAL '15' MINUTE)) GROUP BY customer, window_start, window_end;
  INSERT INTO visits SELECT customer, SESSION_START(at, INTERVAL '5' MINUTE), COUNT(*)
    FROM orders GROUP BY customer, SESSION(at, INTERVAL '5' MINUTE);
  INSERT INTO again SELECT a.id, b.id FROM orders a JOIN orders b
    ON a.customer = b.customer AND b.at > a.at AND b.at <= a.at + INTERVAL '10' MINUTE;
END;
"""


def write_input(directory, rows):
    """Orders in the order of time, each with its own; and payments of most of them, long before or after."""
    numbers = random.Random(5)
    for table in ("orders", "payments"):
        os.makedirs(f"{directory}/{table}")
    with open(f"{directory}/orders/part.csv", "w") as file:
        for row in range(rows):
            second, thousandth = divmod(row * 20, 1000)
            at = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(1_700_000_000 + second))
            file.write(f"{row},customer-{numbers.randrange(rows // 3)},{numbers.randrange(100)},{at}.{thousandth:03}\n")
    paid = [row for row in range(rows) if row % 5]
    numbers.shuffle(paid)
    with open(f"{directory}/payments/part.csv", "w") as file:
        # Little state is always written whole.
        file.writelines(f"{row},{'paid by transfer ' * (row % 32)}{row}\n" for row in paid)


def start(args, data, directory, stored, memory, parallelism, rate=None):
    pace = f", 'source.max-rows-per-second' = '{rate}'" if rate else ""
    sql = SQL.format(dir=directory, data=data, checkpoints=stored.path, interval="200ms" if rate else "1h", pace=pace)
    arguments = [args.binary, "sql", "-f", "-", "--quiet", "--parallelism", str(parallelism)]
    arguments += ["--set", f"taskmanager.memory.managed.size={memory}"]
    if any(name.endswith("/_latest") for name in stored.names()):
        arguments += ["--from-checkpoint", stored.path.removeprefix("file://")]
    with open(f"{directory}/log", "ab") as log:
        child = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=log, stderr=log, env=stored.environment)
    child.stdin.write(sql.encode())
    child.stdin.close()
    return child


def rows(directory):
    found = collections.Counter()
    for path in glob.glob(f"{directory}/out/*/part-*"):
        with open(path) as file:
            found.update(f"{os.path.basename(os.path.dirname(path))}: {line}" for line in file)
    return found


def count_runs(stored):
    """The number of sorted files that the latest checkpoint lists."""
    try:
        manifest, _ = latest(stored)
    except (StopIteration, FileNotFoundError):
        # There is none yet, or a later one has just taken its place.
        return 0
    return sum(state["name"].endswith("#records") for state in manifest["states"])


def check_damage(args, stored):
    """One byte is another in each file that the latest checkpoint names, one after the other."""
    manifest, chain = latest(stored)
    files = sorted({state["object"] for state in manifest["states"]})
    path = f"{stored.path.removeprefix('file://')}/{chain}/chk-{manifest['checkpoint']}"
    for name in files:
        states = [state for state in manifest["states"] if state["object"] == name]
        place = states[0]["offset"] + states[0]["length"] // 2
        good = stored.read(f"{chain}/{name}")
        stored.write(f"{chain}/{name}", good[:place] + bytes([good[place] ^ 1]) + good[place + 1 :])
        inspect = [args.binary, "savepoint", "inspect", path]
        told = subprocess.run(inspect, capture_output=True, text=True, check=False, env=stored.environment)
        if told.returncode == 0 or name not in told.stderr:
            fail(f"damage in {name} is not told: {told.stderr or told.stdout[:300]}")
        stored.write(f"{chain}/{name}", good)
    print(f"damage is told in each of {len(files)} files")


@pytest.mark.parametrize("storage", ["files", pytest.param("s3", marks=pytest.mark.nightly)])
def test_spilled_state_survives_kills(request, parameters, directory, storage):
    args = parameters(kills=(2, 8), rows=(20_000, 120_000))
    rng = random.Random(args.seed)
    data, calm, wild = (f"{directory}/{name}" for name in ("data", "calm", "wild"))
    os.makedirs(calm)
    os.makedirs(wild)
    write_input(data, args.rows)
    stored = Objects(request.getfixturevalue("s3"), "checkpoints") if storage == "s3" else Files(f"{wild}/checkpoints")
    if start(args, data, calm, Files(f"{calm}/checkpoints"), "0", 2).wait() != 0:
        fail(log_of(calm))
    expected = rows(calm)
    print(f"undisturbed: {expected.total()} rows", flush=True)
    # The rows last longer than the kills.
    runs, pace = 0, args.rows // max(30, 4 * args.kills)
    for kill in range(1, args.kills + 1):
        is_last = kill == args.kills
        child = start(args, data, wild, stored, "1m", 1 if is_last else rng.choice([1, 2, 3]), pace)
        time.sleep(rng.uniform(1.5, 3.5))
        # The last kill comes to a checkpoint with runs, however slow the machine is.
        while is_last and child.poll() is None and not count_runs(stored):
            time.sleep(0.05)
        if child.poll() is not None:
            fail(f"the job ended before kill {kill} ({child.returncode}): {log_of(wild)[-2000:]}")
        child.kill()
        child.wait()
        runs = max(runs, count_runs(stored))
    check_damage(args, stored)
    if start(args, data, wild, stored, "1m", 2).wait() != 0:
        fail(log_of(wild)[-2000:])
    actual = rows(wild)
    if actual != expected:
        missing, extra = expected - actual, actual - expected
        some = [*list(missing)[:3], *list(extra)[:3]]
        fail(f"{missing.total()} rows missing, {extra.total()} too many, such as {some}")
    if "state exceeds the memory limit" not in log_of(wild):
        fail("no state went to disk")
    if not runs:
        fail("no checkpoint has listed runs")
