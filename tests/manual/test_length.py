"""The user's manual stays short."""

import runpy

from harness.paths import ROOT

MAX_WORDS = 70_000


def test_manual_is_within_its_word_limit():
    counts = runpy.run_path(str(ROOT / "dist/manual/word_count.py"))["word_counts"]()
    total = sum(counts.values())
    assert total <= MAX_WORDS, "remove repetition, or move mechanisms to the internals; dist/manual/word_count.py lists the pages"
