//! Reservations: objects that a checkpoint protects from deletion, although its restore does not read them.
//!
//! The acknowledgement and the manifest are released exhaustive types. A worker therefore reports a reservation as an
//! entry of a pseudo operator, and the manifest stores it among its names.

use std::collections::BTreeSet;

use super::entry::{StateEntry, StateKind};
use super::manifest::Manifest;

/// The uid of a reported reservation, and the key in [`Manifest::names`] that lists the objects, one per line.
const RESERVED: &str = "$reserved-files";

/// The entry by which a worker reserves an object.
pub(crate) fn reservation(object: String) -> StateEntry {
    StateEntry {
        uid: RESERVED.to_owned(),
        name: String::new(),
        kind: StateKind::List,
        fingerprint: String::new(),
        key_groups: (0, 0),
        object,
        offset: 0,
        length: 0,
        crc32: 0,
        rows: None,
        layer: 0,
        keys: Vec::new(),
    }
}

impl Manifest {
    /// Moves the reported reservations out of the state entries.
    pub(crate) fn record_reservations(&mut self) {
        let reservations = self.states.extract_if(.., |entry| entry.uid == RESERVED);
        let objects: Vec<String> = reservations.map(|entry| entry.object).collect();
        if !objects.is_empty() {
            self.names.insert(RESERVED.to_owned(), objects.join("\n"));
        }
    }

    /// The objects that the checkpoint lists or reserves. A reserved object need not exist.
    pub fn protected_objects(&self) -> BTreeSet<&str> {
        let reserved = self.names.get(RESERVED).into_iter().flat_map(|objects| objects.lines());
        self.states.iter().map(|entry| entry.object.as_str()).chain(reserved).collect()
    }
}
