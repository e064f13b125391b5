//! Deletes the files in a table's directories that its metadata does not refer to. Killed jobs leave such
//! files.
//!
//! Invariants: the directories are listed before the metadata is loaded, so a file that is committed in between
//! is retained. Files are compared by name, so a different spelling of a location cannot make one an orphan.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::SystemTime;

use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;

use super::check_writable;
use super::expire::check_not_copied;
use crate::iceberg::catalog::{History, IcebergTableRef};
use crate::iceberg::format::metadata::MAIN;
use crate::iceberg::format::retention::RetentionPolicy;
use crate::iceberg::storage::redacted;
use crate::iceberg::table::Table;

/// Maximum number of old files that are compared with the metadata.
const MAX_CANDIDATES: usize = 5_000_000;
/// The suffixes of the files that Iceberg writes.
const ICEBERG_FILE_SUFFIXES: [&str; 6] = [".parquet", ".avro", ".orc", ".json", ".stats", ".puffin"];

/// Deletes the orphans that were last modified before `cutoff`, and returns their number.
pub(super) fn remove_orphan_files(table_ref: &IcebergTableRef, cutoff: SystemTime) -> OperatorResult<usize> {
    let listed = table_ref.load(History::Heads)?;
    check_writable(&listed, MAIN)?;
    // Reject a table with `'gc.enabled' = 'false'`, because other tables or catalog branches may share its
    // files.
    RetentionPolicy::of(&listed.metadata).map_err(|reason| listed.fatal_error(reason))?;
    check_not_copied(&listed)?;
    let mut candidates = files_modified_before(&listed, cutoff)?;

    let table = table_ref.load(History::All)?;
    table.check_uuid(&listed.metadata.uuid)?;
    let mut unreferenced: HashSet<String> = candidates.iter().map(|file| file.name.clone()).collect();
    for_each_referenced_file(&table, |location| {
        unreferenced.remove(location.rsplit('/').next().unwrap_or(location));
    })?;
    candidates.retain(|file| unreferenced.contains(&file.name));

    let orphans = Vec::from_iter(candidates.into_iter().map(|file| file.path));
    disk::remove_files(&orphans)
        .map_err(|error| redacted(&OperatorError::io("cannot delete an orphan file", &error)))?;
    Ok(orphans.len())
}

struct ListedFile {
    name: String,
    path: PathBuf,
}

/// Lists the old files in `metadata`, in `data`, and in the partition directories below that.
fn files_modified_before(table: &Table, cutoff: SystemTime) -> OperatorResult<Vec<ListedFile>> {
    let location = table.metadata.location.trim_end_matches('/');
    let mut directories = vec![
        table.storage.path(&format!("{location}/data"))?,
        table.storage.path(&format!("{location}/metadata"))?,
    ];
    let mut files = Vec::new();
    while let Some(directory) = directories.pop() {
        interrupt::check()?;
        let entries = match disk::list(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries.map_err(|error| {
                redacted(&OperatorError::io(format!("cannot list {}", directory.display()), &error))
            })?,
        };

        for (name, file_info) in entries {
            let path = directory.join(&name);
            let is_old = file_info.modified.is_some_and(|modified| modified < cutoff);
            // Only plain names are candidates, because metadata and listings may escape special characters
            // differently.
            let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
            let is_iceberg_file =
                is_plain && ICEBERG_FILE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
            match file_info.kind {
                Kind::Directory if name.contains('=') => directories.push(path),
                Kind::File if is_old && is_iceberg_file => files.push(ListedFile { name, path }),
                _ => {}
            }
        }
        if files.len() > MAX_CANDIDATES {
            return Err(table.fatal_error(format!(
                "it has more than {MAX_CANDIDATES} files: remove its orphans with Spark"
            )));
        }
    }
    Ok(files)
}

fn for_each_referenced_file(table: &Table, mut visit: impl FnMut(&str)) -> OperatorResult<()> {
    let metadata = &table.metadata;
    visit(&table.file);
    metadata.previous_files().into_iter().for_each(|(_, file)| visit(file));
    metadata.statistics_files().for_each(&mut visit);

    let mut read_manifests = HashSet::new();
    for snapshot in &metadata.snapshots {
        interrupt::check()?;
        visit(&snapshot.manifest_list);
        for manifest in table.manifests(snapshot)? {
            if read_manifests.insert(manifest.path.clone()) {
                visit(&manifest.path);
                table.for_each_entry(&manifest, |entry| visit(&entry.file.path))?;
            }
        }
    }
    Ok(())
}
