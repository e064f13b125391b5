//! Splits a change event into events of one row each.
//!
//! The update that corrects a malformed row still holds that row as its old image. Decoding the images
//! separately preserves the valid one.

use std::collections::BTreeMap;

use serde::de::{DeserializeOwned, IgnoredAny};

use super::{ChangeOptions, Dialect};
use crate::codec::RowEvent;

/// The members of an object. Their values remain text, so that no number loses digits.
type Members<'a> = BTreeMap<String, &'a [u8]>;

/// Parses the value at the start of `text`, and advances past it. Also returns the value's text.
fn take_value<'a, T: DeserializeOwned>(text: &mut &'a [u8]) -> Option<(T, &'a [u8])> {
    let mut values = serde_json::Deserializer::from_slice(text).into_iter();
    let value = values.next()?.ok()?;
    let (taken, rest) = text.split_at(values.byte_offset());
    *text = rest.trim_ascii_start();
    Some((value, taken.trim_ascii()))
}

fn members(object: &[u8]) -> Option<Members<'_>> {
    let mut rest = object.trim_ascii().strip_prefix(b"{")?.strip_suffix(b"}")?.trim_ascii();
    let mut members = Members::new();
    while !rest.is_empty() {
        let (name, _) = take_value(&mut rest)?;
        rest = rest.strip_prefix(b":")?;
        members.insert(name, take_value::<IgnoredAny>(&mut rest)?.1);
        if !rest.is_empty() {
            rest = rest.strip_prefix(b",")?;
        }
    }
    Some(members)
}

/// Parses an object, or an array of objects.
fn rows(text: &[u8]) -> Option<Vec<Members<'_>>> {
    let Some(elements) = text.strip_prefix(b"[") else { return Some(vec![members(text)?]) };
    let mut rest = elements.strip_suffix(b"]")?.trim_ascii();
    let mut rows = Vec::new();
    while !rest.is_empty() {
        rows.push(members(take_value::<IgnoredAny>(&mut rest)?.1)?);
        rest = rest.strip_prefix(b",").unwrap_or(rest);
    }
    Some(rows)
}

fn to_object(members: &Members<'_>) -> Vec<u8> {
    let member = |(name, value): (&String, &&[u8])| {
        [serde_json::json!(name).to_string().as_bytes(), b":", value].concat()
    };
    [b"{", Vec::from_iter(members.iter().map(member)).join(&b',').as_slice(), b"}"].concat()
}

/// The member names and operation codes of a dialect.
struct Envelope {
    operation: &'static str,
    /// The codes of an insert, an update and a delete.
    codes: [&'static str; 3],
    new_row: &'static str,
    old_row: &'static str,
    deleted_row: &'static str,
}

impl Envelope {
    fn of(dialect: &Dialect) -> Self {
        let with_images = |operation, codes| Self {
            operation,
            codes,
            new_row: "after",
            old_row: "before",
            deleted_row: "before",
        };
        let with_data =
            |codes| Self { operation: "type", codes, new_row: "data", old_row: "old", deleted_row: "data" };
        match dialect {
            Dialect::Debezium { .. } => with_images("op", ["c", "u", "d"]),
            Dialect::Ogg => with_images("op_type", ["I", "U", "D"]),
            Dialect::Canal { .. } => with_data(["INSERT", "UPDATE", "DELETE"]),
            Dialect::Maxwell => with_data(["insert", "update", "delete"]),
        }
    }

    /// The rows of an event, each with whether it is retracted.
    fn changes<'a>(&self, event: &Members<'a>) -> Option<Vec<(Members<'a>, bool)>> {
        let [insert, update, delete] = self.codes;
        let code: String = serde_json::from_slice(event.get(self.operation)?).ok()?;
        if code == delete {
            return Some(rows(event.get(self.deleted_row)?)?.into_iter().map(|row| (row, true)).collect());
        }

        let new_rows = rows(event.get(self.new_row)?)?;
        // Debezium marks the rows of its snapshot with `r`.
        if code == insert || code == "r" {
            return Some(new_rows.into_iter().map(|row| (row, false)).collect());
        }

        let old_rows = rows(event.get(self.old_row)?)?;
        if code != update || old_rows.len() != new_rows.len() {
            return None;
        }
        let omits_unchanged = self.old_row != self.deleted_row;
        let mut changes = Vec::new();
        for (old_values, new_row) in old_rows.into_iter().zip(new_rows) {
            let mut old_row = if omits_unchanged { new_row.clone() } else { Members::new() };
            old_row.extend(old_values);
            changes.extend([(old_row, true), (new_row, false)]);
        }
        Some(changes)
    }
}

impl ChangeOptions {
    /// Splits an event into one for each old and new row. Returns `None` if its envelope is malformed.
    pub(super) fn split_event(&self, document: &[u8]) -> Option<Vec<RowEvent>> {
        let envelope = Envelope::of(&self.dialect);
        let outer = members(document)?;
        let has_schema = matches!(self.dialect, Dialect::Debezium { with_schema: true });
        let mut payload = if has_schema { members(outer.get("payload")?)? } else { outer.clone() };
        let changes = envelope.changes(&payload).filter(|changes| !changes.is_empty())?;
        payload.retain(|name, _| name != envelope.new_row && name != envelope.old_row);

        let [insert, _, delete] = envelope.codes.map(|code| format!("\"{code}\""));
        let mut events = Vec::new();
        for (row, is_retraction) in changes {
            let row = to_object(&row);
            let image = match self.dialect {
                Dialect::Canal { .. } => [b"[", row.as_slice(), b"]"].concat(),
                _ => row.clone(),
            };
            let (code, name) =
                if is_retraction { (&delete, envelope.deleted_row) } else { (&insert, envelope.new_row) };

            let mut payload = payload.clone();
            payload.insert(envelope.operation.to_owned(), code.as_bytes());
            payload.insert(name.to_owned(), &image);
            let mut event = to_object(&payload);
            if has_schema {
                let mut outer = outer.clone();
                outer.insert("payload".to_owned(), &event);
                event = to_object(&outer);
            }
            events.push(RowEvent { event, row, is_retraction });
        }
        Some(events)
    }
}
