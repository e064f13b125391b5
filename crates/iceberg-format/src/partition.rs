//! Iceberg partition specs and partition transforms.

use chrono::{DateTime, Datelike};
use serde_json::{Value, json};

use super::literal::{Literal, minimal_twos_complement};
use super::schema::{Type, int, items};

/// The id of a table's first partition field.
pub const FIRST_FIELD_ID: i32 = 1000;

pub(crate) const HOUR_MICROS: i64 = 3_600_000_000;

/// A current or former partition spec of a table.
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionSpec {
    /// The spec id.
    pub id: i32,
    /// The partition fields, in order.
    pub fields: Vec<PartitionField>,
}

/// A partition field: a transform of one source column.
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionField {
    /// The partition field id.
    pub id: i32,
    /// The partition field's name.
    pub name: String,
    /// The id of the source column.
    pub source: i32,
    /// How the field's value is derived from the source column.
    pub transform: Transform,
}

/// A partition transform.
#[derive(Debug, Clone, PartialEq)]
pub enum Transform {
    /// The value itself.
    Identity,
    /// The value's hash, modulo this number of buckets.
    Bucket(i32),
    /// The value, truncated to this width.
    Truncate(i32),
    /// Years since 1970.
    Year,
    /// Months since 1970.
    Month,
    /// Days since 1970.
    Day,
    /// Hours since 1970.
    Hour,
    /// Always NULL. It replaces a dropped partition field.
    Void,
    /// An unknown transform, by name.
    Other(String),
}

impl PartitionSpec {
    /// Parses the JSON array of a spec's fields.
    pub fn parse(id: i32, fields: &Value) -> Result<Self, String> {
        let field = |(id, field): (i32, &Value)| {
            Ok(PartitionField {
                id: int(field, "field-id").unwrap_or(id),
                name: field["name"].as_str().ok_or("a partition field has no name")?.to_owned(),
                source: int(field, "source-id")?,
                transform: Transform::parse(field["transform"].as_str().unwrap_or_default()),
            })
        };
        let fields = (FIRST_FIELD_ID..).zip(items(fields)).map(field).collect::<Result<_, String>>()?;
        Ok(Self { id, fields })
    }

    /// The fields as a JSON array.
    pub fn fields_json(&self) -> Value {
        let field = |field: &PartitionField| json!({"name": field.name, "transform": field.transform.name(), "source-id": field.source, "field-id": field.id});
        self.fields.iter().map(field).collect()
    }

    /// Whether any field has a transform other than `void`.
    pub fn is_partitioned(&self) -> bool {
        self.fields.iter().any(|field| field.transform != Transform::Void)
    }
}

impl Transform {
    fn parse(name: &str) -> Self {
        let number =
            |prefix: &str| name.strip_prefix(prefix)?.strip_suffix(']')?.parse().ok().filter(|n| *n > 0);
        let plain = [Self::Identity, Self::Year, Self::Month, Self::Day, Self::Hour, Self::Void];
        let parsed = plain.into_iter().find(|transform| transform.name() == name);
        let parsed = parsed.or_else(|| number("bucket[").map(Self::Bucket));
        parsed
            .or_else(|| number("truncate[").map(Self::Truncate))
            .unwrap_or_else(|| Self::Other(name.to_owned()))
    }

    /// The transform's name in the metadata, such as `bucket[16]`.
    pub fn name(&self) -> String {
        match self {
            Self::Identity => "identity".to_owned(),
            Self::Bucket(count) => format!("bucket[{count}]"),
            Self::Truncate(width) => format!("truncate[{width}]"),
            Self::Year => "year".to_owned(),
            Self::Month => "month".to_owned(),
            Self::Day => "day".to_owned(),
            Self::Hour => "hour".to_owned(),
            Self::Void => "void".to_owned(),
            Self::Other(name) => name.clone(),
        }
    }

    /// The transform's result type for this source type.
    pub(crate) fn result_type(&self, source: &Type) -> Type {
        match self {
            Self::Identity | Self::Truncate(_) | Self::Void => source.clone(),
            Self::Bucket(_) | Self::Year | Self::Month | Self::Hour => Type::Int,
            Self::Day => Type::Date,
            Self::Other(name) => Type::Other(name.clone()),
        }
    }

    /// Applies the transform to a value. Returns `None` if it is not defined for the value.
    pub fn apply<'a>(&self, value: &'a Literal<'_>, source: &Type) -> Option<Literal<'a>> {
        // A nanosecond timestamp is in the same bucket and period as its microsecond.
        if let Literal::Long(nanos) = value
            && source.has_nanoseconds()
            && *self != Self::Identity
        {
            let micros = Literal::Long(nanos.div_euclid(1_000));
            return self.apply(&micros, &Type::Timestamp).map(|result| result.owned());
        }

        let days = |time: i64| if *source == Type::Date { time } else { time.div_euclid(24 * HOUR_MICROS) };
        let months = |time: i64| {
            let date = DateTime::from_timestamp(days(time).checked_mul(86_400)?, 0)?;
            Some(i64::from(date.year() - 1970) * 12 + i64::from(date.month0()))
        };
        let bucket = |bytes: &[u8], count: i32| Literal::Long(((murmur3(bytes) & i32::MAX) % count).into());
        Some(match (self, value) {
            (Self::Other(_), _) => return None,
            (Self::Void, _) | (_, Literal::Null) => Literal::Null,
            (Self::Identity, Literal::Bytes(bytes)) => Literal::Bytes(bytes.as_ref().into()),
            (Self::Identity, value) => value.owned(),
            (Self::Bucket(count), Literal::Long(value)) => bucket(&value.to_le_bytes(), *count),
            (Self::Bucket(count), Literal::Decimal(value)) => {
                bucket(minimal_twos_complement(&value.to_be_bytes()), *count)
            }
            (Self::Bucket(count), Literal::Bytes(bytes)) => bucket(bytes, *count),
            (Self::Truncate(width), Literal::Long(value)) => {
                // Wrap around on underflow, as in Java.
                let low = value.wrapping_sub(value.rem_euclid((*width).into()));
                Literal::Long(if *source == Type::Int { (low as i32).into() } else { low })
            }
            (Self::Truncate(width), Literal::Decimal(value)) => {
                Literal::Decimal(value.checked_sub(value.rem_euclid((*width).into()))?)
            }
            (Self::Truncate(width), Literal::Bytes(bytes)) => {
                let is_boundary = |at: &usize| *source != Type::String || bytes[*at] & 0xc0 != 0x80;
                let end = (0..bytes.len()).filter(is_boundary).nth(*width as usize).unwrap_or(bytes.len());
                Literal::Bytes(bytes[..end].into())
            }
            (Self::Year, Literal::Long(time)) => Literal::Long(months(*time)?.div_euclid(12)),
            (Self::Month, Literal::Long(time)) => Literal::Long(months(*time)?),
            (Self::Day, Literal::Long(time)) => Literal::Long(days(*time)),
            (Self::Hour, Literal::Long(time)) => {
                Literal::Long(i32::try_from(time.div_euclid(HOUR_MICROS)).ok()?.into())
            }
            _ => return None,
        })
    }

    /// Formats a partition value for a directory name. The name is only informative; readers do not parse it.
    pub fn shown(&self, value: &Literal<'_>, source: &Type) -> String {
        let time = |seconds: i64, pattern: &str| {
            DateTime::from_timestamp(seconds, 0)
                .map(|time| time.format(pattern).to_string())
                .unwrap_or_default()
        };
        match (self, value, self.result_type(source)) {
            (_, Literal::Null, _) => "null".to_owned(),
            (Self::Year, Literal::Long(years), _) => (1970 + years).to_string(),
            (Self::Month, Literal::Long(months), _) => {
                format!("{}-{:02}", 1970 + months.div_euclid(12), months.rem_euclid(12) + 1)
            }
            (Self::Hour, Literal::Long(hours), _) => time(hours * 3_600, "%F-%H"),
            (_, Literal::Long(days), Type::Date) => time(days * 86_400, "%F"),
            (_, Literal::Long(micros), Type::Timestamp | Type::Timestamptz) => {
                time(micros.div_euclid(1_000_000), "%FT%H-%M-%S")
            }
            (_, Literal::Long(value), _) => value.to_string(),
            (_, Literal::Boolean(value), _) => value.to_string(),
            (_, Literal::Double(bits), _) => f64::from_bits(*bits).to_string(),
            (_, Literal::Decimal(value), _) => value.to_string(),
            (_, Literal::Bytes(bytes), _) => String::from_utf8_lossy(bytes).into_owned(),
        }
    }
}

/// Austin Appleby's 32-bit MurmurHash3, with seed 0.
fn murmur3(bytes: &[u8]) -> i32 {
    let mix = |word: &[u8]| {
        let word = word.iter().rev().fold(0u32, |word, byte| word << 8 | u32::from(*byte));
        word.wrapping_mul(0xcc9e_2d51).rotate_left(15).wrapping_mul(0x1b87_3593)
    };
    let (words, rest) = bytes.as_chunks::<4>();
    let rest = mix(rest);
    let hash = words.iter().fold(0u32, |hash, word| {
        (hash ^ mix(word)).rotate_left(13).wrapping_mul(5).wrapping_add(0xe654_6b64)
    });
    let hash = hash ^ rest ^ bytes.len() as u32;
    let hash = (hash ^ hash >> 16).wrapping_mul(0x85eb_ca6b);
    let hash = (hash ^ hash >> 13).wrapping_mul(0xc2b2_ae35);
    (hash ^ hash >> 16) as i32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transforms_match_the_examples_in_the_specification() {
        assert_eq!(murmur3(&34i64.to_le_bytes()), 2_017_239_379);
        assert_eq!(murmur3(minimal_twos_complement(&1420i128.to_be_bytes())), -500_754_589);
        assert_eq!(murmur3(b"iceberg"), 1_210_000_089);

        let partition_of = |name: &str, value: Literal<'_>, source: Type| {
            let transform = Transform::parse(name);
            transform
                .apply(&value, &source)
                .map(|value| transform.shown(&value, &source))
                .expect("a partition")
        };
        assert_eq!(partition_of("truncate[10]", Literal::Long(-1), Type::Int), "-10");
        assert_eq!(partition_of("truncate[50]", Literal::Decimal(1065), Type::Decimal(9, 2)), "1050");
        assert_eq!(partition_of("truncate[2]", Literal::Bytes("äöü".as_bytes().into()), Type::String), "äö");
        let before_epoch = ["year", "month", "day", "hour"]
            .map(|name| partition_of(name, Literal::Long(-1), Type::Timestamp));
        assert_eq!(before_epoch, ["1969", "1969-12", "1969-12-31", "1969-12-31-23"]);
    }
}
