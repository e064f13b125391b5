//! The Kafka sink, which encodes rows as records.
//!
//! With exactly-once delivery, the records between two checkpoints form one transaction, under an id that no
//! other open transaction uses. They become visible when `commit` commits the transaction, possibly in
//! another process.

use std::sync::Arc;
use std::time::Instant;

use arrow::array::{Array, AsArray, BooleanArray, Int8Array, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::{Int8Type, TimestampMillisecondType};
use streamkeeper_connector_api::bad_rows::{RowScreen, encode_rows};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_formats::codec::Encoder;
use streamkeeper_formats::format::Format;
use streamkeeper_kafka::client::Client;
use streamkeeper_kafka::producer::Producer;
use streamkeeper_kafka::settings::Settings;
use streamkeeper_types::map_entries::reject_null_keys;

use super::columns::{Columns, RecordPart};
use super::commit::{KafkaCommitter, TransactionalIdPool, abort_orphaned_transactions};
use super::contents::{StaleKeys, TopicContents};
use super::pending::{Location, PendingTransaction};
use super::retractions::retract_all;
use super::unacknowledged::UnacknowledgedRows;
use super::withheld::{Contents, WithheldRecord, WithheldRecords};
use super::{ids, to_operator_error};

/// Buffered records are sent immediately when they reach this size.
const SEND_THRESHOLD_BYTES: usize = 512 << 10;
/// Rows of this size are encoded at a time, so that they are still in the CPU cache when they are copied.
const ENCODED_SLICE_BYTES: usize = 96 << 10;
/// How often to try to send records that wait for a busy broker.
const SEND_RETRY_INTERVAL_MS: i64 = 5;
/// How often to poll for the brokers' acknowledgements.
const ACK_POLL_INTERVAL_MS: i64 = 1_000;

/// Which partition a record goes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Partitioner {
    /// Hashes the key, as other Kafka producers do. Records without a key rotate through the partitions, one
    /// record batch each.
    Default,
    /// Each subtask writes to one partition.
    Fixed,
    RoundRobin,
}

#[derive(Clone)]
pub(super) struct KafkaSink {
    pub(super) settings: Settings,
    pub(super) topic: String,
    pub(super) columns: Columns,
    pub(super) partitioner: Partitioner,
    /// What is hashed to choose the partition of a record without a key, so that a row's changes stay in order.
    pub(super) partition_key: Option<RecordPart>,
    /// The transactional id prefix, if delivery is exactly-once.
    pub(super) transactional_id_prefix: Option<String>,
    /// The row-kind column, if there is one.
    pub(super) row_kind_column: Option<usize>,
    /// The columns with a record's timestamp and its headers, if the table writes them.
    pub(super) timestamp_column: Option<usize>,
    pub(super) headers_column: Option<usize>,
    /// Whether a delete is written as a tombstone.
    pub(super) is_upsert: bool,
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

        let client =
            Client::new(self.settings.clone()).on_wait(|reason| notice::warn(WarningKind::Retry, reason));
        let producer = Producer::of(client, &self.topic).map_err(to_operator_error)?;
        let transactional_id_prefix = self.transactional_id_prefix.as_deref().map(|prefix| {
            abort_orphaned_transactions(&self.settings, prefix, &self.id_pool);
            let run = ids::run_prefix(prefix, &context.lineage, &self.uid);
            ids::writer_prefix(&run, context.attempt, context.subtask, context.clock.now_ms())
        });
        let encoded_rows = |part: &RecordPart| EncodedRows::new(part);
        let mut writer = Writer {
            key: self.columns.key.as_ref().map(encoded_rows),
            partition_key: self.partition_key.as_ref().map(encoded_rows),
            value: encoded_rows(&self.columns.value),
            sink: Self { screen: self.screen.reporting_to(context.bad_rows()), ..self.clone() },
            producer,
            subtask: context.subtask,
            next_partition: context.subtask,
            transactional_id_prefix,
            id_count: 0,
            uncommitted: Vec::new(),
            first_row_at: None,
            clock: Arc::clone(&context.clock),
            send_deadline: None,
            ack_check_deadline: None,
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

/// The rows of a batch, serialized back to back in one format.
struct EncodedRows {
    columns: Vec<usize>,
    /// The encoder, or `None` for the `raw` format, whose single column is written as it is.
    encoder: Option<Box<dyn Encoder>>,
    bytes: Vec<u8>,
    row_ends: Vec<usize>,
}

impl EncodedRows {
    fn new(part: &RecordPart) -> Self {
        let encoder = match &part.format {
            Format::Raw(_) => None,
            format => Some(format.encoder(&part.fields)),
        };
        Self { columns: part.columns.clone(), encoder, bytes: Vec::new(), row_ends: Vec::new() }
    }

    fn encode(&mut self, batch: &RecordBatch, row_kind_column: Option<usize>) -> OperatorResult<()> {
        self.bytes.clear();
        self.row_ends.clear();
        let Some(encoder) = &mut self.encoder else { return Ok(()) };
        let mut columns = self.columns.clone();
        columns.extend(row_kind_column);
        encode_rows(&mut **encoder, &batch.project(&columns)?, &mut self.bytes, &mut self.row_ends)
    }

    /// A row's encoded bytes, or `None` for a NULL in the `raw` format.
    fn row<'a>(&'a self, batch: &'a RecordBatch, row: usize) -> Option<&'a [u8]> {
        if self.encoder.is_some() {
            let start = row.checked_sub(1).map_or(0, |before| self.row_ends[before] + 1);
            return Some(&self.bytes[start..self.row_ends[row]]);
        }
        let column = batch.column(self.columns[0]);
        match column.as_string_opt::<i32>() {
            _ if column.is_null(row) => None,
            Some(texts) => Some(texts.value(row).as_bytes()),
            None => column.as_binary_opt::<i32>().map(|bytes| bytes.value(row)),
        }
    }
}

struct Writer {
    sink: KafkaSink,
    key: Option<EncodedRows>,
    partition_key: Option<EncodedRows>,
    value: EncodedRows,
    producer: Producer,
    subtask: usize,
    /// The current partition of the round-robin rotation.
    next_partition: usize,
    /// This writer's unique transactional id prefix.
    transactional_id_prefix: Option<String>,
    /// The number of transactional ids that this writer has created.
    id_count: u64,
    /// Ids of transactions that wait for their checkpoint, with the times of their first rows.
    uncommitted: Vec<(String, Timestamp)>,
    /// When the transaction got its first row.
    first_row_at: Option<Timestamp>,
    clock: Arc<dyn Clock>,
    /// When the buffered records must be sent.
    send_deadline: Option<Timestamp>,
    /// When to check for the brokers' acknowledgements.
    ack_check_deadline: Option<Timestamp>,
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
            WarningKind::Chosen("sink.resnapshot.commit-in-parts"),
            format_args!(
                "the replacement of topic '{}' is committed in parts, so consumers see some rows missing until it is \
             complete. A longer 'properties.transaction.timeout.ms' permits a larger transaction",
                self.sink.topic
            ),
        );
        let max_age = self.sink.settings.transaction_timeout / 2;
        let mut began_at = Instant::now();
        withheld.drain(|record| {
            if self.send_withheld(&record)? && began_at.elapsed() > max_age {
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
        let now = self.clock.now_ms();
        withheld.drain(|record| {
            self.first_row_at.get_or_insert(now);
            if self.send_withheld(&record)? && deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(OperatorError::recoverable(format!(
                    "cannot send the records of topic '{}' that have waited for a resnapshot within half of \
                     'properties.transaction.timeout.ms': raise that timeout",
                    self.sink.topic
                )));
            }
            Ok(())
        })
    }

    /// Passes a record to the producer. Returns whether that has sent its buffer.
    fn send_withheld(&mut self, record: &WithheldRecord<'_>) -> OperatorResult<bool> {
        record.push_to(&mut self.producer).map_err(to_operator_error)?;

        let is_due = self.producer.num_bytes() >= SEND_THRESHOLD_BYTES;
        if is_due {
            self.send(self.clock.now_ms())?;
        }
        Ok(is_due)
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

            self.first_row_at.get_or_insert(now);
            self.producer.push(partition, now, (Some(key), Some(delete)), &[]).map_err(to_operator_error)?;
            if self.producer.num_bytes() >= SEND_THRESHOLD_BYTES { self.send(now) } else { Ok(()) }
        })
    }

    /// Fails if an existing record is not in the partition that this writer chooses for its key. A consumer
    /// could otherwise read that record, or its tombstone, after the new row.
    fn check_partition(&self, partition: usize, key: &[u8]) -> OperatorResult<()> {
        let partition_count = self.producer.partitions();
        let chosen = match self.sink.partitioner {
            Partitioner::Fixed => self.subtask % partition_count,
            Partitioner::Default | Partitioner::RoundRobin => partition_of_key(key, partition_count),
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
        let now = self.clock.now_ms();
        if keys.write_tombstones(&mut self.producer, now)? > 0 {
            self.first_row_at.get_or_insert(now);
        }
        Ok(())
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
        self.first_row_at = None;
    }

    /// Fails if a transaction is older than `transaction.timeout.ms`, because the broker then aborts it. Failing
    /// restores the previous checkpoint, which replays the rows.
    fn check_transaction_age(&mut self) -> OperatorResult<()> {
        self.uncommitted.retain(|(id, _)| !self.sink.id_pool.was_committed(id));
        let Some(oldest) =
            self.uncommitted.iter().map(|(_, first_row_at)| *first_row_at).chain(self.first_row_at).min()
        else {
            return Ok(());
        };
        let age = self.clock.now_ms() - oldest;
        let limit = self.sink.settings.transaction_timeout.as_millis();
        if i128::from(age) < limit as i128 {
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

    fn send(&mut self, now: Timestamp) -> OperatorResult<()> {
        self.send_deadline = None;
        self.ack_check_deadline.get_or_insert(now + ACK_POLL_INTERVAL_MS);
        self.producer.send().map_err(to_operator_error)
    }

    fn flush(&mut self) -> OperatorResult<()> {
        self.send_deadline = None;
        self.ack_check_deadline = None;
        self.producer.flush().map_err(to_operator_error)?;
        self.report_rejected_rows()
    }

    fn report_rejected_rows(&mut self) -> OperatorResult<()> {
        let Some(unacknowledged) = &mut self.unacknowledged else { return Ok(()) };
        unacknowledged.settle(&mut self.producer, &self.sink.screen)
    }

    /// Sends the records whose linger time has passed. Records for a busy broker stay buffered, so the task
    /// does not block.
    fn send_lingering(&mut self, now: Timestamp) -> OperatorResult<()> {
        self.ack_check_deadline.get_or_insert(now + ACK_POLL_INTERVAL_MS);
        let has_sent_all = self.producer.try_send().map_err(to_operator_error)?;
        self.send_deadline = (!has_sent_all).then_some(now + SEND_RETRY_INTERVAL_MS);
        Ok(())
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

fn partition_of_key(key: &[u8], partitions: usize) -> usize {
    (murmur2(key) & 0x7fff_ffff) as usize % partitions
}

/// Kafka's key hash (MurmurHash2), so that all producers assign a key to the same partition.
fn murmur2(bytes: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let mut hash = 0x9747_b28c_u32 ^ bytes.len() as u32;
    let (words, rest) = bytes.as_chunks::<4>();
    for word in words {
        let mut k = u32::from_le_bytes(*word).wrapping_mul(M);
        k ^= k >> 24;
        hash = hash.wrapping_mul(M) ^ k.wrapping_mul(M);
    }
    if !rest.is_empty() {
        hash ^= rest.iter().rev().fold(0, |word, byte| word << 8 | u32::from(*byte));
        hash = hash.wrapping_mul(M);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    hash ^ hash >> 15
}

impl Writer {
    /// Passes the rows to the producer, or none if any cannot be encoded.
    fn produce(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let changelog = self.sink.row_kind_column;
        let kinds: Option<Int8Array> =
            changelog.map(|at| batch.column(at).as_primitive::<Int8Type>().clone());
        let row_kind_column = if self.sink.is_upsert { None } else { changelog };
        // A tombstone's value is not encoded, because its row may have only the key.
        let values = match &kinds {
            Some(kinds) if self.sink.is_upsert => {
                filter_record_batch(batch, &BooleanArray::from_unary(kinds, |kind| matches!(kind, 0 | 2)))?
            }
            _ => batch.clone(),
        };
        self.value.encode(&values, row_kind_column)?;
        if let Some(key) = self.key.as_mut().or(self.partition_key.as_mut()) {
            key.encode(batch, None)?;
        }

        let now = self.clock.now_ms();
        let partition_count = self.producer.partitions();
        self.next_partition = self.producer.available((self.next_partition + 1) % partition_count);
        if batch.num_rows() > 0 && self.withheld.is_none() {
            self.first_row_at.get_or_insert(now);
        }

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

        let has_dead_letters = self.sink.screen.bad_rows().has_dead_letters();
        let mut record_headers = Vec::new();
        let mut value_row = 0;
        for row in 0..batch.num_rows() {
            let kind = kinds.as_ref().map_or(0, |kinds| kinds.value(row));
            let key = self.key.as_ref().and_then(|key| key.row(batch, row));
            // An `UPDATE_BEFORE` arrives only if the new row may be missing, as after a filter, so it is a
            // tombstone too.
            let is_tombstone = self.sink.is_upsert && matches!(kind, 1 | 3);
            let value = if is_tombstone { None } else { self.value.row(&values, value_row) };
            value_row += usize::from(!is_tombstone);
            let hashed_key = key.or_else(|| self.partition_key.as_ref()?.row(batch, row));
            let mut partition = match (self.sink.partitioner, hashed_key) {
                (Partitioner::Fixed, _) => self.subtask % partition_count,
                (Partitioner::Default, Some(key)) => partition_of_key(key, partition_count),
                (Partitioner::Default, None) => self.next_partition,
                (Partitioner::RoundRobin, _) => {
                    self.next_partition =
                        self.producer.available((self.next_partition + 1) % partition_count);
                    self.next_partition
                }
            };

            let mut time = times.filter(|times| times.is_valid(row)).map_or(now, |times| times.value(row));
            record_headers.clear();
            if let Some(headers) = headers.filter(|headers| headers.is_valid(row)) {
                let names = headers.keys().as_string::<i32>();
                let values = headers.values().as_binary::<i32>();
                let entries =
                    headers.value_offsets()[row] as usize..headers.value_offsets()[row + 1] as usize;
                record_headers.extend(
                    entries.map(|at| (names.value(at), values.is_valid(at).then(|| values.value(at)))),
                );
            }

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
                let bytes = key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len);
                unacknowledged.push_record(self.producer.last_record(partition), row, bytes);
            }
        }

        if self.producer.num_bytes() >= SEND_THRESHOLD_BYTES {
            return self.send(now);
        }
        let linger = self.sink.settings.linger.as_millis() as i64;
        self.send_deadline.get_or_insert(now + linger);
        Ok(())
    }
}

impl SinkWriter<RecordBatch> for Writer {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let row_count = batch.num_rows();
        let slice_rows = (ENCODED_SLICE_BYTES * row_count / batch.num_bytes().max(1)).max(1);
        let screen = self.sink.screen.clone();
        for start in (0..row_count).step_by(slice_rows) {
            let slice = batch.slice(start, slice_rows.min(row_count - start));
            screen.write(&slice, &mut |rows| self.produce(rows))?;
        }

        self.release_if_full()?;
        self.report_rejected_rows()
    }

    fn before_finish(&mut self) -> OperatorResult<()> {
        self.flush()
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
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
        self.uncommitted.extend(self.first_row_at.map(|first_row_at| (transaction.id.clone(), first_row_at)));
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
        self.send_deadline.into_iter().chain(self.ack_check_deadline).min()
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.send_deadline.is_some_and(|send_deadline| send_deadline <= now_ms) {
            self.send_lingering(now_ms)?;
        }
        if self.ack_check_deadline.is_some_and(|deadline| deadline <= now_ms) {
            self.producer.check().map_err(to_operator_error)?;
            self.ack_check_deadline = (!self.producer.is_settled()).then_some(now_ms + ACK_POLL_INTERVAL_MS);
        }
        self.report_rejected_rows()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_hash_matches_the_java_client() {
        // From the tests of Kafka's `Utils.murmur2`.
        for (key, hash) in [
            ("21", -973_932_308_i32),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(key.as_bytes()) as i32, hash, "{key}");
        }
    }
}
