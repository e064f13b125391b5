//! Links the debug binary at a fixed address. Optimized builds stay position-independent.
//!
//! Unoptimized code has about 800,000 relocations. Applying them takes most of the time of a short command,
//! and the tests run thousands of commands.

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    let is_static = variable("CARGO_CFG_TARGET_FEATURE").contains("crt-static");
    if variable("OPT_LEVEL") == "0" && variable("TARGET").ends_with("-linux-gnu") && !is_static {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
