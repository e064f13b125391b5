//! Reading a table: one snapshot, what was appended between two, or what is appended from now on.
//!
//! - `choice`: which snapshots, by the options
//! - `plan`: which files; `rows`: the rows of one, by the ids of its columns; `deletes`: those that are gone
//! - `reader`: splits, and where they stand
//! - `snapshots`: the table of a table's snapshots
//!
//! Invariant: which snapshot is read, or behind which one a stream begins, is decided once, and is in the splits.

mod choice;
mod deletes;
mod plan;
mod reader;
mod rows;
pub(super) mod snapshots;

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::source::{Source, SourceReader, SplitEnumerator};
use streamkeeper_formats::declared::{Declared, choice, flag, needless, text};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::schema::Field;

use self::choice::Choice;
use self::plan::Scan;
use self::reader::{Follow, Reader, Work};
use self::snapshots::Snapshots;
use super::catalog::Place;
use crate::api::table::{ScanRequest, ScanTable, TableDescriptor};
use crate::split_queue::SplitQueue;

pub(super) const OPTIONS: &[Declared] = &[
    text("snapshot-id", "the current one", "reads the table as this snapshot has it"),
    text("as-of-timestamp", "none", "as it was then, in milliseconds since 1970"),
    text("branch", "`main`", "the branch that is read, or written to"),
    text("tag", "none", "as this tag has it"),
    text("start-snapshot-id", "none", "reads what was appended behind this snapshot; or `start-tag`"),
    text("end-snapshot-id", "the current one", "up to this one; or `end-tag`"),
    flag("streaming", "false", "goes on with what is appended, without an end"),
    text("monitor-interval", "60 s", "how often a stream looks for new snapshots"),
    choice(
        "starting-strategy",
        choice::STRATEGIES,
        "with which snapshot a stream begins, whose appended rows are read",
    ),
    text("start-snapshot-timestamp", "none", "for the last of these, in milliseconds since 1970"),
    text("split-size", "128 MB", "larger files are read by several subtasks"),
    needless("max-planning-snapshot-count"),
    needless("split-file-open-cost"),
    needless("split-lookback"),
];

/// What a query wants of a table.
struct Wish {
    place: Place,
    choice: Choice,
    /// All that are declared, and which of them are read.
    columns: Vec<Field>,
    projection: Vec<usize>,
    filters: Vec<Filter>,
    /// `None`: the rows end.
    interval: Option<Duration>,
    split_bytes: u64,
    /// Somebody waits for event time, which a reader without files would hold back.
    in_order: bool,
}

struct IcebergSource(Arc<Wish>);

pub(super) fn table_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<ScanTable, ConnectorError> {
    options.refuse("watermark-column", "declare a WATERMARK, in a TEMPORARY table that is LIKE this one")?;
    let place = Place::of(table, options)?;
    if let Some(of) = place.name.strip_suffix(snapshots::END) {
        let wanted = request.projection.iter().map(|at| table.columns[*at].clone()).collect();
        let source = Arc::new(Snapshots::new(place.beside(&place.database, of), wanted));
        return Ok(ScanTable { description: place.description(), source });
    }
    let streams = options.bool("streaming", false)?;
    let interval = options.duration("monitor-interval", Duration::from_secs(60))?;
    let wish = Wish {
        place,
        choice: Choice::of(&table.name, options, streams)?,
        columns: table.columns.clone(),
        projection: request.projection.clone(),
        filters: request.filters.clone(),
        interval: streams.then_some(interval),
        split_bytes: options.memory_size("split-size", 128 << 20)?.max(1),
        in_order: table.in_order,
    };
    Ok(ScanTable { description: wish.place.description(), source: Arc::new(IcebergSource(Arc::new(wish))) })
}

impl Source<RecordBatch> for IcebergSource {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        if let Some(restored) = restored {
            return Ok(Box::new(SplitQueue::restored(restored)?));
        }
        let wish = &self.0;
        let scan = Scan::new(wish)?;
        let table = &scan.table;
        let span = wish.choice.span(&table.metadata).map_err(|why| table.wrong(why))?;
        let works: Vec<Work> = match wish.interval {
            Some(_) => {
                let shares = if wish.in_order { 1 } else { parallelism as u64 };
                (0..shares).map(|share| Work::Follow(Follow::new(span, share, shares))).collect()
            }
            None => {
                let tasks = scan.tasks_of(span)?.into_iter();
                tasks
                    .flat_map(|task| task.parts(wish.split_bytes))
                    .map(|task| Work::File(task, None))
                    .collect()
            }
        };
        let splits =
            works.into_iter().enumerate().map(|(at, work)| work.split(at.to_string(), &table.metadata.uuid));
        Ok(Box::new(SplitQueue(splits.collect::<OperatorResult<_>>()?)))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(Reader::new(self.0.clone())))
    }

    fn is_bounded(&self) -> bool {
        self.0.interval.is_none()
    }
}
