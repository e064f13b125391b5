"""The package finds the binary under test through $STREAMKEEPER_BINARY, which the harness sets."""

import pytest


@pytest.fixture(scope="session", autouse=True)
def require_binary(binary):
    return binary
