//! The logical types of Avro, Kafka Connect and Debezium, which give integers and bytes their meaning.

use std::fmt;

use serde_json::{Map, Value};

/// The meaning of an `int`, `long`, `bytes` or `fixed`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Logical {
    Plain,
    /// Days since 1970.
    Date,
    Time {
        per_second: i64,
    },
    Timestamp {
        per_second: i64,
        is_instant: bool,
    },
    Decimal {
        precision: Option<u32>,
        scale: i16,
    },
    Uuid,
    /// A type whose values are available only in their stored form.
    Opaque(&'static str),
}

const MILLIS: i64 = 1_000;
const MICROS: i64 = 1_000_000;
const NANOS: i64 = 1_000_000_000;

impl Logical {
    /// The logical type of a type's JSON object. As in the specification, an annotation is ignored if it is
    /// unknown, or invalid for the underlying type.
    pub(super) fn of(object: &Map<String, Value>) -> Self {
        let text = |key: &str| object.get(key).and_then(Value::as_str);
        let names = [text("logicalType"), text("connect.name")];
        let found = names.into_iter().flatten().find_map(|name| match text("type")? {
            "int" | "long" => Self::of_integer(name),
            "bytes" | "fixed" => Self::of_bytes(name, object),
            _ => None,
        });
        found.unwrap_or(Self::Plain)
    }

    fn of_integer(name: &str) -> Option<Self> {
        let instant = |per_second| Self::Timestamp { per_second, is_instant: true };
        let local = |per_second| Self::Timestamp { per_second, is_instant: false };
        Some(match name {
            "date" | "io.debezium.time.Date" | "org.apache.kafka.connect.data.Date" => Self::Date,
            "time-millis" | "io.debezium.time.Time" | "org.apache.kafka.connect.data.Time" => {
                Self::Time { per_second: MILLIS }
            }
            "time-micros" | "io.debezium.time.MicroTime" => Self::Time { per_second: MICROS },
            "time-nanos" | "io.debezium.time.NanoTime" => Self::Time { per_second: NANOS },
            "timestamp-millis" | "org.apache.kafka.connect.data.Timestamp" => instant(MILLIS),
            "timestamp-micros" => instant(MICROS),
            "timestamp-nanos" => instant(NANOS),
            "local-timestamp-millis" | "io.debezium.time.Timestamp" => local(MILLIS),
            "local-timestamp-micros" | "io.debezium.time.MicroTimestamp" => local(MICROS),
            "local-timestamp-nanos" | "io.debezium.time.NanoTimestamp" => local(NANOS),
            "io.debezium.time.Year" => Self::Opaque("year"),
            "io.debezium.time.MicroDuration" | "io.debezium.time.NanoDuration" => Self::Opaque("duration"),
            _ => return None,
        })
    }

    fn of_bytes(name: &str, object: &Map<String, Value>) -> Option<Self> {
        let number = |attribute: &str, parameter: &str| {
            let value = object.get(attribute).or_else(|| object.get("connect.parameters")?.get(parameter))?;
            value.as_i64().or_else(|| value.as_str()?.parse().ok())
        };
        Some(match name {
            "decimal" | "org.apache.kafka.connect.data.Decimal" => Self::Decimal {
                precision: number("precision", "connect.decimal.precision")
                    .and_then(|digits| digits.try_into().ok()),
                scale: number("scale", "scale").unwrap_or(0).try_into().ok()?,
            },
            "uuid" if object.get("size")?.as_u64() == Some(16) => Self::Uuid,
            "duration" => Self::Opaque("duration"),
            "big-decimal" => Self::Opaque("big-decimal"),
            "io.debezium.data.Bits" => Self::Opaque("bits"),
            _ => return None,
        })
    }
}

/// Formats the type as a suffix of its underlying type's name.
impl fmt::Display for Logical {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = |per_second| match per_second {
            MILLIS => "milliseconds",
            MICROS => "microseconds",
            _ => "nanoseconds",
        };
        match *self {
            Self::Plain => Ok(()),
            Self::Date => f.write_str(" (date)"),
            Self::Time { per_second } => write!(f, " (time in {})", unit(per_second)),
            Self::Timestamp { per_second, .. } => write!(f, " (timestamp in {})", unit(per_second)),
            Self::Decimal { scale, .. } => write!(f, " (decimal with scale {scale})"),
            Self::Uuid => f.write_str(" (uuid)"),
            Self::Opaque(name) => write!(f, " ({name})"),
        }
    }
}
