//! An index of the byte ranges of the JSON values in a column, with which the JSON functions need no tree.
//!
//! The index is built in one pass without allocating per row. Each thread caches the index of its latest
//! column, so several calls on one column parse each row once.
//!
//! Invariant: invalid or unusual documents fall back to the full parser, [`Json`](super::json_text::Json), so
//! the index never changes a result.

mod path;
mod scanner;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use arrow::array::{Array, ArrayRef, AsArray, StringArray};

pub(crate) use self::path::{IndexedPath, Miss};
use self::scanner::Entry;
use super::json_text::{format_number, is_canonical_number, utf16_order, write_text};
use crate::batch_size::array_bytes;
use crate::expr::ColumnarValue;
use crate::expr::eval::Args;

/// Maximum size of an indexed column. An index takes at most six times the bytes of its column.
const MAX_COLUMN_BYTES: usize = 16 << 20;

/// Maximum number of entries of an index that is cached for the next call.
const MAX_CACHED_ENTRIES: usize = 1 << 20;

/// Marks a row that is not indexed.
const NO_ROOT: u32 = u32::MAX;

thread_local! {
    static CACHED_INDEX: RefCell<ColumnIndex> = RefCell::default();
    static DOCUMENT_ENTRIES: RefCell<Vec<Entry>> = RefCell::default();
}

/// Applies `select` to the object or array that makes up all of `text`, and returns the source text of the
/// selected value.
///
/// # Errors
/// [`Miss::Unknown`] if the document needs the full parser, and [`Miss::NoMatch`] if nothing is selected.
pub(crate) fn select_in_document(
    text: &str,
    select: impl FnOnce(Node<'_>) -> Option<Node<'_>>,
) -> Result<&str, Miss> {
    let selected = with_document(text, |root| select(root).map(Node::entry)).ok_or(Miss::Unknown)?;
    let Entry { start, end, .. } = selected.ok_or(Miss::NoMatch)?;
    Ok(&text[start as usize..end as usize])
}

/// Applies `read` to the object or array that makes up all of `text`. Returns `None` if the document needs
/// the full parser. `read` must not index another document.
pub(crate) fn with_document<R>(text: &str, read: impl FnOnce(Node<'_>) -> R) -> Option<R> {
    DOCUMENT_ENTRIES.with_borrow_mut(|entries| {
        entries.clear();
        // An entry has at least one byte of text, so this bounds the retained buffer.
        let is_indexed = text.len() <= MAX_CACHED_ENTRIES && scanner::scan(text, entries);
        if !is_indexed || entries[0].end as usize != text.trim_end_matches([' ', '\t', '\n', '\r']).len() {
            return None;
        }
        Some(read(Node { text, entries, at: 0 }))
    })
}

#[derive(Default)]
struct ColumnIndex {
    /// The indexed column. The weak reference keeps its address from being reused.
    column: Option<Weak<dyn Array>>,
    /// The index in `entries` of each row's top-level value, or [`NO_ROOT`].
    roots: Vec<u32>,
    entries: Vec<Entry>,
}

impl ColumnIndex {
    fn build(&mut self, texts: &StringArray) {
        crate::work::count(texts.len());
        self.roots.clear();
        self.entries.clear();
        for text in texts {
            let root = self.entries.len() as u32;
            let is_indexed = scanner::scan(text.unwrap_or(""), &mut self.entries);
            self.roots.push(if is_indexed { root } else { NO_ROOT });
        }
    }
}

/// A column of JSON documents with its index.
pub(super) struct IndexedColumn<'a> {
    texts: &'a StringArray,
    index: ColumnIndex,
}

impl<'a> IndexedColumn<'a> {
    /// Indexes the first argument of a call. Returns `None` for a constant, or a column that is too large.
    pub(super) fn new(args: &Args<'a>) -> Option<Self> {
        let [ColumnarValue::Array(column), ..] = args.values else { return None };
        Self::of(column)
    }

    fn of(column: &'a ArrayRef) -> Option<Self> {
        if array_bytes(column) > MAX_COLUMN_BYTES {
            return None;
        }

        let texts = column.as_string::<i32>();
        let mut index = CACHED_INDEX.take();
        let identity = Arc::downgrade(column);
        if !index.column.as_ref().is_some_and(|cached| cached.ptr_eq(&identity)) {
            index.build(texts);
            index.column = Some(identity);
        }
        Some(Self { texts, index })
    }

    /// The object or array in a row. Returns `None` if the row needs the full parser.
    pub(super) fn root(&self, row: usize) -> Option<Node<'_>> {
        let at = self.index.roots[row];
        (at != NO_ROOT).then(|| Node { text: self.texts.value(row), entries: &self.index.entries, at })
    }
}

impl Drop for IndexedColumn<'_> {
    fn drop(&mut self) {
        if self.index.entries.len() <= MAX_CACHED_ENTRIES {
            CACHED_INDEX.set(std::mem::take(&mut self.index));
        }
    }
}

/// A value, or the name of a field, in an indexed document.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a> {
    /// The whole document.
    text: &'a str,
    entries: &'a [Entry],
    at: u32,
}

impl<'a> Node<'a> {
    fn entry(self) -> Entry {
        self.entries[self.at as usize]
    }

    /// The value as it is written in the document.
    pub(crate) fn source(self) -> &'a str {
        let Entry { start, end, .. } = self.entry();
        &self.text[start as usize..end as usize]
    }

    /// The first byte of the value, which identifies its kind.
    fn first_byte(self) -> u8 {
        self.text.as_bytes()[self.entry().start as usize]
    }

    pub(super) fn is_null(self) -> bool {
        self.first_byte() == b'n'
    }

    pub(crate) fn is_array(self) -> bool {
        self.first_byte() == b'['
    }

    pub(super) fn is_container(self) -> bool {
        matches!(self.first_byte(), b'[' | b'{')
    }

    /// The elements of an array, or the values of an object. A scalar has none.
    pub(crate) fn children(self) -> impl Iterator<Item = Self> {
        let name_entries = u32::from(self.first_byte() == b'{');
        let end = self.entry().next;
        let child_at = move |at: u32| (at < end).then_some(Self { at: at + name_entries, ..self });
        std::iter::successors(child_at(self.at + 1), move |child| child_at(child.entry().next))
    }

    /// The element of an array at a position that counts from 0, or from the end if it is negative.
    pub(crate) fn element(self, position: i64) -> Option<Self> {
        if !self.is_array() {
            return None;
        }
        let length = if position < 0 { self.children().count() as i64 } else { 0 };
        self.children().nth(usize::try_from(length + position).ok()?)
    }

    /// The value of an object's field. The last duplicate wins.
    #[inline]
    pub(crate) fn field(self, name: &str) -> Option<Self> {
        if self.first_byte() != b'{' {
            return None;
        }
        let text = self.text.as_bytes();
        let entries = &self.entries[..self.entry().next as usize];
        let mut key = self.at as usize + 1;
        let mut found = None;
        while let Some([Entry { start, end, .. }, value, ..]) = entries.get(key..) {
            // Names are short, so an inline comparison is faster than a call to `memcmp`.
            let is_equal = || text[*start as usize + 1..].iter().zip(name.as_bytes()).all(|(a, b)| a == b);
            if (end - start) as usize == name.len() + 2 && is_equal() {
                found = Some(key as u32 + 1);
            }
            key = value.next as usize;
        }
        found.map(|at| Self { at, ..self })
    }

    /// The name of the field that has this value. Indexed names have no escapes.
    pub(crate) fn name(self) -> &'a str {
        let Entry { start, end, .. } = self.entries[self.at as usize - 1];
        &self.text[start as usize + 1..end as usize - 1]
    }
}

/// Serializes indexed values as the full parser does. Its methods return `None` if that parser is needed, and
/// may leave partial output then.
pub(crate) struct NodeWriter<'a> {
    /// Appends a number, given its source text.
    write_number: fn(&str, &mut String),
    /// The sorted fields of the objects that are being written, outermost first.
    fields: Vec<(&'a str, Node<'a>)>,
}

impl Default for NodeWriter<'_> {
    fn default() -> Self {
        Self::with_numbers(|source, out| {
            if is_canonical_number(source) {
                out.push_str(source);
            } else {
                out.push_str(&format_number(source));
            }
        })
    }
}

impl<'a> NodeWriter<'a> {
    /// Creates a writer with its own format for numbers.
    pub(super) fn with_numbers(write_number: fn(&str, &mut String)) -> Self {
        Self { write_number, fields: Vec::new() }
    }

    /// Appends a string without its quotes and escapes, and any other value as JSON.
    pub(super) fn write_unquoted(&mut self, node: Node<'a>, out: &mut String) -> Option<()> {
        let source = node.source();
        match source.as_bytes() {
            [b'"', inner @ .., _] if !inner.contains(&b'\\') => out.push_str(&source[1..source.len() - 1]),
            [b'"', ..] => out.push_str(&unescape(source)?),
            _ => self.write(node, out)?,
        }
        Some(())
    }

    /// Appends a value as JSON. An object with duplicate names needs the full parser.
    pub(super) fn write(&mut self, node: Node<'a>, out: &mut String) -> Option<()> {
        let source = node.source();
        match node.first_byte() {
            b'{' => {
                let first = self.fields.len();
                let written = self.write_object(node, out);
                self.fields.truncate(first);
                written?;
            }
            b'[' => {
                out.push('[');
                for element in node.children() {
                    self.write(element, out)?;
                    out.push(',');
                }
                close(']', out);
            }
            b'"' if source.as_bytes().contains(&b'\\') => write_text(&unescape(source)?, out),
            b'"' | b't' | b'f' | b'n' => out.push_str(source),
            _ => (self.write_number)(source, out),
        }
        Some(())
    }

    fn write_object(&mut self, object: Node<'a>, out: &mut String) -> Option<()> {
        let first = self.fields.len();
        self.fields.extend(object.children().map(|value| (value.name(), value)));
        self.fields[first..].sort_unstable_by(|x, y| utf16_order(x.0, y.0));

        out.push('{');
        for position in first..self.fields.len() {
            let (name, value) = self.fields[position];
            if position > first && self.fields[position - 1].0 == name {
                return None;
            }
            out.push('"');
            out.push_str(name);
            out.push_str("\":");
            self.write(value, out)?;
            out.push(',');
        }
        close('}', out);
        Some(())
    }
}

/// Ends a container whose members are each followed by a comma.
fn close(bracket: char, out: &mut String) {
    if out.ends_with(',') {
        out.pop();
    }
    out.push(bracket);
}

/// The value of a quoted JSON string.
fn unescape(source: &str) -> Option<String> {
    serde_json::from_str(source).ok()
}
