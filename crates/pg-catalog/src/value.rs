//! Runtime values: their ordering, and their text and binary formats. Values are untyped; the expression
//! carries the type.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::{Error, Result, Type, error, time, unsupported};

/// A SQL value in a query result.
#[derive(Debug, Clone)]
pub enum Value {
    /// NULL.
    Null,
    /// A boolean.
    Bool(bool),
    /// An integer or an OID.
    Int(i64),
    /// A `real` or `double precision`.
    Float(f64),
    /// A string of any type, or JSON.
    Text(Arc<str>),
    /// An OID with the name of its object, as in `regclass`. It compares equal to the bare OID.
    Reg(u32, Arc<str>),
    /// An array: its lower bound and its elements.
    Array(i32, Arc<[Value]>),
    /// The fields of a record.
    Record(Arc<[Value]>),
}

macro_rules! from {
    ($($from:ty: $make:expr,)*) => {$(
        impl From<$from> for Value {
            fn from(value: $from) -> Self {
                $make(value.into())
            }
        }
    )*};
}

from! {
    bool: Value::Bool, i16: Value::Int, i32: Value::Int, u32: Value::Int, i64: Value::Int,
    &str: Value::Text, String: Value::Text,
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Value::Null, Into::into)
    }
}

/// NULL is equal to itself and comes last, as in `ORDER BY`.
impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Value::Null, _) | (_, Value::Null) => self.is_null().cmp(&other.is_null()),
            (Value::Text(a), Value::Text(b)) => a.cmp(b),
            (Value::Float(a), Value::Float(b)) => a.partial_cmp(b).unwrap_or(a.is_nan().cmp(&b.is_nan())),
            (Value::Array(_, a), Value::Array(_, b)) | (Value::Record(a), Value::Record(b)) => a.cmp(b),
            _ => self.int().cmp(&other.int()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

impl Hash for Value {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self {
            Value::Text(text) => text.hash(state),
            Value::Array(_, items) | Value::Record(items) => items.hash(state),
            _ => self.int().hash(state),
        }
    }
}

impl Value {
    pub(crate) fn array<T: Into<Value>>(items: impl IntoIterator<Item = T>) -> Value {
        Value::Array(1, items.into_iter().map(Into::into).collect())
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Value::Null)
    }

    pub(crate) fn is_true(&self) -> bool {
        matches!(self, Value::Bool(true))
    }

    // The binder has checked the types, so `int`, `str` and `items` are infallible.
    pub(crate) fn int(&self) -> i64 {
        match self {
            Value::Int(number) => *number,
            Value::Reg(oid, _) => i64::from(*oid),
            Value::Bool(flag) => i64::from(*flag),
            Value::Float(number) => *number as i64,
            _ => 0,
        }
    }

    pub(crate) fn str(&self) -> &str {
        if let Value::Text(text) | Value::Reg(_, text) = self { text } else { "" }
    }

    pub(crate) fn items(&self) -> &[Value] {
        if let Value::Array(_, items) | Value::Record(items) = self { items } else { &[] }
    }

    pub(crate) fn oid(&self) -> u32 {
        self.int() as u32
    }

    pub(crate) fn lower_bound(&self) -> i64 {
        if let Value::Array(lower, _) = self { i64::from(*lower) } else { 1 }
    }

    /// The value's size in bytes, counting shared data in full.
    pub fn bytes(&self) -> usize {
        size_of::<Value>() + self.str().len() + self.items().iter().map(Value::bytes).sum::<usize>()
    }

    /// Appends the value as a `DataRow` field, without the length prefix. NULL appends nothing.
    pub fn write(&self, data_type: Type, is_binary: bool, out: &mut Vec<u8>) {
        match self {
            Value::Bool(flag) if is_binary => out.push(u8::from(*flag)),
            Value::Int(micros) if is_binary && data_type == Type::INTERVAL => {
                time::write_interval(*micros, out)
            }
            Value::Int(_) | Value::Reg(..) if is_binary => {
                let size = data_type.size().clamp(2, 8) as usize;
                out.extend_from_slice(&self.int().to_be_bytes()[8 - size..]);
            }
            Value::Float(number) if is_binary && data_type == Type::FLOAT4 => {
                out.extend((*number as f32).to_be_bytes())
            }
            Value::Float(number) if is_binary => out.extend(number.to_be_bytes()),
            Value::Text(text) if is_binary && data_type == Type::CHAR => {
                out.push(text.bytes().next().unwrap_or(0))
            }
            Value::Array(lower, items) if is_binary => {
                let element = data_type.element().unwrap_or(Type::TEXT);
                let has_nulls = items.iter().any(Value::is_null);
                let head = [
                    i32::from(!items.is_empty()),
                    has_nulls.into(),
                    element.0 as i32,
                    items.len() as i32,
                    *lower,
                ];
                out.extend(
                    head.iter()
                        .take(if items.is_empty() { 3 } else { 5 })
                        .flat_map(|word| word.to_be_bytes()),
                );
                for item in items.iter() {
                    let mut bytes = Vec::new();
                    item.write(element, true, &mut bytes);
                    out.extend((if item.is_null() { -1 } else { bytes.len() as i32 }).to_be_bytes());
                    out.extend(bytes);
                }
            }
            _ => out.extend_from_slice(self.to_text(data_type).as_bytes()),
        }
    }

    /// The value in PostgreSQL's text format.
    pub(crate) fn to_text(&self, data_type: Type) -> String {
        let list = |quote: fn(String, &Value) -> String, separator: &str| {
            let element = data_type.element().unwrap_or(Type::TEXT);
            self.items()
                .iter()
                .map(|item| quote(item.to_text(element), item))
                .collect::<Vec<_>>()
                .join(separator)
        };
        match self {
            Value::Null => String::new(),
            Value::Bool(flag) => (if *flag { "t" } else { "f" }).to_owned(),
            Value::Int(micros) if data_type == Type::TIMESTAMPTZ => time::instant_text(*micros),
            Value::Int(micros) if data_type == Type::INTERVAL => time::interval_text(*micros),
            Value::Int(number) => number.to_string(),
            Value::Float(number) => float_text(*number, data_type),
            Value::Text(text) | Value::Reg(_, text) => text.to_string(),
            Value::Array(..) if data_type.is_vector() => list(|text, _| text, " "),
            Value::Array(lower, items) if *lower == 1 || items.is_empty() => {
                format!("{{{}}}", list(quote_element, ","))
            }
            Value::Array(lower, items) => {
                format!(
                    "[{lower}:{}]={{{}}}",
                    self.lower_bound() + items.len() as i64 - 1,
                    list(quote_element, ",")
                )
            }
            Value::Record(_) => format!("({})", list(|text, _| text, ",")),
        }
    }

    /// Parses a value in text format, for a type that needs no catalog lookup.
    pub(crate) fn parse(text: &str, data_type: Type) -> Result<Value> {
        let name = data_type.name();
        let invalid = || error("22P02", format!("invalid input syntax for type {name}: \"{text}\""));
        let too_large = || error("22003", format!("value \"{text}\" is out of range for type {name}"));
        let word = text.trim();
        match data_type {
            Type::CHAR => Ok(text.chars().take(1).collect::<String>().into()),
            Type::TEXT | Type::VARCHAR | Type::NAME | Type::UNKNOWN => Ok(text.into()),
            Type::BOOL => match word.to_lowercase().as_str() {
                "" => Err(invalid()),
                word if word == "on" || ["true", "yes", "1"].iter().any(|full| full.starts_with(word)) => {
                    Ok(true.into())
                }
                word if word == "off" || ["false", "no", "0"].iter().any(|full| full.starts_with(word)) => {
                    Ok(false.into())
                }
                _ => Err(invalid()),
            },
            Type::INT2 | Type::INT4 | Type::INT8 | Type::OID => {
                let number = word.parse::<i128>().map_err(|_| invalid())?;
                Value::checked_integer(number.try_into().ok(), data_type).map_err(|_| too_large())
            }
            Type::FLOAT4 | Type::FLOAT8 => {
                let number =
                    if data_type == Type::FLOAT4 { word.parse::<f32>().map(f64::from) } else { word.parse() };
                let number = number.map_err(|_| invalid())?;
                let is_too_large = number.is_infinite() && word.contains(|c: char| c.is_ascii_digit());
                if is_too_large { Err(too_large()) } else { Ok(Value::Float(number)) }
            }
            Type::INTERVAL => time::parse_interval(word)
                .map(Value::Int)
                .ok_or_else(|| unsupported(format_args!("the interval '{text}'"))),
            _ => Err(unsupported(format_args!("a value of type {name}"))),
        }
    }

    /// Converts `number` to an integer type. Fails if it is `None` or out of range.
    pub(crate) fn checked_integer(number: Option<i64>, data_type: Type) -> Result<Value> {
        let checked = number.and_then(|number| match data_type {
            Type::INT2 => i16::try_from(number).ok().map(Value::from),
            Type::INT4 => i32::try_from(number).ok().map(Value::from),
            Type::INT8 | Type::TIMESTAMPTZ | Type::INTERVAL => Some(number.into()),
            _ => {
                (i64::from(i32::MIN)..=i64::from(u32::MAX)).contains(&number).then(|| (number as u32).into())
            }
        });
        checked.ok_or_else(|| error("22003", format!("{} out of range", data_type.name())))
    }
}

fn quote_element(text: String, value: &Value) -> String {
    let is_special = |c: char| c.is_ascii_whitespace() || "{},\"\\".contains(c);
    if value.is_null() {
        "NULL".to_owned()
    } else if text.is_empty() || text.eq_ignore_ascii_case("null") || text.contains(is_special) {
        format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
    } else {
        text
    }
}

/// Formats a float as the shortest text that round-trips, in scientific notation where PostgreSQL uses it.
fn float_text(number: f64, data_type: Type) -> String {
    let (plain, scientific, digits) = match data_type {
        Type::FLOAT4 => ((number as f32).to_string(), format!("{:e}", number as f32), 6),
        _ => (number.to_string(), format!("{number:e}"), 15),
    };
    match scientific
        .split_once('e')
        .and_then(|(mantissa, power)| Some((mantissa, power.parse::<i32>().ok()?)))
    {
        Some((mantissa, power)) if !(-4..digits).contains(&power) => format!("{mantissa}e{power:+03}"),
        _ => plain.replace("inf", "Infinity"),
    }
}

/// Parses a one-dimensional array in text format into its elements.
pub fn parse_array(text: &str) -> Result<Vec<Option<String>>, Error> {
    let malformed = || error("22P02", format!("malformed array literal: \"{text}\""));
    let inner =
        text.trim().strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).ok_or_else(malformed)?.trim();
    let mut items = Vec::new();
    let mut chars = inner.chars().peekable();
    let mut has_more = !inner.is_empty();
    while has_more {
        while chars.next_if(char::is_ascii_whitespace).is_some() {}
        let is_quoted = chars.next_if_eq(&'"').is_some();
        // `trimmed_length` is the length of the element without trailing whitespace.
        let mut item = String::new();
        let mut trimmed_length = 0;
        let mut in_quotes = is_quoted;
        let mut is_escaped = false;
        loop {
            match chars.next() {
                Some('"') if in_quotes => in_quotes = false,
                next @ (None | Some(',')) if !in_quotes => {
                    has_more = next.is_some();
                    break;
                }
                Some(c) if !in_quotes && c.is_ascii_whitespace() => item.push(c),
                Some('{') if !is_quoted => {
                    return Err(error("0A000", "multidimensional arrays are not supported"));
                }
                Some(c) if in_quotes || !(is_quoted || "}\"".contains(c)) => {
                    is_escaped |= c == '\\';
                    item.push(if c == '\\' { chars.next().ok_or_else(malformed)? } else { c });
                    trimmed_length = item.len();
                }
                _ => return Err(malformed()),
            }
        }
        item.truncate(trimmed_length);
        if item.is_empty() && !is_quoted {
            return Err(malformed());
        }
        items.push((is_quoted || is_escaped || !item.eq_ignore_ascii_case("null")).then_some(item));
    }
    Ok(items)
}
