//! Dispatches the events of committed transactions to the outputs. Does I/O only through [`Catalog`] and
//! [`KeyComparator`].
//!
//! Invariant: the cost of a transaction without DDL depends only on the outputs whose tables it changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::memory::StateMemory;

use super::binlog_position::{Gtid, Offset};
use super::emitter::ChangeEmitter;
use super::events::{Body, Query};
use super::failure::{ReadResult, for_each_output};
use super::pattern::TableRouter;
use super::progress::{BinlogPosition, Progress};
use super::reader_progress::{OutputProgress, PositionsAhead, ReaderProgress};
use super::statement_writes::StatementWrite;
use super::statements::{Catalog, Statement, decode_text};
use super::tokenizer::Token;
use super::transactions::{Step, Transactions};
use super::window::KeyComparator;
use crate::db::cdc::TableStore;

/// Maximum size of the row events that are buffered for all outputs together.
const MAX_BUFFERED_BYTES: usize = 8 << 20;

/// Converts binlog events to rows: `log` yields the committed events, and `outputs` decode them.
pub(super) struct Changes {
    pub(super) log: Transactions,
    pub(super) router: TableRouter,
    pub(super) outputs: Vec<ChangeEmitter>,
    /// The outputs whose cascades must run before the next step.
    pub(super) busy_outputs: Vec<usize>,
    /// The assumed layouts that must be validated before the next step decodes rows with them.
    pub(super) first_uses: Vec<FirstUse>,
    /// The statement of the latest step, which must be checked before the next step.
    pub(super) pending_statement: Option<PendingStatement>,
    ahead: PositionsAhead,
    transaction: Transaction,
    pub(super) fill: BufferFill,
    /// The time of the latest event of a transaction, in epoch milliseconds.
    pub(super) event_time: Option<i64>,
}

/// The first rows that an output decodes with a table's assumed layout.
pub(super) struct FirstUse {
    pub(super) output: usize,
    /// The table's index among the output's captured tables.
    pub(super) table: usize,
}

pub(super) struct PendingStatement {
    /// `None` for DDL and harmless commands.
    pub(super) write: Option<StatementWrite>,
    /// The outputs that have not read the statement before.
    pub(super) readers: Vec<usize>,
}

/// The transaction that is being dispatched.
#[derive(Default)]
struct Transaction {
    gtid: Option<Gtid>,
    has_rows: bool,
    /// The outputs of each table id.
    routes: Vec<(u64, Arc<[usize]>)>,
    /// The outputs that have begun the transaction, in ascending order.
    outputs: Vec<usize>,
}

impl Transaction {
    /// Begins the transaction in an output, unless that has happened. Returns false if the output skips it.
    fn enlist(&mut self, output: usize, emitter: &mut ChangeEmitter, ahead: &PositionsAhead) -> bool {
        if let Err(index) = self.outputs.binary_search(&output) {
            if ahead.skips(output, self.gtid.as_ref()) {
                return false;
            }
            self.outputs.insert(index, output);
            emitter.counter.begin(self.gtid.clone(), self.has_rows);
        }
        true
    }
}

/// How much the outputs have buffered.
#[derive(Default)]
pub(super) struct BufferFill {
    bytes: usize,
    max_rows: usize,
    has_full_output: bool,
}

impl BufferFill {
    pub(super) fn add(&mut self, bytes: usize, emitter: &ChangeEmitter) {
        self.bytes += bytes;
        self.max_rows = self.max_rows.max(emitter.rows.len());
        self.has_full_output |= emitter.rows.is_full() || emitter.window.is_full();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.has_full_output || self.bytes >= MAX_BUFFERED_BYTES
    }

    /// Whether to send the rows between two transactions, so that only large transactions are sent in parts.
    pub(super) fn should_flush(&self, flush_rows: usize) -> bool {
        self.max_rows >= flush_rows || self.bytes >= MAX_BUFFERED_BYTES / 2
    }
}

impl Changes {
    /// Starts at the earliest of the outputs' positions.
    pub(super) fn new(
        outputs: Vec<ChangeEmitter>,
        progress: &[Progress],
        memory: Arc<StateMemory>,
    ) -> OperatorResult<Self> {
        let mut ahead = PositionsAhead::new(progress);
        let mut start = ahead.earliest()?;
        ahead.remove_reached(&start);
        if start.gtids.is_some() {
            // With GTIDs, the server reports the matching offset in its own binlog files.
            start.offset = Offset::default();
        }

        let router = TableRouter::new(outputs.iter().map(|output| output.spec.pattern.clone()));
        Ok(Self {
            log: Transactions::new(start, router.clone(), memory),
            router,
            busy_outputs: Vec::from_iter(0..outputs.len()),
            first_uses: Vec::new(),
            pending_statement: None,
            outputs,
            ahead,
            transaction: Transaction::default(),
            fill: BufferFill::default(),
            event_time: None,
        })
    }

    /// Converts one event to rows. Returns false if the caller must first pass another binlog event to `log`.
    pub(super) fn step(&mut self, server: &mut (impl Catalog + KeyComparator)) -> ReadResult<bool> {
        let Self {
            log,
            router,
            outputs,
            busy_outputs,
            first_uses,
            pending_statement,
            ahead,
            transaction,
            fill,
            event_time,
        } = self;
        let (event, file) = match log.next()? {
            None => {
                ahead.remove_reached(&log.at);
                return Ok(false);
            }
            Some(Step::Begin { gtid, has_rows }) => {
                transaction.gtid = gtid;
                transaction.has_rows = has_rows;
                transaction.routes.clear();
                return Ok(true);
            }
            Some(Step::End) => {
                if let Some(gtid) = &transaction.gtid {
                    ahead.add_transaction(gtid);
                }
                for_each_output(transaction.outputs.drain(..), |output| outputs[output].end_transaction())?;
                return Ok(true);
            }
            Some(Step::Event(event, file)) => (event, file),
        };

        let time = *event_time.insert(i64::from(event.time) * 1000);
        match event.body {
            Body::Query(query) => {
                let mut readers = Vec::new();
                for (output, emitter) in outputs.iter_mut().enumerate() {
                    if transaction.enlist(output, emitter, ahead) && emitter.counter.count_change() {
                        readers.push(output);
                    }
                }
                let at = Offset { file: file.to_owned(), bytes: event.end.into() };
                let write = apply_statement(&query, at, outputs, readers.clone(), server)?;
                *pending_statement = Some(PendingStatement { write, readers });
            }
            Body::Table(map) => {
                let route = router.outputs(map.database, map.table);
                for_each_output(route.iter().copied(), |output| {
                    if !transaction.enlist(output, &mut outputs[output], ahead) {
                        return Ok(());
                    }
                    outputs[output].apply_table_map(&map, server)?;
                    first_uses.extend(
                        outputs[output].newly_used_table.take().map(|table| FirstUse { output, table }),
                    );
                    Ok(())
                })?;
                transaction.routes.retain(|(id, _)| *id != map.id);
                transaction.routes.push((map.id, route));
            }
            Body::Rows(rows) => {
                let route = transaction.routes.iter().find(|(id, _)| *id == rows.table);
                let route = route.map_or(&[][..], |(_, route)| route);
                let readers =
                    route.iter().copied().filter(|output| transaction.outputs.binary_search(output).is_ok());
                for_each_output(readers, |output| {
                    let emitter = &mut outputs[output];
                    if emitter.cascades.as_mut().is_some_and(|cascades| cascades.queue(&rows, time)) {
                        busy_outputs.push(output);
                    } else {
                        emitter.apply_rows(&rows, time, false)?;
                    }
                    fill.add(rows.rows.map_or(0, |rows| rows.0.len()), emitter);
                    Ok(())
                })?;
            }
            _ => {}
        }
        Ok(true)
    }

    /// Takes the buffered rows of all outputs.
    pub(super) fn take_batches(
        &mut self,
        server: &mut dyn KeyComparator,
    ) -> ReadResult<Vec<(usize, RecordBatch)>> {
        let mut batches = Vec::new();
        for_each_output(0..self.outputs.len(), |output| {
            let emitter = &mut self.outputs[output];
            if emitter.window.has_unresolved() {
                emitter.resolve_changes(server)?;
            }
            if emitter.rows.len() > 0 {
                batches.push((output, emitter.take_batch()?));
            }
            Ok(())
        })?;
        self.fill = BufferFill::default();
        Ok(batches)
    }

    /// Stages the index writes that belong to the stored progress.
    pub(super) fn stage_writes(&mut self) -> Vec<TableStore> {
        self.outputs.iter_mut().filter_map(|output| output.cascades.as_mut()?.index.store.stage()).collect()
    }

    /// Stores the position after the rows of [`Self::take_batches`] in `reader`.
    pub(super) fn store_progress(&self, reader: &mut ReaderProgress) {
        reader.at.clone_from(&self.log.at);
        reader.is_in_transaction = !self.is_consistent();
        for (output, emitter) in self.outputs.iter().enumerate() {
            let stored = &reader.outputs[output];
            let cascades =
                emitter.cascades.as_ref().map_or(&stored.progress.cascades, |cascades| &cascades.graph);
            if stored.follows_reader
                && Arc::ptr_eq(&stored.progress.cascades, cascades)
                && stored.progress.within == 0
                && emitter.counter.is_at_boundary()
                && Arc::ptr_eq(&stored.progress.tables, &emitter.tables)
            {
                continue;
            }

            let ahead = self.ahead.of_output(output);
            let at = ahead.map_or_else(BinlogPosition::default, Clone::clone);
            let mut progress = Progress {
                at,
                tables: Arc::clone(&emitter.tables),
                cascades: Arc::clone(cascades),
                ..stored.progress.clone()
            };
            emitter.counter.store_progress(&mut progress);
            Arc::make_mut(&mut reader.outputs)[output] =
                Arc::new(OutputProgress { progress, follows_reader: ahead.is_none() });
        }
    }

    /// Whether all outputs have emitted the same transactions, and each of them completely.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.ahead.is_empty() && self.outputs.iter().all(|output| output.counter.is_at_boundary())
    }

    /// Whether the outputs are at a boundary, and withhold no changes.
    pub(super) fn is_consistent(&self) -> bool {
        let mut cascades = self.outputs.iter().filter_map(|output| output.cascades.as_ref());
        self.is_at_boundary() && cascades.all(|cascades| cascades.graph.resyncs.is_empty())
    }

    /// Whether all changes before `offset` were emitted, and no transaction is partly emitted.
    pub(super) fn has_reached(&self, offset: &Offset) -> bool {
        self.log.at.offset.is_at_or_after(offset) && self.is_at_boundary()
    }
}

/// Applies a statement's DDL to the outputs `readers`, and returns what it may have written.
fn apply_statement(
    query: &Query<'_>,
    at: Offset,
    outputs: &mut [ChangeEmitter],
    mut readers: Vec<usize>,
    server: &mut (impl Catalog + KeyComparator),
) -> ReadResult<Option<StatementWrite>> {
    let text = decode_text(query, server)?;
    let database = String::from_utf8_lossy(query.database);
    let statement = Statement::new(query, &text, &database, at, server);

    // Otherwise each output would parse every statement, and checkpoint the layouts of unrelated tables.
    if outputs.len() > 1 {
        let mut words = BTreeSet::new();
        for token in statement.words().0 {
            if let Token::Word(word) | Token::Quoted(word) = token {
                words.insert(statement.fold_case(word));
            }
        }
        readers.retain(|output| words.iter().any(|word| outputs[*output].is_affected_by(word)));
    }

    for_each_output(readers, |output| {
        outputs[output].resolve_changes(server)?;
        outputs[output].apply_ddl(&statement, server)
    })?;
    Ok(StatementWrite::parse(&statement))
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, AsArray, Int32Array};
    use arrow::datatypes::Int32Type;
    use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
    use streamkeeper_types::schema::{Field, TypeKind};
    use streamkeeper_types::zone::Zone;

    use super::super::binlog_position::Gtids;
    use super::super::emitter::BinlogCaptureSpec;
    use super::super::failure::ReadFailure;
    use super::super::pattern::{NamePattern, Pattern};
    use super::super::progress::{KeyColumn, SnapshotProgress};
    use super::super::statements::tests::MockCatalog;
    use super::super::transactions::tests::log;
    use super::*;
    use crate::db::cdc::{CdcProjection, DivergenceMode};
    use crate::db::values::TextRows;

    impl KeyComparator for MockCatalog {
        fn are_at_most(&mut self, keys: &[String], last: &str) -> OperatorResult<Vec<bool>> {
            Ok(keys.iter().map(|key| key.as_str() <= last).collect())
        }
    }

    fn changes(progress: &Progress) -> Changes {
        shared_changes(&["t"], std::slice::from_ref(progress))
    }

    fn shared_changes(tables: &[&str], progress: &[Progress]) -> Changes {
        let outputs = tables.iter().zip(progress).map(|(table, progress)| emitter(table, progress)).collect();
        Changes::new(outputs, progress, StateMemory::of_process()).expect("the positions are ordered")
    }

    fn values(batch: &RecordBatch) -> Vec<i32> {
        batch.column(0).as_primitive::<Int32Type>().values().to_vec()
    }

    fn emitter(name: &str, progress: &Progress) -> ChangeEmitter {
        let table = TableDescriptor {
            columns: vec![Field::new("id", TypeKind::Int.into())],
            ..TableDescriptor::default()
        };
        let request = ScanRequest { projection: vec![0], ..ScanRequest::default() };
        let projection =
            Arc::new(CdcProjection::new(&table, &request, None, true).expect("the projected column exists"));
        let exact = |name: &str| NamePattern::Exact(name.to_owned());
        let spec = BinlogCaptureSpec {
            pattern: Pattern { database: exact("shop"), table: exact(name), identical_copies: exact("") },
            projection,
            key: Vec::new(),
            divergence: DivergenceMode::Fail,
        };
        ChangeEmitter::new(&spec, Zone::UTC, progress)
    }

    /// Reads until the log ends or `max_rows` rows are buffered.
    fn read(changes: &mut Changes, words: &str, max_rows: usize) -> OperatorResult<Vec<i32>> {
        'log: for event in log(words) {
            changes.log.process_event(&event)?;
            while changes.step(&mut MockCatalog).map_err(ReadFailure::into_first_error)? {
                if changes.outputs[0].rows.len() >= max_rows {
                    break 'log;
                }
            }
        }
        changes.outputs[0].resolve_changes(&mut MockCatalog)?;
        Ok(values(&changes.outputs[0].take_batch()?))
    }

    #[test]
    fn restored_reader_resumes_inside_a_transaction() {
        let words = "{|CREATE TABLE t (id tinyint)|t|+12|+34|}";
        let mut progress = ReaderProgress::new(vec![Progress::default()]);
        let mut first = changes(&Progress::default());
        assert_eq!(read(&mut first, words, 2).expect("rows"), [1, 2]);
        first.store_progress(&mut progress);
        let stored = serde_json::to_string(&progress.of_output(0)).expect("JSON");
        let mut second = changes(&serde_json::from_str(&stored).expect("the progress deserializes"));
        assert_eq!(read(&mut second, words, 9).expect("rows"), [3, 4]);
        assert!(second.has_reached(&Offset { file: String::new(), bytes: 600 }));
    }

    #[test]
    fn changes_ahead_of_the_snapshot_are_merged_into_their_chunk() {
        let mut changes = changes(&Progress::default());
        read(&mut changes, "[|CREATE TABLE t (id tinyint)", 9).expect("a table");

        let key = vec![KeyColumn { name: "id".into(), collation: None }];
        changes.outputs[0]
            .set_snapshot_progress(0, SnapshotProgress::UpTo { key, last: vec![b"3".to_vec()] });
        assert_eq!(read(&mut changes, "{|t|+2458|}", 9).expect("rows"), [2]);

        // The chunk query saw row 5, but not yet row 4.
        let chunk = TextRows { bytes: b"56".to_vec(), values: [0..1, 0..1, 1..2, 1..2].map(Some).to_vec() };
        let projection = changes.outputs[0]
            .projection(&changes.outputs[0].tables.read[0], &mut MockCatalog)
            .expect("the table has the projected column");
        let ids: ArrayRef = Arc::new(Int32Array::from(vec![5, 6]));
        let batch = RecordBatch::try_from_iter([("id", ids)]).expect("a batch");
        let window = std::mem::take(&mut changes.outputs[0].window);
        assert_eq!(values(&window.unchanged_rows(&projection, &chunk, batch).expect("a batch")), [6]);

        let changed = window.into_changed_rows(Some(&[b"6".to_vec()]), &mut MockCatalog).expect("rows");
        assert_eq!(BTreeSet::from_iter(changed.iter().map(|row| row.bytes[0])), BTreeSet::from(*b"45"));
    }

    /// Reads from the outputs' earliest position for at most `steps` steps. Appends their rows to `emitted`.
    fn advance(tables: &[&str], progress: &mut [Progress], emitted: &mut [Vec<i32>], mut steps: usize) {
        let words = "[|CREATE TABLE t (id tinyint)|[|CREATE TABLE o (id tinyint)|{|t|+1|o|+2|t|+3|}|{|o|+4|}|{|o|+5|t|+6|}";
        let mut changes = shared_changes(tables, progress);
        let start = progress.iter().map(|output| output.at.offset.bytes).min().expect("an output");
        changes.log.at.offset.bytes = start;
        'log: for event in log(words).iter().skip(start as usize / 100) {
            changes.log.process_event(event).expect("a valid event");
            while changes.step(&mut MockCatalog).expect("a valid event") {
                steps = steps.saturating_sub(1);
                if steps == 0 && !changes.log.has_pending_statements() {
                    break 'log;
                }
            }
        }

        for (output, batch) in changes.take_batches(&mut MockCatalog).expect("batches") {
            emitted[output].extend(values(&batch));
        }
        let mut reader = ReaderProgress::new(progress.to_vec());
        changes.store_progress(&mut reader);
        for (output, progress) in progress.iter_mut().enumerate() {
            *progress = reader.of_output(output);
        }
    }

    #[test]
    fn outputs_restored_at_different_positions_emit_each_change_once() {
        for gtids in [None, Gtids::parse_mariadb("")] {
            let start =
                Progress { at: BinlogPosition { gtids, ..BinlogPosition::default() }, ..Progress::default() };
            for (first, second) in (0..25).flat_map(|first| (0..25).map(move |second| (first, second))) {
                let mut progress = vec![start.clone(); 3];
                let mut emitted = vec![Vec::new(); 3];
                advance(&["t"], &mut progress[..1], &mut emitted[..1], first);
                advance(&["o", "t"], &mut progress[1..], &mut emitted[1..], second);
                advance(&["t", "o", "t"], &mut progress, &mut emitted, (first + second) % 11);
                advance(&["t", "o", "t"], &mut progress, &mut emitted, usize::MAX);
                assert_eq!(emitted, [[1, 3, 6], [2, 4, 5], [1, 3, 6]], "after {first} and {second} steps");
            }
        }
    }

    #[test]
    fn delete_ahead_of_the_snapshot_is_emitted_only_after_a_restore() {
        let key = vec![KeyColumn { name: "id".into(), collation: None }];
        for snapshot_progress in
            [SnapshotProgress::Nothing, SnapshotProgress::UpTo { key, last: vec![b"3".to_vec()] }]
        {
            let mut changes = changes(&Progress::default());
            read(&mut changes, "[|CREATE TABLE t (id tinyint)", 9).expect("a table");
            changes.outputs[0].set_snapshot_progress(0, snapshot_progress.clone());
            assert_eq!(read(&mut changes, "{|t|+5|-4|}", 9).expect("rows"), [0; 0]);
            changes.outputs[0].is_restored = true;
            changes.outputs[0].set_snapshot_progress(0, snapshot_progress);
            assert_eq!(read(&mut changes, "{|t|+6|-7|}", 9).expect("rows"), [7, 7]);
        }
    }

    #[test]
    fn rows_that_do_not_match_the_tracked_layout_are_rejected() {
        for (columns, expected) in [
            ("id date", "differ from its known schema"),
            ("di int", "has no column `id`; its columns are `di`"),
        ] {
            let words = format!("[|CREATE TABLE t ({columns})|{{|t|+1|}}");
            let error = read(&mut changes(&Progress::default()), &words, 9).expect_err(columns).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
