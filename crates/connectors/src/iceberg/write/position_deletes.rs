//! Writes deleted positions: as position delete files in format version 2, and as deletion vectors in 3.
//!
//! Invariant: a snapshot removes all vectors of a Puffin file, or none. When it expires, Iceberg's Java library
//! may delete the files that it removed, without checking them for live vectors. So each vector has its own
//! file, and the [stranded](stranded_vectors) vectors of other engines are copied.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use arrow::array::{Int64Array, StringArray};
use roaring::RoaringTreemap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::BATCH_ROWS;

use super::file::{Layout, OpenFile};
use super::writer::data_directory;
use crate::iceberg::format::manifest::{Content, ContentFile, ManifestEntry};
use crate::iceberg::format::schema::position_columns;
use crate::iceberg::read::{PositionsByFile, read_positions};
use crate::iceberg::table::Table;
use crate::iceberg::{puffin, random_uuid};

/// Deleted rows of one data file. For a deletion vector, they must be all its deleted rows.
pub(super) struct DeletedRows<'a> {
    pub(super) data: &'a ContentFile,
    pub(super) positions: RoaringTreemap,
}

/// A new delete file, and its contents.
pub(super) struct WrittenDeletes {
    pub(super) entry: ManifestEntry,
    pub(super) positions: PositionsByFile,
}

pub(super) fn uses_vectors(table: &Table) -> bool {
    table.metadata.version >= 3
}

/// Writes a deletion vector for each data file, or a position delete file for each partition.
pub(super) fn write_deletes(
    table: &Table,
    mut deletes: Vec<DeletedRows<'_>>,
    codec: &str,
) -> OperatorResult<Vec<WrittenDeletes>> {
    deletes.retain(|rows| !rows.positions.is_empty());
    deletes.sort_by_key(|rows| &rows.data.path);
    let mut groups: BTreeMap<_, Vec<DeletedRows<'_>>> = BTreeMap::new();
    for rows in deletes {
        let data = rows.data;
        groups
            .entry((data.spec, &data.partition, uses_vectors(table).then_some(&data.path)))
            .or_default()
            .push(rows);
    }

    let groups: Vec<_> = groups.into_values().collect();
    let entries = table.map_concurrently(&groups, |group| match group.as_slice() {
        [rows] if uses_vectors(table) => write_vector(table, rows),
        _ => write_position_file(table, group, codec).map(ManifestEntry::added),
    })?;

    let written = entries.into_iter().zip(groups).map(|(entry, group)| WrittenDeletes {
        entry,
        positions: group.into_iter().map(|rows| (rows.data.path.clone(), rows.positions)).collect(),
    });
    Ok(written.collect())
}

pub(super) fn new_delete_path(table: &Table, extension: &str) -> OperatorResult<String> {
    Ok(format!("{}/{:032x}-deletes.{extension}", data_directory(table), random_uuid()?))
}

fn write_vector(
    table: &Table,
    DeletedRows { data, positions }: &DeletedRows<'_>,
) -> OperatorResult<ManifestEntry> {
    let (bytes, blob) = puffin::encode_file(&data.path, positions)
        .map_err(|error| OperatorError::io("cannot encode a deletion vector", &error))?;
    let file = ContentFile {
        content: Content::PositionDeletes,
        path: new_delete_path(table, "puffin")?,
        format: "PUFFIN".to_owned(),
        spec: data.spec,
        partition: data.partition.clone(),
        records: positions.len() as i64,
        bytes: bytes.len() as i64,
        referenced: Some(data.path.clone()),
        ..ContentFile::default()
    };
    table.storage.write(&file.path, bytes)?;
    Ok(ManifestEntry { vector: Some(blob), ..ManifestEntry::added(file) })
}

/// The vectors among `live` that are not removed, but share their file with one that is.
pub(super) fn stranded_vectors<'a>(
    live: impl IntoIterator<Item = &'a ManifestEntry>,
    is_removed: impl Fn(&ManifestEntry) -> bool,
) -> Vec<&'a ManifestEntry> {
    let vectors = live.into_iter().filter(|entry| entry.vector.is_some());
    let (removed, mut retained): (Vec<_>, Vec<_>) = vectors.partition(|entry| is_removed(entry));

    let removed_paths: HashSet<&String> = removed.iter().map(|entry| &entry.file.path).collect();
    retained.retain(|entry| removed_paths.contains(&entry.file.path));
    retained
}

/// Writes a vector to a file of its own.
pub(super) fn copy_vector(table: &Table, vector: &ManifestEntry) -> OperatorResult<ManifestEntry> {
    let Some((path, positions)) = read_positions(table, vector)?.into_iter().next() else {
        return Err(table.fatal_error(format!("a deletion vector in {} has no data file", vector.file.path)));
    };

    let partition = vector.file.partition.clone();
    let data = ContentFile { path, spec: vector.file.spec, partition, ..ContentFile::default() };
    write_vector(table, &DeletedRows { data: &data, positions })
}

/// Writes one position delete file, for one or more data files of a partition.
pub(super) fn write_position_file(
    table: &Table,
    deletes: &[DeletedRows<'_>],
    codec: &str,
) -> OperatorResult<ContentFile> {
    debug_assert!(deletes.is_sorted_by_key(|rows| &rows.data.path));
    let layout = Layout::new(table, Content::PositionDeletes, position_columns(), codec)?;
    let mut output = OpenFile::new(&layout, new_delete_path(table, "parquet")?);
    for DeletedRows { data, positions } in deletes {
        let paths = StringArray::new_repeated(&data.path, BATCH_ROWS.min(positions.len() as usize));
        let mut positions = positions.iter().map(|position| position as i64).peekable();
        while positions.peek().is_some() {
            let chunk: Vec<i64> = positions.by_ref().take(BATCH_ROWS).collect();
            output.write(
                &layout.batch(&[Arc::new(paths.slice(0, chunk.len())), Arc::new(Int64Array::from(chunk))])?,
            )?;
        }
    }

    let first = deletes[0].data;
    Ok(ContentFile {
        spec: first.spec,
        partition: first.partition.clone(),
        referenced: (deletes.len() == 1).then(|| first.path.clone()),
        ..output.close(&table.storage)?
    })
}
