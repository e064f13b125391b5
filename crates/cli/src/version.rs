//! The text of `streamkeeper --version`: version, commit and target.

use std::sync::LazyLock;

/// The commit, set by `dist/build`. A build from a checkout omits it, to avoid a rebuild after every commit.
const COMMIT: Option<&str> = option_env!("STREAMKEEPER_COMMIT");

static TEXT: LazyLock<String> = LazyLock::new(|| {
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

/// Such as `0.1.0 (commit 86eee26, x86_64-linux-musl)`.
pub(crate) fn text() -> &'static str {
    &TEXT
}
