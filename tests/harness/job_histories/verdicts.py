"""Decides from a history alone whether the product must accept a command that has no flag. Nothing here does I/O."""

import enum
from collections.abc import Collection
from dataclasses import replace

from harness.job_histories.versions import Version
from harness.pipelines.pipeline import Table


class Verdict(enum.Enum):
    ACCEPT = enum.auto()
    REJECT = enum.auto()
    # It depends on the plan or on timing. The sinks must be right in both cases.
    EITHER = enum.auto()


def volatile_sinks(versions: Collection[Version], tables: list[Table]) -> set[str]:
    return {name for version in versions for name, query in version.queries.items() if query.is_volatile(tables)}


def change_verdict(old: Version, new: Version, tables: list[Table], altered_sinks: Collection[str]) -> Verdict:
    """`altered_sinks` are known to get other rows. Another edited query may be equivalent to its predecessor."""
    volatile = volatile_sinks([old, new], tables) & old.queries.keys() & new.queries.keys()
    if volatile.intersection(altered_sinks):
        return Verdict.REJECT

    # The table of an INSERT that returns has rows that the job's state does not account for.
    if (new.queries.keys() - old.queries.keys()) & old.removed.keys():
        return Verdict.EITHER

    # An unchanged INSERT needs a backfill if it shared state with an edited or removed one.
    is_edited = old.cast != new.cast or any(name not in new.queries or replace(query, spellings=()) != replace(new.queries[name], spellings=())
                                            for name, query in old.queries.items())
    return Verdict.EITHER if volatile and is_edited else Verdict.ACCEPT
