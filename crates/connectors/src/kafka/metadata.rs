//! Metadata columns of Kafka records: topic, partition, offset, timestamp, headers and others.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BinaryBuilder, Int32Array, Int64Array, MapBuilder, MapFieldNames, StringArray, StringBuilder,
    TimestampMillisecondArray,
};
use arrow::compute::cast;
use streamkeeper_connector_api::connector::MetadataKeys;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::json;
use streamkeeper_kafka::records::{Batch, Record};
use streamkeeper_types::schema::{DataType, TypeKind};

pub(super) const CONNECTOR_KEYS: MetadataKeys = MetadataKeys {
    keys: "'topic', 'partition', 'headers', 'leader-epoch', 'offset', 'timestamp' and 'timestamp-type', \
     and the format's keys with the prefix 'value.'",
    type_of: metadata_type,
    written: &["headers", "timestamp"],
};

/// The prefix of metadata keys that the value format provides.
pub(super) const FORMAT_KEY_PREFIX: &str = "value.";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Metadata {
    Topic,
    Partition,
    Headers,
    LeaderEpoch,
    Offset,
    Timestamp,
    TimestampType,
}

impl Metadata {
    pub(super) fn from_key(key: &str) -> Option<Self> {
        Some(match key {
            "topic" => Self::Topic,
            "partition" => Self::Partition,
            "headers" => Self::Headers,
            "leader-epoch" => Self::LeaderEpoch,
            "offset" => Self::Offset,
            "timestamp" => Self::Timestamp,
            "timestamp-type" => Self::TimestampType,
            _ => return None,
        })
    }

    fn data_type(self) -> DataType {
        let kind = match self {
            Self::Topic | Self::TimestampType => DataType::string().kind,
            Self::Partition => TypeKind::Int,
            Self::LeaderEpoch => return TypeKind::Int.into(),
            Self::Offset => TypeKind::BigInt,
            Self::Timestamp => TypeKind::TimestampLtz(3),
            Self::Headers => {
                let bytes = TypeKind::Varbinary(streamkeeper_types::schema::MAX_LENGTH).into();
                TypeKind::Map(Box::new(DataType::string()), Box::new(bytes))
            }
        };
        DataType::from(kind).not_null()
    }
}

/// The type of a metadata column.
fn metadata_type(key: &str) -> Option<DataType> {
    let format_type = || json::metadata_type(key.strip_prefix(FORMAT_KEY_PREFIX)?);
    Metadata::from_key(key).map(Metadata::data_type).or_else(format_type)
}

/// Builds the metadata columns of the buffered rows, which all come from one partition.
pub(super) struct RecordMetadataBuilder {
    requested: Vec<Metadata>,
    topic: String,
    partition: i32,
    offsets: Vec<i64>,
    timestamps: Vec<i64>,
    leader_epochs: Vec<i32>,
    is_append_time: Vec<bool>,
    headers: Option<MapBuilder<StringBuilder, BinaryBuilder>>,
}

impl RecordMetadataBuilder {
    pub(super) fn new(requested: Vec<Metadata>) -> Self {
        let names = MapFieldNames { entry: "entries".into(), key: "key".into(), value: "value".into() };
        let headers = requested
            .contains(&Metadata::Headers)
            .then(|| MapBuilder::new(Some(names), StringBuilder::new(), BinaryBuilder::new()));
        Self {
            requested,
            topic: String::new(),
            partition: 0,
            offsets: Vec::new(),
            timestamps: Vec::new(),
            leader_epochs: Vec::new(),
            is_append_time: Vec::new(),
            headers,
        }
    }

    pub(super) fn set_partition(&mut self, topic: &str, partition: i32) {
        topic.clone_into(&mut self.topic);
        self.partition = partition;
    }

    /// Appends a record's metadata once for each of its rows.
    pub(super) fn push(&mut self, batch: &Batch<'_>, record: &Record<'_>, rows: usize) -> OperatorResult<()> {
        if self.requested.is_empty() {
            return Ok(());
        }
        for _ in 0..rows {
            self.offsets.push(record.offset);
            self.timestamps.push(record.timestamp);
            self.leader_epochs.push(batch.leader_epoch);
            self.is_append_time.push(batch.is_log_append_time());
            if let Some(headers) = &mut self.headers {
                for (name, value) in record.headers().map_err(super::to_operator_error)? {
                    headers.keys().append_value(name);
                    headers.values().append_option(value);
                }
                headers.append(true)?;
            }
        }
        Ok(())
    }

    /// Takes the buffered metadata as the requested columns, in order.
    pub(super) fn finish(&mut self) -> OperatorResult<Vec<ArrayRef>> {
        let rows = self.offsets.len();
        let offsets = std::mem::take(&mut self.offsets);
        let timestamps = std::mem::take(&mut self.timestamps);
        let epochs = std::mem::take(&mut self.leader_epochs);
        let is_append_time = std::mem::take(&mut self.is_append_time);
        let headers = self.headers.as_mut().map(|headers| headers.finish());

        let build_column = |metadata: &Metadata| -> OperatorResult<ArrayRef> {
            Ok(match metadata {
                Metadata::Topic => {
                    Arc::new(StringArray::from_iter_values(std::iter::repeat_n(&self.topic, rows)))
                }
                Metadata::Partition => Arc::new(Int32Array::from(vec![self.partition; rows])),
                Metadata::Offset => Arc::new(Int64Array::from(offsets.clone())),
                Metadata::Timestamp => {
                    Arc::new(TimestampMillisecondArray::from(timestamps.clone()).with_timezone("UTC"))
                }
                Metadata::LeaderEpoch => Arc::new(
                    epochs.iter().map(|epoch| (*epoch >= 0).then_some(*epoch)).collect::<Int32Array>(),
                ),
                Metadata::TimestampType => {
                    let name =
                        |is_append_time: &bool| if *is_append_time { "LogAppendTime" } else { "CreateTime" };
                    Arc::new(StringArray::from_iter_values(is_append_time.iter().map(name)))
                }
                Metadata::Headers => {
                    let headers = headers
                        .as_ref()
                        .ok_or_else(|| OperatorError::fatal("the headers column was not requested"))?;
                    cast(headers, &metadata.data_type().to_arrow())?
                }
            })
        };

        self.requested.iter().map(build_column).collect()
    }
}
