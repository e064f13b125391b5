"""Differential tests: a random query has the same final rows however it is executed.

A mismatch is printed with its seed. `--param seeds=17..18` reproduces the query and the rows of seed 17.
"""

import collections
import concurrent.futures
import json
import os
import random
import signal
import subprocess
import tempfile

import pytest

from harness.checks import fail
from harness.generators import query_generator
from harness.paths import PROGRAMS
from harness.peers.java_udfs import FLINK_HOME

MODES = {
    "one task": [],
    "three tasks": ["-p", "3"],
    "batch mode": ["--set", "execution.runtime-mode=batch"],
}
WIDE_MODES = {"one task": [], "8 tasks": ["-p", "8"], "32 tasks": ["-p", "32"]}
# Rows per table with --wide: several full batches from the source, and hundreds of pieces after a shuffle.
WIDE_ROWS = 25_000
# Some queries are quadratic, such as a join on a remainder. One that needs more than this in one task is skipped.
MAX_CPU_SECONDS = 10
MAX_OUTPUT_BYTES = 32 << 20
MAX_MEMORY_BYTES = 4 << 30
# Seeds of queries that a batch answers otherwise.
STREAMING_ONLY = set()
OPENS = ["java.util", "java.lang", "java.nio", "java.time"]


def in_the_end(lines):
    """The rows that are there after all changes."""
    rows = collections.Counter()
    for line in lines:
        _, _, line = line.rpartition("> ") if line[0].isdigit() else ("", "", line)
        rows[line[2:]] += 1 if line[0] == "+" else -1
    return +rows


def ours(binary, script, options):
    """The rows of a query, or what is said in place of them."""
    command = [binary, "sql", "--quiet", "-f", "-", *options]
    done = subprocess.run(command, check=False, input=script, capture_output=True, text=True, timeout=300)
    if done.returncode != 0:
        return next((line for line in done.stderr.splitlines() if line.startswith("error")), done.stderr)
    return in_the_end([line for line in done.stdout.splitlines() if line])


def is_affordable(binary, script):
    """Whether one task ends the query within the limits."""
    limits = f"ulimit -t {MAX_CPU_SECONDS} -c 0 -f {MAX_OUTPUT_BYTES >> 10} -v {MAX_MEMORY_BYTES >> 10}"
    command = ["bash", "-c", f'{limits}; exec "$0" sql --quiet -f -', binary]
    with tempfile.TemporaryFile() as output:
        done = subprocess.run(command, check=False, input=script, stdout=output, stderr=subprocess.DEVNULL, text=True)
        return done.returncode not in (-signal.SIGKILL, -signal.SIGXCPU) and output.tell() < MAX_OUTPUT_BYTES


def prepare(directory, seed, flink, wide):
    """Writes the tables of a seed, and gives the statements of its query."""
    place = f"{directory}/{seed}"
    for table in "ab":
        os.makedirs(f"{place}/{table}")
        lines = query_generator.many_rows(seed, table, WIDE_ROWS) if wide else query_generator.rows(seed, table)
        with open(f"{place}/{table}/1.csv", "w") as file:
            file.writelines(line + "\n" for line in lines)
    generator = query_generator.Generator(seed, flink)
    statements = generator.statements(place)
    if not generator.same_in_batch:
        STREAMING_ONLY.add(seed)
    return statements


def of_flink(library, scripts, directory):
    """Flink's rows for each script, all in one process; a text where it refuses a query."""
    statements = []
    for seed, script in scripts.items():
        statements += [f"CREATE DATABASE s{seed}", f"USE s{seed}", *script]
    path = f"{directory}/all.sql"
    with open(path, "w") as file:
        file.writelines(statement + "\n" for statement in statements)
    opens = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPENS]
    # Each query is compiled once and runs for a moment: the second compiler of the JVM would take more time than it saves.
    command = ["java", "-Xmx2g", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", *opens, "-cp", f"{library}/*", f"{PROGRAMS}/Answers.java", path]
    done = subprocess.run(command, check=False, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    answers, lines = [], []
    for line in done.stdout.splitlines():
        if line == "--" or line.startswith("refused "):
            answers.append(in_the_end(lines) if line == "--" else line)
            lines = []
        elif line:
            lines.append(line)
    if len(answers) != len(scripts):
        fail(f"Flink answered {len(answers)} of {len(scripts)} queries")
    return dict(zip(scripts, answers))


def of_files(directory):
    """The rows that a change log in files has in the end."""
    rows = collections.Counter()
    for name in os.listdir(directory) if os.path.isdir(directory) else []:
        if not name.startswith((".", "_")):
            with open(f"{directory}/{name}", encoding="utf-8") as file:
                for change in map(json.loads, file):
                    is_new = change["op"] == "c"
                    rows[json.dumps(change["after" if is_new else "before"])] += 1 if is_new else -1
    return +rows


def killed(binary, seed, statements, place, kills):
    """The rows of a query that goes on from its checkpoints after so many kills."""
    *tables, query = statements
    slow = [table.replace("'format' = 'csv'", "'format' = 'csv', 'source.max-rows-per-second' = '30'") for table in tables]
    out, checkpoints, choose = f"{place}/out{kills}", f"{place}/checkpoints{kills}", random.Random(seed)
    sink = f"CREATE TABLE `out` WITH ('connector' = 'filesystem', 'format' = 'debezium-json', 'path' = '{out}') AS {query}"
    keys = [f"SET 'execution.checkpointing.dir' = '{checkpoints}'", "SET 'execution.checkpointing.interval' = '20 ms'"]
    script = f"{place}/killed.sql"
    with open(script, "w", encoding="utf-8") as file:
        file.write(";\n".join([*keys, *slow, sink]) + ";\n")
    for number in range(kills + 1):
        has_checkpoint = any("_latest" in names for _, _, names in os.walk(checkpoints))
        again = ["--from-checkpoint", checkpoints] if has_checkpoint else []
        parallelism = choose.choice([[], ["-p", "2"], ["-p", "3"]])
        command = [binary, "sql", "--quiet", "-f", script, *parallelism, *again]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        try:
            _, said = process.communicate(timeout=choose.uniform(0.1, 0.8) if number < kills else 300)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()
            continue
        if process.returncode == 0:
            break
        return next((line for line in said.splitlines() if line.startswith("error")), said)
    return of_files(out)


def show(answer, other):
    return answer if isinstance(answer, str) else f"{sorted((answer - other).elements())[:5]} of {answer.total()} rows"


def compare(args, directory, *, flink_jars=None, kills=False, wide=False, styles=False):
    STREAMING_ONLY.clear()
    first, last = map(int, args.seeds.split(".."))
    counts = collections.Counter()
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        scripts = {seed: prepare(directory, seed, bool(flink_jars), wide) for seed in range(first, last)}
        flink = of_flink(flink_jars, scripts, directory) if flink_jars else {}

        def run(seed):
            if kills:
                ways = {"one task": 0, "killed and restored": 2}
                return {way: killed(args.binary, seed, scripts[seed], f"{directory}/{seed}", count) for way, count in ways.items()}
            script = ";\n".join(scripts[seed])
            if styles:
                styled = {style: query_generator.Generator(seed, style=style).statements(f"{directory}/{seed}") for style in query_generator.STYLES}
                return {style: ours(args.binary, ";\n".join(text), []) for style, text in {"one task": scripts[seed], **styled}.items()}
            if wide and not is_affordable(args.binary, script):
                return None
            modes = WIDE_MODES if wide else {mode: options for mode, options in MODES.items() if mode != "batch mode" or seed not in STREAMING_ONLY}
            return {mode: ours(args.binary, script, options) for mode, options in modes.items()}

        for seed, answers in zip(scripts, pool.map(run, scripts)):
            if answers is None:
                counts["skipped as too expensive"] += 1
                continue
            answers = {"Flink": flink[seed], **answers} if flink else answers
            base, reference = next(iter(answers.items()))
            if isinstance(reference, str) and isinstance(answers["one task"], str):
                counts["refused"] += 1
                if not flink:
                    print(f"seed {seed}: {reference}\n{scripts[seed][-1]}\n")
                continue
            if flink and isinstance(reference, str):
                counts["rejected only by Flink"] += 1
                print(f"seed {seed}, Flink: {reference[:120]}")
                continue
            wrong = {mode: answer for mode, answer in answers.items() if answer != reference}
            counts["different" if wrong else "equal"] += 1
            for mode, answer in wrong.items():
                both = not isinstance(answer, str) and not isinstance(reference, str)
                mine, theirs = (show(answer, reference), show(reference, answer)) if both else (str(answer)[:300], str(reference)[:300])
                print(f"seed {seed}, {mode}: {mine}\n    {base}: {theirs}")
            if wrong:
                print(f"{scripts[seed][-1]}\n")
    print(f"{last - first} queries: " + ", ".join(f"{count} {what}" for what, count in counts.items()))
    assert not counts["different"], "results differ; the output has the seeds"
    assert flink or not counts["refused"], "valid queries were rejected; the output has the seeds"
    assert counts["equal"] >= (last - first) / (4 if wide else 2), "too few queries were compared"


def test_parallelism_and_batch_mode(parameters, directory):
    compare(parameters(seeds=("0..8", "0..5000")), directory)


def test_qualifying_aliasing_wrapping_and_widening(parameters, directory):
    """Metamorphic checks: the way in which a query is written does not change its rows."""
    compare(parameters(seeds=("0..2", "0..1000")), directory, styles=True)


def test_many_batches_at_high_parallelism(parameters, directory):
    compare(parameters(seeds=("0..1", "0..200")), directory, wide=True)


def test_kills_and_restores(parameters, directory):
    compare(parameters(seeds=("0..2", "0..500")), directory, kills=True)


@pytest.mark.manual
@pytest.mark.needs("flink")
def test_against_flink(parameters, directory):
    """Review mismatches by hand: Flink 2.3.0 has bugs of its own here.

    Its planner rejects about one query in fifteen, which is counted apart. It may emit duplicates for SELECT DISTINCT
    over ROLLUP or CUBE, and too few rows for EXISTS over GROUPING SETS.
    """
    compare(parameters(seeds=("0..100", "0..550")), directory, flink_jars=f"{FLINK_HOME}/lib")
