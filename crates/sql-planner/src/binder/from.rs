//! Binds the FROM clause: tables, views, subqueries, joins and UNNEST.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlparser::ast::{self, InTarget, JoinConstraint, JoinOperator, ObjectName, Spanned, TableFactor};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_expr::expr::call_site::CallSite;
use streamkeeper_sql_expr::expr::inferred_integers::has_integers;
use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts, literal_boolean};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::walk;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::extraction::has_subquery;
use super::scope::Scope;
use super::time_travel::{named_table, point_in_time};
use super::{Binder, BoundView, ResolvedRelation, column_names, rename};
use crate::plan::correlated::nest_in_subqueries;
use crate::plan::join::is_append_join;
use crate::plan::legacy::PlanChange;
use crate::plan::volatile::label_calls;
use crate::plan::{Column, JoinAlgorithm, Node, Plan, PlanRef, Schema, Table, column, is_inferred};

impl Binder<'_> {
    /// Binds the FROM clause as the cross product of its relations.
    pub fn from(&mut self, from: &[ast::TableWithJoins]) -> Result<(Plan, Scope), SqlError> {
        let mut product: Option<(Plan, Scope)> = None;
        for table in from {
            product = Some(match product {
                None => self.table_with_joins(table)?,
                Some((plan, scope)) => {
                    plan.check_growth().map_err(|error| error.at(table.relation.span()))?;
                    let joined = self.join(plan, scope, &table.relation, JoinKind::Inner, None)?;
                    table.joins.iter().try_fold(joined, |left, join| self.join_clause(left, join))?
                }
            });
        }
        match product {
            Some(product) => Ok(product),
            None => {
                // SELECT without FROM: one row without columns.
                let plan = Plan { node: Node::Values { rows: vec![vec![]] }, schema: Vec::new() };
                Ok((plan, Scope::default()))
            }
        }
    }

    fn table_with_joins(&mut self, table: &ast::TableWithJoins) -> Result<(Plan, Scope), SqlError> {
        let first = self.bind_table_factor(&table.relation)?;
        table.joins.iter().try_fold(first, |left, join| self.join_clause(left, join))
    }

    fn join_clause(&mut self, left: (Plan, Scope), join: &ast::Join) -> Result<(Plan, Scope), SqlError> {
        let span = join.span();
        left.0.check_growth().map_err(|error| error.at(span))?;
        let (kind, constraint) = match &join.join_operator {
            JoinOperator::Join(c) | JoinOperator::Inner(c) => (JoinKind::Inner, c),
            JoinOperator::Left(c) | JoinOperator::LeftOuter(c) => (JoinKind::Left, c),
            JoinOperator::Right(c) | JoinOperator::RightOuter(c) => (JoinKind::Right, c),
            JoinOperator::FullOuter(c) => (JoinKind::Full, c),
            JoinOperator::CrossJoin(c) => (JoinKind::Inner, c),
            other => return Err(SqlError::unsupported(format!("{other:?} join"), span)),
        };
        let condition = match constraint {
            JoinConstraint::On(condition) => Some(condition),
            JoinConstraint::None => None,
            JoinConstraint::Using(names) | JoinConstraint::UsingAlias(names, _) => {
                let name = |name: &ObjectName| match name_parts(name)?.as_slice() {
                    [only] => Ok(self.using_name(name, &left.1).unwrap_or_else(|| only.clone())),
                    _ => {
                        Err(SqlError::validation(format!("USING expects a column name, not '{name}'"), span))
                    }
                };
                let merged_count = names.len();
                let names = names.iter().map(name).collect::<Result<_, _>>()?;
                let (plan, scope) = self.join_using(left, &join.relation, kind, Some(names), span)?;
                return match constraint {
                    JoinConstraint::UsingAlias(_, alias) => {
                        self.with_using_alias(plan, scope, merged_count, alias)
                    }
                    _ => Ok((plan, scope)),
                };
            }
            JoinConstraint::Natural => return self.join_using(left, &join.relation, kind, None, span),
        };
        self.join(left.0, left.1, &join.relation, kind, condition)
    }

    pub(super) fn join(
        &mut self,
        left: Plan,
        scope: Scope,
        relation: &TableFactor,
        kind: JoinKind,
        condition: Option<&ast::Expr>,
    ) -> Result<(Plan, Scope), SqlError> {
        if let TableFactor::UNNEST { .. } = relation {
            return self.unnest(left, &scope, relation, kind, condition);
        }

        if let Some(call) = self.user_function(relation)? {
            return self.table_function((left, &scope), call, kind, condition);
        }

        if let TableFactor::Derived { lateral: true, subquery, alias, sample: None } = relation {
            return self.lateral((left, scope), (subquery, alias.as_ref()), kind, condition);
        }

        if let TableFactor::Table { version: Some(version), .. } = relation
            && point_in_time(version).is_none()
        {
            return self.temporal_join(left, &scope, relation, version, kind, condition);
        }

        let right = self.bind_table_factor(relation)?;
        if let Some(condition) = condition.filter(|condition| has_subquery(condition)) {
            return self.join_with_subqueries((left, scope), right, kind, condition);
        }
        let scope = scope.join(&right.1);
        let condition = self.join_condition(condition, &scope)?;
        Ok(join_plans(left, right.0, scope, kind, condition))
    }

    /// Binds an ON clause, and splits it into conjuncts.
    pub(super) fn join_condition(
        &self,
        on: Option<&ast::Expr>,
        scope: &Scope,
    ) -> Result<Vec<ScalarExpr>, SqlError> {
        let Some(on) = on else { return Ok(Vec::new()) };
        reject_subqueries(on)?;
        let condition = conjuncts(&self.condition(on, scope, "ON")?);
        Ok(condition.into_iter().filter(|c| *c != literal_boolean(true)).collect())
    }

    fn unnest(
        &mut self,
        left: Plan,
        scope: &Scope,
        relation: &TableFactor,
        kind: JoinKind,
        condition: Option<&ast::Expr>,
    ) -> Result<(Plan, Scope), SqlError> {
        let TableFactor::UNNEST { alias, array_exprs, with_ordinality, .. } = relation else {
            return Err(SqlError::unsupported("This kind of table reference", relation.span()));
        };
        let [collection] = array_exprs.as_slice() else {
            return Err(SqlError::unsupported("UNNEST with multiple collections", relation.span()));
        };

        let value = self.scalar(collection, scope)?;
        let span = collection.span();

        let elements = UnnestCall {
            function_name: "UNNEST",
            collection: value,
            with_ordinality: *with_ordinality,
            alias: alias.as_ref(),
            span,
        };
        self.join_unnested((left, scope), elements, kind, condition)
    }

    /// Joins each left row with the elements of its collection.
    pub(super) fn join_unnested(
        &self,
        (left, scope): (Plan, &Scope),
        UnnestCall { function_name, collection, with_ordinality, alias, span }: UnnestCall<'_>,
        kind: JoinKind,
        condition: Option<&ast::Expr>,
    ) -> Result<(Plan, Scope), SqlError> {
        let outer = match kind {
            JoinKind::Inner => false,
            JoinKind::Left => true,
            _ => return Err(SqlError::unsupported(format!("RIGHT or FULL JOIN {function_name}"), span)),
        };

        let mut filter = Vec::new();
        let mut columns = element_columns(collection.data_type()).ok_or_else(|| {
            SqlError::validation(
                format!(
                    "{function_name} takes an ARRAY, MAP or MULTISET, but its argument is of type {}",
                    collection.data_type()
                ),
                span,
            )
        })?;
        if is_inferred(&collection, &scope.schema) {
            columns.iter_mut().for_each(|column| column.is_inferred = has_integers(&column.data_type));
        }
        if with_ordinality {
            columns.push(Column::new("ORDINALITY", DataType::from(TypeKind::Int).not_null()));
        }
        if outer {
            columns.iter_mut().for_each(|c| c.data_type.nullable = true);
        }

        let mut name = vec![format!("${}", function_name.to_lowercase())];
        if let Some(alias) = alias {
            name = vec![alias.name.value.clone()];
            let names = column_names(&alias.columns);
            if !names.is_empty() {
                if names.len() != columns.len() {
                    return Err(SqlError::validation(
                        format!(
                            "{function_name} returns {} columns, but {} column aliases are specified",
                            columns.len(),
                            names.len()
                        ),
                        alias.name.span,
                    ));
                }
                columns.iter_mut().zip(names).for_each(|(c, n)| c.name = n);
            }
        }
        let elements = name_column_after_alias(Scope::of(columns, name), alias, usize::from(with_ordinality));
        let scope = scope.join(&elements);

        if let Some(on) = condition {
            filter = conjuncts(&self.condition(on, &scope, "ON")?);
            filter.retain(|c| *c != literal_boolean(true));
            if outer && !filter.is_empty() {
                return Err(SqlError::unsupported(
                    format!("LEFT JOIN {function_name} with a condition other than TRUE"),
                    on.span(),
                ));
            }
        }

        let node = Node::Unnest { input: PlanRef::new(left), collection, outer, with_ordinality };
        Ok((Plan { node, schema: scope.schema.clone() }.filter(filter), scope))
    }

    fn apply_alias(
        &self,
        plan: Plan,
        alias: Option<&ast::TableAlias>,
        path: Vec<String>,
    ) -> Result<(Plan, Scope), SqlError> {
        let (plan, name) = match alias {
            Some(alias) => {
                let names = self.column_aliases(alias, &plan.schema);
                (rename(plan, &names, alias.name.span)?, vec![alias.name.value.clone()])
            }
            None => (plan, path),
        };
        let scope = Scope::of(plan.schema.clone(), name);
        Ok((plan, scope))
    }

    pub(super) fn bind_table_factor(&mut self, factor: &TableFactor) -> Result<(Plan, Scope), SqlError> {
        let (plan, scope) = self.bind_relation(factor)?;
        let plan = self.label_volatile_calls(plan, factor);
        self.with_whole_row(plan, scope)
    }

    fn bind_relation(&mut self, factor: &TableFactor) -> Result<(Plan, Scope), SqlError> {
        if let Some(call) = self.user_function(factor)? {
            let single_row = Plan { node: Node::Values { rows: vec![vec![]] }, schema: Vec::new() };
            return self.table_function((single_row, &Scope::default()), call, JoinKind::Inner, None);
        }
        match factor {
            TableFactor::Table { name, alias, args: None, with_hints, version, sample, .. } => {
                let hints = option_hints(with_hints)?;
                let (plan, path) = match version {
                    Some(version) => self.as_of(name, hints, version)?,
                    None => self.named(name, &hints, None)?,
                };
                let unexpanded =
                    named_table(&plan, &path).map(|table| self.names.settings().unexpanded_columns(table));
                let (plan, scope) =
                    self.apply_alias(self.apply_table_sample(plan, sample.as_ref())?, alias.as_ref(), path)?;
                Ok((plan, Scope { unexpanded: unexpanded.unwrap_or_default(), ..scope }))
            }
            TableFactor::Table { name, alias, args: Some(args), version: None, sample, .. } => {
                let plan = self.window_tvf(name, &args.args, factor.span())?;
                self.apply_alias(self.apply_table_sample(plan, sample.as_ref())?, alias.as_ref(), Vec::new())
            }
            TableFactor::Function { lateral: false, name, args, alias, .. } => {
                let plan = self.window_tvf(name, args, factor.span())?;
                self.apply_alias(plan, alias.as_ref(), Vec::new())
            }
            TableFactor::TableFunction { expr: ast::Expr::Function(function), alias } => {
                let ast::FunctionArguments::List(list) = &function.args else {
                    return Err(SqlError::unsupported(format!("TABLE({function})"), factor.span()));
                };
                let plan = self.window_tvf(&function.name, &list.args, factor.span())?;
                self.apply_alias(plan, alias.as_ref(), Vec::new())
            }
            TableFactor::Derived { subquery, alias, sample, .. } => {
                let plan = self.query(subquery)?;
                let (plan, scope) = self.apply_alias(
                    self.apply_table_sample(plan, sample.as_ref())?,
                    alias.as_ref(),
                    Vec::new(),
                )?;
                let is_values = matches!(*subquery.body, ast::SetExpr::Values(_));
                let alias = if is_values { alias.as_ref() } else { None };
                Ok((plan, name_column_after_alias(scope, alias, 0)))
            }
            TableFactor::NestedJoin { table_with_joins, alias: None } => {
                self.table_with_joins(table_with_joins)
            }
            TableFactor::NestedJoin { table_with_joins, alias: Some(alias) } if self.is_postgres => {
                let (plan, scope) = self.table_with_joins(table_with_joins)?;
                let projection = scope.star_columns().map(|at| column(&plan.schema, at)).collect();
                let names = scope.star_columns().map(|at| scope.schema[at].name.clone()).collect();
                self.apply_alias(plan.calc(None, projection, names), Some(alias), Vec::new())
            }
            TableFactor::UNNEST { .. } => {
                let single_row = Plan { node: Node::Values { rows: vec![vec![]] }, schema: Vec::new() };
                self.unnest(single_row, &Scope::default(), factor, JoinKind::Inner, None)
            }
            TableFactor::MatchRecognize { alias, .. } => {
                let plan = self.match_recognize(factor)?;
                self.apply_alias(plan, alias.as_ref(), Vec::new())
            }
            TableFactor::Function { lateral: true, args, .. } => Err(match args.as_slice() {
                [ast::FunctionArg::Unnamed(ast::FunctionArgExpr::Expr(ast::Expr::Function(function)))] => {
                    self.table_function_error(&function.name)
                }
                _ => SqlError::unsupported("LATERAL TABLE(…)", factor.span()),
            }),
            TableFactor::Pivot { .. } | TableFactor::Unpivot { .. } => {
                Err(SqlError::unsupported("PIVOT", factor.span()))
            }
            other => Err(SqlError::unsupported(format!("`{other}` in FROM"), other.span())),
        }
    }

    /// Resolves a name to a common table expression, table, view or file path. Returns its plan and qualified
    /// name. For files, `rowtime` names the column to use as the time attribute.
    pub fn named(
        &mut self,
        name: &ObjectName,
        hints: &BTreeMap<String, String>,
        rowtime: Option<&str>,
    ) -> Result<(Plan, Vec<String>), SqlError> {
        let span = name.span();
        let parts = name_parts(name)?;
        if let [single] = parts.as_slice()
            && let Some((_, plan, depth)) = self.ctes.iter().rev().find(|(cte, ..)| cte == single)
        {
            return Ok((nest_in_subqueries(plan.clone(), self.outer.len() - depth), parts));
        }

        let found = match quoted(name) {
            Some(path) => self.names.find_files(self.database.as_ref(), path, hints, rowtime, span)?,
            None => self.find(&parts, hints, span)?,
        };
        match found {
            ResolvedRelation::Table(table) => {
                let mut path = table.path.to_vec();
                if table.inferred {
                    // Other clauses refer to `data.csv` as `data`.
                    path = vec![file_stem(&path[2]).to_owned()];
                }

                let mut plan = scan(&table);
                if table.has_inferred_types()
                    && self.names.settings().features.includes(PlanChange::InferredFractions)
                {
                    for (column, declared) in plan.schema.iter_mut().zip(&table.columns) {
                        column.is_inferred = declared.is_physical && has_integers(&column.data_type);
                    }
                }
                if self.needs_labels(&plan) {
                    plan = label_calls(plan, CallSite { owner: &table.name(), query: 0 });
                }
                Ok((plan, path))
            }
            ResolvedRelation::View { path, query, columns, database } => {
                if !hints.is_empty() {
                    let message = format!(
                        "View `{}` cannot be enriched with new options. Hints can only be applied to tables: move the \
                         OPTIONS hint into the view",
                        path[2]
                    );
                    self.ctx.reject_unless_restored(WarningKind::NoEffect, message, span)?;
                }

                if let Some(view) = self.views.get(&path) {
                    self.names.repeat_lookups(view.lookups.clone());
                    let plan = self.with_view_barrier(view.plan.clone());
                    return Ok((rename(plan, &columns, span)?, path.to_vec()));
                }

                // A view cannot see the common table expressions of the query that uses it.
                let mut inner = Binder {
                    depth: self.depth,
                    database: Some(database),
                    view_name: path.join("."),
                    views: std::mem::take(&mut self.views),
                    ..Binder::new(self.names, self.ctx)
                };
                let first_lookup = self.names.lookup_count();
                let plan = inner.query(&query);
                self.views = inner.views;
                let plan = plan.map_err(|mut e| {
                    e.message = format!("In view '{}': {}", path[2], e.message);
                    // The statement itself does not contain the name.
                    e.undefined = None;
                    e.location = None;
                    e.at(span)
                })?;
                let lookups = first_lookup..self.names.lookup_count();
                self.views.insert(path.clone(), BoundView { plan: plan.clone(), lookups });
                Ok((rename(self.with_view_barrier(plan), &columns, span)?, path.to_vec()))
            }
        }
    }
}

/// A collection-valued expression to unnest for each row, with the aliases of the resulting columns.
pub(super) struct UnnestCall<'a> {
    /// The function's name, for error messages.
    pub(super) function_name: &'a str,
    pub(super) collection: ScalarExpr,
    pub(super) with_ordinality: bool,
    pub(super) alias: Option<&'a ast::TableAlias>,
    pub(super) span: Span,
}

/// Builds the join of two plans. `scope` has the columns of both.
pub(super) fn join_plans(
    left: Plan,
    right: Plan,
    scope: Scope,
    kind: JoinKind,
    condition: Vec<ScalarExpr>,
) -> (Plan, Scope) {
    let mut schema = scope.schema.clone();
    let left_len = left.schema.len();
    for (i, column) in schema.iter_mut().enumerate() {
        let is_null_padded = match kind {
            JoinKind::Left => i >= left_len,
            JoinKind::Right => i < left_len,
            JoinKind::Full => true,
            _ => false,
        };
        if is_null_padded {
            column.data_type.nullable = true;
            column.window = None;
            column.proctime = false;
        }
    }

    let left = PlanRef::new(left);
    let right = PlanRef::new(right);
    let node = Node::Join {
        left,
        right,
        kind,
        condition,
        ttl: [None; 2],
        build: None,
        algorithm: JoinAlgorithm::Streaming,
    };
    let mut plan = Plan { node, schema };
    if !is_append_join(&plan) {
        plan.schema.iter_mut().for_each(|column| column.proctime = false);
    }
    let scope = Scope { schema: plan.schema.clone(), ..scope };
    (plan, scope)
}

/// The text of a name that is written in single quotes, such as a file path.
pub fn quoted(name: &ObjectName) -> Option<&str> {
    match name.0.as_slice() {
        [part] => {
            part.as_ident().filter(|part| part.quote_style == Some('\'')).map(|part| part.value.as_str())
        }
        _ => None,
    }
}

/// The name of a file without directories and extensions.
pub fn file_stem(path: &str) -> &str {
    let name = path.trim_end_matches('/').rsplit('/').next().unwrap_or(path);
    name.split('.').find(|part| !part.is_empty()).unwrap_or(name)
}

/// Builds the plan that reads all columns of a table, and marks its event-time attribute.
pub(crate) fn scan(table: &Arc<Table>) -> Plan {
    let schema: Schema = table.scanned().map(|f| Column::new(f.name.clone(), f.data_type.clone())).collect();
    let columns: Vec<usize> = (0..schema.len()).collect();
    let plan = Plan { node: Node::Scan { table: table.clone(), columns }, schema };
    let values = table.columns.iter().map(|c| c.value.clone()).collect();
    let names = table.columns.iter().map(|c| c.field.name.clone()).collect();
    let mut plan = plan.calc(None, values, names);
    if let Some(watermark) = &table.watermark {
        plan.schema[watermark.column].rowtime = true;
    }
    plan
}

/// Names the only column of a relation after the relation's alias, if the alias has no column list. The last
/// `extra_columns` columns, such as the ordinality, are not counted.
fn name_column_after_alias(mut scope: Scope, alias: Option<&ast::TableAlias>, extra_columns: usize) -> Scope {
    if let Some(alias) = alias
        && alias.columns.is_empty()
        && scope.schema.len() == 1 + extra_columns
    {
        let name = std::mem::replace(&mut scope.schema[0].name, alias.name.value.clone());
        scope.original_names.push((0, name));
    }
    scope
}

/// The columns that UNNEST produces for one element: a row's fields, a map's key and value, or else one
/// column.
fn element_columns(collection: &DataType) -> Option<Schema> {
    let columns_of = |element: &DataType| match &element.kind {
        TypeKind::Row(fields) => fields
            .iter()
            .map(|f| {
                let nullable = f.data_type.nullable || element.nullable;
                Column::new(f.name.clone(), f.data_type.clone().with_nullable(nullable))
            })
            .collect(),
        _ => vec![Column::new("f0", element.clone())],
    };
    match &collection.kind {
        TypeKind::Array(element) | TypeKind::Multiset(element) => Some(columns_of(element)),
        TypeKind::Map(key, value) => {
            Some(vec![Column::new("f0", (**key).clone()), Column::new("f1", (**value).clone())])
        }
        _ => None,
    }
}

/// Splits a qualified name into its identifiers.
pub(crate) fn name_parts(name: &ObjectName) -> Result<Vec<String>, SqlError> {
    name.0
        .iter()
        .map(|part| {
            let ident = part.as_ident().map(|ident| ident.value.clone());
            ident.ok_or_else(|| {
                SqlError::validation(format!("'{name}' is not a valid identifier"), name.span())
            })
        })
        .collect()
}

/// Parses `/*+ OPTIONS('key'='value', …) */` into its key-value pairs. Other hints are advisory, and are
/// ignored.
pub(crate) fn option_hints(hints: &[ast::Expr]) -> Result<BTreeMap<String, String>, SqlError> {
    let text = |e: &ast::Expr| match e {
        ast::Expr::Value(v) => v.value.clone().into_string(),
        _ => None,
    };
    let key = |e: &ast::Expr| match e {
        ast::Expr::Identifier(name) => Some(name.value.clone()),
        other => text(other),
    };
    let mut options = BTreeMap::new();
    for hint in hints {
        let ast::Expr::Function(function) = hint else { continue };
        let ast::FunctionArguments::List(list) = &function.args else { continue };
        if !function.name.to_string().eq_ignore_ascii_case("OPTIONS") {
            continue;
        }
        for arg in &list.args {
            let pair = match arg {
                ast::FunctionArg::Unnamed(ast::FunctionArgExpr::Expr(ast::Expr::BinaryOp {
                    left,
                    op: ast::BinaryOperator::Eq,
                    right,
                })) => key(left).zip(text(right)),
                ast::FunctionArg::ExprNamed { name, arg: ast::FunctionArgExpr::Expr(value), .. } => {
                    text(name).zip(text(value))
                }
                _ => None,
            };
            let (key, value) = pair.ok_or_else(|| {
                SqlError::validation("The OPTIONS hint expects 'key' = 'value' pairs", function.span())
            })?;
            options.insert(key, value);
        }
    }
    Ok(options)
}

/// Fails if the expression contains a subquery. The error names the first one.
pub(crate) fn reject_subqueries(expr: &ast::Expr) -> Result<(), SqlError> {
    let found = walk::expressions(expr, |e: &ast::Expr| {
        let construct = match e {
            ast::Expr::In { target: InTarget::Subquery(_), negated: false, .. } => "IN with a subquery",
            ast::Expr::In { target: InTarget::Subquery(_), negated: true, .. } => "NOT IN with a subquery",
            ast::Expr::Exists { .. } => "EXISTS",
            ast::Expr::Subquery(_) => "A scalar subquery",
            ast::Expr::AnyOp { .. } | ast::Expr::AllOp { .. } => "ANY, SOME and ALL",
            _ => return std::ops::ControlFlow::Continue(()),
        };
        std::ops::ControlFlow::Break(SqlError::unsupported(construct, e.span()))
    });
    match found {
        std::ops::ControlFlow::Break(error) => Err(error),
        std::ops::ControlFlow::Continue(()) => Ok(()),
    }
}
