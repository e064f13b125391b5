//! State schema evolution: how a checkpoint describes a state's types, and how state is read after its types
//! have changed.
//!
//! A state is stored with a layout text that contains the fingerprints of its types. If a fingerprint is
//! truncated or ambiguous, the full [schema](super::schema) is stored too. Invariant: state with a different
//! layout text is read through its schema, or rejected.

use std::cell::RefCell;

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::data::codec::{self, DroppedFields};
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateKind, StateWriter};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind};

use super::fingerprint::{describe, schema};
use super::schema::{Schema, parse, read};
use crate::Data;

/// Name and fingerprint of the union state with the schemas of an operator's types.
const TYPES_STATE: (&str, &str) = ("$types", "types v1");

/// Builds a state's layout text from literal words and type fingerprints.
#[derive(Debug, Clone, Default)]
pub(crate) struct Layout {
    text: String,
    tokens: Vec<LayoutToken>,
    /// Truncated or ambiguous fingerprints, with their full schemas.
    explicit_schemas: Vec<(String, Schema)>,
    /// Whether some fingerprint covers only part of its type, so that the type can change without changing
    /// the layout text.
    is_partial: bool,
}

#[derive(Debug, Clone)]
enum LayoutToken {
    Literal(String),
    Type,
}

impl Layout {
    /// Rebuilds the layout of a restored state, so that the state can be checkpointed again unchanged.
    pub(crate) fn from_restored(restored: &RestoredState, text: &str) -> OperatorResult<Self> {
        let mut explicit_schemas = read_stored_types(restored)?;
        explicit_schemas.retain(|(fingerprint, _)| text.contains(fingerprint.as_str()));
        Ok(Self { text: text.to_owned(), explicit_schemas, ..Self::default() })
    }

    /// Appends literal text.
    pub(crate) fn literal(mut self, literal: &str) -> Self {
        self.text.push_str(literal);
        self.tokens.push(LayoutToken::Literal(literal.to_owned()));
        self
    }

    /// Adds the fingerprint of a type.
    pub(crate) fn of<T: Data>(mut self) -> Self {
        let (text, is_whole) = describe::<T>();
        self.is_partial |= !is_whole;
        self.text.push_str(&text);
        self.tokens.push(LayoutToken::Type);
        if let Some(schema) = schema::<T>()
            && parse(&text).is_none_or(|(parsed, rest)| parsed != schema || !rest.is_empty())
        {
            self.explicit_schemas.push((text, schema));
        }
        self
    }

    /// Returns the layout text.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Writes the schemas that cannot be derived from the layout text. Every subtask writes them, because it
    /// may be the only subtask with state.
    pub(crate) fn write_types(&self, writer: &mut StateWriter<'_>) -> OperatorResult<()> {
        for entry in &self.explicit_schemas {
            let item = postcard::to_vec(entry).map_err(OperatorError::fatal)?;
            writer.union(TYPES_STATE.0, TYPES_STATE.1, item);
        }
        Ok(())
    }

    /// Creates the decoder for the restored state `name`. `entry_schema` builds an entry's schema from the
    /// schemas of the layout's types, in order.
    pub(crate) fn decoder<const N: usize>(
        &self,
        restored: &RestoredState,
        (name, kind): (&str, StateKind),
        entry_schema: impl FnOnce([Schema; N]) -> Schema,
    ) -> OperatorResult<StateDecoder> {
        let exact = self.exact_decoder(restored);
        let stored_layout = match restored.written_as(name, kind) {
            Some(stored_layout) if stored_layout != self.text || self.is_partial => stored_layout,
            _ => return Ok(exact),
        };

        let stored_types = read_stored_types(restored)?;
        let is_unchanged = |current: &(String, Schema)| {
            stored_types.contains(current) || !stored_types.iter().any(|(text, _)| *text == current.0)
        };
        if stored_layout == self.text && self.explicit_schemas.iter().all(is_unchanged) {
            return Ok(exact);
        }

        let schemas = self.schemas(stored_layout, &stored_types);
        let schemas = schemas.and_then(|schemas| <[Schema; N]>::try_from(schemas).ok());
        // If the stored schemas cannot be recovered, expect the current layout text, so that reading rejects
        // the mismatch.
        let Some(schemas) = schemas else { return Ok(exact) };
        Ok(StateDecoder {
            stored_layout: stored_layout.to_owned(),
            schema: Some(entry_schema(schemas)),
            ..exact
        })
    }

    /// Creates a decoder for state that was written with exactly this layout.
    pub(crate) fn exact_decoder(&self, restored: &RestoredState) -> StateDecoder {
        StateDecoder {
            stored_layout: self.text.clone(),
            current_layout: self.text.clone(),
            schema: None,
            dropped: RefCell::default(),
            may_drop_fields: restored.allows_non_restored_state,
        }
    }

    /// Extracts the type schemas from a stored layout text with the same structure as this one.
    fn schemas(&self, stored_layout: &str, stored_types: &[(String, Schema)]) -> Option<Vec<Schema>> {
        let mut rest = stored_layout;
        let mut schemas = Vec::new();
        for token in &self.tokens {
            match token {
                LayoutToken::Literal(literal) => rest = rest.strip_prefix(literal.as_str())?,
                LayoutToken::Type => {
                    let candidates = stored_types.iter().filter(|(text, _)| rest.starts_with(text.as_str()));
                    let (schema, after) = match candidates.max_by_key(|(text, _)| text.len()) {
                        Some((text, schema)) => {
                            let is_ambiguous =
                                stored_types.iter().any(|other| other.0 == *text && other.1 != *schema);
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

/// Reads the deduplicated `(fingerprint, schema)` pairs from an operator's [`TYPES_STATE`].
fn read_stored_types(restored: &RestoredState) -> OperatorResult<Vec<(String, Schema)>> {
    let mut items: Vec<&[u8]> = restored.union(TYPES_STATE.0, TYPES_STATE.1)?.collect();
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
    stored_layout: String,
    current_layout: String,
    /// The stored schema, or `None` if the types are unchanged.
    schema: Option<Schema>,
    /// The stored fields that the current type lacks. Each is reported once.
    dropped: RefCell<DroppedFields>,
    may_drop_fields: bool,
}

impl StateDecoder {
    /// Returns the state's layout text in the checkpoint.
    pub(crate) fn stored_layout(&self) -> &str {
        &self.stored_layout
    }

    /// Whether the stored types are the current ones.
    pub(crate) fn is_exact(&self) -> bool {
        self.schema.is_none()
    }

    /// Reads an item of the state `name`.
    pub(crate) fn read<T: Data>(&self, name: &str, bytes: &[u8]) -> OperatorResult<T> {
        Ok(self.read_entry(name, bytes)?.0)
    }

    /// Reads a frame of the state `name` that is a list of entries.
    pub(crate) fn read_list<T: Data>(&self, name: &str, frame: &[u8]) -> OperatorResult<Vec<T>> {
        let (count, mut rest) = postcard::take_from_bytes::<usize>(frame)
            .map_err(|e| self.decode_error(name, &e.to_string(), false))?;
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
        let reported_count = dropped.names.len();
        let is_tagged = codec::is_tagged(bytes);
        let entry = match &self.schema {
            Some(schema) if !is_tagged => read(schema, bytes, &mut dropped.names),
            _ => codec::decode(bytes).map_err(|e| e.to_string()),
        };

        let entry =
            entry.map_err(|reason| self.decode_error(name, &reason, is_tagged || self.schema.is_some()))?;
        if is_tagged {
            let stored = &bytes[..bytes.len() - entry.1.len()];
            dropped.compare(stored, &entry.0).map_err(|e| self.decode_error(name, &e.to_string(), true))?;
        }

        if let Some(field) = dropped.names.first().filter(|_| !self.may_drop_fields) {
            return Err(OperatorError::fatal(format!(
                "state `{name}` has the stored field `{field}`, which the current type does not read. If it was renamed, \
                 add #[serde(alias = \"{field}\")]; to drop it, start the program with --allow-non-restored-state"
            )));
        }
        for field in &dropped.names[reported_count..] {
            notice::warn(
                WarningKind::Chosen(OptIn::AllowNonRestoredState),
                format_args!(
                    "state `{name}`: the stored field `{field}` is dropped, because the current type does not read it"
                ),
            );
        }
        Ok(entry)
    }

    #[cold]
    fn decode_error(&self, name: &str, reason: &str, is_read_by_name: bool) -> OperatorError {
        let Self { stored_layout, current_layout, .. } = self;
        OperatorError::fatal(match is_read_by_name {
            true => format!(
                "state `{name}` was written as `{stored_layout}`, and cannot be read as `{current_layout}`: {reason}. A new field needs \
                 #[serde(default)], or must be an Option; for other changes, register a conversion with \
                 StateDescriptor::migrate"
            ),
            false => format!("state `{name}` in the checkpoint is corrupt: {reason}"),
        })
    }
}

#[cfg(test)]
mod tests;
