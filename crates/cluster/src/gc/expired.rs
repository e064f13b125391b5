//! Finds and frees the lineages of cancelled jobs whose retention has expired.
//!
//! A cluster retains a limited number of results, so it may no longer know such a job. The owner file still does.

use std::collections::BTreeSet;
use std::path::Path;

use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_diagnostics::warn;

use super::{GcFinding, GcVerdict, files};
use crate::lineage_owner::{self, LineageOwner};
use crate::planner::JobCheckpointLocation;

/// The location of the lineage in this directory, if it has expired.
fn expired_lineage(directory: &Path) -> Option<JobCheckpointLocation> {
    let lineage = directory.file_name()?.to_str()?.to_owned();
    let location = JobCheckpointLocation { directory: directory.parent()?.to_owned(), lineage };
    let expires_ms = LineageOwner::read(&location).ok()??.expires_ms?;
    (expires_ms <= now_ms().unsigned_abs()).then_some(location)
}

/// Marks the expired checkpoints of unknown jobs as orphans.
pub(super) fn classify(findings: &mut [GcFinding]) {
    for lineage in findings.chunk_by_mut(|a, b| a.path.parent() == b.path.parent()) {
        let is_unknown = lineage.iter().all(|finding| finding.verdict == GcVerdict::Unknown);
        if is_unknown && lineage[0].path.parent().and_then(expired_lineage).is_some() {
            for finding in lineage {
                finding.verdict = GcVerdict::Orphan;
                finding.reason = "its job was cancelled, and its retention has expired".to_owned();
            }
        }
    }
}

/// Frees the expired lineages whose checkpoints have all been deleted.
pub(super) fn release(findings: &[GcFinding]) {
    let orphans = findings.iter().filter(|finding| finding.verdict == GcVerdict::Orphan);
    let directories: BTreeSet<&Path> = orphans.filter_map(|orphan| orphan.path.parent()).collect();
    for directory in directories {
        let Some(location) = expired_lineage(directory) else { continue };
        let entries = files::entries(directory);
        if entries.is_ok_and(|entries| entries.iter().all(|(name, _)| !name.starts_with("chk-")))
            && let Err(error) = lineage_owner::release(&location)
        {
            warn!(Growth, "cannot delete {}: {error}", directory.display());
        }
    }
}
