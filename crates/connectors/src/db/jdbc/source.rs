//! The JDBC source: a bounded scan of a table, with projection and filter pushdown.
//!
//! After a restore, a partly read partition resumes after the last primary key read. If there is no key, or
//! the database may compare it differently from how it sorts it, the scan reads the earlier rows again and skips
//! them. It fails unless their checksum is unchanged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::Duration;

use arrow::array::{Array, RecordBatch};
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::api::bad_rows::{BadRow, NumberedRows};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::notice::{self, Notices};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::predicate::Predicate;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::clause::Clause;
use super::condition::Constant;
use super::database::{JdbcTable, MalformedRow, RowChecksum, Scanned};
use super::decoder::SelectedColumn;
use super::dialect::Session;
use super::scan_partitions::{ScanPartition, ScanPartitioning, SharedSnapshotEnumerator};
use super::stored::StoredTable;
use crate::split_queue::SplitQueue;

/// Timeout for exporting the snapshot that all partitions share.
const SNAPSHOT_EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length in bytes of a string key from which a scan can resume.
const MAX_KEY_BYTES: usize = 100;

const KEY_REMEDY: &str = "declare the PRIMARY KEY of the database, if it has integer, date or string columns";

/// Whether values of this type are read exactly as stored. A scan can resume only after a key of such types.
fn is_comparable(kind: &TypeKind) -> bool {
    use TypeKind::{BigInt, Date, Int, SmallInt, TinyInt, Varchar};
    matches!(kind, TinyInt | SmallInt | Int | BigInt | Date | Varchar(_))
}

#[derive(Clone)]
pub(super) struct JdbcSource {
    database: JdbcTable,
    /// The columns to read, starting with the projected ones. There is at least one, so that rows can be
    /// counted.
    columns: Vec<Field>,
    /// The number of projected columns.
    output_width: usize,
    /// The indices of the primary key in `columns`, if the scan can resume by key.
    keys: Vec<usize>,
    /// The query's ORDER BY clause; empty if the table has no primary key.
    order: String,
    /// The SQL condition of each scan partition.
    partitions: Vec<String>,
    /// The column whose ranges are read by separate queries.
    partition_column: Option<String>,
    /// The clauses that may be pushed down to the database. A new partition uses the last clause. A restored
    /// partition keeps its original clause, because resuming by row count with another clause could skip the
    /// wrong rows.
    clauses: Vec<Clause>,
    /// The pushed-down row limit.
    limit: Option<u64>,
}

impl JdbcSource {
    pub(super) fn new(
        database: JdbcTable,
        table: &TableDescriptor,
        request: &ScanRequest,
        partitions: Option<ScanPartitioning>,
    ) -> Result<Self, ConnectorError> {
        if table.columns.is_empty() {
            return Err(ConnectorError::invalid(format!(
                "table `{}` has no columns to read: drop it, and create it again with columns or a reachable source",
                table.name
            )));
        }

        let projection = request.projection.as_slice();
        let has_keys = !table.primary_key.is_empty()
            && table.primary_key.iter().all(|at| is_comparable(&table.columns[*at].data_type.kind));
        // Counting rows needs at least one column. Read the first one, unless the key columns are read
        // anyway.
        let read = if projection.is_empty() && !has_keys { &[0] } else { projection };
        let mut columns: Vec<Field> = read.iter().map(|at| table.columns[*at].clone()).collect();

        let quoted = |name: &String| database.dialect.quoted(name);
        let mut key_indices = Vec::new();
        if has_keys {
            for at in &table.primary_key {
                let key = &table.columns[*at];
                let index = columns.iter().position(|column| column.name == key.name);
                key_indices.push(index.unwrap_or(columns.len()));
                if index.is_none() {
                    // The query does not use this column, so decode it leniently: widened and nullable.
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
        let partition_column = partitions.as_ref().filter(|it| it.count > 1).map(|it| it.column.clone());
        let partitions = match partitions {
            None => vec!["TRUE".to_owned()],
            Some(partitions) => partitions.conditions(&quoted(&partitions.column)),
        };
        Ok(Self {
            database,
            columns,
            output_width: projection.len(),
            keys: key_indices,
            order,
            partitions,
            partition_column,
            // Include `Clause::TRUE` to resume partitions checkpointed by the first release, which had no
            // pushdown.
            clauses: vec![Clause::TRUE, Clause::from_filters(&request.filters, &table.columns)],
            // With filters the limit cannot be pushed down, because the database may return extra rows.
            limit: if request.filters.is_empty() { request.limit } else { None },
        })
    }

    /// Pushes down a predicate on the projected columns in place of the request's filters.
    pub(super) fn push_down(&mut self, predicate: &Predicate) {
        self.clauses.push(Clause::from_predicate(predicate, &self.columns, &self.database));
        if *predicate != Predicate::TRUE {
            self.limit = None;
        }
    }

    /// The id of the clause with which a partition starts.
    fn clause_id(&self) -> String {
        self.clauses.last().map(Clause::id).unwrap_or_default()
    }

    /// The primary key of the batch's last row. Empty unless all its values can be compared in the database.
    fn last_key(&self, batch: &RecordBatch) -> Vec<(String, Constant)> {
        let Some(row) = batch.num_rows().checked_sub(1) else { return Vec::new() };
        let value = |at: &usize| {
            let constant = Constant::of(batch.column(*at).slice(row, 1).as_ref())?;
            // Do not resume by a long string, because MySQL sorts it only by its prefix (`max_sort_length`).
            let is_long = matches!(&constant, Constant::Text(text) if text.len() > MAX_KEY_BYTES);
            (!is_long).then(|| (self.columns[*at].name.clone(), constant))
        };
        self.keys.iter().map(value).collect::<Option<_>>().unwrap_or_default()
    }

    /// The condition that selects the rows after the last key read. Returns `None` if the database may
    /// compare the key differently from how it sorts it. Also returns `None` if the key is not the table's
    /// real primary key, because its values may then be duplicated or NULL.
    fn after_key_condition(&self, last: &[(String, Constant)], stored: &StoredTable) -> Option<String> {
        let is_key = |((name, _), at): (&(String, Constant), &usize)| *name == self.columns[*at].name;
        if last.is_empty() || last.len() != self.keys.len() || !last.iter().zip(&self.keys).all(is_key) {
            return None;
        }
        if stored.columns.iter().filter(|column| column.is_primary_key).count() != last.len() {
            return None;
        }
        let dialect = &self.database.dialect;
        let value = |(name, constant): &(String, Constant)| {
            let column = stored.column(name).filter(|column| column.is_primary_key)?;
            let range = dialect.bounds_for(stored, column, constant)?;
            // Do not resume by a `uuid` key, because it may sort differently from its text form.
            let is_exact = range.column == dialect.quoted(&column.name)
                && range.low == range.high
                && column.data_type != "uuid";
            is_exact.then_some((range.column, range.low))
        };
        let (columns, values): (Vec<_>, Vec<_>) =
            last.iter().map(value).collect::<Option<Vec<_>>>()?.into_iter().unzip();
        Some(format!("({}) > ({})", columns.join(", "), values.join(", ")))
    }

    /// The `SELECT … FROM …` part of the query.
    fn select_sql(&self, columns: &[SelectedColumn]) -> String {
        let mut list = Vec::from_iter(columns.iter().map(|column| column.sql.clone()));
        for &key in self.keys.iter().filter(|key| **key >= self.output_width) {
            // Use an alias: otherwise ORDER BY would refer to the selected expression instead of the column.
            let alias = self.database.dialect.quoted(&format!("key {}", columns[key].field.name));
            list[key].push_str(&format!(" AS {alias}"));
        }
        format!("SELECT {} FROM {}", list.join(", "), self.database.table)
    }

    /// The clauses that select a partition's remaining rows, and the number of earlier rows that they select
    /// again.
    fn remaining_rows_sql(
        &self,
        partition: &ScanPartition,
        stored: &StoredTable,
        clause: &Clause,
    ) -> (String, u64) {
        let dialect = &self.database.dialect;
        let bounds = |name: &str, constant: &Constant| {
            dialect.bounds_for(stored, stored.columns.iter().find(|column| column.name == name)?, constant)
        };
        let after_key = self.after_key_condition(&partition.last, stored);
        let repeated = if after_key.is_some() { 0 } else { partition.read };
        let mut conditions = vec![partition.condition.clone()];
        conditions.extend(clause.sql(&self.database, &bounds));
        conditions.extend(after_key);
        let limit =
            self.limit.map(|limit| format!(" LIMIT {}", limit.saturating_sub(partition.read) + repeated));
        (format!("WHERE {}{}{}", conditions.join(" AND "), self.order, limit.unwrap_or_default()), repeated)
    }
}

impl Source<RecordBatch> for JdbcSource {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        if let Some(stored) = restored {
            return Ok(Box::new(SplitQueue::restore(stored)?));
        }

        let shared = if self.partitions.len() > 1 { self.export_snapshot() } else { None };
        let (shared, session) = shared.unzip();
        let wanted = self.clause_id();

        let split = |(i, condition): (usize, &String)| {
            let condition = condition.clone();
            let wanted = wanted.clone();
            let shared = shared.clone();
            encode_split(
                &i.to_string(),
                &ScanPartition { condition, read: 0, last: Vec::new(), checksum: None, wanted, shared },
            )
        };
        let splits = self.partitions.iter().enumerate().map(split).collect::<OperatorResult<_>>()?;
        Ok(Box::new(SharedSnapshotEnumerator::new(SplitQueue(splits), session, parallelism)))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(Reader {
            source: self.clone(),
            context: context.without_state(),
            pending: VecDeque::new(),
            current: None,
            malformed: Vec::new(),
        }))
    }

    fn is_bounded(&self) -> bool {
        true
    }
}

fn encode_split(id: &str, partition: &ScanPartition) -> OperatorResult<Split> {
    let payload = serde_json::to_vec(partition).map_err(OperatorError::fatal)?;
    Ok(Split { id: id.to_owned(), payload, watermark: MIN_WATERMARK })
}

/// A longer run of malformed rows is reported without a following batch, so a restore can repeat it.
const MAX_UNREPORTED_ROWS: usize = 10_000;

type ScanReceiver = Receiver<OperatorResult<(Scanned, u64)>>;

struct Reader {
    source: JdbcSource,
    context: OperatorContext,
    pending: VecDeque<(String, ScanPartition)>,
    current: Option<(String, ScanPartition, ScanReceiver)>,
    /// The malformed rows since the last batch. They have no key to resume after, so they are reported with the
    /// next batch.
    malformed: Vec<MalformedRow>,
}

impl SourceReader<RecordBatch> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let mut partition: ScanPartition = serde_json::from_slice(&split.payload)
            .map_err(|e| OperatorError::fatal(format!("split {} is not a JDBC split: {e}", split.id)))?;
        if partition.read == 0 {
            partition.wanted = self.source.clause_id();
            partition.checksum = Some(0);
        }
        self.pending.push_back((split.id, partition));
        Ok(())
    }

    fn poll(&mut self, _now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        if self.current.is_none() {
            let Some((id, partition)) = self.pending.pop_front() else { return Ok(Poll::NeedSplit) };
            let (send, batches) = sync_channel(4);
            let source = self.source.clone();
            let waker = Arc::clone(&self.context.waker);
            let thread_partition = partition.clone();
            let notices = Notices::current();
            let read = move || {
                notices.enter();
                let result = source.read(&thread_partition, &send, &|| waker.notify());
                if let Err(error) = result {
                    // Ignore a send error: the receiver may already be dropped.
                    let _ = send.send(Err(error));
                }
                drop(send);
                waker.notify();
            };
            std::thread::Builder::new()
                .name("jdbc".into())
                .spawn(read)
                .map_err(|e| OperatorError::io("cannot start a thread", &e))?;
            self.current = Some((id, partition, batches));
        }

        let Some((id, partition, batches)) = &mut self.current else { return Ok(Poll::NeedSplit) };
        let bad_rows = self.context.bad_rows();
        let mut report = |rows: &mut Vec<MalformedRow>, checksum: u64| {
            partition.checksum = partition.checksum.and(Some(checksum));
            rows.drain(..).try_for_each(|MalformedRow { text, error }| {
                partition.read += 1;
                let position = format!("partition {id}, row {}", partition.read);
                bad_rows.reject(error.of_bad_row(), || BadRow::Record { bytes: text, position })
            })
        };
        match batches.try_recv() {
            Ok(Err(error)) => Err(error),
            Ok(Ok((Scanned::Malformed(row), checksum))) => {
                self.malformed.push(row);
                if !bad_rows.has_dead_letters() || self.malformed.len() >= MAX_UNREPORTED_ROWS {
                    report(&mut self.malformed, checksum)?;
                }
                Ok(Poll::WaitUntil(Timestamp::MIN))
            }
            Ok(Ok((Scanned::Rows(batch), checksum))) => {
                let malformed_count = self.malformed.len() as u64;
                report(&mut self.malformed, checksum)?;
                let start = partition.read - malformed_count;
                partition.read += batch.num_rows() as u64;
                let position = NumberedRows {
                    split: format!("partition {id}"),
                    read: start..partition.read,
                    row_count: batch.num_rows(),
                };
                bad_rows.set_source_batch(&batch, position);
                partition.last = self.source.last_key(&batch);
                let projection: Vec<usize> = (0..self.source.output_width).collect();
                Ok(Poll::Batch { split: id.clone(), batch: batch.project(&projection)? })
            }
            Err(TryRecvError::Empty) => Ok(Poll::WaitUntil(Timestamp::MAX)),
            Err(TryRecvError::Disconnected) => {
                // The partition ends, so no checkpoint stores its checksum.
                report(&mut self.malformed, 0)?;
                let id = std::mem::take(id);
                self.current = None;
                Ok(Poll::SplitEnd(id))
            }
        }
    }

    /// A partition has unread rows until its query ends, even if the database is slow to send them.
    fn has_unread(&self, split: &str) -> bool {
        self.current.iter().any(|(id, ..)| id == split) || self.pending.iter().any(|(id, _)| id == split)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let current = self.current.iter().map(|(id, partition, _)| encode_split(id, partition));
        current.chain(self.pending.iter().map(|(id, partition)| encode_split(id, partition))).collect()
    }
}

impl JdbcSource {
    fn read(
        &self,
        partition: &ScanPartition,
        batches: &SyncSender<OperatorResult<(Scanned, u64)>>,
        wake: &dyn Fn(),
    ) -> OperatorResult<()> {
        let Some(clause) = self.clauses.iter().find(|clause| clause.id() == partition.wanted) else {
            return Err(OperatorError::fatal(format!(
                "{}, table {}: the query selects different rows than when the checkpoint was taken, in the \
                 middle of the scan. Start the job without the checkpoint",
                self.database.redacted_url, self.database.table
            )));
        };

        let (mut session, has_shared_snapshot) = self.open_session(partition)?;
        let stored = self.database.describe(session.as_mut())?;
        if !has_shared_snapshot {
            self.check_without_snapshot(partition, &stored)?;
        }
        let (remaining, repeated_count) = self.remaining_rows_sql(partition, &stored, clause);
        if repeated_count > 0 && partition.checksum.is_none() {
            return Err(self.resume_error("the checkpoint has neither a key nor a checksum", KEY_REMEDY));
        }

        self.database.check_zones(&stored, &self.columns)?;
        let mut columns = self.database.select(&stored, &self.columns);
        let query = format!("{} {remaining}", self.select_sql(&columns));
        // Without a resumable key, only the projected columns need decoding.
        if self.keys.is_empty() {
            columns.truncate(self.output_width);
        }
        let checksum = RowChecksum::resume(partition.checksum.unwrap_or_default(), repeated_count);
        let mut decoder = self.database.decoder(columns);
        self.database.scan_with_checksum(
            session.as_mut(),
            &query,
            &mut decoder,
            Some(&checksum),
            &mut |scanned| {
                let is_sent = batches.send(Ok((scanned, checksum.sum()))).is_ok();
                wake();
                Ok(is_sent)
            },
        )?;
        if checksum.has_mismatch() {
            return Err(self.resume_error("the rows that it had read have changed", KEY_REMEDY));
        }
        Ok(())
    }

    fn resume_error(&self, cause: &str, remedy: &str) -> OperatorError {
        OperatorError::fatal(format!(
            "{}, table {}: cannot continue the scan without missing or repeating rows, because {cause}. Run the job \
             again without its state. To prevent this, {remedy}",
            self.database.redacted_url, self.database.table
        ))
    }

    /// Checks that a partition may read other data than the other partitions. No row can move between them if their
    /// column is part of the primary key.
    fn check_without_snapshot(&self, partition: &ScanPartition, stored: &StoredTable) -> OperatorResult<()> {
        let Some(name) = &self.partition_column else { return Ok(()) };
        if stored.column(name).is_some_and(|column| column.is_primary_key) {
            return Ok(());
        }

        let remedy = "set 'scan.partition.column' to a column of the primary key, or remove it";
        if partition.shared.is_some() {
            let cause = "the snapshot of its partitions is unavailable after a restart or on another host";
            return Err(self.resume_error(cause, remedy));
        }
        notice::warn(
            WarningKind::Chosen(OptIn::PartitionColumn),
            format_args!(
                "{}, table {}: the partitions share no snapshot, so a row whose `{name}` changes during the scan may \
                 be missing or duplicated. To prevent this, {remedy}",
                self.database.redacted_url, self.database.table
            ),
        );
        Ok(())
    }

    /// Exports a snapshot for all partitions, and returns its name and the session that must stay open for
    /// it. Returns `None` if the export is unsupported or fails, for example because the JobManager cannot
    /// reach the database. Each partition then reads the current data.
    fn export_snapshot(&self) -> Option<(String, Box<dyn Session>)> {
        let (send, receive) = sync_channel(1);
        let database = self.database.clone();
        let redacted_url = self.database.redacted_url.clone();
        let export = move || {
            let shared = database.connect().and_then(|mut session| {
                let name =
                    session.export_snapshot().map_err(|e| database.operation_error("cannot read", e))?;
                Ok(name.map(|name| (name, session)))
            });
            // Ignore a send error: the caller may have timed out.
            let _ = send.send(shared);
        };
        std::thread::Builder::new().name("jdbc".into()).spawn(export).ok()?;

        let reason = match receive.recv_timeout(SNAPSHOT_EXPORT_TIMEOUT) {
            Ok(Ok(shared)) => return shared,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("{redacted_url} did not respond in time"),
        };
        tracing::info!("cannot export a snapshot for the partitions of a scan: {reason}");
        None
    }

    /// Opens a session with the row order that this partition needs. Returns whether it has the shared snapshot.
    fn open_session(&self, partition: &ScanPartition) -> OperatorResult<(Box<dyn Session>, bool)> {
        let read_error = |e| self.database.operation_error("cannot read", e);
        if let Some(shared) = &partition.shared {
            let mut session = self.database.connect()?;
            match session.import_snapshot(Some(shared)) {
                Ok(()) => return Ok((session, true)),
                Err(failure) if failure.is_transient => return Err(read_error(failure)),
                // A snapshot expires with the session that exported it.
                Err(failure) => tracing::debug!("cannot import the snapshot of a scan: {}", failure.message),
            }
        }
        let mut session = self.database.connect()?;
        if self.order.is_empty() {
            session.import_snapshot(None).map_err(read_error)?;
        }
        Ok((session, false))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use streamkeeper_formats::options::Options;

    use super::*;
    use crate::db::postgres::values::stored_type;

    #[test]
    fn restored_partition_resumes_after_its_last_key() {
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
        let database = JdbcTable::from_options(&table, &options).expect("a valid table definition");
        let request = ScanRequest { projection: vec![2], ..ScanRequest::default() };
        let source = JdbcSource::new(database, &table, &request, None).expect("a valid table definition");

        let batch = RecordBatch::try_from_iter([
            ("name", Arc::new(arrow::array::StringArray::from(vec!["a", "it's"])) as arrow::array::ArrayRef),
            ("id", Arc::new(arrow::array::Int64Array::from(vec![3, 7]))),
        ]);
        let last = source.last_key(&batch.expect("columns"));
        let partition = ScanPartition {
            condition: "TRUE".into(),
            read: 2,
            last,
            checksum: None,
            wanted: String::new(),
            shared: None,
        };
        let partition: ScanPartition =
            serde_json::from_slice(&serde_json::to_vec(&partition).expect("the partition serializes"))
                .expect("a valid partition state");

        let stored = |name: &str| {
            let mut stored = StoredTable::of(&[("id", "bigint"), ("name", name), ("v", "text")], stored_type);
            stored.columns.iter_mut().for_each(|column| column.is_primary_key = column.name != "v");
            stored
        };

        let order = "ORDER BY \"id\", \"name\"";
        let after_key = format!("WHERE TRUE AND (\"id\", \"name\") > (7, 'it''s') {order}");
        assert_eq!(source.remaining_rows_sql(&partition, &stored("text"), &Clause::TRUE), (after_key, 0));
        let by_row_count = (format!("WHERE TRUE {order}"), 2);
        assert_eq!(
            source.remaining_rows_sql(&partition, &stored("mood"), &Clause::TRUE),
            by_row_count,
            "an enum does not sort like its text"
        );

        let mut other = stored("text");
        other.columns.iter_mut().for_each(|column| column.is_primary_key = column.data_type == "bigint");
        assert_eq!(
            source.remaining_rows_sql(&partition, &other, &Clause::TRUE),
            by_row_count,
            "the declared key is not the real primary key"
        );

        let earlier = ScanPartition { last: Vec::new(), ..partition.clone() };
        assert_eq!(source.remaining_rows_sql(&earlier, &stored("text"), &Clause::TRUE), by_row_count);

        let count = JdbcSource::new(source.database.clone(), &table, &ScanRequest::default(), None)
            .expect("a valid table definition");
        let query = count.select_sql(&count.database.select(&stored("text"), &count.columns));
        assert!(query.starts_with("SELECT \"id\" AS \"key id\", \"name\" AS \"key name\" FROM"), "{query}");
    }
}
