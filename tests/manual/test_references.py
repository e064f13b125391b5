"""The generated pages of the manual match the binary."""

import runpy

import pytest

from harness.paths import ROOT

PAGES = runpy.run_path(str(ROOT / "dist/manual/references.py"))["PAGES"]


@pytest.mark.parametrize("page", PAGES)
def test_page_is_current(binary, page):
    assert (ROOT / "docs" / page).read_text() == PAGES[page](binary), f"run dist/manual/references.py {binary}"
