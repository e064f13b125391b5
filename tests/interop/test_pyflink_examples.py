"""Every program in the installed PyFlink's `examples/table` runs unchanged, natively or with `--engine flink`."""

import collections
import re
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.install import FLINK_VERSION, OLD_FLINK_VERSION, java17_home
from harness.paths import ROOT
from harness.peers.flink import HOMES, JVM_OPTIONS, LONG_TIMEOUTS, PYFLINK_PYTHON, VERSIONS, VERSIONS_WITH_BEAM, environment

TIMEOUT_S = 800

pytestmark = [pytest.mark.nightly, pytest.mark.needs("flink", "java-modules", "pyflink-dependencies")]


def examples_directory(version):
    return HOMES[version] / "examples/table"


def changes(output):
    """The kind and the fields of each row of a `print` sink. Parallel subtasks add a prefix."""
    return re.findall(r"^(?:\d+> )?([+-][IUD])\[(.*)\]$", output, re.MULTILINE)


def final_rows(output):
    rows = []
    for kind, row in changes(output):
        (rows.append if kind.startswith("+") else rows.remove)(row)
    return sorted(rows)


def prints(*expected):
    def check(output, _source):
        assert final_rows(output) == sorted(expected)

    return check


def prints_windows(*expected):
    """Each row is a name, a value, and the seconds at which its window starts and ends."""
    def check(output, _source):
        rows = [row.split(", ") for row in final_rows(output)]
        assert sorted((name, round(float(value), 2), *map(seconds, bounds)) for name, value, *bounds in rows) == sorted(expected)

    return check


def seconds(timestamp):
    minute, second = re.search(r"\d\d:(\d\d):(\d\d)", timestamp).groups()
    return int(second) - (60 if minute == "59" else 0)


def table_rows(text):
    """The rows of printed tables, without their kinds, which depend on how Flink bundles the input of a Python aggregate."""
    return collections.Counter(re.findall(r"\| [+-][IUD] (\|.*\|)$", text, re.MULTILINE))


def prints_the_tables_in_its_comments(output, source):
    assert table_rows(source).total() > 50
    assert not table_rows(source) - table_rows(output)


def counts_its_words(output, source):
    lines = re.findall(r'"(.*)"', re.search(r"word_count_data = \[(.*?)\]\n", source, re.DOTALL)[1])
    counts = collections.Counter(" ".join(lines).split())
    assert len(counts) > 100
    assert final_rows(output) == sorted(f"{word}, {count}" for word, count in counts.items())


def counts_random_words(output, source):
    counts = collections.Counter()
    for kind, row in changes(output):
        word, count = row.split(", ")
        counts[word] += kind != "-U"
        assert f'"{word}"' in source and int(count) == counts[word]


def prints_a_data_frame(output, _source):
    assert len(re.findall(r"^\d+ +0\.\d+ +0\.\d+$", output, re.MULTILINE)) == 10
    assert "[1000 rows x 2 columns]" in output


def increments_phone_numbers(output, source):
    people = re.findall(r"""\((\d), '(.*"tel": )(\d+)(.*)'\)""", source)
    assert len(people) == 4
    assert final_rows(output) == [f"{key}, {before}{int(number) + 1}{after}" for key, before, number, after in people]


def prints_ten_numbers(output, _source):
    assert len([int(row) for row in final_rows(output)]) == 10


def prints_both_lookups(output, _source):
    """Flink 2.3.0 can pass a function the argument of another row, so the results are not compared with their keys."""
    assert len(re.findall(r"\| +\w \| +db_value_for_\w \|", output)) == 10
    assert len(re.findall(r"\| +\w \| +Product \w: \$\d+ \|", output)) == 10


NATIVE = {
    "multi_sink.py": prints("1, Hello", "2, World", "3, Flink", "3, Flink", "4, PyFlink"),
    "pandas/conversion_from_dataframe.py": prints_a_data_frame,
    "process_json_data.py": prints("1, Germany", "2, China", "3, USA", "4, China"),
    "process_json_data_with_udf.py": increments_phone_numbers,
    "streaming_word_count.py": counts_random_words,
    "word_count.py": counts_its_words,
}
ON_FLINK = {
    "async/async_scalar_function.py": prints_both_lookups,
    "basic_operations.py": prints_the_tables_in_its_comments,
    "mixing_use_of_datastream_and_table.py": prints_ten_numbers,
    "pandas/pandas_udaf.py": prints_windows(
        ("Alice", 65.05, 0, 5), ("Alice", 13.1, 5, 10), ("Alice", 20.1, 10, 15), ("Bob", 28.8, 0, 5), ("Bob", 16.1, 5, 10)),
    "windowing/over_window.py": prints(*["Alice, 110.1"] * 3, "Alice, 20.1", *["Bob, 53.1"] * 3, "Bob, 30.2"),
    "windowing/session_window.py": prints_windows(("Alice", 130.1, 1, 8), ("Alice", 20.1, 10, 15), ("Bob", 99.4, 2, 13)),
    "windowing/sliding_window.py": prints_windows(
        ("Alice", 110.1, -2, 3), ("Alice", 130.1, 0, 5), ("Alice", 33.1, 2, 7), ("Alice", 13.1, 4, 9), ("Alice", 20.1, 6, 11),
        ("Alice", 20.1, 8, 13), ("Alice", 20.1, 10, 15),
        ("Bob", 53.1, -2, 3), ("Bob", 86.4, 0, 5), ("Bob", 86.4, 2, 7), ("Bob", 46.3, 4, 9), ("Bob", 16.1, 6, 11)),
    "windowing/tumble_window.py": prints_windows(
        ("Alice", 130.1, 0, 5), ("Alice", 13.1, 5, 10), ("Alice", 20.1, 10, 15), ("Bob", 86.4, 0, 5), ("Bob", 16.1, 5, 10)),
}
UNBOUNDED = "streaming_word_count.py"
ONLY_IN_FLINK_2 = "async/async_scalar_function.py"
# In PyFlink 2.3.0, this example fails on any engine: its `import *` replaces the module `json` with a function.
BROKEN_IN_FLINK_2 = "basic_operations.py"
EXCLUDED = {(ONLY_IN_FLINK_2, OLD_FLINK_VERSION), (BROKEN_IN_FLINK_2, FLINK_VERSION)}


def cases(examples, versions):
    """Each example with each release in which it works."""
    versions = [pytest.param(version) if isinstance(version, str) else version for version in versions]
    pairs = [(example, version) for version in versions for example in examples]
    return [pytest.param(example, *version.values, marks=version.marks) for example, version in pairs if (example, *version.values) not in EXCLUDED]


@pytest.fixture
def run(binary, directory, cleanup):
    """Runs an example to its end, or an unbounded one for a while. Returns its output."""
    def run_example(example, version, is_on_flink=False, code=0, **overrides):
        variables = environment(version, has_beam=is_on_flink) | {"JVM_ARGS": " ".join(JVM_OPTIONS), "TMPDIR": directory, "TZ": "UTC"} | overrides
        engine = ["--engine", "flink", *LONG_TIMEOUTS] if is_on_flink else []
        command = [binary, "run", "--embedded", *engine, "-pyexec", PYFLINK_PYTHON, "-py", examples_directory(version) / example]
        log = Path(directory, "run.log")
        with log.open("w") as file:
            process = subprocess.Popen(command, cwd=directory, env=variables, stdout=file, stderr=file)
        cleanup.callback(process.wait)
        cleanup.callback(process.terminate)

        if example == UNBOUNDED:
            until("counts are updated", lambda: process.poll() is not None or log.read_text().count("+U[") >= 5, TIMEOUT_S)
            process.terminate()
            code = 143
        assert process.wait() == code, log.read_text()
        return log.read_text()

    return run_example


@pytest.mark.parametrize("version", VERSIONS)
def test_each_example_is_in_one_group_here_and_in_the_guide(version):
    directory = examples_directory(version)
    installed = {str(path.relative_to(directory)) for path in directory.rglob("*.py")}
    assert sorted(installed | {ONLY_IN_FLINK_2}) == sorted([*NATIVE, *ON_FLINK])

    section = (ROOT / "crates/cli/INTERNALS.md").read_text().partition("## PyFlink's examples")[2].partition("\n## ")[0]
    native, on_flink = section.split("**On Flink**")
    assert set(re.findall(r"`([\w/]+\.py)`", native)) == set(NATIVE)
    assert set(re.findall(r"`([\w/]+\.py)`", on_flink)) == set(ON_FLINK)


@pytest.mark.parametrize(("example", "version"), cases(NATIVE, VERSIONS))
def test_example_runs_natively(run, example, version):
    NATIVE[example](run(example, version), (examples_directory(version) / example).read_text())


@pytest.mark.needs("java17")
@pytest.mark.parametrize(("example", "version"), cases(ON_FLINK, VERSIONS_WITH_BEAM))
def test_example_runs_on_flink(run, example, version):
    output = run(example, version, is_on_flink=True, JAVA_HOME=str(java17_home()))
    ON_FLINK[example](output, (examples_directory(version) / example).read_text())


def test_flink_on_java_25_names_the_remedy(run):
    assert "set JAVA_HOME" in run(BROKEN_IN_FLINK_2, FLINK_VERSION, is_on_flink=True, code=31)


@pytest.mark.parametrize(("example", "version"), cases([ONLY_IN_FLINK_2, BROKEN_IN_FLINK_2, "windowing/tumble_window.py"], VERSIONS))
def test_example_that_needs_flink_names_the_flag(run, example, version):
    assert "--engine flink" in run(example, version, code=1)
