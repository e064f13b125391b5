"""Every flag, configuration key and connector option that the manual names exists.

A page lists the names of other programs that look like ours in a comment: `<!-- foreign names: a.b --flag -->`.
"""

import json
import re
import runpy
import subprocess

import pytest

from harness.paths import ROOT
from harness.sources import TEST_FILE, relative

REFERENCES = runpy.run_path(str(ROOT / "dist/manual/references.py"))
# Other tests compare these with the binary.
GENERATED_PAGES = ["commands.md", "function-reference.md"]
GENERATED_TABLE = re.compile(r"(?ms)^<!-- (?:options|settings): .*?^<!-- end of (?:options|settings) -->")

CODE = re.compile(r"(?ms)^ *```(\w*)[^\n]*\n(.*?)^ *```$|`([^`]+)`")
FLAG = re.compile(r"(?<![\w-])--[a-z][a-zA-Z-]*")
NAME = r"[a-zA-Z][\w-]*(?:\.[\w-]+)*"
DOTTED_NAME = r"[a-zA-Z][\w-]*(?:\.[\w-]+)+"
FILE_NAME = re.compile(r".*\.(sql|ya?ml|json|csv|jar|xml|cfg|conf|md|py|rs|log|txt|properties|pem|zip|sh|com|org|parquet|test|env)")
# The binary adds these prefixes to the names that it declares: those of a format, of watermark options, and Hadoop's for S3.
PREFIX = re.compile(r"^((key\.|value\.)?([a-z]+-)?json\.|key\.|value\.|scan\.watermark\.|fs\.s3a\.)")


def pages():
    return [ROOT / "README.md", *(path for path in sorted(ROOT.glob("docs/**/*.md")) if path.name not in GENERATED_PAGES)]


def code_of(text):
    """Yields the language and the text of each block, and None and the text of each inline span."""
    for match in CODE.finditer(GENERATED_TABLE.sub("", text)):
        yield (None, " ".join(match[3].split())) if match[3] else (match[1], match[2].replace("\\\n", " "))


def foreign_names(text):
    return {name for names in re.findall(r"(?s)<!-- foreign names: (.*?)-->", text) for name in names.split()}


@pytest.fixture(scope="module")
def flags(binary):
    """The flags of each command, by its words. Examples and descriptions in a help text do not count."""
    found = {}
    for section in REFERENCES["command_sections"](binary, []):
        heading = re.match(r"#+ streamkeeper (.*)", section)
        declarations = re.findall(r"(?m)^ {2,6}(?:-\w+, )?--[\w-]+|\[alias(?:es)?: [^]]*", section)
        found[tuple(heading[1].split()) if heading else ()] = set(FLAG.findall(" ".join(declarations)))

    # The ZooKeeper shell parses its own commands.
    backup_commands = (ROOT / "crates/keeper/src/shell/backup/mod.rs").read_text()
    found["zk",] |= {f"--{name}" for name in re.findall(r'\("([a-z-]+)", (?:true|false)\)', backup_commands)}
    return found


def unknown_flags(text, flags):
    commands = "|".join(words[0] for words in flags if len(words) == 1)
    for language, code in code_of(text):
        if language is None and code.startswith("--"):
            yield from set(FLAG.findall(code)).difference(*flags.values())

        # Prose may omit the program's name. A quoted argument can hold a SQL comment.
        start = r"\bstreamkeeper |^" if language is None else r"\bstreamkeeper "
        code = re.sub(r""""[^"]*"|'[^'\n]*'""", "TEXT", code) if language in (None, "sh", "console") else code
        for arguments in re.findall(rf"(?:{start})((?:{commands}) [^|&;#`)\n]*)", code):
            # The arguments after a JAR, a Python file or an alert's command are that program's.
            words = re.split(r"\.jar |\.py |(?<=--command) ", arguments)[0].split()
            known = set().union(*(own for path, own in flags.items() if path[:1] == (words[0],) and is_named(path, words)))
            yield from (f"{words[0]} {flag}" for flag in FLAG.findall(" ".join(words)) if flag not in known)


def is_named(path, words):
    """Whether the words select this command or subcommand. Flags may precede a subcommand."""
    return all(word in words for word in path)


@pytest.fixture(scope="module")
def keys(binary):
    """The keys that the binary lists, the connectors' declared options, and the string literals that look like either."""
    listed = subprocess.run([binary, "config", "keys", "--json"], capture_output=True, text=True, check=True).stdout
    settings = {json.loads(line)["key"] for line in listed.splitlines()}
    tables = "".join(table for page in pages() for table in GENERATED_TABLE.findall(page.read_text()))
    declared = settings | set(re.findall(r"(?m)^\| `([^`]+)`", tables))

    # Catalogs, pipeline files, Flink's keys without effect and the Java library have no list that the binary prints.
    sources = [path for path in ROOT.glob("crates/*/src/**/*.rs") if not TEST_FILE.search(relative(path))]
    sources += ROOT.glob("java/*/src/main/**/*.java")
    literals = {name for path in sources for name in re.findall(rf'"({NAME})"', path.read_text().partition("#[cfg(test)]\nmod tests {")[0])}
    return declared, literals


def named_keys(text, namespaces):
    for language, code in code_of(text):
        yield from re.findall(rf"--set[ =]'?({NAME})=", code)
        if language in (None, "sql", "console", "sh"):
            yield from re.findall(rf"'({NAME})' = '", re.sub(r"STATE_TTL\(.*?\)", "", code))

        # Dotted names are also tables, hosts and classes, so these count only in a namespace of keys.
        if language is None:
            names = re.findall(rf"^'?({DOTTED_NAME})'?(?:$|: | ?= ?)", code)
        else:
            names = re.findall(rf"(?m)^ *({DOTTED_NAME})[:=]", code) if language in ("yaml", "properties") else []
        yield from (name for name in names if name.split(".")[0] in namespaces and not FILE_NAME.fullmatch(name))


def unknown_keys(text, keys):
    declared, literals = keys
    namespaces = {key.split(".")[0] for key in declared if "." in key}
    # As in `properties.*`, `fields.#.min` and `server.N`.
    families = re.compile("|".join(re.sub(r"(?<=\.)(\\\*|\\#|N$)", ".+", re.escape(key)) for key in declared))

    def exists(name):
        return name in literals or families.fullmatch(name)

    # A part in capitals is a placeholder.
    names = {name for name in named_keys(text, namespaces) if not re.search(r"\.[A-Z]{2,}\b", name)}
    return {name for name in names if not exists(name) and not exists(PREFIX.sub("", name))}


def check_pages(find_unknown):
    problems = []
    for page in pages():
        text = page.read_text()
        if unknown := {name for name in find_unknown(text) if name.split()[-1] not in foreign_names(text)}:
            problems.append(f"{relative(page)}: {', '.join(sorted(unknown))}")
    assert not problems, "\n".join(problems)


def test_flags_exist(flags):
    check_pages(lambda text: unknown_flags(text, flags))


def test_keys_and_options_exist(keys):
    check_pages(lambda text: unknown_keys(text, keys))


def test_invented_names_are_found(flags, keys):
    text = """Run `keeper --port 1` with `--no-such-flag`, and set `table.exec.no-such-key` or `table.exec.state.ttl`.

```sh
streamkeeper sql --quiet --prune --set parallelism.defaults=2
```

```sql
CREATE TABLE t (a INT) WITH ('connector' = 'kafka', 'topics' = 't', 'scan.startup.mod' = 'x', 'properties.group.id' = 'g');
```"""
    assert set(unknown_flags(text, flags)) == {"keeper --port", "--no-such-flag", "sql --prune"}
    assert unknown_keys(text, keys) >= {"table.exec.no-such-key", "parallelism.defaults", "scan.startup.mod"}
    assert not unknown_keys(text, keys) & {"table.exec.state.ttl", "connector", "properties.group.id"}
