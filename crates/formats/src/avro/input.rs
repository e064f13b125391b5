//! Reads the primitives of Avro's binary encoding, and skips whole values.

use super::schema::{Schema, WriterSchema};

/// Maximum nesting depth of values. Types can be recursive.
pub(super) const MAX_DEPTH: usize = 1000;

/// Maximum size of a variable-length integer.
const MAX_LONG_BYTES: usize = 10;

const TRUNCATED_MESSAGE: &str = "it ends too early";

/// The unread bytes of a record.
pub(super) struct Input<'a> {
    pub(super) bytes: &'a [u8],
    writer_schema: &'a WriterSchema,
    /// Whether a value of the current field has lost digits in its column.
    pub(super) has_rounded: bool,
}

impl<'a> Input<'a> {
    pub(super) fn new(bytes: &'a [u8], writer_schema: &'a WriterSchema) -> Self {
        Self { bytes, writer_schema, has_rounded: false }
    }

    #[inline]
    pub(super) fn take(&mut self, count: usize) -> Result<&'a [u8], &'static str> {
        let (taken, rest) = self.bytes.split_at_checked(count).ok_or(TRUNCATED_MESSAGE)?;
        self.bytes = rest;
        Ok(taken)
    }

    #[inline]
    pub(super) fn take_array<const N: usize>(&mut self) -> Result<[u8; N], &'static str> {
        self.take(N)?.try_into().map_err(|_| TRUNCATED_MESSAGE)
    }

    #[inline]
    pub(super) fn read_long(&mut self) -> Result<i64, &'static str> {
        let mut value = 0u64;
        for at in 0..MAX_LONG_BYTES {
            let byte = *self.bytes.get(at).ok_or(TRUNCATED_MESSAGE)?;
            value |= u64::from(byte & 0x7f) << (7 * at);
            if byte < 0x80 {
                self.bytes = &self.bytes[at + 1..];
                return Ok((value >> 1) as i64 ^ -((value & 1) as i64));
            }
        }
        Err("a number has too many bytes")
    }

    #[inline]
    pub(super) fn read_bytes(&mut self) -> Result<&'a [u8], &'static str> {
        let length = usize::try_from(self.read_long()?).map_err(|_| "a length is negative")?;
        self.take(length)
    }

    /// Calls `item` for each item of an array or a map.
    pub(super) fn for_each_item(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        loop {
            let count = self.read_long()?;
            if count < 0 {
                // Skip the block's size in bytes.
                self.read_long()?;
            }
            // Bound the work by the input size. Only arrays of NULLs can have more items than bytes.
            if count.unsigned_abs() > self.bytes.len() as u64 {
                let items = count.unsigned_abs();
                let bytes = self.bytes.len();
                return Err(format!("an array has {items} items in {bytes} bytes"));
            }
            if count == 0 {
                return Ok(());
            }
            (0..count.unsigned_abs()).try_for_each(|_| item(self))?;
        }
    }

    /// Reads the index of a union's branch or an enum's symbol, and returns that item.
    #[inline]
    pub(super) fn read_choice<'c, T>(&mut self, choices: &'c [T]) -> Result<&'c T, &'static str> {
        let choice = usize::try_from(self.read_long()?).ok().and_then(|at| choices.get(at));
        choice.ok_or("a union has no such branch, or an enum no such symbol")
    }

    /// Returns the type of the next value. For a union, this reads the index of the branch.
    #[inline]
    pub(super) fn read_type<'s>(&mut self, mut schema: &'s Schema) -> Result<&'s Schema, &'static str>
    where
        'a: 's,
    {
        while let Schema::Union(branches) = schema {
            schema = self.read_choice(branches)?;
        }
        Ok(self.writer_schema.resolve(schema))
    }

    /// Skips a value that is nested in `depth` others.
    pub(super) fn skip(&mut self, schema: &Schema, depth: usize) -> Result<(), String> {
        if depth > MAX_DEPTH {
            return Err(format!("its values are nested more than {MAX_DEPTH} deep"));
        }
        let skipped = match self.read_type(schema)? {
            Schema::Null | Schema::Union(_) | Schema::Named(_) => Ok(()),
            Schema::Boolean => self.take(1).map(drop),
            Schema::Int(_) | Schema::Long(_) | Schema::Enum(_) => self.read_long().map(drop),
            Schema::Float => self.take(4).map(drop),
            Schema::Double => self.take(8).map(drop),
            Schema::Text | Schema::Bytes(_) => self.read_bytes().map(drop),
            Schema::Fixed(size, _) => self.take(*size).map(drop),
            Schema::Array(item) => return self.for_each_item(|input| input.skip(item, depth + 1)),
            Schema::Map(value) => {
                return self.for_each_item(|input| {
                    input.read_bytes()?;
                    input.skip(value, depth + 1)
                });
            }
            Schema::Record(fields) => {
                for field in fields.iter() {
                    self.skip(&field.schema, depth + 1)?;
                }
                Ok(())
            }
        };
        Ok(skipped?)
    }

    /// Fails unless the whole message has been read.
    pub(super) fn expect_end(&self) -> Result<(), String> {
        match self.bytes.len() {
            0 => Ok(()),
            count => {
                Err(format!("{count} bytes remain after the record: it was written with another schema"))
            }
        }
    }
}
