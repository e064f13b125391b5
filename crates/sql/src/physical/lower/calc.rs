//! Translates projections and filters, and pushes what they imply into their input.

use std::collections::BTreeSet;
use std::sync::Arc;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::error_rows::{ERROR_COLUMN_PREFIX, with_declared_names};
use streamkeeper_sql_expr::expr::error_values::with_enabled_attempts;
use streamkeeper_sql_expr::expr::live_config::documents;
use streamkeeper_sql_expr::expr::projection::FilteredProjection;
use streamkeeper_sql_expr::expr::watermark::reads_watermark;
use streamkeeper_sql_expr::spec::{CalcSpec, LiveCalc};
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_operators::calc::Calc;
use streamkeeper_sql_operators::project::Project;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::describe::describe;
use streamkeeper_sql_planner::plan::versions::{row_key, update_key};
use streamkeeper_sql_planner::plan::{Node, Plan, all_columns, changelog, fields};
use streamkeeper_types::schema::Field;

use super::key_deletes::input_key;
use super::stream::Stream;
use super::{Lowering, Request};
use crate::analysis::rank_limit::RankLimit;
use crate::analysis::source_rows::suspect_columns;
use crate::analysis::table_indexes::remap_order;
use crate::analysis::{pushdown, watermark_column};
use crate::physical::kind::OperatorKind;
use crate::physical::node::PhysicalNode;

impl Lowering<'_> {
    pub(super) fn calc(
        &mut self,
        plan: &Plan,
        input: &Plan,
        filter: Option<&ScalarExpr>,
        projection: &[ScalarExpr],
        request: &Request,
    ) -> Result<Stream, SqlError> {
        // Request UPDATE_BEFORE rows below a filter: it may drop one half of an update, so the other half must
        // arrive as a separate row.
        let needs_before = request.needs_before
            || (filter.is_some() && changelog::is_changelog(plan))
            || self.errors_need_before(plan);

        let changes = Request {
            delete_key: request.delete_key.as_ref().map(|key| input_key(projection, key)),
            ..Request::changes(needs_before)
        };

        let mut of_input =
            Request { delete_key: changes.delete_key.clone(), ..Request::changes(needs_before) };
        match (&input.node, filter) {
            (Node::Join { .. }, _) => {
                debug_assert!(
                    update_key(input).is_none() && row_key(input).is_none(),
                    "a Calc also reads the key of its input, to cancel deferred errors and to pin its settings"
                );
                of_input.read_columns =
                    Some(projection.iter().chain(filter).flat_map(ScalarExpr::columns).collect());
            }
            (Node::Unnest { .. }, _) => {
                // A dead letter shows the whole input row, and the key of a changelog identifies failed rows.
                let has_dead_letters = self.config.dead_letter_table.is_some()
                    && !suspect_columns(projection.iter().chain(filter)).is_empty();
                let reads_key = changelog::is_changelog(input)
                    && (update_key(input).is_some() || row_key(input).is_some());
                if !has_dead_letters && !reads_key {
                    of_input.read_columns =
                        Some(projection.iter().chain(filter).flat_map(ScalarExpr::columns).collect());
                }
            }
            (Node::Scan { columns, .. }, Some(filter)) => {
                of_input.filters = pushdown::filters(filter, columns);
                of_input.in_lists = pushdown::in_lists(filter, columns);
            }
            (_, Some(filter)) => of_input.rank_limit = RankLimit::of(input, filter),
            (_, None) => of_input.limit = request.limit,
        }

        if matches!(&input.node, Node::Scan { table, .. } if table.is_materialized()) {
            let scanned = |output: usize| match projection.get(output)? {
                ScalarExpr::Column { index, .. } => Some(*index),
                _ => None,
            };
            of_input.condition = filter.cloned();
            of_input.first_rows = request.first_rows.as_ref().and_then(|first| remap_order(first, scanned));
        }

        let stream = self.build_with_watermarks(input, of_input)?;
        self.append_calc(plan, input, stream, filter.cloned(), projection, &changes)
    }

    /// Appends the Calc operator of `plan` to `stream`, which has the requested `changes`.
    fn append_calc(
        &mut self,
        plan: &Plan,
        input: &Plan,
        mut stream: Stream,
        mut filter: Option<ScalarExpr>,
        projection: &[ScalarExpr],
        changes: &Request,
    ) -> Result<Stream, SqlError> {
        let mut projection = projection.to_vec();
        if self.config.may_have_skipped_rows() {
            projection = projection.iter().map(with_enabled_attempts).collect();
        }
        let mut is_identity = projection == all_columns(&input.schema);
        let mut output = fields(&plan.schema);

        if let Some(column) = self.usage.watermark_columns.column(input) {
            for expr in projection.iter_mut().chain(&mut filter) {
                *expr = watermark_column::read_column(expr, &column);
            }
            if let Some(field) = self.usage.watermark_columns.field(plan) {
                projection.push(column);
                output.push(field);
            }
            is_identity = false;
        }

        let expressions = || projection.iter().chain(&filter);
        let config_documents: BTreeSet<String> = expressions().flat_map(documents).collect();
        let calls_watermark = expressions().any(reads_watermark);
        let is_changelog = changelog::is_changelog(plan);
        let mut is_live = calls_watermark || !config_documents.is_empty();
        self.plan.config_documents.extend(config_documents);

        if is_live && is_changelog {
            let keys = match row_key(input) {
                Some(keys) if !calls_watermark => keys,
                _ => return Err(updating_input_error(plan, calls_watermark)),
            };
            stream = self.pin_config((plan, input), stream, keys, projection.iter_mut().chain(&mut filter));
            (is_live, is_identity) = (false, false);
        }

        let input_fields = readable_fields(input, &projection, &output);
        let input_fields = with_declared_names(input_fields, projection.iter().chain(&filter));
        let matching = self.failed_row_match(input, filter.as_ref(), &projection, changes)?;
        // A join emits only the columns that its consumer reads.
        let received: BTreeSet<usize> = match input.node {
            Node::Join { .. } => projection.iter().chain(&filter).flat_map(ScalarExpr::columns).collect(),
            _ => (0..input.schema.len()).collect(),
        };
        let arguments = match self.config.dead_letter_table {
            Some(_) => suspect_columns(projection.iter().chain(&filter)),
            None => Vec::new(),
        };
        let partitioning = stream.partitioning.as_ref().and_then(|of_input| of_input.after(&projection));
        let projection = (!is_identity).then_some(projection);
        let mut spec =
            CalcSpec { live: None, filter: None, projection: None, output, changelog: is_changelog };
        let program = if is_live {
            spec.live = Some(Arc::new(LiveCalc { filter, projection, context: self.ctx.clone() }));
            FilteredProjection::default()
        } else {
            FilteredProjection::compile(filter.as_ref(), projection.as_deref(), self.ctx)
                .map_err(SqlError::from)?
        };

        let calc = move |_| -> Box<dyn SqlOperator> {
            Box::new(
                Calc::with_program(spec.clone(), program.clone())
                    .with_failed_row_match(matching.clone(), &input_fields),
            )
        };
        let node = self.operator_node(plan, OperatorKind::Calc, calc);
        if !arguments.is_empty() {
            self.trace_rows(&node.uid, input, received, &arguments);
        }
        Ok(Stream { partitioning, ..self.chain(stream, node) })
    }

    /// Removes the watermark column from the stream of `plan`, if it has one. The stream keeps its uid.
    pub(super) fn drop_watermark_column(&mut self, plan: &Plan, stream: Stream) -> Stream {
        if self.usage.watermark_columns.field(plan).is_none() {
            return stream;
        }

        let input_uid = stream.uid.clone();
        let width = plan.schema.len();
        let uid = self.uid(OperatorKind::DropWatermarkColumn, "", &[&input_uid]);
        let make = move |_| -> Box<dyn SqlOperator> { Box::new(Project { columns: (0..width).collect() }) };
        let node = PhysicalNode::operator(OperatorKind::DropWatermarkColumn, uid, make);
        Stream { uid: input_uid, ..self.chain_keeping_key(stream, node) }
    }
}

/// The input columns as dead letters show them. A generated name, such as that of an aggregate, is replaced
/// by the name of an output that reads only this column.
fn readable_fields(input: &Plan, projection: &[ScalarExpr], output: &[Field]) -> Vec<Field> {
    let mut fields = fields(&input.schema);
    for (expr, output) in projection.iter().zip(output) {
        if let [column] = expr.columns()[..]
            && let Some(field) = fields.get_mut(column).filter(|field| field.name.starts_with('$'))
            && !field.name.starts_with(ERROR_COLUMN_PREFIX)
        {
            field.name.clone_from(&output.name);
        }
    }
    fields
}

/// The error for a Calc on updating input that calls CURRENT_WATERMARK (if `watermark` is set) or CONFIG.
fn updating_input_error(plan: &Plan, watermark: bool) -> SqlError {
    let what = match watermark {
        true => "CURRENT_WATERMARK is not allowed on updating input",
        false => "CONFIG is not allowed on updating input without a unique key",
    };
    let message = format!(
        "{what}, in {}: the old and the new row of an update could see different values; use it before the \
         aggregation or join",
        describe(plan)
    );
    SqlError::new(ErrorKind::Validation, message)
}
