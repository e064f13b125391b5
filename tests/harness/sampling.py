"""Splits the cases of a parametrized test between the quick round and the nightly round."""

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
