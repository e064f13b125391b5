//! Translates the transforms of one source table into SQL.
//!
//! As in Flink CDC, a table takes only its first matching rule, and a filter sees the projection's columns
//! before the table's.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use sqlparser::ast::{Expr, SelectItem, SetExpr, visit_expressions_mut};
use streamkeeper_sql::session::StatementResult;
use streamkeeper_sql_parser::parser::{parse_expression, parse_query, quote, to_sql};
use streamkeeper_types::schema::TypeKind;

use super::semantics::{self, Context};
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
    notes: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Output {
    pub(crate) column: Column,
    pub(crate) value: Expression,
}

impl Output {
    fn copy_of(column: &Column) -> Self {
        let value = Expression {
            sql: identifier(&column.name),
            inputs: [column.name.clone()].into(),
            notes: Vec::new(),
        };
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
    /// Where the transforms have other results than the user may expect.
    pub(crate) notes: BTreeSet<String>,
}

impl<'a> Shard<'a> {
    pub(super) fn of(definition: &Definition, table: &'a SourceTable) -> Result<Self> {
        if let Some(obstacle) = table.obstacle {
            return Err(Error::invalid(obstacle));
        }

        let scope = Scope { table, namespace: definition.source.namespace() };
        let transforms = definition.rules.transforms.iter();
        let mut rules = transforms.filter(|rule| rule.source.matches(scope.namespace, &table.id));
        let rule = rules.next();
        let branch = scope.branch(rule)?;

        let expressions = branch.outputs.iter().map(|output| &output.value).chain(&branch.conditions);
        let mut notes =
            BTreeSet::from_iter(expressions.flat_map(|expression| expression.notes.iter().cloned()));
        if let Some(first) = rule {
            for later in rules {
                notes.extend(check_ignored_rule(first, later)?);
            }
        }

        let declared_key = rule.and_then(|rule| rule.primary_keys.as_ref());
        let key = match declared_key {
            Some(names) => column_list(names, &branch)?,
            None => inherited_key(table, &branch)
                .map_err(|error| error.at(rule.and_then(|rule| rule.projection.as_ref()?.line)))?,
        };
        let partition_keys = match rule.and_then(|rule| rule.partition_keys.as_ref()) {
            Some(names) => column_list(names, &branch)?,
            None => Vec::new(),
        };
        Ok(Self {
            table,
            branches: vec![branch],
            key,
            has_declared_key: declared_key.is_some(),
            partition_keys,
            properties: rule.map(|rule| rule.table_properties.clone()).unwrap_or_default(),
            is_transformed: rule.is_some_and(|rule| rule.projection.is_some() || rule.filter.is_some()),
            notes,
        })
    }
}

/// Returns a note if a later rule for the same table was meant to have an effect before Flink CDC 3.6, which
/// passed filtered rows on. Fails if that rule can never apply to any table.
fn check_ignored_rule(first: &Transform, later: &Transform) -> Result<Option<String>> {
    let adds_settings = (first.primary_keys.is_none() && later.primary_keys.is_some())
        || (first.partition_keys.is_none() && later.partition_keys.is_some())
        || later.table_properties.keys().any(|name| !first.table_properties.contains_key(name));
    if first.filter.is_none() && !adds_settings {
        return Ok(None);
    }

    let pattern = later.source.to_string();
    if pattern != first.source.to_string() {
        return Ok(Some(format!(
            "only its first matching transform applies, as in Flink CDC 3.6. The one for `{pattern}` neither gets \
             its filtered rows nor sets its keys and options"
        )));
    }
    let located = [&later.projection, &later.filter, &later.primary_keys, &later.partition_keys];
    Err(Error::invalid(format!(
        "there are several transforms for `{pattern}`, but only the first applies, as in Flink CDC 3.6. Combine \
         them into one, with OR in the `filter` and CASE in the `projection`"
    ))
    .at(located.into_iter().flatten().find_map(|value| value.line)))
}

fn column_list(list: &Located, branch: &Branch) -> Result<Vec<String>> {
    let names = Vec::from_iter(list.text.split(',').map(|name| name.trim().trim_matches('`').to_owned()));
    for name in &names {
        if branch.outputs.iter().all(|output| output.column.name != *name) {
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

    fn branch(&self, rule: Option<&Transform>) -> Result<Branch> {
        let outputs = match rule.and_then(|rule| rule.projection.as_ref()) {
            Some(Located { text, line }) => {
                self.projection(text).map_err(|error| error.context("invalid `projection`").at(*line))?
            }
            None => self.unprojected_columns()?,
        };

        let mut conditions = Vec::new();
        if let Some(Located { text, line }) = rule.and_then(|rule| rule.filter.as_ref()) {
            let filter = self.filter(text, &outputs);
            conditions.push(filter.map_err(|error| error.context("invalid `filter`").at(*line))?);
        }
        Ok(Branch { outputs, conditions })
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
        let value = self.translate(expression, None)?;
        let column_type = match self.table.columns.iter().find(|column| identifier(&column.name) == value.sql)
        {
            Some(column) => column.column_type.clone(),
            None => self.type_of(&value)?,
        };
        Ok(Output { column: Column { name, column_type }, value })
    }

    fn filter(&self, text: &str, outputs: &[Output]) -> Result<Expression> {
        let filter = self.translate(Expr::Nested(Box::new(parse(text)?)), Some(outputs))?;
        if self.type_of(&filter)? != ColumnType::Boolean {
            return Err(Error::invalid("it must be a condition, such as `id > 0`"));
        }
        Ok(filter)
    }

    /// `projection` has the columns that a filter sees before the table's, and is `None` for other expressions.
    fn translate(&self, mut expression: Expr, projection: Option<&[Output]>) -> Result<Expression> {
        let tested_nodes = semantics::tested_nodes(&expression, projection.is_some());
        let original = to_sql(&expression);
        let is_nullable = |name: &str| !self.table.key.iter().any(|key| key == name);
        // The planner reports an invalid operand with the whole expression.
        let type_of = |sql: &str| self.sql_type(sql).ok();

        let mut inputs = BTreeSet::new();
        let mut notes = Vec::new();
        let mut rewrite = |node: &mut Expr| -> Result<()> {
            let replacement = match &*node {
                Expr::Identifier(name) => {
                    self.resolve(&name.value, projection.unwrap_or_default(), &mut inputs)?
                }
                other => {
                    let is_tested = tested_nodes.contains(&std::ptr::from_ref(other));
                    let context = Context { is_tested, is_nullable: &is_nullable, type_of: &type_of };
                    let rewrite = semantics::rewrite(other, &context)?;
                    notes.extend(rewrite.as_ref().and_then(|rewrite| rewrite.note));
                    rewrite.map(|rewrite| rewrite.sql)
                }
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

        let describe = |note| format!("in `{original}`, {note}, as in Flink CDC 3.6 and unlike in SQL");
        Ok(Expression { sql: to_sql(&expression), inputs, notes: notes.into_iter().map(describe).collect() })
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

    fn type_of(&self, Expression { sql, .. }: &Expression) -> Result<ColumnType> {
        ColumnType::from_sql(&self.sql_type(sql)?)
            .ok_or_else(|| Error::invalid(format!("a target cannot store the type of `{sql}`: CAST it")))
    }

    /// Validates an expression with the SQL planner, and returns its type.
    fn sql_type(&self, sql: &str) -> Result<TypeKind> {
        let declare =
            |column: &Column| format!("{} {}", identifier(&column.name), column.column_type.to_sql());
        let columns = Vec::from_iter(self.table.columns.iter().map(declare)).join(", ");
        let script =
            format!("CREATE TABLE t ({columns}) WITH ('connector' = 'datagen'); SELECT {sql}, * FROM t");

        let query = match plan(&script)? {
            Some(StatementResult::Job(job)) => job.query,
            _ => None,
        };
        let kind = query.and_then(|query| Some(query.columns.first()?.data_type.kind.clone()));
        kind.ok_or_else(|| Error::invalid(format!("`{sql}` is not an expression")))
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
