//! Rebuilds a commit from its rolled-back snapshot, so that a restored job can apply it again.
//!
//! The writers' delete files were removed after the commit, and the snapshot's positions are only valid for its
//! parent. So the deleted keys are read back from the rows that the snapshot deleted or added.

use arrow::array::BooleanArray;
use arrow::compute::filter_record_batch;
use streamkeeper_dataflow::OperatorResult;

use super::add_positions;
use crate::iceberg::format::manifest::{Content, ContentFile, ManifestEntry, Status};
use crate::iceberg::format::metadata::Snapshot;
use crate::iceberg::read::{DataFileReader, KeyColumns, PositionsByFile, read_positions};
use crate::iceberg::table::Table;
use crate::iceberg::write::commit::Commit;
use crate::iceberg::write::file::{Layout, OpenFile};
use crate::iceberg::write::position_deletes::{DeletedRows, new_delete_path, write_position_file};

/// Returns the commit with new delete files, in the form in which writers report them.
pub(in crate::iceberg::write) fn rebuild_commit(
    table: &Table,
    commit: &Commit,
    snapshot: &Snapshot,
) -> OperatorResult<Commit> {
    let mut entries = Vec::new();
    for manifest in table.manifests(snapshot)? {
        table.for_each_entry(&manifest, |entry| entries.push(entry))?;
    }
    entries.retain(|entry| entry.status != Status::Deleted || entry.snapshot == snapshot.id);
    let mut deleted = newly_deleted_rows(table, snapshot, &entries)?;

    let writers_deletes = commit.files.iter().find(|file| file.content == Content::EqualityDeletes);
    let key = match writers_deletes {
        Some(deletes) if commit.replacement_rounds.is_none() => Some(KeyColumns::of(table, deletes)?),
        _ => None,
    };

    let mut files = Vec::new();
    let mut sequences = Vec::new();
    for entry in entries.iter().filter(|entry| entry.status != Status::Deleted) {
        let is_added = entry.snapshot == snapshot.id;
        let positions = deleted.remove(&entry.file.path);
        if let Some(key) = &key
            && entry.file.content == Content::Data
            && (is_added || positions.is_some())
        {
            let is_changed =
                |position| is_added || positions.as_ref().is_some_and(|deleted| deleted.contains(position));
            files.push(write_keys(table, key, entry, is_changed)?);
        }

        if is_added && entry.file.content != Content::PositionDeletes {
            files.push(entry.file.clone());
            if let Some(positions) = positions {
                files.push(write_position_file(table, &[DeletedRows { data: &entry.file, positions }], "")?);
            }
        }
        sequences.resize(files.len(), entry.sequence);
    }

    let first_sequence = sequences.iter().copied().min().unwrap_or(0);
    let rounds = sequences.iter().map(|sequence| (sequence - first_sequence) as u32);
    let replacement_rounds = commit.replacement_rounds.as_ref().map(|_| rounds.collect());
    Ok(Commit { files, replacement_rounds, ..commit.clone() })
}

/// The positions that a snapshot deletes, without those that its vectors inherited from earlier deletes.
fn newly_deleted_rows(
    table: &Table,
    snapshot: &Snapshot,
    entries: &[ManifestEntry],
) -> OperatorResult<PositionsByFile> {
    let mut added = PositionsByFile::new();
    let mut earlier = PositionsByFile::new();
    for entry in entries.iter().filter(|entry| entry.file.content == Content::PositionDeletes) {
        let is_added = entry.status == Status::Added && entry.snapshot == snapshot.id;
        add_positions(if is_added { &mut added } else { &mut earlier }, read_positions(table, entry)?);
    }

    for (path, positions) in earlier {
        added.entry(path).and_modify(|added| *added -= positions);
    }
    added.retain(|_, positions| !positions.is_empty());
    Ok(added)
}

/// Writes the keys at the selected positions of a data file as an equality delete file.
fn write_keys(
    table: &Table,
    key: &KeyColumns,
    data: &ManifestEntry,
    is_selected: impl Fn(u64) -> bool,
) -> OperatorResult<ContentFile> {
    let columns = key.columns.iter().map(|(_, column)| column.clone()).collect();
    let layout = Layout::new(table, Content::EqualityDeletes, columns, "")?;
    let mut output = OpenFile::new(&layout, new_delete_path(table, "parquet")?);

    let mut reader = DataFileReader::of_entry(table, data, &key.columns)?;
    while let Some(chunk) = reader.next()? {
        let selection: Vec<bool> = (chunk.first..).take(chunk.rows).map(&is_selected).collect();
        output
            .write(&filter_record_batch(&layout.batch(&chunk.columns)?, &BooleanArray::from(selection))?)?;
    }
    Ok(ContentFile {
        spec: data.file.spec,
        partition: data.file.partition.clone(),
        ..output.close(&table.storage)?
    })
}
