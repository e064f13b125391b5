//! The Kafka source and sink of the typed API. They wrap the `kafka` table connector and convert its rows to
//! and from records.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::TimestampMillisecondType;
use streamkeeper_connector_api::table::{ScanRequest, SinkRequest, TableDescriptor};
use streamkeeper_dataflow::api::kafka_successor::KafkaSuccessor;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter};
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::record::Record;
use streamkeeper_types::schema::MetadataColumn;

use super::CONNECTOR;

/// Connector options, by their SQL names.
type Options = BTreeMap<String, String>;

fn options(servers: String, topic: String) -> Options {
    let required =
        [("connector", "kafka".to_owned()), ("properties.bootstrap.servers", servers), ("topic", topic)];
    required
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .chain([("format".into(), "json".into())])
        .collect()
}

fn table<T: Record>(options: &Options) -> TableDescriptor {
    let name = options.get("topic").cloned().unwrap_or_default();
    let columns = T::fields();
    TableDescriptor { name, columns, options: options.clone(), ..TableDescriptor::default() }
}

/// Reads records from Kafka topics, as JSON by default. A record's event time is its Kafka timestamp, or its
/// `#[record(rowtime)]` field.
#[derive(Debug, Clone)]
pub struct KafkaSource<T> {
    options: Options,
    record: PhantomData<fn() -> T>,
}

impl<T: Record> KafkaSource<T> {
    /// Reads a topic, or several separated by `;`. By default it starts at the group's committed offsets.
    pub fn new(servers: impl Into<String>, topic: impl Into<String>) -> Self {
        Self { options: options(servers.into(), topic.into()), record: PhantomData }
    }

    /// Sets any option of the SQL connector, such as `scan.bounded.mode` or `properties.isolation.level`.
    #[must_use]
    pub fn option(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.options.insert(name.into(), value.into());
        self
    }

    /// Sets the consumer group whose offsets are committed with each checkpoint.
    #[must_use]
    pub fn group_id(self, group: impl Into<String>) -> Self {
        self.option("properties.group.id", group)
    }

    /// Starts at the earliest offset.
    #[must_use]
    pub fn earliest(self) -> Self {
        self.option("scan.startup.mode", "earliest-offset")
    }

    /// Starts at the latest offset, so only new records are read.
    #[must_use]
    pub fn latest(self) -> Self {
        self.option("scan.startup.mode", "latest-offset")
    }

    /// Stops at the offsets that are the latest when the job starts.
    #[must_use]
    pub fn bounded(self) -> Self {
        self.option("scan.bounded.mode", "latest-offset")
    }

    fn source(&self) -> OperatorResult<Arc<dyn Source<RecordBatch>>> {
        let mut table = table::<T>(&self.options);
        let projection = (0..=table.columns.len()).collect();
        let data_type = CONNECTOR.metadata.and_then(|metadata| (metadata.type_of)("timestamp"));
        table.metadata_columns = data_type
            .map(|data_type| MetadataColumn { name: "$timestamp".into(), key: "timestamp".into(), data_type })
            .into_iter()
            .collect();
        let scan = CONNECTOR.create_source(&table, &ScanRequest { projection, ..ScanRequest::default() });
        scan.map(|scan| scan.source).map_err(OperatorError::fatal)
    }
}

impl<T: Record + 'static> Source<Records<T>> for KafkaSource<T> {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        self.source()?.enumerator(parallelism, restored)
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Records<T>>>> {
        Ok(Box::new(Reader(self.source()?.reader(context)?, PhantomData)))
    }

    fn is_bounded(&self) -> bool {
        self.options.get("scan.bounded.mode").is_some_and(|mode| mode != "unbounded")
    }

    fn kafka_successor(&self) -> Option<Box<dyn KafkaSuccessor>> {
        // Ignore invalid options here, because creating the enumerator reports them.
        self.source().ok()?.kafka_successor()
    }
}

struct Reader<T>(Box<dyn SourceReader<RecordBatch>>, PhantomData<fn() -> T>);

impl<T: Record> SourceReader<Records<T>> for Reader<T> {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.0.add_split(split)
    }

    fn found(&mut self) -> Option<Split> {
        self.0.found()
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Records<T>>> {
        Ok(match self.0.poll(now_ms)? {
            Poll::Batch { split, batch } => {
                let times = batch.column(T::fields().len()).as_primitive::<TimestampMillisecondType>();
                let values =
                    T::from_batch(&batch).map_err(|e| OperatorError::fatal(format!("{split}: {e}")))?;
                let time = |(value, time): (&T, &i64)| value.event_time().unwrap_or(*time);
                let times = values.iter().zip(times.values()).map(time).collect();
                Poll::Batch { split, batch: Records::new(values, times) }
            }
            Poll::SplitEnd(split) => Poll::SplitEnd(split),
            Poll::WaitUntil(time) => Poll::WaitUntil(time),
            Poll::NeedSplit => Poll::NeedSplit,
        })
    }

    fn has_unread(&self, split: &str) -> bool {
        self.0.has_unread(split)
    }

    fn pending_records(&self) -> Option<u64> {
        self.0.pending_records()
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        self.0.snapshot()
    }

    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        self.0.on_checkpoint(checkpoint);
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        self.0.on_checkpoint_complete(checkpoint);
    }
}

/// Writes records to a Kafka topic, as JSON by default. Delivery is at least once, or [exactly
/// once](Self::exactly_once).
#[derive(Debug, Clone)]
pub struct KafkaSink<T> {
    options: Options,
    made: LazyTableSink,
    record: PhantomData<fn() -> T>,
}

/// The table sink, created on first use, so that its writers and its committer share state.
#[derive(Clone, Default)]
struct LazyTableSink(Arc<OnceLock<Arc<dyn Sink<RecordBatch>>>>);

impl fmt::Debug for LazyTableSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Made").field(&self.0.get().is_some()).finish()
    }
}

impl<T: Record> KafkaSink<T> {
    /// Writes to a topic, which must exist.
    pub fn new(servers: impl Into<String>, topic: impl Into<String>) -> Self {
        Self {
            options: options(servers.into(), topic.into()),
            made: LazyTableSink::default(),
            record: PhantomData,
        }
    }

    /// Sets any option of the SQL connector, such as `key.fields` or `properties.compression.type`.
    #[must_use]
    pub fn option(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.options.insert(name.into(), value.into());
        self.made = LazyTableSink::default();
        self
    }

    /// Enables exactly-once delivery: `read_committed` consumers see records once their checkpoint completes.
    /// The prefix must be unique to this sink.
    #[must_use]
    pub fn exactly_once(self, transactional_id_prefix: impl Into<String>) -> Self {
        self.option("sink.delivery-guarantee", "exactly-once")
            .option("sink.transactional-id-prefix", transactional_id_prefix)
    }

    fn sink(&self) -> OperatorResult<Arc<dyn Sink<RecordBatch>>> {
        if let Some(sink) = self.made.0.get() {
            return Ok(sink.clone());
        }
        let sink = CONNECTOR.create_sink(&table::<T>(&self.options), &SinkRequest::default());
        let sink = sink.map_err(OperatorError::fatal)?.sink;
        Ok(self.made.0.get_or_init(|| sink).clone())
    }
}

impl<T: Record + 'static> Sink<Records<T>> for KafkaSink<T> {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<Records<T>>>> {
        Ok(Box::new(Writer(self.sink()?.writer(context)?)))
    }

    /// Invalid options are ignored here, because the writers report them.
    fn committer(&self) -> Option<Arc<dyn Committer>> {
        self.sink().ok()?.committer()
    }
}

struct Writer(Box<dyn SinkWriter<RecordBatch>>);

impl<T: Record> SinkWriter<Records<T>> for Writer {
    fn write(&mut self, batch: Records<T>) -> OperatorResult<()> {
        self.0.write(T::to_batch(&batch.values).map_err(OperatorError::fatal)?)
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.0.prepare_commit(checkpoint)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.0.next_processing_time()
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        self.0.on_processing_time(now_ms)
    }
}
