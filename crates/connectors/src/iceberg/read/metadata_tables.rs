//! Metadata tables such as `orders$snapshots`, which describe a table. They have the same columns as in
//! Iceberg.
//!
//! Invariant: a metadata table is one split, which emits each row once, even across restarts.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, Int64Array, MapBuilder, RecordBatch, RecordBatchOptions, StringArray,
    StringBuilder, TimestampMillisecondArray,
};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::parquet::held;
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use super::super::catalog::{History, IcebergTableRef};
use super::super::format::manifest::Manifest;
use super::super::format::metadata::{MAIN, Metadata, Snapshot};
use super::super::table::Table;
use super::files_table;
use super::snapshot_selection::{SnapshotRange, SnapshotSelection};
use crate::split_queue::SplitQueue;

/// The payload of a split that has emitted all rows. A new split's payload is empty. A partly read `$files`
/// split stores its snapshot and the index of the next manifest.
const FINISHED_PAYLOAD: &[u8] = b"given";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetadataTable {
    Snapshots,
    History,
    Files,
}

impl MetadataTable {
    /// Splits a name such as `orders$files` into the base table's name and the metadata table.
    pub(crate) fn parse_name(name: &str) -> Option<(&str, Self)> {
        let all = [Self::Snapshots, Self::History, Self::Files];
        all.into_iter().find_map(|kind| Some((name.strip_suffix(kind.suffix())?, kind)))
    }

    /// The suffix of the table's name, and the id of its split.
    fn suffix(self) -> &'static str {
        match self {
            Self::Snapshots => "$snapshots",
            Self::History => "$history",
            Self::Files => "$files",
        }
    }

    pub(crate) fn columns(self, table: &Metadata) -> Vec<Field> {
        let time = |name: &str| Field::new(name, TypeKind::TimestampLtz(6).into());
        let id = |name: &str| Field::new(name, TypeKind::BigInt.into());
        let text = || Box::new(DataType::string());
        match self {
            Self::Snapshots => vec![
                time("committed_at"),
                id("snapshot_id"),
                id("parent_id"),
                Field::new("operation", DataType::string()),
                Field::new("manifest_list", DataType::string()),
                Field::new("summary", TypeKind::Map(text(), text()).into()),
            ],
            Self::History => vec![
                time("made_current_at"),
                id("snapshot_id"),
                id("parent_id"),
                Field::new("is_current_ancestor", TypeKind::Boolean.into()),
            ],
            Self::Files => files_table::columns(table),
        }
    }
}

fn snapshots_columns(table: &Metadata) -> OperatorResult<Vec<ArrayRef>> {
    let mut all: Vec<&Snapshot> = table.snapshots.iter().collect();
    all.sort_by_key(|snapshot| (snapshot.sequence, snapshot.time_ms));
    let mut summaries = MapBuilder::new(None, StringBuilder::new(), StringBuilder::new());
    for snapshot in &all {
        for (key, value) in snapshot.summary().iter().filter(|(key, _)| *key != "operation") {
            summaries.keys().append_value(key);
            summaries.values().append_value(value);
        }
        summaries.append(true)?;
    }
    Ok(vec![
        Arc::new(TimestampMillisecondArray::from_iter_values(all.iter().map(|s| s.time_ms))),
        Arc::new(Int64Array::from_iter_values(all.iter().map(|s| s.id))),
        Arc::new(all.iter().map(|s| s.parent).collect::<Int64Array>()),
        Arc::new(StringArray::from_iter_values(all.iter().map(|s| s.operation()))),
        Arc::new(StringArray::from_iter_values(all.iter().map(|s| &s.manifest_list))),
        Arc::new(summaries.finish()),
    ])
}

fn history_columns(table: &Metadata) -> Vec<ArrayRef> {
    let ancestors: HashSet<i64> =
        table.ancestors(table.reference(MAIN)).map(|snapshot| snapshot.id).collect();
    let ids = || table.log.iter().map(|entry| entry.snapshot);
    vec![
        Arc::new(TimestampMillisecondArray::from_iter_values(table.log.iter().map(|entry| entry.time_ms))),
        Arc::new(Int64Array::from_iter_values(ids())),
        Arc::new(ids().map(|id| table.find(id)?.parent).collect::<Int64Array>()),
        Arc::new(ids().map(|id| Some(ancestors.contains(&id))).collect::<BooleanArray>()),
    ]
}

/// The source of a metadata table.
#[derive(Clone)]
pub(super) struct MetadataSource {
    kind: MetadataTable,
    base: IcebergTableRef,
    /// The snapshot whose files `$files` lists.
    selection: SnapshotSelection,
    projection: Vec<Field>,
}

struct MetadataReader {
    source: MetadataSource,
    split: Option<Split>,
    /// The table and the manifests that `$files` is reading.
    listing: Option<(Table, Vec<Manifest>)>,
}

impl MetadataSource {
    pub(super) fn new(
        kind: MetadataTable,
        base: IcebergTableRef,
        selection: SnapshotSelection,
        projection: Vec<Field>,
    ) -> Self {
        Self { kind, base, selection, projection }
    }

    /// Builds the projected batch from `values`, which has one array for each column of the metadata table.
    fn batch(&self, table: &Table, values: &[ArrayRef]) -> OperatorResult<RecordBatch> {
        let columns = self.kind.columns(&table.metadata);
        let project = |field: &Field| {
            let at = columns.iter().position(|column| column.name == field.name).ok_or_else(|| {
                table.fatal_error(format!("the {} table has no column `{}`", self.kind.suffix(), field.name))
            })?;
            Ok(held(&values[at], &field.data_type)?)
        };
        let projected = self.projection.iter().map(project).collect::<OperatorResult<_>>()?;
        let options = RecordBatchOptions::new().with_row_count(values.first().map(|column| column.len()));
        Ok(RecordBatch::try_new_with_options(to_arrow_schema(&self.projection), projected, &options)?)
    }
}

impl MetadataReader {
    /// Reads the next batch, and returns it with the split's new payload. Returns `None` at the end of the
    /// table.
    fn read(&mut self, payload: &[u8]) -> OperatorResult<Option<(RecordBatch, Vec<u8>)>> {
        if payload == FINISHED_PAYLOAD {
            return Ok(None);
        }
        let source = &self.source;
        if source.kind == MetadataTable::Files {
            return self.read_manifest(payload);
        }
        let table = source.base.load(History::All)?;
        let values = match source.kind {
            MetadataTable::History => history_columns(&table.metadata),
            _ => snapshots_columns(&table.metadata)?,
        };
        Ok(Some((source.batch(&table, &values)?, FINISHED_PAYLOAD.to_vec())))
    }

    fn read_manifest(&mut self, payload: &[u8]) -> OperatorResult<Option<(RecordBatch, Vec<u8>)>> {
        let (mut snapshot, next): (Option<i64>, usize) = match payload {
            [] => (None, 0),
            _ => serde_json::from_slice(payload).map_err(OperatorError::fatal)?,
        };
        let (table, manifests) = match &mut self.listing {
            Some(listing) => listing,
            none => {
                let table = self.source.base.load(History::All)?;
                if snapshot.is_none() {
                    let range = self
                        .source
                        .selection
                        .resolve_range(&table.metadata)
                        .map_err(|reason| table.fatal_error(reason))?;
                    let SnapshotRange::Whole(selected) = range else {
                        return Err(table.fatal_error("the $files table does not support incremental reads"));
                    };
                    snapshot = selected;
                }
                let Some(id) = snapshot else { return Ok(None) };
                let manifests = table.manifests(table.snapshot(id)?)?;
                none.insert((table, manifests))
            }
        };
        let Some(manifest) = manifests.get(next) else { return Ok(None) };
        let mut files = Vec::new();
        table.for_each_live_entry(manifest, |entry| files.push(entry.file))?;
        let batch = self.source.batch(table, &files_table::values(&table.metadata, &files)?)?;
        Ok(Some((batch, serde_json::to_vec(&(snapshot, next + 1)).map_err(OperatorError::fatal)?)))
    }
}

impl Source<RecordBatch> for MetadataSource {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let split =
            Split { id: self.kind.suffix().to_owned(), payload: Vec::new(), watermark: MIN_WATERMARK };
        Ok(Box::new(match restored {
            Some(restored) => SplitQueue::restore(restored)?,
            None => SplitQueue([split].into()),
        }))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(MetadataReader { source: self.clone(), split: None, listing: None }))
    }

    fn is_bounded(&self) -> bool {
        true
    }
}

impl SourceReader<RecordBatch> for MetadataReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        if split.id != self.source.kind.suffix() {
            return Err(OperatorError::fatal("the checkpoint holds a split of another table"));
        }
        (self.split, self.listing) = (Some(split), None);
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let Some(split) = self.split.take() else { return Ok(Poll::NeedSplit) };
        let Some((batch, payload)) = self.read(&split.payload)? else { return Ok(Poll::SplitEnd(split.id)) };
        let id = split.id.clone();
        self.split = Some(Split { payload, ..split });
        Ok(if batch.num_rows() > 0 { Poll::Batch { split: id, batch } } else { Poll::WaitUntil(now_ms) })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(self.split.iter().cloned().collect())
    }
}
