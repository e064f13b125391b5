//! Memory accounting for all operators with keyed state.

use super::{KeyedLogic, KeyedOperator};
use crate::operators::account::{Footprint, SqlOperator};

impl<S: KeyedLogic> SqlOperator for KeyedOperator<S> {
    fn footprint(&self) -> Footprint<'_> {
        match &self.held.cold {
            Some(cold) => Footprint::Managed(cold.share()),
            // The state has a type that cannot spill, or its final results were emitted.
            None => Footprint::Resident(self.held.state.bytes(0)),
        }
    }
}
