//! Converts the binlog events of committed transactions into rows. Does I/O only through [`Catalog`] and
//! [`KeyComparator`].
//!
//! Invariant: once the chunk window is resolved, the buffered rows are exactly the changes between the last
//! progress taken and the current progress.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::zone::Zone;

use super::binlog_position::Offset;
use super::binlog_values::BinlogColumnType;
use super::change_counter::ChangeCounter;
use super::charset::Charset;
use super::events::{Body, Query, RowsEvent, TableMap};
use super::layout::{Kind, TableLayout};
use super::progress::{Name, Progress, SnapshotProgress, Table, Tables};
use super::projection::TableProjection;
use super::statements::{Catalog, DdlApplier, Pattern, Statement};
use super::table_map::{self, LoggedColumn};
use super::text_rows::TextRows;
use super::tokenizer::Syntax;
use super::transactions::{Step, Transactions};
use super::window::{Change, ChunkWindow, KeyComparator};
use crate::db::cdc::{CdcProjection, ChangeBatchBuilder, DivergenceMode, RESNAPSHOT};
use crate::db::mysql::client::Reader;

/// Maximum number of cached table maps. The server assigns a new table id whenever it opens a table.
const MAX_MAPS: usize = 4096;

/// The tables, columns and key to capture from the binlog.
#[derive(Clone)]
pub(super) struct BinlogCaptureSpec {
    pub(super) pattern: Pattern,
    pub(super) wanted: Arc<CdcProjection>,
    /// The columns of the declared PRIMARY KEY.
    pub(super) key: Vec<String>,
    pub(super) divergence: DivergenceMode,
}

/// Decodes a table's rows from row events, based on its table map event.
struct TableMapDecoder {
    /// The event that has said so.
    event: Vec<u8>,
    /// Among those that are read.
    table: Option<usize>,
    /// Of all columns: the form of its values, and their kind if they are needed.
    columns: Vec<(BinlogColumnType, Option<Kind>)>,
    /// `None`: its rows are only counted.
    reading: Option<Arc<TableProjection>>,
    /// The table's entries in [`Tables::null_columns`], with their positions.
    null_columns: Vec<(usize, (Name, String))>,
}

pub(super) struct Changes {
    pub(super) log: Transactions,
    pub(super) told: ChangeEmitter,
}

/// The rows and table state derived from the binlog events so far.
pub(super) struct ChangeEmitter {
    interest: BinlogCaptureSpec,
    zone: Zone,
    /// Another reader may have come further than the progress that this one began with.
    pub(super) is_restored: bool,
    pub(super) tables: Arc<Tables>,
    pub(super) rows: ChangeBatchBuilder,
    pub(super) window: ChunkWindow,
    pub(super) counter: ChangeCounter,
    maps: HashMap<u64, TableMapDecoder>,
    /// Room for the old and the new row, the places of their columns, and a value.
    images: [TextRows; 2],
    places: Vec<Option<Range<usize>>>,
    pub(super) room: Vec<u8>,
}

impl Changes {
    pub(super) fn new(
        interest: &BinlogCaptureSpec,
        zone: Zone,
        progress: &Progress,
        memory: Arc<StateMemory>,
    ) -> Self {
        let told = ChangeEmitter {
            interest: interest.clone(),
            zone,
            is_restored: false,
            tables: progress.tables.clone(),
            rows: ChangeBatchBuilder::new(interest.wanted.clone()),
            window: ChunkWindow::default(),
            counter: ChangeCounter::new(progress),
            maps: HashMap::new(),
            images: Default::default(),
            places: Vec::new(),
            room: Vec::new(),
        };
        Self { log: Transactions::new(progress.at.clone(), interest.pattern.clone(), memory), told }
    }

    /// Converts one event to rows. Returns false if the log needs another event first.
    pub(super) fn step(&mut self, server: &mut (impl Catalog + KeyComparator)) -> OperatorResult<bool> {
        let told = &mut self.told;
        match self.log.next()? {
            None => return Ok(false),
            Some(Step::Begin { gtid, has_rows }) => told.counter.begin(gtid, has_rows),
            Some(Step::End) => {
                told.counter.end().map_err(OperatorError::fatal)?;
                if told.maps.len() > MAX_MAPS {
                    told.maps.clear();
                }
            }
            Some(Step::Event(event, file)) => match event.body {
                Body::Query(query) if told.counter.count() => {
                    told.decide(server)?;
                    told.follow(&query, Offset { file: file.to_owned(), bytes: event.end.into() }, server)?;
                }
                Body::Table(map) => told.describe(&map, server)?,
                Body::Rows(rows) => told.change(&rows, i64::from(event.time) * 1000)?,
                _ => {}
            },
        }
        Ok(true)
    }

    /// Notes how far it has come. The window must be decided.
    pub(super) fn note(&self, progress: &mut Progress) {
        progress.at.clone_from(&self.log.at);
        progress.tables = self.told.tables.clone();
        self.told.counter.store(progress);
    }

    /// Whether all before an offset is told, and nothing of a transaction behind it.
    pub(super) fn has_reached(&self, offset: &Offset) -> bool {
        self.log.at.offset.reaches(offset) && self.told.counter.is_at_boundary()
    }
}

impl ChangeEmitter {
    pub(super) fn reading(
        &self,
        table: &Table,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<TableProjection> {
        TableProjection::new(
            table,
            &self.interest.wanted.columns,
            &self.interest.key,
            &self.tables.awaited_columns,
            self.zone,
            catalog,
        )
    }

    /// Says which rows of a table were told. Between transactions only.
    pub(super) fn set_read(&mut self, table: usize, read: SnapshotProgress) {
        let table = &mut Arc::make_mut(&mut self.tables).read[table];
        // The log was read up to its end, so the layout is that of this place.
        (table.read, table.assumed) = (read, None);
        self.maps.clear();
    }

    /// Tells those changes of the table that is being read which are of rows that were told.
    pub(super) fn decide(&mut self, server: &mut dyn KeyComparator) -> OperatorResult<()> {
        let last = self.tables.read.iter().find_map(|table| match &table.read {
            SnapshotProgress::UpTo { last, .. } => Some(last.as_slice()),
            _ => None,
        });
        self.window.decide(last.unwrap_or_default(), server, |change, is_told| {
            let Change { reading, row, kind, is_new, time } = change;
            let kinds =
                if is_told { std::slice::from_ref(kind) } else { of_unread(self.is_restored, *is_new) };
            kinds
                .iter()
                .try_for_each(|kind| reading.tell(row.row(), *kind, *time, &mut self.rows, &mut self.room))
        })
    }

    fn follow(&mut self, query: &Query<'_>, at: Offset, catalog: &mut dyn Catalog) -> OperatorResult<()> {
        let charset = query.collation.filter(|_| !query.text.is_ascii());
        let charset = charset.map(|collation| catalog.charset_of_collation(collation)).transpose()?;
        let charset = charset.map(|name| catalog.charset(&name)).transpose()?.flatten();
        let text =
            String::from_utf8_lossy(charset.unwrap_or(Charset::Utf8).decode(query.text, &mut self.room));
        let statement = &Statement {
            text: &text,
            database: &String::from_utf8_lossy(query.database),
            syntax: Syntax { sql_mode: query.sql_mode, is_mariadb: catalog.is_mariadb() },
            server_collation: query.server_collation,
            at,
        };
        let before = Arc::clone(&self.tables);
        let (pattern, tables) = (&self.interest.pattern, &mut self.tables);
        let mut follower = DdlApplier { statement, pattern, tables, catalog, touched: Vec::new() };
        follower.follow()?;
        if !follower.touched.is_empty() {
            self.interest.track_added_columns(statement, &before, &mut self.tables)?;
            self.window.is_spoiled = true;
            self.maps.clear();
        }
        Ok(())
    }

    fn describe(&mut self, map: &TableMap<'_>, catalog: &mut dyn Catalog) -> OperatorResult<()> {
        if self.maps.get(&map.id).is_some_and(|known| known.event == map.whole) {
            return Ok(());
        }
        let is_it = |table: &Table| {
            table.name.database.as_bytes() == map.database && table.name.table.as_bytes() == map.table
        };
        let table = self.tables.read.iter().position(is_it);
        let name = || [map.database, map.table].map(String::from_utf8_lossy).join(".");
        let logged = table_map::columns(map.columns, catalog.is_mariadb()).ok_or_else(|| {
            OperatorError::fatal(format!(
                "table {} has a column with an unknown storage format. If it is a temporal column \
                 from before MySQL 5.6, run ALTER TABLE … FORCE",
                name()
            ))
        })?;
        if table.is_none() {
            notice::warn(format_args!(
                "table {} matches the pattern, but is not captured: it did not exist when the job \
                 started. With 'scan.newly-added-table.enabled' = 'true', such tables are added when \
                 the job is restored",
                name()
            ));
        }
        let is_needed = |table: &Table| {
            table.read != SnapshotProgress::Nothing || (self.is_restored && table.assumed.is_none())
        };
        let reading = match table.filter(|at| is_needed(&self.tables.read[*at])) {
            Some(at) => Some(Arc::new(self.reading_by(at, &logged, catalog)?)),
            None => None,
        };
        let mut columns: Vec<_> = logged.iter().map(|column| (column.stored, None)).collect();
        for source in reading.iter().flat_map(|reading| &reading.sources) {
            if let Some(at) = source.at {
                columns[at].1 = Some(source.kind.clone());
            }
        }

        let mut null_columns = Vec::new();
        if let Some(table) = table.map(|at| &self.tables.read[at]) {
            let entries = self.tables.null_columns.iter().filter(|(name, _)| *name == table.name);
            null_columns
                .extend(entries.filter_map(|entry| Some((table.layout.find(&entry.1)?, entry.clone()))));
        }
        self.maps.insert(
            map.id,
            TableMapDecoder { event: map.whole.to_vec(), table, columns, reading, null_columns },
        );
        Ok(())
    }

    /// The projection for rows of a captured table that are logged with these columns.
    fn reading_by(
        &mut self,
        number: usize,
        logged: &[LoggedColumn<'_>],
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<TableProjection> {
        if !table_map::has_names(logged) {
            check_tracked_layout(&self.tables.read[number], logged, catalog)?;
            if self.tables.read[number].assumed.as_ref().is_some_and(|assumed| !assumed.is_used) {
                let assumed = &mut Arc::make_mut(&mut self.tables).read[number].assumed;
                assumed.iter_mut().for_each(|assumed| assumed.is_used = true);
            }
        }
        let table = &self.tables.read[number];
        let layout = Arc::new(table_map::layout(logged, &table.layout, catalog)?);
        self.reading(&Table { layout, ..table.clone() }, catalog)
    }

    fn change(&mut self, event: &RowsEvent<'_>, time: i64) -> OperatorResult<()> {
        let Some(map) = self.maps.get_mut(&event.table) else { return Ok(()) };
        let table = map.table.map(|at| &self.tables.read[at]);
        let which = || table.map_or_else(|| "a table".to_owned(), |table| format!("table {}", table.name));
        let mut rest = event.rows.map_err(|setting| {
            OperatorError::fatal(format!(
                "the binlog does not contain full row images of {}: set {setting} on the server and \
                 in all sessions. {RESNAPSHOT}",
                which()
            ))
        })?;
        self.window.is_spoiled |= map.table.is_some() && self.window.of_whole == map.table;
        let mut written = Vec::new();
        while !rest.0.is_empty() {
            let sides = [event.has_old, event.has_new];
            for (image, _) in self.images.iter_mut().zip(sides).filter(|(_, is_there)| *is_there) {
                map.decode(&mut rest, image, &mut self.places).ok_or_else(|| {
                    OperatorError::fatal(format!("the binlog has a malformed row of {}", which()))
                })?;
            }
            written.extend(map.null_columns.extract_if(.., |(at, _)| self.places.get(*at) != Some(&None)));
            let is_new = self.counter.count();
            let (true, Some(reading), Some(table)) = (is_new, &map.reading, table) else { continue };
            // An update that gives a row another key is the end of one row, and the beginning of another.
            let [old, new] = self.images.each_ref().map(TextRows::row);
            let is_update =
                sides == [true; 2] && old.values(reading.keys_from).eq(new.values(reading.keys_from));
            let kinds = if is_update { [UPDATE_BEFORE, UPDATE_AFTER] } else { [DELETE, INSERT] };
            for side in (0..2).filter(|side| sides[*side]) {
                let (row, kind, is_new) = (&self.images[side], kinds[side], side == 1);
                let told = match table.read {
                    SnapshotProgress::All => &[kind][..],
                    SnapshotProgress::UpTo { .. } => {
                        self.window.add(Change {
                            reading: reading.clone(),
                            row: row.clone(),
                            kind,
                            is_new,
                            time,
                        });
                        &[]
                    }
                    SnapshotProgress::Nothing | SnapshotProgress::Some => of_unread(self.is_restored, is_new),
                };
                for kind in told {
                    reading.tell(row.row(), *kind, time, &mut self.rows, &mut self.room)?;
                }
            }
        }

        for (_, entry) in written {
            Arc::make_mut(&mut self.tables).null_columns.remove(&entry);
        }
        Ok(())
    }
}

/// As what an old or a new row of a change is told that comes before the row's chunk.
///
/// A reader that has failed may have told the row behind its last checkpoint, to a sink that takes nothing back. So an old row comes and goes: that
/// changes no sum, and removes it there.
fn of_unread(is_restored: bool, is_new: bool) -> &'static [i8] {
    if is_restored && !is_new { &[INSERT, DELETE] } else { &[] }
}

/// Fails unless rows that are logged without column names can have the table's tracked layout.
fn check_tracked_layout(
    table: &Table,
    logged: &[LoggedColumn<'_>],
    catalog: &mut dyn Catalog,
) -> OperatorResult<()> {
    let mut fits = table_map::fits(logged, &table.layout, catalog.is_mariadb());
    if fits && logged.len() > table.layout.columns.len() {
        // The surplus is not hidden if the server shows a column that was inserted before the tracked ones' end.
        let is_shifted = |(now, _): &(TableLayout, Offset)| {
            now.columns.len() == logged.len()
                && table_map::fits(logged, now, false)
                && now
                    .columns
                    .iter()
                    .zip(&table.layout.columns)
                    .any(|(now, tracked)| now.name != tracked.name)
        };
        fits = !catalog.layout(&table.name)?.as_ref().is_some_and(is_shifted);
    }
    if fits {
        return Ok(());
    }
    let why = match table.assumed {
        Some(_) => {
            "they were changed after the start position, or after the position from which they are unknown"
        }
        None => "they were changed by a statement that is not in the binlog",
    };
    Err(OperatorError::fatal(format!(
        "the columns of table {} in the binlog differ from its known schema: {why}. {RESNAPSHOT}, \
         with 'scan.startup.mode' = 'initial'. Setting binlog_row_metadata = FULL on the server \
         avoids this",
        table.name
    )))
}

impl TableMapDecoder {
    /// Takes a row, and puts the texts of the reading's sources into `image`.
    fn decode(
        &self,
        rest: &mut Reader<'_>,
        image: &mut TextRows,
        places: &mut Vec<Option<Range<usize>>>,
    ) -> Option<()> {
        let nulls = rest.take(self.columns.len().div_ceil(8))?;
        image.clear();
        places.clear();
        for (at, (stored, kind)) in self.columns.iter().enumerate() {
            let (begin, is_null) = (image.bytes.len(), nulls[at / 8] >> (at % 8) & 1 == 1);
            if !is_null {
                let value = stored.take(rest)?;
                kind.as_ref().map_or(Some(()), |kind| stored.write(kind, value, &mut image.bytes))?;
            }
            places.push((!is_null).then_some(begin..image.bytes.len()));
        }
        image.values.extend(
            self.reading.iter().flat_map(|reading| &reading.sources).map(|source| places[source.at?].clone()),
        );
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::AsArray;
    use arrow::datatypes::Int32Type;
    use streamkeeper_types::schema::{Field, TypeKind};

    use super::super::progress::KeyColumn;
    use super::super::statements::tests::{Now, pattern};
    use super::super::transactions::tests::log;
    use super::*;
    use crate::api::table::{ScanRequest, TableDescriptor};

    impl KeyComparator for Now {
        fn are_up_to(&mut self, keys: &[String], last: &str) -> OperatorResult<Vec<bool>> {
            Ok(keys.iter().map(|key| key.as_str() <= last).collect())
        }
    }

    fn changes(progress: &Progress) -> Changes {
        let table = TableDescriptor {
            columns: vec![Field::new("id", TypeKind::Int.into())],
            ..TableDescriptor::default()
        };
        let request = ScanRequest { projection: vec![0], ..ScanRequest::default() };
        let wanted = Arc::new(CdcProjection::new(&table, &request, None, true).expect("it is there"));
        let spec = BinlogCaptureSpec {
            pattern: pattern(),
            wanted,
            key: Vec::new(),
            divergence: DivergenceMode::Fail,
        };
        Changes::new(&spec, Zone::UTC, progress, StateMemory::of_process())
    }

    /// Until the log ends, or so many rows are collected.
    fn read(changes: &mut Changes, words: &str, most: usize) -> OperatorResult<Vec<i32>> {
        'log: for event in log(words) {
            changes.log.take(&event)?;
            while changes.step(&mut Now)? {
                if changes.told.rows.len() >= most {
                    break 'log;
                }
            }
        }
        changes.told.decide(&mut Now)?;
        Ok(changes.told.rows.finish()?.column(0).as_primitive::<Int32Type>().values().to_vec())
    }

    #[test]
    fn a_reader_goes_on_in_the_middle_of_a_transaction() {
        let words = "{|CREATE TABLE t (id tinyint)|t|+12|+34|}";
        let (mut progress, mut first) = (Progress::default(), changes(&Progress::default()));
        assert_eq!(read(&mut first, words, 2).expect("rows"), [1, 2]);
        first.note(&mut progress);
        let stored = serde_json::to_string(&progress).expect("JSON");
        let mut second = changes(&serde_json::from_str(&stored).expect("the same"));
        assert_eq!(read(&mut second, words, 9).expect("rows"), [3, 4]);
        assert!(second.has_reached(&Offset { file: String::new(), bytes: 600 }));
    }

    #[test]
    fn changes_of_rows_that_were_not_told_go_into_their_chunk() {
        let mut changes = changes(&Progress::default());
        read(&mut changes, "[|CREATE TABLE t (id tinyint)", 9).expect("a table");
        let key = vec![KeyColumn { name: "id".into(), collation: None }];
        changes.told.set_read(0, SnapshotProgress::UpTo { key, last: vec![b"3".to_vec()] });
        assert_eq!(read(&mut changes, "{|t|+2458|}", 9).expect("rows"), [2]);
        // The query has seen 5, and not yet 4.
        let chunk = TextRows { bytes: b"56".to_vec(), values: [0..1, 0..1, 1..2, 1..2].map(Some).to_vec() };
        let reading =
            changes.told.reading(&changes.told.tables.read[0], &mut Now).expect("it has the column");
        let mut rows: Vec<u8> = Vec::new();
        let finished =
            std::mem::take(&mut changes.told.window).finish(&reading, (&chunk, false), &mut Now, |row| {
                rows.extend(row.values(1).flatten().flatten());
                Ok(())
            });
        finished.expect("the server answers");
        rows.sort_unstable();
        assert_eq!(rows, b"456");
    }

    #[test]
    fn after_a_restore_an_unread_row_that_goes_is_taken_back() {
        let key = vec![KeyColumn { name: "id".into(), collation: None }];
        for so_far in [SnapshotProgress::Nothing, SnapshotProgress::UpTo { key, last: vec![b"3".to_vec()] }] {
            let mut changes = changes(&Progress::default());
            read(&mut changes, "[|CREATE TABLE t (id tinyint)", 9).expect("a table");
            changes.told.set_read(0, so_far.clone());
            assert_eq!(read(&mut changes, "{|t|+5|-4|}", 9).expect("rows"), [0; 0]);
            changes.told.is_restored = true;
            changes.told.set_read(0, so_far);
            assert_eq!(read(&mut changes, "{|t|+6|-7|}", 9).expect("rows"), [7, 7]);
        }
    }

    #[test]
    fn rows_of_another_layout_are_refused() {
        for (columns, said) in [
            ("id date", "differ from its known schema"),
            ("di int", "has no column `id`; its columns are `di`"),
        ] {
            let words = format!("[|CREATE TABLE t ({columns})|{{|t|+1|}}");
            let error = read(&mut changes(&Progress::default()), &words, 9).expect_err(columns).to_string();
            assert!(error.contains(said), "{error}");
        }
    }
}
