//! Feeds the row events of a [graph](super::cascade_graph)'s tables to its [cascades](super::cascades).
//!
//! An event is processed row by row, because one row's cascade can change the next row of the same table.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::cascade_graph::{Node, NodeId, ScanProgress};
use super::cascades::{CascadeOutput, Cascades, RowChange};
use super::emitter::{ChangeEmitter, TableMapDecoder};
use super::events::{RowsEvent, TableMap};
use super::server::Server;
use super::statements::Catalog;
use super::table_map::{self, LoggedColumn};
use crate::db::mysql::client::Reader;
use crate::db::values::TextRows;

/// Decodes the rows of one table for each of its nodes.
struct TableDecoders {
    /// The raw table map event, for detecting a changed definition.
    event: Vec<u8>,
    decoders: Vec<(NodeId, TableMapDecoder)>,
    /// The nodes whose layout does not match the event.
    mismatched: Vec<NodeId>,
}

/// A copy of a rows event.
struct QueuedEvent {
    header: RowsEvent<'static>,
    table: Arc<TableDecoders>,
    time: i64,
    /// The offset of the next row.
    offset: usize,
    rows: Vec<u8>,
}

#[derive(Default)]
pub(super) struct EventQueue {
    tables: HashMap<u64, Arc<TableDecoders>>,
    event: Option<QueuedEvent>,
    /// Reused buffers.
    images: [TextRows; 2],
    value_ranges: Vec<Option<Range<usize>>>,
}

fn decoder_of(
    node: &Node,
    logged: &[LoggedColumn<'_>],
    catalog: &mut dyn Catalog,
) -> OperatorResult<Option<TableMapDecoder>> {
    if !table_map::has_names(logged) && !table_map::fits(logged, &node.layout, catalog.is_mariadb()) {
        return Ok(None);
    }
    let layout = table_map::layout(logged, &node.layout, catalog)?;
    if node.key_columns().iter().any(|name| layout.find(name).is_none()) {
        return Ok(None);
    }
    Ok(Some(TableMapDecoder::new(logged, Some(Arc::new(node.projection(Arc::new(layout), catalog)?)))))
}

impl Cascades {
    pub(super) fn apply_table_map(
        &mut self,
        map: &TableMap<'_>,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<()> {
        let tables = &mut self.events.tables;
        if self.graph.nodes.is_empty() || tables.get(&map.id).is_some_and(|known| known.event == map.raw_body)
        {
            return Ok(());
        }

        let logged = table_map::parse_columns(map.columns, catalog.is_mariadb()).unwrap_or_default();
        let mut table =
            TableDecoders { event: map.raw_body.to_vec(), decoders: Vec::new(), mismatched: Vec::new() };
        for node in self.graph.nodes.iter().filter(|node| map.is_of(&node.table)) {
            match decoder_of(node, &logged, catalog)? {
                Some(decoder) => table.decoders.push((node.id, decoder)),
                None => table.mismatched.push(node.id),
            }
        }
        tables.insert(map.id, Arc::new(table));
        Ok(())
    }

    pub(super) fn evict_table_maps(&mut self, max_unneeded: usize) {
        if self.events.tables.len() > self.graph.nodes.len() + max_unneeded {
            self.events.tables.clear();
        }
    }

    /// Queues an event for [`ChangeEmitter::step_cascades`]. Returns false if it does not concern the graph.
    pub(super) fn queue(&mut self, event: &RowsEvent<'_>, time: i64) -> bool {
        let Some(table) = self.events.tables.get(&event.table) else { return false };
        let mut nodes = table.decoders.iter().map(|(node, _)| node).chain(&table.mismatched);
        if !nodes.any(|node| event.has_old || self.graph.node(*node).is_indexed()) {
            return false;
        }

        debug_assert!(!self.is_busy(), "an event overtakes a cascade");
        if self.graph.resyncs.iter().any(|resync| resync.time < time) {
            Arc::make_mut(&mut self.graph).resyncs.iter_mut().for_each(|resync| resync.time = time);
        }
        self.events.event = Some(QueuedEvent {
            header: event.with_rows(&[]),
            table: Arc::clone(table),
            time,
            offset: 0,
            rows: event.rows.map(|rows| rows.0.to_vec()).unwrap_or_default(),
        });
        true
    }

    pub(super) fn is_busy(&self) -> bool {
        self.events.event.is_some()
            || !self.graph.actions.is_empty()
            || self.graph.running_replacement().is_some()
    }

    /// Reports the nodes that need an event, but cannot decode it.
    fn report_unreadable(&mut self, event: &QueuedEvent, output: &CascadeOutput<'_>) -> OperatorResult<()> {
        let mut nodes = event.table.mismatched.clone();
        if event.header.rows.is_err() {
            nodes.extend(event.table.decoders.iter().map(|(node, _)| *node));
        }

        for id in nodes {
            let is_unread = |node: &&Node| node.scan == ScanProgress::Waiting;
            if self.graph.is_resynced(id) && self.graph.reachable_from(id).iter().all(is_unread) {
                self.window = None;
                continue;
            }

            let node = self.graph.node(id);
            let has_index = node.is_indexed() && node.scan != ScanProgress::Waiting;
            let may_cascade = event.header.has_old && !self.rules(id, event.header.has_new).is_empty();
            if has_index || (may_cascade && output.tables.has_emitted()) {
                let setting = event.header.rows.err().unwrap_or("binlog_row_metadata = FULL");
                self.report_missed(
                    id,
                    format_args!("a change of that table cannot be decoded without {setting}"),
                    output,
                )?;
            }
        }
        Ok(())
    }

    /// Decodes the next row, and applies it unless an earlier reader has. Returns its length.
    fn read_row(
        &mut self,
        event: &QueuedEvent,
        is_new: bool,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<usize> {
        let RowsEvent { has_old, has_new, checks_foreign_keys, .. } = event.header;
        let bytes = &event.rows[event.offset..];
        let mut length = bytes.len();
        let mut images = std::mem::take(&mut self.events.images);
        for (node, decoder) in &event.table.decoders {
            let mut rest = Reader(bytes);
            for (image, _) in images.iter_mut().zip([has_old, has_new]).filter(|(_, is_present)| *is_present)
            {
                decoder.decode(&mut rest, image, &mut self.events.value_ranges).ok_or_else(|| {
                    OperatorError::fatal(format!(
                        "the binlog has a malformed row of table {}",
                        self.graph.node(*node).table
                    ))
                })?;
            }
            length = bytes.len() - rest.0.len();
            if !is_new {
                break;
            }

            let [old, new] = images.each_ref().map(TextRows::row);
            let change = RowChange {
                node: *node,
                old: has_old.then_some(old),
                new: has_new.then_some(new),
                time: event.time,
            };
            if self.graph.node(*node).is_taking_snapshot() {
                self.emit_during_snapshot(change, output)?;
            }
            self.store(change, output.server)?;
            if checks_foreign_keys {
                self.propagate(change, output)?;
            }
        }
        self.events.images = images;
        Ok(length)
    }
}

impl ChangeEmitter {
    /// Continues a cascade, a replacement or the queued event. Returns false if there is none.
    pub(super) fn step_cascades(&mut self, server: &mut Server) -> OperatorResult<bool> {
        let is_new = self.counter.is_next_change_new();
        let Some((cascades, mut output)) = self.cascade_parts(server) else { return Ok(false) };
        if !cascades.graph.actions.is_empty() {
            return cascades.continue_action(&mut output).map(|()| true);
        }
        if let Some(resync) = cascades.graph.running_replacement() {
            return cascades.continue_replacement(resync, &mut output).map(|()| true);
        }
        let Some(mut event) = cascades.events.event.take() else { return Ok(false) };

        if event.offset == 0 {
            cascades.report_unreadable(&event, &output)?;
        }
        let start = event.offset;
        if !event.rows.is_empty() {
            event.offset += cascades.read_row(&event, is_new, &mut output)?;
        }

        let is_emitted =
            event.table.decoders.iter().any(|(node, _)| cascades.graph.node(*node).is_taking_snapshot());
        if self.captures(event.header.table) {
            self.apply_rows(
                &event.header.with_rows(&event.rows[start..event.offset]),
                event.time,
                is_emitted,
            )?;
        } else {
            self.counter.count_change();
        }

        if event.offset < event.rows.len()
            && let Some(cascades) = &mut self.cascades
        {
            cascades.events.event = Some(event);
        }
        Ok(true)
    }
}
