//! Stores the rows of a [graph](super::cascade_graph)'s nodes, and finds them by their foreign keys.
//!
//! ```text
//! entry      position                    suffix                     value
//! marker     node                        empty                      empty
//! row        node, hash of the identity  0, identity                number of equal rows, values
//! reference  node, hash of the parent    1, that hash, row suffix   empty
//! ```
//!
//! An identity is a row's key, or else its SHA-256. Values are the server's text. A reference is only a hint, and
//! is checked against its row.
//!
//! Invariant: each stored row has a reference for each of its parents, because a scan skips stored rows.

use std::collections::BTreeSet;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use streamkeeper_dataflow::data::key_group::hash_bytes;
use streamkeeper_dataflow::spill::runs::{KeyRange, OwnedKey};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::zone::Zone;

use super::cascade_graph::{Action, Node, NodeId, RowCursor};
use super::collations::Collations;
use super::foreign_keys::ForeignKey;
use super::layout::TableLayout;
use super::progress::{KeyColumn, SnapshotProgress, Table};
use super::projection::TableProjection;
use super::server::Server;
use super::statements::Catalog;
use crate::db::cdc::{RESNAPSHOT, StoreWriter};
use crate::db::values::{Row, TextRows};

const ROW_TAG: u8 = 0;
const REFERENCE_TAG: u8 = 1;
/// A value starts with its length, or with one of these bytes.
const NULL_TAG: u8 = 255;
const LONG_VALUE_TAG: u8 = 254;

/// The number of rows that a cascade changes at a time.
const PAGE_ROWS: usize = 256;

/// The positions of a node's columns in its rows.
pub(super) struct RowFormat {
    pub(super) node: NodeId,
    pub(super) width: usize,
    pub(super) key: Vec<usize>,
    pub(super) foreign_keys: Vec<(ForeignKey, Vec<usize>)>,
    pub(super) projection: TableProjection,
}

impl Node {
    /// Selects the stored columns from rows with this layout. Only key columns must exist.
    pub(super) fn projection(
        &self,
        layout: Arc<TableLayout>,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<TableProjection> {
        let required = self.key_columns();
        let optional = self.columns.iter().filter(|name| !required.contains(name));
        let optional = BTreeSet::from_iter(optional.map(|name| (self.table.clone(), name.clone())));

        let read = SnapshotProgress::UpTo { key: self.key.clone(), last: Vec::new() };
        let table = Table { name: self.table.clone(), layout, assumed: None, read };
        TableProjection::new(&table, &[], &self.columns, &optional, Zone::UTC, catalog)
    }

    pub(super) fn column_position(&self, name: &str) -> usize {
        let name = name.to_lowercase();
        self.columns
            .iter()
            .position(|column| *column == name)
            .expect("the node stores all columns that it needs")
    }
}

impl RowFormat {
    pub(super) fn new(node: &Node, catalog: &mut dyn Catalog) -> OperatorResult<Self> {
        let positions =
            |columns: &[KeyColumn]| columns.iter().map(|column| node.column_position(&column.name)).collect();
        Ok(Self {
            node: node.id,
            width: node.columns.len(),
            key: positions(&node.key),
            foreign_keys: node
                .foreign_keys
                .iter()
                .map(|key| (key.clone(), positions(&key.columns)))
                .collect(),
            projection: node.projection(Arc::clone(&node.layout), catalog)?,
        })
    }

    /// The key of a row's entry.
    pub(super) fn row_key(&self, row: Row<'_>) -> OwnedKey {
        let mut suffix = vec![ROW_TAG];
        if self.key.is_empty() {
            let mut values = Vec::new();
            self.encode_values(row, &mut values);
            suffix.extend_from_slice(digest(&SHA256, &values).as_ref());
        }
        for column in &self.key {
            encode_value(row.value(*column), &mut suffix);
        }
        OwnedKey { position: position(self.node, hash_bytes(&suffix)), suffix }
    }

    /// Omits trailing NULLs, so that an added column changes no row.
    fn encode_values(&self, row: Row<'_>, out: &mut Vec<u8>) {
        let count = (0..self.width).rfind(|column| row.value(*column).is_some()).map_or(0, |last| last + 1);
        row.values(0).take(count).for_each(|value| encode_value(value, out));
    }

    fn encode(&self, count: u32, row: Row<'_>) -> Vec<u8> {
        let mut bytes = count.to_le_bytes().to_vec();
        self.encode_values(row, &mut bytes);
        bytes
    }

    fn decode(&self, bytes: &[u8]) -> OperatorResult<StoredRow> {
        let corrupt = || {
            OperatorError::fatal(format!(
                "the stored rows of table {} are corrupt. {RESNAPSHOT}",
                self.projection.name
            ))
        };
        let (count, mut rest) = bytes.split_first_chunk().ok_or_else(corrupt)?;
        let mut values = TextRows::default();
        while !rest.is_empty() {
            decode_value(&mut rest, &mut values).ok_or_else(corrupt)?;
        }
        values.values.resize(self.width, None);
        Ok(StoredRow { values, count: u32::from_le_bytes(*count) })
    }
}

fn position(node: NodeId, hash: u64) -> u64 {
    u64::from(node) << 32 | hash >> 32
}

fn node_range(node: NodeId) -> KeyRange {
    KeyRange::positions(position(node, 0)..position(node, u64::MAX) + 1)
}

fn marker_key(node: NodeId) -> OwnedKey {
    OwnedKey { position: position(node, 0), suffix: Vec::new() }
}

/// The common start of the keys of the references to one parent.
fn reference_prefix(node: NodeId, reference: &[u8]) -> OwnedKey {
    let hash = hash_bytes(reference);
    OwnedKey { position: position(node, hash), suffix: [&[REFERENCE_TAG][..], &hash.to_le_bytes()].concat() }
}

fn encode_value(value: Option<&[u8]>, out: &mut Vec<u8>) {
    let Some(value) = value else { return out.push(NULL_TAG) };
    if value.len() < LONG_VALUE_TAG.into() {
        out.push(value.len() as u8);
    } else {
        out.push(LONG_VALUE_TAG);
        out.extend((value.len() as u32).to_le_bytes());
    }
    out.extend_from_slice(value);
}

fn decode_value(rest: &mut &[u8], row: &mut TextRows) -> Option<()> {
    let length = match *rest.split_off_first()? {
        NULL_TAG => {
            row.push(None);
            return Some(());
        }
        LONG_VALUE_TAG => u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?),
        length => length.into(),
    };
    row.push(Some(rest.split_off(..length as usize)?));
    Some(())
}

pub(super) struct StoredRow {
    pub(super) values: TextRows,
    pub(super) count: u32,
}

pub(super) struct RowIndex {
    pub(super) store: StoreWriter,
    collations: Collations,
    scratch: Vec<u8>,
}

impl RowIndex {
    pub(super) fn new(store: StoreWriter) -> Self {
        Self { store, collations: Collations::default(), scratch: Vec::new() }
    }

    /// Writes the marker that distinguishes an empty node from one whose state was lost.
    pub(super) fn create_node(&mut self, node: NodeId) {
        self.store.set(marker_key(node), Some(Vec::new()));
    }

    pub(super) fn has_node(&self, node: NodeId) -> OperatorResult<bool> {
        Ok(self.store.get(&[marker_key(node)])?[0].is_some())
    }

    pub(super) fn drop_node(&mut self, node: NodeId) {
        self.store.discard(node_range(node));
    }

    /// Folds the values of a foreign key into bytes that are equal for a parent and its children. A key with a
    /// NULL refers to nothing.
    pub(super) fn reference<'a>(
        &mut self,
        format: &RowFormat,
        foreign_key: usize,
        values: impl Iterator<Item = Option<&'a [u8]>>,
        server: &mut Server,
    ) -> OperatorResult<Option<Vec<u8>>> {
        let (key, positions) = &format.foreign_keys[foreign_key];
        let mut folded = Vec::new();
        encode_value(Some(key.name.as_bytes()), &mut folded);
        for ((column, position), value) in key.columns.iter().zip(positions).zip(values) {
            let Some(value) = value else { return Ok(None) };
            let charset = &format.projection.source_columns[*position].reader.charset;
            let decoded = charset.decode(value, &mut self.scratch);
            match &column.collation {
                // A lossy text would equal that of another parent.
                Some(collation) if !decoded.is_lossy => {
                    let text = String::from_utf8_lossy(decoded.text);
                    self.collations.fold(collation, &text, server, &mut folded)?;
                    folded.push(b',');
                }
                _ => encode_value(Some(value), &mut folded),
            }
        }
        Ok(Some(folded))
    }

    pub(super) fn reference_of(
        &mut self,
        format: &RowFormat,
        foreign_key: usize,
        row: Row<'_>,
        server: &mut Server,
    ) -> OperatorResult<Option<Vec<u8>>> {
        let values = format.foreign_keys[foreign_key].1.iter().map(|column| row.value(*column));
        self.reference(format, foreign_key, values, server)
    }

    /// The number of stored rows with this row's identity.
    pub(super) fn count(&self, format: &RowFormat, row: Row<'_>) -> OperatorResult<u32> {
        match &self.store.get(&[format.row_key(row)])?[0] {
            Some(bytes) => Ok(format.decode(bytes)?.count),
            None => Ok(0),
        }
    }

    /// Inserts, deletes or updates a row. Unless the node `has_all_rows`, the old row and its references may be
    /// missing.
    pub(super) fn replace(
        &mut self,
        format: &RowFormat,
        old: Option<Row<'_>>,
        new: Option<Row<'_>>,
        has_all_rows: bool,
        server: &mut Server,
    ) -> OperatorResult<()> {
        let has_key = !format.key.is_empty();
        let mut key_columns =
            format.key.iter().chain(format.foreign_keys.iter().flat_map(|(_, columns)| columns));
        if let (Some(old), Some(new)) = (old, new)
            && has_all_rows
            && has_key
            && key_columns.all(|column| old.value(*column) == new.value(*column))
        {
            self.store.set(format.row_key(new), Some(format.encode(1, new)));
            return Ok(());
        }

        if let Some(old) = old {
            let count = if has_key { 0 } else { self.count(format, old)?.saturating_sub(1) };
            self.set_count(format, old, count, server)?;
        }
        if let Some(new) = new {
            let count = if has_key { 1 } else { self.count(format, new)? + 1 };
            self.set_count(format, new, count, server)?;
        }
        Ok(())
    }

    fn set_count(
        &mut self,
        format: &RowFormat,
        row: Row<'_>,
        count: u32,
        server: &mut Server,
    ) -> OperatorResult<()> {
        let row_key = format.row_key(row);
        for foreign_key in 0..format.foreign_keys.len() {
            let Some(reference) = self.reference_of(format, foreign_key, row, server)? else { continue };
            let mut key = reference_prefix(format.node, &reference);
            key.suffix.extend_from_slice(&row_key.suffix);
            self.store.set(key, (count > 0).then(Vec::new));
        }
        self.store.set(row_key, (count > 0).then(|| format.encode(count, row)));
        Ok(())
    }

    /// A page of a node's rows, and the cursor of the next page, if there is one.
    pub(super) fn next_rows(
        &self,
        format: &RowFormat,
        cursor: RowCursor,
    ) -> OperatorResult<(Vec<StoredRow>, Option<RowCursor>)> {
        let mut range = node_range(format.node);
        range.start = range.start.max(OwnedKey { position: cursor.position, suffix: cursor.suffix });
        let mut keys = self.store.next_keys(&mut range, PAGE_ROWS)?;
        keys.retain(|key| key.suffix.first() == Some(&ROW_TAG));

        let rows = self.rows_at(format, &keys)?.into_iter().flatten().collect();
        if range.is_empty() {
            return Ok((rows, None));
        }
        Ok((rows, Some(RowCursor { position: range.start.position, suffix: range.start.suffix })))
    }

    /// For each of `rows`, the row of the node `other` that has its identity.
    pub(super) fn rows_with_identities(
        &self,
        rows: &[StoredRow],
        format: &RowFormat,
        other: &RowFormat,
    ) -> OperatorResult<Vec<Option<StoredRow>>> {
        let mut keys = Vec::from_iter(rows.iter().map(|row| format.row_key(row.values.row())));
        for key in &mut keys {
            key.position = position(other.node, hash_bytes(&key.suffix));
        }
        self.rows_at(other, &keys)
    }

    fn rows_at(&self, format: &RowFormat, keys: &[OwnedKey]) -> OperatorResult<Vec<Option<StoredRow>>> {
        let values = self.store.get(keys)?;
        values.into_iter().map(|value| value.map(|bytes| format.decode(&bytes)).transpose()).collect()
    }

    /// The next rows to which an action applies. Advances its cursor, which is empty after the last rows.
    pub(super) fn next_children(
        &mut self,
        format: &RowFormat,
        action: &mut Action,
        server: &mut Server,
    ) -> OperatorResult<Vec<StoredRow>> {
        let prefix = reference_prefix(format.node, &action.reference);
        let mut range = KeyRange::prefix(prefix.position, &prefix.suffix);
        if !action.cursor.is_empty() {
            range.start.suffix = std::mem::take(&mut action.cursor);
        }
        let mut keys = self.store.next_keys(&mut range, PAGE_ROWS)?;
        if !range.is_empty() {
            action.cursor = range.start.suffix;
        }

        for key in &mut keys {
            key.suffix.drain(..prefix.suffix.len());
            key.position = position(format.node, hash_bytes(&key.suffix));
        }
        let mut children = Vec::new();
        for child in self.rows_at(format, &keys)?.into_iter().flatten() {
            let reference = self.reference_of(format, action.foreign_key, child.values.row(), server)?;
            if reference.as_ref() == Some(&action.reference) {
                children.push(child);
            }
        }
        Ok(children)
    }
}
