"""Selects the cases and the seeds of a round."""

from collections.abc import Iterable

import pytest


def sampled(cases: Iterable[object], step: int) -> list[object]:
    """Returns all cases for `parametrize`. The first of every `step` cases is quick, and the others are `nightly`.

    A tuple holds the values of several arguments.
    """
    marked: list[object] = []
    for index, case in enumerate(cases):
        values = case if isinstance(case, tuple) else (case,)
        marked.append(pytest.param(*values, marks=[pytest.mark.nightly] if index % step else []))
    return marked


def parse_seeds(text: str) -> list[int]:
    """Parses a list such as `3,17,100..200`. A range excludes its end."""
    seeds = []
    for part in text.split(","):
        first, _, end = part.partition("..")
        seeds += range(int(first), int(end) if end else int(first) + 1)
    return seeds
