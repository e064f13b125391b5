//! Binds `JOIN t FOR SYSTEM_TIME AS OF left.time`. In event time, this is a temporal join with a versioned
//! table. In processing time, it is a lookup join with a table, or a temporal join with the final rows of a
//! view.
//!
//! Invariant: a bound temporal join has an equality condition on each key column of the versioned table, and
//! the columns of its right input are no longer time attributes.

use std::sync::Arc;

use arrow::array::TimestampMillisecondArray;
use sqlparser::ast::{self, Spanned, TableFactor, TableVersion};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::float_keys::with_stored_equality;
use streamkeeper_sql_expr::expr::{ScalarExpr, call, literal};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::scope::Scope;
use super::{Binder, RelationResolver};
use crate::optimizer::optimize;
use crate::plan::changelog::is_changelog;
use crate::plan::join::equalities;
use crate::plan::join_keys::{lookup_keys, narrowed_equality};
use crate::plan::legacy::PlanChange;
use crate::plan::versions::{hides_versions, projected_table, row_key, unique_key};
use crate::plan::{Column, Node, Plan, PlanRef, Schema, all_columns};

impl Binder<'_> {
    /// Binds a temporal join with `relation`. Its FOR SYSTEM_TIME AS OF clause names a time attribute of
    /// `left`.
    pub(super) fn temporal_join(
        &mut self,
        left: Plan,
        scope: &Scope,
        relation: &TableFactor,
        version: &TableVersion,
        kind: JoinKind,
        on: Option<&ast::Expr>,
    ) -> Result<(Plan, Scope), SqlError> {
        if !matches!(kind, JoinKind::Inner | JoinKind::Left) {
            let kind = if kind == JoinKind::Right { "RIGHT" } else { "FULL" };
            return Err(SqlError::validation(
                format!(
                    "Temporal table join currently only support INNER JOIN and LEFT JOIN, but was {kind} JOIN"
                ),
                relation.span(),
            ));
        }

        let mut unversioned = relation.clone();
        if let TableFactor::Table { version, .. } = &mut unversioned {
            *version = None;
        }
        let (right, right_scope) = self.bind_table_factor(&unversioned)?;
        let time = self.version_time(version, relation, scope, &right_scope)?;
        let mut scope = scope.join(&right_scope);
        // Versions and external rows are found by their stored keys.
        let mut condition: Vec<_> =
            self.join_condition(on, &scope)?.into_iter().map(with_stored_equality).collect();
        let left_column_count = left.schema.len();
        let event_time = time.filter(|time| left.schema[*time].is_event_time());
        let is_lookup = event_time.is_none() && projected_table(&right).is_some();
        if !is_lookup {
            condition.extend(narrowed_keys(&right, &condition, left_column_count));
        }

        let (left, condition) = with_key_columns(left, condition);
        let added_key_count = left.schema.len() - left_column_count;
        let right = if is_lookup || event_time.is_some() { right } else { with_constant_time(right) };
        let mut schema: Schema = left.schema.clone();
        schema.extend(right.schema.iter().map(|c| {
            let nullable = c.data_type.nullable || kind == JoinKind::Left;
            let data_type = c.data_type.clone().with_nullable(nullable);
            Column { data_type, window: None, ..c.clone().materialized() }
        }));
        let spans = (relation.span(), on.map_or(relation.span(), Spanned::span));
        let node = if let Some(time) = event_time {
            let mut node = event_time_join(left, right, kind, condition, time, spans)?;
            if self.names.settings().features.includes(PlanChange::StandardOperators) {
                join_by_key_alone(&mut node, spans.1)?;
            }
            node
        } else if !is_lookup {
            final_rows_join(left, right, kind, condition, time, spans)?
        } else {
            check_lookup(self.names, &right, &condition, left.schema.len(), spans)?;
            let stores_results = self.names.settings().resolves_updates && is_changelog(&left);
            let stored_by =
                if stores_results { result_key(&left, &right, &condition, spans.0)? } else { Vec::new() };
            Node::LookupJoin {
                input: PlanRef::new(left),
                table: PlanRef::new(right),
                kind,
                condition,
                stored_by,
            }
        };

        let mut plan = Plan { node, schema };
        if plan.schema.len() > scope.schema.len() {
            let mut projection = all_columns(&plan.schema);
            projection.drain(left_column_count..left_column_count + added_key_count);
            projection.truncate(scope.schema.len());
            let names = scope.schema.iter().map(|c| c.name.clone()).collect();
            plan = plan.calc(None, projection, names);
        }
        scope.schema.clone_from(&plan.schema);
        Ok((plan, scope))
    }

    /// The position of the left time attribute that `version` names. As in Flink, a processing-time attribute
    /// of the right table is accepted too, and the result is then `None`.
    fn version_time(
        &self,
        version: &TableVersion,
        relation: &TableFactor,
        left: &Scope,
        right: &Scope,
    ) -> Result<Option<usize>, SqlError> {
        let invalid = |hint: &str, span: Span| {
            let message = "Temporal table join currently only supports 'FOR SYSTEM_TIME AS OF' left table's time attribute field";
            SqlError::validation(format!("{message}{hint}"), span)
        };
        let TableVersion::ForSystemTimeAsOf(expr) = version else {
            return Err(invalid("", relation.span()));
        };
        if !matches!(expr, ast::Expr::Identifier(_) | ast::Expr::CompoundIdentifier(_)) {
            return Err(invalid(&format!(", not an expression such as {expr}"), expr.span()));
        }

        let (time, scope, is_left) = match (self.scalar(expr, left), self.scalar(expr, right)) {
            (Err(_), Ok(time)) => (time, right, false),
            (time, _) => (time?, left, true),
        };
        match time {
            ScalarExpr::Column { index, .. } if scope.schema[index].proctime => Ok(is_left.then_some(index)),
            _ if !is_left => Err(invalid(&format!(", but {expr} belongs to the right table"), expr.span())),
            ScalarExpr::Column { index, .. } if scope.schema[index].is_event_time() => Ok(Some(index)),
            _ => Err(invalid(
                &format!(
                    "; {expr} is not a time attribute: declare WATERMARK FOR it, or declare a column AS \
                 PROCTIME()"
                ),
                expr.span(),
            )),
        }
    }
}

/// Derives an equality for each primary key column that the condition compares only through a widening cast,
/// as in `BIGINT = INT`.
fn narrowed_keys(right: &Plan, condition: &[ScalarExpr], left_column_count: usize) -> Vec<ScalarExpr> {
    let is_compared = |column: usize| {
        let is_column = |arg: &ScalarExpr| matches!(arg, ScalarExpr::Column { index, .. } if *index == left_column_count + column);
        let equalities = condition.iter().filter(|c| matches!(c, ScalarExpr::Call { function: "=", .. }));
        equalities.flat_map(ScalarExpr::children).any(is_column)
    };
    let narrowed = condition.iter().filter_map(|condition| narrowed_equality(condition, left_column_count));
    let narrowed: Vec<_> = narrowed.filter(|(column, _)| !is_compared(*column)).collect();
    if narrowed.is_empty() {
        return Vec::new();
    }
    let key = unique_key(&optimize(right.clone())).unwrap_or_default();
    narrowed.into_iter().filter(|(column, _)| key.contains(column)).map(|(_, equality)| equality).collect()
}

/// Whether `condition` equates a right column with an expression of the `left_column_count` left columns.
fn is_lookup_equality(condition: &ScalarExpr, left_column_count: usize) -> bool {
    match condition {
        ScalarExpr::Call { function: "=", args, .. } => match args.as_slice() {
            [a, b] => {
                let is_right_column = |e: &ScalarExpr| matches!(e, ScalarExpr::Column { index, .. } if *index >= left_column_count);
                let reads_only_left = |e: &ScalarExpr| e.columns().iter().all(|i| *i < left_column_count);
                (is_right_column(a) && reads_only_left(b)) || (is_right_column(b) && reads_only_left(a))
            }
            _ => false,
        },
        _ => false,
    }
}

/// Appends to the left input a column for each expression that is compared with a right column. Returns that
/// plan, and the condition rewritten to use the new columns.
fn with_key_columns(left: Plan, condition: Vec<ScalarExpr>) -> (Plan, Vec<ScalarExpr>) {
    let left_column_count = left.schema.len();

    let is_key = |key: &ScalarExpr, other: &ScalarExpr| {
        let columns = key.columns();
        !matches!(key, ScalarExpr::Column { .. })
            && !columns.is_empty()
            && columns.iter().all(|i| *i < left_column_count)
            && matches!(other, ScalarExpr::Column { index, .. } if *index >= left_column_count)
    };

    let key_of = |condition: &ScalarExpr| match condition {
        ScalarExpr::Call { function: "=", args, .. } => match args.as_slice() {
            [a, b] if is_key(a, b) => Some(a.clone()),
            [a, b] if is_key(b, a) => Some(b.clone()),
            _ => None,
        },
        _ => None,
    };

    let keys: Vec<ScalarExpr> = condition.iter().filter_map(key_of).collect();
    let (left, positions) = left.with_columns(&keys);
    let added_key_count = left.schema.len() - left_column_count;

    let shifted =
        |c: &ScalarExpr| c.remap_columns(&|i| if i < left_column_count { i } else { i + added_key_count });
    let left_columns = all_columns(&left.schema);
    let mut positions = positions.into_iter();

    let condition = condition
        .iter()
        .map(|c| match (key_of(c), c) {
            (Some(key), ScalarExpr::Call { function, args, data_type }) => {
                let position = positions.next().unwrap_or(left_column_count);
                let key_column = |arg: &ScalarExpr| {
                    if *arg == key { left_columns[position].clone() } else { shifted(arg) }
                };
                let args = args.iter().map(key_column).collect();
                ScalarExpr::Call { function, args, data_type: data_type.clone() }
            }
            _ => shifted(c),
        })
        .collect();
    (left, condition)
}

/// Checks that the right input supports lookups by this condition. `spans` has the source locations of the
/// table and of the condition.
fn check_lookup(
    names: &dyn RelationResolver,
    right: &Plan,
    condition: &[ScalarExpr],
    left_column_count: usize,
    spans: (Span, Span),
) -> Result<(), SqlError> {
    let Some(table) = projected_table(right) else {
        return Err(SqlError::unsupported("A lookup join with a view", spans.0));
    };
    if !table.supports_lookups() {
        let kind = match table.stream {
            Some(_) => "a registered stream".to_owned(),
            None => format!("connector '{}'", table.connector()),
        };
        let name = table.name();
        let supported = names.connector_names(|connector, _| connector.supports_lookups());
        return Err(SqlError::unsupported(
            format!("A lookup join with {kind} (table '{name}'; lookups are supported for {supported})"),
            spans.0,
        ));
    }

    if condition.iter().any(|conjunct| is_lookup_equality(conjunct, left_column_count))
        || lookup_keys(condition.to_vec(), left_column_count).is_some()
    {
        return Ok(());
    }
    let message =
        format!("Temporal table join requires an equality condition on fields of table [{}]", table.name());
    Err(SqlError::validation(message, spans.1))
}

/// The left columns that uniquely identify a lookup join's result row. The join stores its results under this
/// key.
fn result_key(
    left: &Plan,
    right: &Plan,
    condition: &[ScalarExpr],
    span: Span,
) -> Result<Vec<usize>, SqlError> {
    let (equal, _) = equalities(condition, left.schema.len());
    let is_looked_up = |column: &usize| equal.iter().any(|(_, right)| right == column);
    let has_one_match = unique_key(&optimize(right.clone())).is_some_and(|key| key.iter().all(is_looked_up));
    row_key(&optimize(left.clone())).filter(|key| has_one_match && !key.is_empty()).ok_or_else(|| {
        let message = "'table.optimizer.non-deterministic-update.strategy' = 'TRY_RESOLVE' requires that the updating \
             input of a lookup join has a key, and that the table is looked up by its PRIMARY KEY";
        SqlError::validation(message, span)
    })
}

/// Builds an event-time temporal join with a versioned table.
fn event_time_join(
    left: Plan,
    right: Plan,
    kind: JoinKind,
    condition: Vec<ScalarExpr>,
    left_time: usize,
    spans: (Span, Span),
) -> Result<Node, SqlError> {
    let invalid = |message: String, span: Span| Err(SqlError::validation(message, span));
    let optimized = optimize(right.clone());
    let Some(key) = unique_key(&optimized) else {
        return invalid(
            "Temporal Table Join requires primary key in versioned table, but no primary key can be found; declare PRIMARY KEY \
             (…) NOT ENFORCED on it, or keep the last row of each key by ROW_NUMBER() OVER (PARTITION BY key ORDER BY rowtime \
             DESC) = 1"
                .to_owned(),
            spans.0,
        );
    };
    let Some(right_time) = right.schema.iter().position(|c| c.rowtime) else {
        return invalid(
            "Event-Time Temporal Table Join requires both primary key and row time attribute in \
             versioned table, but no row time attribute can be found; declare WATERMARK FOR the \
             column that holds the start time of each version"
                .to_owned(),
            spans.0,
        );
    };
    let types = (&left.schema[left_time].data_type.kind, &right.schema[right_time].data_type.kind);
    let is_instant = |kind: &TypeKind| matches!(kind, TypeKind::TimestampLtz(_));
    if is_instant(types.0) != is_instant(types.1) {
        let message = format!(
            "Event-Time Temporal Table Join requires same rowtime type in left table and versioned table, but the rowtime \
             types are {} and {}",
            types.0, types.1
        );
        return invalid(message, spans.0);
    }
    if hides_versions(&optimized) {
        let message = "Filter is not allowed for right changelog input of event time temporal join, it will \
         corrupt the versioning of data. Please consider removing the filter before joining; a \
         condition in ON or WHERE is applied after the join";
        return invalid(message.to_owned(), spans.0);
    }
    check_key_is_joined(&left, &right, &condition, &key, spans.1)?;
    let left = PlanRef::new(left);
    let right = PlanRef::new(right);
    Ok(Node::TemporalJoin { left, right, kind, condition, left_time, right_time, key })
}

/// Turns the equalities on other columns than the key into conditions on the matched version. As join keys, they would
/// select the latest version that satisfies them, however old it is.
fn join_by_key_alone(join: &mut Node, span: Span) -> Result<(), SqlError> {
    let Node::TemporalJoin { left, condition, key, .. } = join else { return Ok(()) };
    for conjunct in condition {
        let (equal, _) = equalities(std::slice::from_ref(conjunct), left.schema.len());
        if equal.iter().any(|(_, right)| !key.contains(right)) {
            *conjunct = call("IS TRUE", vec![conjunct.clone()])
                .map_err(|error| SqlError::validation(error.to_string(), span))?;
        }
    }
    Ok(())
}

/// Appends a constant version time, the epoch, so that the final rows of a view are valid at all times.
fn with_constant_time(view: Plan) -> Plan {
    let epoch = Arc::new(TimestampMillisecondArray::from(vec![0]));
    let mut projection = all_columns(&view.schema);
    projection.push(literal(epoch, DataType::from(TypeKind::Timestamp(3)).not_null()));
    let names =
        view.schema.iter().map(|column| column.name.clone()).chain(["$valid_from".to_owned()]).collect();
    view.calc(None, projection, names)
}

/// Builds a processing-time join with the final rows of a view. The view's last column must come from
/// [`with_constant_time`].
fn final_rows_join(
    left: Plan,
    right: Plan,
    kind: JoinKind,
    condition: Vec<ScalarExpr>,
    left_time: Option<usize>,
    spans: (Span, Span),
) -> Result<Node, SqlError> {
    let Some(left_time) = left_time else {
        let message =
            "A temporal join with a view needs a time attribute of the left table in FOR SYSTEM_TIME AS OF";
        return Err(SqlError::validation(message, spans.0));
    };
    let optimized = optimize(right.clone());
    let Some(key) = row_key(&optimized).or_else(|| unique_key(&optimized)) else {
        let message = "Temporal Table Join requires primary key in versioned table, but no primary key can be \
                       found; use GROUP BY in the view, or keep one row of each key with ROW_NUMBER()";
        return Err(SqlError::validation(message, spans.0));
    };
    check_key_is_joined(&left, &right, &condition, &key, spans.1)?;
    let right_time = right.schema.len() - 1;
    let left = PlanRef::new(left);
    let right = PlanRef::new(right);
    Ok(Node::TemporalJoin { left, right, kind, condition, left_time, right_time, key })
}

/// Checks that the condition has an equality on each column of the right table's `key`.
fn check_key_is_joined(
    left: &Plan,
    right: &Plan,
    condition: &[ScalarExpr],
    key: &[usize],
    span: Span,
) -> Result<(), SqlError> {
    let (equal, _) = equalities(condition, left.schema.len());
    if equal.is_empty() {
        return Err(SqlError::validation(
            "Currently the join key in Temporal Table Join can not be empty",
            span,
        ));
    }
    if let Some(missing) = key.iter().find(|k| !equal.iter().any(|(_, r)| r == *k)) {
        let names: Vec<&str> = key.iter().map(|k| right.schema[*k].name.as_str()).collect();
        let conjuncts: Vec<String> = condition.iter().map(ToString::to_string).collect();
        let message = format!(
            "Temporal table's primary key [{}] must be included in the equivalence condition of temporal join, but current \
             temporal join condition is [{}]; '{}' is missing",
            names.join(", "),
            conjuncts.join(" AND "),
            right.schema[*missing].name
        );
        return Err(SqlError::validation(message, span));
    }
    Ok(())
}
