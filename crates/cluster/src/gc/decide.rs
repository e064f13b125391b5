//! Decides which checkpoints are orphans that can be deleted.
//!
//! Invariant: a checkpoint is not an orphan if a job's checkpoint pointer (its ZooKeeper record of retained
//! checkpoints) names it, references its files, or may still name it later. Neither is a checkpoint that
//! belongs to no job of this cluster, unless the user names its checkpoint chain.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use streamkeeper_dataflow::checkpoint::storage::shared_file_name;

use super::claims::{ChainClaim, ChainLocation};
use super::files::CheckpointListing;

/// A running job's checkpoint that is newer than its latest completed one counts as in progress, up to this
/// age.
pub(super) const MAX_IN_PROGRESS_AGE_MS: i64 = 60 * 60 * 1000;

/// The garbage collector's classification of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GcVerdict {
    /// No job needs the checkpoint, so it can be deleted.
    Orphan,
    /// The checkpoint belongs to no known job of this cluster, and is retained.
    Unknown,
    /// The checkpoint may or may not be needed, and is retained.
    Unclear,
}

/// The files of a checkpoint that no job needs, or that belongs to an unknown run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GcFinding {
    /// The checkpoint's chain.
    pub chain_id: String,
    /// The checkpoint's id, or 0 for the files of a retained undo log.
    pub checkpoint: u64,
    /// A job that uses the chain; empty if none is known.
    pub job: String,
    /// The checkpoint's directory.
    pub path: PathBuf,
    /// The files that are not needed.
    pub files: Vec<PathBuf>,
    /// The total size of `files`.
    pub bytes: u64,
    /// Whether the files can be deleted.
    pub verdict: GcVerdict,
    /// The reason for the verdict.
    pub reason: String,
}

/// Classifies the listed checkpoints.
pub(super) fn decide(
    found: &[CheckpointListing],
    claims: &BTreeMap<ChainLocation, ChainClaim>,
    named_chains: &BTreeSet<String>,
    now_ms: i64,
) -> Vec<GcFinding> {
    found.iter().filter_map(|found| classify_checkpoint(found, claims, named_chains, now_ms)).collect()
}

fn classify_checkpoint(
    listing: &CheckpointListing,
    claims: &BTreeMap<ChainLocation, ChainClaim>,
    named_chains: &BTreeSet<String>,
    now_ms: i64,
) -> Option<GcFinding> {
    let anywhere = ChainLocation { directory: PathBuf::new(), chain_id: listing.location.chain_id.clone() };
    let wildcard_claim = claims.get(&anywhere);
    let claim = claims.get(&listing.location).or(wildcard_claim);
    let (verdict, reason) = match claim {
        None if named_chains.contains(&listing.location.chain_id) => {
            (GcVerdict::Orphan, "named by --lineage".to_owned())
        }
        None => (GcVerdict::Unknown, "belongs to no job of this cluster".to_owned()),
        Some(claim) => classify_claimed(listing, claim, wildcard_claim, now_ms)?,
    };

    let relative_path = |name: &str| format!("chk-{}/{name}", listing.checkpoint);
    let is_protected = |name: &str| claim.is_some_and(|claim| claim.files.contains(&relative_path(name)));
    let unreferenced = listing
        .files
        .iter()
        .filter(|file| !is_protected(&file.name) && !shared_file_name(&file.name).is_some_and(is_protected));
    let unreferenced: Vec<_> = unreferenced.collect();
    if unreferenced.is_empty() && !listing.files.is_empty() {
        return None;
    }

    Some(GcFinding {
        chain_id: listing.location.chain_id.clone(),
        checkpoint: listing.checkpoint,
        job: claim.map(|claim| claim.job.clone()).unwrap_or_default(),
        path: listing.path.clone(),
        files: unreferenced.iter().map(|file| listing.path.join(&file.name)).collect(),
        bytes: unreferenced.iter().map(|file| file.bytes).sum(),
        verdict,
        reason,
    })
}

/// Classifies a checkpoint of a known chain. Returns `None` if it is needed.
fn classify_claimed(
    listing: &CheckpointListing,
    claim: &ChainClaim,
    wildcard_claim: Option<&ChainClaim>,
    now_ms: i64,
) -> Option<(GcVerdict, String)> {
    if claim.retained_checkpoints.contains(&listing.checkpoint) {
        return None;
    }
    let reason = claim
        .protection_reason
        .as_ref()
        .or(wildcard_claim.and_then(|claim| claim.protection_reason.as_ref()));
    if let Some(reason) = reason {
        return Some((GcVerdict::Unclear, reason.clone()));
    }

    let what = if listing.has_manifest() { "complete, but unreferenced" } else { "incomplete" };
    match claim.in_progress_after {
        Some(latest) if listing.checkpoint > latest => {
            // A store uploads its files ahead of the next checkpoint, however long that takes.
            if listing.files.iter().any(|file| shared_file_name(&file.name).is_some()) {
                return None;
            }
            let newest = listing.files.iter().map(|file| file.modified_ms).chain([listing.modified_ms]).max();
            let age = now_ms.saturating_sub(newest.unwrap_or(i64::MAX));
            (age > MAX_IN_PROGRESS_AGE_MS)
                .then(|| (GcVerdict::Orphan, format!("{what}, and older than an hour")))
        }
        Some(_) => Some((GcVerdict::Orphan, format!("{what}, and older than the latest checkpoint"))),
        None => Some((GcVerdict::Orphan, format!("{what}; its job has ended"))),
    }
}

#[cfg(test)]
mod tests {
    use super::super::files::CheckpointFile;
    use super::*;

    const NOW: i64 = 10 * MAX_IN_PROGRESS_AGE_MS;

    fn location(chain_id: &str) -> ChainLocation {
        ChainLocation { directory: "/c".into(), chain_id: chain_id.into() }
    }

    fn listing(chain_id: &str, checkpoint: u64, files: &[&str], age_ms: i64) -> CheckpointListing {
        let modified_ms = NOW - age_ms;
        let file = |name: &&str| CheckpointFile { name: (*name).to_owned(), bytes: 10, modified_ms };
        CheckpointListing {
            location: location(chain_id),
            checkpoint,
            path: format!("/c/{chain_id}/chk-{checkpoint}").into(),
            files: files.iter().map(file).collect(),
            modified_ms,
        }
    }

    fn claim(retained: &[u64], files: &[&str], in_progress_after: Option<u64>) -> ChainClaim {
        ChainClaim {
            job: "j".into(),
            retained_checkpoints: retained.iter().copied().collect(),
            files: files.iter().map(|&file| file.to_owned()).collect(),
            in_progress_after,
            protection_reason: None,
        }
    }

    /// The checkpoint id and verdict of each finding.
    fn verdicts(found: &[CheckpointListing], claim: ChainClaim, named: &[&str]) -> Vec<(u64, GcVerdict)> {
        let claims = BTreeMap::from([(location("a"), claim)]);
        let named = named.iter().map(|&name| name.to_owned()).collect();
        decide(found, &claims, &named, NOW).iter().map(|f| (f.checkpoint, f.verdict)).collect()
    }

    const COMPLETE_FILES: &[&str] = &["_metadata", "state-t"];

    #[test]
    fn unreferenced_checkpoint_is_an_orphan_if_superseded_or_stale() {
        let all = [
            listing("a", 3, COMPLETE_FILES, 0),
            listing("a", 4, &["state-t"], 0),
            listing("a", 5, COMPLETE_FILES, 0),
            listing("a", 6, &["state-t"], MAX_IN_PROGRESS_AGE_MS),
            listing("a", 7, &["state-t"], MAX_IN_PROGRESS_AGE_MS + 1),
            listing("a", 8, &["state-t.1.run"], MAX_IN_PROGRESS_AGE_MS + 1),
            listing("a", 9, &[], MAX_IN_PROGRESS_AGE_MS + 1),
        ];
        let orphan = |checkpoint| (checkpoint, GcVerdict::Orphan);
        assert_eq!(verdicts(&all, claim(&[5], &[], Some(5)), &[]), [3, 4, 7, 9].map(orphan));
        assert_eq!(verdicts(&all, claim(&[5], &[], None), &[]), [3, 4, 6, 7, 8, 9].map(orphan), "ended");
    }

    #[test]
    fn files_shared_with_a_needed_checkpoint_are_retained() {
        let all =
            [listing("a", 3, &["_metadata", "state-t", "state-u"], 0), listing("a", 4, &["state-t"], 0)];
        let claims =
            BTreeMap::from([(location("a"), claim(&[5], &["chk-3/state-t", "chk-4/state-t"], Some(5)))]);
        let findings = decide(&all, &claims, &BTreeSet::new(), NOW);
        assert_eq!(findings.len(), 1);
        let orphaned = ["/c/a/chk-3/_metadata", "/c/a/chk-3/state-u"].map(PathBuf::from);
        assert_eq!((findings[0].files.as_slice(), findings[0].bytes), (orphaned.as_slice(), 20));
    }

    #[test]
    fn unknown_chain_is_retained_unless_the_user_names_it() {
        let all = [listing("b", 1, COMPLETE_FILES, 0)];
        let none = claim(&[], &[], None);
        assert_eq!(verdicts(&all, none.clone(), &[]), [(1, GcVerdict::Unknown)]);
        assert_eq!(verdicts(&all, none.clone(), &["c"]), [(1, GcVerdict::Unknown)]);
        assert_eq!(verdicts(&all, none, &["b"]), [(1, GcVerdict::Orphan)]);
        assert_eq!(
            verdicts(&[listing("a", 1, COMPLETE_FILES, 0)], claim(&[1], &[], None), &["a"]),
            [],
            "named, but needed"
        );
    }

    #[test]
    fn checkpoint_with_an_unreadable_claim_is_retained_even_if_the_user_names_its_chain() {
        let unclear = ChainClaim { protection_reason: Some("damaged".into()), ..claim(&[5], &[], Some(5)) };
        assert_eq!(
            verdicts(&[listing("a", 1, COMPLETE_FILES, 0)], unclear.clone(), &["a"]),
            [(1, GcVerdict::Unclear)]
        );
        let anywhere = ChainLocation { directory: PathBuf::new(), chain_id: "a".into() };
        let claims = BTreeMap::from([(anywhere, unclear), (location("a"), claim(&[5], &[], None))]);
        let verdict =
            decide(&[listing("a", 1, COMPLETE_FILES, 0)], &claims, &BTreeSet::new(), NOW)[0].verdict;
        assert_eq!(verdict, GcVerdict::Unclear);
    }
}
