//! Writes that are not part of a run yet.
//!
//! Invariant: each batch is encoded once, and each buffer flushed once, by the first thread that needs the
//! result. So neither a read nor a checkpoint depends on a background thread being free. Every thread visits
//! the batches from the oldest, so they are encoded in that order.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::batch::{WriteBatch, for_each_sorted};
use super::key::{KeyRange, WRITE_LABEL};
use super::merge::MergeInput;
use super::resources::{MemoryCharge, Resources};
use super::run::Run;
use super::writer::{Destination, FileWriter};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::time::Timestamp;
use crate::spill::reservation::Reservation;

pub(super) type EncodeBatch = Box<dyn FnOnce() -> OperatorResult<WriteBatch> + Send>;

enum Stage {
    Deferred(EncodeBatch),
    Encoded(OperatorResult<Arc<WriteBatch>>),
    Sorted,
}

/// A batch that is encoded when it is first needed, and becomes a run in memory when it is first read.
pub(super) struct LazyBatch {
    stage: Mutex<Stage>,
    sorted: OnceLock<OperatorResult<Run>>,
    charge: MemoryCharge,
    /// The number of writes, if it is known before the batch is encoded.
    write_count: u64,
}

impl LazyBatch {
    pub(super) fn new(encode: EncodeBatch, charge: MemoryCharge, write_count: u64) -> Self {
        Self { stage: Mutex::new(Stage::Deferred(encode)), sorted: OnceLock::new(), charge, write_count }
    }

    pub(super) fn entry_count(&self) -> u64 {
        match self.sorted.get() {
            Some(Ok(run)) => run.entry_count,
            _ => self.write_count,
        }
    }

    /// The unsorted writes, or `None` if a run has replaced them.
    fn encoded(&self) -> OperatorResult<Option<Arc<WriteBatch>>> {
        let mut stage = self.stage.lock();
        let after_panic = Stage::Encoded(Err(OperatorError::recoverable("encoding the state panicked")));
        *stage = match std::mem::replace(&mut *stage, after_panic) {
            Stage::Deferred(encode) => Stage::Encoded(encode().map(Arc::new)),
            other => other,
        };

        match &*stage {
            Stage::Encoded(batch) => batch.clone().map(Some),
            Stage::Deferred(_) | Stage::Sorted => Ok(None),
        }
    }

    pub(super) fn sorted(&self, resources: &Arc<Resources>) -> OperatorResult<Run> {
        let sort = || {
            let batch = self.encoded()?.expect("a batch is sorted once");
            let _reservation = Reservation::new(batch.bytes(), WRITE_LABEL)?;
            let mut writer = FileWriter::new(resources, Destination::Memory);
            for_each_sorted(&[&batch], |entry| writer.push(&entry))?;
            let run = Run::from_iter(writer.finish(&KeyRange::all())?);

            *self.stage.lock() = Stage::Sorted;
            self.charge.set(0);
            Ok(run)
        };
        self.sorted.get_or_init(sort).clone()
    }
}

/// A write buffer that receives no more batches, and becomes one run.
pub(super) struct SealedBuffer {
    /// The batches from the oldest. They are dropped after `flushed` is set.
    batches: Mutex<Vec<Arc<LazyBatch>>>,
    flushed: OnceLock<OperatorResult<Run>>,
    /// The estimated size of the batches.
    pub(super) bytes: usize,
    pub(super) entry_count: u64,
    /// The number of writes that may supersede a value, if the flush has counted them.
    pub(super) replacement_count: OnceLock<u64>,
}

impl SealedBuffer {
    pub(super) fn new(batches: Vec<Arc<LazyBatch>>, bytes: usize) -> Self {
        let entry_count = batches.iter().map(|batch| batch.entry_count()).sum();
        Self {
            batches: Mutex::new(batches),
            flushed: OnceLock::new(),
            bytes,
            entry_count,
            replacement_count: OnceLock::new(),
        }
    }

    /// The content as runs, from the oldest. It does not wait for a flush.
    pub(super) fn runs(&self, resources: &Arc<Resources>) -> OperatorResult<Vec<Run>> {
        let batches = self.batches.lock().clone();
        match self.flushed.get() {
            Some(flushed) => Ok(vec![flushed.clone()?]),
            None => batches.iter().map(|batch| batch.sorted(resources)).collect(),
        }
    }

    pub(super) fn flush(&self, resources: &Arc<Resources>) -> OperatorResult<Run> {
        let flushed = self.flushed.get_or_init(|| self.write(resources));
        self.batches.lock().clear();
        flushed.clone()
    }

    fn write(&self, resources: &Arc<Resources>) -> OperatorResult<Run> {
        // A read often follows the flush of a small buffer at once, and then shares its sorted batches.
        if self.bytes as u64 > resources.min_file_bytes || resources.is_fully_cached() {
            let batches = self.batches.lock().clone();
            let encoded: OperatorResult<Option<Vec<_>>> =
                batches.iter().map(|batch| batch.encoded()).collect();
            if let Some(encoded) = encoded? {
                let replacement_count: usize = encoded.iter().map(|batch| batch.replacement_count()).sum();
                self.replacement_count.get_or_init(|| replacement_count as u64);
                return write_unsorted(resources, &encoded);
            }
        }
        write_run(resources, &self.runs(resources)?)
    }
}

/// Sorts batches directly into files, which saves copying each to a run in memory first.
fn write_unsorted(resources: &Arc<Resources>, batches: &[Arc<WriteBatch>]) -> OperatorResult<Run> {
    let file_bytes = resources.file_bytes();
    let new_writer = || FileWriter::new(resources, Destination::DiskOrMemory);
    let mut writer = new_writer();
    let mut slices = Vec::new();
    let mut remaining = KeyRange::all();
    for_each_sorted(&Vec::from_iter(batches.iter().map(Arc::as_ref)), |entry| {
        if writer.bytes() >= file_bytes {
            let start = std::mem::replace(&mut remaining.start, entry.key.into());
            let full = std::mem::replace(&mut writer, new_writer());
            slices.extend(full.finish(&KeyRange { start, end: entry.key.into() })?);
        }
        writer.push(&entry)
    })?;

    slices.extend(writer.finish(&remaining)?);
    Ok(Run::from_iter(slices))
}

fn write_run(resources: &Arc<Resources>, batches: &[Run]) -> OperatorResult<Run> {
    if let [run] = batches
        && run.bytes <= 2 * resources.file_bytes()
    {
        for slice in run.slices().iter().filter(|slice| slice.file.needs_disk_copy()) {
            // While the disk is unusable, the file stays in memory, and `check_disk` reports why.
            if let Err(error) = slice.file.copy_to_disk()
                && !resources.has_disk_failed_with(&error)
            {
                return Err(error);
            }
        }
        return Ok(run.clone());
    }

    let input = MergeInput {
        runs: batches,
        has_older_runs: true,
        expired_until: Timestamp::MIN,
        destination: Destination::DiskOrMemory,
    };
    let mut slices = Vec::new();
    let mut remaining = KeyRange::all();
    while !remaining.is_empty() {
        let output = input.step(resources, &remaining)?;
        slices.extend(output.slice);
        remaining.start = output.range.end;
    }
    Ok(Run::from_iter(slices))
}
