//! The JDBC source: a bounded scan of a table, with projection and filter pushdown.
//!
//! After a restore, a partly read partition resumes after the last primary key read. If there is no key, or
//! the database may compare it differently from how it sorts it, the scan skips the number of rows already
//! read. That requires a stable order: primary key order if the table declares a key, otherwise storage
//! order.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::Duration;

use arrow::array::{Array, AsArray, RecordBatch};
use streamkeeper_dataflow::notice::{self, Notices};
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::condition::{Condition, Constant, DatabaseColumnType};
use super::database::JdbcTable;
use super::dialect::Session;
use super::scan_partitions::{ScanPartition, ScanPartitioning, SharedSnapshotEnumerator};
use crate::api::table::{ScanRequest, TableDescriptor};
use crate::split_queue::SplitQueue;

/// Timeout for exporting the snapshot that all partitions share.
const SHARE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length in bytes of a string key from which a scan can resume.
const MAX_KEY_TEXT: usize = 100;

/// A table's columns, as reported by the database.
type Columns = HashMap<String, StoredColumn>;

struct StoredColumn {
    data_type: String,
    collation: Option<String>,
    is_of_key: bool,
}

impl StoredColumn {
    fn stored(&self) -> DatabaseColumnType<'_> {
        DatabaseColumnType { data_type: &self.data_type, collation: self.collation.as_deref() }
    }
}

/// Whether values of this type are read as they are stored, so that a table can be read on behind one.
fn is_comparable(kind: &TypeKind) -> bool {
    use TypeKind::{BigInt, Date, Int, SmallInt, TinyInt, Varchar};
    matches!(kind, TinyInt | SmallInt | Int | BigInt | Date | Varchar(_))
}

#[derive(Clone)]
pub(super) struct JdbcSource {
    database: JdbcTable,
    /// The columns that are read: one at least, so that rows can be counted. Those that are asked for come first.
    columns: Vec<Field>,
    /// How many of them are asked for.
    wanted: usize,
    /// Where the primary key is among them, if the table can be read on behind a row.
    keys: Vec<usize>,
    /// `SELECT … FROM …`, and the order.
    select: String,
    order: String,
    parts: Vec<String>,
    /// What the database may be told of the rows that are wanted.
    wants: Vec<Condition>,
    /// No more rows are needed.
    limit: Option<u64>,
}

impl JdbcSource {
    pub(super) fn new(
        database: JdbcTable,
        table: &TableDescriptor,
        request: &ScanRequest,
        parts: Option<ScanPartitioning>,
    ) -> Result<Self, ConnectorError> {
        let projection = request.projection.as_slice();
        let has_keys = !table.primary_key.is_empty()
            && table.primary_key.iter().all(|at| is_comparable(&table.columns[*at].data_type.kind));
        // Rows are counted by a column that is read anyway.
        let read = if projection.is_empty() && !has_keys { &[0] } else { projection };
        let mut columns: Vec<Field> = read.iter().map(|at| table.columns[*at].clone()).collect();
        let quoted = |name: &String| database.dialect.quoted(name);
        let mut selected: Vec<String> =
            (!columns.is_empty()).then(|| database.selected(&columns)).into_iter().collect();
        let mut places = Vec::new();
        if has_keys {
            for at in &table.primary_key {
                let key = &table.columns[*at];
                let place = columns.iter().position(|column| column.name == key.name);
                places.push(place.unwrap_or(columns.len()));
                if place.is_none() {
                    // By its own name the order would be that of what is selected.
                    let name = quoted(&format!("key {}", key.name));
                    selected.push(format!("{} AS {name}", database.dialect.selected(key)));
                    // What nobody asks for is not looked at.
                    let kind = match &key.data_type.kind {
                        TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int => TypeKind::BigInt,
                        kind => kind.clone(),
                    };
                    let data_type = DataType { kind, nullable: true };
                    columns.push(Field { data_type, ..key.clone() });
                }
            }
        }
        let keys: Vec<String> = table.primary_key.iter().map(|at| quoted(&table.columns[*at].name)).collect();
        let order = if keys.is_empty() { String::new() } else { format!(" ORDER BY {}", keys.join(", ")) };
        let parts = match parts {
            None => vec!["TRUE".to_owned()],
            Some(parts) => parts.conditions(&quoted(&parts.column)),
        };
        Ok(Self {
            select: format!("SELECT {} FROM {}", selected.join(", "), database.table),
            database,
            columns,
            wanted: projection.len(),
            keys: places,
            order,
            parts,
            wants: request
                .filters
                .iter()
                .filter_map(|filter| Condition::of(filter, &table.columns))
                .collect(),
            // The database may give rows that the query does not want.
            limit: request.limit.filter(|_| request.filters.is_empty()),
        })
    }

    /// What is wanted, as a part says it that was begun for it.
    fn wanted(&self) -> String {
        self.wants.iter().map(|condition| format!("{condition};")).collect()
    }

    /// The primary key of the last row, if all of it can be compared.
    fn last(&self, batch: &RecordBatch) -> Vec<(String, Constant)> {
        let Some(row) = batch.num_rows().checked_sub(1) else { return Vec::new() };
        let value = |at: &usize| {
            let constant = Constant::of(batch.column(*at).slice(row, 1).as_ref())?;
            // MySQL orders long texts by their beginning (`max_sort_length`).
            let is_long = matches!(&constant, Constant::Text(text) if text.len() > MAX_KEY_TEXT);
            (!is_long).then(|| (self.columns[*at].name.clone(), constant))
        };
        self.keys.iter().map(value).collect::<Option<_>>().unwrap_or_default()
    }

    /// The condition for the rows behind the last one that was read. `None`: the database may compare the key otherwise than it orders it, or it is not
    /// the database's own, so that several rows may have the same one, or none.
    fn behind(&self, last: &[(String, Constant)], stored: &Columns) -> Option<String> {
        let is_key = |((name, _), at): (&(String, Constant), &usize)| *name == self.columns[*at].name;
        if last.is_empty() || last.len() != self.keys.len() || !last.iter().zip(&self.keys).all(is_key) {
            return None;
        }
        if stored.values().filter(|column| column.is_of_key).count() != last.len() {
            return None;
        }
        let dialect = &self.database.dialect;
        let value = |(name, constant): &(String, Constant)| {
            let column = stored.get(name).filter(|column| column.is_of_key)?;
            let range = dialect.range(name, &column.stored(), constant)?;
            // The text of a UUID may have another order.
            let is_exact =
                range.column == dialect.quoted(name) && range.low == range.high && column.data_type != "uuid";
            is_exact.then_some((range.column, range.low))
        };
        let (columns, values): (Vec<_>, Vec<_>) =
            last.iter().map(value).collect::<Option<Vec<_>>>()?.into_iter().unzip();
        Some(format!("({}) > ({})", columns.join(", "), values.join(", ")))
    }

    /// The query for the rows of a part that were not read yet, and whether it finds them by their number.
    fn query(&self, part: &ScanPartition, stored: &Columns, wants: &[Condition]) -> (String, bool) {
        let dialect = &self.database.dialect;
        let condition = |wanted: &Condition| {
            let stored = stored.get(&wanted.column)?.stored();
            Some(wanted.sql(dialect.range(&wanted.column, &stored, &wanted.constant)?))
        };
        let behind = self.behind(&part.last, stored);
        let passed = if behind.is_some() { 0 } else { part.read };
        let mut conditions = vec![part.condition.clone()];
        conditions.extend(wants.iter().filter_map(condition));
        conditions.extend(behind);
        let rest = dialect.behind(passed, self.limit.map(|limit| limit.saturating_sub(part.read)));
        (format!("{} WHERE {}{} {rest}", self.select, conditions.join(" AND "), self.order), passed > 0)
    }
}

impl Source<RecordBatch> for JdbcSource {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        if let Some(stored) = restored {
            return Ok(Box::new(SplitQueue::restored(stored)?));
        }
        let shared = (self.parts.len() > 1).then(|| self.share()).flatten();
        let (shared, session) = shared.unzip();
        let split = |(i, condition): (usize, &String)| {
            let (condition, wanted, shared) = (condition.clone(), self.wanted(), shared.clone());
            encode(&i.to_string(), &ScanPartition { condition, read: 0, last: Vec::new(), wanted, shared })
        };
        let splits = self.parts.iter().enumerate().map(split).collect::<OperatorResult<_>>()?;
        Ok(Box::new(SharedSnapshotEnumerator::new(SplitQueue(splits), session, parallelism)))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(Reader {
            source: self.clone(),
            context: context.without_state(),
            waiting: VecDeque::new(),
            current: None,
        }))
    }

    fn is_bounded(&self) -> bool {
        true
    }
}

fn encode(id: &str, part: &ScanPartition) -> OperatorResult<Split> {
    let payload = serde_json::to_vec(part).map_err(OperatorError::fatal)?;
    Ok(Split { id: id.to_owned(), payload, watermark: MIN_WATERMARK })
}

struct Reader {
    source: JdbcSource,
    context: OperatorContext,
    waiting: VecDeque<(String, ScanPartition)>,
    current: Option<(String, ScanPartition, Receiver<OperatorResult<RecordBatch>>)>,
}

impl SourceReader<RecordBatch> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let mut part: ScanPartition = serde_json::from_slice(&split.payload)
            .map_err(|e| OperatorError::fatal(format!("split {} is not a JDBC split: {e}", split.id)))?;
        if part.read == 0 {
            part.wanted = self.source.wanted();
        }
        self.waiting.push_back((split.id, part));
        Ok(())
    }

    fn poll(&mut self, _now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        if self.current.is_none() {
            let Some((id, part)) = self.waiting.pop_front() else { return Ok(Poll::NeedSplit) };
            let (send, batches) = sync_channel(4);
            let (source, waker, of_thread) =
                (self.source.clone(), Arc::clone(&self.context.waker), part.clone());
            let notices = Notices::current();
            let read = move || {
                notices.enter();
                let result = source.read(&of_thread, &send, &|| waker.notify());
                if let Err(error) = result {
                    // Whoever waited may be gone.
                    let _ = send.send(Err(error));
                }
                drop(send);
                waker.notify();
            };
            std::thread::Builder::new()
                .name("jdbc".into())
                .spawn(read)
                .map_err(|e| OperatorError::io("cannot start a thread", &e))?;
            self.current = Some((id, part, batches));
        }
        let Some((id, part, batches)) = &mut self.current else { return Ok(Poll::NeedSplit) };
        match batches.try_recv() {
            Ok(batch) => {
                let batch = batch?;
                part.read += batch.num_rows() as u64;
                part.last = self.source.last(&batch);
                let wanted: Vec<usize> = (0..self.source.wanted).collect();
                Ok(Poll::Batch { split: id.clone(), batch: batch.project(&wanted)? })
            }
            Err(TryRecvError::Empty) => Ok(Poll::WaitUntil(Timestamp::MAX)),
            Err(TryRecvError::Disconnected) => {
                let id = std::mem::take(id);
                self.current = None;
                Ok(Poll::SplitEnd(id))
            }
        }
    }

    /// A part has rows until it ends, however long the database takes.
    fn has_unread(&self, split: &str) -> bool {
        self.current.iter().any(|(id, ..)| id == split) || self.waiting.iter().any(|(id, _)| id == split)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let current = self.current.iter().map(|(id, part, _)| encode(id, part));
        current.chain(self.waiting.iter().map(|(id, part)| encode(id, part))).collect()
    }
}

impl JdbcSource {
    fn read(
        &self,
        part: &ScanPartition,
        batches: &SyncSender<OperatorResult<RecordBatch>>,
        wake: &dyn Fn(),
    ) -> OperatorResult<()> {
        let wants = match part.wanted == self.wanted() {
            true => self.wants.as_slice(),
            // Begun by a version that told the database nothing.
            false if part.wanted.is_empty() => &[],
            false => {
                return Err(OperatorError::fatal(format!(
                    "{}, table {}: the query selects different rows than when the checkpoint was \
                     taken, in the middle of the scan. Start the job without the checkpoint",
                    self.database.place, self.database.table
                )));
            }
        };
        let mut session = self.session(part)?;
        let stored = match wants.is_empty() && part.last.is_empty() {
            true => Columns::new(),
            false => self.stored(session.as_mut())?,
        };
        let (query, is_by_number) = self.query(part, &stored, wants);
        if is_by_number {
            notice::warn(format_args!(
                "{}, table {}: the scan resumes by row count instead of by key. Resuming by key \
                 requires declaring the table's PRIMARY KEY from the database, with integer, date or \
                 string columns. If rows were inserted or deleted in the meantime, some may be \
                 missing or duplicated",
                self.database.place, self.database.table
            ));
        }
        // Without keys only what is asked for has to be decoded.
        let decoded = if self.keys.is_empty() { self.wanted } else { self.columns.len() };
        self.database.read(session.as_mut(), &query, (&self.columns, decoded), &mut |batch| {
            let is_taken = batches.send(Ok(batch)).is_ok();
            wake();
            is_taken
        })
    }

    /// A name by which all parts see the table as it is now, and the session that has to stay for it. `None`: each is read as it is then. The
    /// JobManager may be where no way leads to the database.
    fn share(&self) -> Option<(String, Box<dyn Session>)> {
        let (send, receive) = sync_channel(1);
        let (database, place) = (self.database.clone(), self.database.place.clone());
        let share = move || {
            let shared = database.connect().and_then(|mut session| {
                let name = session.share().map_err(|e| database.failure("cannot read", e))?;
                Ok(name.map(|name| (name, session)))
            });
            // Nobody may wait any more.
            let _ = send.send(shared);
        };
        std::thread::Builder::new().name("jdbc".into()).spawn(share).ok()?;
        let reason = match receive.recv_timeout(SHARE_TIMEOUT) {
            Ok(Ok(Some(shared))) => return Some(shared),
            Ok(Ok(None)) => {
                let table = &self.database.table;
                format!(
                    "{place}, table {table}: rows that change during the scan may be missing or \
                     duplicated. Without 'scan.partition.column' the table is read with a single \
                     query"
                )
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("{place} did not respond in time"),
        };
        notice::warn(format_args!(
            "the partitions of a table are not read from one consistent snapshot: {reason}"
        ));
        None
    }

    /// One that shows the table as this part has to be read.
    fn session(&self, part: &ScanPartition) -> OperatorResult<Box<dyn Session>> {
        let failed = |e| self.database.failure("cannot read", e);
        let (place, table) = (&self.database.place, &self.database.table);
        if let Some(shared) = &part.shared {
            let mut session = self.database.connect()?;
            match session.see(Some(shared)) {
                Ok(()) => return Ok(session),
                Err(failure) if failure.is_transient => return Err(failed(failure)),
                // It ends with the session that has given it.
                Err(_) => notice::warn(format_args!(
                    "{place}, table {table}: a partition is read from the current data: the snapshot \
                     of the other partitions is unavailable after a restart or on another host"
                )),
            }
        }
        let mut session = self.database.connect()?;
        if self.order.is_empty() {
            session.see(None).map_err(failed)?;
        }
        Ok(session)
    }

    /// How the table's columns are stored.
    fn stored(&self, session: &mut dyn Session) -> OperatorResult<Columns> {
        let JdbcTable { dialect, table, .. } = &self.database;
        let told =
            ["name", "type", "collation", "null", "key"].map(|name| Field::new(name, DataType::string()));
        let mut stored = Columns::new();
        self.database.read(session, &dialect.columns(table), (&told, told.len()), &mut |batch| {
            let text = |column: usize, row: usize| {
                let column = batch.column(column).as_string::<i32>();
                column.is_valid(row).then(|| column.value(row).to_owned())
            };
            let column = |row| {
                let (data_type, collation) = (text(1, row)?, text(2, row));
                let is_of_key = text(4, row).is_some_and(|key| key == "PRI");
                Some((text(0, row)?, StoredColumn { data_type, collation, is_of_key }))
            };
            stored.extend((0..batch.num_rows()).filter_map(column));
            true
        })?;
        Ok(stored)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use streamkeeper_formats::options::Options;

    use super::*;

    #[test]
    fn a_part_is_read_on_behind_its_last_key() {
        let columns = [
            ("v", DataType::string()),
            ("id", DataType { kind: TypeKind::BigInt, nullable: false }),
            ("name", DataType::string()),
        ];
        let table = TableDescriptor {
            columns: columns.map(|(name, data_type)| Field::new(name, data_type)).to_vec(),
            primary_key: vec![1, 2],
            ..TableDescriptor::default()
        };
        let options = [("url", "jdbc:postgresql://h/d"), ("table-name", "t")];
        let options: BTreeMap<String, String> =
            options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let options = Options::new("t", "jdbc", &options);
        options.declare("", super::super::CONNECTOR.options);
        let database = JdbcTable::from_options(&table, &options).expect("it is fine");
        let request = ScanRequest { projection: vec![2], ..ScanRequest::default() };
        let source = JdbcSource::new(database, &table, &request, None).expect("it is fine");
        let batch = RecordBatch::try_from_iter([
            ("name", Arc::new(arrow::array::StringArray::from(vec!["a", "it's"])) as arrow::array::ArrayRef),
            ("id", Arc::new(arrow::array::Int64Array::from(vec![3, 7]))),
        ]);
        let last = source.last(&batch.expect("columns"));
        let part =
            ScanPartition { condition: "TRUE".into(), read: 2, last, wanted: String::new(), shared: None };
        let part: ScanPartition =
            serde_json::from_slice(&serde_json::to_vec(&part).expect("text")).expect("a part");
        let stored = |name: &str| -> Columns {
            let column = |(name, data_type): (&str, &str)| {
                let is_of_key = name != "v";
                (
                    name.to_owned(),
                    StoredColumn { data_type: data_type.to_owned(), collation: None, is_of_key },
                )
            };
            [("id", "bigint"), ("name", name), ("v", "text")].map(column).into()
        };
        let select = "SELECT \"name\"::text, \"id\" AS \"key id\" FROM \"t\" WHERE TRUE";
        let order = "ORDER BY \"id\", \"name\" OFFSET";
        let behind = format!("{select} AND (\"id\", \"name\") > (7, 'it''s') {order} 0");
        assert_eq!(source.query(&part, &stored("text"), &[]), (behind, false));
        let by_number = (format!("{select} {order} 2"), true);
        assert_eq!(source.query(&part, &stored("mood"), &[]), by_number, "it has an order of its own");
        let mut other = stored("text");
        other.values_mut().for_each(|column| column.is_of_key = column.data_type == "bigint");
        assert_eq!(source.query(&part, &other, &[]), by_number, "the database has another key");
        let earlier = ScanPartition { last: Vec::new(), ..part.clone() };
        assert_eq!(source.query(&earlier, &stored("text"), &[]), by_number);
        let count = JdbcSource::new(source.database.clone(), &table, &ScanRequest::default(), None)
            .expect("it is fine");
        let (query, _) = count.query(&part, &stored("text"), &[]);
        assert!(
            query.starts_with("SELECT \"id\" AS \"key id\", \"name\"::text AS \"key name\" FROM"),
            "{query}"
        );
    }
}
