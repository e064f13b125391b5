//! Garbage collection of orphaned checkpoints, such as those that a killed leader left behind.
//!
//! The directories are listed before the jobs' documents are read from ZooKeeper, so a checkpoint that
//! completes in between is known to be needed. Checkpoint pointers only advance, so an unreferenced
//! checkpoint older than the latest one is never needed again. A newer one is never collected, because the
//! pointer may come from a backup of ZooKeeper.
//!
//! - `files`: lists and deletes files
//! - `claims`: what the jobs still need, according to their documents
//! - `owners`: checkpoint chains of ended jobs that another cluster has claimed since
//! - `decide`: which checkpoints are orphans (no I/O); `expired`: those of cancelled jobs
//! - `restorable`: checkpoints and savepoints from which a new job can start
//! - `sweep`: the leader's periodic collection

mod claims;
mod decide;
mod expired;
mod files;
mod owners;
mod restorable;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::jobs::JobStore;
use streamkeeper_dataflow::checkpoint::undo_log;
use streamkeeper_files::disk::{remove_directory, remove_files, try_is_file};
use streamkeeper_files::path::is_absolute;
use streamkeeper_zookeeper::block_on;

pub use self::claims::NeededCheckpoints;
pub use self::decide::{GcFinding, GcVerdict};
pub(crate) use self::restorable::{RestorePoint, restorable};
pub(crate) use self::sweep::sweep;

/// Maximum number of attempts to read the needed checkpoints while some of their manifests are unreadable.
const MAX_READ_ATTEMPTS: usize = 5;

/// Which directories to scan, and what may be deleted.
#[derive(Debug, Clone, Default)]
pub struct GcOptions {
    /// Checkpoint directories to scan in addition to those that the jobs' documents name.
    pub directories: Vec<PathBuf>,
    /// Chains that may be deleted although they belong to no job of this cluster.
    pub chain_ids: BTreeSet<String>,
    /// Retains all checkpoints after a running job's latest completed one, however old: a large one may take
    /// hours to write.
    pub spares_in_progress: bool,
}

/// The checkpoints that the cluster's jobs need. The result reflects all writes before the call.
///
/// # Errors
/// [`Error::Coordination`] when the jobs are not known.
pub fn needs(cluster: &Cluster) -> Result<Vec<NeededCheckpoints>> {
    block_on(cluster.sync())?;
    let jobs = block_on(JobStore::new(cluster.clone()).list())?;
    let mut owners = owners::Owners::default();
    let claims = claims::collect_claims(&jobs, |location, job, submitted_ms| {
        owners.belongs_to(location, job, submitted_ms)
    });
    Ok(claims.into_iter().map(NeededCheckpoints::from).collect())
}

/// Finds orphaned checkpoints, and those of unknown chains. Deletes nothing.
///
/// # Errors
/// [`Error::Gc`] when a directory cannot be read; [`Error::Coordination`] when the jobs are not known.
pub fn find(cluster: &Cluster, options: &GcOptions) -> Result<Vec<GcFinding>> {
    find_by(|| needs(cluster), options)
}

/// Like [`find`], but calls `needs` whenever it requires the jobs' current needs.
///
/// # Errors
/// [`Error::Gc`] when a directory cannot be read, and those of `needs`.
pub fn find_by<E: From<Error>>(
    needs: impl Fn() -> std::result::Result<Vec<NeededCheckpoints>, E>,
    options: &GcOptions,
) -> std::result::Result<Vec<GcFinding>, E> {
    // Collect the directories to scan first. A job that is submitted later either writes to one of them, or
    // its checkpoints are not scanned at all.
    let mut directories: BTreeSet<PathBuf> = options.directories.iter().map(|path| absolute(path)).collect();
    directories
        .extend(needs()?.into_iter().map(|need| need.directory).filter(|directory| is_absolute(directory)));

    let mut found = Vec::new();
    for directory in &directories {
        found.extend(files::list(directory).map_err(|reason| gc_error(directory, reason))?);
    }

    // A running job deletes its old checkpoints, so retry with fresh claims before treating an unreadable
    // checkpoint as corrupt.
    let mut claims = BTreeMap::new();
    for _ in 0..MAX_READ_ATTEMPTS {
        claims = needs()?.into_iter().map(NeededCheckpoints::into_claim).collect();
        let mut all_read = true;
        for (location, claim) in &mut claims {
            if claim.in_progress_after.is_some() || !options.chain_ids.contains(&location.chain_id) {
                let with_manifest =
                    found.iter().filter(|found| found.location == *location && found.has_manifest());
                claim.retain_newer_checkpoints(with_manifest.map(|found| found.checkpoint));
            }
            all_read &=
                claim.collect_retained_files(|checkpoint| files::referenced_files(location, checkpoint));
        }
        if all_read {
            break;
        }
    }

    // With `i64::MIN` as the current time, no in-progress checkpoint exceeds the age limit.
    let now = if options.spares_in_progress { i64::MIN } else { now_ms() };
    let mut findings = decide::decide(&found, &claims, &options.chain_ids, now);
    expired::classify(&mut findings);
    for directory in &directories {
        let garbage = undo_log::find_garbage(directory).map_err(|reason| gc_error(directory, reason))?;
        findings.extend(garbage.into_iter().map(unneeded_undo_log));
    }
    Ok(findings)
}

fn unneeded_undo_log(garbage: undo_log::Garbage) -> GcFinding {
    GcFinding {
        chain_id: garbage.chain_id,
        checkpoint: 0,
        job: String::new(),
        path: garbage.directory,
        files: garbage.files,
        bytes: garbage.bytes,
        verdict: GcVerdict::Orphan,
        reason: "an undo log that no savepoint needs".to_owned(),
    }
}

/// Deletes the unreferenced files of the orphaned checkpoints among the results of [`find`]. Returns each
/// path that could not be deleted, with the reason.
pub fn remove(findings: &[GcFinding]) -> BTreeMap<PathBuf, String> {
    let orphans = findings.iter().filter(|finding| finding.verdict == GcVerdict::Orphan);
    let mut failed = BTreeMap::new();
    for orphan in orphans {
        if remove_files(&orphan.files).is_err() {
            // Retry file by file, because a bulk deletion does not report which files remain.
            for file in &orphan.files {
                if let Err(error) = files::remove(file) {
                    failed.insert(file.clone(), error.to_string());
                }
            }
        }
        // Remove the directories if they are empty. Otherwise the removal fails, which is ignored.
        let _ = remove_directory(&orphan.path);
        let Some(chain_directory) = orphan.path.parent() else { continue };
        if orphan.files.iter().any(|file| file.ends_with("_metadata"))
            && let Err(error) = discard_unused_undo_log(chain_directory)
        {
            failed.insert(chain_directory.to_path_buf(), error.to_string());
        }
        let _ = remove_directory(chain_directory);
    }
    expired::release(findings);
    failed
}

/// Deletes the undo log of a chain whose last checkpoint is gone.
fn discard_unused_undo_log(chain_directory: &Path) -> std::io::Result<()> {
    for (name, _) in files::entries(chain_directory)? {
        if name.starts_with("chk-") && try_is_file(&chain_directory.join(name).join("_metadata"))? {
            return Ok(());
        }
    }
    undo_log::discard(chain_directory)
}

fn absolute(path: &Path) -> PathBuf {
    streamkeeper_files::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}

fn gc_error(directory: &Path, reason: std::io::Error) -> Error {
    Error::Gc { directory: directory.to_path_buf(), reason }
}
