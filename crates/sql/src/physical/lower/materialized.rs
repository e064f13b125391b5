//! Adds materialized tables to a job graph: as a sink, as a source, and in a lookup join.

use std::sync::Arc;

use streamkeeper_dataflow::snapshot::entry::StateSemantics;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::sink_audit::attach_audit;
use streamkeeper_queryable::standby;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::error_values::calls_udf;
use streamkeeper_sql_expr::expr::live_config::documents;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_operators::bad_rows::null_on_error;
use streamkeeper_sql_operators::materialized_table::{
    CommitSource, FollowedTables, MaterializedLookupTable, QuerySnapshot, ReadMode, Reader, ShardWriter,
    TableChangelogOperator, TableSource,
};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::changelog::ChangelogMode;
use streamkeeper_sql_planner::plan::digest::{fields_text, fingerprint, table_text};
use streamkeeper_sql_planner::plan::{Plan, Table};

use super::stream::{HashPartitioning, Stream};
use super::{Lowering, Request};
use crate::analysis::table_indexes::{IndexScan, choose_index};
use crate::analysis::table_keys::{KEY_READ, enumerate_keys, shape};
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::physical::node::{Implementation, IndexUse, PhysicalNode, SourceSpec, State};
use crate::physical::sink_audit::ServedResult;
use crate::physical::watermark::CommitWatermark;
use crate::planner_config::PlannerConfig;
use crate::session_rows::SessionRows;

/// The state that a job's readers of materialized tables share: one snapshot, and the set of tables that are
/// read as changelogs.
pub(super) struct TableReads {
    snapshot: Arc<QuerySnapshot>,
    followed: Arc<FollowedTables>,
    input_jobs: Arc<[String]>,
}

impl TableReads {
    pub(super) fn new(config: &PlannerConfig) -> Self {
        let input_jobs = config.refresh_job.as_ref().map(|job| job.input_jobs.clone()).unwrap_or_default();
        Self { snapshot: Arc::default(), followed: Arc::default(), input_jobs }
    }
}

fn table_reader(
    table: &Table,
    shape: &Shape,
    columns: &[usize],
    reads: &TableReads,
    rows: &SessionRows,
) -> Result<Reader, SqlError> {
    let name = TableName { database: table.path[1].clone(), name: table.path[2].clone() };
    rows.adapt(Reader::new(name, shape, columns).preferring(reads.input_jobs.clone()), table, shape)
}

/// Whether a source can evaluate an expression too, with the same result and without side effects.
fn is_repeatable(expr: &ScalarExpr) -> bool {
    expr.is_deterministic()
        && documents(expr).is_empty()
        && expr.operator_supplied_function().is_none()
        && !calls_udf(expr)
}

impl Lowering<'_> {
    /// Creates an operator that stores rows of `table`. Its state is identified by the table and shape,
    /// independently of the query.
    pub(super) fn table_state_node<O: SqlOperator + 'static>(
        &mut self,
        kind: OperatorKind,
        table: &Table,
        shape: &Shape,
        make: impl Fn() -> O + Send + Sync + 'static,
    ) -> PhysicalNode {
        // The state id of a plain table omits its name, so that a backup can be restored under any name.
        let owner = if kind == OperatorKind::PlainTable { String::new() } else { table.name() };
        let rows = format!("{owner} {} {:?}", fields_text(&shape.columns), shape.key);
        let uid = self.uid(kind, &rows, &[]);

        let label = kind.traits().label;
        let what = format!("{label}(table=[{}])", table.name());
        let mut node = PhysicalNode::operator(kind, uid, move |_| Box::new(make()));
        node.name = format!("{}[{label}]", table.path[2]);
        node.description = Some(what.clone());

        let ids = vec![fingerprint(&format!("{label}\n{rows}"))];
        node.with_state(StateSemantics { ids, what, ..StateSemantics::default() })
    }

    /// Plans the single task that holds the rows of a [plain table](streamkeeper_sql_planner::catalog::plain).
    pub(super) fn plain_table(&mut self, table: &Table) -> Stream {
        let shape = shape(table);
        let source = CommitSource::new(shape.clone());
        let writer = source.clone();
        let rows = self.table_state_node(OperatorKind::PlainTable, table, &shape, move || writer.writer());

        let uid = self.uid(OperatorKind::Writes, "", &[]);
        let implementation = Implementation::Source(SourceSpec::new(Arc::new(source)));
        let mut writes =
            PhysicalNode::new(OperatorKind::Writes, uid, implementation).with_state(State::default());
        writes.name = format!("{}[Writes]", table.path[2]);

        self.plan.serves_table = true;
        let stream = self.start(writes, 1);
        self.chain(stream, rows)
    }

    /// Writes a stream to the table. `is_by_key` is set if the stream is already partitioned by the table's
    /// key.
    pub(super) fn write_materialized_table(
        &mut self,
        table: &Table,
        plan: &Plan,
        stream: Stream,
        is_by_key: bool,
    ) -> Stream {
        let (shape, writer_shape) = (shape(table), shape(table));
        let followed = self.table_reads.followed.clone();
        let ttl_options = self.config.ttl_options(plan);
        let make = move || {
            let mut writer = ShardWriter::for_query(writer_shape.clone(), followed.clone());
            writer.set_ttl_options(ttl_options);
            writer
        };

        let make_standby = make.clone();
        self.plan.register_standby =
            Some(standby::registrar(move |context| make_standby().open_standby(context)));

        let node = self.table_state_node(OperatorKind::MaterializedTable, table, &shape, make);
        let audit = ServedResult { shape: shape.clone(), first_shard: 0, sink: None };
        attach_audit(&mut self.plan.info, table.name(), Arc::new(audit));
        self.plan.serves_table = true;
        if is_by_key {
            self.chain(stream, node)
        } else {
            self.connect(vec![(stream, HashPartitioning(shape.kept_by()))], node)
        }
    }

    /// The index through which a snapshot of a table is read.
    fn index_scan(&self, table: &Table, columns: &[usize], request: &Request) -> Option<IndexScan> {
        // A read with a limit counts the rows that reach the sort, so the Calc must pass on exactly these.
        let condition = request.condition.as_ref();
        let can_count = self.config.dead_letter_table.is_none() && condition.is_none_or(is_repeatable);
        let first_rows = request.first_rows.as_ref().filter(|_| can_count);
        choose_index(table, columns, condition, first_rows, self.ctx.time_zone)
    }

    /// Builds a source that reads `columns` of a materialized table, as a snapshot or as a changelog.
    pub(super) fn scan_materialized_table(
        &mut self,
        plan: &Plan,
        table: &Table,
        columns: &[usize],
        request: &Request,
    ) -> Result<Stream, SqlError> {
        let shape = shape(table);
        let mut read = columns.to_vec();
        if table.is_changelog() {
            read.extend(shape.kept_by().into_iter().filter(|key| !columns.contains(key)));
            self.plan.unbounded_tables.insert(table_text(table));
        }

        let fields: Vec<_> = read.iter().map(|at| shape.columns[*at].clone()).collect();
        let mut reader = table_reader(table, &shape, &read, &self.table_reads, &self.config.session_rows)?;
        let TableReads { snapshot, followed, .. } = &self.table_reads;
        let mut index_name = None;
        let reads = if table.is_changelog() {
            self.plan.followed_tables = Some(followed.clone());
            let followed = (followed.clone(), followed.add(reader.name().clone()));
            ReadMode::Changes { schema: TableChangelogOperator::input(&fields), followed }
        } else {
            reader.join_snapshot(snapshot);
            if let Some(keys) = enumerate_keys(&shape, &request.in_lists) {
                ReadMode::Keys(keys)
            } else if let Some(IndexScan { index, read }) = self.index_scan(table, columns, request) {
                index_name = Some(index.unwrap_or_else(|| format!("{}_pkey", table.path[2])));
                let filter = request.condition.as_ref().filter(|_| read.limit().is_some());
                ReadMode::Index { filter: filter.map(|filter| self.compile(filter)).transpose()?, read }
            } else {
                ReadMode::All
            }
        };

        let (kind, limit) = match &reads {
            ReadMode::Keys(_) => ("Lookup", None),
            ReadMode::Index { read, .. } => ("Index", read.limit().map(|limit| limit as u64)),
            ReadMode::All | ReadMode::Changes { .. } => ("Source", None),
        };
        let name = format!("{}[{kind}]", table.path[2]);
        let mut source = SourceSpec::new(Arc::new(TableSource { reader, reads }));
        source.index = index_name.map(|name| IndexUse { table: table_text(table), name, limit });
        // A snapshot needs no watermarks: none of its rows is late, and its end closes all windows.
        if let Some(watermark) = table.watermark.as_ref().filter(|_| table.is_changelog()) {
            let read_position = |column: usize| read.iter().position(|at| *at == column).unwrap_or(0);
            let expression = self.compile(&watermark.expression.remap_columns(&read_position))?;
            let is_waited_for = self.usage.waits_for_watermarks;
            source.watermarks =
                Some(Arc::new(CommitWatermark::new(null_on_error(expression), is_waited_for)));
        }
        let node = self.source_node(plan, OperatorKind::Source, source).with_state(meaning::of_source(table));
        let stream = self.start(PhysicalNode { name, ..node }, 1);
        if !table.is_changelog() {
            return Ok(stream);
        }

        let key = shape.kept_by().iter().filter_map(|key| read.iter().position(|at| at == key)).collect();
        let followed = Shape { columns: fields, key };
        let output_width = columns.len();
        let Shape { columns, key } = followed.clone();
        let node = self.table_state_node(OperatorKind::Changes, table, &followed, move || {
            TableChangelogOperator::new(columns.clone(), key.clone(), output_width)
        });
        Ok(self.chain(stream, node.emitting(ChangelogMode::ALL)))
    }
}

/// Creates the lookup source that reads `columns` of a table. `lookup_key` lists the positions in `columns`
/// by which the join looks up rows.
pub(super) fn lookup_source(
    table: &Table,
    columns: &[usize],
    lookup_key: Option<&[usize]>,
    reads: &TableReads,
    rows: &SessionRows,
) -> Result<MaterializedLookupTable, SqlError> {
    let shape = shape(table);
    let key_position = |key: &usize| lookup_key?.iter().position(|at| columns[*at] == *key);
    match shape.key.iter().map(key_position).collect::<Option<Vec<_>>>().filter(|key| !key.is_empty()) {
        Some(key) => {
            let mut reader = table_reader(table, &shape, columns, reads, rows)?;
            // A lookup that replaces a scan must read the same snapshot as the query's other reads.
            if table.options.contains_key(KEY_READ) {
                reader.join_snapshot(&reads.snapshot);
            }
            Ok(MaterializedLookupTable { reader, key })
        }
        None => Err(SqlError::new(
            ErrorKind::Unsupported,
            format!(
                "A lookup join with materialized table '{}' must use its primary key: compare each \
                 key column with a value of the same type, or join without FOR SYSTEM_TIME AS OF",
                table.name()
            ),
        )),
    }
}
