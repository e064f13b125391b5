//! Operator state: what a function without keys keeps in a checkpoint, as lists that are dealt out anew on a restore.
//!
//! Invariant: a list comes back whole, each item in one subtask; a union list comes back whole in every subtask.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::codec::Codec;
use streamkeeper_dataflow::state::{RestoredState, SnapshotFn, StateKind};

use crate::Data;
use crate::error::Result;
use crate::state::encode_item;
use crate::state::layout::Layout;

/// How the items of an operator's list are dealt out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dealt {
    Evenly,
    ToAll,
}

fn layout<V: Data>() -> Layout {
    Layout::default().words("operator list: ").of::<V>()
}

/// What a checkpoint has for a function that goes on from it.
#[derive(Debug)]
pub struct OperatorStateReader<'a>(&'a RestoredState);

impl<'a> OperatorStateReader<'a> {
    pub(crate) fn new(restored: &'a RestoredState) -> Self {
        Self(restored)
    }

    /// Whether the function goes on from a checkpoint that has something for it.
    pub fn is_restored(&self) -> bool {
        !self.0.is_empty()
    }

    /// This subtask's share of the list: the items of all subtasks were dealt out evenly.
    ///
    /// # Errors
    /// When it was written with items of another type, or is damaged.
    pub fn list_state<V: Data>(&self, name: &str) -> Result<Vec<V>> {
        let reading = layout::<V>().reading(self.0, (name, StateKind::List), |[item]| item)?;
        self.0.list(name, reading.written())?.map(|item| Ok(reading.read(name, item)?)).collect()
    }

    /// The items that all subtasks have written: every subtask gets all of them.
    ///
    /// # Errors
    /// As for [`OperatorStateReader::list_state`].
    pub fn union_list_state<V: Data>(&self, name: &str) -> Result<Vec<V>> {
        let reading = layout::<V>().reading(self.0, (name, StateKind::Union), |[item]| item)?;
        self.0.union(name, reading.written())?.map(|item| Ok(reading.read(name, item)?)).collect()
    }
}

struct List {
    name: String,
    layout: Layout,
    dealt: Dealt,
    items: Vec<Vec<u8>>,
}

/// Where a function writes what a checkpoint is to keep of it.
#[derive(Default)]
pub struct OperatorStateWriter(Vec<List>);

impl OperatorStateWriter {
    /// Keeps these items; on a restore those of all subtasks are dealt out evenly. A list is written once per checkpoint.
    ///
    /// # Errors
    /// When an item has no encoding, or the name is taken or begins with `$`.
    pub fn list_state<V: Data>(&mut self, name: &str, items: impl IntoIterator<Item = V>) -> Result {
        self.write(name, Dealt::Evenly, items)
    }

    /// Keeps these items; on a restore each subtask gets those of all.
    ///
    /// # Errors
    /// As for [`OperatorStateWriter::list_state`].
    pub fn union_list_state<V: Data>(&mut self, name: &str, items: impl IntoIterator<Item = V>) -> Result {
        self.write(name, Dealt::ToAll, items)
    }

    fn write<V: Data>(&mut self, name: &str, dealt: Dealt, items: impl IntoIterator<Item = V>) -> Result {
        if name.starts_with('$') || self.0.iter().any(|list| list.name == name) {
            return Err(format!(
                "operator state `{name}`: each needs a name of its own that does not begin with $"
            )
            .into());
        }
        let codec = Codec::of::<V>();
        let items =
            items.into_iter().map(|item| encode_item(name, codec, &item)).collect::<OperatorResult<_>>()?;
        self.0.push(List { name: name.to_owned(), layout: layout::<V>(), dealt, items });
        Ok(())
    }

    /// What writes it to a checkpoint; `None` when there is nothing.
    pub(crate) fn into_snapshot(self) -> Option<SnapshotFn> {
        if self.0.is_empty() {
            return None;
        }
        Some(Box::new(move |writer| -> OperatorResult<()> {
            for List { name, layout, dealt, items } in self.0 {
                layout.write_types(writer)?;
                writer
                    .declare(&name, if dealt == Dealt::Evenly { StateKind::List } else { StateKind::Union });
                for item in items {
                    match dealt {
                        Dealt::Evenly => writer.list(&name, layout.text(), item),
                        Dealt::ToAll => writer.union(&name, layout.text(), item),
                    }
                }
            }
            Ok(())
        }))
    }
}
