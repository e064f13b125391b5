#!/usr/bin/env python3
"""Counts the words of the user's manual as `wc -w` does, including code and markup.

The manual is all of `docs`, and the pages elsewhere that its index lists. Only the references that are generated from the source
are left out: commands, functions, and the tables of options, settings, alert rules, endpoints and faker providers.
"""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
GENERATED_PAGES = {DOCS / "reference/commands.md", DOCS / "sql/function-reference.md"}
GENERATED_TABLE = re.compile(r"(?ms)^<!-- (options|settings|rules|endpoints|faker providers)\b.*?^<!-- end of \1 -->$")


def word_counts() -> dict[str, int]:
    """Returns the number of words on each page, by its path in the repository."""
    links = re.findall(r"\]\(([^)#]+\.md)", (DOCS / "README.md").read_text())
    pages = set(DOCS.rglob("*.md")) | {(DOCS / link).resolve() for link in links}
    return {str(page.relative_to(ROOT)): len(GENERATED_TABLE.sub("", page.read_text()).split()) for page in sorted(pages - GENERATED_PAGES)}


def main() -> None:
    counts = word_counts()
    for page, count in counts.items():
        print(f"{count:6} {page}")
    print(f"{sum(counts.values()):6} total")


if __name__ == "__main__":
    main()
