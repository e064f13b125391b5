//! Drives the [cascades](super::cascades) of all outputs between the events of the binlog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::cascades::Cascades;
use super::failure::{ReadFailure, ReadResult, for_each_output};
use super::follow::Session;

impl Session<'_> {
    /// Emits the queued changes and their cascades, in as many batches as they need.
    pub(super) fn run_cascades(&mut self) -> ReadResult<()> {
        while let Some(&output) = self.changes.busy_outputs.last() {
            let emitter = &mut self.changes.outputs[output];
            let bytes_before = emitter.unstaged_bytes();
            if !emitter.step_cascades(&mut self.server).map_err(ReadFailure::of_output(output))? {
                self.changes.busy_outputs.pop();
                continue;
            }

            // Each step counts, because it may have emitted rows without writing to the index.
            self.changes.fill.add(emitter.unstaged_bytes() - bytes_before + 1, emitter);
            if self.changes.fill.is_full() {
                self.send()?;
            }
        }
        Ok(())
    }

    /// Replaces the rows of the tables that were indexed again. Must be called between transactions.
    pub(super) fn finish_resyncs(&mut self) -> ReadResult<()> {
        for output in 0..self.outputs.len() {
            if self.changes.outputs[output].cascades.as_mut().is_some_and(Cascades::start_replacements) {
                self.changes.busy_outputs.push(output);
                self.run_cascades()?;
                self.send()?;
            }
        }
        Ok(())
    }

    /// Prepares the graphs for a transaction with DDL.
    pub(super) fn expect_statements(&mut self) {
        let has_changes = std::mem::take(&mut self.changes.log.has_seen_old_rows);
        for cascades in self.changes.outputs.iter_mut().filter_map(|output| output.cascades.as_mut()) {
            cascades.has_unchecked_changes |= has_changes;
        }
        self.needs_discovery = true;
    }

    /// Completes the graphs of the outputs that are between two transactions.
    pub(super) fn discover_cascades(&mut self) -> ReadResult<()> {
        self.needs_discovery = false;
        for_each_output(0..self.outputs.len(), |output| {
            let emitter = &mut self.changes.outputs[output];
            let Some(cascades) = &mut emitter.cascades else { return Ok(()) };
            if cascades.needs_discovery && emitter.counter.is_at_boundary() {
                let is_enabled = self.outputs[output].derives_cascades && !self.server.logs_cascades();
                cascades.discover(&emitter.spec, &emitter.tables, is_enabled, &mut self.server)?;
                self.has_new_definitions |= !cascades.graph.assumed.is_empty();
            }
            self.needs_discovery |= cascades.needs_discovery;
            Ok(())
        })?;

        if self.route_ancestors() {
            self.changes.log.at = self.changes.log.at.without_prepared_events();
        }
        Ok(())
    }

    /// Sends each output the events of its links. Returns whether that changes any route.
    pub(super) fn route_ancestors(&mut self) -> bool {
        let mut ancestors: BTreeMap<_, BTreeSet<usize>> = BTreeMap::new();
        for (output, emitter) in self.changes.outputs.iter().enumerate() {
            for node in emitter.cascades.iter().flat_map(|cascades| &cascades.graph.nodes) {
                ancestors.entry(node.table.clone()).or_default().insert(output);
            }
        }
        self.changes.log.router.set_ancestors(ancestors.clone());
        self.changes.router.set_ancestors(ancestors)
    }

    /// Reads the binlog up to the position of the assumed definitions. Those that no DDL has replaced are valid.
    pub(super) fn confirm_definitions(&mut self) -> ReadResult<()> {
        while std::mem::take(&mut self.has_new_definitions) || self.needs_discovery {
            self.catch_up()?;
            if self.needs_discovery {
                self.discover_cascades()?;
            }
        }
        for cascades in self.changes.outputs.iter_mut().filter_map(|output| output.cascades.as_mut()) {
            if !cascades.graph.assumed.is_empty() {
                Arc::make_mut(&mut cascades.graph).assumed.clear();
            }
        }
        Ok(())
    }
}
