"""Draws what distinguishes a real deployment from a plain one."""

import random
from dataclasses import dataclass

from harness.mirrors.values import LEGACY_ENCODINGS, UTF8, Encoding

# `native_types` and `restored_target` need a target of the source's kind, and `switchover` a source that can fail over.
NAMES = ["many_tables", "text_keys", "legacy_encoding", "native_types", "restored_target", "replica", "switchover"]


@dataclass(frozen=True)
class Circumstances:
    names: frozenset[str]
    # None leaves the choice of a small number to the workload.
    table_count: int | None
    encoding: Encoding

    def __contains__(self, name: str) -> bool:
        assert name in NAMES, name
        return name in self.names


def draw_circumstances(seed: int, possible: list[str], share: float) -> Circumstances:
    """Each circumstance has its own random numbers, so that omitting one leaves the others of a failing seed as they are."""
    rngs = {name: random.Random(f"{name} {seed}") for name in NAMES}
    names = frozenset(name for name in possible if rngs[name].random() < share)
    table_count = round(30 * 10 ** rngs["many_tables"].random()) if "many_tables" in names else None
    encoding = rngs["legacy_encoding"].choice(LEGACY_ENCODINGS) if "legacy_encoding" in names else UTF8
    return Circumstances(names, table_count, encoding)
