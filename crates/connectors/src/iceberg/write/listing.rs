//! Lists the live files of a branch, and tests by their statistics which deletes can apply to them.

use std::collections::{HashMap, HashSet};

use streamkeeper_dataflow::OperatorResult;

use crate::iceberg::format::literal::of_bound;
use crate::iceberg::format::manifest::{Content, ContentFile, Manifest, ManifestEntry};
use crate::iceberg::format::metadata::Metadata;
use crate::iceberg::table::Table;

/// The field id of `file_path` in a position delete file.
const FILE_PATH_ID: i32 = 2_147_483_546;
pub(super) const MAX_FILES: i64 = 1_000_000;

/// The live files of a snapshot. Data files have bounds only for key columns, and no other statistics.
#[derive(Default)]
pub(super) struct FileListing {
    /// The live entries by manifest path. Manifests are immutable, so a refresh reads only new ones.
    manifests: HashMap<String, Vec<ManifestEntry>>,
    /// Whether a listed data manifest has no row ids. The first commit in format version 3 assigns them.
    lacks_row_ids: bool,
    /// The field ids of the key columns.
    pub(super) key_ids: HashSet<i32>,
}

impl FileListing {
    /// Updates the listing to the head of a branch.
    pub(super) fn refresh(&mut self, table: &Table, branch: &str) -> OperatorResult<()> {
        if self.try_refresh(table, branch)? {
            return Ok(());
        }
        Err(table.fatal_error(format!("it has more than {MAX_FILES} files: compact it with Spark")))
    }

    /// Like [`Self::refresh`], but returns false if the branch has more than [`MAX_FILES`] files.
    pub(super) fn try_refresh(&mut self, table: &Table, branch: &str) -> OperatorResult<bool> {
        let head = table.branch_head(branch)?;
        let mut manifests = head.map(|head| table.manifests(head)).transpose()?.unwrap_or_default();
        if manifests.iter().map(Manifest::live_files).fold(0, i64::saturating_add) > MAX_FILES {
            return Ok(false);
        }

        if self.lacks_row_ids && table.metadata.version >= 3 {
            self.manifests.clear();
        }
        self.lacks_row_ids =
            manifests.iter().any(|manifest| !manifest.has_deletes && manifest.first_row_id.is_none());

        // Read delete manifests first, because their equality deletes add to `key_ids`.
        manifests.sort_by_key(|manifest| !manifest.has_deletes);
        self.key_ids.extend(&table.metadata.schema.identifiers);

        let mut cached = std::mem::take(&mut self.manifests);
        for manifest in manifests {
            let entries = match cached.remove(&manifest.path) {
                Some(entries) => entries,
                None => self.read_manifest(table, &manifest)?,
            };
            self.manifests.insert(manifest.path, entries);
        }
        Ok(true)
    }

    fn read_manifest(&mut self, table: &Table, manifest: &Manifest) -> OperatorResult<Vec<ManifestEntry>> {
        let mut entries = Vec::new();
        table.for_each_live_entry(manifest, |mut entry| {
            let file = &mut entry.file;
            self.key_ids.extend(&file.equality_ids);
            if file.content == Content::Data {
                for counts in [&mut file.sizes, &mut file.values, &mut file.nulls, &mut file.nans] {
                    *counts = Vec::new();
                }
                for bounds in [&mut file.lower, &mut file.upper] {
                    bounds.retain(|(id, _)| self.key_ids.contains(id));
                    bounds.shrink_to_fit();
                }
            }
            entries.push(entry);
        })?;
        Ok(entries)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &ManifestEntry> {
        self.manifests.values().flatten()
    }

    pub(super) fn has_manifest(&self, path: &str) -> bool {
        self.manifests.contains_key(path)
    }

    pub(super) fn manifest_entries(&self, manifest: &Manifest) -> &[ManifestEntry] {
        self.manifests.get(&manifest.path).map_or(&[], Vec::as_slice)
    }
}

pub(super) fn bound(bounds: &[(i32, Vec<u8>)], id: i32) -> Option<&[u8]> {
    bounds.iter().find(|(column, _)| *column == id).map(|(_, bound)| bound.as_slice())
}

/// Whether a file holds equality deletes that apply to all partitions.
pub(super) fn is_global_delete(table: &Metadata, file: &ContentFile) -> bool {
    file.content == Content::EqualityDeletes
        && table.spec_of(file.spec).is_ok_and(|spec| !spec.is_partitioned())
}

/// Whether a data file may contain a key that an equality delete file deletes.
pub(super) fn may_share_keys(table: &Metadata, data: &ContentFile, deletes: &ContentFile) -> bool {
    if data.spec == deletes.spec && data.partition != deletes.partition {
        return false;
    }

    let is_below = |low: &ContentFile, high: &ContentFile, id: i32| {
        let data_type = &table.column(id)?.data_type;
        Some(of_bound(bound(&low.upper, id)?, data_type)? < of_bound(bound(&high.lower, id)?, data_type)?)
    };
    // Compare only key columns without NULL deletes: bounds do not cover NULL, and a NULL in an equality
    // delete matches a NULL in the data.
    let mut non_null_ids = deletes.equality_ids.iter().filter(|id| deletes.nulls.contains(&(**id, 0)));
    !non_null_ids
        .any(|id| is_below(data, deletes, *id) == Some(true) || is_below(deletes, data, *id) == Some(true))
}

/// The data file that a position delete file refers to, if its manifest entry shows that it refers to only
/// one.
pub(super) fn referenced_file(deletes: &ContentFile) -> Option<&str> {
    if let Some(path) = &deletes.referenced {
        return Some(path);
    }
    let lower = bound(&deletes.lower, FILE_PATH_ID)?;
    if bound(&deletes.upper, FILE_PATH_ID)? == lower { std::str::from_utf8(lower).ok() } else { None }
}
