#!/usr/bin/env python3
"""Builds the manual as a searchable site, with mdBook (`cargo install mdbook`).

    dist/manual/build_site.py [DESTINATION]   # default: target/manual

The site's navigation is the index in docs/README.md. Pages keep their paths in the repository, so their links need no
rewriting. The internals that the manual links to are an appendix, which the search omits.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
INDEX = ROOT / "docs/README.md"
LINK = re.compile(r"\]\((?![a-z]+:)([^)#\s]+)")
BOOK = """
[book]
title = "Streamkeeper"

[build]
create-missing = false

[output.html]
no-section-label = true
additional-css = ["site.css"]
additional-js = ["site.js"]

[output.html.print]
enable = false

[output.html.playground]
runnable = false

[output.html.search.chapter]
"ARCHITECTURE.md" = { enable = false }
"CONTRIBUTING.md" = { enable = false }
"benches" = { enable = false }
"crates" = { enable = false }
"crates/streamkeeper/examples" = { enable = true }
"""


def linked_files() -> set[Path]:
    """The index, and all files that can be reached from it."""
    found, pending = {INDEX}, [INDEX]
    while pending:
        page = pending.pop()
        targets = {(page.parent / link).resolve() for link in LINK.findall(page.read_text())}
        for target in {target for target in targets if target.is_file()} - found:
            found.add(target)
            if target.suffix == ".md":
                pending.append(target)
    return found


def summary(pages: set[Path]) -> str:
    """mdBook's table of contents. It renders only the pages that are listed there."""
    lines, unlisted = ["[Introduction](index.md)"], pages - {INDEX}
    for line in INDEX.read_text().splitlines():
        if line.startswith("## "):
            lines += ["", line[1:], ""]
        elif entry := re.fullmatch(r"- \[(.+)\]\(([^#]+)\)", line):
            page = (INDEX.parent / entry[2]).resolve()
            unlisted.discard(page)
            lines.append(f"- [{entry[1]}]({page.relative_to(ROOT)})")
    if missing := [page.name for page in unlisted if page.is_relative_to(INDEX.parent)]:
        raise RuntimeError(f"docs/README.md does not list {missing}")

    examples = {page for page in unlisted if "examples" in page.relative_to(ROOT).parts}
    for title, appendix in [("Examples", examples), ("Internals", unlisted - examples)]:
        lines += ["", f"# {title}", ""]
        lines += [f"- [{page.read_text().partition(chr(10))[0].lstrip('# ')}]({page.relative_to(ROOT)})" for page in sorted(appendix)]
    return "\n".join(lines) + "\n"


def for_mdbook(page: str) -> str:
    """Rewrites what GitHub renders but mdBook does not."""

    def edge_list(diagram: re.Match[str]) -> str:
        edges = re.findall(r"(?m)^ *(\S+) --> (.+)$", diagram[1])
        return "".join(f"- `{source}` → `{targets.replace(' & ', '`, `')}`\n" for source, targets in edges) or diagram[0]

    # The index becomes the front page, at the site's root.
    page = re.sub(r"(\]\([./]*)docs/README\.md", r"\1index.md", page)
    # mdBook renders README.md as index.html, but does not adjust the links to it.
    page = re.sub(r"(\]\([^)\s]*)README\.md", r"\1index.md", page)
    return re.sub(r"(?ms)^```mermaid\n(.*?)^```$", edge_list, page)


def front_page(index: str) -> str:
    """The index, moved to the site's root, with each section as a card."""
    introduction, *sections = re.split(r"(?m)^## ", LINK.sub(lambda link: "](" + os.path.normpath(f"docs/{link[1]}"), index))
    cards = "".join(f"<section>\n\n## {section}\n</section>\n" for section in sections)
    return f'{introduction}<div class="sections">\n{cards}</div>\n'


def build(destination: Path) -> None:
    files = linked_files() - {ROOT / "README.md"}
    with tempfile.TemporaryDirectory() as book:
        source = Path(book, "src")
        for file in files:
            copy = source / file.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
            if file.suffix == ".md":
                copy.write_text(for_mdbook(file.read_text()))
        (source / "index.md").write_text(front_page((source / "docs/README.md").read_text()))
        (source / "SUMMARY.md").write_text(summary({file for file in files if file.suffix == ".md"}))
        Path(book, "book.toml").write_text(BOOK)
        for asset in ("site.css", "site.js"):
            shutil.copy(Path(__file__).with_name(asset), book)
        subprocess.run(["mdbook", "build", "--dest-dir", destination.resolve(), book], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("destination", nargs="?", type=Path, default=ROOT / "target/manual")
    build(parser.parse_args().destination)


if __name__ == "__main__":
    main()
