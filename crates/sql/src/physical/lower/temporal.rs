//! Translates temporal joins and lookup joins to operators.

use std::time::Duration;

use streamkeeper_connector_api::table::ScanRequest;
use streamkeeper_connectors::table::create_lookup;
use streamkeeper_sql_expr::expr::{ScalarExpr, call};
use streamkeeper_sql_expr::spec::{CalcSpec, JoinKind, LookupJoinSpec, TemporalJoinSpec};
use streamkeeper_sql_operators::calc::Calc;
use streamkeeper_sql_operators::join::{FinalVersionJoin, LookupJoin, TemporalJoin};
use streamkeeper_sql_operators::normalize::Normalize;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::batch::settled;
use streamkeeper_sql_planner::plan::describe::{at, describe};
use streamkeeper_sql_planner::plan::join::equalities;
use streamkeeper_sql_planner::plan::versions::rows_of_versions;
use streamkeeper_sql_planner::plan::{Column, Node, Plan, changelog, fields};

use super::Lowering;
use super::join_keys::KeyedJoin;
use super::materialized::lookup_source;
use super::operators::reject_updating_input;
use super::stream::{HashPartitioning, Stream};
use crate::analysis::copied_columns::origin;
use crate::analysis::tables::has_bounded_input;
use crate::physical::kind::OperatorKind;

/// The scanned column that an output column copies. Returns `None` for a computed column.
fn scanned_column(plan: &Plan, column: usize) -> Option<usize> {
    match &plan.node {
        Node::Scan { .. } => Some(column),
        Node::Calc { input, projection, .. } => match projection.get(column)? {
            ScalarExpr::Column { index, .. } => scanned_column(input, *index),
            _ => None,
        },
        _ => None,
    }
}

impl Lowering<'_> {
    pub(super) fn temporal_join(&mut self, plan: &Plan, need_before: bool) -> Result<Stream, SqlError> {
        let Node::TemporalJoin { left, right, kind, condition, left_time, right_time, key } = &plan.node
        else {
            return Err(SqlError::new(ErrorKind::Validation, "this node is not a temporal join"));
        };
        let (equal, residual) = equalities(condition, left.schema.len());
        let is_processing_time = left.schema[*left_time].proctime;
        let (rows, deduplication_time) = if is_processing_time {
            (self.final_rows_of_view(plan, left, right)?, None)
        } else {
            rows_of_versions(right)
        };
        // All versions of a key must reach the same subtask, which determines the latest one.
        let is_partitioned_by_key =
            |time| time == *right_time && equal.iter().all(|(_, right)| key.contains(right));
        if deduplication_time.is_some_and(|time| !is_partitioned_by_key(time)) {
            return Err(SqlError::new(
                ErrorKind::Unsupported,
                format!(
                    "A temporal join with a view that is deduplicated by event time is not supported \
                     yet with conditions other than equality on the deduplication key (move the \
                     others to WHERE): {}",
                    describe(plan)
                ),
            ));
        }

        let join = self.join_spec(plan, (left, right), *kind, equal.into_iter().unzip(), residual)?;
        let spec = TemporalJoinSpec {
            join: join.clone(),
            left_changelog: changelog::is_changelog(left),
            right_changelog: changelog::is_changelog(&rows),
            left_time: *left_time,
            right_time: *right_time,
            last_rows: deduplication_time.is_some(),
        };

        // In an inner join, the old row of an update may have a match while the new row has none, so the old
        // row is needed.
        let need_before = need_before || *kind == JoinKind::Inner;
        let streams = vec![self.build(left, need_before)?, self.build(&rows, false)?];
        // A processing-time join has no TTL, because no update would renew the rows of the view.
        let ttl = if is_processing_time { Duration::ZERO } else { self.config.ttl(None) };
        let node =
            self.operator_node(plan, OperatorKind::TemporalJoin, move |settings| match is_processing_time {
                true => Box::new(FinalVersionJoin::new(spec.clone())),
                false => Box::new(TemporalJoin::new(spec.clone()).with_ttl(settings.ttl())),
            });
        self.trace_pairs(&node.uid, plan, &join);
        Ok(self.distribute(plan, streams, node.with_ttl(ttl)))
    }

    /// Plans the right input of a processing-time temporal join, which must be bounded. With an unbounded
    /// view, the result would depend on which input is faster. For that reason, Flink rejects these joins
    /// altogether.
    fn final_rows_of_view(&self, join: &Plan, left: &Plan, view: &Plan) -> Result<Plan, SqlError> {
        reject_updating_input(left, join)?;
        if !has_bounded_input(view, &self.config.base_dir)? {
            let message = "A processing-time temporal join with a view of unbounded input is not supported: \
                           join by event time, or store the view as a materialized table and look that up";
            return Err(SqlError::new(ErrorKind::Unsupported, message));
        }
        Ok(settled(view.clone()))
    }

    pub(super) fn lookup_join(&mut self, plan: &Plan) -> Result<Stream, SqlError> {
        let Node::LookupJoin { input, table, kind, condition, stored_by } = &plan.node else {
            return Err(SqlError::new(ErrorKind::Validation, "this node is not a lookup join"));
        };
        let (equal, residual) = equalities(condition, input.schema.len());
        let keyed = match self.computed_keys(plan) {
            Some(keys) => self.keyed_join(plan, [input, table], *kind, keys)?,
            None => {
                let keys = equal.into_iter().unzip();
                KeyedJoin::by_columns(self.join_spec(plan, (input, table), *kind, keys, residual)?)
            }
        };

        let mut join = keyed.spec.clone();
        // If results are stored, run a left join and filter on this column afterwards. A retraction must
        // reach the stored result even if it no longer finds a match.
        let match_marker = if *kind == JoinKind::Inner {
            join.right_keys.first().map(|key| input.schema.len() + key)
        } else {
            None
        };
        if !stored_by.is_empty() {
            join.kind = JoinKind::Left;
        }

        let mut calcs = Vec::new();
        let asks_by: Option<Vec<usize>> = join
            .right_keys
            .iter()
            .map(|key| if *key < table.schema.len() { scanned_column(table, *key) } else { None })
            .collect();
        let source = self.lookup_source(table, asks_by.as_deref(), &mut calcs)?;
        calcs.extend(self.key_projection(&keyed, 1, table, true)?);
        let spec = LookupJoinSpec { join, table: source, calcs, asks_by };
        let scanned = fields(&origin(table).schema);

        // The old and the new row of an update need not both find a match, so the old row is always needed.
        let stream = self.join_input(&keyed, 0, input, changelog::is_changelog(input))?;
        let node = self.operator_node(plan, OperatorKind::LookupJoin, move |_| {
            Box::new(LookupJoin::new(spec.clone()).withholding_table_rows(&scanned))
        });
        self.trace_pairs(&node.uid, plan, &keyed.spec);
        // The operator starts a new task, so that it can control when it receives input.
        let stream = self.close(stream);
        let stream = self.chain(stream, node);
        if !stored_by.is_empty() {
            return self.store_results(plan, stream, stored_by, match_marker);
        }
        Ok(self.join_output(&keyed, plan, stream))
    }

    /// Replaces each retraction of a left lookup join with the result that was emitted for its key. If the
    /// query has an inner join, the rows whose column `match_marker` is NULL are dropped afterwards.
    fn store_results(
        &mut self,
        plan: &Plan,
        stream: Stream,
        key: &[usize],
        match_marker: Option<usize>,
    ) -> Result<Stream, SqlError> {
        let columns = fields(&plan.schema);
        let keys = key.to_vec();
        let ttl = self.config.ttl(None);
        let node = self.operator_node(plan, OperatorKind::ChangelogNormalize, move |settings| {
            Box::new(Normalize::new(columns.clone(), keys.clone(), settings.ttl()).deduplicating(false))
        });
        let node = node.described(&format!("key=[{}]", at(&plan.schema, key))).with_ttl(ttl);
        let stream = self.connect(vec![(stream, HashPartitioning(key.to_vec()))], node);

        let Some(index) = match_marker else { return Ok(stream) };
        let Column { name, data_type, .. } = plan.schema[index].clone();
        let marker = ScalarExpr::Column { index, name, data_type: data_type.with_nullable(true) };
        let has_match = call("IS NOT NULL", vec![marker]).map_err(SqlError::from)?;
        let filter = Some(self.compile(&has_match)?);
        let spec =
            CalcSpec { live: None, filter, projection: None, output: fields(&plan.schema), changelog: true };
        let node = self.operator_node(plan, OperatorKind::Calc, move |_| Box::new(Calc::new(spec.clone())));
        Ok(self.chain(stream, node.described(&format!("where=[{has_match}]"))))
    }

    /// Creates the lookup source of `plan`, and appends its projections and filters to `calcs`, innermost
    /// first.
    fn lookup_source(
        &mut self,
        plan: &Plan,
        asks_by: Option<&[usize]>,
        calcs: &mut Vec<CalcSpec>,
    ) -> Result<std::sync::Arc<dyn streamkeeper_connector_api::lookup::LookupSource>, SqlError> {
        match &plan.node {
            Node::Calc { input, filter, projection } => {
                let source = self.lookup_source(input, asks_by, calcs)?;
                calcs.push(CalcSpec {
                    live: None,
                    filter: filter.as_ref().map(|f| self.compile(f)).transpose()?,
                    projection: Some(projection.iter().map(|p| self.compile(p)).collect::<Result<_, _>>()?),
                    output: fields(&plan.schema),
                    changelog: true,
                });
                Ok(source)
            }
            Node::Scan { table, columns } if table.is_materialized() => Ok(std::sync::Arc::new(
                lookup_source(table, columns, asks_by, &self.table_reads, &self.config.session_rows)?,
            )),
            Node::Scan { table, columns } => {
                let request = ScanRequest { projection: columns.clone(), ..ScanRequest::default() };
                let lookup = match &table.jar {
                    Some(jar) => jar.create_lookup(&self.descriptor(table), columns, asks_by),
                    None => create_lookup(&self.descriptor(table), &request),
                };
                lookup.map_err(|e| SqlError::new(ErrorKind::Configuration, e.to_string()))
            }
            _ => Err(SqlError::new(
                ErrorKind::Unsupported,
                format!("{} does not support lookups", describe(plan)),
            )),
        }
    }
}
