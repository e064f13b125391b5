"""The benchmark suite publishes what it measured, and notices when two engines' results differ."""

import sys
from collections import Counter
from xml.etree import ElementTree

import pytest

from harness.paths import ROOT

sys.path.append(str(ROOT))

from benches.suite import changelog, engines, flink_heap, inputs, nexmark, publish, results, tpch
from benches.suite.__main__ import reason_not_to_publish
from benches.suite.results import Comparison, Environment, Part, Usage
from benches.suite.settings import Settings

ENVIRONMENT = Environment("2026-01-01", "2 cores", "Streamkeeper 0.1.0", 1.0, 60)


def test_pages_are_current():
    for path, text in publish.pages(results.load(publish.RESULTS)).items():
        assert path.read_text(encoding="utf-8") == text, "run python -m benches.suite --publish benches/suite/results.json"


def test_part_is_not_published_if_streamkeeper_failed(tmp_path):
    settings = Settings(tmp_path / "streamkeeper", tmp_path, 1.0, "", None, "", runs=3)
    passed = Comparison("q0", 1, Usage(1), Usage(error="unsupported"))
    failed = Comparison("q1", 1, Usage(error="syntax error"), Usage(1))
    assert reason_not_to_publish(settings, Part(ENVIRONMENT, "Flink", [passed])) is None
    assert reason_not_to_publish(settings, Part(ENVIRONMENT, "Flink", [passed, failed])) == "Streamkeeper failed in q1: syntax error"


def test_headline_covers_all_queries_that_both_engines_run(tmp_path):
    comparisons = [
        Comparison("q0", 10**6, Usage(1, 30), Usage(4, 2000, 300), results.SAME),
        Comparison("q6", 10**6, Usage(1, 5000), Usage(error="unsupported")),
        Comparison("q9", 10**6, Usage(2, 1200), Usage(50, 4000, 1900), results.SAME),
    ]
    parts = {"production": Part(ENVIRONMENT, "Flink 2.3.0", comparisons)}
    results.save(tmp_path / "results.json", parts)
    assert results.load(tmp_path / "results.json") == parts
    pages = publish.pages(parts)
    readme = " ".join(pages[publish.README].split())
    for figure in ["the 2 of 3 Nexmark queries", "4.0 to 25.0 times", "geometric mean of **10.0**", "5,000 MiB"]:
        assert figure in readme
    assert "| Flink 2.3.0 | 2 | 4.0 to 25.0 | 10.0 |" in pages[publish.MANUAL_PAGE]
    assert "Flink cannot run q6: `unsupported`" in pages[publish.PAGE]
    assert "Flink cannot run it" in ElementTree.fromstring(pages[publish.CHART]).itertext()


def test_median_run_counts_and_a_failed_one_is_reported():
    def measured(*usages):
        remaining = iter([Usage(1), *usages])
        return nexmark.steady_usage(None, lambda rows: next(remaining), 1000, len(usages))

    assert measured(Usage(9, 90), Usage(3, 30), Usage(4, 40)) == Usage(3, 40)
    assert measured(Usage(3), Usage(error="failed"), Usage(4)).error == "failed"


@pytest.mark.parametrize("needed", [*flink_heap.HEAPS_MIB, engines.HEAP_MIB])
def test_smallest_heap_is_the_first_that_runs_at_nearly_full_speed(monkeypatch, needed):
    def usage_in_heap(settings, query, heap, full_speed):
        if heap < needed // 2:
            return Usage(error="out of memory")
        return Usage(11 if heap >= needed else 20)

    monkeypatch.setattr(flink_heap, "usage_in_heap", usage_in_heap)
    assert flink_heap.smallest_heap(None, None, Usage(10)).heap_mib == needed


def test_retractions_and_upserts_leave_the_same_table():
    retractions = ["+I[1, a]", "+I[2, b]", "-U[1, a]", "+U[1, c]", "-D[2, b]"]
    upserts = [line for line in retractions if not line.startswith("-U")]
    assert changelog.apply_changes(retractions) == changelog.apply_changes(upserts, key=(0,)) == Counter(["1, c"])


@pytest.mark.parametrize(("ours", "theirs"), [([], []), (["+I[1]"], ["+I[2]"]), (["+I[1]"], ["+I[1]", "+I[1]"]), (["+I[1]", "-D[2]"], ["+I[1]"])])
def test_differences_are_found(ours, theirs):
    assert changelog.compare("q", changelog.apply_changes(ours), changelog.apply_changes(theirs)) == results.DIFFERENT


def test_nexmark_queries_run(binary, tmp_path):
    settings = Settings(binary, tmp_path, scale=1, only="", flink_home=None, flink_everyday="")
    ours, queries = engines.Streamkeeper(settings), inputs.nexmark_queries()
    assert list(queries) == [f"q{number}" for number in range(23)]
    errors = {name: ours.run(nexmark.prepare(settings, ours, query, 500)).error for name, query in queries.items()}
    assert not {name: error for name, error in errors.items() if error}


def test_tpch_results_are_compared_within_the_rounding_of_decimals():
    assert tpch.compare("q", [["b", "2.00"], ["a", "0.333333"]], [["a", "0.3333333333"], ["b", "2"]]) == results.SAME
    for theirs in [[], [["a", "0.33334"]], [["b", "0.333333"]], [["a", "0.333333"]] * 2]:
        assert tpch.compare("q", [["a", "0.333333"]], theirs) == results.DIFFERENT


def test_tpch_part_runs_and_fills_its_section(binary, tmp_path):
    pytest.importorskip("duckdb_extension_tpch")
    comparisons = []
    other_engine = tpch.measure(Settings(binary, tmp_path, scale=0.001, only="q(1|15)$", flink_home=None, flink_everyday=""), comparisons.append)
    assert [row.check for row in comparisons] == [results.SAME] * 4
    assert "\n| q15 | " in publish.pages({"tpch": Part(ENVIRONMENT, other_engine, comparisons)})[publish.PAGE]
