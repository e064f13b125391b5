"""The manual, messages, comments and type names use the standard terms of the field, and public errors have types."""

import functools
import re
from collections.abc import Iterator

import pytest

from harness.paths import ROOT
from harness.sources import Text, markdown_files, relative, rust_texts

# A regular expression for each banned phrase, and what to write instead.
PHRASES = {
    r"may pass(?! (?:an?|the|it|its)\b)": "is transient, is retryable",
    r"(?:puts?|putting) away": "spill",
    r"(?:takes?|taken|taking|took) back": "retract, roll back",
    r"whoever|somebody|everybody": "the caller, client, user or operator",
    r"nobody": "no client, no task, no user",
    r"for people": "human-readable",
    r"see the module": "a comment that stands alone",
    r"damaged": "corrupt",
    r"(?:lets?|letting) in": "authenticate, admit",
    r"vouch(?:es|ed)?": "verify, sign",
    r"(?:is|are|was|were) told": "is reported, is logged, is notified",
    r"(?:that|which) (?:does|do) not end": "unbounded",
    r"(?:gives?|giving|gave) way": "is evicted, yields",
    r"hardly": "rarely, probably not",
}
NAMES = {
    r"\w*PATIENCE\w*": "…_TIMEOUT",
    r"MOST(?:_\w+)?": "MAX_…",
    r"LEAST(?:_\w+)?|FEWEST(?:_\w+)?": "MIN_…",
    r"Place": "Offset, Position, Location or Permit, with a qualifier",
    r"Found|Held|Known|Wanted|Asked|Kept|Told|Fate|Way|Look": "a noun that says what the type holds",
}

# Names that the manual has to quote as they are: an event kind.
QUOTED_NAMES = re.compile(r"`journal-damaged`")
PHRASE = re.compile(r"\b(?:" + "|".join(f"({phrase})" for phrase in PHRASES).replace(" ", r"\s+") + r")\b", re.IGNORECASE)


def banned_phrases(path: str, line: int, text: str) -> Iterator[str]:
    for match in PHRASE.finditer(text):
        instead = next(term for term, group in zip(PHRASES.values(), match.groups(), strict=True) if group)
        offset = text.count("\n", 0, match.start())
        yield f"{path}:{line + offset}: {' '.join(match[0].split())!r}; write: {instead}"


@functools.cache
def rust_hits(kind: str) -> list[tuple[Text, str]]:
    return [(text, hit) for text in rust_texts() if text.kind == kind for hit in banned_phrases(text.path, text.line, text.text)]


def test_markdown():
    hits = [hit for path in markdown_files() for hit in banned_phrases(relative(path), 1, QUOTED_NAMES.sub("", path.read_text()))]
    assert not hits, "\n".join(hits)


@pytest.mark.parametrize("kind", ["message", "header", "comment"])
def test_rust_text(kind):
    hits = [hit for _, hit in rust_hits(kind)]
    assert not hits, "\n".join(hits)


def test_names_of_types_and_constants():
    names = [text for text in rust_texts() if text.kind == "name"]
    hits = [f"{name.path}:{name.line}: {name.text}; write: {term}" for name in names for banned, term in NAMES.items() if re.fullmatch(banned, name.text)]
    assert not hits, "\n".join(hits)


def string_errors(source: str) -> Iterator[int]:
    """The positions at which `String` is the error type of a `Result`, or of a trait implementation."""
    yield from (match.start() for match in re.finditer(r"\btype Err(?:or)? = String;", source))
    for result in re.finditer(r"\bResult<", source):
        depth = 1
        for bracket in re.compile(r"(?P<error>,\s*String,?\s*)?(?<!-)(?P<closing>[>)\]])|[<(\[]").finditer(source, result.end()):
            depth += -1 if bracket["closing"] else 1
            if depth == 0:
                if bracket["error"]:
                    yield result.start()
                break


def is_in_public_item(source: str, position: int) -> bool:
    """Whether a type belongs to a `pub` function or alias, to a public trait or enum, or to a public field."""
    lines = source[: source.index("\n", position)].splitlines()[::-1]
    outer = next(line for line in lines if re.match(r"[a-z]", line))
    inner = next((line.strip() for line in lines if re.search(r"\b(fn \w|type |let |struct |enum )|^\s*pub\b", line)), "")
    if inner.startswith("type Err"):
        return True
    if outer.startswith("pub trait"):
        return not inner.startswith("let ")
    return inner.startswith("pub ") and outer.startswith(("pub ", "impl"))


@pytest.mark.parametrize("crate", ["cluster", "dataflow", "node", "queryable", "start"])
def test_public_items_name_their_error_types(crate):
    hits = []
    for path in sorted(ROOT.glob(f"crates/{crate}/src/**/*.rs")):
        source = path.read_text()
        lines = [source.count("\n", 0, at) + 1 for at in string_errors(source) if is_in_public_item(source, at)]
        hits += [f"{relative(path)}:{line}: String is no error type" for line in lines]
    assert not hits, "\n".join(hits)


@pytest.mark.parametrize(
    ("source", "is_rejected"),
    [
        ("pub fn f(\n    g: impl Fn() -> u8,\n) -> Result<Vec<(u8, u8)>, String> {}\n", True),
        ("pub trait T {\n    fn f(&self) -> Result<(), String>;\n}\n", True),
        ("pub enum E {\n    Done(Result<u8, String>),\n}\n", True),
        ("impl FromStr for T {\n    type Err = String;\n}\n", True),
        ("pub fn f() -> Result<BTreeMap<String, String>> {}\n", False),
        ("pub(crate) fn f() -> Result<(), String> {}\n", False),
    ],
)
def test_string_errors_are_detected(source, is_rejected):
    assert any(is_in_public_item(source, at) for at in string_errors(source)) == is_rejected
