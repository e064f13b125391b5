//! Binds GROUPING SETS, ROLLUP and CUBE. Each input row is expanded to one row per grouping set, with NULL
//! for the keys outside that set, and the result is grouped by all keys.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use sqlparser::ast::{self, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::{ScalarExpr, literal_bigint, literal_null};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{clause_marker, walk};
use streamkeeper_sql_parser::planning::spend;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::Binder;
use super::aggregate::{AggregationPlan, BoundAggregate, aggregate_plan};
use super::scope::Scope;
use crate::plan::{Column, Plan, Schema, all_columns, column, is_same_expr};

/// Maximum number of grouping sets, which a CUBE of ten columns reaches.
const MAX_SETS: usize = 1024;

/// The keys and grouping sets of a GROUP BY clause.
#[derive(Debug, Clone, Default)]
pub(super) struct Grouping {
    /// All keys, each once.
    pub(super) keys: Vec<Expr>,
    /// The indexes into `keys` of each grouping set. `None` for a plain GROUP BY.
    pub(super) sets: Option<Vec<Vec<usize>>>,
    /// Whether the clause is `GROUP BY DISTINCT`.
    is_distinct: bool,
}

impl Grouping {
    /// Expands the elements of GROUP BY into keys and grouping sets.
    pub(super) fn new(elements: &[Expr]) -> Result<Self, SqlError> {
        let is_distinct = elements.first().and_then(clause_marker).is_some();
        let elements = &elements[usize::from(is_distinct)..];
        let mut keys = Vec::new();
        let mut sets: Vec<Vec<usize>> = vec![Vec::new()];
        let mut has_sets = false;
        for element in elements {
            let choices = element_sets(element, &mut keys)?;
            has_sets |= is_grouping_construct(element);
            check_set_count(sets.len() * choices.len(), element)?;
            if let [choice] = choices.as_slice() {
                spend(sets.len() * choice.len());
                sets.iter_mut().for_each(|set| set.extend(choice));
            } else {
                let combined =
                    sets.iter().flat_map(|set| choices.iter().map(|choice| concat([set.as_slice(), choice])));
                sets = combined.collect();
            }
        }

        // Number the keys in the order in which the sets list them.
        let written = keys;
        let mut keys: Vec<Expr> = Vec::new();
        let mut numbers = vec![None; written.len()];
        for key in sets.iter_mut().flatten() {
            let expr = written[*key];
            *key = *numbers[*key].get_or_insert_with(|| {
                keys.iter().position(|other| other == expr).unwrap_or_else(|| {
                    keys.push(expr.clone());
                    keys.len() - 1
                })
            });
        }
        Ok(Self { keys, sets: has_sets.then_some(sets), is_distinct })
    }

    /// Merges keys that are spelled differently but bind to the same expression, such as `a` and `t.a`.
    /// `bound` has the bound keys. The grouping sets then refer to the first of the equal keys.
    pub(super) fn merge_equal_keys(&mut self, bound: &[ScalarExpr]) {
        for key in self.sets.iter_mut().flatten().flatten() {
            *key = bound.iter().position(|other| is_same_expr(other, &bound[*key])).unwrap_or(*key);
        }
    }

    /// Removes duplicate sets if the clause is `GROUP BY DISTINCT`.
    pub(super) fn apply_distinct(&mut self) {
        if let (true, Some(sets)) = (self.is_distinct, &mut self.sets) {
            let mut seen = BTreeSet::new();
            sets.retain(|set| seen.insert(BTreeSet::from_iter(set.iter().copied())));
        }
    }
}

fn check_set_count(count: usize, element: &Expr) -> Result<(), SqlError> {
    if count <= MAX_SETS {
        return Ok(());
    }
    Err(SqlError::validation(
        format!("GROUP BY exceeds the limit of {MAX_SETS} grouping sets"),
        element.span(),
    ))
}

/// Builds a grouping set from its parts, and charges the planning budget for it.
fn concat<'p>(parts: impl IntoIterator<Item = &'p [usize]>) -> Vec<usize> {
    let set = Vec::from_iter(parts.into_iter().flatten().copied());
    spend(set.len());
    set
}

/// The arguments of a ROLLUP or CUBE that was parsed as a function call, each as a list of expressions.
fn call_arguments(function: &ast::Function) -> Vec<&[Expr]> {
    match &function.args {
        FunctionArguments::List(list) => list
            .args
            .iter()
            .filter_map(|arg| match arg {
                FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::Tuple(part))) => Some(part.as_slice()),
                FunctionArg::Unnamed(FunctionArgExpr::Expr(part)) => Some(std::slice::from_ref(part)),
                _ => None,
            })
            .collect(),
        _ => Vec::new(),
    }
}

/// Appends `added` to `keys`, and returns their positions.
fn add_keys<'e>(keys: &mut Vec<&'e Expr>, added: &'e [Expr]) -> Vec<usize> {
    keys.extend(added);
    (keys.len() - added.len()..keys.len()).collect()
}

/// The grouping sets that one GROUP BY element expands to, as positions in `keys`, to which its keys are added.
fn element_sets<'e>(element: &'e Expr, keys: &mut Vec<&'e Expr>) -> Result<Vec<Vec<usize>>, SqlError> {
    let (is_cube, parts) = match element {
        Expr::GroupingSets(sets) => {
            let mut expanded = Vec::new();
            for set in sets {
                match set.as_slice() {
                    // Expand a nested construct, as in `GROUPING SETS (ROLLUP (a, b), …)`.
                    [only] if is_grouping_construct(only) => expanded.extend(element_sets(only, keys)?),
                    _ => expanded.push(add_keys(keys, set)),
                }
                check_set_count(expanded.len(), element)?;
            }
            return Ok(expanded);
        }
        Expr::Rollup(lists) => (false, lists.iter().map(Vec::as_slice).collect()),
        Expr::Cube(lists) => (true, lists.iter().map(Vec::as_slice).collect()),
        Expr::Function(function) if is_grouping_construct(element) => {
            (function.name.to_string().eq_ignore_ascii_case("CUBE"), call_arguments(function))
        }
        Expr::Tuple(set) => return Ok(vec![add_keys(keys, set)]),
        key => return Ok(vec![add_keys(keys, std::slice::from_ref(key))]),
    };

    let parts = Vec::from_iter(parts.into_iter().map(|part| add_keys(keys, part)));
    let count = parts.len();
    if !is_cube {
        check_set_count(count + 1, element)?;
        return Ok((0..=count).rev().map(|len| concat(parts[..len].iter().map(Vec::as_slice))).collect());
    }
    if count > MAX_SETS.ilog2() as usize {
        let message = format!("CUBE takes at most {} keys", MAX_SETS.ilog2());
        return Err(SqlError::validation(message, element.span()));
    }

    let subset_keys = |set: usize| {
        concat(
            (0..count).filter(|part| set & (1 << (count - 1 - part)) != 0).map(|part| parts[part].as_slice()),
        )
    };
    Ok((0..1usize << count).rev().map(subset_keys).collect())
}

fn is_grouping_construct(element: &Expr) -> bool {
    match element {
        Expr::GroupingSets(_) | Expr::Rollup(_) | Expr::Cube(_) => true,
        Expr::Function(function) => {
            let name = function.name.to_string();
            name.eq_ignore_ascii_case("CUBE") || name.eq_ignore_ascii_case("ROLLUP")
        }
        _ => false,
    }
}

/// A plan that emits each row once per grouping set, with the columns to group by: the keys, the set's id,
/// and the results of the grouping functions.
pub(super) struct ExpandedGroupingSets {
    pub(super) plan: Plan,
    pub(super) keys: Vec<ScalarExpr>,
}

impl Binder<'_> {
    /// Replaces calls of GROUPING, GROUPING_ID and GROUP_ID with internal key columns, numbered from
    /// `first_key`. Returns each column's value for each grouping set.
    pub(super) fn grouping_functions<'e>(
        &self,
        exprs: impl IntoIterator<Item = &'e mut Expr>,
        scope: &Scope,
        keys: &[ScalarExpr],
        sets: &[Vec<usize>],
        first_key: usize,
    ) -> Result<Vec<Vec<i64>>, SqlError> {
        let mut values: Vec<Vec<i64>> = Vec::new();
        for expr in exprs {
            let replaced = walk::expressions_mut(expr, |part: &mut Expr| {
                let Expr::Function(function) = part else { return ControlFlow::Continue(()) };
                let name = function.name.to_string().to_ascii_uppercase();
                if !matches!(name.as_str(), "GROUPING" | "GROUPING_ID" | "GROUP_ID") {
                    return ControlFlow::Continue(());
                }
                let span = function.name.span();
                match self.grouping_values(function, scope, keys, sets, span) {
                    Err(error) => ControlFlow::Break(error),
                    Ok(value) => {
                        let at = values.iter().position(|other| *other == value).unwrap_or_else(|| {
                            values.push(value);
                            values.len() - 1
                        });
                        *part = Expr::Identifier(Ident::with_span(span, format!("$key{}", first_key + at)));
                        ControlFlow::Continue(())
                    }
                }
            });
            if let ControlFlow::Break(error) = replaced {
                return Err(error);
            }
        }
        Ok(values)
    }

    /// The value of a GROUPING, GROUPING_ID or GROUP_ID call for each grouping set.
    fn grouping_values(
        &self,
        function: &ast::Function,
        scope: &Scope,
        keys: &[ScalarExpr],
        sets: &[Vec<usize>],
        span: Span,
    ) -> Result<Vec<i64>, SqlError> {
        let mut args = Vec::new();
        if let FunctionArguments::List(list) = &function.args {
            for arg in &list.args {
                let FunctionArg::Unnamed(FunctionArgExpr::Expr(arg)) = arg else { continue };
                let bound = self.scalar(arg, scope)?;
                let key = keys.iter().position(|key| is_same_expr(key, &bound)).ok_or_else(|| {
                    let message =
                        format!("Argument to operator '{}' must be a grouped expression", function.name);
                    SqlError::validation(message, arg.span())
                })?;
                args.push(key);
            }
        }
        if args.len() > 62 {
            return Err(SqlError::validation("GROUPING takes at most 62 arguments", span));
        }

        let sorted = |set: &Vec<usize>| {
            let mut set = set.clone();
            set.sort_unstable();
            set.dedup();
            set
        };
        Ok(sets
            .iter()
            .enumerate()
            .map(|(at, set)| match args.is_empty() {
                // GROUP_ID distinguishes duplicate grouping sets.
                true => sets[..at].iter().filter(|other| sorted(other) == sorted(set)).count() as i64,
                false => args.iter().fold(0, |bits, key| bits << 1 | i64::from(!set.contains(key))),
            })
            .collect())
    }
}

/// Adds the rows of the empty grouping sets to `groups`, which lacks them. These rows come from a global
/// aggregation, which emits a row even for empty input.
///
/// The columns of `groups` are the keys that [`expand`] returns, followed by at least one aggregate.
pub(super) fn with_empty_sets(
    groups: Plan,
    input: Plan,
    aggregates: &[BoundAggregate],
    sets: &[Vec<usize>],
    function_values: &[Vec<i64>],
) -> Plan {
    let AggregationPlan { plan: total, aggregates: results, .. } = aggregate_plan(input, &[], aggregates);
    let key_count = groups.schema.len() - results.len() - function_values.len() - 1;
    let schema = groups.schema.clone();

    let mut inputs = Vec::from_iter(sets.iter().any(|set| !set.is_empty()).then_some(groups));
    for set_id in (0..sets.len()).filter(|set_id| sets[*set_id].is_empty()) {
        let nulls = schema[..key_count].iter().map(|key| literal_null(key.data_type.clone()));
        let mut projection: Vec<ScalarExpr> = nulls.collect();
        projection.push(literal_bigint(set_id as i64));
        projection.extend(function_values.iter().map(|values| literal_bigint(values[set_id])));
        projection.extend(results.iter().map(|at| column(&total.schema, *at)));
        let names = schema.iter().map(|column| column.name.clone()).collect();
        inputs.push(total.clone().calc(None, projection, names));
    }

    Plan::union(inputs, schema)
}

/// Emits each input row once per grouping set. With `omits_empty_sets`, the empty sets are skipped, unless
/// all sets are empty.
pub(super) fn expand(
    plan: Plan,
    keys: &[ScalarExpr],
    sets: &[Vec<usize>],
    function_values: &[Vec<i64>],
    omits_empty_sets: bool,
) -> ExpandedGroupingSets {
    let width = plan.schema.len();
    let mut inputs: Vec<Plan> = Vec::new();
    let mut schema: Schema = Vec::new();

    let omits_empty_sets = omits_empty_sets && sets.iter().any(|set| !set.is_empty());
    for (set_id, set) in sets.iter().enumerate().filter(|(_, set)| !(omits_empty_sets && set.is_empty())) {
        let mut projection = all_columns(&plan.schema);
        let is_in_set = |key: usize| set.contains(&key);
        let key = |(at, key): (usize, &ScalarExpr)| match is_in_set(at) {
            true => key.clone(),
            false => literal_null(key.data_type().clone().with_nullable(true)),
        };
        projection.extend(keys.iter().enumerate().map(key));
        projection.push(literal_bigint(set_id as i64));
        projection.extend(function_values.iter().map(|values| literal_bigint(values[set_id])));

        let names = plan.schema.iter().map(|column| column.name.clone());
        let added = (width..projection.len()).map(|at| match keys.get(at - width) {
            Some(ScalarExpr::Column { name, .. }) => name.clone(),
            _ if at == width + keys.len() => "$e".to_owned(),
            _ => format!("$f{at}"),
        });

        let input = plan.clone().calc(None, projection, names.chain(added).collect());
        if schema.is_empty() {
            schema.clone_from(&input.schema);
        }
        inputs.push(input);
    }

    let is_in_all_sets = |key: usize| sets.iter().all(|set| set.contains(&key));
    for (at, key) in keys.iter().enumerate().filter(|(at, _)| !is_in_all_sets(*at)) {
        let data_type = key.data_type().clone().with_nullable(true);
        let Column { name, is_inferred, .. } = schema[width + at].clone();
        schema[width + at] = Column { is_inferred, ..Column::new(name, data_type) };
    }
    for column in &mut schema[width + keys.len()..] {
        column.data_type = DataType::from(TypeKind::BigInt).not_null();
    }
    let plan = Plan::union(inputs, schema);
    let keys = (width..plan.schema.len()).map(|at| column(&plan.schema, at)).collect();
    ExpandedGroupingSets { plan, keys }
}
