//! Binds aggregate function calls, derives their result types, and builds the aggregation node.
//!
//! Invariant: grouping by both `window_start` and `window_end` yields a window aggregation; any other
//! grouping yields an unbounded aggregation.

use sqlparser::ast::{
    self, DuplicateTreatment, FunctionArg, FunctionArgExpr, FunctionArgumentClause, FunctionArguments,
    NullTreatment, Spanned,
};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::aggregate::postgres::PostgresAggregate;
use streamkeeper_sql_expr::expr::aggregate::{Aggregate, AggregateFunction as F, aggregate};
use streamkeeper_sql_expr::expr::bind::is_json;
use streamkeeper_sql_expr::expr::failed_results::OnFailure;
use streamkeeper_sql_expr::expr::inferred_integers::has_integers;
use streamkeeper_sql_expr::expr::postgres::unify;
use streamkeeper_sql_expr::expr::types::{is_integer, is_string};
use streamkeeper_sql_expr::expr::{self, ScalarExpr, literal_null, literal_string};
use streamkeeper_sql_expr::spec::{AggregateCall, WindowProperty};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{self, walk};
use streamkeeper_types::schema::{DataType, TypeKind};

use super::postgres::built_in_name;
use super::scope::Scope;
use super::{Binder, implicit_cast};
use crate::plan::features::PlanFeatures;
use crate::plan::legacy::PlanChange;
use crate::plan::{Column, Node, Plan, PlanRef, WindowSource, is_inferred, property_column};

/// Name of the approximate distinct count, which is computed as an exact `COUNT(DISTINCT …)`.
const APPROX_COUNT_DISTINCT: &str = "APPROX_COUNT_DISTINCT";

/// An aggregate call whose arguments are bound to the columns of its input.
#[derive(Debug, Clone)]
pub(crate) struct BoundAggregate {
    function: F,
    args: Vec<ScalarExpr>,
    distinct: bool,
    filter: Option<ScalarExpr>,
    data_type: DataType,
}

impl PartialEq for BoundAggregate {
    fn eq(&self, other: &Self) -> bool {
        let are_equal = |a: &[ScalarExpr], b: &[ScalarExpr]| {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| crate::plan::is_same_expr(a, b))
        };
        self.function == other.function
            && self.distinct == other.distinct
            && are_equal(&self.args, &other.args)
            && are_equal(self.filter.as_slice(), other.filter.as_slice())
    }
}

impl BoundAggregate {
    pub(super) fn postgres(
        function: PostgresAggregate,
        args: Vec<ScalarExpr>,
        distinct: bool,
        filter: Option<ScalarExpr>,
        data_type: DataType,
    ) -> Self {
        Self { function: F::Postgres(function), args, distinct, filter, data_type }
    }

    /// The expressions that the call reads: its arguments and its filter.
    pub(super) fn reads(&self) -> impl Iterator<Item = &ScalarExpr> {
        self.args.iter().chain(&self.filter)
    }

    /// Whether the result holds inferred integers. `input` has the columns that the arguments read.
    pub(super) fn is_inferred(&self, input: &[Column]) -> bool {
        self.function != F::Count
            && has_integers(&self.data_type)
            && self.args.first().is_some_and(|arg| is_inferred(arg, input))
    }

    pub(super) fn function(&self) -> F {
        self.function
    }

    pub(super) fn data_type(&self) -> &DataType {
        &self.data_type
    }

    /// Converts the call to its form in a plan. `position` maps an expression to its input column.
    pub(super) fn call(&self, name: String, mut position: impl FnMut(&ScalarExpr) -> usize) -> AggregateCall {
        AggregateCall {
            function: self.function,
            args: self.args.iter().map(&mut position).collect(),
            arg_types: self.args.iter().map(|e| e.data_type().clone()).collect(),
            distinct: self.distinct,
            filter: self.filter.as_ref().map(&mut position),
            data_type: self.data_type.clone(),
            name,
            origin: String::new(),
            narrower_origin: None,
            on_failure: OnFailure::DropRow,
            is_strict: false,
            of_user: None,
        }
    }
}

/// `COUNT(arg)`, or `COUNT(*)` without an argument.
pub(super) fn count(arg: Option<ScalarExpr>) -> BoundAggregate {
    let data_type = DataType::from(TypeKind::BigInt).not_null();
    BoundAggregate {
        function: F::Count,
        args: arg.into_iter().collect(),
        distinct: false,
        filter: None,
        data_type,
    }
}

/// An aggregate that returns the value of its only row, and fails if there are several rows.
pub(super) fn single_value(arg: ScalarExpr) -> BoundAggregate {
    let data_type = arg.data_type().clone().with_nullable(true);
    BoundAggregate { function: F::SingleValue, args: vec![arg], distinct: false, filter: None, data_type }
}

/// An aggregate that returns one of its non-NULL values. It is the least one if the type has an order, so that
/// the result does not depend on the order of the rows.
pub(super) fn any_value(arg: ScalarExpr) -> BoundAggregate {
    let data_type = arg.data_type();
    let has_order = data_type.to_arrow().is_primitive() || is_string(&data_type.kind);
    let function = if has_order { F::Min } else { F::FirstValue };
    BoundAggregate { function, ..single_value(arg) }
}

/// Whether the function call is an aggregate call without OVER.
pub(crate) fn is_aggregate(function: &ast::Function) -> bool {
    let name = function.name.to_string().to_ascii_uppercase();
    let is_known =
        name == APPROX_COUNT_DISTINCT || aggregate(&name).is_some() || built_in_name(function).is_some();
    function.over.is_none() && is_known || super::postgres::is_aggregate(function)
}

impl Binder<'_> {
    /// Binds a call for which [`is_aggregate`] is true. `grouped` means that the query has grouping keys, so
    /// no group is empty.
    pub(crate) fn aggregate(
        &self,
        call: &ast::Function,
        scope: &Scope,
        grouped: bool,
    ) -> Result<BoundAggregate, SqlError> {
        if let Some(name) = built_in_name(call)
            && self.is_postgres
        {
            return self.built_in_aggregate(name, call, scope);
        }

        let span = call.name.span();
        let name = call.name.to_string().to_ascii_uppercase();
        // APPROX_COUNT_DISTINCT is computed exactly. Reject it in streaming mode, as Flink does.
        let is_approximate = name == APPROX_COUNT_DISTINCT;
        if is_approximate && self.ctx.streaming {
            return Err(SqlError::validation(
                format!("{name} is only supported with execution.runtime-mode = batch"),
                span,
            ));
        }

        let definition = aggregate(if is_approximate { "COUNT" } else { &name });
        let Some(Aggregate { function, needs_over, .. }) = definition else {
            return Err(super::user_functions::unknown_function(&name, span));
        };
        let function = *function;
        if *needs_over && call.over.is_none() {
            return Err(SqlError::validation(
                format!("OVER clause is necessary for window functions: {name}(…) OVER (ORDER BY …)"),
                span,
            ));
        }

        let FunctionArguments::List(list) = &call.args else {
            return Err(SqlError::validation(format!("{name} needs an argument"), span));
        };
        let mut treatment = call.null_treatment;
        for clause in &list.clauses {
            match clause {
                FunctionArgumentClause::Separator(_) => {}
                FunctionArgumentClause::IgnoreOrRespectNulls(specified) => treatment = Some(*specified),
                clause => return Err(SqlError::unsupported(format!("`{clause}` in {name}"), span)),
            }
        }
        if !call.within_group.is_empty() || (treatment.is_some() && function != F::ArrayAgg) {
            return Err(SqlError::unsupported(format!("WITHIN GROUP and IGNORE NULLS of {name}"), span));
        }

        let mut args = Vec::new();
        for arg in &list.args {
            match arg {
                FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) if function != F::JsonObjectAgg => {
                    reject_nested_aggregates(expr)?;
                    args.push(if function == F::JsonArrayAgg {
                        self.json_value(expr, scope, false)?
                    } else {
                        self.scalar(expr, scope)?
                    });
                }
                FunctionArg::ExprNamed { name: key, arg: FunctionArgExpr::Expr(value), .. }
                    if function == F::JsonObjectAgg =>
                {
                    reject_nested_aggregates(value)?;
                    let key = implicit_cast(self.scalar(key, scope)?, &DataType::string(), span)?;
                    let value = self.json_value(value, scope, true)?;
                    let entry = [expr::call("JSON_STRING", vec![key]), Ok(literal_string(":")), Ok(value)];
                    let entry = entry.into_iter().reduce(|a, b| expr::call("||", vec![a?, b?]));
                    args.extend(entry.transpose().map_err(|e| e.at(span))?);
                }
                FunctionArg::Unnamed(FunctionArgExpr::Wildcard) if function == F::Count => {}
                other => {
                    return Err(SqlError::validation(
                        format!("{name} does not accept the argument `{other}`"),
                        span,
                    ));
                }
            }
        }

        let is_count_star = args.is_empty() && function == F::Count && !list.args.is_empty();
        let (min_args, max_args) = match function {
            F::ListAgg => (1, 2),
            F::Lag | F::Lead => (1, 3),
            F::Percentile => (2, 3),
            F::RowNumber | F::Rank | F::DenseRank | F::PercentRank | F::CumeDist => (0, 0),
            _ => (1, 1),
        };
        if args.len() > 1 && function == F::Count {
            return Err(SqlError::unsupported("COUNT with multiple columns", span));
        }
        if !is_count_star && !(min_args..=max_args).contains(&args.len()) {
            return Err(SqlError::validation(
                format!("Invalid number of arguments to {name}: {} given", args.len()),
                span,
            ));
        }

        if let (F::Avg | F::StddevPop | F::StddevSamp | F::VarPop | F::VarSamp, [arg]) =
            (function, &mut args[..])
            && is_integer(&arg.data_type().kind)
            && is_inferred(arg, &scope.schema)
        {
            *arg = implicit_cast(arg.clone(), &TypeKind::Double.into(), span)?;
        }

        let mut distinct = list.duplicate_treatment == Some(DuplicateTreatment::Distinct);
        if matches!(function, F::Min | F::Max) {
            distinct = false;
        }
        distinct |= is_approximate;
        let mut filter = match &call.filter {
            None => None,
            Some(filter) => Some(self.condition(filter, scope, "FILTER (WHERE …)")?),
        };
        if treatment == Some(NullTreatment::IgnoreNulls) {
            let is_not_null = expr::call("IS NOT NULL", vec![args[0].clone()]);
            let is_not_null = is_not_null.map_err(|e| e.at(span))?;
            filter = Some(expr::and_all(filter.into_iter().chain([is_not_null]).collect()));
        }
        if function == F::Count && !distinct && args.first().is_some_and(|a| !a.data_type().nullable) {
            args.clear();
        }

        if function == F::Count && distinct {
            args = args.into_iter().map(|arg| self.equality_key(arg)).collect();
        } else if distinct {
            args = args.into_iter().map(|arg| self.float_key(arg)).collect();
        }
        args = self.guarded_arguments(args, filter.as_ref(), span)?;
        if let (F::Lag | F::Lead, [value, _, default]) = (function, &mut args[..])
            && self.has_postgres_results()
        {
            let unified = unify(&name, vec![value.clone(), default.clone()], self.ctx);
            for (arg, unified) in [value, default].into_iter().zip(unified.map_err(|error| error.at(span))?) {
                *arg = unified;
            }
        }

        let types: Vec<DataType> = args.iter().map(|a| a.data_type().clone()).collect();
        let data_type = function.return_type(&types, distinct).map_err(|reason| {
            let is_text = types.first().is_some_and(|first| is_string(&first.kind));
            let cast_advice = match list.args.as_slice() {
                [arg] if is_text && matches!(function, F::Sum | F::Avg) => {
                    format!(
                        ": use CAST({arg} AS DOUBLE) to convert strings to numbers, or TRY_CAST to \
                         get NULL for invalid values"
                    )
                }
                _ => String::new(),
            };
            SqlError::validation(reason + &cast_advice, span)
        })?;
        if function == F::ListAgg {
            for arg in &mut args {
                *arg = implicit_cast(arg.clone(), &DataType::string(), span)?;
            }
        }
        if matches!(function, F::Lag | F::Lead) {
            let value_type = args[0].data_type().clone().with_nullable(true);
            let args_with_types = args.iter_mut().skip(1).zip([DataType::from(TypeKind::Int), value_type]);
            args_with_types.into_iter().try_for_each(|(arg, data_type)| {
                *arg = implicit_cast(arg.clone(), &data_type, span)?;
                Ok::<_, SqlError>(())
            })?;
        }
        if function == F::Percentile {
            let is_array = matches!(args[1].data_type().kind, TypeKind::Array(_));
            let double = DataType::from(TypeKind::Double);
            let percentages_type =
                if is_array { TypeKind::Array(Box::new(double.clone())).into() } else { double.clone() };
            if !args[1].is_constant() {
                return Err(SqlError::validation(
                    "the second argument of PERCENTILE must be a constant",
                    span,
                ));
            }
            for (arg, data_type) in args.iter_mut().zip([double, percentages_type, TypeKind::BigInt.into()]) {
                *arg = implicit_cast(arg.clone(), &data_type, span)?;
            }
        }
        let nullable = function != F::Count && (!grouped || filter.is_some());
        let data_type = if nullable { data_type.with_nullable(true) } else { data_type };
        Ok(BoundAggregate { function, args, distinct, filter, data_type })
    }

    /// Replaces each argument that can fail with NULL in the rows that FILTER rejects. PostgreSQL does not
    /// evaluate the arguments for those rows, but Flink does.
    pub(super) fn guarded_arguments(
        &self,
        mut args: Vec<ScalarExpr>,
        filter: Option<&ScalarExpr>,
        span: Span,
    ) -> Result<Vec<ScalarExpr>, SqlError> {
        let Some(filter) = filter else { return Ok(args) };
        if !self.has_postgres_results() {
            return Ok(args);
        }

        for arg in args.iter_mut().filter(|arg| arg.can_fail() && !arg.is_constant()) {
            let null = literal_null(arg.data_type().clone().with_nullable(true));
            let guarded = expr::call("CASE", vec![filter.clone(), arg.clone(), null]);
            *arg = guarded.map_err(|error| error.at(span))?;
        }
        Ok(args)
    }
}

impl Binder<'_> {
    /// Binds a value as JSON text, applying its `NULL ON NULL` or `ABSENT ON NULL` clause. An absent value
    /// becomes SQL NULL.
    fn json_value(&self, value: &ast::Expr, scope: &Scope, keeps_null: bool) -> Result<ScalarExpr, SqlError> {
        let span = value.span();
        let (value, clauses) = parser::clauses(value);
        let mut keeps_null = keeps_null;
        for (words, operand) in clauses {
            keeps_null = match (words, operand.to_string().as_str()) {
                ("NULL ON", "NULL") => true,
                ("ABSENT ON", "NULL") => false,
                (words, on) => {
                    return Err(SqlError::validation(
                        format!("expected NULL or ABSENT ON NULL, found {words} {on}"),
                        span,
                    ));
                }
            };
        }

        let value = self.scalar(value, scope)?;
        let to_sql_error = |e: expr::FunctionError| e.at(span);
        let json = if is_json(&value) {
            value
        } else {
            expr::call("JSON_STRING", vec![value]).map_err(to_sql_error)?
        };
        if !keeps_null {
            return Ok(json);
        }
        expr::call("COALESCE", vec![json, literal_string("null")]).map_err(to_sql_error)
    }
}

pub(super) fn reject_nested_aggregates(expr: &ast::Expr) -> Result<(), SqlError> {
    let nested = walk::expressions(expr, |e: &ast::Expr| match e {
        ast::Expr::Function(f) if is_aggregate(f) => std::ops::ControlFlow::Break(f.name.span()),
        _ => std::ops::ControlFlow::Continue(()),
    });
    match nested {
        std::ops::ControlFlow::Break(span) => {
            Err(SqlError::validation("Aggregate expressions cannot be nested", span))
        }
        std::ops::ControlFlow::Continue(()) => Ok(()),
    }
}

/// An aggregation plan, with the output position of each grouping key and each aggregate.
pub(crate) struct AggregationPlan {
    pub(crate) plan: Plan,
    pub(crate) keys: Vec<usize>,
    pub(crate) aggregates: Vec<usize>,
}

/// Prepares the input of a grouping. Without [`PlanChange::GroupByWindowTime`], the `window_time` of a
/// processing-time window becomes an ordinary key, which is read from the clock.
pub(super) fn grouping_input(mut input: Plan, features: PlanFeatures) -> Plan {
    if !features.includes(PlanChange::GroupByWindowTime) {
        input.schema.iter_mut().filter(|column| column.proctime).for_each(|column| column.window = None);
    }
    input
}

/// Aggregates `input` by `keys`.
pub(crate) fn aggregate_plan(
    mut input: Plan,
    keys: &[ScalarExpr],
    aggregates: &[BoundAggregate],
) -> AggregationPlan {
    // Clear the processing-time flag of a `window_time` key. Reading the key from the clock again would split
    // the window into several groups.
    for key in keys {
        if let ScalarExpr::Column { index, .. } = key
            && input.schema[*index].has_role(WindowProperty::Time)
        {
            input.schema[*index].proctime = false;
        }
    }

    let mut exprs: Vec<ScalarExpr> = keys.to_vec();
    for aggregate in aggregates {
        exprs.extend(aggregate.reads().cloned());
    }

    let mut projection: Vec<ScalarExpr> = Vec::new();
    let mut position = |expr: &ScalarExpr| {
        projection.iter().position(|p| crate::plan::is_same_expr(p, expr)).unwrap_or_else(|| {
            projection.push(expr.clone());
            projection.len() - 1
        })
    };

    let key_positions: Vec<usize> = keys.iter().map(&mut position).collect();
    let calls = aggregates.iter().enumerate();
    let calls: Vec<AggregateCall> =
        calls.map(|(i, aggregate)| aggregate.call(format!("EXPR${i}"), &mut position)).collect();

    let result_column = |(call, aggregate): (&AggregateCall, &BoundAggregate)| Column {
        is_inferred: aggregate.is_inferred(&input.schema),
        ..Column::new(call.name.clone(), call.data_type.clone())
    };
    let results: Vec<Column> = calls.iter().zip(aggregates).map(result_column).collect();

    let names = projection
        .iter()
        .enumerate()
        .map(|(i, e)| match e {
            ScalarExpr::Column { name, .. } => name.clone(),
            _ => format!("$f{i}"),
        })
        .collect();
    let input = input.calc(None, projection, names);

    let distinct_keys: Vec<usize> = key_positions.iter().copied().fold(Vec::new(), |mut seen, k| {
        if !seen.contains(&k) {
            seen.push(k);
        }
        seen
    });

    let role = |key: usize, property: WindowProperty| input.schema[key].has_role(property);
    let start = distinct_keys.iter().copied().find(|k| role(*k, WindowProperty::Start));
    let window = start.and_then(|s| input.schema[s].window).map(|(_, w)| w);
    let end = distinct_keys
        .iter()
        .copied()
        .find(|k| window.is_some_and(|w| input.schema[*k].window == Some((WindowProperty::End, w))));
    let (Some(start), Some(end), Some(window)) = (start, end, window) else {
        return unbounded_aggregation(input, &distinct_keys, &key_positions, calls, results);
    };

    let is_property = |k: &usize| input.schema[*k].window.is_some_and(|(_, w)| w == window);
    let non_window_keys: Vec<usize> = distinct_keys.iter().copied().filter(|k| !is_property(k)).collect();
    let mut schema: Vec<Column> =
        non_window_keys.iter().map(|k| input.schema[*k].clone().materialized()).collect();
    schema.extend(results);
    let mut properties = Vec::new();
    for property in [WindowProperty::Start, WindowProperty::End, WindowProperty::Time] {
        if let Some(key) = distinct_keys.iter().find(|k| role(**k, property) && is_property(k)) {
            properties.push(property);
            let name = input.schema[*key].name.clone();
            // With early or late firing, a window is emitted several times, so downstream window operators
            // must not treat this column as a window property.
            let role = window.firing.is_none().then_some((property, window));
            schema.push(Column { name, window: role, ..property_column(property, window) });
        }
    }

    let keys = key_positions
        .iter()
        .map(|k| match input.schema[*k].window {
            Some((property, w)) if w == window => {
                let at = properties.iter().position(|p| *p == property).unwrap_or(0);
                non_window_keys.len() + calls.len() + at
            }
            _ => non_window_keys.iter().position(|p| p == k).unwrap_or(0),
        })
        .collect();
    let aggregates = (non_window_keys.len()..non_window_keys.len() + calls.len()).collect();
    let source = WindowSource::Attached { start, end };
    let node = Node::WindowAggregate {
        input: PlanRef::new(input),
        keys: non_window_keys,
        calls,
        source,
        window,
        properties,
    };
    AggregationPlan { plan: Plan { node, schema }, keys, aggregates }
}

fn unbounded_aggregation(
    input: Plan,
    distinct_keys: &[usize],
    keys: &[usize],
    calls: Vec<AggregateCall>,
    results: Vec<Column>,
) -> AggregationPlan {
    // Outside a window aggregation, a window column becomes a plain column, because the rows of a window are
    // emitted one at a time.
    let mut schema: Vec<Column> =
        distinct_keys.iter().map(|k| input.schema[*k].clone().into_grouping_key()).collect();
    schema.extend(results);
    let positions = keys.iter().map(|k| distinct_keys.iter().position(|u| u == k).unwrap_or(0)).collect();
    let aggregates = (distinct_keys.len()..distinct_keys.len() + calls.len()).collect();
    let node = Node::Aggregate { input: PlanRef::new(input), keys: distinct_keys.to_vec(), calls, ttl: None };
    AggregationPlan { plan: Plan { node, schema }, keys: positions, aggregates }
}
