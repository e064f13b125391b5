//! The list of a job's files, in the details of its spec. Performs no I/O.
//!
//! Invariant: a chunk's name is a SHA-256 digest in hexadecimal, so it cannot be used for path traversal.

use std::path::Path;

use streamkeeper_coordination::jobs::{JobFile, JobSpec};
use streamkeeper_dataflow::base::error::DecodeError;

pub(super) fn is_digest(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The files that a job carries.
///
/// # Errors
/// When the list is malformed.
pub fn files_of(spec: &JobSpec) -> Result<Vec<JobFile>, DecodeError> {
    let files = spec.details.files.clone().unwrap_or_default();
    match files.iter().find(|file| !file.chunks.iter().all(|chunk| is_digest(chunk))) {
        Some(file) => Err(format!(
            "the list of the job's files is malformed: a chunk of {} is not a SHA-256 digest",
            file.path.display()
        )
        .into()),
        None => Ok(files),
    }
}

/// Replaces the list of a job's files.
pub fn set_files(spec: &mut JobSpec, files: &[JobFile]) {
    spec.details.files = Some(files.to_vec());
}

/// Replaces a spec's statements with those of `other`, together with the files that they need.
pub(crate) fn with_statements_of(mut spec: JobSpec, other: &JobSpec) -> JobSpec {
    spec.statements.clone_from(&other.statements);
    spec.details.files.clone_from(&other.details.files);
    spec.details.script_directory.clone_from(&other.details.script_directory);
    spec
}

/// The directory that holds the chunks of a job's files.
pub fn store_of(spec: &JobSpec) -> Option<&Path> {
    spec.details.file_store.as_deref()
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::jobs::FileKind;

    use super::*;

    #[test]
    fn chunk_name_that_is_not_a_digest_is_rejected() {
        let read = |chunk: &str| {
            let mut spec = JobSpec::default();
            let file = JobFile { kind: FileKind::Jar, path: "/a.jar".into(), chunks: vec![chunk.into()] };
            set_files(&mut spec, &[file]);
            files_of(&spec).map(|files| files.len())
        };
        assert_eq!(read(&"0f".repeat(32)), Ok(1));
        for name in ["", "../_metadata", &"0F".repeat(32), &format!("../{}", "0".repeat(61))] {
            assert!(read(name).is_err(), "{name}");
        }
    }
}
