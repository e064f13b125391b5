"""The recorded query cases give the same rows with spilled state, and through a kill and a restore.

`crates/streamkeeper/tests/it/queries.rs` compares their plain runs with Flink's results.
"""

import collections
import csv
import json
import os
import re
import signal
import subprocess

import pytest

from harness.paths import ROOT

CASES = ROOT / "crates/streamkeeper/tests/data/queries"
SPILL = "--set=taskmanager.memory.managed.size=1b"
STATEFUL = re.compile(r"\b(GROUP BY|JOIN|OVER|DISTINCT|ORDER BY|LIMIT|MATCH_RECOGNIZE|UNION|INTERSECT|EXCEPT|COUNT|SUM|MIN|MAX|AVG)\b|\(SELECT")
WRITES = re.compile(r"INSERT INTO|'print'")
READ_DURATION_S = 0.4
# With two inputs, their relative speed decides which rows are late, also without a restore. These run without late rows.
RACING_WATERMARKS = {"join_temporal", "join_temporal_left", "moving_except_tumble", "moving_intersect_tumble", "union_two_wm"}


def sections(path):
    return dict(section.split("\n", 1) for section in ("\n" + path.read_text()).split("\n== ")[1:])


def stateful_queries():
    rejected = {name for name, text in sections(CASES / "differences.txt").items() if "\nerror" in text}
    scripts = {name: text.partition("\n=>")[0] for path in sorted(CASES.glob("*.case")) for name, text in sections(path).items()}
    return {name: script for name, script in scripts.items() if name not in rejected and "'filesystem'" in script and STATEFUL.search(script) and not WRITES.search(script)}


QUERIES = stateful_queries()


def paced(script):
    """Slows each source down, so that its rows arrive in several batches and checkpoints."""

    def with_rate(option):
        path = CASES / option[1]
        rows = sum(file.read_bytes().count(b"\n") for file in [path, *path.rglob("*")] if file.is_file())
        return f"{option[0]}, 'source.max-rows-per-second' = '{max(10, round(rows / READ_DURATION_S))}'"

    return re.sub(r"'path' *= *'([^']+)'", with_rate, script)


def as_view(binary, script):
    """Turns a case's last query into the view `case_rows`, whose column names and types a JSON table accepts."""
    *statements, query = script.rstrip("; \n").split(";\n")
    setup = "".join(f"{statement};\n" for statement in statements if not statement.startswith("SELECT"))
    describe = [binary, "sql", "--quiet", "--format=csv", "-e", f"{setup}CREATE VIEW case_query AS {query};\nDESCRIBE case_query"]
    description = subprocess.run(describe, cwd=CASES, stdout=subprocess.PIPE, text=True, timeout=120, check=True).stdout

    types = {f"c{index}": column["type"] for index, column in enumerate(csv.DictReader(description.splitlines()))}
    values = [f"CAST({name} AS STRING) AS {name}" if "MULTISET<BIGINT" in data_type else name for name, data_type in types.items()]
    return f"{setup}CREATE VIEW case_query ({', '.join(types)}) AS {query};\nCREATE VIEW case_rows AS SELECT {', '.join(values)} FROM case_query"


def run(binary, script, directory, *options, fault=""):
    """Runs a case into an exactly-once changelog in `directory`, and returns whether the fault killed it."""
    sink = f"'connector' = 'filesystem', 'path' = '{directory}', 'format' = 'debezium-json', 'debezium-json.map-null-key.mode' = 'LITERAL'"
    command = [binary, "sql", "--quiet", "-p", "1", *options, "-e", f"{script};\nCREATE TABLE changelog WITH ({sink}) AS SELECT * FROM case_rows"]
    result = subprocess.run(command, cwd=CASES, env=os.environ | {"STREAMKEEPER_FAULT": fault}, capture_output=True, text=True, timeout=120, check=False)

    was_killed = bool(fault) and result.returncode == -signal.SIGABRT
    assert was_killed or result.returncode == 0, result.stderr
    return was_killed


def final_rows(directory):
    counts = collections.Counter()
    for file in directory.glob("part-*"):
        for event in map(json.loads, file.read_bytes().splitlines()):
            counts[json.dumps(event["after"] or event["before"], sort_keys=True)] += 1 if event["after"] else -1
    return {row: count for row, count in counts.items() if count}


@pytest.mark.nightly
@pytest.mark.parametrize("name", QUERIES)
def test_spilling_and_a_restore_do_not_change_the_rows(binary, tmp_path, name):
    script = as_view(binary, QUERIES[name])
    if name in RACING_WATERMARKS:
        script = re.sub(r"WATERMARK FOR \w+ AS \w+", r"\g<0> - INTERVAL '6' HOUR", script)
    run(binary, script, tmp_path / "plain")
    expected = final_rows(tmp_path / "plain")

    # The second variant restores a checkpoint of spilled state, and spills it again.
    for variant, options in (("memory", []), ("spilled", [SPILL])):
        output = tmp_path / variant
        checkpoints = tmp_path / f"{variant}-checkpoints"
        options += [f"--set=execution.checkpointing.dir={checkpoints}", "--set=execution.checkpointing.interval=50ms"]
        if run(binary, paced(script), output, *options, fault="pointer-written:3"):
            run(binary, paced(script), output, *options, f"--from-checkpoint={checkpoints}")
        assert final_rows(output) == expected, variant
