//! Locates the `java` command and the JARs for a JVM that runs Flink's classes. None of them is required to
//! build Streamkeeper or to run SQL.
//!
//! - [`java_executable`]: the `java` command
//! - `flink`: the user's Flink installation
//! - `jars`: Streamkeeper's own JARs, which Maven builds from `java/`
//! - [`wire`]: the encoding of the columns that JVM workers exchange with the engine
//!
//! Invariant: a location that the user names is never skipped in favour of a default. An unusable location
//! is an error.

mod flink;
mod jars;
pub mod wire;

use std::path::PathBuf;

pub use self::flink::Flink;
pub use self::jars::bundled_jar;

/// What Flink's classes, their libraries and user code need from the JVM: `Unsafe` and native libraries, about
/// which Java 24 and later would warn, and reflection on the packages that Flink's own scripts open.
pub const ACCESS_OPTIONS: [&str; 14] = [
    // Older JVMs lack the next two options.
    "-XX:+IgnoreUnrecognizedVMOptions",
    "--sun-misc-unsafe-memory-access=allow",
    "--enable-native-access=ALL-UNNAMED",
    "--add-opens=java.base/java.lang=ALL-UNNAMED",
    "--add-opens=java.base/java.lang.reflect=ALL-UNNAMED",
    "--add-opens=java.base/java.io=ALL-UNNAMED",
    "--add-opens=java.base/java.net=ALL-UNNAMED",
    "--add-opens=java.base/java.nio=ALL-UNNAMED",
    "--add-opens=java.base/java.text=ALL-UNNAMED",
    "--add-opens=java.base/java.time=ALL-UNNAMED",
    "--add-opens=java.base/java.util=ALL-UNNAMED",
    "--add-opens=java.base/java.util.concurrent=ALL-UNNAMED",
    "--add-opens=java.base/java.util.concurrent.atomic=ALL-UNNAMED",
    "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
];

/// The `java` command. It is the configured `java.executable`, or else taken from `JAVA_HOME`, or else from
/// the `PATH`.
pub fn java_executable(configured: Option<&str>) -> PathBuf {
    let from_home = || path_variable("JAVA_HOME").map_or("java".into(), |home| home.join("bin/java"));
    configured.map_or_else(from_home, PathBuf::from)
}

/// Reads an environment variable as a path. An empty value counts as unset.
fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

#[cfg(test)]
fn touch(file: &std::path::Path) {
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(file, "").unwrap();
}
