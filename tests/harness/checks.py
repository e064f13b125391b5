"""Assertions and polling.

`check` stops the test. `expect` and `expect_that` record a failure and let the test continue, so that one run of an
expensive scenario reports every mismatch. The plugin fails the test afterwards.
"""

import re
import socket
import time
from collections.abc import Callable
from typing import NoReturn

import pytest

# Failed expectations of the running test.
deferred_failures: list[str] = []


def fail(message: object) -> NoReturn:
    __tracebackhide__ = True
    pytest.fail(str(message))


def check(condition: object, message: object) -> None:
    __tracebackhide__ = True
    if not condition:
        fail(message)


def expect_that(message: str, condition: object) -> None:
    """Records `message` as a failure unless the condition holds."""
    if not condition:
        deferred_failures.append(message)
        print(f"FAILED: {message}", flush=True)


def expect(what: str, actual: object, expected: object) -> None:
    """Compares with a value, or searches for a compiled pattern.

    A callable `actual` is called first. If it raises, the exception's text is the actual value.
    """
    try:
        actual = actual() if callable(actual) else actual
    except Exception as error:  # noqa: BLE001
        actual = f"{type(error).__name__}: {error}"
    matches = expected.search(str(actual)) if isinstance(expected, re.Pattern) else actual == expected
    if not matches:
        expect_that(f"{what}: expected {expected!r}, found {str(actual)[:4000]}", False)


def is_listening(port: int) -> bool:
    """Whether a server accepts connections on this loopback port."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def until[T](what: str, condition: Callable[[], T], seconds: float = 60) -> T:
    """Polls until the condition returns a true value, and returns that value."""
    __tracebackhide__ = True
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        check(time.monotonic() < deadline, f"{what}: not within {seconds} s")
        time.sleep(0.1)
    return value
