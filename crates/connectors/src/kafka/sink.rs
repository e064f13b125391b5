//! The Kafka sink, which encodes rows as records.
//!
//! With exactly-once delivery, the records between two checkpoints form one transaction, under an id that no
//! other open transaction uses. They become visible when `commit` commits the transaction, possibly in
//! another process.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{Array, AsArray, BooleanArray, MapArray, RecordBatch};
use arrow::compute::{filter_record_batch, not};
use arrow::datatypes::{Int8Type, TimestampMillisecondType};
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_kafka::client::Client;
use streamkeeper_kafka::producer::Producer;
use streamkeeper_kafka::records::Header;
use streamkeeper_kafka::settings::Settings;
use streamkeeper_types::map_entries::reject_null_keys;
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};

use super::columns::{Columns, RecordPart};
use super::commit::{KafkaCommitter, TransactionalIdPool, abort_orphaned_transactions};
use super::contents::{StaleKeys, TopicContents};
use super::encoding::{EncodedRows, PartEncoder};
use super::partitioner::{Partitioner, partition_of_key};
use super::pending::{Location, PendingTransaction};
use super::retractions::retract_all;
use super::unacknowledged::UnacknowledgedRows;
use super::upsert_buffer::{BufferOptions, UpsertBuffer};
use super::withheld::{Contents, WithheldRecord, WithheldRecords};
use super::{ids, to_operator_error};

/// Rows of this size are encoded at a time, so that they are read from the CPU cache after the first pass.
const ENCODED_SLICE_BYTES: usize = 96 << 10;
/// The default `linger.ms` of a transaction in a job with dead letters. A source retains the positions of its
/// latest rows only, so a broker must reject a record soon.
const DEAD_LETTER_LINGER: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(super) struct KafkaSink {
    pub(super) settings: Settings,
    pub(super) topic: String,
    pub(super) columns: Columns,
    pub(super) partitioner: Partitioner,
    /// What is hashed to choose the partition of a record without a key, so that a row's changes stay in order.
    pub(super) partition_key: Option<RecordPart>,
    /// Limits keys to the first partitions, so that added partitions do not move them.
    pub(super) key_partitions: Option<NonZeroUsize>,
    /// The transactional id prefix, if delivery is exactly-once.
    pub(super) transactional_id_prefix: Option<String>,
    /// The row-kind column, if there is one.
    pub(super) row_kind_column: Option<usize>,
    /// The columns with a record's timestamp and its headers, if the table writes them.
    pub(super) timestamp_column: Option<usize>,
    pub(super) headers_column: Option<usize>,
    /// Whether a delete is written as a tombstone.
    pub(super) is_upsert: bool,
    /// Set if only the last buffered change of a key is written.
    pub(super) buffer: Option<BufferOptions>,
    /// Whether the rows before the first barrier after a start without a checkpoint replace those of the topic.
    pub(super) is_resnapshot: bool,
    /// Whether such a replacement may take several transactions.
    pub(super) commits_in_parts: bool,
    pub(super) uid: String,
    pub(super) screen: RowScreen,
    /// Transactional ids that can be used again.
    pub(super) id_pool: Arc<TransactionalIdPool>,
}

impl KafkaSink {
    /// Over how many of the topic's partitions keys are spread.
    fn key_partition_count(&self, partition_count: usize) -> usize {
        self.key_partitions.map_or(partition_count, |limit| limit.get().min(partition_count))
    }

    /// Whether a replaced writer could do more harm than duplicate records: leave a transaction open, or write an old
    /// record of a key after a newer one.
    fn needs_lease(&self) -> bool {
        self.transactional_id_prefix.is_some() || self.columns.key.is_some() || self.row_kind_column.is_some()
    }

    /// What a new writer withholds until its first barrier, if anything.
    fn withheld_contents(&self, context: &OperatorContext) -> Option<Contents> {
        // A withheld record no longer has its row, so a broker's rejection could not make it a dead letter.
        if self.transactional_id_prefix.is_none() || context.bad_rows().has_dead_letters() {
            return None;
        }
        if self.is_resnapshot && context.is_fresh_start() {
            return self.commits_in_parts.then_some(Contents::Replacement);
        }
        context.awaits_resnapshot().then_some(Contents::Changes)
    }
}

impl Sink<RecordBatch> for KafkaSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        if self.transactional_id_prefix.is_none() && !self.is_upsert {
            crate::at_least_once::warn_after_restart(
                context,
                "set 'sink.delivery-guarantee' = 'exactly-once'",
            );
        }

        let mut settings = self.settings.clone();
        let has_dead_letters = context.bad_rows().has_dead_letters();
        if has_dead_letters && self.transactional_id_prefix.is_some() {
            settings.linger.get_or_insert(DEAD_LETTER_LINGER);
        }
        // A change that becomes a dead letter must not have replaced a valid one.
        let buffer = self.buffer.clone().filter(|buffer| buffer.is_requested() || !has_dead_letters);

        let client = Client::new(settings).on_wait(|reason| notice::warn(WarningKind::Retry, reason));
        let mut producer = Producer::of(client, &self.topic).map_err(to_operator_error)?;
        if self.needs_lease() {
            let lease = context.lease.clone();
            producer.require_lease(move || lease.is_held());
            if self.transactional_id_prefix.is_none() && !context.lease.is_permanent() {
                producer.use_id(ids::producer_id(
                    &context.uid,
                    context.subtask,
                    context.attempt,
                    &context.token,
                ));
            }
        }
        let transactional_id_prefix = self.transactional_id_prefix.as_deref().map(|prefix| {
            abort_orphaned_transactions(&self.settings, prefix, &self.id_pool);
            let run = ids::run_prefix(prefix, &context.lineage, &self.uid);
            ids::writer_prefix(&run, context.attempt, context.subtask, &context.token)
        });
        let mut writer = Writer {
            key: self.columns.key.as_ref().map(PartEncoder::new),
            partition_key: self.partition_key.as_ref().map(PartEncoder::new),
            value: PartEncoder::new(&self.columns.value),
            buffer: buffer.map(UpsertBuffer::new),
            sink: Self { screen: self.screen.reporting_to(context.bad_rows()), ..self.clone() },
            producer,
            subtask: context.subtask,
            next_partition: context.subtask,
            transactional_id_prefix,
            id_count: 0,
            uncommitted: Vec::new(),
            clock: Arc::clone(&context.clock),
            poll_at: None,
            stale_keys: None,
            unacknowledged: None,
            withheld: None,
        };
        if context.bad_rows().is_tolerant() {
            writer.producer.skip_rejected_records();
            writer.unacknowledged = Some(UnacknowledgedRows::default());
        }
        match self.withheld_contents(context) {
            Some(contents) => writer.start_withholding(context, contents)?,
            None => writer.begin_first_transaction()?,
        }
        if self.is_resnapshot && context.is_fresh_start() {
            if self.is_upsert {
                writer.read_stale_keys()?;
            } else {
                writer.retract_existing_rows()?;
            }
        }
        Ok(Box::new(writer))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        let prefix = self.transactional_id_prefix.clone()?;
        let id_pool = Arc::clone(&self.id_pool);
        Some(Arc::new(KafkaCommitter::new(
            self.settings.clone(),
            self.topic.clone(),
            prefix,
            self.uid.clone(),
            id_pool,
        )))
    }
}

struct Writer {
    sink: KafkaSink,
    key: Option<PartEncoder>,
    partition_key: Option<PartEncoder>,
    value: PartEncoder,
    buffer: Option<UpsertBuffer>,
    producer: Producer,
    subtask: usize,
    /// The partition of the latest record that may go to any partition.
    next_partition: usize,
    /// This writer's unique transactional id prefix.
    transactional_id_prefix: Option<String>,
    /// The number of transactional ids that this writer has created.
    id_count: u64,
    /// Ids of transactions that wait for their checkpoint, with the times at which they began.
    uncommitted: Vec<(String, Instant)>,
    clock: Arc<dyn Clock>,
    /// When to poll the producer.
    poll_at: Option<Timestamp>,
    /// During a resnapshot, the topic's existing keys that have not been written again yet.
    stale_keys: Option<StaleKeys>,
    /// Set if the job can continue after a bad row.
    unacknowledged: Option<UnacknowledgedRows>,
    /// Set while the first barrier waits for a resnapshot. No transaction is open then.
    withheld: Option<WithheldRecords>,
}

impl Writer {
    fn start_withholding(&mut self, context: &OperatorContext, contents: Contents) -> OperatorResult<()> {
        if let (Contents::Replacement, Some(prefix)) = (contents, &self.sink.transactional_id_prefix) {
            self.producer.begin(ids::replacement_id(prefix, &self.sink.topic));
            self.producer.identify().map_err(to_operator_error)?;
        }
        self.withheld = Some(WithheldRecords::new(context, contents, self.sink.settings.transaction_timeout));
        Ok(())
    }

    /// Sends the withheld records before the barrier, if they exceed their budget.
    fn release_if_full(&mut self) -> OperatorResult<()> {
        let Some(mut withheld) = self.withheld.take_if(|withheld| withheld.is_full()) else { return Ok(()) };
        if withheld.contents == Contents::Changes {
            return self.release(withheld, None);
        }

        notice::warn(
            WarningKind::Chosen(OptIn::CommitInParts),
            format_args!(
                "the replacement of topic '{}' is committed in parts, so consumers see some rows missing until it is \
             complete. A longer 'properties.transaction.timeout.ms' permits a larger transaction",
                self.sink.topic
            ),
        );
        let max_age = self.sink.settings.transaction_timeout / 2;
        let mut began_at = Instant::now();
        withheld.drain(|record| {
            record.push_to(&mut self.producer).map_err(to_operator_error)?;
            if began_at.elapsed() > max_age {
                self.producer.commit().map_err(to_operator_error)?;
                began_at = Instant::now();
            }
            Ok(())
        })?;
        self.producer.commit().map_err(to_operator_error)?;

        self.withheld = Some(withheld);
        self.report_rejected_rows()
    }

    /// Sends the withheld records in a transaction that belongs to the next checkpoint.
    fn release(&mut self, mut withheld: WithheldRecords, deadline: Option<Instant>) -> OperatorResult<()> {
        self.begin_transaction();
        withheld.drain(|record| {
            record.push_to(&mut self.producer).map_err(to_operator_error)?;
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(OperatorError::recoverable(format!(
                    "cannot send the records of topic '{}' that have waited for a resnapshot within half of \
                     'properties.transaction.timeout.ms': raise that timeout",
                    self.sink.topic
                )));
            }
            Ok(())
        })
    }
}

impl Writer {
    fn read_stale_keys(&mut self) -> OperatorResult<()> {
        let mut stale_keys = StaleKeys::default();
        TopicContents::new(self.sink.settings.clone(), self.sink.topic.clone()).for_each_key(
            |partition, key| {
                self.check_partition(partition, key)?;
                stale_keys.add(partition, key);
                if stale_keys.is_full() { self.write_tombstones(&mut stale_keys) } else { Ok(()) }
            },
        )?;
        self.stale_keys = Some(stale_keys);
        Ok(())
    }

    fn retract_existing_rows(&mut self) -> OperatorResult<()> {
        let topic = TopicContents::new(self.sink.settings.clone(), self.sink.topic.clone());
        retract_all(&topic, |partition, key, delete| {
            self.check_partition(partition, key)?;
            let now = self.clock.now_ms();
            if let Some(withheld) = &mut self.withheld {
                withheld.push(&WithheldRecord::new(partition, now, (Some(key), Some(delete)), &[]))?;
                return self.release_if_full();
            }

            self.producer.push(partition, now, (Some(key), Some(delete)), &[]).map_err(to_operator_error)
        })
    }

    /// Fails if an existing record is not in the partition that this writer chooses for its key. A consumer
    /// could otherwise read that record, or its tombstone, after the new row.
    fn check_partition(&self, partition: usize, key: &[u8]) -> OperatorResult<()> {
        let partition_count = self.producer.partitions();
        let chosen = match self.sink.partitioner {
            Partitioner::Fixed => self.subtask % partition_count,
            Partitioner::Default | Partitioner::RoundRobin => {
                partition_of_key(key, self.sink.key_partition_count(partition_count))
            }
        };
        if chosen == partition {
            return Ok(());
        }
        Err(OperatorError::fatal(format!(
            "--resnapshot cannot replace the contents of topic '{}': partition {partition} has a key that now \
             belongs to partition {chosen}, so consumers could apply its changes out of order. Choose a new topic",
            self.sink.topic
        )))
    }

    fn write_tombstones(&mut self, keys: &mut StaleKeys) -> OperatorResult<()> {
        keys.write_tombstones(&mut self.producer, self.clock.now_ms())
    }

    /// Begins a transaction, and fails before the first row if the brokers do not permit that.
    fn begin_first_transaction(&mut self) -> OperatorResult<()> {
        self.begin_transaction();
        if self.transactional_id_prefix.is_none() {
            return Ok(());
        }
        self.producer.identify().map(drop).map_err(|error| {
            to_operator_error(error).map_message(|message| {
                format!(
                    "cannot begin a transaction on topic '{}': {message}. Exactly-once delivery needs brokers with a \
                     transaction log, and the permission to write the transactional ids '{}-*'. To accept \
                     duplicates after a restart instead, set 'sink.delivery-guarantee' = 'at-least-once'",
                    self.sink.topic,
                    self.sink.transactional_id_prefix.as_deref().unwrap_or_default()
                )
            })
        })
    }

    fn begin_transaction(&mut self) {
        if let Some(prefix) = &self.transactional_id_prefix {
            let id = self.sink.id_pool.take(prefix).unwrap_or_else(|| {
                self.id_count += 1;
                format!("{prefix}-{}", self.id_count)
            });
            self.producer.begin(id);
        }
    }

    /// Fails if a transaction is older than `transaction.timeout.ms`, because the broker then aborts it. Failing
    /// restores the previous checkpoint, which replays the rows.
    fn check_transaction_age(&mut self) -> OperatorResult<()> {
        self.uncommitted.retain(|(id, _)| !self.sink.id_pool.was_committed(id));
        let current = self.producer.transaction().map(|transaction| transaction.began_at);
        let Some(oldest) = self.uncommitted.iter().map(|(_, began_at)| *began_at).chain(current).min() else {
            return Ok(());
        };
        let age = oldest.elapsed().as_millis();
        let limit = self.sink.settings.transaction_timeout.as_millis();
        if age < limit {
            return Ok(());
        }
        Err(OperatorError::recoverable(format!(
            "a transaction on topic '{}' has been open for {age} ms, longer than \
             'properties.transaction.timeout.ms' ({limit}), so Kafka aborts it: its rows are written \
             again from the last checkpoint. Raise the timeout if checkpoints are this infrequent or \
             slow",
            self.sink.topic
        )))
    }

    fn flush(&mut self) -> OperatorResult<()> {
        self.poll_at = None;
        self.producer.flush().map_err(to_operator_error)?;
        self.report_rejected_rows()
    }

    fn report_rejected_rows(&mut self) -> OperatorResult<()> {
        let Some(unacknowledged) = &mut self.unacknowledged else { return Ok(()) };
        unacknowledged.settle(&mut self.producer, &self.sink.screen)
    }

    /// Sends the records that are due.
    fn poll(&mut self, now: Timestamp) -> OperatorResult<()> {
        if self.buffer_deadline().is_some_and(|deadline| deadline <= now) {
            self.flush_buffer()?;
        }

        let delay = self.producer.poll().map_err(to_operator_error)?;
        let delay_ms = delay.and_then(|delay| i64::try_from(delay.as_micros().div_ceil(1000)).ok());
        self.poll_at = delay_ms.map(|delay_ms| self.clock.now_ms().saturating_add(delay_ms));
        self.report_rejected_rows()
    }

    /// When to flush the upsert buffer. That is at once while a bad row waits for its correction, and during a
    /// resnapshot, in which no checkpoint would free the buffers of a job's many sinks.
    fn buffer_deadline(&self) -> Option<Timestamp> {
        let buffer = self.buffer.as_ref().filter(|buffer| !buffer.is_empty())?;
        let is_urgent = self.sink.screen.bad_rows().has_pending() || self.withheld.is_some();
        if is_urgent { Some(0) } else { buffer.flush_at() }
    }

    fn flush_buffer(&mut self) -> OperatorResult<()> {
        let Some(buffer) = &mut self.buffer else { return Ok(()) };
        buffer.flush()?.iter().try_for_each(|batch| self.write_rows(batch))
    }
}

/// Aborts the open transaction, which is in no checkpoint and would block `read_committed` consumers.
impl Drop for Writer {
    fn drop(&mut self) {
        if let Err(error) = self.producer.abort() {
            notice::warn(
                WarningKind::Speed,
                format_args!(
                    "cannot abort the transaction on topic '{}' ({error}): read_committed consumers \
                 block until it times out or the job resumes",
                    self.sink.topic
                ),
            );
        }
    }
}

/// Replaces `headers` with those of a row.
fn read_headers<'a>(column: Option<&'a MapArray>, row: usize, headers: &mut Vec<Header<'a>>) {
    headers.clear();
    let Some(column) = column.filter(|column| column.is_valid(row)) else { return };
    let names = column.keys().as_string::<i32>();
    let values = column.values().as_binary::<i32>();
    let entries = column.value_offsets()[row] as usize..column.value_offsets()[row + 1] as usize;
    headers.extend(entries.map(|at| (names.value(at), values.is_valid(at).then(|| values.value(at)))));
}

/// Whether an upsert sink deletes the key. An `UPDATE_BEFORE` arrives only if the new row may be missing, as
/// after a filter.
fn is_delete(kind: i8) -> bool {
    matches!(kind, UPDATE_BEFORE | DELETE)
}

impl Writer {
    /// Passes the valid rows to the producer, and reports the others.
    fn write_rows(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let row_count = batch.num_rows();
        let slice_rows = (ENCODED_SLICE_BYTES * row_count / batch.num_bytes().max(1)).max(1);
        let screen = self.sink.screen.clone();
        for start in (0..row_count).step_by(slice_rows) {
            let slice =
                (slice_rows < row_count).then(|| batch.slice(start, slice_rows.min(row_count - start)));
            screen.write(slice.as_ref().unwrap_or(batch), &mut |rows| self.produce(rows))?;
        }
        self.release_if_full()
    }

    /// Passes the rows to the producer, or none if any cannot be encoded.
    fn produce(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let kinds = self.sink.row_kind_column.map(|at| batch.column(at).as_primitive::<Int8Type>());
        let tombstones = kinds
            .filter(|kinds| self.sink.is_upsert && kinds.values().iter().any(|kind| is_delete(*kind)))
            .map(|kinds| BooleanArray::from_unary(kinds, is_delete));
        // A tombstone's value is not encoded, because its row may have only the key.
        let without_tombstones = match &tombstones {
            Some(tombstones) => Some(filter_record_batch(batch, &not(tombstones)?)?),
            None => None,
        };
        let row_kind_column = if self.sink.is_upsert { None } else { self.sink.row_kind_column };
        let mut values = self.value.values(without_tombstones.as_ref().unwrap_or(batch), row_kind_column)?;

        let has_keys = self.key.is_some();
        let hashed_keys = match self.key.as_mut().or(self.partition_key.as_mut()) {
            Some(encoder) => encoder.encode(batch, None)?,
            None => EncodedRows::Null,
        };

        let times =
            self.sink.timestamp_column.map(|at| batch.column(at).as_primitive::<TimestampMillisecondType>());
        let headers = self.sink.headers_column.map(|at| batch.column(at).as_map());
        if let Some(headers) = headers {
            reject_null_keys(headers, "the headers of a Kafka record")
                .map_err(|error| OperatorError::fatal(error).of_bad_row())?;
        }

        if let Some(unacknowledged) = &mut self.unacknowledged {
            unacknowledged.push_batch(batch);
        }

        let now = self.clock.now_ms();
        let partition_count = self.producer.partitions();
        let key_partitions = self.sink.key_partition_count(partition_count);
        let fixed_partition = self.subtask % partition_count;
        if self.sink.partitioner == Partitioner::Default {
            self.next_partition = self.producer.sticky_partition(self.next_partition);
        }

        let has_dead_letters = self.sink.screen.bad_rows().has_dead_letters();
        let writes_in_place =
            headers.is_none() && !has_dead_letters && self.stale_keys.is_none() && self.withheld.is_none();
        let mut record_headers = Vec::new();
        let mut next_value_row = 0;
        for row in 0..batch.num_rows() {
            let is_tombstone = tombstones.as_ref().is_some_and(|tombstones| tombstones.value(row));
            let value_row = next_value_row;
            next_value_row += usize::from(!is_tombstone);

            let hashed_key = hashed_keys.get(row);
            let key = if has_keys { hashed_key } else { None };
            let mut partition = match (self.sink.partitioner, hashed_key) {
                (Partitioner::Fixed, _) => fixed_partition,
                (Partitioner::Default, Some(key)) => partition_of_key(key, key_partitions),
                (Partitioner::Default, None) => self.next_partition,
                (Partitioner::RoundRobin, _) => {
                    self.next_partition =
                        self.producer.available((self.next_partition + 1) % partition_count);
                    self.next_partition
                }
            };
            let mut time = times.filter(|times| times.is_valid(row)).map_or(now, |times| times.value(row));

            if writes_in_place
                && !is_tombstone
                && self.producer.try_push_with(partition, time, key, |out| values.append_to(value_row, out))
            {
                if let Some(unacknowledged) = &mut self.unacknowledged {
                    unacknowledged.push_record(self.producer.last_record(partition), row);
                }
                continue;
            }

            let value = if is_tombstone { None } else { values.get(value_row)? };
            read_headers(headers, row, &mut record_headers);
            let mut checked = self.producer.check_record_size((key, value), &record_headers);
            if (has_dead_letters || is_tombstone) && checked.is_ok() {
                checked = self.producer.check_key_and_age(key, now.saturating_sub(time));
                // The key may have an earlier, valid row, which the tombstone must delete.
                if is_tombstone && key.is_some() && checked.is_err() {
                    time = now;
                    checked = Ok(());
                }
            }
            if let Err(error) = checked {
                // The topic has no record with a key that it rejects even in a tombstone.
                if !is_tombstone {
                    self.sink.screen.reject(&batch.slice(row, 1), to_operator_error(error))?;
                    self.sink.screen.clear(&batch.slice(row + 1, batch.num_rows() - row - 1))?;
                }
                continue;
            }

            if let (Some(stale_keys), Some(key)) = (&mut self.stale_keys, key) {
                stale_keys.remove(partition, key);
            }

            if let Some(withheld) = &mut self.withheld {
                withheld.push(&WithheldRecord::new(partition, time, (key, value), &record_headers))?;
                continue;
            }

            if self.sink.partitioner == Partitioner::Default && hashed_key.is_none() {
                let pushed = self.producer.push_rotating(partition, time, (key, value), &record_headers);
                partition = pushed.map_err(to_operator_error)?;
                self.next_partition = partition;
            } else {
                self.producer
                    .push(partition, time, (key, value), &record_headers)
                    .map_err(to_operator_error)?;
            }
            if let Some(unacknowledged) = &mut self.unacknowledged {
                unacknowledged.push_record(self.producer.last_record(partition), row);
            }
        }
        Ok(())
    }
}

impl SinkWriter<RecordBatch> for Writer {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let now = self.clock.now_ms();
        match &mut self.buffer {
            Some(buffer) => buffer.push(batch, now)?.iter().try_for_each(|batch| self.write_rows(batch))?,
            None => self.write_rows(&batch)?,
        }
        self.poll(now)
    }

    fn before_finish(&mut self) -> OperatorResult<()> {
        self.flush_buffer()?;
        self.flush()
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.flush_buffer()?;
        if let Some(withheld) = self.withheld.take() {
            let deadline = withheld.barrier_deadline();
            self.release(withheld, Some(deadline))?;
        }
        if let Some(mut stale_keys) = self.stale_keys.take() {
            self.write_tombstones(&mut stale_keys)?;
        }

        self.flush()?;
        if self.transactional_id_prefix.is_some() {
            self.check_transaction_age()?;
        }
        if let Some(prefix) = &self.transactional_id_prefix {
            self.sink.id_pool.snapshot(prefix, checkpoint);
        }

        // Leave an empty transaction open for the next checkpoint.
        let Some(transaction) = self.producer.transaction() else { return Ok(Vec::new()) };
        self.uncommitted.push((transaction.id.clone(), transaction.began_at));
        let pending = PendingTransaction {
            checkpoint,
            id: transaction.id,
            producer: (transaction.producer.id, transaction.producer.epoch),
            rows: transaction.written.record_count,
            location: Some(Location {
                topic: self.sink.topic.clone(),
                start_offsets: transaction.written.start_offsets,
            }),
        };
        self.begin_transaction();

        // Register the next transaction now. With two transactions of this writer on the brokers,
        // `abort_orphaned_transactions` knows that the previous one may be in a checkpoint.
        self.producer.identify().map_err(to_operator_error)?;
        Ok(vec![pending.encode()?])
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.poll_at.into_iter().chain(self.buffer_deadline()).min()
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        self.poll(now_ms)
    }
}
