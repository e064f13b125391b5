//! Converts binlog events into the rows of one output. Does I/O only through [`Catalog`] and
//! [`KeyComparator`].
//!
//! Invariant: after [`ChangeEmitter::resolve_changes`], the buffered rows are exactly the changes between the
//! last stored progress and the current position.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::zone::Zone;

use super::binlog_position::Offset;
use super::binlog_values::BinlogColumnType;
use super::cascades::{CascadeOutput, Cascades};
use super::change_counter::ChangeCounter;
use super::events::{RowsEvent, TableMap};
use super::layout::{Kind, TableLayout};
use super::pattern::Pattern;
use super::progress::{Name, Progress, SnapshotProgress, Table, Tables};
use super::projection::TableProjection;
use super::server::Server;
use super::statements::{Catalog, DdlApplier, Rewrite, Statement};
use super::table_map::{self, LoggedColumn};
use super::window::{Change, ChunkWindow, KeyComparator};
use crate::db::cdc::{CdcProjection, ChangeBatchBuilder, DivergenceMode, RESNAPSHOT};
use crate::db::mysql::client::Reader;
use crate::db::values::TextRows;

/// Maximum number of outdated table maps. The server assigns a new table id whenever it opens a table.
const MAX_STALE_TABLE_MAPS: usize = 16;

/// The tables, columns and key to capture from the binlog.
#[derive(Clone)]
pub(super) struct BinlogCaptureSpec {
    pub(super) pattern: Pattern,
    pub(super) projection: Arc<CdcProjection>,
    /// The columns of the declared PRIMARY KEY.
    pub(super) key: Vec<String>,
    /// The response to changes that the binlog lacks.
    pub(super) divergence: DivergenceMode,
}

impl BinlogCaptureSpec {
    /// The projected columns and then the declared key, in lower case.
    pub(super) fn column_names(&self) -> Vec<String> {
        let projected = self.projection.columns.iter().map(|field| &field.name);
        projected.chain(&self.key).map(|name| name.to_lowercase()).collect()
    }
}

/// Decodes a table's rows from row events, based on its table map event.
pub(super) struct TableMapDecoder {
    /// The raw table map event, for detecting a changed definition.
    event: Vec<u8>,
    /// The table's index among the captured tables.
    table: Option<usize>,
    /// The storage format of each column, and its logical type if the column is read.
    columns: Vec<(BinlogColumnType, Option<Kind>)>,
    /// The columns to decode, or `None` if the table's rows are only counted.
    projection: Option<Arc<TableProjection>>,
    /// The table's entries in [`Tables::null_columns`], each with the column's position in a row.
    null_columns: Vec<(usize, (Name, String))>,
}

/// The rows and table state derived from the binlog events so far.
pub(super) struct ChangeEmitter {
    pub(super) spec: BinlogCaptureSpec,
    zone: Zone,
    /// Whether the job was restored. An earlier reader may then have emitted rows beyond the restored
    /// progress.
    pub(super) is_restored: bool,
    pub(super) tables: Arc<Tables>,
    pub(super) rows: ChangeBatchBuilder,
    pub(super) window: ChunkWindow,
    pub(super) counter: ChangeCounter,
    /// `None` in a plan without keyed state for sources.
    pub(super) cascades: Option<Cascades>,
    /// The index of a table whose assumed layout the latest table map needs.
    pub(super) newly_used_table: Option<usize>,
    table_maps: HashMap<u64, TableMapDecoder>,
    /// Reused buffers for a row's before and after images.
    row_images: [TextRows; 2],
    /// A reused buffer for the byte range of each column in the last decoded image; `None` for NULL.
    value_ranges: Vec<Option<Range<usize>>>,
    /// A reused buffer for one converted value.
    pub(super) scratch: Vec<u8>,
}

impl ChangeEmitter {
    pub(super) fn new(spec: &BinlogCaptureSpec, zone: Zone, progress: &Progress) -> Self {
        Self {
            spec: spec.clone(),
            zone,
            is_restored: false,
            tables: progress.tables.clone(),
            rows: ChangeBatchBuilder::new(spec.projection.clone()),
            window: ChunkWindow::default(),
            counter: ChangeCounter::new(progress),
            cascades: None,
            newly_used_table: None,
            table_maps: HashMap::new(),
            row_images: Default::default(),
            value_ranges: Vec::new(),
            scratch: Vec::new(),
        }
    }

    pub(super) fn cascade_parts<'a>(
        &'a mut self,
        server: &'a mut Server,
    ) -> Option<(&'a mut Cascades, CascadeOutput<'a>)> {
        let Self { cascades, spec, tables, zone, rows, scratch, .. } = self;
        Some((cascades.as_mut()?, CascadeOutput { spec, tables, zone: *zone, rows, scratch, server }))
    }

    /// The size of the index writes that have not been sent.
    pub(super) fn unstaged_bytes(&self) -> usize {
        self.cascades.as_ref().map_or(0, |cascades| cascades.index.store.unstaged_bytes())
    }

    /// Whether the table with this id matches the output's pattern.
    pub(super) fn captures(&self, table: u64) -> bool {
        self.table_maps.contains_key(&table)
    }

    pub(super) fn end_transaction(&mut self) -> OperatorResult<()> {
        if let Some(cascades) = &mut self.cascades {
            cascades.evict_table_maps(self.tables.read.len() + MAX_STALE_TABLE_MAPS);
        }
        if self.table_maps.len() > self.tables.read.len() + MAX_STALE_TABLE_MAPS {
            self.table_maps.clear();
        }
        self.counter.end().map_err(OperatorError::fatal)
    }

    /// Takes the buffered rows, and frees the buffers, because most outputs of a large job are idle.
    pub(super) fn take_batch(&mut self) -> OperatorResult<RecordBatch> {
        self.row_images = Default::default();
        self.scratch = Vec::new();
        std::mem::replace(&mut self.rows, ChangeBatchBuilder::new(self.spec.projection.clone())).finish()
    }

    /// Whether a statement that contains this word can affect the captured tables, or a copy that may replace
    /// one.
    pub(super) fn is_affected_by(&self, word: &str) -> bool {
        self.spec.pattern.table.is_match(word)
            || ["DATABASE", "SCHEMA"].iter().any(|keyword| keyword.eq_ignore_ascii_case(word))
            || self.tables.others.iter().any(|(name, _)| name.table == word)
            || self.spec.pattern.identical_copies.is_match(word)
            || self
                .cascades
                .iter()
                .flat_map(|cascades| &cascades.graph.nodes)
                .any(|node| node.table.table == word)
    }

    pub(super) fn projection(
        &self,
        table: &Table,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<TableProjection> {
        TableProjection::new(
            table,
            &self.spec.projection.columns,
            &self.spec.key,
            &self.tables.awaited_columns,
            self.zone,
            catalog,
        )
    }

    /// Records which rows of a table the snapshot has emitted. Must be called between transactions.
    pub(super) fn set_snapshot_progress(&mut self, table: usize, read: SnapshotProgress) {
        let table = &mut Arc::make_mut(&mut self.tables).read[table];
        // Clear `assumed`: the binlog was read to its end, so the layout is now known to be valid.
        (table.read, table.assumed) = (read, None);
        self.table_maps.clear();
    }

    /// Emits those changes buffered in the [`ChunkWindow`] whose rows the snapshot has already emitted.
    pub(super) fn resolve_changes(&mut self, server: &mut dyn KeyComparator) -> OperatorResult<()> {
        let last = self.tables.read.iter().find_map(|table| match &table.read {
            SnapshotProgress::UpTo { last, .. } => Some(last.as_slice()),
            _ => None,
        });
        self.window.resolve_changes(last.unwrap_or_default(), server, |change, is_emitted| {
            let Change { projection, row, kind, is_new, time } = change;
            let kinds = if is_emitted {
                std::slice::from_ref(kind)
            } else {
                kinds_before_snapshot(self.is_restored, *is_new)
            };
            kinds.iter().try_for_each(|kind| {
                projection.emit(row.row(), *kind, *time, &mut self.rows, &mut self.scratch)
            })
        })
    }

    pub(super) fn apply_ddl(
        &mut self,
        statement: &Statement<'_>,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<()> {
        let divergence = self.spec.divergence;
        let before = Arc::clone(&self.tables);
        let pattern = &self.spec.pattern;
        let tables = &mut self.tables;
        let mut applier = DdlApplier {
            statement,
            pattern,
            tables,
            catalog,
            divergence,
            columns: &self.spec.projection.columns,
            affected_tables: Vec::new(),
            changes: Vec::new(),
            rewrites: Vec::new(),
        };
        applier.apply()?;

        let DdlApplier { affected_tables, changes, rewrites, .. } = applier;
        if let Some(cascades) = &mut self.cascades {
            for change in &changes {
                cascades.apply_ddl(change, &self.tables, divergence, catalog)?;
            }
        }
        for Rewrite { table, cause } in rewrites {
            // A resync replaces all emitted rows of its table.
            if !self.cascades.as_ref().is_some_and(|cascades| cascades.graph.withholds(&table)) {
                divergence.report(cause)?;
            }
        }
        if !affected_tables.is_empty() {
            self.spec.track_added_columns(statement, &before, &mut self.tables)?;
            self.window.is_invalidated = true;
            self.table_maps.clear();
        }
        Ok(())
    }

    pub(super) fn apply_table_map(
        &mut self,
        map: &TableMap<'_>,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<()> {
        if let Some(cascades) = &mut self.cascades {
            cascades.apply_table_map(map, catalog)?;
        }
        if self.table_maps.get(&map.id).is_some_and(|cached| cached.event == map.raw_body) {
            return Ok(());
        }
        let names = [map.database, map.table].map(String::from_utf8_lossy);
        if !self.spec.pattern.matches_table(&names[0], &names[1]) {
            self.table_maps.remove(&map.id);
            return Ok(());
        }

        let table = self.tables.read.iter().position(|table| map.is_of(&table.name));
        let name = || names.join(".");
        let logged = table_map::parse_columns(map.columns, catalog.is_mariadb()).ok_or_else(|| {
            OperatorError::fatal(format!(
                "table {} has a column with an unknown storage format. If it is a temporal column \
                 from before MySQL 5.6, run ALTER TABLE … FORCE",
                name()
            ))
        })?;

        if table.is_none() {
            self.spec.divergence.report(format_args!(
                "table {} matches the pattern and has changed, but the job has not seen its definition",
                name()
            ))?;
        }

        let is_needed = |table: &Table| {
            table.read != SnapshotProgress::Nothing || (self.is_restored && table.assumed.is_none())
        };
        let projection = match table.filter(|at| is_needed(&self.tables.read[*at])) {
            Some(at) => Some(Arc::new(self.projection_for_logged_columns(at, &logged, catalog)?)),
            None => None,
        };

        let mut null_columns = Vec::new();
        if let Some(table) = table.map(|at| &self.tables.read[at]) {
            let entries = self.tables.null_columns.iter().filter(|(name, _)| *name == table.name);
            null_columns
                .extend(entries.filter_map(|entry| Some((table.layout.find(&entry.1)?, entry.clone()))));
        }

        self.table_maps.insert(
            map.id,
            TableMapDecoder {
                event: map.raw_body.to_vec(),
                table,
                null_columns,
                ..TableMapDecoder::new(&logged, projection)
            },
        );
        Ok(())
    }

    /// The projection that decodes a captured table's rows, given the columns in its table map event.
    fn projection_for_logged_columns(
        &mut self,
        table_index: usize,
        logged: &[LoggedColumn<'_>],
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<TableProjection> {
        if !table_map::has_names(logged) {
            check_tracked_layout(&self.tables.read[table_index], logged, catalog)?;
            if self.tables.read[table_index].assumed.is_some() {
                self.newly_used_table = Some(table_index);
            }
        }
        let table = &self.tables.read[table_index];
        let layout = Arc::new(table_map::layout(logged, &table.layout, catalog)?);
        self.projection(&Table { layout, ..table.clone() }, catalog)
    }

    /// Counts an event's changes, and emits them unless the caller [has](Self::step_cascades).
    pub(super) fn apply_rows(
        &mut self,
        event: &RowsEvent<'_>,
        time: i64,
        is_emitted: bool,
    ) -> OperatorResult<()> {
        let Some(map) = self.table_maps.get_mut(&event.table) else { return Ok(()) };
        let table = map.table.map(|at| &self.tables.read[at]);
        let table_label =
            || table.map_or_else(|| "a table".to_owned(), |table| format!("table {}", table.name));
        let mut rest = event.rows.map_err(|setting| {
            OperatorError::fatal(format!(
                "the binlog does not contain full row images of {}: set {setting} on the server and \
                 in all sessions. {RESNAPSHOT}",
                table_label()
            ))
        })?;
        self.window.is_invalidated |= map.table.is_some() && self.window.keyless_table == map.table;

        let is_withheld = table
            .zip(self.cascades.as_ref())
            .is_some_and(|(table, cascades)| cascades.graph.withholds(&table.name));
        let mut no_longer_null = Vec::new();
        while !rest.0.is_empty() {
            let sides = [event.has_old, event.has_new];
            for (image, _) in self.row_images.iter_mut().zip(sides).filter(|(_, is_present)| *is_present) {
                map.decode(&mut rest, image, &mut self.value_ranges).ok_or_else(|| {
                    OperatorError::fatal(format!("the binlog has a malformed row of {}", table_label()))
                })?;
            }

            no_longer_null
                .extend(map.null_columns.extract_if(.., |(at, _)| self.value_ranges.get(*at) != Some(&None)));
            let is_new = self.counter.count_change() && !is_emitted && !is_withheld;
            let (true, Some(projection), Some(table)) = (is_new, &map.projection, table) else { continue };
            // An update that changes the key is emitted as a delete and an insert.
            let [old, new] = self.row_images.each_ref().map(TextRows::row);
            let is_update =
                sides == [true; 2] && old.values(projection.key_start).eq(new.values(projection.key_start));
            let kinds = if is_update { [UPDATE_BEFORE, UPDATE_AFTER] } else { [DELETE, INSERT] };
            for side in (0..2).filter(|side| sides[*side]) {
                let row = &self.row_images[side];
                let kind = kinds[side];
                let is_new = side == 1;
                let emitted_kinds = match table.read {
                    SnapshotProgress::All => &[kind][..],
                    SnapshotProgress::UpTo { .. } => {
                        self.window.add(Change {
                            projection: projection.clone(),
                            row: row.clone(),
                            kind,
                            is_new,
                            time,
                        });
                        &[]
                    }
                    SnapshotProgress::Nothing | SnapshotProgress::Some => {
                        kinds_before_snapshot(self.is_restored, is_new)
                    }
                };
                for kind in emitted_kinds {
                    projection.emit(row.row(), *kind, time, &mut self.rows, &mut self.scratch)?;
                }
            }
        }

        for (_, entry) in no_longer_null {
            Arc::make_mut(&mut self.tables).null_columns.remove(&entry);
        }
        Ok(())
    }
}

/// The row kinds to emit for a before or after image whose row the snapshot has not reached yet.
///
/// A failed reader may have emitted the row after its last checkpoint, to a sink that cannot roll back. So a
/// before image is inserted and then deleted: this changes no aggregate, and removes the row from that sink.
fn kinds_before_snapshot(is_restored: bool, is_new: bool) -> &'static [i8] {
    if is_restored && !is_new { &[INSERT, DELETE] } else { &[] }
}

/// Fails if a table map event without column names does not match the table's tracked layout.
fn check_tracked_layout(
    table: &Table,
    logged: &[LoggedColumn<'_>],
    catalog: &mut dyn Catalog,
) -> OperatorResult<()> {
    let mut fits = table_map::fits(logged, &table.layout, catalog.is_mariadb());
    if fits && logged.len() > table.layout.columns.len() {
        // Extra columns are assumed to be hidden trailing columns, unless the server's current layout shows
        // that a column was inserted between the tracked columns.
        let is_shifted = |(current, _): &(TableLayout, Offset)| {
            current.columns.len() == logged.len()
                && table_map::fits(logged, current, false)
                && current
                    .columns
                    .iter()
                    .zip(&table.layout.columns)
                    .any(|(current, tracked)| current.name != tracked.name)
        };
        fits = !catalog.layout(&table.name)?.as_ref().is_some_and(is_shifted);
    }

    if fits {
        return Ok(());
    }
    let reason = match table.assumed {
        Some(_) => {
            "they were changed after the start position, or after the position from which they are unknown"
        }
        None => "they were changed by a statement that is not in the binlog",
    };
    Err(OperatorError::fatal(format!(
        "the columns of table {} in the binlog differ from its known schema: {reason}. {RESNAPSHOT}, \
         with 'scan.startup.mode' = 'initial'. Setting binlog_row_metadata = FULL on the server \
         avoids this",
        table.name
    )))
}

impl TableMapDecoder {
    pub(super) fn new(logged: &[LoggedColumn<'_>], projection: Option<Arc<TableProjection>>) -> Self {
        let mut columns: Vec<_> = logged.iter().map(|column| (column.stored, None)).collect();
        for source in projection.iter().flat_map(|projection| &projection.source_columns) {
            if let Some(at) = source.at {
                columns[at].1 = Some(source.reader.kind.clone());
            }
        }
        Self { event: Vec::new(), table: None, columns, projection, null_columns: Vec::new() }
    }

    /// Consumes one row, and writes the text of its projected columns to `image`.
    pub(super) fn decode(
        &self,
        rest: &mut Reader<'_>,
        image: &mut TextRows,
        value_ranges: &mut Vec<Option<Range<usize>>>,
    ) -> Option<()> {
        let nulls = rest.take(self.columns.len().div_ceil(8))?;
        image.clear();
        value_ranges.clear();

        for (at, (stored, kind)) in self.columns.iter().enumerate() {
            let begin = image.bytes.len();
            let is_null = nulls[at / 8] >> (at % 8) & 1 == 1;
            if !is_null {
                let value = stored.read_value(rest)?;
                kind.as_ref().map_or(Some(()), |kind| stored.write(kind, value, &mut image.bytes))?;
            }
            value_ranges.push((!is_null).then_some(begin..image.bytes.len()));
        }

        image.values.extend(
            self.projection
                .iter()
                .flat_map(|projection| &projection.source_columns)
                .map(|source| value_ranges[source.at?].clone()),
        );
        Some(())
    }
}
