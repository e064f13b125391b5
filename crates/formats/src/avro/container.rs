//! Reads and writes Avro object container files value by value. It is meant for metadata such as Iceberg's
//! manifests, not for table rows.
//!
//! Invariant: reading stays within the limits below, whatever sizes a file declares.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use super::schema::{NamedTypes, RecordField, Schema, WriterSchema};

pub(super) const MAGIC: &[u8] = b"Obj\x01";
pub(super) const SYNC_BYTES: usize = 16;
/// Maximum uncompressed size of a block.
pub(super) const MAX_BLOCK_BYTES: usize = 256 << 20;
/// The size at which the writer closes a block.
pub(super) const BLOCK_BYTES: usize = 64 << 10;
/// Maximum number of values in one record.
const MAX_VALUES: usize = 4 << 20;
/// Maximum nesting depth of values.
const MAX_DEPTH: usize = 32;

/// An Avro value. Strings are bytes, and record fields are named as in the schema.
#[derive(Debug, Clone, PartialEq)]
pub enum Datum<'s> {
    Null,
    Boolean(bool),
    Long(i64),
    Double(f64),
    Bytes(Vec<u8>),
    Array(Vec<Datum<'s>>),
    Record(Vec<(&'s str, Datum<'s>)>),
}

impl<'s> Datum<'s> {
    /// A field of a record; NULL if there is none.
    pub fn get(&self, name: &str) -> &Self {
        let fields = if let Self::Record(fields) = self { fields.as_slice() } else { &[] };
        fields.iter().find(|(field_name, _)| *field_name == name).map_or(&Datum::Null, |(_, value)| value)
    }

    pub fn long(&self) -> Option<i64> {
        if let Self::Long(value) = self { Some(*value) } else { None }
    }

    pub fn bytes(&self) -> Option<&[u8]> {
        if let Self::Bytes(value) = self { Some(value) } else { None }
    }

    pub fn text(&self) -> Option<&str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    pub fn items(&self) -> Option<&[Datum<'s>]> {
        if let Self::Array(items) = self { Some(items) } else { None }
    }
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8], String> {
        self.0.split_off(..length).ok_or_else(|| "it is truncated".to_owned())
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], String> {
        self.take(N)?.try_into().map_err(|_| "it is truncated".to_owned())
    }

    fn read_long(&mut self) -> Result<i64, String> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let [byte] = self.read_array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok((value >> 1) as i64 ^ -((value & 1) as i64));
            }
        }
        Err("a number is too long".to_owned())
    }

    fn read_length(&mut self) -> Result<usize, String> {
        usize::try_from(self.read_long()?).map_err(|_| "a length is negative".to_owned())
    }

    fn read_bytes(&mut self) -> Result<&'a [u8], String> {
        let length = self.read_length()?;
        self.take(length)
    }

    /// Calls `item` for each item of an array or a map. Avro stores the items in blocks.
    fn for_each_item(&mut self, mut item: impl FnMut(&mut Self) -> Result<(), String>) -> Result<(), String> {
        loop {
            let count = self.read_long()?;
            match count {
                0 => return Ok(()),
                ..0 => drop(self.read_long()?),
                _ => {}
            }
            (0..count.unsigned_abs()).try_for_each(|_| item(self))?;
        }
    }

    /// Decodes one value. `remaining_values` is the number of further values that the record may contain.
    fn read_datum<'s>(
        &mut self,
        (writer_schema, schema): (&'s WriterSchema, &'s Schema),
        depth: usize,
        remaining_values: &mut usize,
    ) -> Result<Datum<'s>, String> {
        if *remaining_values == 0 || depth >= MAX_DEPTH {
            return Err("a record is too large".into());
        }
        *remaining_values -= 1;

        let mut inner =
            |input: &mut Self, schema| input.read_datum((writer_schema, schema), depth + 1, remaining_values);
        Ok(match writer_schema.resolve(schema) {
            Schema::Null | Schema::Named(_) => Datum::Null,
            Schema::Boolean => Datum::Boolean(self.read_array()? != [0]),
            Schema::Int(_) | Schema::Long(_) | Schema::Enum(_) => Datum::Long(self.read_long()?),
            Schema::Float => Datum::Double(f32::from_le_bytes(self.read_array()?).into()),
            Schema::Double => Datum::Double(f64::from_le_bytes(self.read_array()?)),
            Schema::Bytes(_) | Schema::Text => Datum::Bytes(self.read_bytes()?.to_vec()),
            Schema::Fixed(length, _) => Datum::Bytes(self.take(*length)?.to_vec()),
            Schema::Union(branches) => {
                let branch = branches.get(self.read_length()?).ok_or("a union has no such branch")?;
                inner(self, branch)?
            }
            Schema::Array(item) => {
                let mut items = Vec::new();
                self.for_each_item(|input| inner(input, item).map(|item| items.push(item)))?;
                Datum::Array(items)
            }
            Schema::Map(value) => {
                let mut entries = Vec::new();
                self.for_each_item(|input| {
                    let key = Datum::Bytes(input.read_bytes()?.to_vec());
                    entries.push(Datum::Record(vec![("key", key), ("value", inner(input, value)?)]));
                    Ok(())
                })?;
                Datum::Array(entries)
            }
            Schema::Record(fields) => {
                let fields =
                    fields.iter().map(|field| Ok((field.name.as_str(), inner(self, &field.schema)?)));
                Datum::Record(fields.collect::<Result<_, String>>()?)
            }
        })
    }
}

pub(super) fn corruption_error(reason: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.into())
}

/// A container file whose header has been read.
pub(super) struct ContainerReader<R> {
    input: R,
    pub(super) schema: String,
    pub(super) codec: Vec<u8>,
    sync_marker: [u8; SYNC_BYTES],
}

impl<R: BufRead> ContainerReader<R> {
    pub(super) fn new(input: R) -> io::Result<Self> {
        let mut file =
            Self { input, schema: String::new(), codec: b"null".to_vec(), sync_marker: [0; SYNC_BYTES] };
        if file.read_array::<4>()? != MAGIC {
            return Err(corruption_error("it does not start with the header of an object container file"));
        }
        loop {
            let count = file.read_long()?;
            if count == 0 {
                break;
            }
            if count < 0 {
                // A negative count is followed by the size of the entries in bytes, which is not needed.
                file.read_long()?;
            }
            for _ in 0..count.unsigned_abs() {
                let key = file.read_bytes()?;
                let value = file.read_bytes()?;
                match key.as_slice() {
                    b"avro.schema" => file.schema = String::from_utf8_lossy(&value).into_owned(),
                    b"avro.codec" => file.codec = value,
                    _ => {}
                }
            }
        }
        file.sync_marker = file.read_array()?;
        Ok(file)
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn read_long(&mut self) -> io::Result<i64> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let [byte] = self.read_array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok((value >> 1) as i64 ^ -((value & 1) as i64));
            }
        }
        Err(corruption_error("a number is too long"))
    }

    fn read_bytes(&mut self) -> io::Result<Vec<u8>> {
        let length = u64::try_from(self.read_long()?).ok().filter(|length| *length <= MAX_BLOCK_BYTES as u64);
        let length = length
            .ok_or_else(|| corruption_error(format!("a length exceeds {} MiB", MAX_BLOCK_BYTES >> 20)))?;
        let mut bytes = Vec::new();
        if (&mut self.input).take(length).read_to_end(&mut bytes)? as u64 != length {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(bytes)
    }

    /// The next block's number of records and its compressed bytes; `None` at the end of the file.
    pub(super) fn next_block(&mut self) -> io::Result<Option<(u64, Vec<u8>)>> {
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let count = self.read_long()?;
        let block = self.read_bytes()?;
        let has_marker = self.read_array::<SYNC_BYTES>()? == self.sync_marker;
        match u64::try_from(count) {
            Ok(count) if has_marker => Ok(Some((count, block))),
            _ => Err(corruption_error("a block is corrupt")),
        }
    }
}

/// Passes each record of a file to `on_record`.
pub fn read(file: &[u8], mut on_record: impl FnMut(&Datum<'_>) -> Result<(), String>) -> Result<(), String> {
    let describe = |error: io::Error| match error.kind() {
        ErrorKind::UnexpectedEof => "it is truncated".to_owned(),
        _ => error.to_string(),
    };
    let mut file = ContainerReader::new(file).map_err(describe)?;
    let writer_schema = WriterSchema::parse(&file.schema, NamedTypes::default())?;
    while let Some((count, stored)) = file.next_block().map_err(describe)? {
        let block = decompress_block(&file.codec, &stored)?;
        if count > block.len() as u64 {
            return Err("a block is corrupt".to_owned());
        }
        let mut records = Input(&block);
        for _ in 0..count {
            on_record(&records.read_datum((&writer_schema, &writer_schema.root), 0, &mut { MAX_VALUES })?)?;
        }
    }
    Ok(())
}

pub(super) fn decompress_block(codec: &[u8], block: &[u8]) -> Result<Vec<u8>, String> {
    let corrupt = |error: &dyn std::fmt::Display| format!("a block is corrupt: {error}");
    let too_long = || format!("a block has more than {MAX_BLOCK_BYTES} bytes");
    let reader: Box<dyn Read> = match codec {
        b"bzip2" => Box::new(bzip2::bufread::BzDecoder::new(block)),
        b"null" => Box::new(block),
        b"xz" => Box::new(lzma_rust2::XzReader::new_mem_limit(block, false, (MAX_BLOCK_BYTES >> 10) as u32)),
        b"deflate" => Box::new(flate2::read::DeflateDecoder::new(block)),
        b"zstandard" => Box::new(zstd::Decoder::with_buffer(block).map_err(|e| corrupt(&e))?),
        b"snappy" => {
            let (block, checksum) = block.split_last_chunk().ok_or("it is truncated")?;
            if snap::raw::decompress_len(block).map_err(|e| corrupt(&e))? > MAX_BLOCK_BYTES {
                return Err(too_long());
            }
            let decompressed = snap::raw::Decoder::new().decompress_vec(block).map_err(|e| corrupt(&e))?;
            let checksum_matches = crc32fast::hash(&decompressed).to_be_bytes() == *checksum;
            return if checksum_matches { Ok(decompressed) } else { Err(corrupt(&"its checksum is wrong")) };
        }
        other => {
            let other = String::from_utf8_lossy(other);
            return Err(format!(
                "it is compressed with {other}; bzip2, deflate, snappy, xz and zstandard can be read"
            ));
        }
    };

    let mut decompressed = Vec::new();
    reader.take(MAX_BLOCK_BYTES as u64 + 1).read_to_end(&mut decompressed).map_err(|e| corrupt(&e))?;
    if decompressed.len() > MAX_BLOCK_BYTES { Err(too_long()) } else { Ok(decompressed) }
}

/// Encodes records as a container file. Missing fields are NULL.
pub fn write<'s>(
    schema: &str,
    metadata: &[(&str, String)],
    records: impl Iterator<Item = Datum<'s>>,
) -> Result<Vec<u8>, String> {
    let writer_schema = WriterSchema::parse(schema, NamedTypes::default())?;
    let mut file = Vec::new();
    let sync = put_header(schema, "deflate", metadata, &mut file);

    let mut records = records.peekable();
    let mut block = Vec::new();
    let mut count = 0;
    while let Some(record) = records.next() {
        put_datum(&record, (&writer_schema, &writer_schema.root), &mut block)?;
        count += 1;
        if block.len() >= BLOCK_BYTES || records.peek().is_none() {
            let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
            let compressed = encoder.write_all(&block).and_then(|()| encoder.finish());
            put_long(std::mem::take(&mut count), &mut file);
            put_bytes(&compressed.map_err(|error| error.to_string())?, &mut file);
            file.extend(sync);
            block.clear();
        }
    }
    Ok(file)
}

/// Appends the header of a file, and returns its sync marker.
pub(super) fn put_header(
    schema: &str,
    codec: &str,
    metadata: &[(&str, String)],
    out: &mut Vec<u8>,
) -> [u8; SYNC_BYTES] {
    let start = out.len();
    out.extend(MAGIC);
    put_long(metadata.len() as i64 + 2, out);
    let standard_entries = [("avro.schema", schema), ("avro.codec", codec)];
    for (key, value) in metadata.iter().map(|(key, value)| (*key, value.as_str())).chain(standard_entries) {
        put_bytes(key.as_bytes(), out);
        put_bytes(value.as_bytes(), out);
    }
    out.push(0);

    let sync = xxhash_rust::xxh3::xxh3_128(&out[start..]).to_le_bytes();
    out.extend(sync);
    sync
}

pub(super) fn put_long(value: i64, out: &mut Vec<u8>) {
    let mut value = ((value << 1) ^ (value >> 63)) as u64;
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

pub(super) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_long(bytes.len() as i64, out);
    out.extend_from_slice(bytes);
}

fn put_datum(
    datum: &Datum<'_>,
    (writer_schema, schema): (&WriterSchema, &Schema),
    out: &mut Vec<u8>,
) -> Result<(), String> {
    match (writer_schema.resolve(schema), datum) {
        (Schema::Null, Datum::Null) => {}
        (Schema::Boolean, Datum::Boolean(value)) => out.push(u8::from(*value)),
        (Schema::Int(_) | Schema::Long(_), Datum::Long(value)) => put_long(*value, out),
        (Schema::Float, Datum::Double(value)) => out.extend((*value as f32).to_le_bytes()),
        (Schema::Double, Datum::Double(value)) => out.extend(value.to_le_bytes()),
        (Schema::Bytes(_) | Schema::Text, Datum::Bytes(bytes)) => put_bytes(bytes, out),
        (Schema::Fixed(length, _), Datum::Bytes(bytes)) if bytes.len() == *length => out.extend(bytes),
        (Schema::Union(branches), _) => {
            let branch_index =
                branches.iter().position(|branch| (*branch == Schema::Null) == (*datum == Datum::Null));
            let branch_index = branch_index.ok_or("a union has no branch for a value")?;
            put_long(branch_index as i64, out);
            put_datum(datum, (writer_schema, &branches[branch_index]), out)?;
        }
        (Schema::Array(item), Datum::Array(items)) => {
            if !items.is_empty() {
                put_long(items.len() as i64, out);
            }
            items.iter().try_for_each(|datum| put_datum(datum, (writer_schema, item), out))?;
            out.push(0);
        }
        (Schema::Record(fields), Datum::Record(_)) => {
            for RecordField { name, schema, .. } in fields.iter() {
                put_datum(datum.get(name), (writer_schema, schema), out)
                    .map_err(|why| format!("{name}: {why}"))?;
            }
        }
        _ => return Err("the value is missing, or has the wrong type".to_owned()),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_corrupt_files_do_not_panic() {
        let schema = r#"{"type": "record", "name": "r", "fields": [{"name": "a", "type": ["null", "long"]},
            {"name": "b", "type": {"type": "array", "items": "string"}}]}"#;
        let record = |at: i64| {
            let a = if at % 2 == 0 { Datum::Null } else { Datum::Long(i64::MIN / at) };
            Datum::Record(vec![("a", a), ("b", Datum::Array(vec![Datum::Bytes(vec![b'x'; 999]); 9]))])
        };

        let file = write(schema, &[], (0..20).map(record)).expect("the records are encoded");
        let mut count = 0;
        let check = |found: &Datum<'_>| {
            assert_eq!(format!("{found:?}"), format!("{:?}", record(count)));
            count += 1;
            Ok(())
        };
        assert_eq!(read(&file, check), Ok(()));
        assert_eq!(count, 20);

        assert!(read(&file[..file.len() - 1], |_| Ok(())).is_err());
        let small = write(schema, &[], (1..2).map(record)).expect("the records are encoded");
        let rejected = (0..small.len()).filter(|at| {
            let mut corrupt = small.clone();
            corrupt[*at] ^= 0xff;
            read(&corrupt, |_| Ok(())).is_err()
        });
        assert!(rejected.count() > small.len() / 2);
    }
}
