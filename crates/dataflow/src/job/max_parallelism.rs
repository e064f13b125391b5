//! Derives the number of key groups of a job that does not set `pipeline.max-parallelism`, as Flink does.
//!
//! Invariant: restored state keeps its number of key groups. Only a job without state gets a derived one.

use std::path::Path;

use crate::config::Config;
use crate::data::key_group::{DEFAULT_MAX_PARALLELISM, MAX_MAX_PARALLELISM};
use crate::graph::JobGraph;
use crate::job;

/// The configuration key of the max parallelism.
pub const KEY: &str = "pipeline.max-parallelism";

/// The number of key groups with which a graph is built. If no max parallelism is configured, this is the
/// upper limit, so that any parallelism is allowed until [`resolve`] has run.
pub fn for_planning(config: &Config) -> u16 {
    if config.get(KEY).is_some() { config.max_parallelism() } else { MAX_MAX_PARALLELISM }
}

/// Sets a graph's number of key groups with [`derive()`], unless the configuration sets it.
pub fn resolve(graph: &mut JobGraph, config: &Config, restore_from: Option<&Path>) {
    if config.get(KEY).is_none() {
        graph.max_parallelism = derive(graph, restore_from);
    }
}

/// The number of key groups of the checkpoint or savepoint that the job restores, or else the default for the
/// job's parallelism.
pub fn derive(graph: &JobGraph, restore_from: Option<&Path>) -> u16 {
    // Ignore an unreadable checkpoint here, because the restore itself reports it.
    match restore_from.and_then(|path| job::open(path).ok()) {
        Some((_, manifest)) => manifest.max_parallelism,
        None => default_for(graph.vertices.iter().map(|vertex| vertex.parallelism).max().unwrap_or(1)),
    }
}

/// One and a half times the parallelism, rounded up to a power of two, and within Flink's bounds.
fn default_for(parallelism: usize) -> u16 {
    let parallelism = parallelism.min(usize::from(MAX_MAX_PARALLELISM));
    let rounded = (parallelism + parallelism / 2).next_power_of_two();
    u16::try_from(rounded).unwrap_or(MAX_MAX_PARALLELISM).clamp(DEFAULT_MAX_PARALLELISM, MAX_MAX_PARALLELISM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_max_parallelism_allows_scaling_up() {
        let parallelisms = [1, 85, 86, 171, 172, 1_000, 21_846, 32_768, usize::MAX];
        assert_eq!(parallelisms.map(default_for), [128, 128, 256, 256, 512, 2_048, 32_768, 32_768, 32_768]);
    }
}
