"""Random queries give the same rows when this build continues them from the checkpoints of the previous release.

A mismatch is printed with its seed. `--param seeds=17..18` reproduces it.
"""

import collections
import glob
import json
import os
import subprocess
import time

import pytest

from harness.checks import expect_that
from harness.generators import query_generator
from harness.releases import PREVIOUS, needs_previous_release

pytestmark = [pytest.mark.nightly, needs_previous_release]


def queries(directory, seeds):
    """The statements of each seed, with the query last."""
    for seed in range(*map(int, seeds.split(".."))):
        for table in "ab":
            os.makedirs(f"{directory}/{seed}/{table}")
            with open(f"{directory}/{seed}/{table}/1.csv", "w") as file:
                file.writelines(line + "\n" for line in query_generator.rows(seed, table))
        yield seed, query_generator.Generator(seed, False).statements(f"{directory}/{seed}")


def committed(directory):
    """The rows in a directory of Debezium changes, after all of them."""
    rows = collections.Counter()
    for path in glob.glob(f"{directory}/part-*"):
        with open(path) as file:
            for change in map(json.loads, file):
                rows[json.dumps(change["after"] or change["before"])] += 1 if change["after"] else -1
    return {row: count for row, count in rows.items() if count}


def run_in_turns(releases, statements, directory, rate, write="CREATE TABLE sink WITH ({options}) AS {query}"):
    """Kills each run but the last after a few checkpoints, and resumes with the next release. Returns the rows, or an error."""
    *declarations, query = statements
    paced = [statement.replace("'format' = 'csv'", f"'format' = 'csv', 'source.max-rows-per-second' = '{rate}'") for statement in declarations]
    sink = write.format(options=f"'connector' = 'filesystem', 'format' = 'debezium-json', 'path' = '{directory}/out'", query=query)
    keys = [f"execution.checkpointing.dir={directory}/state", "execution.checkpointing.interval=100 ms", "table.exec.state.ttl=1 h"]
    options = ["-p", "2", "-e", ";\n".join([*paced, sink]), *(part for key in keys for part in ("--set", key))]

    def latest():
        return max((int(path.split("chk-")[1].split("/")[0]) for path in glob.glob(f"{directory}/state/*/chk-*/_metadata")), default=0)

    for turn, release in enumerate(releases, 1):
        restore = [part for chain in glob.glob(f"{directory}/state/*") for part in ("--from-checkpoint", chain)]
        target = latest() + 4
        with subprocess.Popen([release, "sql", "--quiet", *options, *restore], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
            while turn < len(releases) and process.poll() is None:
                if latest() >= target:
                    process.kill()
                time.sleep(0.02)
            error = process.communicate(timeout=120)[1]
        if process.returncode >= 0:
            return f"turn {turn}: {error}" if process.returncode else (committed(f"{directory}/out"), turn)
    return "the last run was killed"


def test_state_of_the_previous_release_is_restored(parameters, directory):
    args = parameters(seeds=("0..30", "0..500"), rate=15)
    restored = 0
    for seed, statements in queries(directory, args.seeds):
        old, new = (run_in_turns([release], statements, f"{directory}/{seed}/{n}", 100_000) for n, release in enumerate((PREVIOUS, args.binary)))
        if isinstance(old, str) or old != new:
            continue
        actual = run_in_turns([PREVIOUS, args.binary, args.binary], statements, f"{directory}/{seed}/turns", args.rate)
        expect_that(f"seed {seed}: {statements[-1]}\nexpected {old[0]}\nfound {actual}", actual[0] == old[0])
        restored += not isinstance(actual, str) and actual[1] >= 3
    print(f"{restored} queries were upgraded")
    expect_that("no query was upgraded", restored > 0)


PLAIN_SINK = "CREATE TABLE sink (k STRING, n INT) WITH ({options}); INSERT INTO sink {query}"
KEYED_SINK = "CREATE TABLE sink (k STRING, n INT, PRIMARY KEY (k) NOT ENFORCED) WITH ({options}); INSERT INTO sink {query}"
KEYED_ROWS = "SELECT k, n FROM a WHERE k IS NOT NULL"
# The planner cannot derive the key through UPPER, so the sink needs a materializer.
UPDATED_ROWS = "SELECT UPPER(k), SUM(n) FROM a WHERE k IS NOT NULL GROUP BY k"
PATTERN_WITHIN = """SELECT k, n FROM a MATCH_RECOGNIZE (PARTITION BY k ORDER BY ts MEASURES HIGH.n AS n AFTER MATCH SKIP TO NEXT ROW
    PATTERN (LOW OTHER*? HIGH) WITHIN INTERVAL '20' MINUTE DEFINE HIGH AS HIGH.n > LOW.n + 5)"""


@pytest.mark.parametrize(("query", "write"), [
    pytest.param(PATTERN_WITHIN, PLAIN_SINK, id="within"),
    pytest.param(UPDATED_ROWS, f"{KEYED_SINK} ON CONFLICT DO DEDUPLICATE", id="deduplicate"),
    pytest.param(KEYED_ROWS, f"{KEYED_SINK} ON CONFLICT DO NOTHING", id="nothing"),
])
def test_state_that_no_random_query_has_is_restored(parameters, directory, query, write):
    args = parameters(seeds=("0..4", "0..20"), rate=15)
    restored = 0
    for seed, _ in queries(directory, args.seeds):
        statements = [*query_generator.tables(f"{directory}/{seed}"), query]
        expected = run_in_turns([PREVIOUS], statements, f"{directory}/{seed}/once", 100_000, write)
        actual = run_in_turns([PREVIOUS, args.binary, args.binary], statements, f"{directory}/{seed}/turns", args.rate, write)
        assert not isinstance(expected, str), expected
        assert actual[0] == expected[0], f"seed {seed}: {actual}"
        restored += bool(actual[0]) and actual[1] >= 3
    assert restored > 0, "no query with rows was upgraded"
