//! Translates the transforms of one source table into SQL.
//!
//! As in Flink CDC, a row takes the first matching rule whose filter it passes, and a filter sees the
//! projection's columns before the table's.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use sqlparser::ast::{BinaryOperator, Expr, FunctionArguments, SelectItem, SetExpr, visit_expressions_mut};
use streamkeeper_sql::session::StatementResult;
use streamkeeper_sql_parser::parser::{parse_expression, parse_query, quote, to_sql};

use super::{identifier, plan};
use crate::definition::{Definition, Located, Options, Transform};
use crate::error::{Error, Result};
use crate::schema::{Column, SourceTable, find_column};
use crate::types::ColumnType;

/// A SQL expression over a source table.
#[derive(Debug, Clone)]
pub(crate) struct Expression {
    pub(crate) sql: String,
    /// The source columns that the expression reads.
    pub(crate) inputs: BTreeSet<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Output {
    pub(crate) column: Column,
    pub(crate) value: Expression,
}

impl Output {
    fn copy_of(column: &Column) -> Self {
        let value = Expression { sql: identifier(&column.name), inputs: [column.name.clone()].into() };
        Self { column: column.clone(), value }
    }
}

/// One SELECT over a source table.
#[derive(Debug, Clone)]
pub(crate) struct Branch {
    pub(crate) outputs: Vec<Output>,
    /// The conjuncts of the WHERE clause.
    pub(crate) conditions: Vec<Expression>,
}

/// A source table after its transforms. No row is in two of its branches.
#[derive(Debug, Clone)]
pub(crate) struct Shard<'a> {
    pub(crate) table: &'a SourceTable,
    pub(crate) branches: Vec<Branch>,
    pub(crate) key: Vec<String>,
    /// Whether a transform sets the key. Otherwise it is unique only within the source table.
    pub(crate) has_declared_key: bool,
    pub(crate) partition_keys: Vec<String>,
    pub(crate) properties: Options,
    pub(crate) is_transformed: bool,
}

impl<'a> Shard<'a> {
    pub(super) fn of(definition: &Definition, table: &'a SourceTable) -> Result<Self> {
        if let Some(obstacle) = table.obstacle {
            return Err(Error::invalid(obstacle));
        }

        let scope = Scope { table, namespace: definition.source.namespace() };
        let transforms = definition.rules.transforms.iter();
        let rules = Vec::from_iter(transforms.filter(|rule| rule.source.matches(scope.namespace, &table.id)));
        let branches = scope.branches(&rules)?;

        let declared_key = rules.iter().find_map(|rule| rule.primary_keys.as_ref());
        let key = match declared_key {
            Some(names) => column_list(names, &branches)?,
            None => inherited_key(table, &branches[0])
                .map_err(|error| error.at(rules.first().and_then(|rule| rule.projection.as_ref()?.line)))?,
        };
        let partition_keys = match rules.iter().find_map(|rule| rule.partition_keys.as_ref()) {
            Some(names) => column_list(names, &branches)?,
            None => Vec::new(),
        };
        let properties = rules.iter().rev().flat_map(|rule| rule.table_properties.clone()).collect();
        Ok(Self {
            table,
            branches,
            key,
            has_declared_key: declared_key.is_some(),
            partition_keys,
            properties,
            is_transformed: rules.iter().any(|rule| rule.projection.is_some() || rule.filter.is_some()),
        })
    }
}

fn column_list(list: &Located, branches: &[Branch]) -> Result<Vec<String>> {
    let names = Vec::from_iter(list.text.split(',').map(|name| name.trim().trim_matches('`').to_owned()));
    for name in &names {
        if branches.iter().any(|branch| branch.outputs.iter().all(|output| output.column.name != *name)) {
            return Err(Error::invalid(format!("the projection has no column `{name}`")).at(list.line));
        }
    }
    Ok(names)
}

/// The table's primary key, under the names that the projection gives it.
fn inherited_key(table: &SourceTable, branch: &Branch) -> Result<Vec<String>> {
    if table.key.is_empty() {
        return Err(Error::invalid("it has no primary key. Add one, or set `primary-keys` in a transform"));
    }

    let mut key = Vec::new();
    for name in &table.key {
        let namesake = branch.outputs.iter().find(|output| output.column.name == *name);
        let copy = || branch.outputs.iter().find(|output| output.value.sql == identifier(name));
        let Some(output) = namesake.or_else(copy) else {
            return Err(Error::invalid(format!(
                "its key column `{name}` is not copied. Project it, or set `primary-keys`"
            )));
        };
        key.push(output.column.name.clone());
    }
    Ok(key)
}

fn parse(text: &str) -> Result<Expr> {
    parse_expression(text).map_err(|error| Error::invalid(error.message))
}

/// What the names in a transform refer to.
struct Scope<'a> {
    table: &'a SourceTable,
    namespace: &'a str,
}

impl Scope<'_> {
    fn all_columns(&self) -> Vec<Output> {
        self.table.columns.iter().map(Output::copy_of).collect()
    }

    /// The outputs of a table without a `projection`, which must have all its columns.
    fn unprojected_columns(&self) -> Result<Vec<Output>> {
        if self.table.unlogged_columns.is_empty() {
            return Ok(self.all_columns());
        }
        Err(Error::invalid(format!(
            "the WAL lacks its generated columns {}. Compute them in the `projection` of a transform, or omit them \
             with the projection `\\*`",
            self.table.unlogged_columns.join(", ")
        )))
    }

    /// Returns at least one branch.
    fn branches(&self, rules: &[&Transform]) -> Result<Vec<Branch>> {
        if rules.is_empty() {
            return Ok(vec![Branch { outputs: self.unprojected_columns()?, conditions: Vec::new() }]);
        }

        let mut branches = Vec::new();
        let mut fails_earlier_filters = Vec::new();
        for rule in rules {
            let outputs = match &rule.projection {
                Some(Located { text, line }) => {
                    self.projection(text).map_err(|error| error.context("invalid `projection`").at(*line))?
                }
                None => self.unprojected_columns()?,
            };
            let mut conditions = fails_earlier_filters.clone();
            let Some(Located { text, line }) = &rule.filter else {
                branches.push(Branch { outputs, conditions });
                break;
            };

            let filter =
                self.filter(text, &outputs).map_err(|error| error.context("invalid `filter`").at(*line))?;
            fails_earlier_filters
                .push(Expression { sql: format!("{} IS NOT TRUE", filter.sql), ..filter.clone() });
            conditions.push(filter);
            branches.push(Branch { outputs, conditions });
        }
        Ok(branches)
    }

    fn projection(&self, text: &str) -> Result<Vec<Output>> {
        let mut outputs: Vec<Output> = Vec::new();
        for item in select_items(text)? {
            let added = match item {
                SelectItem::Wildcard(_) if item.to_string() == "*" => self.all_columns(),
                SelectItem::UnnamedExpr(Expr::Identifier(name)) => {
                    vec![self.output(name.value.clone(), Expr::Identifier(name))?]
                }
                SelectItem::ExprWithAlias { expr, alias } => vec![self.output(alias.value, expr)?],
                other => return Err(Error::invalid(format!("`{other}` needs a name: add `AS name`"))),
            };
            for output in added {
                match outputs.iter_mut().find(|earlier| earlier.column.name == output.column.name) {
                    // A plain copy never overrides an expression, which may mask the column.
                    Some(_) if output.value.sql == identifier(&output.column.name) => {}
                    Some(earlier) => *earlier = output,
                    None => outputs.push(output),
                }
            }
        }
        Ok(outputs)
    }

    fn output(&self, name: String, expression: Expr) -> Result<Output> {
        let value = self.translate(expression, &[])?;
        let column_type = match self.table.columns.iter().find(|column| identifier(&column.name) == value.sql)
        {
            Some(column) => column.column_type.clone(),
            None => self.type_of(&value)?,
        };
        Ok(Output { column: Column { name, column_type }, value })
    }

    fn filter(&self, text: &str, outputs: &[Output]) -> Result<Expression> {
        let filter = self.translate(Expr::Nested(Box::new(parse(text)?)), outputs)?;
        if self.type_of(&filter)? != ColumnType::Boolean {
            return Err(Error::invalid("it must be a condition, such as `id > 0`"));
        }
        Ok(filter)
    }

    fn translate(&self, mut expression: Expr, outputs: &[Output]) -> Result<Expression> {
        let mut inputs = BTreeSet::new();
        let mut rewrite = |node: &mut Expr| -> Result<()> {
            let replacement = match &*node {
                Expr::Identifier(name) => self.resolve(&name.value, outputs, &mut inputs)?,
                other => standard_form(other)?,
            };
            if let Some(text) = replacement {
                *node = parse(&text)?;
            }
            Ok(())
        };

        // Children are visited first, so a replacement is not rewritten again.
        let visit = |node: &mut Expr| rewrite(node).map_or_else(ControlFlow::Break, ControlFlow::Continue);
        if let ControlFlow::Break(error) = visit_expressions_mut(&mut expression, visit) {
            return Err(error);
        }
        Ok(Expression { sql: to_sql(&expression), inputs })
    }

    /// The SQL for a name, or `None` if it is no column, like `CURRENT_DATE`.
    fn resolve(
        &self,
        name: &str,
        outputs: &[Output],
        inputs: &mut BTreeSet<String>,
    ) -> Result<Option<String>> {
        if let Some(Output { value, .. }) = outputs.iter().find(|output| output.column.name == name)
            && value.sql != identifier(name)
        {
            inputs.extend(value.inputs.iter().cloned());
            return Ok(Some(format!("({})", value.sql)));
        }
        if find_column(&self.table.columns, name).is_some() {
            inputs.insert(name.to_owned());
            return Ok(Some(identifier(name)));
        }

        let literal = match name {
            "__namespace_name__" if self.namespace.is_empty() => "NULL".to_owned(),
            "__namespace_name__" => quote(self.namespace),
            "__schema_name__" => quote(&self.table.id.schema),
            "__table_name__" => quote(&self.table.id.name),
            "__data_event_type__" => {
                return Err(Error::invalid(
                    "`__data_event_type__` is not supported, because a snapshot cannot reproduce it",
                ));
            }
            _ => return Ok(None),
        };
        Ok(Some(format!("CAST({literal} AS STRING)")))
    }

    /// Validates an expression with the SQL planner, and returns its type.
    fn type_of(&self, expression: &Expression) -> Result<ColumnType> {
        let declare =
            |column: &Column| format!("{} {}", identifier(&column.name), column.column_type.to_sql());
        let columns = Vec::from_iter(self.table.columns.iter().map(declare)).join(", ");
        let sql = &expression.sql;
        let script =
            format!("CREATE TABLE t ({columns}) WITH ('connector' = 'datagen'); SELECT {sql}, * FROM t");

        let Some(StatementResult::Job(job)) = plan(&script)? else {
            return Err(Error::invalid(format!("`{sql}` is not an expression")));
        };
        let column_type =
            job.query.and_then(|query| ColumnType::from_sql(&query.columns.first()?.data_type.kind));
        column_type
            .ok_or_else(|| Error::invalid(format!("a target cannot store the type of `{sql}`: CAST it")))
    }
}

fn select_items(projection: &str) -> Result<Vec<SelectItem>> {
    // YAML reads a leading `*` as an alias, so pipeline files escape it.
    let list = projection.strip_prefix('\\').unwrap_or(projection);
    let query =
        parse_query(&format!("SELECT {list}\nFROM t")).map_err(|error| Error::invalid(error.message))?;
    match *query.body {
        SetExpr::Select(select) if select.distinct.is_none() => Ok(select.projection),
        _ => Err(Error::invalid("expected columns and expressions, separated by commas")),
    }
}

/// The Flink SQL for a construct that Flink CDC spells or evaluates differently.
fn standard_form(node: &Expr) -> Result<Option<String>> {
    Ok(match node {
        Expr::BinaryOp { left, op: op @ (BinaryOperator::Eq | BinaryOperator::NotEq), right } => {
            let test = if *op == BinaryOperator::Eq { "IS TRUE" } else { "IS NOT TRUE" };
            Some(format!("(({} = {}) {test})", to_sql(&**left), to_sql(&**right)))
        }
        Expr::Like { negated, expr, pattern, escape_char: None, .. } => {
            let pattern = to_sql(&**pattern);
            if pattern.contains('%') {
                return Err(Error::invalid(format!(
                    "in a pipeline, LIKE searches for a regular expression, so % is no wildcard in {pattern}. Write \
                     '^abc' for a prefix, or add ESCAPE '!' for SQL's LIKE"
                )));
            }
            Some(format!("({}REGEXP({}, {pattern}))", if *negated { "NOT " } else { "" }, to_sql(&**expr)))
        }
        Expr::Function(call) if call.over.is_some() => {
            return Err(Error::invalid("OVER is not supported in a transform"));
        }
        Expr::Function(call) if call.name.to_string().eq_ignore_ascii_case("TIMESTAMP_DIFF") => {
            match &call.args {
                FunctionArguments::List(list) if list.args.len() == 3 => {
                    let [unit, from, to] = [0, 1, 2].map(|index| to_sql(&list.args[index]));
                    Some(format!("TIMESTAMPDIFF({}, {from}, {to})", unit.trim_matches('\'')))
                }
                _ => None,
            }
        }
        Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. } => {
            return Err(Error::invalid("a subquery is not supported in a transform"));
        }
        Expr::CompoundIdentifier(_) => {
            return Err(Error::invalid(format!("write `{node}` without its table")));
        }
        _ => None,
    })
}
