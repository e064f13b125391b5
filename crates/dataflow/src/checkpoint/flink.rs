//! Starts a job from a savepoint or retained checkpoint of Apache Flink, of which only Kafka offsets are
//! restored.
//!
//! The job copies the offsets into the first checkpoint of its own checkpoint chain, as
//! its sources' enumerator state. Every restart before the next checkpoint restores this first checkpoint.
//!
//! Invariant: Flink's files are only read, even in claim mode, and are not needed once the job has started.

use std::path::{Component, Path, PathBuf};

use streamkeeper_files::disk;
use streamkeeper_files::object::RangeFile;
use streamkeeper_files::path::is_remote;
use streamkeeper_flink_savepoint::{FlinkSavepoint, JobSource, MAGIC, MAX_METADATA_BYTES, StateFile};

use super::inherit::StateCompatibility;
use super::location::without_scheme;
use super::storage::MANIFEST_FILE;
use crate::base::error::Error;
use crate::graph::{JobGraph, Vertex};

/// The maximum number of lost states that a message lists.
const MAX_LISTED_STATES: usize = 20;

/// A Flink savepoint and its directory.
pub struct FlinkRestore {
    pub(crate) directory: PathBuf,
    /// The parsed savepoint.
    pub savepoint: FlinkSavepoint,
}

/// The state that a job would restore from a Flink savepoint.
pub(crate) struct RestorePlan<'a> {
    /// The sources that resume from Flink's offsets, each with its enumerator state.
    pub(crate) resumed_sources: Vec<(&'a Vertex, Vec<u8>)>,
    /// The names of the Kafka sources that have no offsets in the savepoint.
    pub(crate) sources_without_offsets: Vec<String>,
    pub(crate) lost_states: Vec<String>,
}

impl FlinkRestore {
    /// Reads the directory or `_metadata` file that `path` names. Returns `None` unless Flink has written it.
    ///
    /// # Errors
    /// If the Flink savepoint is corrupt, incomplete or of an unsupported version.
    pub fn open(path: &Path) -> Result<Option<Self>, Error> {
        let path = path.to_str().map_or(path, |text| Path::new(without_scheme(text)));
        let directory = if path.ends_with(MANIFEST_FILE) { path.parent().unwrap_or(path) } else { path };

        let opened = RangeFile::open(&directory.join(MANIFEST_FILE)).and_then(|(file, file_info)| {
            let has_flink_magic =
                file_info.length >= MAGIC.len() as u64 && file.read(0, MAGIC.len())? == MAGIC;
            Ok(has_flink_magic.then_some((file, file_info)))
        });
        let (file, file_info) = match opened {
            Ok(Some(opened)) => opened,
            Err(error) if is_remote(directory) && error.kind() != std::io::ErrorKind::NotFound => {
                return Err(super::location::checkpoint_read_error(directory, &error));
            }
            // Ignore other read errors here, because the ordinary restore reports them.
            Ok(None) | Err(_) => return Ok(None),
        };

        let fail =
            |reason: String| Error::CheckpointRead { location: directory.display().to_string(), reason };
        if file_info.length > MAX_METADATA_BYTES {
            return Err(fail(format!(
                "Flink's {MANIFEST_FILE} is larger than {} MiB",
                MAX_METADATA_BYTES >> 20
            )));
        }
        let metadata = file.read(0, file_info.length as usize).map_err(|error| fail(error.to_string()))?;

        let directory = disk::canonical(directory).unwrap_or_else(|_| directory.into());
        let savepoint = FlinkSavepoint::parse(&metadata, &mut |file| read_state_file(&directory, file));
        Ok(Some(Self { savepoint: savepoint.map_err(fail)?, directory }))
    }

    fn error(&self, reason: String) -> Error {
        Error::CheckpointRead { location: self.directory.display().to_string(), reason }
    }

    fn plan<'a>(&self, graph: &'a JobGraph) -> Result<RestorePlan<'a>, Error> {
        let successor = |vertex: &'a Vertex| Some((vertex, vertex.kafka_successor.as_ref()?()?));
        let successors: Vec<_> = graph.vertices.iter().filter_map(successor).collect();
        let sources: Vec<JobSource<'_>> = successors
            .iter()
            .map(|(vertex, successor)| JobSource {
                name: source_name(vertex),
                uid: &vertex.uid,
                reads: Box::new(|topic| successor.reads(topic)),
            })
            .collect();
        let assignment = self.savepoint.assign(&sources).map_err(|reason| self.error(reason))?;
        let lost = assignment.non_restored.iter().map(ToString::to_string).collect();
        let mut plan = RestorePlan {
            resumed_sources: Vec::new(),
            sources_without_offsets: Vec::new(),
            lost_states: lost,
        };
        for ((vertex, successor), offsets) in successors.iter().zip(assignment.offsets) {
            let name = source_name(vertex);
            if offsets.is_empty() {
                plan.sources_without_offsets.push(format!("`{name}`"));
                continue;
            }
            let state = successor.enumerator_state(&offsets);
            plan.resumed_sources
                .push((*vertex, state.map_err(|error| self.error(format!("`{name}`: {error}")))?));
        }
        Ok(plan)
    }

    /// Builds the restore plan. Fails if it would lose state, unless `allow_lost_state` is set.
    pub(crate) fn checked_plan<'a>(
        &self,
        graph: &'a JobGraph,
        allow_lost_state: bool,
    ) -> Result<RestorePlan<'a>, Error> {
        let plan = self.plan(graph)?;
        if plan.lost_states.is_empty() || allow_lost_state {
            return Ok(plan);
        }
        let advice = self.savepoint.commit_advice().map(|advice| format!(" {advice}.")).unwrap_or_default();
        Err(self.error(format!(
            "it was written by Apache Flink, so only its Kafka offsets can be restored, but it also holds: {}.\
             {advice} To continue without that state, use --allow-non-restored-state \
             (execution.state-recovery.ignore-unclaimed-state); see docs/operations/flink-savepoints.md",
            abbreviated_list(&plan.lost_states)
        )))
    }

    /// Checks that a job can start from this savepoint. `allow_lost_state` permits non-restored state.
    pub(crate) fn check(&self, graph: &JobGraph, allow_lost_state: bool) -> Result<(), Error> {
        self.checked_plan(graph, allow_lost_state).map(drop)
    }

    /// Reports which state a job would restore or lose.
    pub(crate) fn compatibility(&self, graph: &JobGraph) -> Result<StateCompatibility, Error> {
        let RestorePlan { resumed_sources: continued, sources_without_offsets: fresh, lost_states: lost } =
            self.plan(graph)?;
        let kept =
            continued.iter().map(|(vertex, _)| format!("Flink's Kafka offsets of `{}`", source_name(vertex)));
        Ok(StateCompatibility { kept: kept.collect(), lost, fresh, ..StateCompatibility::default() })
    }
}

fn source_name(vertex: &Vertex) -> &str {
    vertex.chain.first().map_or(&vertex.name, |source| &source.name)
}

pub(crate) fn abbreviated_list(items: &[String]) -> String {
    let (shown, rest) = items.split_at(items.len().min(MAX_LISTED_STATES));
    match rest.len() {
        0 => shown.join("; "),
        more => format!("{}; and {more} more", shown.join("; ")),
    }
}

fn read_state_file(directory: &Path, file: &StateFile) -> Result<Vec<u8>, String> {
    let found = state_file_locations(directory, &file.path).into_iter().find(|path| disk::is_file(path));
    let path = found.ok_or_else(|| {
        format!(
            "its state file {} is missing; copy the savepoint's whole directory",
            file.path.escape_debug()
        )
    })?;
    let read = RangeFile::open(&path).and_then(|(opened, file_info)| {
        match file.start.checked_add(file.length).is_some_and(|end| end <= file_info.length) {
            true => opened.read(file.start, file.length as usize),
            false => Err(std::io::Error::other("the file is truncated")),
        }
    });
    read.map_err(|error| format!("{}: {error}", path.display()))
}

/// The candidate paths of a state file. Flink records some paths as absolute, so they are stale in a copied
/// savepoint. Such files are in the directory of `_metadata`, or in `shared` or `taskowned` beside it. Their
/// names are UUIDs.
fn state_file_locations(directory: &Path, recorded: &str) -> Vec<PathBuf> {
    let path = Path::new(without_scheme(recorded));
    if path.components().any(|component| component == Component::ParentDir) {
        return Vec::new();
    }
    if !recorded.starts_with('/') && !recorded.contains(":/") {
        return vec![directory.join(path)];
    }
    let in_sibling_directory =
        ["/shared/", "/taskowned/"].iter().filter_map(|name| recorded.rfind(name)).max();
    let in_sibling_directory = in_sibling_directory
        .zip(directory.parent())
        .map(|(start, parent)| parent.join(&recorded[start + 1..]));
    path.file_name()
        .map(|name| directory.join(name))
        .into_iter()
        .chain(in_sibling_directory)
        .chain([path.into()])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_files_of_a_copy_are_searched_near_its_metadata_first() {
        let locations = |recorded| state_file_locations(Path::new("s3://new/job/chk-7"), recorded);
        assert_eq!(locations("f1"), [Path::new("s3://new/job/chk-7/f1")]);
        assert_eq!(
            locations("file:/old/chk-7/f1"),
            ["s3://new/job/chk-7/f1", "/old/chk-7/f1"].map(Path::new)
        );
        let merged = "hdfs://old/job/taskowned/tm/f1";
        assert_eq!(
            locations(merged),
            ["s3://new/job/chk-7/f1", "s3://new/job/taskowned/tm/f1", merged].map(Path::new)
        );
        assert_eq!(locations("../other/f1"), [] as [&Path; 0]);
    }
}
