//! Binds MATCH_RECOGNIZE: the pattern, and the references to matched rows in DEFINE and MEASURES.
//!
//! Subexpressions that depend on a single row become columns of the operator's input, so they are computed
//! once per row.

use std::cell::RefCell;
use std::ops::ControlFlow;

use sqlparser::ast::{
    self, AfterMatchSkip, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, Ident,
    MatchRecognizePattern, MatchRecognizeSymbol, RepetitionQuantifier, RowsPerMatch, Spanned, TableFactor,
};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::bind::{Scope as ExprScope, bind_expr};
use streamkeeper_sql_expr::expr::{ScalarExpr, call, fold, inferred_integers};
use streamkeeper_sql_expr::pattern::{
    Condition, Expression, MatchReference, MatchValue, Pattern, PatternElement, SkipStrategy,
};
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{WITHIN, parse_expression, walk};
use streamkeeper_types::schema::{DataType, TypeKind};

use super::Binder;
use super::aggregate::{BoundAggregate, is_aggregate};
use super::scope::Scope;
use super::window::is_timestamp;
use crate::plan::{Column, Node, Plan, PlanRef, is_inferred, is_same_expr};

/// Maximum number of pattern variables. Each row has a bit mask of the variables whose conditions it
/// satisfies.
const MAX_VARIABLES: usize = 64;

/// A value that an expression reads from a match. Its operands are expressions over a single row.
#[derive(Debug, Clone)]
enum MatchAccess {
    First(ScalarExpr, u64),
    Last(ScalarExpr, u64),
    Aggregate(BoundAggregate),
    Time(DataType),
}

/// A match access, with the index of the pattern variable that qualifies it, if any.
type VariableAccess = (Option<usize>, MatchAccess);

/// The name scope of DEFINE and MEASURES.
struct MatchScope<'a, 'b> {
    binder: &'a Binder<'b>,
    input: &'a Scope,
    variables: &'a [String],
    /// The type of the time by which rows are ordered.
    time: &'a DataType,
    accesses: RefCell<Vec<VariableAccess>>,
}

impl Binder<'_> {
    pub(super) fn match_recognize(&mut self, factor: &TableFactor) -> Result<Plan, SqlError> {
        let TableFactor::MatchRecognize {
            table,
            partition_by,
            order_by,
            measures,
            rows_per_match,
            after_match_skip,
            pattern,
            symbols,
            ..
        } = factor
        else {
            return Err(SqlError::unsupported("This kind of table reference", factor.span()));
        };
        let span = factor.span();
        if let Some(RowsPerMatch::AllRows(_)) = rows_per_match {
            return Err(SqlError::unsupported("ALL ROWS PER MATCH", span));
        }

        let (input, scope) = self.bind_table_factor(table)?;
        let (elements, within) = pattern_elements(pattern, span)?;
        let within_ms = within
            .map(|text| {
                self.positive_interval_ms(&parse_expression(&text).map_err(|e| e.at(span))?, "WITHIN")
            })
            .transpose()?;
        let variables: Vec<String> = elements.iter().map(|element| element.name.clone()).collect();
        let mut exprs = Vec::new();
        for expr in partition_by.iter().chain(order_by.iter().map(|by| &by.expr)) {
            exprs.push(self.scalar(expr, &scope)?);
        }

        let time = exprs.get(partition_by.len()).map(|time| time.data_type().clone().not_null());
        let time = time.ok_or_else(|| {
            let message = "You must specify either rowtime or proctime for order by as the first one.";
            SqlError::validation(message, span)
        })?;
        let bind = |expr: &Expr| {
            let names = MatchScope {
                binder: self,
                input: &scope,
                variables: &variables,
                time: &time,
                accesses: RefCell::default(),
            };
            let bound = fold(&bind_expr(expr, &names, self.ctx)?, self.ctx);
            Ok::<_, SqlError>((bound, names.accesses.into_inner()))
        };

        let mut conditions: Vec<Option<(ScalarExpr, Vec<VariableAccess>)>> = vec![None; variables.len()];
        for symbol in symbols {
            let Some(at) = variables.iter().position(|name| *name == symbol.symbol.value) else { continue };
            let (condition, accesses) = bind(&symbol.definition)?;
            if !matches!(condition.data_type().kind, TypeKind::Boolean | TypeKind::Null) {
                let message = format!(
                    "DEFINE {} must be a BOOLEAN condition, but it is of type {}",
                    symbol.symbol,
                    condition.data_type()
                );
                return Err(SqlError::validation(message, symbol.definition.span()));
            }
            conditions[at] = Some(inline_current_row(at, condition, accesses));
        }

        let mut bound_measures = Vec::new();
        for measure in measures {
            bound_measures.push((bind(&measure.expr)?, measure.alias.value.clone()));
        }

        let rows = conditions.iter().flatten().chain(bound_measures.iter().map(|(measure, _)| measure));
        for (expr, accesses) in rows {
            if accesses.is_empty() {
                exprs.push(expr.clone());
            }
            exprs.extend(accesses.iter().flat_map(|(_, access)| access.row_expressions()).cloned());
        }

        let (mut input, positions) = input.with_columns(&exprs);
        let position_of = |expr: &ScalarExpr| {
            exprs.iter().position(|e| is_same_expr(e, expr)).map_or(0, |at| positions[at])
        };

        let expression = |(expr, accesses): &(ScalarExpr, Vec<VariableAccess>)| Expression {
            expr: expr.clone(),
            reads: accesses.iter().map(|access| match_reference(access, &position_of)).collect(),
        };
        let condition = |condition: &(ScalarExpr, Vec<VariableAccess>)| match condition.1.is_empty() {
            true => Condition::Column(position_of(&condition.0)),
            false => Condition::Of(expression(condition)),
        };

        let pattern = Pattern {
            conditions: conditions.iter().map(|definition| definition.as_ref().map(condition)).collect(),
            skip: skip_strategy(after_match_skip.as_ref(), &variables)?,
            within_ms,
            measures: bound_measures.iter().map(|(measure, _)| expression(measure)).collect(),
            elements,
        };

        let partition = positions[..partition_by.len()].to_vec();
        let order = order_by.iter().zip(&positions[partition_by.len()..]).map(|(by, column)| {
            let descending = matches!(by.options.sort, Some(ast::OrderBySort::Desc));
            let nulls_first = by.options.nulls_first.unwrap_or(!descending);
            SortKey { column: *column, descending, nulls_first }
        });
        let order: Vec<SortKey> = order.collect();

        if !self.ctx.streaming
            && let Some(first) = order.first()
        {
            // In batch mode no row is late, so any timestamp column can serve as the rowtime.
            let column = &mut input.schema[first.column];
            column.rowtime |= is_timestamp(column);
        }

        let mut schema: Vec<Column> = partition
            .iter()
            .map(|key| Column { window: None, ..input.schema[*key].clone().materialized() })
            .collect();
        for ((expr, accesses), name) in
            &bound_measures.iter().map(|(measure, name)| (measure, name)).collect::<Vec<_>>()
        {
            let is_time = matches!(
                (expr, accesses.as_slice()),
                (ScalarExpr::Column { .. }, [(_, MatchAccess::Time(_))])
            );
            let proctime = matches!(expr, ScalarExpr::Call { function: "PROCTIME", .. });
            schema.push(Column {
                rowtime: is_time,
                proctime,
                is_inferred: inferred_integers::is_inferred(expr, &|column| {
                    reads_inferred_access(column, accesses, &scope.schema)
                }),
                ..Column::new((*name).clone(), expr.data_type().clone())
            });
        }
        let node = Node::Match { input: PlanRef::new(input), partition, order, pattern: Box::new(pattern) };
        Ok(Plan { node, schema })
    }
}

/// If a condition reads only the current row, rewrites it to an expression over the input columns.
fn inline_current_row(
    defined_variable: usize,
    condition: ScalarExpr,
    accesses: Vec<VariableAccess>,
) -> (ScalarExpr, Vec<VariableAccess>) {
    let current = |(variable, access): &VariableAccess| match access {
        MatchAccess::Last(expr, 0) if variable.is_none_or(|variable| variable == defined_variable) => {
            Some(expr.clone())
        }
        _ => None,
    };
    match accesses.iter().map(current).collect::<Option<Vec<_>>>() {
        Some(columns) => (condition.inline_columns(&columns), Vec::new()),
        None => (condition, accesses),
    }
}

impl MatchAccess {
    fn row_expressions(&self) -> Vec<&ScalarExpr> {
        match self {
            Self::First(expr, _) | Self::Last(expr, _) => vec![expr],
            Self::Aggregate(aggregate) => aggregate.reads().collect(),
            Self::Time(_) => Vec::new(),
        }
    }
}

fn match_reference(
    (variable, access): &VariableAccess,
    position_of: &impl Fn(&ScalarExpr) -> usize,
) -> MatchReference {
    let what = match access {
        MatchAccess::First(expr, offset) => MatchValue::First { column: position_of(expr), offset: *offset },
        MatchAccess::Last(expr, offset) => MatchValue::Last { column: position_of(expr), offset: *offset },
        MatchAccess::Aggregate(aggregate) => {
            MatchValue::Aggregate(aggregate.call("EXPR$0".to_owned(), position_of))
        }
        MatchAccess::Time(data_type) => MatchValue::Time(data_type.clone()),
    };
    MatchReference { variable: *variable, what }
}

impl MatchScope<'_, '_> {
    fn add_access(
        &self,
        variable: Option<usize>,
        access: MatchAccess,
        name: &str,
        data_type: DataType,
    ) -> ScalarExpr {
        let mut accesses = self.accesses.borrow_mut();
        accesses.push((variable, access));
        ScalarExpr::Column { index: accesses.len() - 1, name: name.to_owned(), data_type }
    }

    fn variable_index(&self, name: &Ident) -> Option<usize> {
        self.variables.iter().position(|variable| *variable == name.value)
    }

    /// Strips the pattern variable from the column references in `expr`. Returns the variable and the
    /// stripped expression.
    fn strip_variable(&self, expr: &Expr) -> Result<(Option<usize>, Expr), SqlError> {
        let mut expr = expr.clone();
        let mut variable = None;
        let text = expr.to_string();
        let stripped = walk::expressions_mut(&mut expr, |part: &mut Expr| {
            let Expr::CompoundIdentifier(parts) = part else { return ControlFlow::Continue(()) };
            let Some(found) = parts.first().and_then(|name| self.variable_index(name)) else {
                return ControlFlow::Continue(());
            };
            if variable.is_some_and(|variable| variable != found) {
                let message = format!("Multiple pattern variables in '{text}'");
                return ControlFlow::Break(SqlError::validation(message, part.span()));
            }
            variable = Some(found);
            let rest = parts.split_off(1);
            *part = match <[Ident; 1]>::try_from(rest) {
                Ok([column]) => Expr::Identifier(column),
                Err(rest) => Expr::CompoundIdentifier(rest),
            };
            ControlFlow::Continue(())
        });
        match stripped {
            ControlFlow::Break(error) => Err(error),
            ControlFlow::Continue(()) => Ok((variable, expr)),
        }
    }

    /// Binds `FIRST(expr [, n])` or `LAST(expr [, n])`.
    fn first_or_last(&self, name: &str, args: &[&Expr], span: Span) -> Result<ScalarExpr, SqlError> {
        let invalid = || SqlError::validation(format!("{name} expects a value and a row offset"), span);
        let (value, offset) = match args {
            [value] => (value, 0),
            [value, offset] => {
                let offset = self.binder.scalar(offset, &Scope::default())?;
                let offset = match &offset {
                    ScalarExpr::Literal { value, .. } => {
                        streamkeeper_sql_expr::integer_columns::widen(value).map(|value| value[0])
                    }
                    _ => None,
                };
                (value, offset.and_then(|offset| u64::try_from(offset).ok()).ok_or_else(invalid)?)
            }
            _ => return Err(invalid()),
        };
        let (variable, value) = self.strip_variable(value)?;
        let value = self.binder.scalar(&value, self.input)?;
        let data_type = value.data_type().clone().with_nullable(true);
        let access = if name == "FIRST" {
            MatchAccess::First(value, offset)
        } else {
            MatchAccess::Last(value, offset)
        };
        Ok(self.add_access(variable, access, name, data_type))
    }

    fn aggregate(&self, function: &Function) -> Result<ScalarExpr, SqlError> {
        let mut function = function.clone();
        let mut variable = None;
        if let FunctionArguments::List(list) = &mut function.args {
            if list.duplicate_treatment.is_some() {
                let message = format!("DISTINCT/ALL not allowed with {} function", function.name);
                return Err(SqlError::validation(message, function.name.span()));
            }
            for arg in &mut list.args {
                if let FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) = arg {
                    let (arg_variable, stripped) = self.strip_variable(expr)?;
                    variable = variable.or(arg_variable);
                    *expr = stripped;
                }
            }
        }
        let aggregate = self.binder.aggregate(&function, self.input, false)?;
        let data_type = aggregate.data_type().clone();
        Ok(self.add_access(
            variable,
            MatchAccess::Aggregate(aggregate),
            &function.name.to_string(),
            data_type,
        ))
    }
}

impl ExprScope for MatchScope<'_, '_> {
    /// A plain column reference reads the last matched row.
    fn resolve(&self, parts: &[Ident]) -> Result<(ScalarExpr, usize), SqlError> {
        let variable = if parts.len() > 1 { self.variable_index(&parts[0]) } else { None };
        let skipped = usize::from(variable.is_some());
        let parts = &parts[skipped..];
        let found = self.input.resolve(parts);
        let (column, consumed_parts) =
            found.or_else(|error| self.input.resolve_field(parts).unwrap_or(Err(error)))?;
        let data_type = column.data_type().clone().with_nullable(true);
        let name = column.to_string();
        Ok((
            self.add_access(variable, MatchAccess::Last(column, 0), &name, data_type),
            consumed_parts + skipped,
        ))
    }

    fn is_inferred(&self, column: &ScalarExpr) -> bool {
        reads_inferred_access(column, &self.accesses.borrow(), &self.input.schema)
    }

    fn intercept(&self, expr: &Expr) -> Option<Result<ScalarExpr, SqlError>> {
        let Expr::Function(function) = expr else { return None };
        let name = function.name.to_string().to_ascii_uppercase();
        let span = function.name.span();
        let list: &[FunctionArg] = match &function.args {
            FunctionArguments::List(list) => &list.args,
            _ => &[],
        };
        let expression = |arg| match arg {
            &FunctionArg::Unnamed(FunctionArgExpr::Expr(ref arg)) => Some(arg),
            _ => None,
        };
        let args: Vec<&Expr> = list.iter().filter_map(expression).collect();
        match name.as_str() {
            "FIRST" | "LAST" => Some(self.first_or_last(&name, &args, span)),
            "MATCH_ROWTIME" => Some(Ok(self.add_access(
                None,
                MatchAccess::Time(self.time.clone()),
                &name,
                self.time.clone(),
            ))),
            "MATCH_PROCTIME" => Some(call("PROCTIME", vec![]).map_err(|e| e.at(span))),
            "PREV" | "NEXT" => {
                let message =
                    "Flink does not support physical offsets within partition: use LAST(variable.column, n)";
                Some(Err(SqlError::validation(message, span)))
            }
            "CLASSIFIER" | "MATCH_NUMBER" => Some(Err(SqlError::unsupported(format!("{name}()"), span))),
            _ if is_aggregate(function) => Some(self.aggregate(function)),
            _ => None,
        }
    }
}

/// Whether `column` refers to one of `accesses` that holds inferred integers.
fn reads_inferred_access(column: &ScalarExpr, accesses: &[VariableAccess], input: &[Column]) -> bool {
    let ScalarExpr::Column { index, .. } = column else { return false };
    match &accesses[*index].1 {
        MatchAccess::First(value, _) | MatchAccess::Last(value, _) => is_inferred(value, input),
        MatchAccess::Aggregate(aggregate) => aggregate.is_inferred(input),
        MatchAccess::Time(_) => false,
    }
}

fn skip_strategy(after: Option<&AfterMatchSkip>, variables: &[String]) -> Result<SkipStrategy, SqlError> {
    let variable = |name: &Ident| {
        let at = variables.iter().position(|variable| *variable == name.value);
        at.ok_or_else(|| SqlError::validation(format!("Unknown pattern '{}'", name.value), name.span))
    };
    Ok(match after {
        None | Some(AfterMatchSkip::ToNextRow) => SkipStrategy::ToNextRow,
        Some(AfterMatchSkip::PastLastRow) => SkipStrategy::PastLastRow,
        Some(AfterMatchSkip::ToFirst(name)) => SkipStrategy::ToFirst(variable(name)?),
        Some(AfterMatchSkip::ToLast(name)) => SkipStrategy::ToLast(variable(name)?),
    })
}

/// The variables of a pattern in order, and the text of its WITHIN clause.
fn pattern_elements(
    pattern: &MatchRecognizePattern,
    span: Span,
) -> Result<(Vec<PatternElement>, Option<String>), SqlError> {
    let mut elements = Vec::new();
    let mut within = None;
    add_elements(pattern, span, &mut elements, &mut within)?;

    let reject = |message: &str| Err(SqlError::validation(message, span));
    for (at, element) in elements.iter().enumerate() {
        if elements[..at].iter().any(|other| other.name == element.name) {
            return reject("Pattern variables must be unique. That might change in the future.");
        }
        if at > 0 && element.least == 0 && elements[at - 1].greedy {
            return reject("Optional pattern cannot be preceded by greedy pattern");
        }
    }

    if elements.iter().all(|element| element.least == 0) {
        return reject(
            "Patterns that can produce empty matches are not supported. There must be at least one non-optional state.",
        );
    }
    if elements.last().is_some_and(|last| last.greedy) {
        return reject(
            "Greedy quantifiers are not allowed as the last element of a Pattern yet. Finish your pattern with either a simple variable or \
             reluctant quantifier.",
        );
    }
    if elements.len() > MAX_VARIABLES {
        return reject(&format!("A pattern can have at most {MAX_VARIABLES} variables"));
    }
    Ok((elements, within))
}

fn add_elements(
    pattern: &MatchRecognizePattern,
    span: Span,
    elements: &mut Vec<PatternElement>,
    within: &mut Option<String>,
) -> Result<(), SqlError> {
    use MatchRecognizePattern as P;
    let unsupported = |what: &str| Err(SqlError::unsupported(format!("{what} in a pattern"), span));
    match pattern {
        P::Concat(parts) => parts.iter().try_for_each(|part| add_elements(part, span, elements, within)),
        P::Group(inner) => add_elements(inner, span, elements, within),
        P::Symbol(MatchRecognizeSymbol::Named(name)) if name.value.starts_with(WITHIN) => {
            *within = Some(name.value[WITHIN.len()..].to_owned());
            Ok(())
        }
        P::Symbol(MatchRecognizeSymbol::Named(name)) => {
            elements.push(PatternElement {
                name: name.value.clone(),
                least: 1,
                most: Some(1),
                greedy: false,
            });
            Ok(())
        }
        P::Repetition(inner, quantifier) => {
            let (quantifier, greedy) = match quantifier {
                RepetitionQuantifier::Reluctant(quantifier) => (&**quantifier, false),
                _ => (quantifier, true),
            };
            let P::Symbol(MatchRecognizeSymbol::Named(name)) = &**inner else {
                return unsupported("A quantifier on a group of variables");
            };
            let (least, most) = match quantifier {
                RepetitionQuantifier::ZeroOrMore => (0, None),
                RepetitionQuantifier::OneOrMore => (1, None),
                RepetitionQuantifier::AtMostOne => (0, Some(1)),
                RepetitionQuantifier::Exactly(n) => (*n, Some(*n)),
                RepetitionQuantifier::AtLeast(n) => (*n, None),
                RepetitionQuantifier::AtMost(n) => (0, Some(*n)),
                RepetitionQuantifier::Range(n, m) => (*n, Some(*m)),
                RepetitionQuantifier::Reluctant(_) => return unsupported("A repeated reluctant quantifier"),
            };
            if !greedy && (least, most) == (0, Some(1)) {
                return unsupported("A reluctant optional variable");
            }
            if most.is_some_and(|most| most == 0 || most < least || most > 10_000) || least > 10_000 {
                let most = most.map_or("any number of".to_owned(), |most| most.to_string());
                let message = format!(
                    "Invalid quantifier for pattern variable {name}: {least} to {most} rows; the \
                     supported range is 1 to 10000"
                );
                return Err(SqlError::validation(message, name.span));
            }
            // Clear the greedy flag for a fixed repetition count, where it has no effect.
            let greedy = greedy && most != Some(1) && most != Some(least);
            elements.push(PatternElement { name: name.value.clone(), least, most, greedy });
            Ok(())
        }
        // `^` is ignored, as in Flink, where a match can still start at any row.
        P::Symbol(MatchRecognizeSymbol::Start) => Ok(()),
        P::Symbol(MatchRecognizeSymbol::End) => unsupported("$"),
        P::Exclude(_) => unsupported("{- -}"),
        P::Permute(_) => unsupported("PERMUTE"),
        P::Alternation(_) => unsupported("|"),
    }
}
