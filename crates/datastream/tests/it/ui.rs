//! The programs in `tests/ui` must fail to compile, with the recorded messages.
//!
//! `TRYBUILD=overwrite` updates the messages.

use std::process::Command;

/// The compiler that the messages were recorded with.
const RUSTC: &str = "rustc 1.95.";

#[test]
#[ignore = "builds all dependencies a second time; .ci/nightly runs it"]
fn api_misuse_does_not_compile() {
    let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let version = Command::new(rustc).arg("--version").output().expect("a compiler");
    let version = String::from_utf8_lossy(&version.stdout);
    if version.starts_with(RUSTC) {
        trybuild::TestCases::new().compile_fail("tests/ui/*.rs");
    } else {
        eprintln!("not compared: the messages are those of {RUSTC}, this is {version}");
    }
}
