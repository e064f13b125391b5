//! Memory accounting for all operators with keyed state.

use super::{ByKey, Keyed};
use crate::operators::account::{Footprint, SqlOperator};

impl<S: ByKey> SqlOperator for Keyed<S> {
    fn footprint(&self) -> Footprint<'_> {
        match &self.held.cold {
            Some(cold) => Footprint::Managed(cold.share()),
            // The state has a type that cannot spill, or its final results were emitted.
            None => Footprint::Resident(self.held.state.bytes(0)),
        }
    }
}
