//! Checks the workspace's imports by reading its source text. The crate has no dependencies, so it builds at once.
//!
//! - `import_graph`: which files of a crate use which
//! - `import_cycles`, `layers`: the rules within a crate; `dependencies`: the rules between crates
#![cfg(test)]

mod dependencies;
mod import_cycles;
mod import_graph;
mod layers;
