//! Thrift's binary protocol, without a schema: a struct maps field ids to values.
//!
//! Invariant: decoding and encoding preserve every field, so an update retains those of newer servers.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};

use streamkeeper_connector_api::connector::OptionMap;

/// Thrift's own default limit.
pub(super) const MAX_MESSAGE_BYTES: u64 = 100 << 20;
/// A decoded value is much larger than its shortest encoding, so values have a limit of their own.
const MAX_MESSAGE_VALUES: usize = 4 << 20;
const MAX_DEPTH: usize = 32;

const CALL_HEADER: [u8; 4] = [0x80, 1, 0, 1];
const REPLY_HEADER: [u8; 4] = [0x80, 1, 0, 2];
const EXCEPTION_HEADER: [u8; 4] = [0x80, 1, 0, 3];

const STOP: u8 = 0;
const BOOL: u8 = 2;
const BYTE: u8 = 3;
const DOUBLE: u8 = 4;
const I16: u8 = 6;
const I32: u8 = 8;
const I64: u8 = 10;
const STRING: u8 = 11;
const STRUCT: u8 = 12;
const MAP: u8 = 13;
const SET: u8 = 14;
const LIST: u8 = 15;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    /// A Boolean or a number, as its big-endian bytes.
    Scalar {
        type_id: u8,
        bytes: Vec<u8>,
    },
    String(Vec<u8>),
    Struct(Struct),
    /// A list or a set.
    Sequence {
        type_id: u8,
        item_type: u8,
        items: Vec<Value>,
    },
    Map {
        key_type: u8,
        value_type: u8,
        entries: Vec<(Value, Value)>,
    },
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Struct(BTreeMap<i16, Value>);

impl Struct {
    pub(super) fn new() -> Self {
        Self::default()
    }

    #[must_use]
    pub(super) fn with(mut self, id: i16, value: impl Into<Value>) -> Self {
        self.0.insert(id, value.into());
        self
    }

    pub(super) fn first_id(&self) -> Option<i16> {
        self.0.keys().next().copied()
    }

    pub(super) fn text(&self, id: i16) -> Option<&str> {
        self.0.get(&id)?.as_text()
    }

    pub(super) fn integer(&self, id: i16) -> Option<i64> {
        match self.0.get(&id)? {
            Value::Scalar { type_id: I32, bytes } => Some(i32::from_be_bytes(*bytes.first_chunk()?).into()),
            Value::Scalar { type_id: I64, bytes } => Some(i64::from_be_bytes(*bytes.first_chunk()?)),
            _ => None,
        }
    }

    /// A nested struct. It is empty if the field is absent.
    pub(super) fn child(&self, id: i16) -> &Self {
        static EMPTY: Struct = Struct(BTreeMap::new());
        self.0.get(&id).and_then(Value::as_struct).unwrap_or(&EMPTY)
    }

    pub(super) fn children(&self, id: i16) -> impl Iterator<Item = &Self> {
        self.items(id).iter().filter_map(Value::as_struct)
    }

    pub(super) fn texts(&self, id: i16) -> Vec<String> {
        self.items(id).iter().filter_map(Value::as_text).map(str::to_owned).collect()
    }

    pub(super) fn text_map(&self, id: i16) -> OptionMap {
        let Some(Value::Map { entries, .. }) = self.0.get(&id) else { return OptionMap::new() };
        let to_texts = |(key, value): &(Value, Value)| Some((key.as_text()?.into(), value.as_text()?.into()));
        entries.iter().filter_map(to_texts).collect()
    }

    fn items(&self, id: i16) -> &[Value] {
        match self.0.get(&id) {
            Some(Value::Sequence { items, .. }) => items,
            _ => &[],
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        for (id, value) in &self.0 {
            out.push(value.type_id());
            out.extend(id.to_be_bytes());
            value.encode(out);
        }
        out.push(STOP);
    }
}

impl Value {
    fn as_text(&self) -> Option<&str> {
        let Self::String(bytes) = self else { return None };
        str::from_utf8(bytes).ok()
    }

    fn as_struct(&self) -> Option<&Struct> {
        let Self::Struct(fields) = self else { return None };
        Some(fields)
    }

    fn type_id(&self) -> u8 {
        match self {
            Self::Scalar { type_id, .. } | Self::Sequence { type_id, .. } => *type_id,
            Self::String(_) => STRING,
            Self::Struct(_) => STRUCT,
            Self::Map { .. } => MAP,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Scalar { bytes, .. } => out.extend(bytes),
            Self::String(bytes) => push_sized(bytes, out),
            Self::Struct(fields) => fields.encode(out),
            Self::Sequence { item_type, items, .. } => {
                out.push(*item_type);
                out.extend((items.len() as u32).to_be_bytes());
                items.iter().for_each(|item| item.encode(out));
            }
            Self::Map { key_type, value_type, entries } => {
                out.extend([key_type, value_type]);
                out.extend((entries.len() as u32).to_be_bytes());
                for (key, value) in entries {
                    key.encode(out);
                    value.encode(out);
                }
            }
        }
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Scalar { type_id: BOOL, bytes: vec![value.into()] }
    }
}

impl From<i32> for Value {
    fn from(value: i32) -> Self {
        Self::Scalar { type_id: I32, bytes: value.to_be_bytes().into() }
    }
}

impl From<i64> for Value {
    fn from(value: i64) -> Self {
        Self::Scalar { type_id: I64, bytes: value.to_be_bytes().into() }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

impl From<Struct> for Value {
    fn from(fields: Struct) -> Self {
        Self::Struct(fields)
    }
}

impl From<Vec<Struct>> for Value {
    fn from(items: Vec<Struct>) -> Self {
        Self::Sequence {
            type_id: LIST,
            item_type: STRUCT,
            items: items.into_iter().map(Self::Struct).collect(),
        }
    }
}

impl From<&[String]> for Value {
    fn from(texts: &[String]) -> Self {
        let items = texts.iter().map(|text| text.as_str().into()).collect();
        Self::Sequence { type_id: LIST, item_type: STRING, items }
    }
}

impl From<&[i32]> for Value {
    fn from(numbers: &[i32]) -> Self {
        Self::Sequence {
            type_id: LIST,
            item_type: I32,
            items: numbers.iter().copied().map(Self::from).collect(),
        }
    }
}

impl From<OptionMap> for Value {
    fn from(map: OptionMap) -> Self {
        let entries = map.iter().map(|(key, value)| (key.as_str().into(), value.as_str().into())).collect();
        Self::Map { key_type: STRING, value_type: STRING, entries }
    }
}

/// Appends bytes after their length: the encoding of strings and frames.
pub(super) fn push_sized(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend((bytes.len() as u32).to_be_bytes());
    out.extend(bytes);
}

/// Reads what [`push_sized`] writes.
pub(super) fn read_sized(input: &mut impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let length = u64::from(u32::from_be_bytes(read_array(input)?));
    if length > max_bytes {
        return Err(invalid("is too large"));
    }

    let mut bytes = Vec::new();
    if input.take(length).read_to_end(&mut bytes)? as u64 != length {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

pub(super) fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn invalid(fault: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the response {fault}"))
}

/// Encodes a call. Its sequence number is constant, because a connection has one call in flight.
pub(super) fn encode_call(method: &str, arguments: &Struct) -> Vec<u8> {
    let mut out = CALL_HEADER.to_vec();
    push_sized(method.as_bytes(), &mut out);
    out.extend([0; 4]);
    arguments.encode(&mut out);
    out
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// Field 0 is the return value. Any other field is one of the method's declared exceptions.
    Result(Struct),
    /// The server does not have the method, or has failed with an undeclared exception.
    Failure(String),
}

pub(super) fn read_reply(input: impl Read) -> io::Result<Reply> {
    let mut input = input.take(MAX_MESSAGE_BYTES);
    let header = read_array(&mut input)?;
    if header != REPLY_HEADER && header != EXCEPTION_HEADER {
        return Err(invalid("is not in Thrift's binary protocol"));
    }
    let _method = read_sized(&mut input, MAX_MESSAGE_BYTES)?;
    let _sequence_number: [u8; 4] = read_array(&mut input)?;

    let fields = Decoder { input, value_count: 0 }.read_struct(0)?;
    if header == EXCEPTION_HEADER {
        return Ok(Reply::Failure(fields.text(1).unwrap_or("internal error").to_owned()));
    }
    Ok(Reply::Result(fields))
}

struct Decoder<R> {
    input: io::Take<R>,
    value_count: usize,
}

impl<R: Read> Decoder<R> {
    fn read_struct(&mut self, depth: usize) -> io::Result<Struct> {
        let mut fields = BTreeMap::new();
        loop {
            let [type_id] = read_array(&mut self.input)?;
            if type_id == STOP {
                return Ok(Struct(fields));
            }
            let id = i16::from_be_bytes(read_array(&mut self.input)?);
            fields.insert(id, self.read_value(type_id, depth + 1)?);
        }
    }

    fn read_value(&mut self, type_id: u8, depth: usize) -> io::Result<Value> {
        self.value_count += 1;
        if depth > MAX_DEPTH || self.value_count > MAX_MESSAGE_VALUES {
            return Err(invalid("is too large, or nested too deeply"));
        }

        match type_id {
            BOOL | BYTE => self.read_scalar::<1>(type_id),
            I16 => self.read_scalar::<2>(type_id),
            I32 => self.read_scalar::<4>(type_id),
            I64 | DOUBLE => self.read_scalar::<8>(type_id),
            STRING => {
                let remaining = self.input.limit();
                read_sized(&mut self.input, remaining).map(Value::String)
            }
            STRUCT => self.read_struct(depth).map(Value::Struct),
            SET | LIST => {
                let [item_type, length @ ..] = read_array::<5>(&mut self.input)?;
                let mut items = Vec::new();
                for _ in 0..u32::from_be_bytes(length) {
                    items.push(self.read_value(item_type, depth + 1)?);
                }
                Ok(Value::Sequence { type_id, item_type, items })
            }
            MAP => {
                let [key_type, value_type, length @ ..] = read_array::<6>(&mut self.input)?;
                let mut entries = Vec::new();
                for _ in 0..u32::from_be_bytes(length) {
                    entries.push((
                        self.read_value(key_type, depth + 1)?,
                        self.read_value(value_type, depth + 1)?,
                    ));
                }
                Ok(Value::Map { key_type, value_type, entries })
            }
            _ => Err(invalid("has an unknown Thrift type")),
        }
    }

    fn read_scalar<const N: usize>(&mut self, type_id: u8) -> io::Result<Value> {
        Ok(Value::Scalar { type_id, bytes: read_array::<N>(&mut self.input)?.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_reply(fields: &Struct) -> Vec<u8> {
        [&REPLY_HEADER, &encode_call("method", fields)[4..]].concat()
    }

    #[test]
    fn corrupt_reply_is_rejected_or_decoded_without_loss() {
        let child = Struct::new().with(1, "näme").with(2, true).with(3, -7_i32).with(900, i64::MIN);
        let fields = Struct::new().with(0, vec![child]).with(9, OptionMap::from([("k".into(), "v".into())]));
        let bytes = encode_reply(&fields);
        assert_eq!(read_reply(&bytes[..]).unwrap(), Reply::Result(fields));

        for offset in 0..bytes.len() {
            assert!(read_reply(&bytes[..offset]).is_err());
            for byte in (0..=LIST).chain([0x7f, 0xff]) {
                let mut corrupt = bytes.clone();
                corrupt[offset] = byte;
                if let Ok(Reply::Result(decoded)) = read_reply(&corrupt[..]) {
                    assert_eq!(read_reply(&encode_reply(&decoded)[..]).unwrap(), Reply::Result(decoded));
                }
            }
        }
    }

    #[test]
    fn deep_nesting_is_rejected() {
        let nested = (0..=MAX_DEPTH).fold(Struct::new(), |inner, _| Struct::new().with(1, inner));
        assert_eq!(read_reply(&encode_reply(&nested)[..]).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
