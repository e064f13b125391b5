"""Retraction by key, netting and the materializer give a keyed sink the query's result while their state is spilled."""

import json
import random
import subprocess

import pytest

ORDERS = 30_000
CUSTOMERS = 500
FILES = 4
SCRIPT = """
CREATE TABLE orders (id INT PRIMARY KEY NOT ENFORCED, n INT, pad STRING, origin STRING METADATA FROM 'file.name' VIRTUAL)
  WITH ('connector' = 'filesystem', 'path' = 'orders', 'format' = 'debezium-json');
CREATE TABLE customers WITH ('path' = 'customers', 'source.max-rows-per-second' = '200') LIKE orders;
CREATE TABLE results (id INT PRIMARY KEY NOT ENFORCED, pad STRING, origin STRING, n INT)
  WITH ('connector' = 'filesystem', 'path' = 'results', 'format' = 'debezium-json');
INSERT INTO results SELECT o.id, o.pad, o.origin, c.n FROM {orders} o LEFT JOIN customers c ON o.n = c.id
"""


def write_history(rng, path, size):
    """Writes inserts, updates and deletes, and returns the final rows. Half of them have n = 0, which makes a wide join key."""
    path.mkdir()
    rows = {}
    for number in range(FILES):
        events = []
        for key in range(size) if number == 0 else [0, *rng.choices(range(size), k=size // 3)]:
            before = rows.pop(key, None)
            if not before or rng.random() > 0.2:
                rows[key] = {"id": key, "n": rng.choice([0, rng.randrange(CUSTOMERS)]), "pad": f"{key:0300}", "origin": str(number)}
            operation = "c" if not before else "u" if key in rows else "d"
            events.append(json.dumps({"op": operation, "before": before, "after": rows.get(key)}) + "\n")
        (path / str(number)).write_text("".join(events))
    return rows


@pytest.mark.nightly
@pytest.mark.parametrize("orders", ["orders", "(SELECT * FROM orders WHERE n IS NOT NULL AND RAND() < 2)"], ids=["metadata", "filter"])
@pytest.mark.parametrize("key_type", ["INT", "INT NOT NULL"], ids=["stored-at-source", "matched-in-join"])
def test_sink_has_the_result_with_spilled_state(binary, tmp_path, orders, key_type):
    rng = random.Random(1)
    final_orders = write_history(rng, tmp_path / "orders", ORDERS)
    customers = write_history(rng, tmp_path / "customers", CUSTOMERS)
    script = SCRIPT.format(orders=orders).replace("n INT, pad", f"n {key_type}, pad")

    settings = ["-p", "2", "--set=taskmanager.memory.managed.size=6m", f"--set=io.tmp.dirs={tmp_path}"]
    run = subprocess.run([binary, "sql", *settings, "-e", script], cwd=tmp_path, capture_output=True, text=True, timeout=600, check=False)
    assert run.returncode == 0 and "spill" in run.stderr, run.stderr

    sink = {}
    for path in sorted((tmp_path / "results").glob("part-*")):
        for event in map(json.loads, path.read_text().splitlines()):
            if event["after"]:
                sink[event["after"]["id"]] = event["after"]
            else:
                assert sink.pop(event["before"]["id"]) == event["before"]
    assert sink == {key: order | {"n": customers.get(order["n"], {}).get("n")} for key, order in final_orders.items()}
