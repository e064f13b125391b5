//! A loaded Iceberg table: its metadata at load time, and access to its files.

use std::fmt;

use streamkeeper_dataflow::base::concurrent::map_concurrently;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_files::path::is_remote;
use streamkeeper_types::schema::Field;

use super::format::manifest::{Manifest, ManifestEntry, Status, read_list};
use super::format::metadata::{MAIN, Metadata, Snapshot};
use super::format::schema::{Column, Schema};
use super::storage::Storage;

const MAX_CONCURRENT_REQUESTS: usize = 8;

/// The snapshot summary key that marks a compaction by Streamkeeper.
pub(super) const COMPACTION_KEY: &str = "streamkeeper.compaction";

/// Whether a snapshot only rewrites files, so that it has the same rows as its parent.
pub(super) fn is_compaction(snapshot: &Snapshot) -> bool {
    snapshot.operation() == "replace" || snapshot.summary().contains_key(COMPACTION_KEY)
}

pub(super) struct Table {
    /// `database.table`, for messages.
    pub(super) name: String,
    pub(super) metadata: Metadata,
    /// The location of the metadata file.
    pub(super) file: String,
    pub(super) storage: Storage,
    /// Whether the catalog was asked only for the snapshots that branches and tags point to.
    pub(super) is_partial: bool,
    /// The bearer token that a REST catalog returned for requests about this table.
    pub(super) token: Option<String>,
}

impl Table {
    /// A fatal error that names this table.
    pub(super) fn fatal_error(&self, reason: impl fmt::Display) -> OperatorError {
        OperatorError::fatal(format!("Iceberg table `{}`: {reason}", self.name))
    }

    /// Checks that this is still the table with the UUID that a checkpoint recorded.
    pub(super) fn check_uuid(&self, uuid: &str) -> OperatorResult<()> {
        if uuid.is_empty() || self.metadata.uuid == uuid {
            return Ok(());
        }
        Err(self.fatal_error(
            "the table was dropped and recreated since the job started: start the job without its state",
        ))
    }

    /// Whether a branch has data files, even if deletes cover all their rows.
    pub(super) fn has_data_files(&self, branch: &str) -> OperatorResult<bool> {
        let Some(head) = self.branch_head(branch)? else { return Ok(false) };
        Ok(self.manifests(head)?.iter().any(|manifest| !manifest.has_deletes && manifest.has_live_files()))
    }

    /// The schema with this id if the table still has it, otherwise the current schema.
    pub(super) fn schema(&self, id: Option<i32>) -> &Schema {
        self.metadata.schemas.iter().find(|schema| Some(schema.id) == id).unwrap_or(&self.metadata.schema)
    }

    /// Finds the Iceberg column for a declared SQL column, and checks its type.
    pub(super) fn declared_column<'s>(
        &self,
        schema: &'s Schema,
        field: &Field,
    ) -> OperatorResult<&'s Column> {
        let column = schema.named(&field.name).ok_or_else(|| {
            let names: Vec<&str> = schema.columns.iter().map(|column| column.name.as_str()).collect();
            self.fatal_error(format!(
                "there is no column `{}`; the columns are: {}",
                field.name,
                names.join(", ")
            ))
        })?;
        column.check(&field.data_type).map_err(|reason| self.fatal_error(reason))?;
        Ok(column)
    }

    pub(super) fn snapshot(&self, id: i64) -> OperatorResult<&Snapshot> {
        self.metadata.snapshot(id).map_err(|reason| self.fatal_error(reason))
    }

    /// The snapshot that a commit to a branch builds on. A new branch starts at the head of the main branch.
    pub(super) fn branch_head(&self, branch: &str) -> OperatorResult<Option<&Snapshot>> {
        let id = self.metadata.reference(branch).or(self.metadata.reference(MAIN));
        id.map(|id| self.snapshot(id)).transpose()
    }

    /// Visits the expired ancestors of `oldest`, newest first, until `visit` returns a result. They are read
    /// from the table's earlier metadata files. Returns `None` if those files do not go back far enough.
    pub(super) fn search_expired<T>(
        &self,
        oldest: &Snapshot,
        mut visit: impl FnMut(&Snapshot) -> Option<T>,
    ) -> OperatorResult<Option<T>> {
        let files = self.metadata.previous_files();
        // Start at the first metadata file written after `oldest`. Later files have no additional ancestors
        // of that snapshot.
        let end =
            files.iter().position(|(time_ms, _)| *time_ms > oldest.time_ms).map_or(files.len(), |at| at + 1);
        let mut child = oldest.id;
        let mut parent = oldest.parent;
        for (_, file) in files[..end].iter().rev() {
            let Some(earlier) = self.earlier_metadata(file)? else { continue };
            parent = parent.or_else(|| earlier.find(child)?.parent);
            for ancestor in earlier.ancestors(parent) {
                if let Some(result) = visit(ancestor) {
                    return Ok(Some(result));
                }
                (child, parent) = (ancestor.id, ancestor.parent);
            }
        }
        Ok(None)
    }

    /// Reads an earlier metadata file. Returns `None` if the file was deleted, or is not readable by the
    /// catalog's clients.
    fn earlier_metadata(&self, file: &str) -> OperatorResult<Option<Metadata>> {
        let parsed = match self.storage.read_if_exists(file) {
            Ok(bytes) => bytes.map(Metadata::parse_file).transpose(),
            Err(error) if error.is_recoverable() => return Err(error),
            Err(error) => Err(error.to_string()),
        };
        Ok(parsed.unwrap_or_else(|reason| {
            warn!(NoEffect, "skipping the earlier metadata file {file}: {reason}");
            None
        }))
    }

    /// Deletes files that no snapshot refers to. After a failure they remain as orphans.
    pub(super) fn remove_unused<'a>(&self, files: impl IntoIterator<Item = &'a String>) {
        if let Err(error) = files.into_iter().try_for_each(|file| self.storage.remove(file)) {
            warn!(Growth, "cannot delete an unused file: {error}");
        }
    }

    pub(super) fn manifests(&self, snapshot: &Snapshot) -> OperatorResult<Vec<Manifest>> {
        let list = &snapshot.manifest_list;
        read_list(&self.storage.read(list)?)
            .map_err(|reason| self.fatal_error(format!("{list} cannot be read: {reason}")))
    }

    /// Passes a manifest's live entries to `take`.
    pub(super) fn for_each_live_entry(
        &self,
        manifest: &Manifest,
        mut take: impl FnMut(ManifestEntry),
    ) -> OperatorResult<()> {
        if !manifest.has_live_files() {
            return Ok(());
        }
        self.for_each_entry(manifest, |entry| {
            if entry.status != Status::Deleted {
                take(entry);
            }
        })
    }

    /// Passes all of a manifest's entries to `take`, including deleted ones.
    pub(super) fn for_each_entry(
        &self,
        manifest: &Manifest,
        take: impl FnMut(ManifestEntry),
    ) -> OperatorResult<()> {
        let read = manifest.read_entries(&self.storage.read(&manifest.path)?, &self.metadata, take);
        read.map_err(|reason| self.fatal_error(format!("{} cannot be read: {reason}", manifest.path)))
    }

    /// Applies `work` to all items. For a table in an object store several threads hide the latency.
    pub(super) fn map_concurrently<T: Sync, R: Send>(
        &self,
        items: &[T],
        work: impl Fn(&T) -> OperatorResult<R> + Sync,
    ) -> OperatorResult<Vec<R>> {
        let limit = if is_remote(&self.metadata.location) { MAX_CONCURRENT_REQUESTS } else { 1 };
        map_concurrently("iceberg-io", limit, items, work)
    }
}
