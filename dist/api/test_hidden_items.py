"""Tests of which items are protected, on tiny crates that the real rustdoc documents."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from .compare import compare
from .rustdoc import document, load

# The next version replaces `u32`, and adds a variant at each `ADDED`.
INNER = """
#[doc(hidden)]
pub mod plan {
    pub enum Node { Scan, /* ADDED */ }
    pub enum ShownAcrossCrates { Scan, /* ADDED */ }
    pub enum ShownLocally { Scan, /* ADDED */ }
    pub enum Aliased { Scan, /* ADDED */ }
    pub enum HiddenReexport { Scan, /* ADDED */ }
    pub mod shown_module { pub fn shown_nested(_: u32) {} }
    impl From<u32> for Node { fn from(_: u32) -> Self { Self::Scan } }
}
pub use plan::ShownLocally;
pub type ShownAlias = plan::Aliased;
pub fn shown_with_hidden_result() -> plan::Node { plan::Node::Scan }

#[doc(hidden)]
pub mod globbed {
    pub fn shown_by_glob(_: u32) {}
    #[doc(hidden)] pub fn hidden_in_glob(_: u32) {}
}

mod private {
    #[doc(hidden)] pub fn marked(_: u32) {}
    #[doc(hidden)] pub fn shown_inline(_: u32) {}
}
pub use private::marked;
#[doc(inline)] pub use private::shown_inline;
#[doc(alias = "other", hidden)] pub fn with_two_flags(_: u32) {}

pub struct ShownStruct { pub shown_field: u32, #[doc(hidden)] pub field: u32 }
impl ShownStruct {
    pub fn shown_method(_: u32) {}
    #[doc(hidden)] pub fn method(_: u32) {}
}
#[doc(hidden)] impl ShownStruct { pub fn in_hidden_impl(_: u32) {} }
#[doc(hidden)] impl PartialEq<u32> for ShownStruct { fn eq(&self, _: &u32) -> bool { true } }

pub enum ShownEnum { Shown(u32), #[doc(hidden)] Variant(u32) }
pub trait ShownTrait { fn shown_item(_: u32); #[doc(hidden)] fn item(_: u32); }
"""
OUTER = """
pub use inner::globbed::*;
pub use inner::plan::{self, ShownAcrossCrates, shown_module};
#[doc(hidden)] pub use inner::plan::HiddenReexport;
"""
VISIBLE_CHANGES = {
    "inner::ShownEnum::Shown::0",
    "inner::ShownLocally::Join",
    "inner::ShownStruct::shown_field",
    "inner::ShownStruct::shown_method()",
    "inner::ShownTrait::shown_item",
    "inner::plan::Aliased::Join",
    "inner::shown_inline",
    "outer::ShownAcrossCrates::Join",
    "outer::shown_by_glob",
    "outer::shown_module::shown_nested",
}
HIDDEN_CHANGES = [
    "::Node::Join",
    "::HiddenReexport::Join",
    "From<u32> for Node",
    "::hidden_in_glob",
    "::marked",
    "::with_two_flags",
    "::field",
    "::method",
    "::in_hidden_impl",
    "PartialEq<u32> for ShownStruct",
    "::Variant",
    "::item",
]


def write_workspace(directory: Path, inner: str) -> None:
    for name, code, dependencies in ("inner", inner, ""), ("outer", OUTER, 'inner.path = "../inner"'):
        (directory / name / "src").mkdir(parents=True)
        (directory / name / "src/lib.rs").write_text(code)
        manifest = f'[package]\nname = "{name}"\nversion = "0.1.0"\nedition = "2024"\n[dependencies]\n{dependencies}'
        (directory / name / "Cargo.toml").write_text(manifest)
    (directory / "Cargo.toml").write_text('[workspace]\nmembers = ["inner", "outer"]\nresolver = "3"')
    subprocess.run(["cargo", "generate-lockfile", "--offline"], cwd=directory, check=True)


@pytest.fixture(scope="module")
def documented(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Documents both versions in one target directory. Both exist before the first build, so neither looks modified."""
    directory = tmp_path_factory.mktemp("api")
    write_workspace(directory / "old", INNER)
    write_workspace(directory / "new", INNER.replace("u32", "u64").replace("/* ADDED */", "Join"))
    for version in "old", "new":
        document(directory / version, directory / f"{version}-api", directory / "build")
    return directory


def test_only_changes_of_visible_items_break_a_later_release(documented: Path) -> None:
    old = load(documented / "old-api", includes_hidden=False)
    assert compare(old, load(documented / "old-api")) == []
    assert {found.path for found in compare(old, load(documented / "new-api"))} == VISIBLE_CHANGES


def test_changes_of_hidden_items_break_an_early_release(documented: Path) -> None:
    breaks = compare(load(documented / "old-api"), load(documented / "new-api"))
    report = "\n".join(f"{found.path}: {found.change}" for found in breaks)
    assert [change for change in HIDDEN_CHANGES if change not in report] == []
    assert len(breaks) == len(VISIBLE_CHANGES) + len(HIDDEN_CHANGES)


def test_visible_paths_are_those_in_the_html_documentation(documented: Path) -> None:
    command = ["cargo", "doc", "--workspace", f"--target-dir={documented / 'html'}"]
    subprocess.run(command, cwd=documented / "old", env=os.environ | {"RUSTDOCFLAGS": "--cap-lints allow"}, check=True)
    workspace = load(documented / "old-api", includes_hidden=False)
    for crate in workspace.crates:
        page = (documented / "html/doc" / crate / "index.html").read_text()
        listed = re.findall(rf'(?:<dt><a [^>]*title="\w+ {crate}::|id="reexport\.)(\w+)"', page)
        root = workspace.root(crate)
        assert root is not None
        assert {name for name, _ in workspace.exports(root)} == set(listed)
