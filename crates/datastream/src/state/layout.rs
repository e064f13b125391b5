//! State schema evolution: how a checkpoint describes a state's types, and how state is read after its types
//! have changed.
//!
//! A state is stored with a layout text that contains the fingerprints of its types. If a fingerprint is
//! truncated or ambiguous, the full [schema](super::schema) is stored too. Invariant: state with a different
//! layout text is read through its schema, or rejected.

use std::cell::RefCell;

use streamkeeper_dataflow::codec::{self, DroppedFields};
use streamkeeper_dataflow::state::{RestoredState, StateKind, StateWriter};
use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};

use super::fingerprint::{describe, schema};
use super::schema::{Schema, parse, read};
use crate::Data;

/// Name and fingerprint of the union state with the schemas of an operator's types.
const TYPES: (&str, &str) = ("$types", "types v1");

/// Builds a state's layout text from literal words and type fingerprints.
#[derive(Debug, Clone, Default)]
pub(crate) struct Layout {
    text: String,
    pieces: Vec<LayoutToken>,
    /// Truncated or ambiguous fingerprints, with their full schemas.
    unsaid: Vec<(String, Schema)>,
    /// A fingerprint covers only part of its type, which can therefore change under the same text.
    is_partial: bool,
}

#[derive(Debug, Clone)]
enum LayoutToken {
    Words(String),
    Type,
}

impl Layout {
    /// The layout under which `restored` has a state, to write that state again unchanged.
    pub(crate) fn stored(restored: &RestoredState, text: &str) -> OperatorResult<Self> {
        let mut unsaid = types(restored)?;
        unsaid.retain(|(fingerprint, _)| text.contains(fingerprint.as_str()));
        Ok(Self { text: text.to_owned(), unsaid, ..Self::default() })
    }

    /// Appends literal text.
    pub(crate) fn words(mut self, words: &str) -> Self {
        self.text.push_str(words);
        self.pieces.push(LayoutToken::Words(words.to_owned()));
        self
    }

    /// Adds the fingerprint of a type.
    pub(crate) fn of<T: Data>(mut self) -> Self {
        let (text, is_whole) = describe::<T>();
        self.is_partial |= !is_whole;
        self.text.push_str(&text);
        self.pieces.push(LayoutToken::Type);
        if let Some(schema) = schema::<T>()
            && parse(&text).is_none_or(|(said, rest)| said != schema || !rest.is_empty())
        {
            self.unsaid.push((text, schema));
        }
        self
    }

    /// Returns the layout text.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Writes the schemas that cannot be derived from the text. Every subtask does so, since any may be the
    /// only one with state.
    pub(crate) fn write_types(&self, writer: &mut StateWriter<'_>) -> OperatorResult<()> {
        for unsaid in &self.unsaid {
            let item = postcard::to_allocvec(unsaid).map_err(OperatorError::fatal)?;
            writer.union(TYPES.0, TYPES.1, item);
        }
        Ok(())
    }

    /// Creates the decoder for the restored state `name`. `whole` builds an entry's schema from the schemas
    /// of the layout's types, in order.
    pub(crate) fn reading<const N: usize>(
        &self,
        restored: &RestoredState,
        (name, kind): (&str, StateKind),
        whole: impl FnOnce([Schema; N]) -> Schema,
    ) -> OperatorResult<StateDecoder> {
        let written =
            restored.written_as(name, kind).filter(|written| *written != self.text || self.is_partial);
        let Some(written) = written else { return Ok(self.as_it_is()) };
        let known = types(restored)?;
        let is_unchanged =
            |own: &(String, Schema)| known.contains(own) || !known.iter().any(|(text, _)| *text == own.0);
        if written == self.text && self.unsaid.iter().all(is_unchanged) {
            return Ok(self.as_it_is());
        }
        let schemas = self.schemas(written, &known);
        let schemas = schemas.and_then(|schemas| <[Schema; N]>::try_from(schemas).ok());
        // Without schemas, use the current layout text, so that the mismatch is rejected on read.
        Ok(schemas.map_or_else(
            || self.as_it_is(),
            |schemas| StateDecoder {
                written: written.to_owned(),
                schema: Some(whole(schemas)),
                ..self.as_it_is()
            },
        ))
    }

    /// Creates a decoder for state that was written with exactly this layout.
    pub(crate) fn as_it_is(&self) -> StateDecoder {
        StateDecoder {
            written: self.text.clone(),
            now: self.text.clone(),
            schema: None,
            dropped: RefCell::default(),
        }
    }

    /// Extracts the type schemas from a stored layout text with the same structure as this one.
    fn schemas(&self, written: &str, known: &[(String, Schema)]) -> Option<Vec<Schema>> {
        let (mut rest, mut schemas) = (written, Vec::new());
        for piece in &self.pieces {
            match piece {
                LayoutToken::Words(words) => rest = rest.strip_prefix(words.as_str())?,
                LayoutToken::Type => {
                    let named = known.iter().filter(|(text, _)| rest.starts_with(text.as_str()));
                    let (schema, after) = match named.max_by_key(|(text, _)| text.len()) {
                        Some((text, schema)) => {
                            let is_ambiguous =
                                known.iter().any(|other| other.0 == *text && other.1 != *schema);
                            (if is_ambiguous { Schema::Opaque } else { schema.clone() }, &rest[text.len()..])
                        }
                        None => parse(rest)?,
                    };
                    schemas.push(schema);
                    rest = after;
                }
            }
        }
        rest.is_empty().then_some(schemas)
    }
}

/// The fingerprints and schemas that are stored beside an operator's states, each pair once.
fn types(restored: &RestoredState) -> OperatorResult<Vec<(String, Schema)>> {
    let mut items: Vec<&[u8]> = restored.union(TYPES.0, TYPES.1)?.collect();
    items.sort_unstable();
    items.dedup();
    let decode = |item: &[u8]| {
        postcard::from_bytes(item)
            .map_err(|e| OperatorError::fatal(format!("a type schema in the checkpoint is corrupt: {e}")))
    };
    items.into_iter().map(decode).collect()
}

/// Decodes the stored entries of a state, through their schema if the types have changed.
#[derive(Debug, Clone)]
pub(crate) struct StateDecoder {
    written: String,
    now: String,
    /// The stored schema, or `None` if the types are unchanged.
    schema: Option<Schema>,
    /// The stored fields that the current type lacks. Each is reported once.
    dropped: RefCell<DroppedFields>,
}

impl StateDecoder {
    /// Returns the state's layout text in the checkpoint.
    pub(crate) fn written(&self) -> &str {
        &self.written
    }

    /// Reads an item of the state `name`.
    pub(crate) fn read<T: Data>(&self, name: &str, bytes: &[u8]) -> OperatorResult<T> {
        Ok(self.read_entry(name, bytes)?.0)
    }

    /// Reads a frame of the state `name` that is a list of entries.
    pub(crate) fn read_list<T: Data>(&self, name: &str, frame: &[u8]) -> OperatorResult<Vec<T>> {
        let (count, mut rest) = postcard::take_from_bytes::<usize>(frame)
            .map_err(|e| self.failed(name, &e.to_string(), false))?;
        let mut entries = Vec::with_capacity(count.min(frame.len()));
        for _ in 0..count {
            let (entry, after) = self.read_entry(name, rest)?;
            entries.push(entry);
            rest = after;
        }
        Ok(entries)
    }

    fn read_entry<'a, T: Data>(&self, name: &str, bytes: &'a [u8]) -> OperatorResult<(T, &'a [u8])> {
        let mut dropped = self.dropped.borrow_mut();
        let (reported, is_tagged) = (dropped.names.len(), codec::is_tagged(bytes));
        let entry = match &self.schema {
            Some(schema) if !is_tagged => read(schema, bytes, &mut dropped.names),
            _ => codec::decode(bytes).map_err(|e| e.to_string()),
        };
        let entry = entry.map_err(|reason| self.failed(name, &reason, is_tagged || self.schema.is_some()))?;
        if is_tagged {
            let stored = &bytes[..bytes.len() - entry.1.len()];
            dropped.compare(stored, &entry.0).map_err(|e| self.failed(name, &e.to_string(), true))?;
        }
        for field in &dropped.names[reported..] {
            notice::warn(format_args!(
                "state `{name}`: the stored field `{field}` is dropped, because the current type does not read it. If it was \
                 renamed, add #[serde(alias = \"{field}\")] and restore from the same checkpoint again"
            ));
        }
        Ok(entry)
    }

    #[cold]
    fn failed(&self, name: &str, reason: &str, is_read_by_name: bool) -> OperatorError {
        let Self { written, now, .. } = self;
        OperatorError::fatal(match is_read_by_name {
            true => format!(
                "state `{name}` was written as `{written}`, and cannot be read as `{now}`: {reason}. A new field needs \
                 #[serde(default)], or must be an Option; for other changes, register a conversion with \
                 StateDescriptor::migrate"
            ),
            false => format!("state `{name}` in the checkpoint is corrupt: {reason}"),
        })
    }
}

#[cfg(test)]
mod tests;
