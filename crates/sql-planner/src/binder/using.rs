//! Binds `JOIN … USING (a, b)` and `NATURAL JOIN`, which merge columns of the same name.
//!
//! As in the SQL standard, `*` lists the merged columns first, and once. Each input's column remains
//! accessible by its qualified name.

use sqlparser::ast::{Ident, TableFactor};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_sql_expr::expr::FunctionError;
use streamkeeper_sql_expr::expr::call;
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;

use super::Binder;
use super::from::join_plans;
use super::scope::{Relation, Scope};
use crate::plan::{Plan, all_columns, column};

fn using_error(column: impl std::fmt::Display, error: FunctionError, span: Span) -> SqlError {
    let cause = CodedError::from(SqlError::from(error));
    SqlError::validation(cause.context(format_args!("USING ({column})")), span)
}

impl Binder<'_> {
    /// Binds `USING (…) AS alias`: adds a relation with copies of the join's first `merged_count` columns.
    /// `*` omits the copies.
    pub(super) fn with_using_alias(
        &self,
        plan: Plan,
        mut scope: Scope,
        merged_count: usize,
        alias: &Ident,
    ) -> Result<(Plan, Scope), SqlError> {
        let start = plan.schema.len();
        let sources: Vec<usize> = (0..start).chain(scope.star_columns().take(merged_count)).collect();
        let projection = sources.iter().map(|at| column(&plan.schema, *at)).collect();
        let names = sources.iter().map(|at| scope.schema[*at].name.clone()).collect();
        let plan = plan.calc(None, projection, names);

        scope.schema.extend_from_slice(&plan.schema[start..]);
        scope.hidden.extend(start..start + merged_count);
        scope.relations.push(Relation { name: vec![alias.value.clone()], start, len: merged_count });
        self.with_whole_row(plan, scope)
    }

    /// Binds a join on the USING columns in `names`, or a NATURAL join if that is `None`.
    pub(super) fn join_using(
        &mut self,
        (left, scope): (Plan, Scope),
        relation: &TableFactor,
        kind: JoinKind,
        names: Option<Vec<String>>,
        span: Span,
    ) -> Result<(Plan, Scope), SqlError> {
        if matches!(relation, TableFactor::Table { version: Some(_), .. }) {
            return Err(SqlError::unsupported(
                "USING and NATURAL in a temporal join (write ON a.x = b.x)",
                span,
            ));
        }

        // A relation that may be lateral is joined first, and the USING condition is applied afterwards as a
        // filter.
        let is_lateral = matches!(
            relation,
            TableFactor::UNNEST { .. }
                | TableFactor::Function { lateral: true, .. }
                | TableFactor::Derived { lateral: true, .. }
        );
        let (left, right, mut joined_scope) = if is_lateral {
            let (plan, joined_scope) = self.join(left, scope.clone(), relation, kind, None)?;
            (plan, None, joined_scope)
        } else {
            let (right, right_scope) = self.bind_table_factor(relation)?;
            (left, Some(right), scope.join(&right_scope))
        };

        let mut right_scope = joined_scope.clone();
        right_scope.relations.drain(..scope.relations.len());
        let names = names.unwrap_or_else(|| {
            let right_columns = &joined_scope.schema[scope.schema.len()..];
            let is_shared = |at: &usize| right_columns.iter().any(|c| c.name == scope.schema[*at].name);
            scope.star_columns().filter(is_shared).map(|at| scope.schema[at].name.clone()).collect()
        });

        let mut condition = Vec::new();
        let mut merged = Vec::new();
        let mut coalesced = Vec::new();
        for name in names {
            let left = scope.column_index(&name, span)?;
            let right = right_scope.column_index(&name, span)?;
            let equal = self.equals(column(&joined_scope.schema, left), column(&joined_scope.schema, right));
            condition.push(equal.map_err(|e| using_error(&name, e, span))?);
            if kind == JoinKind::Full {
                joined_scope.hidden.extend([left, right]);
                coalesced.push((name, left, right));
                continue;
            }
            // The merged column takes its value from the preserved side.
            let (shown, hidden) = if kind == JoinKind::Right { (right, left) } else { (left, right) };
            joined_scope.hidden.push(hidden);
            merged.push(shown);
        }

        joined_scope.first.retain(|at| !joined_scope.hidden.contains(at) && !merged.contains(at));
        merged.append(&mut joined_scope.first);
        joined_scope.first = merged;

        let (plan, mut scope) = match right {
            Some(right) => join_plans(left, right, joined_scope, kind, condition),
            None if kind == JoinKind::Inner || condition.is_empty() => (left.filter(condition), joined_scope),
            None => {
                let construct =
                    "USING and NATURAL in an outer join with UNNEST or LATERAL (write ON a.x = b.x)";
                return Err(SqlError::unsupported(construct, span));
            }
        };

        if coalesced.is_empty() {
            return Ok((plan, scope));
        }

        // In a FULL JOIN either side can be NULL-padded, so the merged column is a COALESCE of both.
        let mut projection = all_columns(&plan.schema);
        let mut names: Vec<String> = plan.schema.iter().map(|c| c.name.clone()).collect();
        let start = names.len();
        for (name, left, right) in coalesced {
            let value = call("COALESCE", vec![column(&plan.schema, left), column(&plan.schema, right)]);
            projection.push(value.map_err(|e| using_error(&name, e, span))?);
            names.push(name);
        }

        let plan = plan.calc(None, projection, names);
        scope.first.splice(0..0, start..plan.schema.len());
        scope.relations.push(Relation { name: Vec::new(), start, len: plan.schema.len() - start });
        scope.schema.clone_from(&plan.schema);
        Ok((plan, scope))
    }
}
