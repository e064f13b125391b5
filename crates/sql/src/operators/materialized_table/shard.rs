//! One subtask's shard of a materialized table, shared between the task and its readers.
//!
//! Readers run on their own threads. They hold the lock only to look up keys or to take a snapshot, never
//! while waiting, so a slow reader cannot block the stream.
//!
//! Invariant: if any thread leaves the rows partially updated, they are neither read nor checkpointed, and
//! the task fails.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use arrow::array::{Array, ArrayRef, BooleanArray, Int64Array, RecordBatch};
use arrow::compute::{filter_record_batch, interleave};
use streamkeeper_dataflow::channel::Signal;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::queryable::{self, Head, Piece, Question, Request, Trouble, Version, Wanted};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::history::History;
use super::rows::{Epoch, Rows, Snapshot, marks};
use super::{BATCH_ROWS, Shape};
use crate::operators::keyed::Keyed;

/// Maximum number of concurrent snapshots. Each pins rows in memory that the table may have replaced since.
const MOST_SNAPSHOTS: usize = 256;

/// How often a subscriber gets a heartbeat while the table is unchanged.
const QUIET: Duration = Duration::from_secs(1);

/// The state that the shard's lock protects.
pub(super) struct Kept {
    pub(super) rows: Keyed<Rows>,
    pub(super) history: History,
}

/// One subtask's part of a materialized table.
pub(super) struct Shard {
    /// All columns, as readers name them.
    columns: Wanted,
    key: Vec<usize>,
    attempt: u32,
    parallelism: usize,
    max_parallelism: u16,
    /// Held by whoever waits for `kept`: so a task that has batch after batch lets readers in between, and they the task.
    turn: Mutex<()>,
    kept: Mutex<OperatorResult<Kept>>,
    task: Arc<Signal>,
    /// How many checkpoints have been shown.
    shown: (Mutex<u64>, Condvar),
    snapshots: AtomicUsize,
}

fn restarts(error: OperatorError) -> Trouble {
    Trouble::Passing(error.to_string())
}

impl Shard {
    pub(super) fn new(shape: &Shape, kept: Kept, context: &OperatorContext) -> Self {
        Self {
            columns: shape.wanted(&(0..shape.columns.len()).collect::<Vec<_>>()),
            key: shape.kept_by(),
            attempt: context.attempt,
            parallelism: context.parallelism,
            max_parallelism: context.max_parallelism,
            turn: Mutex::default(),
            kept: Mutex::new(Ok(kept)),
            task: context.waker.clone(),
            shown: Default::default(),
            snapshots: AtomicUsize::new(0),
        }
    }

    /// Works with the rows. If that fails, they are gone.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Kept) -> OperatorResult<T>) -> OperatorResult<T> {
        let turn = self.turn.lock();
        let mut kept =
            self.kept.lock().map_err(|_| OperatorError::recoverable("a reader of the table has panicked"))?;
        drop(turn);
        let done = work(kept.as_mut().map_err(|error| error.clone())?);
        if let Err(error) = &done {
            *kept = Err(error.clone());
            self.task.notify();
        }
        done
    }

    /// The subtask ends: its memory is free at once, whoever still has the shard.
    pub(super) fn close(&self) {
        let closed = Err(OperatorError::recoverable("its job is restarting or has terminated"));
        let rows = std::mem::replace(&mut *self.kept.lock().unwrap_or_else(PoisonError::into_inner), closed);
        self.tell_followers();
        drop(rows);
    }

    /// Something else is shown.
    pub(super) fn tell_followers(&self) {
        *self.shown.0.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        self.shown.1.notify_all();
    }

    /// Where the columns of an answer are, and behind them count and epoch.
    fn positions(&self, wanted: &Wanted) -> Result<Vec<usize>, Trouble> {
        let Wanted { columns, key } = &self.columns;
        let other = |what: String| {
            Trouble::Unfit(format!("it has been altered, and {what}: run the statement again"))
        };
        if !wanted.key.is_empty() && wanted.key != *key {
            return Err(other(format!("its key is no longer ({})", wanted.key.join(", "))));
        }
        let position = |name: &String| {
            columns.iter().position(|own| own == name).ok_or_else(|| other(format!("has no column {name}")))
        };
        wanted.columns.iter().map(position).chain([Ok(columns.len()), Ok(columns.len() + 1)]).collect()
    }

    /// The rows that some keys have in what is shown, at `columns`.
    fn look_up(&self, kept: &mut Kept, keys: &RecordBatch, columns: &[usize]) -> OperatorResult<RecordBatch> {
        let (count, shown) = (keys.num_rows(), kept.history.shown().map_or(0, |shown| shown.epoch));
        let now = kept.rows.find(keys.columns(), count)?;
        let epochs = marks(&now).1;
        let is_shown = |row: usize| epochs.is_valid(row) && epochs.value(row) <= shown;
        let mut sources = vec![&now];
        let mut places: Vec<(usize, usize)> = (0..count).map(|row| (0, row)).collect();
        if !(0..count).all(is_shown) {
            for (row, before) in kept.history.find(&self.key, keys.columns(), count)?.into_iter().enumerate()
            {
                let Some((rows, at)) = before else { continue };
                if !sources.last().is_some_and(|last| std::ptr::eq(*last, rows)) {
                    sources.push(rows);
                }
                places[row] = (sources.len() - 1, at);
            }
        }
        let count_of = |(source, row): &(usize, usize)| match *source > 0 || is_shown(*row) {
            true => marks(sources[*source]).0.value(*row).max(0),
            false => 0,
        };
        let column = |at: &usize| -> OperatorResult<ArrayRef> {
            Ok(match self.key.iter().position(|key| key == at) {
                // Also of a key without a row.
                Some(key) => keys.column(key).clone(),
                None if sources.len() == 1 => now.column(*at).clone(),
                None => interleave(
                    &sources.iter().map(|rows| rows.column(*at).as_ref()).collect::<Vec<_>>(),
                    &places,
                )?,
            })
        };
        let (counted, wanted) = (&columns[..columns.len() - 1], &columns[..columns.len() - 2]);
        let mut arrays = wanted.iter().map(column).collect::<OperatorResult<Vec<_>>>()?;
        arrays.push(Arc::new(Int64Array::from_iter_values(places.iter().map(count_of))));
        Ok(RecordBatch::try_new(Arc::new(now.schema().project(counted)?), arrays)?)
    }
}

/// The readers' handle to a shard.
pub(super) struct Readable(pub(super) Arc<Shard>);

impl queryable::Shard for Readable {
    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn queryable::Answer>, Trouble> {
        let (shard, columns) = (&self.0, self.0.positions(request.wanted)?);
        if matches!(request.question, Question::All | Question::Follow)
            && shard.snapshots.load(Ordering::Relaxed) >= MOST_SNAPSHOTS
        {
            return Err(Trouble::Passing(format!(
                "the limit of {MOST_SNAPSHOTS} concurrent full scans by queries and jobs has been reached"
            )));
        }
        let answer = shard.with(|kept| {
            if request
                .seen
                .is_some_and(|seen| seen.attempt == shard.attempt && kept.history.complete(seen.checkpoint))
            {
                shard.tell_followers();
            }
            let Some(shown) = kept.history.shown() else { return Ok(None) };
            let head = Head {
                version: Version { attempt: shard.attempt, checkpoint: shown.checkpoint },
                parallelism: shard.parallelism,
                max_parallelism: shard.max_parallelism,
                rows: shown.rows,
                bytes: kept.rows.bytes(),
                age_ms: shown.at.elapsed().as_millis() as u64,
                is_final: shown.is_final,
            };
            let rest = match &request.question {
                Question::Status => Rest::Rows(None),
                Question::Keys(keys) => Rest::Rows(Some(shard.look_up(kept, keys, &columns)?)),
                Question::All | Question::Follow => {
                    shard.snapshots.fetch_add(1, Ordering::Relaxed);
                    let follower =
                        matches!(request.question, Question::Follow).then(|| kept.history.follow());
                    let rows = Some((kept.rows.snapshot_rows(), kept.history.replaced().cloned().collect()));
                    Rest::Scan(Scan { shard: shard.clone(), columns, epoch: shown.epoch, rows, follower })
                }
            };
            Ok(Some(Answer { head, rest }))
        });
        let first = || Trouble::Passing("its job has not completed a checkpoint yet".into());
        Ok(Box::new(answer.map_err(restarts)?.ok_or_else(first)?))
    }
}

struct Answer {
    head: Head,
    rest: Rest,
}

enum Rest {
    Rows(Option<RecordBatch>),
    Scan(Scan),
}

impl queryable::Answer for Answer {
    fn head(&mut self) -> Result<Head, Trouble> {
        Ok(self.head)
    }

    fn read(self: Box<Self>, each: &mut dyn FnMut(Piece) -> bool) -> Result<(), Trouble> {
        match self.rest {
            Rest::Rows(rows) => {
                rows.map(|rows| each(Piece::Rows(rows)));
                Ok(())
            }
            Rest::Scan(mut scan) => {
                let mut has_enough = false;
                let read = scan.read(&mut |piece| {
                    has_enough = !each(piece);
                    if has_enough {
                        Err(OperatorError::fatal("the reader needs no more rows"))
                    } else {
                        Ok(())
                    }
                });
                if has_enough { Ok(()) } else { read.map_err(restarts) }
            }
        }
    }
}

/// A scan of all rows of one epoch.
struct Scan {
    shard: Arc<Shard>,
    columns: Vec<usize>,
    epoch: Epoch,
    /// Those that were kept, and those that had been replaced.
    rows: Option<(Snapshot, Vec<RecordBatch>)>,
    follower: Option<u64>,
}

impl Scan {
    fn read(&mut self, each: &mut dyn FnMut(Piece) -> OperatorResult<()>) -> OperatorResult<()> {
        let (epoch, counted): (_, Vec<usize>) = (self.epoch, (0..self.columns.len() - 1).collect());
        let mut give = |all: RecordBatch| {
            for start in (0..all.num_rows()).step_by(BATCH_ROWS) {
                let rows = all.slice(start, BATCH_ROWS.min(all.num_rows() - start));
                let (counts, epochs) = marks(&rows);
                let shown = BooleanArray::from_iter(
                    counts
                        .values()
                        .iter()
                        .zip(epochs.values())
                        .map(|(count, written)| Some(*count > 0 && *written <= epoch)),
                );
                if shown.true_count() > 0 {
                    each(Piece::Rows(filter_record_batch(&rows.project(&counted)?, &shown)?))?;
                }
            }
            Ok(())
        };
        if let Some((kept, replaced)) = self.rows.take() {
            kept.read(&self.columns, &mut give)?;
            replaced.into_iter().try_for_each(|rows| give(rows.project(&self.columns)?))?;
        }
        let Some(follower) = self.follower else { return Ok(()) };
        let (shard, (shown, changed)) = (&self.shard, &self.shard.shown);
        loop {
            each(Piece::Whole)?;
            let before = *shown.lock().unwrap_or_else(PoisonError::into_inner);
            let behind =
                || OperatorError::recoverable("the reader has fallen behind the retained change history");
            for keys in shard.with(|kept| Ok(kept.history.news(follower)))?.ok_or_else(behind)? {
                each(Piece::Rows(shard.with(|kept| shard.look_up(kept, &keys, &self.columns))?))?;
            }
            let now = shown.lock().unwrap_or_else(PoisonError::into_inner);
            drop(changed.wait_timeout_while(now, QUIET, |now| *now == before));
        }
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        self.shard.snapshots.fetch_sub(1, Ordering::Relaxed);
        if let Some(follower) = self.follower {
            // Rows that are gone have no followers.
            let _ = self.shard.with(|kept| {
                kept.history.unfollow(follower);
                Ok(())
            });
        }
    }
}
