//! Validates an assumed layout before it decodes a row, by scanning the binlog for DDL up to the position at
//! which the layout was fetched. Otherwise the sink would get wrong values until the reader meets that DDL.
//! The same scan validates the catalog against which [statement-based writes](super::indirect_writes) are checked.
//!
//! Invariants:
//! - Unless the lookahead is disabled, no row is decoded with an assumed layout: a validated one is no longer assumed.
//! - One attempt scans no part of the binlog twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::binlog_position::Offset;
use super::changes::FirstUse;
use super::events::{Body, Event, Query};
use super::failure::{ReadFailure, ReadResult};
use super::follow::{Session, open, reader_closed_error};
use super::harmless::replaces_program;
use super::layout::changes_columns;
use super::pattern::{NamePattern, Pattern, TableRouter};
use super::progress::{BinlogPosition, Name, Table};
use super::statements::{Catalog, DdlApplier, Statement, TableChange, decode_text};
use super::tokenizer::TokenCursor;
use super::transactions::{Step, Transactions};
use crate::db::cdc::{DivergenceMode, RESNAPSHOT};
use crate::spool::Spool;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Redefined {
    Table(Name),
    Database(String),
    /// A table or view, captured or not, that has lost its name, and with it any triggers.
    Removed(Name),
    /// Any trigger, view or function.
    Programs,
}

/// The DDL between the reader's position and `end`.
pub(super) struct Lookahead {
    end: BinlogPosition,
    /// The end offsets of the transactions that redefine each object.
    redefinitions: BTreeMap<Redefined, Vec<Offset>>,
}

impl Lookahead {
    /// The last redefinition of one of `objects` after `start`, up to `end`.
    fn last_redefinition(
        &self,
        objects: impl IntoIterator<Item = Redefined>,
        start: &Offset,
        end: &Offset,
    ) -> Option<&Offset> {
        let offsets = objects.into_iter().filter_map(|object| self.redefinitions.get(&object)).flatten();
        offsets
            .filter(|at| !start.is_at_or_after(at) && end.is_at_or_after(at))
            .max_by_key(|at| at.to_number())
    }
}

/// The objects whose names may stand for other columns or programs after a statement.
fn redefined_by(query: &Query<'_>, catalog: &mut dyn Catalog) -> OperatorResult<Vec<Redefined>> {
    let text = decode_text(query, catalog)?;
    let database = String::from_utf8_lossy(query.database);
    let statement = Statement::new(query, &text, &database, Offset::default(), catalog);
    if replaces_program(statement.words()) {
        return Ok(vec![Redefined::Programs]);
    }
    let is_drop = statement.words().take("DROP");

    // Without captured tables, applying a statement only lists its changes.
    let nothing = || NamePattern::Exact(String::new());
    let mut applier = DdlApplier {
        statement: &statement,
        pattern: &Pattern { database: nothing(), table: nothing(), identical_copies: nothing() },
        tables: &mut Arc::default(),
        catalog,
        divergence: DivergenceMode::Warn,
        columns: &[],
        affected_tables: Vec::new(),
        changes: Vec::new(),
        rewrites: Vec::new(),
    };
    applier.apply()?;

    let mut redefined = Vec::new();
    for change in applier.changes {
        match change {
            TableChange::Altered(name, clauses) => {
                let has_new_columns =
                    TokenCursor(&clauses).split_at_commas().into_iter().any(changes_columns);
                redefined.extend(has_new_columns.then_some(Redefined::Table(name)));
            }
            TableChange::Replaced(_) if !is_drop => {}
            TableChange::Created(name, _) | TableChange::Renamed(name, _) | TableChange::Replaced(name) => {
                redefined.extend([Redefined::Table(name.clone()), Redefined::Removed(name)]);
            }
            TableChange::DatabaseDropped(name) => redefined.push(Redefined::Database(name)),
            TableChange::CreatedIfAbsent(_) => {}
        }
    }
    Ok(redefined)
}

fn unknown_columns_error(table: &Name, redefined_at: &Offset) -> OperatorError {
    OperatorError::fatal(format!(
        "the columns of table {table} were changed at {redefined_at}, and its earlier columns are unknown. Start \
         after that position, or set 'scan.startup.mode' = 'initial'. {RESNAPSHOT}. Setting binlog_row_metadata \
         = FULL on the server avoids this"
    ))
}

impl Session<'_> {
    /// Fails an output that is about to decode rows with the columns that their table got later.
    pub(super) fn validate_assumed_layouts(&mut self) -> ReadResult<()> {
        while let Some(FirstUse { output, table }) = self.changes.first_uses.pop() {
            let Table { name, assumed, .. } = self.changes.outputs[output].tables.read[table].clone();
            let start = self.changes.log.transaction_end();
            if let Some(assumed) = assumed.filter(|assumed| !start.is_at_or_after(&assumed.at)) {
                let lookahead = self.look_ahead_to(&assumed.at)?;
                let objects = [Redefined::Table(name.clone()), Redefined::Database(name.database.clone())];
                if let Some(at) = lookahead.last_redefinition(objects, &start, &assumed.at) {
                    return Err(ReadFailure::of_output(output)(unknown_columns_error(&name, at)));
                }
            }

            // The layout is valid at the reader's position, so neither a restart nor a failover may replace it.
            Arc::make_mut(&mut self.changes.outputs[output].tables).read[table].assumed = None;
        }
        Ok(())
    }

    /// The last DDL between the current transaction and `end` that may have removed a trigger, view or function that
    /// a statement with these names has used.
    pub(super) fn find_later_removal(
        &mut self,
        names: &BTreeSet<Name>,
        end: &Offset,
    ) -> OperatorResult<Option<Offset>> {
        let start = self.changes.log.transaction_end();
        if start.is_at_or_after(end) {
            return Ok(None);
        }
        let objects = names
            .iter()
            .flat_map(|name| [Redefined::Removed(name.clone()), Redefined::Database(name.database.clone())]);
        let lookahead = self.look_ahead_to(end)?;
        Ok(lookahead.last_redefinition(objects.chain([Redefined::Programs]), &start, end).cloned())
    }

    fn look_ahead_to(&mut self, end: &Offset) -> OperatorResult<&Lookahead> {
        let reader = &self.changes.log.at;
        let mut lookahead = match self.lookahead.take() {
            Some(lookahead) if lookahead.end.offset.is_at_or_after(&reader.offset) => lookahead,
            _ => Lookahead { end: reader.clone(), redefinitions: BTreeMap::new() },
        };

        if !lookahead.end.offset.is_at_or_after(end) {
            lookahead.redefinitions.retain(|_, offsets| {
                offsets.retain(|at| at.is_at_or_after(&reader.offset));
                !offsets.is_empty()
            });
            self.scan(&mut lookahead, end)?;
        }
        Ok(self.lookahead.insert(lookahead))
    }

    /// Extends the lookahead to `end`.
    fn scan(&mut self, lookahead: &mut Lookahead, end: &Offset) -> OperatorResult<()> {
        const WHAT: &str = "cannot search the binlog for DDL";

        let stream = open(&self.outputs[0].address, &lookahead.end);
        let mut stream = stream.map_err(|failure| self.server.operation_error(WHAT, failure))?;
        // Without routes, no rows are buffered.
        let mut log =
            Transactions::new(lookahead.end.clone(), TableRouter::new([]), self.sender.memory.clone());

        while !log.at.offset.is_at_or_after(end) {
            if self.sender.signals.is_closed() {
                return Err(reader_closed_error());
            }
            log.process_event(stream.event().map_err(|failure| self.server.operation_error(WHAT, failure))?)?;
            if log.unresolved_commit().is_some() {
                log.resolve_commit(Spool::new(self.sender.memory.clone()));
            }

            let mut redefined = Vec::new();
            while let Some(step) = log.next()? {
                if let Step::Event(Event { body: Body::Query(query), .. }, _) = step {
                    redefined.extend(redefined_by(&query, &mut self.server)?);
                }
            }
            for object in redefined.into_iter().filter(|object| self.is_needed(object)) {
                lookahead.redefinitions.entry(object).or_default().push(log.at.offset.clone());
            }
        }
        lookahead.end = log.at;
        Ok(())
    }

    fn is_needed(&self, object: &Redefined) -> bool {
        let Redefined::Table(name) = object else { return true };
        self.outputs.iter().any(|output| output.spec.pattern.matches_table(&name.database, &name.table))
    }
}
