//! Operator state: lists that a non-keyed function checkpoints, and that are redistributed on a restore.
//!
//! Invariant: each item of a list is restored in exactly one subtask. A union list is restored in full in
//! every subtask.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::codec::Codec;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn, StateKind};

use crate::Data;
use crate::error::Result;
use crate::state::encode_item;
use crate::state::layout::Layout;

/// How the items of a list are redistributed on a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Redistribution {
    EvenSplit,
    Union,
}

fn layout<V: Data>() -> Layout {
    Layout::default().literal("operator list: ").of::<V>()
}

/// Reads a function's operator state from the restored checkpoint.
#[derive(Debug)]
pub struct OperatorStateReader<'a>(&'a RestoredState);

impl<'a> OperatorStateReader<'a> {
    pub(crate) fn new(restored: &'a RestoredState) -> Self {
        Self(restored)
    }

    /// Returns whether the function is restored from a checkpoint that has state for it.
    pub fn is_restored(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns this subtask's share of a list state. The items of all subtasks are redistributed evenly.
    ///
    /// # Errors
    /// Fails if the stored items have an incompatible type, or are corrupt.
    pub fn list_state<V: Data>(&self, name: &str) -> Result<Vec<V>> {
        let decoder = layout::<V>().decoder(self.0, (name, StateKind::List), |[item]| item)?;
        self.0.list(name, decoder.stored_layout())?.map(|item| Ok(decoder.read(name, item)?)).collect()
    }

    /// Returns a union list state: every subtask gets the items of all subtasks.
    ///
    /// # Errors
    /// Fails if the stored items have an incompatible type, or are corrupt.
    pub fn union_list_state<V: Data>(&self, name: &str) -> Result<Vec<V>> {
        let decoder = layout::<V>().decoder(self.0, (name, StateKind::Union), |[item]| item)?;
        self.0.union(name, decoder.stored_layout())?.map(|item| Ok(decoder.read(name, item)?)).collect()
    }
}

/// One named list state, with its items encoded for a checkpoint.
struct List {
    name: String,
    layout: Layout,
    redistribution: Redistribution,
    items: Vec<Vec<u8>>,
}

/// Writes a function's operator state to a checkpoint.
#[derive(Default)]
pub struct OperatorStateWriter(Vec<List>);

impl OperatorStateWriter {
    /// Writes a list state, at most once per checkpoint. On a restore, the items of all subtasks are
    /// redistributed evenly.
    ///
    /// # Errors
    /// Fails if an item cannot be serialized, or the name is already in use or starts with `$`.
    pub fn list_state<V: Data>(&mut self, name: &str, items: impl IntoIterator<Item = V>) -> Result {
        self.write(name, Redistribution::EvenSplit, items)
    }

    /// Writes a union list state. On a restore, every subtask gets the items of all subtasks.
    ///
    /// # Errors
    /// Fails if an item cannot be serialized, or the name is already in use or starts with `$`.
    pub fn union_list_state<V: Data>(&mut self, name: &str, items: impl IntoIterator<Item = V>) -> Result {
        self.write(name, Redistribution::Union, items)
    }

    fn write<V: Data>(
        &mut self,
        name: &str,
        redistribution: Redistribution,
        items: impl IntoIterator<Item = V>,
    ) -> Result {
        if name.starts_with('$') || self.0.iter().any(|list| list.name == name) {
            return Err(format!(
                "operator state `{name}`: a state name must be unique within its operator, and must not start with $"
            )
            .into());
        }
        let codec = Codec::of::<V>();
        let items =
            items.into_iter().map(|item| encode_item(name, codec, &item)).collect::<OperatorResult<_>>()?;
        self.0.push(List { name: name.to_owned(), layout: layout::<V>(), redistribution, items });
        Ok(())
    }

    /// Returns the function that writes the state to a checkpoint, or `None` if there is no state.
    pub(crate) fn into_snapshot(self) -> Option<SnapshotFn> {
        if self.0.is_empty() {
            return None;
        }
        Some(Box::new(move |writer| -> OperatorResult<()> {
            for List { name, layout, redistribution, items } in self.0 {
                layout.write_types(writer)?;
                writer.declare(
                    &name,
                    if redistribution == Redistribution::EvenSplit {
                        StateKind::List
                    } else {
                        StateKind::Union
                    },
                );
                for item in items {
                    match redistribution {
                        Redistribution::EvenSplit => writer.list(&name, layout.text(), item),
                        Redistribution::Union => writer.union(&name, layout.text(), item),
                    }
                }
            }
            Ok(())
        }))
    }
}
