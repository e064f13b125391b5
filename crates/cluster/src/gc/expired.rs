//! Finds and frees the checkpoint chains of cancelled jobs whose retention has expired.
//!
//! A cluster retains a limited number of results, so it may no longer know such a job. The owner file still does.

use std::collections::BTreeSet;
use std::path::Path;

use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_diagnostics::warn;

use super::{GcFinding, GcVerdict, files};
use crate::chain_owner::{self, ChainOwner};
use crate::checkpoint_location::JobCheckpointLocation;

/// The location of the chain in this directory, if it has expired.
fn expired_chain(directory: &Path) -> Option<JobCheckpointLocation> {
    let chain_id = directory.file_name()?.to_str()?.to_owned();
    let location = JobCheckpointLocation { directory: directory.parent()?.to_owned(), chain_id };
    let expires_ms = ChainOwner::read(&location).ok()??.expires_ms?;
    (expires_ms <= now_ms().unsigned_abs()).then_some(location)
}

/// Marks the expired checkpoints of unknown jobs as orphans.
pub(super) fn classify(findings: &mut [GcFinding]) {
    for chain_findings in findings.chunk_by_mut(|a, b| a.path.parent() == b.path.parent()) {
        let is_unknown = chain_findings.iter().all(|finding| finding.verdict == GcVerdict::Unknown);
        if is_unknown && chain_findings[0].path.parent().and_then(expired_chain).is_some() {
            for finding in chain_findings {
                finding.verdict = GcVerdict::Orphan;
                finding.reason = "its job was cancelled, and its retention has expired".to_owned();
            }
        }
    }
}

/// Frees the expired chains whose checkpoints have all been deleted.
pub(super) fn release(findings: &[GcFinding]) {
    let orphans = findings.iter().filter(|finding| finding.verdict == GcVerdict::Orphan);
    let directories: BTreeSet<&Path> = orphans.filter_map(|orphan| orphan.path.parent()).collect();
    for directory in directories {
        let Some(location) = expired_chain(directory) else { continue };
        let entries = files::entries(directory);
        if entries.is_ok_and(|entries| entries.iter().all(|(name, _)| !name.starts_with("chk-")))
            && let Err(error) = chain_owner::release(&location)
        {
            warn!(Growth, "cannot delete {}: {error}", directory.display());
        }
    }
}
