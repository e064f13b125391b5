"""How the package reads standard error. A shell script stands in for the binary."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

import streamkeeper as sk
from streamkeeper._messages import Messages

FakeBinary = Callable[[int, list[str]], None]
JOB_ERROR = json.dumps({"type": "error", "kind": "job", "message": "it failed", "rendered": "it failed"})


@pytest.fixture
def fake_binary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeBinary:
    def install(code: int, lines: list[str]) -> None:
        script = tmp_path / "streamkeeper"
        stderr = "\n".join(lines)
        script.write_text(f"#!/bin/sh\n[ \"$STREAMKEEPER_MESSAGES\" = json ] || exit 99\ncat >&2 <<'END'\n{stderr}\nEND\nexit {code}\n")
        script.chmod(0o700)
        monkeypatch.setenv("STREAMKEEPER_BINARY", str(script))

    return install


def test_progress_is_the_latest_message_and_unknown_input_is_ignored() -> None:
    messages = Messages()
    for fields in [{"type": "progress", "message": "a"}, {"type": "progress", "message": "b", "new": 1}, {"type": "new", "message": "c"}]:
        messages.read(json.dumps(fields).encode())
    assert messages.progress == "b"
    assert str(messages.error(1)) == "the streamkeeper command ended with code 1"


def test_a_warning_becomes_a_python_warning(fake_binary: FakeBinary) -> None:
    fake_binary(0, [json.dumps({"type": "warning", "message": "2 late rows were dropped"})])
    with pytest.warns(UserWarning, match="^2 late rows were dropped$"):
        sk.Session().sql("SELECT 1")


def test_a_sql_error_has_its_fields(fake_binary: FakeBinary) -> None:
    position = {"file": None, "line": 2, "column": 3}
    fake_binary(2, [json.dumps({"type": "error", "kind": "sql", "message": "no", "rendered": "2:3: no\n ^", "position": position})])
    with pytest.raises(sk.SqlError) as caught:
        sk.connect("127.0.0.1:1")
    assert (str(caught.value), caught.value.message, caught.value.line, caught.value.column) == ("2:3: no\n ^", "no", 2, 3)


@pytest.mark.parametrize(("sqlstate", "is_suggested"), [("42P01", True), ("42P07", False), (None, False)])
def test_the_sqlstate_decides_whether_a_keyword_is_suggested(fake_binary: FakeBinary, sqlstate: str | None, is_suggested: bool) -> None:
    orders = sk.Session()  # noqa: F841 (the hint looks for a variable that holds an object of this package)
    message = "any wording around `catalog.database.orders`"
    fake_binary(2, [json.dumps({"type": "error", "kind": "sql", "sqlstate": sqlstate, "message": message, "rendered": message})])
    with pytest.raises(sk.SqlError) as caught:
        sk.Session().sql("SELECT * FROM orders")
    assert caught.value.sqlstate == sqlstate
    assert ("orders=orders" in str(caught.value)) == is_suggested


def test_an_unterminated_line_does_not_hide_the_error(fake_binary: FakeBinary) -> None:
    fake_binary(1, [f"from a UDF{JOB_ERROR}"])
    with pytest.raises(sk.JobError) as caught:
        sk.Session().sql("SELECT 1")
    assert str(caught.value) == "it failed"
    assert caught.value.__notes__ == ["from a UDF"]


@pytest.mark.parametrize(("code", "expected"), [(101, sk.JobError), (2, sk.SqlError)])
def test_plain_text_of_a_crash_or_an_older_binary_is_reported(fake_binary: FakeBinary, code: int, expected: type[sk.Error]) -> None:
    lines = ["plain text", "42", '{"a": 1}', '{"cut']
    fake_binary(code, lines)
    with pytest.raises(expected) as caught:
        sk.Session().sql("SELECT 1")
    assert str(caught.value).splitlines() == lines
