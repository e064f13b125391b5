"""The benchmark suite publishes what it measured, and notices when two engines' results differ."""

import dataclasses
import json
import sys
from collections import Counter
from concurrent.futures import Future
from types import SimpleNamespace
from unittest.mock import Mock
from xml.etree import ElementTree

import pytest

from harness.paths import ROOT

sys.path.append(str(ROOT))

from benches.suite import changelog, engines, feed, flink_heap, inputs, live, nexmark, production, publish, results, tpch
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


def test_headline_covers_the_queries_that_both_engines_run(tmp_path):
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
    for figure in ["2 of the 23 Nexmark queries", "4.0 to 25.0 times", "geometric mean of **10.0**", "5,000 MiB"]:
        assert figure in readme
    assert "| Flink 2.3.0 | 2 | 4.0 to 25.0 | 10.0 |" in pages[publish.MANUAL_PAGE]
    assert "Flink cannot run q6: `unsupported`" in pages[publish.PAGE]
    assert "Flink cannot run it" in ElementTree.fromstring(pages[publish.CHART]).itertext()


def live_part(environment):
    def row(name, ours, theirs, p99_s=0.0):
        return Comparison(name, 10_000, Usage(ours, 250, wall_s=10, p99_latency_s=p99_s), Usage(theirs, wall_s=10), results.SAME)

    rows = [row("q0/exactly-once/1000", 0.1, 0.4), row("q18/exactly-once/1000", 0.1, 1.6), row("q0/immediate/1000", 0.5, 1.5, 0.007)]
    return Part(environment, "Flink 2.3.0", rows)


def test_readme_states_live_and_backlog_figures_of_one_build_only():
    backlog = Part(ENVIRONMENT, "Flink 2.3.0", [Comparison("q0", 10**6, Usage(1, 30), Usage(12), results.SAME)])
    pages = publish.pages({"production": backlog, "live": live_part(ENVIRONMENT), "nexmark": backlog})
    readme = " ".join(pages[publish.README].split())
    for figure in ["mean of **12.0**", "4.0 to 16.0 times", "mean of **8.0**", "mean of **3.0**", "at most 7 ms", "On files, the mean is 12.0"]:
        assert figure in readme
    assert "| q18 | 1,000 | 0.010 | 250 | 0.160 | 16.0 | same |" in pages[publish.PAGE]
    assert "16.0×" in ElementTree.fromstring(pages[publish.CHART]).itertext()

    rebuilt = dataclasses.replace(ENVIRONMENT, binary_hash="another")
    mixed = publish.pages({"production": backlog, "live": live_part(rebuilt), "nexmark": dataclasses.replace(backlog, environment=rebuilt)})
    alone = publish.pages({"production": backlog})
    assert (mixed[publish.README], mixed[publish.CHART]) == (alone[publish.README], alone[publish.CHART])
    assert "| 2 | 4.0 to 16.0 | 8.0 |" in mixed[publish.MANUAL_PAGE]


@pytest.mark.parametrize(
    ("mode", "latencies", "has_ratio"),
    [("immediate", [0.01, 1], True), ("immediate", [0.01, 5], False), ("exactly-once", [0.01, 11], True), ("exactly-once", [14], False), ("exactly-once", [], False)],
)
def test_live_job_has_a_ratio_only_if_it_kept_up(mode, latencies, has_ratio):
    usage = live.with_latencies(Usage(1), "q0", mode, latencies)
    assert (Comparison("q0", 1, usage, Usage(5)).ratio is not None) == has_ratio


def test_lag_and_unequal_checkpoints_prevent_publishing(tmp_path):
    def reason(row):
        return reason_not_to_publish(Settings(tmp_path, tmp_path, 1.0, "", None, "", runs=3), Part(ENVIRONMENT, "Flink", [row]))

    difference = Usage(3, checkpoints=3).minus(Usage(1, checkpoints=1))
    assert reason(Comparison("q0", 1, difference, difference)) is None
    assert "checkpoints" in reason(Comparison("q0", 1, Usage(2, checkpoints=1), difference))
    assert "kept up" in reason(Comparison("q0/immediate/1000", 1, Usage(1), Usage(error="it lagged"), results.LAGGING))


@pytest.mark.parametrize(("end", "expected"), [(100, [9, 42, 75]), (60, [9, 42])])
def test_checkpoints_follow_the_input_until_the_job_ends(monkeypatch, end, expected):
    job = SimpleNamespace(outcome=Future(), percent=0)
    positions = []
    job.checkpoint = lambda: positions.append(job.percent) or True

    def advance(seconds):
        job.percent += 1
        if job.percent == end:
            job.outcome.set_result(Usage())

    monkeypatch.setattr(production, "time", SimpleNamespace(sleep=advance))
    assert production.take_checkpoints(job, 3, lambda: job.percent / 100) == len(expected)
    assert positions == expected


def test_feed_sends_nexmark_events_whose_results_can_be_traced_to_their_sending(binary, tmp_path):
    broker = Mock()
    stream = feed.Feed(Settings(binary, tmp_path, 1, "", None, ""), broker, inputs.nexmark_queries()["q20"], "in", max_rows=98)
    stream.started_at = 100
    stream.send(49, 100.5)
    stream.send(49, 102)
    sent = [(call.args[0], json.loads(call.args[1])) for call in broker.producer().produce.call_args_list]
    assert [topic for topic, _ in sent] == (["in-auction"] * 3 + ["in-bid"] * 46) * 2

    auction, bid = sent[0][1], sent[-1][1]
    assert list(bid) == ["auction", "bidder", "price", "channel", "url", "dateTime", "extra"]
    assert (len(bid["extra"]), bid["dateTime"]) == (68, "2015-07-15 00:00:11.000")
    channel_bids = sum(row.get("channel") == bid["channel"] for _, row in sent)
    assert live.possible_at("q0", bid, stream) == 102
    assert live.possible_at("q3", auction, stream) == 100.5
    assert live.possible_at("q16", {"channel": bid["channel"], "total_bids": channel_bids}, stream) == 102
    # The window ends at 00:00:20, and the watermark is 4 s late.
    assert live.possible_at("q7", bid, stream) == 115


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
