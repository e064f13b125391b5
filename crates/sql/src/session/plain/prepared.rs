//! Plans a write in the PostgreSQL dialect once, for many executions with different parameter values.
//!
//! A value's type depends on its text: `1.50` has two decimal places. A plan is therefore specific to the types of
//! its [arguments](WriteArguments), and a statement can have several plans.
//!
//! Invariant: an execution has the same effect as the statement with its values as literals. Where that is not
//! certain, there is no plan, and the caller plans that statement instead.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, Int16Array, Int32Array, Int64Array, RecordBatch, RecordBatchOptions, StringArray,
    new_null_array,
};
use arrow::datatypes::SchemaRef;
use streamkeeper_sql_expr::expr::live_config::reads_config;
use streamkeeper_sql_expr::expr::parameter::{Parameters, argument_index};
use streamkeeper_sql_expr::expr::postgres::{PgType, Target, cast_to};
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, literal_null, literal_string};
use streamkeeper_sql_parser::parser::Statement;
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::binder::write::{BoundWrite, ConflictAction};
use streamkeeper_sql_planner::plan::Node;
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind, to_arrow_schema};
use streamkeeper_types::zone::Zone;

use super::binding::bind_write;
use super::change::Change;
use super::direct_query::DirectQuery;
use super::input::Rows;
use super::write::PlannedWrite;
use crate::session::{Session, lock_lookups};

/// A `numeric` argument has at least this many integer digits, so that values of different sizes share a plan.
const MIN_INTEGER_DIGITS: u8 = 12;
const MAX_PRECISION: u8 = 38;
/// A `numeric` result of the maximum precision with at least this scale may have given up decimal places.
const MIN_REDUCED_SCALE: u8 = 16;

/// Limits on a plan's expressions, which a connection retains, and evaluates on its small stack.
const MAX_EXPRESSION_DEPTH: usize = 16;
const MAX_EXPRESSION_NODES: usize = 4_000;

/// The parameter values of one execution.
pub struct WriteArguments {
    types: Vec<DataType>,
    /// An array of length 1 for each value, or `None` for NULL.
    values: Vec<Option<ArrayRef>>,
}

impl WriteArguments {
    /// Parses values in PostgreSQL's text format. Returns `None` if one is invalid, or is not a constant.
    pub fn parse(kinds: &[TypeKind], texts: &[Option<String>], zone: Zone) -> Option<Self> {
        let mut arguments = Self { types: Vec::new(), values: Vec::new() };
        for (kind, text) in kinds.iter().zip(texts) {
            let text = text.as_deref();
            // As literals, these texts can be cast to the current time.
            if matches!(text, Some("now" | "today")) {
                return None;
            }

            let (value, kind) = match text.and_then(|text| parse_common(text, kind)) {
                Some(value) => (value, kind.clone()),
                None => parse_as_literal(text, kind, zone)?,
            };
            arguments.types.push(DataType { kind, nullable: true });
            arguments.values.push(text.is_some().then_some(value));
        }
        Some(arguments)
    }
}

/// A shortcut of [`parse_as_literal`] for texts and plain decimal integers.
fn parse_common(text: &str, kind: &TypeKind) -> Option<ArrayRef> {
    match kind {
        TypeKind::SmallInt => Some(Arc::new(Int16Array::from_value(text.parse().ok()?, 1))),
        TypeKind::Int => Some(Arc::new(Int32Array::from_value(text.parse().ok()?, 1))),
        TypeKind::BigInt => Some(Arc::new(Int64Array::from_value(text.parse().ok()?, 1))),
        TypeKind::Varchar(MAX_LENGTH) => Some(Arc::new(StringArray::from_iter_values([text]))),
        _ => None,
    }
}

/// The value and the type of `CAST('text' AS kind)`, where the type has no modifiers.
fn parse_as_literal(text: Option<&str>, kind: &TypeKind, zone: Zone) -> Option<(ArrayRef, TypeKind)> {
    let ctx = EvalContext::new(zone);
    let untyped = text.map_or_else(|| literal_null(TypeKind::Null.into()), literal_string);
    let mut typed = cast_to(untyped, &Target::without_modifiers(kind), &ctx).ok()?;
    if let TypeKind::Decimal { precision, scale } = typed.data_type().kind {
        let precision = (MIN_INTEGER_DIGITS + scale).clamp(precision, MAX_PRECISION);
        typed = cast_to(typed, &Target::Exact(TypeKind::Decimal { precision, scale }), &ctx).ok()?;
    }

    let ScalarExpr::Literal { value, data_type } = typed else { return None };
    Some((value, data_type.kind))
}

/// The plan of a write for arguments of certain types.
pub struct PreparedWrite {
    types: Vec<DataType>,
    schema: SchemaRef,
    query: Arc<DirectQuery>,
    change: Arc<Change>,
}

impl PreparedWrite {
    /// Returns the write for one execution. Returns `None` if the arguments have other types, or the plan belongs
    /// to another session. The caller must discard the plan when a table or a setting changes.
    pub fn bind(&self, arguments: &WriteArguments, session: &Session) -> Option<PlannedWrite> {
        if !Arc::ptr_eq(&self.change.target().store, &session.plain.rows.local) {
            return None;
        }

        let mut columns = Vec::with_capacity(self.types.len());
        for ((expected, actual), value) in self.types.iter().zip(&arguments.types).zip(&arguments.values) {
            columns.push(match value {
                Some(value) if actual == expected => value.clone(),
                Some(_) => return None,
                None => new_null_array(&expected.to_arrow(), 1),
            });
        }

        let one_row = RecordBatchOptions::new().with_row_count(Some(1));
        let arguments = RecordBatch::try_new_with_options(self.schema.clone(), columns, &one_row).ok()?;
        Some(PlannedWrite::new(self.change.clone(), Rows::Direct { query: self.query.clone(), arguments }))
    }
}

impl Session {
    /// Plans an `INSERT … VALUES`, or an UPDATE or DELETE by primary key, whose parameters have the types of
    /// `arguments`. Returns `None` for any other statement, and for an invalid one, whose error
    /// [`Session::execute`] reports.
    pub fn prepare_write(
        &mut self,
        statement: &Statement,
        arguments: &WriteArguments,
    ) -> Option<PreparedWrite> {
        let prepare = |session: &mut Self| {
            session.reset_statement_state();
            if !session.writes_plain_table(statement) {
                return None;
            }
            let ctx = EvalContext {
                parameters: Some(Parameters::with_arguments(&arguments.types)),
                ..session.context()
            };
            let bound = bind_write(&mut Binder::new(&session.resolver(&ctx), &ctx), statement).ok()??;
            if !is_reusable(&bound) {
                return None;
            }

            // In streaming mode, expressions read the clock when they are evaluated. The caller freezes it.
            let ctx = EvalContext { streaming: true, ..ctx };
            let fields: Vec<_> =
                arguments.types.iter().map(|data_type| Field::new("argument", data_type.clone())).collect();
            Some(PreparedWrite {
                types: arguments.types.clone(),
                schema: to_arrow_schema(&fields),
                query: Arc::new(DirectQuery::compile(bound.query.as_ref()?, &bound.table, &ctx)?),
                change: session.compile_change(&bound, &ctx).ok()?,
            })
        };
        let prepared = bounded(|| self.in_batch_mode(prepare));

        // A statement with warnings is planned for each execution, which reports them.
        let has_warnings = !self.take_warnings().is_empty();
        let has_literal_time = lock_lookups(&self.lookups).statement_time.is_some();
        if has_warnings || has_literal_time { None } else { prepared.ok()? }
    }
}

/// Whether the expressions of a write are within the limits, and can serve any values of their arguments.
fn is_reusable(bound: &BoundWrite) -> bool {
    let mut exprs: Vec<&ScalarExpr> = bound.inserted.iter().chain(&bound.deleted).flatten().collect();
    let returned = bound.returning.iter().flat_map(|returning| &returning.values);
    if returned.clone().any(reads_argument) {
        return false;
    }
    exprs.extend(returned);
    if let ConflictAction::Update { columns, condition } = &bound.on_conflict {
        exprs.extend(columns.iter().chain(condition));
    }
    for plan in bound.query.iter().flat_map(|query| query.nodes_with_lookups()) {
        match &plan.node {
            Node::Values { rows } => exprs.extend(rows.iter().flatten()),
            Node::Calc { filter, projection, .. } => exprs.extend(projection.iter().chain(filter)),
            _ => {}
        }
    }
    if exprs.iter().any(|expr| expr.depth() > MAX_EXPRESSION_DEPTH) {
        return false;
    }

    for _ in 0..MAX_EXPRESSION_NODES {
        let Some(expr) = exprs.pop() else { return true };
        if needs_own_plan(expr) {
            return false;
        }
        exprs.extend(expr.children());
    }
    false
}

/// Whether a node needs a job, or would get another type with literals in place of its arguments.
fn needs_own_plan(expr: &ScalarExpr) -> bool {
    let ScalarExpr::Call { function, args, data_type } = expr else {
        return matches!(expr, ScalarExpr::User { .. });
    };
    if reads_config(function) {
        return true;
    }
    let TypeKind::Decimal { precision, scale } = data_type.kind else { return false };

    let is_numeric = |arg: &ScalarExpr| matches!(arg.data_type().kind, TypeKind::Decimal { .. });
    let may_be_rounded = precision == MAX_PRECISION && scale >= MIN_REDUCED_SCALE;
    match &args[..] {
        [operand] => may_be_rounded && PgType::of_expr(operand) == PgType::Text && reads_argument(operand),
        // A column of the type `numeric` leaves no digits to spare, whatever the other operand.
        [left, right]
            if scale == MIN_REDUCED_SCALE && left.data_type().kind == data_type.kind && is_numeric(right) =>
        {
            reads_argument(left)
        }
        // An operand of another type can determine the scale, as in `round(x, $1)`.
        _ => args.iter().any(|arg| reads_argument(arg) && (may_be_rounded || !is_numeric(arg))),
    }
}

fn reads_argument(expr: &ScalarExpr) -> bool {
    argument_index(expr).is_some() || expr.children().iter().any(reads_argument)
}
