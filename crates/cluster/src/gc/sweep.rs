//! The leader removes by itself what killed processes and ended jobs have left in the checkpoint directories.
//!
//! Invariant: nothing goes that `streamkeeper gc --yes` would leave, nor what may be a checkpoint in progress. Where the directories cannot be read from
//! here, nothing happens.

use std::path::Path;

use streamkeeper_coordination::Cluster;

use super::{Finding, GcOptions, Verdict, find, remove};
use crate::error::Result;

/// Looks through the directories of all jobs, and this one.
pub(crate) fn sweep(cluster: &Cluster, directory: &Path) -> Result<()> {
    let directories = vec![directory.to_path_buf()];
    let options = GcOptions { directories, spares_in_progress: true, ..GcOptions::default() };
    let found = find(cluster, &options)?;
    let orphans: Vec<Finding> =
        found.into_iter().filter(|finding| finding.verdict == Verdict::Orphan).collect();
    if orphans.is_empty() {
        return Ok(());
    }
    let failed = remove(&orphans);
    let bytes: u64 = orphans.iter().map(|finding| finding.bytes).sum();
    tracing::info!("removed what was left of {} checkpoints that no job needs, {bytes} bytes", orphans.len());
    if let Some((path, reason)) = failed.iter().next() {
        tracing::warn!("{} files of them stay, {} among them: {reason}", failed.len(), path.display());
    }
    Ok(())
}
