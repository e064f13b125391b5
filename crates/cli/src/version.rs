//! The text of `streamkeeper --version`: version, commit and target.

use std::sync::LazyLock;

/// The commit, set by `dist/build` or by the build script.
const COMMIT: Option<&str> = option_env!("STREAMKEEPER_COMMIT");

static VERSION_TEXT: LazyLock<String> = LazyLock::new(|| {
    let libc = match () {
        () if cfg!(target_env = "musl") => "-musl",
        () if cfg!(target_env = "gnu") => "-gnu",
        () => "",
    };
    let target = format!("{}-{}{libc}", std::env::consts::ARCH, std::env::consts::OS);
    let commit =
        COMMIT.filter(|commit| !commit.is_empty()).map_or_else(String::new, |c| format!("commit {c}, "));
    format!("{} ({commit}{target})", env!("CARGO_PKG_VERSION"))
});

/// The text of `--version`, such as `0.2.0 (commit 1a2b3c4d, x86_64-linux-musl)`.
pub(crate) fn text() -> &'static str {
    &VERSION_TEXT
}
