"""No aggregate function ends its process: a group that outgrows the memory fails its query with an explanation.

The functions come from the manual's reference, which is generated from the function registry. Each runs on one group
under `ulimit -v`, with so many rows that a growing accumulator fails. Smaller groups then find the size at which the
state fits, but its result or checkpoint does not.
"""

import glob
import os
import re
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.paths import ROOT

# The address space beyond that of a trivial query.
ROOM_MIB = 220
ROW_COUNTS = [700_000, 1_400_000, 2_800_000, 4_000_000]
MAX_ROWS = 9_000_000
# The allocator would map a GiB at once.
ENVIRONMENT = os.environ | {"MIMALLOC_ARENA_RESERVE": "32MiB", "RUST_BACKTRACE": "0"}

SCRIPT = """CREATE TABLE t (
  x INT, k AS CAST(x AS STRING), bits AS BITMAP_BUILD(ARRAY[x, -x, x + 100000000, x + 200000000]),
  ts AS TO_TIMESTAMP_LTZ(x / 4000, 3), WATERMARK FOR ts AS ts
) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}', 'fields.x.kind' = 'sequence', 'fields.x.start' = '1', 'fields.x.end' = '{rows}');
{settings}
SELECT 1 FROM ({query}) AS q WHERE CAST(v AS VARCHAR) = 'no result';"""
BATCH = "SET 'execution.runtime-mode' = 'batch';"
CHECKPOINTS = "SET 'execution.checkpointing.interval' = '1 s'; SET 'execution.checkpointing.dir' = '{directory}/checkpoints';"
POSTGRES = f"{BATCH} SET 'table.sql-dialect' = 'postgres';"
GROUP = "SELECT {call} AS v FROM t"
OVER_ALL = "SELECT {call} OVER () AS v FROM t LIMIT 1"
SHAPES = {
    "group": (BATCH, GROUP),
    "window": (CHECKPOINTS, "SELECT {call} AS v FROM HOP(TABLE t, DESCRIPTOR(ts), INTERVAL '2' SECOND, INTERVAL '4' SECOND) GROUP BY window_start, window_end"),
    "over": (BATCH, OVER_ALL),
    "frame": (CHECKPOINTS, "SELECT {call} OVER (ORDER BY ts ROWS BETWEEN 100000000 PRECEDING AND CURRENT ROW) AS v FROM t"),
    "running": (CHECKPOINTS, "SELECT {call} OVER (ORDER BY ts) AS v FROM t"),
    "postgres_group": (POSTGRES, GROUP),
    "postgres_over": (POSTGRES, OVER_ALL),
}
POSTGRES_ARGUMENTS = {
    "bool_and": "(x > 0)",
    "bool_or": "(x > 0)",
    "string_agg": "(k, ',')",
    "percentile_cont": "(0.5) WITHIN GROUP (ORDER BY x)",
    "percentile_disc": "(0.5) WITHIN GROUP (ORDER BY x)",
    "mode": "() WITHIN GROUP (ORDER BY x)",
    **dict.fromkeys(["rank", "dense_rank", "percent_rank", "cume_dist"], "(5000000) WITHIN GROUP (ORDER BY x)"),
}
# The sums of these rows exceed an INT.
SUM, DISTINCT_SUM = "SUM(CAST(x AS BIGINT))", "SUM(DISTINCT CAST(x AS BIGINT))"
SHORT_ROUND = {("postgres_group", "array_agg(x)")}


def flink_calls():
    reference = (ROOT / "docs/sql/function-reference.md").read_text()
    tables = reference[reference.index("## Aggregate functions") : reference.index("## Window functions")]
    calls = [line.split(" | ")[2].strip("`") for line in tables.splitlines() if line.startswith("| `")]
    return [SUM if call == "SUM(x)" else call for call in calls]


def postgres_calls():
    row = "".join(re.findall(r"\| (?:aggregates|`WITHIN GROUP`) \|.*", (ROOT / "docs/guides/postgres-dialect.md").read_text()))
    return [name + POSTGRES_ARGUMENTS.get(name, "(x)") for name in re.findall(r"`([a-z_]+)`", row)]


def cases():
    flink = [*flink_calls(), DISTINCT_SUM, "LISTAGG(DISTINCT k)", "ARRAY_AGG(k)"]
    ordered = ["array_agg(k ORDER BY x DESC)", "array_agg(DISTINCT x)", "string_agg(k, ',' ORDER BY x)"]
    calls = {
        "group": flink,
        "window": flink,
        "over": [call for call in flink if "FILTER" not in call and not call.startswith("JSON")],
        # A result of all values for each row would take quadratic time.
        "frame": ["MIN(x)", "MAX(k)", "FIRST_VALUE(x)", "PERCENTILE(x, 0.5)"],
        "running": ["LAG(x, 100000000)", "COUNT(DISTINCT x)", "BITMAP_BUILD_CARDINALITY_AGG(x)"],
        "postgres_group": postgres_calls() + ordered,
        "postgres_over": [call for call in postgres_calls() if "WITHIN" not in call],
    }
    for shape, of_shape in calls.items():
        for call in of_shape:
            marks = [] if (shape, call) in SHORT_ROUND else [pytest.mark.nightly]
            yield pytest.param(shape, call, id="-".join([shape, *re.findall(r"\w+", call)]), marks=marks)


def command(binary, directory, script):
    keys = ["--set", "taskmanager.memory.managed.size=16m", "--set", f"io.tmp.dirs={directory}"]
    return [binary, "sql", "--quiet", "--parallelism", "1", *keys, "-e", script]


def fits_in(address_space, arguments, label):
    """Whether the command succeeds. Otherwise, it must report a lack of memory."""
    limited = ["prlimit", f"--as={address_space}", "--core=0", *arguments]
    done = subprocess.run(limited, check=False, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=ENVIRONMENT)
    error = re.search(r"out of memory[^.]*|a batch of wide rows needs .*", done.stderr)
    assert done.returncode == 0 or (done.returncode > 0 and error), f"{label}: exit code {done.returncode}\n{done.stderr[-1000:]}"
    print(f"{label}: {error[0] if error else 'ok'}")
    return done.returncode == 0


@pytest.fixture(scope="module")
def address_space(binary, module_directory):
    """The limit in bytes. It depends on the size of the binary, and on the number of cores."""
    script = SCRIPT.format(rate=10, rows=MAX_ROWS, settings=CHECKPOINTS.format(directory=module_directory), query="SELECT x AS v FROM t")
    # Under any limit, the process saves address space.
    limited = ["prlimit", f"--as={8 << 30}", *command(binary, module_directory, script)]
    with subprocess.Popen(limited, stdout=subprocess.DEVNULL, env=ENVIRONMENT) as process:
        try:
            until("a checkpoint", lambda: list(Path(module_directory).rglob("_metadata")))
            peak_kib = int(re.search(r"VmPeak:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1])
        finally:
            process.kill()
    return (peak_kib << 10) + (ROOM_MIB << 20)


@pytest.mark.parametrize(("shape", "call"), list(cases()))
def test_large_group_fails_only_its_query(binary, directory, address_space, shape, call):
    settings, query = SHAPES[shape]

    def fits(rows):
        script = SCRIPT.format(rate=10**9, rows=rows, settings=settings.format(directory=f"{directory}/{rows}"), query=query.format(call=call))
        return fits_in(address_space, command(binary, directory, script), f"{rows} rows")

    if not fits(MAX_ROWS):
        assert fits(1000), "the limit leaves no room for any query"
        for rows in ROW_COUNTS:
            if not fits(rows):
                break


@pytest.mark.nightly
@pytest.mark.parametrize("call", ["COUNT(DISTINCT x)", "COUNT(DISTINCT k)"])
def test_counted_values_of_one_group_exceed_memory(binary, directory, address_space, call):
    script = SCRIPT.format(rate=10**9, rows=MAX_ROWS, settings=BATCH, query=GROUP.format(call=call))
    assert fits_in(address_space, command(binary, directory, script), call)


@pytest.mark.nightly
@pytest.mark.parametrize("call", [DISTINCT_SUM, "COUNT(DISTINCT k)"])
def test_distinct_values_fail_only_their_query_whichever_buffer_meets_the_limit(binary, directory, address_space, call):
    settings, query = SHAPES["window"]
    for extra_mib in range(-96, 97, 12):
        script = SCRIPT.format(rate=10**9, rows=2_800_000, settings=settings.format(directory=f"{directory}/{extra_mib}"), query=query.format(call=call))
        fits_in(address_space + (extra_mib << 20), command(binary, directory, script), f"{extra_mib:+} MiB")


@pytest.mark.nightly
@pytest.mark.parametrize("call", ["MIN(x)", "MAX(k)", "PERCENTILE(x, 0.5)"])
@pytest.mark.parametrize("stored_mib", [10, 25, 60])
def test_large_group_fails_only_its_query_after_a_restore_with_less_memory(binary, directory, address_space, call, stored_mib):
    settings, query = SHAPES["frame"]
    script = SCRIPT.format(rate=500_000, rows=10 * MAX_ROWS, settings=settings.format(directory=directory), query=query.format(call=call))
    checkpoints = Path(directory, "checkpoints")

    def size_mib():
        # `du` skips the files that the job deletes meanwhile.
        listed = subprocess.run(["du", "-sm", checkpoints], check=False, capture_output=True, text=True).stdout
        return int(listed.split()[0]) if listed else 0

    def completed():
        return sorted(glob.glob(f"{checkpoints}/**/_metadata", recursive=True), key=lambda path: (len(path), path))

    with subprocess.Popen(["prlimit", f"--as={8 << 30}", *command(binary, directory, script)], stdout=subprocess.DEVNULL) as process:
        try:
            until("the state is large", lambda: size_mib() >= stored_mib)
            earlier = set(completed())
            until("the next checkpoint", lambda: set(completed()) - earlier)
        finally:
            process.kill()

    restore = f"SET 'execution.state-recovery.path' = '{Path(completed()[-1]).parent}';"
    # Each limit fails at another step: reading, decoding, merging, or the next checkpoint.
    for extra_mib in range(-180, 200, 45):
        settings_of_restore = settings.format(directory=f"{directory}/{extra_mib}")
        restored = SCRIPT.format(rate=500_000, rows=10 * MAX_ROWS, settings=restore + settings_of_restore, query=query.format(call=call))
        assert not fits_in(address_space + (extra_mib << 20), command(binary, directory, restored), f"{extra_mib:+} MiB")
