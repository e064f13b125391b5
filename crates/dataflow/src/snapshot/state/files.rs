//! Lists [shared files](crate::base::shared_file) in a snapshot, and distributes them by key group on restore.
//!
//! Invariant: the files of a key group are restored in the order in which they were listed.

use super::{RestoredState, StateKind, StateSegment, StateWriter};
use crate::base::error::OperatorResult;
use crate::base::shared_file::{ListedFile, Uploader};

impl StateWriter<'_> {
    /// Lets the snapshot list files.
    pub fn permit_files(&mut self) {
        self.takes_files = true;
    }

    /// Whether the snapshot may list files. At the barrier, a call of
    /// [`Operator::builds_on`](crate::api::operator::Operator::builds_on) says the same.
    pub fn takes_files(&self) -> bool {
        self.takes_files
    }

    /// Adds a file to a keyed state. Each snapshot lists all live files.
    pub fn file(&mut self, name: &str, fingerprint: &str, file: ListedFile) {
        if self.takes_keyed() && !file.key_groups.is_empty() {
            self.segment(name, fingerprint, StateKind::Keyed).files.push(file);
        }
    }
}

impl StateSegment {
    /// The shared files of this state.
    pub fn files(&self) -> &[ListedFile] {
        &self.files
    }
}

impl RestoredState {
    /// The files of a keyed state, restricted to the restored key groups.
    ///
    /// # Errors
    /// When the state was written under another fingerprint.
    pub fn files(&self, name: &str, fingerprint: &str) -> OperatorResult<&[ListedFile]> {
        Ok(self.get(name, StateKind::Keyed, fingerprint)?.map_or(&[], |share| &share.files))
    }

    /// The name and fingerprint of each state that has files.
    pub fn file_states(&self) -> impl Iterator<Item = (&str, &str)> {
        let states = self.states.iter().filter(|(_, share)| !share.files.is_empty());
        states.map(|((name, _), share)| (name.as_str(), share.fingerprint.as_str()))
    }

    /// The total size of all states' files.
    pub fn file_bytes(&self) -> u64 {
        self.states.values().flat_map(|share| &share.files).map(|listed| listed.file.size()).sum()
    }

    /// Whether any state has files.
    pub fn has_files(&self) -> bool {
        self.file_states().next().is_some()
    }

    /// The uploader for the files that the operator's next snapshots will list.
    pub fn uploader(&self) -> Uploader {
        self.uploader.clone()
    }

    pub(crate) fn with_uploader(self, uploader: Uploader) -> Self {
        Self { uploader, ..self }
    }
}

/// Restricts files to the owned key groups. A file is returned once for each contiguous range of them.
pub(super) fn owned_parts(files: &[ListedFile], is_owned: impl Fn(u16) -> bool) -> Vec<ListedFile> {
    let mut parts = Vec::new();
    for listed in files {
        let owned: Vec<u16> = listed.key_groups.clone().filter(|group| is_owned(*group)).collect();
        for groups in owned.chunk_by(|group, next| group + 1 == *next) {
            let key_groups = groups[0]..groups[groups.len() - 1] + 1;
            let rows =
                listed.rows.saturating_mul(groups.len() as u64).div_ceil(listed.key_groups.len() as u64);
            parts.push(ListedFile { key_groups, rows, ..listed.clone() });
        }
    }
    parts
}
