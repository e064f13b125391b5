//! Appends [computed keys](streamkeeper_sql_planner::plan::join_keys) to the inputs of a join, and removes them from its output.
//!
//! Invariant: the added operators are stateless, and change the uid of no other operator.

use std::collections::BTreeSet;

use streamkeeper_dataflow::api::bad_rows::ErrorTimeout;
use streamkeeper_sql_expr::expr::error_rows::with_declared_names;
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all};
use streamkeeper_sql_expr::spec::{CalcSpec, JoinKind, JoinSpec};
use streamkeeper_sql_operators::calc::{Calc, FailedRowMatch};
use streamkeeper_sql_operators::join::StoredKeys;
use streamkeeper_sql_operators::project::Project;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::digest::{expressions, fingerprint};
use streamkeeper_sql_planner::plan::join_keys::{JoinKeys, computed_keys};
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::{Plan, all_columns, fields};
use streamkeeper_types::schema::Field;

use super::Lowering;
use super::deferred_errors::match_by_retraction;
use super::stream::Stream;
use crate::analysis::rank_limit::integer_column;
use crate::analysis::source_rows::suspect_columns;
use crate::physical::kind::OperatorKind;
use crate::physical::node::{Pacing, PhysicalNode};

/// A join whose inputs have a column for each key.
pub(super) struct KeyedJoin {
    pub(super) spec: JoinSpec,
    /// The expressions of the columns that are appended to each input.
    computed: [Vec<ScalarExpr>; 2],
    /// The positions of the plan's columns in the operator's output.
    pub(super) visible_columns: Vec<usize>,
    /// How long an error in a computed key may be deferred.
    error_timeout: Option<ErrorTimeout>,
}

impl KeyedJoin {
    /// A join whose keys are all columns of its inputs.
    pub(super) fn by_columns(spec: JoinSpec) -> Self {
        Self {
            visible_columns: (0..spec.output.len()).collect(),
            computed: Default::default(),
            error_timeout: None,
            spec,
        }
    }

    /// Maps the plan columns that the consumer reads to the operator's output columns. `None` stands for all
    /// plan columns.
    pub(super) fn read_columns(&self, plan_columns: Option<&BTreeSet<usize>>) -> BTreeSet<usize> {
        match plan_columns {
            Some(columns) => columns.iter().map(|column| self.visible_columns[*column]).collect(),
            None => self.visible_columns.iter().copied().collect(),
        }
    }
}

impl Lowering<'_> {
    /// The keys of a join, if at least one is computed and the plan version supports computed keys.
    pub(super) fn computed_keys(&self, plan: &Plan) -> Option<JoinKeys> {
        let keys = computed_keys(plan)?;
        self.config.features.includes(PlanChange::ComputedJoinKeys).then_some(keys)
    }

    pub(super) fn keyed_join(
        &self,
        plan: &Plan,
        inputs: [&Plan; 2],
        kind: JoinKind,
        JoinKeys { keys, residual }: JoinKeys,
    ) -> Result<KeyedJoin, SqlError> {
        let mut columns = inputs.map(|input| fields(&input.schema));
        let mut computed = [Vec::new(), Vec::new()];
        let [left_keys, right_keys] = [0, 1].map(|side| {
            let position = |key: &ScalarExpr| match key {
                ScalarExpr::Column { index, .. } => *index,
                _ => {
                    let name = format!("$key{}", computed[side].len());
                    columns[side].push(Field::new(name, key.data_type().clone().with_nullable(true)));
                    computed[side].push(key.clone());
                    columns[side].len() - 1
                }
            };
            keys[side].iter().map(position).collect::<Vec<_>>()
        });

        let [left, right] = columns;
        let width = inputs[0].schema.len();
        let added = computed[0].len();
        let shifted = |at: usize| if at < width { at } else { at + added };
        let condition = (!residual.is_empty()).then(|| and_all(residual).remap_columns(&shifted));
        let condition = condition.map(|condition| self.compile_condition(&condition)).transpose()?;

        let mut output = fields(&plan.schema);
        output.splice(width..width, left[width..].iter().cloned());
        if !matches!(kind, JoinKind::Semi | JoinKind::Anti) {
            output.extend_from_slice(&right[inputs[1].schema.len()..]);
        }
        let spec = JoinSpec { kind, left, right, left_keys, right_keys, condition, output };
        Ok(KeyedJoin {
            spec,
            computed,
            error_timeout: self.error_timeout(plan),
            visible_columns: (0..plan.schema.len()).map(shifted).collect(),
        })
    }

    /// The projection that appends the computed keys of one side, if it has any.
    pub(super) fn key_projection(
        &self,
        join: &KeyedJoin,
        side: usize,
        input: &Plan,
        changelog: bool,
    ) -> Result<Option<CalcSpec>, SqlError> {
        if join.computed[side].is_empty() {
            return Ok(None);
        }
        let columns = all_columns(&input.schema);
        let projection = columns.iter().chain(&join.computed[side]).map(|expr| self.compile(expr));
        let projection = Some(projection.collect::<Result<_, _>>()?);
        let output = if side == 0 { &join.spec.left } else { &join.spec.right }.clone();
        Ok(Some(CalcSpec { live: None, filter: None, projection, output, changelog }))
    }

    /// Builds one input of a join, with its computed keys.
    pub(super) fn join_input(
        &mut self,
        join: &KeyedJoin,
        side: usize,
        input: &Plan,
        need_before: bool,
    ) -> Result<Stream, SqlError> {
        let stream = self.build(input, need_before)?;
        let Some(spec) = self.key_projection(join, side, input, is_changelog(input))? else {
            return Ok(stream);
        };
        let uid = self.uid(OperatorKind::JoinKeys, &expressions(&join.computed[side]), &[&stream.uid]);
        let keys: Vec<String> = join.computed[side].iter().map(ToString::to_string).collect();

        let matching = if spec.changelog {
            need_before.then(|| match_by_retraction(join.computed[side].iter()))
        } else {
            Some(FailedRowMatch::Never)
        };
        let input_fields = with_declared_names(fields(&input.schema), &join.computed[side]);
        let calc = move || Calc::new(spec.clone()).with_failed_row_match(matching.clone(), &input_fields);
        let mut node = PhysicalNode::operator(OperatorKind::JoinKeys, uid, move |_| Box::new(calc()))
            .described(&format!("select=[*, {}]", keys.join(", ")));
        node.inexact_columns = self.inexact_columns(input);
        node.columns = input.schema.iter().map(|column| column.name.clone()).chain(keys).collect();
        node.pacing = Pacing::of_join_keys(input, &join.computed[side]);
        node.error_timeout = if need_before && is_changelog(input) { join.error_timeout } else { None };
        self.trace_rows(&node.uid, input, 0..input.schema.len(), &suspect_columns(&join.computed[side]));
        Ok(self.chain(stream, node))
    }

    /// Removes the computed keys from the output of the join `plan`.
    pub(super) fn join_output(&mut self, join: &KeyedJoin, plan: &Plan, stream: Stream) -> Stream {
        let mut columns = join.visible_columns.clone();
        let width = join.spec.output.len();
        if columns.len() == width {
            return stream;
        }
        columns.extend(is_changelog(plan).then_some(width));
        // Keep the join's uid on the stream, because the uid of a sink is derived from that of its input.
        let uid = stream.uid.clone();
        let projection_uid = self.plan_uid(OperatorKind::WithoutJoinKeys, plan, &[]);
        let node = PhysicalNode::operator(OperatorKind::WithoutJoinKeys, projection_uid, move |_| {
            Box::new(Project { columns: columns.clone() })
        });
        Stream { uid, ..self.chain(stream, node) }
    }

    /// Describes the join keys for checkpoints. `partitioning` lists the columns by which each input is
    /// partitioned.
    pub(super) fn stored_keys(
        &self,
        join: &KeyedJoin,
        partitioning: &[Vec<usize>; 2],
    ) -> Result<StoredKeys, SqlError> {
        let [left, right] = &join.computed;
        // The definition covers the key expressions of both sides, so that a restore rekeys either both sides
        // or neither.
        let definition = if left.is_empty() && right.is_empty() {
            None
        } else {
            Some(format!("{} {} {}", expressions(left), expressions(right), self.ctx.time_zone))
        };
        let compiled =
            |keys: &[ScalarExpr]| keys.iter().map(|key| self.compile(key)).collect::<Result<_, _>>();
        let computed = [compiled(left)?, compiled(right)?];
        let definition = definition.map(|text| fingerprint(&text));
        Ok(StoredKeys::new(&join.spec, partitioning, computed, definition.as_deref()))
    }
}

/// Finds a condition `(a = b) IS NOT FALSE`, as produced by NOT IN, and returns its left and right column.
/// Equal values of the columns' type must have equal hashes. The left input has `width` columns.
pub(super) fn not_in_columns(conditions: &[ScalarExpr], width: usize) -> Option<[usize; 2]> {
    use arrow::datatypes::DataType::{Binary, Date32, Decimal128, Timestamp, Utf8};
    let column = |operand: &ScalarExpr| match operand {
        ScalarExpr::Column { index, data_type, .. } => {
            let arrow = data_type.to_arrow();
            let is_hashed = arrow.is_integer()
                || matches!(arrow, Binary | Date32 | Decimal128(..) | Timestamp(..) | Utf8);
            is_hashed.then_some(*index)
        }
        _ => integer_column(operand),
    };
    conditions.iter().find_map(|condition| {
        let ScalarExpr::Call { function: "IS NOT FALSE", args, .. } = condition else { return None };
        let [ScalarExpr::Call { function: "=", args, .. }] = args.as_slice() else { return None };
        let [a, b] = args.as_slice() else { return None };
        let left = column(a)?;
        let right = column(b)?.checked_sub(width)?;
        (left < width && a.data_type().to_arrow() == b.data_type().to_arrow()).then_some([left, right])
    })
}
