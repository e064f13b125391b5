//! The leader's periodic garbage collection of files that killed processes and ended jobs left in the
//! checkpoint directories.
//!
//! Invariant: it deletes nothing that `streamkeeper gc --yes` would keep, and no checkpoint that may be in
//! progress. It does nothing if the leader cannot read the directories.

use std::path::Path;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::Cluster;
use streamkeeper_diagnostics::warn;

use super::{GcFinding, GcOptions, GcVerdict, find, remove};

/// Collects garbage in `directory` and in the checkpoint directories of all jobs.
pub(crate) fn sweep(cluster: &Cluster, directory: &Path) -> Result<()> {
    let directories = vec![directory.to_path_buf()];
    let options = GcOptions { directories, spares_in_progress: true, ..GcOptions::default() };
    let found = find(cluster, &options)?;
    let orphans: Vec<GcFinding> =
        found.into_iter().filter(|finding| finding.verdict == GcVerdict::Orphan).collect();
    if orphans.is_empty() {
        return Ok(());
    }

    let failed = remove(&orphans);
    let bytes: u64 = orphans.iter().map(|finding| finding.bytes).sum();
    tracing::info!("deleted the files of {} orphaned checkpoints, {bytes} bytes", orphans.len());
    if let Some((path, reason)) = failed.iter().next() {
        warn!(
            Growth,
            "cannot delete {} files of orphaned checkpoints, including {}: {reason}",
            failed.len(),
            path.display()
        );
    }
    Ok(())
}
