//! Broadcast state and its descriptors.
//!
//! Invariant: the state is identical in all subtasks at a barrier, so one subtask snapshots the state and
//! every subtask restores that snapshot.

use std::collections::HashMap;
use std::hash::Hash;
use std::marker::PhantomData;
use std::sync::Arc;

use foldhash::fast::RandomState;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::codec::Codec;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn, StateKind};

use crate::Data;
use crate::state::{Layout, Schema, encode_item};

/// A key or a value of broadcast state.
pub(crate) trait Entry: Data + Sync {}

impl<T: Data + Sync> Entry for T {}

/// A map that is replicated in every subtask.
#[derive(Debug, Clone)]
pub struct BroadcastState<UK, UV>(HashMap<UK, UV, RandomState>);

impl<UK: Eq + Hash, UV> BroadcastState<UK, UV> {
    /// Returns the value for `key`.
    pub fn get(&self, key: &UK) -> Option<&UV> {
        self.0.get(key)
    }

    /// Returns whether the map has an entry for `key`.
    pub fn contains(&self, key: &UK) -> bool {
        self.0.contains_key(key)
    }

    /// Iterates over the entries, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (&UK, &UV)> {
        self.0.iter()
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets the value of `key`.
    pub fn put(&mut self, key: UK, value: UV) {
        self.0.insert(key, value);
    }

    /// Removes and returns the value of `key`.
    pub fn remove(&mut self, key: &UK) -> Option<UV> {
        self.0.remove(key)
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// The name and the key and value types of a [`BroadcastState`].
///
/// ```
/// use streamkeeper_datastream::MapStateDescriptor;
///
/// let rules: MapStateDescriptor<String, u64> = MapStateDescriptor::new("rules");
/// assert_eq!(rules.name(), "rules");
/// ```
pub struct MapStateDescriptor<UK, UV> {
    name: Arc<str>,
    entries: PhantomData<fn() -> (UK, UV)>,
}

impl<UK, UV> MapStateDescriptor<UK, UV> {
    /// Creates a descriptor. The name must be unique within the operator.
    pub fn new(name: &str) -> Self {
        Self { name: name.into(), entries: PhantomData }
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl<UK, UV> Clone for MapStateDescriptor<UK, UV> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), entries: PhantomData }
    }
}

/// Describes the broadcast state of an operator: a [`MapStateDescriptor`], or a tuple of several.
pub trait BroadcastDescriptor: Clone + Send + Sync + 'static {
    /// The state: a [`BroadcastState`], or a tuple of several.
    type State: Clone + Send + Sync + 'static;

    /// Appends the names of the states to `into`.
    fn names(&self, into: &mut Vec<String>);

    /// Restores the state from a checkpoint. Without a checkpoint, the state is empty.
    ///
    /// # Errors
    /// Fails if the stored state has incompatible types, or is corrupt.
    fn restore(&self, restored: &RestoredState) -> OperatorResult<Self::State>;

    /// Returns a function that writes `state` to a checkpoint.
    fn snapshot(&self, state: Self::State) -> SnapshotFn;
}

fn layout<UK: Data, UV: Data>() -> Layout {
    Layout::default().literal("broadcast ").of::<UK>().literal(" to ").of::<UV>()
}

impl<UK, UV> BroadcastDescriptor for MapStateDescriptor<UK, UV>
where
    UK: Entry + Eq + Hash,
    UV: Entry,
{
    type State = BroadcastState<UK, UV>;

    fn names(&self, into: &mut Vec<String>) {
        into.push(self.name.to_string());
    }

    fn restore(&self, restored: &RestoredState) -> OperatorResult<Self::State> {
        let mut state = BroadcastState(HashMap::default());
        let decoder =
            layout::<UK, UV>().decoder(restored, (&*self.name, StateKind::Union), Schema::tuple::<2>)?;
        for item in restored.union(&self.name, decoder.stored_layout())? {
            let (key, value) = decoder.read(&self.name, item)?;
            state.put(key, value);
        }
        Ok(state)
    }

    fn snapshot(&self, state: Self::State) -> SnapshotFn {
        let name = self.name.clone();
        Box::new(move |writer| {
            let layout = layout::<UK, UV>();
            let codec = Codec::of::<(UK, UV)>();
            layout.write_types(writer)?;
            for entry in &state.0 {
                writer.union(&name, layout.text(), encode_item(&name, codec, &entry)?);
            }
            Ok(())
        })
    }
}

macro_rules! tuples {
    ($($name:ident)+) => {
        impl<$($name: BroadcastDescriptor),+> BroadcastDescriptor for ($($name,)+) {
            type State = ($($name::State,)+);

            #[expect(non_snake_case, reason = "a type and its value share a name")]
            fn names(&self, into: &mut Vec<String>) {
                let ($($name,)+) = self;
                $($name.names(into);)+
            }

            #[expect(non_snake_case, reason = "a type and its value share a name")]
            fn restore(&self, restored: &RestoredState) -> OperatorResult<Self::State> {
                let ($($name,)+) = self;
                Ok(($($name.restore(restored)?,)+))
            }

            fn snapshot(&self, state: Self::State) -> SnapshotFn {
                let writes = tuples!(@writes self state $($name)+);
                Box::new(move |writer| writes.into_iter().try_for_each(|write| write(writer)))
            }
        }
    };
    (@writes $self:ident $state:ident $a:ident $b:ident) => {
        [$self.0.snapshot($state.0), $self.1.snapshot($state.1)]
    };
    (@writes $self:ident $state:ident $a:ident $b:ident $c:ident) => {
        [$self.0.snapshot($state.0), $self.1.snapshot($state.1), $self.2.snapshot($state.2)]
    };
}
tuples!(A B);
tuples!(A B C);

/// Returns a state name that is declared twice, if any.
pub(super) fn find_duplicate_name(descriptor: &impl BroadcastDescriptor) -> Option<String> {
    let mut names = Vec::new();
    descriptor.names(&mut names);
    names.sort_unstable();
    names.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0].clone())
}
