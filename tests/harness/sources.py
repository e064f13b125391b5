"""Extracts the prose and the names from the repository's Markdown and Rust files, for checks that need no build."""

import functools
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from harness.paths import ROOT

# Enough of Rust's grammar to tell comments, strings and code apart.
TOKEN = re.compile(
    r"""(?=[/r"'\#{};sect])(?:
      (?P<header>(?://![^\n]*\n[ ]*)+)
    | (?P<comment>(?://[^\n]*\n[ ]*)+)
    | (?P<message>r(?P<hashes>\#+|\b)".*?"(?P=hashes)|"(?:[^"\\]+|\\.)*")
    | '(?:[^'\\]|\\.)'
    | (?P<attribute>\#\[(?:cfg\(test\)|test\]|deprecated))
    | \b(?:struct|enum|trait|type|const|static)[ ](?P<name>[A-Z]\w*)
    | (?P<punctuation>[{};]))""",
    re.DOTALL | re.VERBOSE,
)
TEST_FILE = re.compile(r"/tests?(\.rs$|/)|_tests\.rs$")


class Text(NamedTuple):
    """A module `header`, another `comment`, a `message` (any string literal), or the `name` of a type or constant."""

    kind: str
    path: str
    line: int
    text: str


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


def markdown_files() -> Iterator[Path]:
    for directory, children, files in os.walk(ROOT):
        children[:] = sorted(name for name in children if name not in ("target", "node_modules") and not name.startswith("."))
        yield from (Path(directory, name) for name in sorted(files) if name.endswith(".md"))


@functools.cache
def rust_texts() -> list[Text]:
    """The texts of all crates, except those in tests and in deprecated items."""
    paths = [path for path in sorted(ROOT.glob("crates/*/src/**/*.rs")) if not TEST_FILE.search(relative(path))]
    return [text for path in paths for text in texts_of(relative(path), path.read_text())]


def texts_of(path: str, source: str) -> Iterator[Text]:
    line, position, depth = 1, 0, 0
    # The brace depth of the item that is being skipped.
    skipped_depth = None
    for token in TOKEN.finditer(source):
        kind = token.lastgroup
        if kind == "punctuation":
            depth += {"{": 1, "}": -1, ";": 0}[token[0]]
            if skipped_depth is not None and depth <= skipped_depth:
                skipped_depth = None
        elif kind and skipped_depth is None:
            if kind == "attribute":
                skipped_depth = depth
                continue
            line += source.count("\n", position, token.start())
            position = token.start()
            # Drop placeholders, which are code, and the marks between the lines of a phrase.
            marks = r"\{\w+\}|\\(?=\n)" if kind == "message" else r"(?m)^ *//[/!]?"
            yield Text(kind, path, line, re.sub(marks, "", token[kind]))
