//! Memory accounting and planner options for all operators with keyed state.

use streamkeeper_dataflow::api::bad_rows::BadRows;

use super::{KeyedLogic, KeyedOperator};
use crate::account::{Footprint, SqlOperator, TtlOptions};

impl<S: KeyedLogic> SqlOperator for KeyedOperator<S> {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.tiers.state.set_bad_rows(bad_rows);
    }

    fn footprint(&self) -> Footprint<'_> {
        match &self.tiers.cold {
            Some(cold) => Footprint::Managed(cold.share()),
            // There is no disk tier: the state has a type that cannot spill, or its final results were
            // emitted.
            None => Footprint::Resident(self.tiers.state.bytes(0)),
        }
    }

    fn set_ttl_options(&mut self, options: TtlOptions) {
        self.tiers.access.ttls.expires_entries = options.expires_entries;
        self.unmatched.is_explained_by_ttl |= options.has_upstream_ttl;
        self.unmatched.skipping_option = options.skipping_option;
    }
}
