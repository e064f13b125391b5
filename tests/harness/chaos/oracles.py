"""Pure checks of a recorded history. Each yields a description of every violation that it finds.

The expected rows are computed from the clients' own record of their transfers and writes, never by Streamkeeper.
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from harness.chaos.gaps import find_gaps
from harness.chaos.history import ACCOUNT_COUNT, BATCH_SIZE, OPENING_BALANCE, Account, History, Outcome, Output, Read, Transfer

# Output resumes within this time. It also limits how old the rows of a read without the stale notice may be.
RESUME_TIMEOUT_S = 30
# A change of the configuration reaches a healthy job within a checkpoint interval.
RULE_DELAY_S = 12
MAX_SHOWN = 5


def bank_states(transfers: Sequence[Transfer]) -> list[list[Account]]:
    """The accounts after each number of transfers, beginning with none."""
    states = [[Account(id, OPENING_BALANCE, 0) for id in range(ACCOUNT_COUNT)]]
    for transfer in transfers:
        accounts = list(states[-1])
        for id, change in ((transfer.payer, -transfer.amount), (transfer.payee, transfer.amount)):
            accounts[id] = Account(id, accounts[id].balance + change, transfer.number)
        states.append(accounts)
    return states


def version_of(accounts: Iterable[Account]) -> int:
    """The number of the last transfer that these rows reflect."""
    return max((account.version for account in accounts), default=0)


def bank_error(accounts: Sequence[Account], states: list[list[Account]]) -> str | None:
    """Why these rows are no committed state of the bank."""
    total = sum(account.balance for account in accounts)
    version = version_of(accounts)
    if total != ACCOUNT_COUNT * OPENING_BALANCE:
        return f"its {len(accounts)} balances sum to {total}, not to {ACCOUNT_COUNT * OPENING_BALANCE}"
    if version >= len(states):
        return f"it shows transfer {version}, which was never committed"
    if sorted(accounts) != states[version]:
        return f"it differs from the source after transfer {version}: {difference(accounts, states[version])}"
    return None


def difference(actual: Iterable[tuple], expected: Iterable[tuple]) -> str:
    """Describes how two multisets of rows differ."""
    actual_counts, expected_counts = Counter(map(tuple, actual)), Counter(map(tuple, expected))
    missing = sorted((expected_counts - actual_counts).elements())
    surplus = sorted((actual_counts - expected_counts).elements())
    return f"{len(missing)} rows are missing {missing[:MAX_SHOWN]}, {len(surplus)} are surplus {surplus[:MAX_SHOWN]}"


def earlier_reads[Row](read: Read[Row], reads: Sequence[Read[Row]]) -> list[Read[Row]]:
    """The reads that had returned before this one began. Concurrent reads may be in any order."""
    return [other for other in reads if other.finished < read.started]


def check_transfers(history: History) -> Iterator[str]:
    """Every read of the materialized table, stale or not, shows the bank between two transfers."""
    states = bank_states(history.transfers)
    for read in history.balance_reads:
        if error := bank_error(read.rows, states):
            yield f"{read}: {error}"


def check_balance_order(history: History) -> Iterator[str]:
    """Without the stale notice, no read of the materialized table goes back in time or lags far behind the source."""
    for read in history.balance_reads:
        if read.is_stale:
            continue
        version = version_of(read.rows)
        newest = max(earlier_reads(read, history.balance_reads), key=lambda other: version_of(other.rows), default=read)
        if version < version_of(newest.rows):
            yield f"{read} shows transfer {version} without a notice, but {newest} has shown transfer {version_of(newest.rows)}"

        unseen = history.transfers[version : version + 1]
        if unseen and read.started - unseen[0].committed > RESUME_TIMEOUT_S:
            yield f"{read} has no notice, but lacks transfer {unseen[0].number} of {unseen[0].committed:.2f} s"


def check_ledger_order(history: History) -> Iterator[str]:
    """A read of the plain table has every acknowledged write, and every row that an earlier read has returned."""
    for read in history.ledger_reads:
        if read.is_stale:
            continue
        acknowledged = {write.id for write in history.writes if write.outcome == Outcome.ACKNOWLEDGED and write.finished < read.started}
        seen = set().union(*(other.rows for other in earlier_reads(read, history.ledger_reads)))
        if lost := acknowledged - set(read.rows):
            yield f"{read} lacks the acknowledged writes {sorted(lost)[:MAX_SHOWN]}"
        elif lost := seen - set(read.rows):
            yield f"{read} lacks the rows {sorted(lost)[:MAX_SHOWN]}, which an earlier read has returned"


def check_ledger_rows(history: History) -> Iterator[str]:
    """A read of the plain table has no row twice, and none of a rejected or a later write."""
    for read in history.ledger_reads:
        possible = [write.id for write in history.writes if write.outcome != Outcome.REJECTED and write.started < read.finished]
        if surplus := Counter(read.rows) - Counter(possible):
            yield f"{read} has the rows {sorted(surplus)[:MAX_SHOWN]}, which are repeated, rejected or not yet written"


def check_subscription(history: History) -> Iterator[str]:
    """At each position, the changes add up to a state of the bank. Only a new snapshot may lead to an earlier one."""
    states = bank_states(history.transfers)
    replica: Counter[Account] = Counter()
    for delta in history.deltas:
        if delta.is_snapshot:
            replica.clear()
        previous_version = version_of(replica.elements())
        for diff, account in delta.changes:
            replica[account] += diff

        accounts = list(replica.elements())
        if absent := [tuple(account) for account, count in replica.items() if count < 0]:
            yield f"at {delta.received:.2f} s, the subscription deletes rows that it has not sent: {absent[:MAX_SHOWN]}"
        elif error := bank_error(accounts, states):
            yield f"the subscriber's replica at {delta.received:.2f} s: {error}"
        elif version_of(accounts) < previous_version:
            yield f"at {delta.received:.2f} s, the subscription goes back from transfer {previous_version} to {version_of(accounts)}"


def expected_rows(history: History) -> dict[Output, list[tuple]]:
    """The results of the project's queries over all transfers."""
    batches = []
    for batch, group in itertools.groupby(history.transfers, lambda transfer: transfer.number // BATCH_SIZE):
        transfers = list(group)
        total = sum(transfer.amount for transfer in transfers)
        if total % 4 != 0:
            batches.append((batch, transfers[-1].number, total * history.revision))

    accounts = bank_states(history.transfers)[-1]
    copies = [(transfer.number, transfer.amount) for transfer in history.transfers]
    rows: dict[Output, list[tuple]] = {
        Output.BALANCES: [(*account, history.revision) for account in accounts],
        Output.SUBSCRIPTION: [tuple(account) for account in accounts],
        Output.KEYED_JDBC: batches,
        Output.KEYED_KAFKA: batches,
        Output.KEYLESS_JDBC: copies,
        Output.KEYLESS_KAFKA: copies,
    }
    return {output: rows[output] for output in history.progress if output in rows}


def check_final_rows(history: History) -> Iterator[str]:
    """In the end, each table and sink holds exactly its query's result."""
    for output, expected in expected_rows(history).items():
        actual = history.final_rows.get(output, [])
        if Counter(actual) != Counter(expected):
            yield f"the {output} ends up wrong: {difference(actual, expected)}"


def check_resumption(history: History) -> Iterator[str]:
    """No output stalls for longer than the timeout. After a total fault, that time counts from its repair."""
    for output, progress in history.progress.items():
        for gap in find_gaps(progress, history.started, history.ended):
            repairs = [outage.repaired for outage in history.outages if outage.fault.is_total and outage.started < gap.ended]
            stalled = gap.ended - max([gap.started, *repairs])
            if stalled > RESUME_TIMEOUT_S:
                yield f"{output}: no progress from {gap.started:.1f} to {gap.ended:.1f} s"


def check_rulings(history: History) -> Iterator[str]:
    """Each row sees one revision of the configuration. Revisions never decrease, and reach the job in time."""
    newest = 0
    for transfer, rule, same_rule in history.rulings:
        committed = history.transfers[transfer - 1].committed
        repairs = [outage.repaired for outage in history.outages if outage.started < committed]
        due = [number for number, acknowledged in history.rules.items() if max([acknowledged, *repairs]) + RULE_DELAY_S < committed]
        if rule != same_rule:
            yield f"transfer {transfer} has seen the rules {rule} and {same_rule}"
        elif rule < max([newest, *due]):
            yield f"transfer {transfer} has seen rule {rule}, instead of rule {max([newest, *due])}"
        newest = max(newest, rule)


def check_jobs(history: History) -> Iterator[str]:
    """A leader's failover, an outage of ZooKeeper and a shutdown restart no job. No job outlives its purpose."""
    for outage in history.outages:
        if outage.forbidden_restarts:
            yield f"{outage.fault} at {outage.started:.2f} s, and jobs restart {outage.forbidden_restarts} times"
    if history.leftover_jobs:
        yield f"these jobs still run: {history.leftover_jobs}"


ORACLES = (check_transfers, check_balance_order, check_ledger_order, check_ledger_rows, check_subscription, check_final_rows, check_resumption,
           check_rulings, check_jobs)


def find_violations(history: History) -> list[str]:
    """The first violations that each oracle finds."""
    violations = []
    for oracle in ORACLES:
        found = list(oracle(history))
        violations += [f"{oracle.__name__}: {text}" for text in found[:MAX_SHOWN]]
        if len(found) > MAX_SHOWN:
            violations.append(f"{oracle.__name__}: and {len(found) - MAX_SHOWN} more")
    return violations
