//! The metadata columns of the changelog formats, as in Flink.

use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::text::time::{TimestampFormat, parse_timestamp, to_epoch};

use super::dialect::Dialect;
use super::parser::Parser;
use crate::column::Column;
use crate::units::push_integer;

/// The location of a metadata value in a record.
#[derive(Debug, Clone, Copy)]
enum MetadataLocation {
    /// A field of the record.
    Field(&'static str),
    /// A field of the record's `source` object.
    Source(&'static str),
    /// A top-level field next to `payload`, in a record that includes its schema.
    Envelope(&'static str),
}

/// A metadata column of a changelog format.
#[derive(Debug, Clone)]
pub(super) struct ChangelogMetadataColumn {
    location: MetadataLocation,
    /// For a numeric time, the number of ticks per second.
    ticks: Option<i64>,
    pub(super) field: Field,
}

/// The type of the metadata column with this key, in any changelog format.
pub fn metadata_type(key: &str) -> Option<DataType> {
    let map_to = |kind| TypeKind::Map(Box::new(DataType::string()), Box::new(DataType::from(kind)));
    Some(match key {
        "ingestion-timestamp" | "source.timestamp" | "event-timestamp" => TypeKind::TimestampLtz(3).into(),
        "schema" | "source.database" | "source.schema" | "source.table" | "database" | "table" => {
            DataType::string()
        }
        "source.properties" => map_to(DataType::string().kind).into(),
        "sql-type" => map_to(TypeKind::Int).into(),
        "pk-names" | "primary-key-columns" | "primary-keys" => {
            TypeKind::Array(Box::new(DataType::string())).into()
        }
        _ => return None,
    })
}

/// The metadata keys that a format supports, as a list for error messages.
pub(super) fn keys(dialect: &Dialect) -> &'static str {
    match dialect {
        Dialect::Debezium { .. } => {
            "'schema', 'ingestion-timestamp', 'source.timestamp', 'source.database', 'source.schema', 'source.table' and 'source.properties'"
        }
        Dialect::Canal { .. } => {
            "'database', 'table', 'sql-type', 'pk-names', 'ingestion-timestamp' and 'event-timestamp'"
        }
        Dialect::Maxwell => "'database', 'table', 'primary-key-columns' and 'ingestion-timestamp'",
        Dialect::Ogg => "'table', 'primary-keys', 'ingestion-timestamp' and 'event-timestamp'",
    }
}

impl ChangelogMetadataColumn {
    /// Creates the column `name` for the metadata `key`. Returns `None` if the format has no such key.
    pub(super) fn new(dialect: &Dialect, key: &str, name: &str) -> Option<Self> {
        let (location, ticks) = match (dialect, key) {
            (Dialect::Debezium { .. }, "schema") => (MetadataLocation::Envelope("schema"), None),
            (Dialect::Debezium { .. }, "ingestion-timestamp") => {
                (MetadataLocation::Field("ts_ms"), Some(1_000))
            }
            (Dialect::Debezium { .. }, "source.timestamp") => {
                (MetadataLocation::Source("ts_ms"), Some(1_000))
            }
            (Dialect::Debezium { .. }, "source.database") => (MetadataLocation::Source("db"), None),
            (Dialect::Debezium { .. }, "source.schema") => (MetadataLocation::Source("schema"), None),
            (Dialect::Debezium { .. }, "source.table") => (MetadataLocation::Source("table"), None),
            (Dialect::Debezium { .. }, "source.properties") => (MetadataLocation::Field("source"), None),
            (Dialect::Canal { .. } | Dialect::Maxwell, "database") => {
                (MetadataLocation::Field("database"), None)
            }
            (Dialect::Canal { .. } | Dialect::Maxwell | Dialect::Ogg, "table") => {
                (MetadataLocation::Field("table"), None)
            }
            (Dialect::Canal { .. }, "sql-type") => (MetadataLocation::Field("sqlType"), None),
            (Dialect::Canal { .. }, "pk-names") => (MetadataLocation::Field("pkNames"), None),
            (Dialect::Canal { .. }, "ingestion-timestamp") => (MetadataLocation::Field("ts"), Some(1_000)),
            (Dialect::Canal { .. }, "event-timestamp") => (MetadataLocation::Field("es"), Some(1_000)),
            (Dialect::Maxwell, "primary-key-columns") => {
                (MetadataLocation::Field("primary_key_columns"), None)
            }
            // Maxwell's `ts` is in seconds, so it has one tick per second.
            (Dialect::Maxwell, "ingestion-timestamp") => (MetadataLocation::Field("ts"), Some(1)),
            (Dialect::Ogg, "primary-keys") => (MetadataLocation::Field("primary_keys"), None),
            // GoldenGate writes timestamps as strings, so they have no tick rate.
            (Dialect::Ogg, "ingestion-timestamp") => (MetadataLocation::Field("current_ts"), None),
            (Dialect::Ogg, "event-timestamp") => (MetadataLocation::Field("op_ts"), None),
            _ => return None,
        };
        Some(Self { location, ticks, field: Field::new(name, metadata_type(key)?) })
    }

    /// Whether the metadata is in the named field of the envelope or the payload.
    pub(super) fn is_in_field(&self, name: &[u8], in_envelope: bool) -> bool {
        let (field, is_envelope_field) = match self.location {
            MetadataLocation::Field(field) => (field, false),
            MetadataLocation::Source(_) => ("source", false),
            MetadataLocation::Envelope(field) => (field, true),
        };
        is_envelope_field == in_envelope && field.as_bytes() == name
    }
}

impl Parser<'_> {
    /// Appends a row's metadata value, which starts at the offset `at` if the record has it.
    pub(super) fn push_metadata(
        &mut self,
        metadata: &ChangelogMetadataColumn,
        at: Option<usize>,
        column: &mut Column,
        row: usize,
    ) -> Result<(), String> {
        let Some(at) = at else {
            column.push_null();
            return Ok(());
        };
        self.at = at;
        if let MetadataLocation::Source(wanted) = metadata.location {
            let mut has_more = self.enter_container(b'{', 2)?;
            let mut found = None;
            while has_more {
                let name = self.read_name()?;
                if wanted.as_bytes() == self.text(&name) {
                    self.peek();
                    found = Some(self.at);
                }
                self.skip(3)?;
                has_more = self.has_next(b'}')?;
            }
            let Some(found) = found else {
                column.push_null();
                return Ok(());
            };
            self.at = found;
        }
        match (metadata.ticks, self.peek()) {
            (Some(ticks), Some(b'-' | b'0'..=b'9')) => {
                let value = self.read_integer()?;
                push_integer(column, value, Some(ticks))
            }
            (None, Some(b'"')) if matches!(column, Column::Timestamp { .. }) => {
                let start = self.at;
                if self.push_time_without_zone(column)? {
                    return Ok(());
                }
                self.at = start;
                self.push_field(column, &metadata.field.name, row, 3)
            }
            _ => self.push_field(column, &metadata.field.name, row, 3),
        }
    }

    /// Appends a GoldenGate timestamp, which Flink interprets as UTC. Returns false if the value is not one.
    fn push_time_without_zone(&mut self, column: &mut Column) -> Result<bool, String> {
        let Column::Timestamp { values, per_second, .. } = column else { return Ok(false) };
        let text = self.read_string()?;
        let text = self.text(&text);
        let is_iso = text.get(10) == Some(&b'T');
        let format = if is_iso { TimestampFormat::Iso8601 } else { TimestampFormat::Sql };
        let time =
            parse_timestamp(text, format, false).and_then(|(days, nanos)| to_epoch(days, nanos, *per_second));
        values.values.extend(time);
        Ok(time.is_some())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use streamkeeper_types::schema::{Field, TypeKind};

    use super::super::{ChangeDecoder, ChangeOptions};
    use crate::codec::Decoder;
    use crate::options::Options;
    use crate::print::print_batch;

    #[test]
    fn goldengate_metadata_columns_are_decoded() {
        let settings = BTreeMap::new();
        let mut options =
            ChangeOptions::from_options("ogg-json", &Options::new("t", "kafka", &settings)).unwrap();
        for key in ["table", "primary-keys", "ingestion-timestamp", "event-timestamp"] {
            options.add_metadata(key, key).unwrap();
        }
        assert!(options.add_metadata("database", "d").unwrap_err().contains("'primary-keys'"));
        let columns = [Field::new("id", TypeKind::Int.into())];
        let mut decoder = ChangeDecoder::new(options, &columns, &[0, 1, 2, 3, 4]);

        let text = r#"{"after":{"id":1},"op_type":"I","table":"S.T","primary_keys":["id"],"op_ts":"2020-05-13 15:40:06.000000","current_ts":"2020-05-13T15:40:07.766000"}
{"after":{"id":2},"op_type":"I"}
"#;

        decoder.decode(text.as_bytes(), true, usize::MAX, 9).unwrap();
        let mut out = Vec::new();
        print_batch(&decoder.finish().unwrap(), 5, b"", &mut out).unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "+I[1, S.T, [id], 2020-05-13T15:40:07.766Z, 2020-05-13T15:40:06Z]\n+I[2, null, null, null, null]\n"
        );

        let wrong = r#"{"after":{"id":1},"op_type":"I","op_ts":"noon"}"#;
        let error = decoder.decode(wrong.as_bytes(), true, usize::MAX, 9).unwrap_err();
        assert!(error.reason.contains("column `event-timestamp`"), "{}", error.reason);
    }
}
