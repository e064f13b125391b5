"""The binary and the plan version of the previous release, for the tests of upgrades."""

import os

import pytest

# The newest plan version of this build, and that of the previous release.
LATEST_PLAN_VERSION = 6
PREVIOUS_PLAN_VERSION = 5

VARIABLE = "STREAMKEEPER_PREVIOUS_BINARY"
PREVIOUS = os.path.abspath(os.environ.get(VARIABLE) or "previous-release")

needs_previous_release = pytest.mark.skipif(not os.environ.get(VARIABLE), reason=f"{VARIABLE} is not set; .ci/nightly builds that release")
