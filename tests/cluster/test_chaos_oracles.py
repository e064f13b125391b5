"""The oracles of test_chaos.py accept a correct history, and each rejects the wrong ones that it is meant to find."""

import json

import pytest

from harness.chaos import oracles
from harness.chaos.gaps import format_table, longest_gaps
from harness.chaos.history import Account, Delta, History, Outage, Outcome, Output, Progress, Read, Ruling, Transfer, Write
from harness.chaos.plans import HOST_FAULTS, Fault, Operation, draw_plan

UNTOUCHED = tuple(Account(id, 1000, 0) for id in range(2, 8))
# The bank before the transfers, and after each of the two.
BANK = [
    (Account(0, 1000, 0), Account(1, 1000, 0), *UNTOUCHED),
    (Account(0, 990, 1), Account(1, 1010, 1), *UNTOUCHED),
    (Account(0, 995, 2), Account(1, 1005, 2), *UNTOUCHED),
]


def changes(old, new):
    return tuple((-1, account) for account in old) + tuple((1, account) for account in new)


def steady_progress(*periods):
    return [Progress(time + 0.5, time) for start, end in periods for time in range(start, end)]


@pytest.fixture
def history():
    """A correct history of 100 s. The bank commits its transfers at 10 s and 20 s."""
    return History(
        transfers=[Transfer(1, 0, 1, 10, committed=10), Transfer(2, 1, 0, 5, committed=20)],
        balance_reads=[Read("a", 1, 2, BANK[0]), Read("b", 11, 12, BANK[1]), Read("c", 21, 22, BANK[2])],
        writes=[Write("a", 1, 2, 1, Outcome.ACKNOWLEDGED), Write("b", 3, 4, 2, Outcome.UNKNOWN), Write("c", 5, 6, 3, Outcome.REJECTED)],
        ledger_reads=[Read("b", 7, 8, (1,)), Read("c", 9, 10, (1, 2))],
        deltas=[Delta(1, changes((), BANK[0]), is_snapshot=True), Delta(21, changes(BANK[0], BANK[2]))],
        progress={output: steady_progress((0, 100)) for output in Output},
        ended=100,
        final_rows={
            Output.BALANCES: [(*account, 1) for account in BANK[2]],
            Output.SUBSCRIPTION: list(BANK[2]),
            Output.KEYED_JDBC: [(0, 2, 15)],
            Output.KEYED_KAFKA: [(0, 2, 15)],
            Output.KEYLESS_JDBC: [(1, 10), (2, 5)],
            Output.KEYLESS_KAFKA: [(2, 5), (1, 10)],
        },
    )


def rejecting_oracles(history):
    return {violation.partition(":")[0] for violation in oracles.find_violations(history)}


def test_correct_history_is_accepted(history):
    assert oracles.find_violations(history) == []


@pytest.mark.parametrize(("read", "expected"), [
    pytest.param(Read("a", 23, 24, (BANK[1][0], *BANK[2][1:])), {"check_transfers"}, id="half of a transfer"),
    pytest.param(Read("a", 23, 24, (), is_stale=True), {"check_transfers"}, id="no rows, although stale"),
    pytest.param(Read("a", 23, 24, (Account(0, 1005, 2), Account(1, 995, 2), *UNTOUCHED)), {"check_transfers"}, id="a lost transfer"),
    pytest.param(Read("a", 23, 24, (Account(0, 995, 3), Account(1, 1005, 3), *UNTOUCHED)), {"check_transfers"}, id="an invented transfer"),
    pytest.param(Read("a", 23, 24, BANK[1]), {"check_balance_order"}, id="older than an earlier read"),
    pytest.param(Read("a", 23, 24, BANK[1], is_stale=True), set(), id="older, with the notice"),
    pytest.param(Read("a", 21.5, 24, BANK[1]), set(), id="older than a concurrent read"),
])
def test_read_of_the_materialized_table(history, read, expected):
    history.balance_reads.append(read)
    assert rejecting_oracles(history) == expected


@pytest.mark.parametrize(("is_stale", "expected"), [(False, {"check_balance_order"}), (True, set())])
def test_frozen_table_needs_the_stale_notice(history, is_stale, expected):
    history.balance_reads = [Read("a", 51, 52, BANK[1], is_stale)]
    assert rejecting_oracles(history) == expected


@pytest.mark.parametrize(("read", "expected"), [
    pytest.param(Read("a", 2.5, 3, ()), {"check_ledger_order"}, id="a lost acknowledged write"),
    pytest.param(Read("a", 1.5, 3, ()), set(), id="without a concurrent write"),
    pytest.param(Read("a", 11, 12, (1,)), {"check_ledger_order"}, id="older than an earlier read"),
    pytest.param(Read("a", 9.5, 12, (1,)), set(), id="older than a concurrent read"),
    pytest.param(Read("a", 11, 12, (1, 2, 3)), {"check_ledger_rows"}, id="a rejected write"),
    pytest.param(Read("a", 11, 12, (1, 2, 2)), {"check_ledger_rows"}, id="a repeated write"),
    pytest.param(Read("a", 11, 12, (1, 2, 4)), {"check_ledger_rows"}, id="an invented write"),
])
def test_read_of_the_plain_table(history, read, expected):
    history.ledger_reads.append(read)
    assert rejecting_oracles(history) == expected


@pytest.mark.parametrize(("delta", "expected"), [
    pytest.param(Delta(22, changes(BANK[1], BANK[2])), {"check_subscription"}, id="repeated changes"),
    pytest.param(Delta(22, changes(BANK[2][:1], ())), {"check_subscription"}, id="half of an update"),
    pytest.param(Delta(22, changes((), BANK[2])), {"check_subscription"}, id="an unrequested snapshot"),
    pytest.param(Delta(22, changes(BANK[2], BANK[1])), {"check_subscription"}, id="back in time"),
    pytest.param(Delta(22, changes((), BANK[2]), is_snapshot=True), set(), id="a requested snapshot"),
])
def test_changes_of_the_subscription(history, delta, expected):
    history.deltas.append(delta)
    assert rejecting_oracles(history) == expected


@pytest.mark.parametrize(("output", "rows"), [
    pytest.param(Output.BALANCES, [(*account, 1) for account in BANK[1]], id="a frozen table"),
    pytest.param(Output.SUBSCRIPTION, list(BANK[1]), id="a frozen subscription"),
    pytest.param(Output.KEYED_JDBC, [(0, 1, 10)], id="an overwritten key"),
    pytest.param(Output.KEYED_KAFKA, [(0, 2, 15), (1, 10, 7)], id="a revived key"),
    pytest.param(Output.KEYLESS_JDBC, [(1, 10), (2, 5), (2, 5)], id="a repeated row"),
    pytest.param(Output.KEYLESS_KAFKA, [(2, 5)], id="a lost row"),
])
def test_wrong_final_rows_are_rejected(history, output, rows):
    history.final_rows[output] = rows
    assert rejecting_oracles(history) == {"check_final_rows"}


def test_rows_from_before_a_backfill_are_rejected(history):
    history.revision = 2
    assert len(list(oracles.check_final_rows(history))) == 3


@pytest.mark.parametrize(("fault", "periods", "expected"), [
    pytest.param(Fault.PAUSE, [(0, 10), (38, 100)], set(), id="within 30 s"),
    pytest.param(Fault.PAUSE, [(0, 10), (41, 100)], {"check_resumption"}, id="after 30 s"),
    pytest.param(Fault.PAUSE, [(0, 60)], {"check_resumption"}, id="a stall after the host has returned"),
    pytest.param(Fault.KILL_ALL, [(0, 10), (49, 100)], set(), id="within 30 s of a total fault's repair"),
    pytest.param(Fault.KILL_ALL, [(0, 10), (51, 100)], {"check_resumption"}, id="later than that"),
])
def test_time_until_output_resumes(history, fault, periods, expected):
    history.outages = [Outage(fault, started=10, repaired=20)]
    history.progress[Output.KEYLESS_KAFKA] = steady_progress(*periods)
    assert rejecting_oracles(history) == expected


@pytest.mark.parametrize(("rulings", "acknowledged", "expected"), [
    pytest.param([Ruling(1, 1, 1), Ruling(2, 2, 2)], 5, set(), id="a new rule"),
    pytest.param([Ruling(1, 1, 1), Ruling(2, 1, 1)], 15, set(), id="a rule on its way"),
    pytest.param([Ruling(1, 1, 1), Ruling(2, 1, 1)], 5, {"check_rulings"}, id="an ignored rule"),
    pytest.param([Ruling(1, 1, 2)], 5, {"check_rulings"}, id="two revisions in one row"),
    pytest.param([Ruling(1, 2, 2), Ruling(2, 1, 1)], 15, {"check_rulings"}, id="back to an older rule"),
])
def test_rules_in_committed_rows(history, rulings, acknowledged, expected):
    history.rules = {1: 0, 2: acknowledged}
    history.rulings = rulings
    assert rejecting_oracles(history) == expected


def test_forbidden_restarts_and_leftover_jobs_are_rejected(history):
    history.outages = [Outage(Fault.SHUTDOWN, 10, 20, forbidden_restarts=1)]
    history.leftover_jobs = ["balances"]
    assert len(list(oracles.check_jobs(history))) == 2


def test_old_rows_are_no_progress(history):
    history.progress[Output.BALANCES] = [Progress(time, as_of=min(time, 10)) for time in range(100)]
    assert rejecting_oracles(history) == {"check_resumption"}


def test_table_has_the_longest_gaps_of_each_seeds_latest_run(history):
    history.outages = [Outage(Fault.PAUSE, 10, 25), Outage(Fault.PAUSE, 50, 65)]
    history.progress[Output.WRITES] = steady_progress((0, 90))
    superseded = json.dumps({"seed": 1, "faults": longest_gaps(history)})
    history.progress[Output.WRITES] = steady_progress((0, 10), (13, 50), (55, 100))
    history.progress[Output.KEYED_JDBC] = steady_progress((0, 10), (22, 100))

    assert format_table([superseded, json.dumps({"seed": 1, "faults": longest_gaps(history)})]).splitlines() == [
        "| fault | runs | reads | writes | fresh rows |",
        "|---|--:|--:|--:|--:|",
        "| none | 1 | 2 s | 2 s | 2 s |",
        "| a host is frozen | 2 | 2 s | 7 s | 14 s |",
    ]


def test_plans_are_repeatable_and_cover_each_fault_on_both_zookeepers():
    plans = [draw_plan(seed) for seed in range(2 * len(HOST_FAULTS))]
    assert plans == [draw_plan(plan.seed) for plan in plans]
    assert len({(step.fault, plan.has_apache_zookeeper) for plan in plans for step in plan.steps}) == 2 * len(HOST_FAULTS)
    assert {step.operation for plan in plans for step in plan.steps} == {None, Operation.APPLY, Operation.BACKFILL, Operation.BACKUP}
