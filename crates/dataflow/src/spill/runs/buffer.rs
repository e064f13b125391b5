//! Writes that are not part of a run yet.
//!
//! Invariant: each batch is sorted once, and each buffer flushed once, by the first thread that needs the
//! result. So neither a read nor a checkpoint depends on a background thread being free.

use std::sync::{Arc, Mutex, OnceLock};

use super::batch::WriteBatch;
use super::key::KeyRange;
use super::merge::MergeInput;
use super::resources::{MemoryCharge, Resources};
use super::run::Run;
use super::writer::{Destination, FileWriter};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::sync::lock;
use crate::base::time::Timestamp;

pub(super) type EncodeBatch = Box<dyn FnOnce() -> OperatorResult<WriteBatch> + Send>;

/// A batch that becomes a run in memory when it is first needed.
pub(super) struct LazyBatch {
    encode: Mutex<Option<EncodeBatch>>,
    sorted: OnceLock<OperatorResult<Run>>,
    charge: MemoryCharge,
    /// The number of writes, if it is known before the batch is encoded.
    write_count: u64,
}

impl LazyBatch {
    pub(super) fn new(encode: EncodeBatch, charge: MemoryCharge, write_count: u64) -> Self {
        Self { encode: Mutex::new(Some(encode)), sorted: OnceLock::new(), charge, write_count }
    }

    pub(super) fn entry_count(&self) -> u64 {
        match self.sorted.get() {
            Some(Ok(run)) => run.entry_count,
            _ => self.write_count,
        }
    }

    pub(super) fn sorted(&self, resources: &Arc<Resources>) -> OperatorResult<Run> {
        let sort = || {
            let encode = lock(&self.encode).take();
            let batch = encode.ok_or_else(|| OperatorError::recoverable("encoding the state panicked"))?()?;
            let mut writer = FileWriter::new(resources, Destination::Memory);
            batch.sorted().try_for_each(|entry| writer.push(&entry))?;
            self.charge.set(0);
            Ok(Run::from_iter(writer.finish(&KeyRange::all())?))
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
}

impl SealedBuffer {
    pub(super) fn new(batches: Vec<Arc<LazyBatch>>, bytes: usize) -> Self {
        let entry_count = batches.iter().map(|batch| batch.entry_count()).sum();
        Self { batches: Mutex::new(batches), flushed: OnceLock::new(), bytes, entry_count }
    }

    /// The content as runs, from the oldest. It does not wait for a flush.
    pub(super) fn runs(&self, resources: &Arc<Resources>) -> OperatorResult<Vec<Run>> {
        let batches = lock(&self.batches).clone();
        match self.flushed.get() {
            Some(flushed) => Ok(vec![flushed.clone()?]),
            None => batches.iter().map(|batch| batch.sorted(resources)).collect(),
        }
    }

    pub(super) fn flush(&self, resources: &Arc<Resources>) -> OperatorResult<Run> {
        let flushed = self.flushed.get_or_init(|| write_run(resources, &self.runs(resources)?));
        lock(&self.batches).clear();
        flushed.clone()
    }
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
