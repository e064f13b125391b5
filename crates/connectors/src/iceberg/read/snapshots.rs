//! The `$snapshots` metadata table: `orders$snapshots` lists the snapshots of `orders`, so that users can
//! select one.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, Int64Array, MapBuilder, RecordBatch, RecordBatchOptions, StringArray, StringBuilder,
    TimestampMillisecondArray,
};
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::parquet::held;
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use super::super::catalog::IcebergTableRef;
use super::super::format::metadata::Snapshot;
use crate::split_queue::SplitQueue;

/// The suffix of the metadata table's name.
pub(crate) const END: &str = "$snapshots";

/// The payload of the only split after its rows have been emitted.
const EMITTED: &[u8] = b"given";

/// Its columns, as Iceberg has them.
pub(crate) fn columns() -> [Field; 6] {
    let text = || Box::new(DataType::string());
    [
        Field::new("committed_at", TypeKind::TimestampLtz(6).into()),
        Field::new("snapshot_id", TypeKind::BigInt.into()),
        Field::new("parent_id", TypeKind::BigInt.into()),
        Field::new("operation", DataType::string()),
        Field::new("manifest_list", DataType::string()),
        Field::new("summary", TypeKind::Map(text(), text()).into()),
    ]
}

/// The source of the `$snapshots` table, which is also its reader.
#[derive(Clone)]
pub(super) struct Snapshots {
    /// Of the table whose snapshots they are.
    place: IcebergTableRef,
    wanted: Vec<Field>,
    split: Option<Split>,
}

impl Snapshots {
    pub(super) fn new(place: IcebergTableRef, wanted: Vec<Field>) -> Self {
        Self { place, wanted, split: None }
    }

    fn rows(&self) -> OperatorResult<RecordBatch> {
        let table = self.place.load()?;
        let mut all: Vec<&Snapshot> = table.metadata.snapshots.values().collect();
        all.sort_by_key(|snapshot| (snapshot.sequence, snapshot.time_ms));
        let mut summaries = MapBuilder::new(None, StringBuilder::new(), StringBuilder::new());
        for snapshot in &all {
            for (key, value) in snapshot.summary.iter().filter(|(key, _)| *key != "operation") {
                summaries.keys().append_value(key);
                summaries.values().append_value(value);
            }
            summaries.append(true)?;
        }
        let values: [ArrayRef; 6] = [
            Arc::new(TimestampMillisecondArray::from_iter_values(all.iter().map(|s| s.time_ms))),
            Arc::new(Int64Array::from_iter_values(all.iter().map(|s| s.id))),
            Arc::new(all.iter().map(|s| s.parent).collect::<Int64Array>()),
            Arc::new(StringArray::from_iter_values(all.iter().map(|s| s.operation()))),
            Arc::new(StringArray::from_iter_values(all.iter().map(|s| &s.manifest_list))),
            Arc::new(summaries.finish()),
        ];
        let mut wanted = Vec::new();
        for field in &self.wanted {
            let at = columns().iter().position(|known| known.name == field.name);
            let at = at
                .ok_or_else(|| table.wrong(format!("the $snapshots table has no column `{}`", field.name)))?;
            wanted.push(held(&values[at], &field.data_type)?);
        }
        let options = RecordBatchOptions::new().with_row_count(Some(all.len()));
        Ok(RecordBatch::try_new_with_options(to_arrow_schema(&self.wanted), wanted, &options)?)
    }
}

impl Source<RecordBatch> for Snapshots {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let split = Split { id: END.to_owned(), payload: Vec::new(), watermark: MIN_WATERMARK };
        Ok(Box::new(match restored {
            Some(restored) => SplitQueue::restored(restored)?,
            None => SplitQueue([split].into()),
        }))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(self.clone()))
    }

    fn is_bounded(&self) -> bool {
        true
    }
}

impl SourceReader<RecordBatch> for Snapshots {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        if split.id != END {
            return Err(OperatorError::fatal("the checkpoint holds a split of another table"));
        }
        self.split = Some(split);
        Ok(())
    }

    fn poll(&mut self, _: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let Some(split) = self.split.take() else { return Ok(Poll::NeedSplit) };
        let batch = if split.payload == EMITTED { None } else { Some(self.rows()?) };
        let Some(batch) = batch.filter(|batch| batch.num_rows() > 0) else {
            return Ok(Poll::SplitEnd(split.id));
        };
        self.split = Some(Split { payload: EMITTED.to_vec(), ..split });
        Ok(Poll::Batch { split: END.to_owned(), batch })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(self.split.iter().cloned().collect())
    }
}
