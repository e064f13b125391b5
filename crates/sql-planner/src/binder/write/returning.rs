//! Binds a `RETURNING` clause, which reads the new rows of an INSERT or UPDATE, or the old rows of a DELETE.

use sqlparser::ast::{Ident, ObjectName, SelectItem, SelectItemQualifiedWildcardKind, Spanned};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::postgres::{PgType, Target, cast_to};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{column_name, folded};
use streamkeeper_types::schema::Field;

use super::{BoundWrite, Result};
use crate::binder::Binder;
use crate::binder::scope::Scope;
use crate::plan::Column;

/// The result of a write.
#[derive(Debug, Clone, Default)]
pub struct Returning {
    pub fields: Vec<Field>,
    /// The value of each field, over the table's stored columns.
    pub values: Vec<ScalarExpr>,
}

/// Whether an item is `*`, or `alias.*`.
fn is_wildcard(item: &SelectItem, alias: &Ident) -> bool {
    match item {
        SelectItem::Wildcard(_) => true,
        SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(name), _) => {
            name.0.last().and_then(|part| part.as_ident()).is_some_and(|name| folded(name) == folded(alias))
        }
        _ => false,
    }
}

impl Binder<'_> {
    /// Adds the `RETURNING` clause to a write, if the statement has one. `name` is the table's name as written.
    pub(super) fn with_returning(
        &mut self,
        write: BoundWrite,
        name: &ObjectName,
        alias: &Ident,
        items: Option<&[SelectItem]>,
    ) -> Result<BoundWrite> {
        let Some(items) = items else { return Ok(write) };
        let columns = &write.table.columns;
        let column_values: Vec<_> = columns.iter().map(|column| column.value.clone()).collect();
        let schema =
            columns.iter().map(|column| Column::new(&column.field.name, column.field.data_type.clone()));

        let mut qualifier: Vec<String> =
            name.0.iter().filter_map(|part| part.as_ident()).map(folded).collect();
        qualifier.pop();
        qualifier.push(folded(alias));
        let scope = Scope::of(schema.collect(), qualifier);

        let mut returning = Returning::default();
        for item in items {
            let (expr, name) = match item {
                SelectItem::UnnamedExpr(expr) => (expr, column_name(expr)),
                SelectItem::ExprWithAlias { expr, alias } => (expr, folded(alias)),
                _ if is_wildcard(item, alias) => {
                    returning.fields.extend(columns.iter().map(|column| column.field.clone()));
                    returning.values.extend(column_values.iter().cloned());
                    continue;
                }
                _ => {
                    return Err(SqlError::unsupported("RETURNING the columns of another table", item.span()));
                }
            };

            let mut value = self.row_expression("RETURNING", expr.clone(), &scope)?;
            if PgType::of_expr(&value) == PgType::Unknown {
                value = cast_to(value, &Target::Plain(PgType::Text), self.ctx)?;
            }
            returning.fields.push(Field::new(name, value.data_type().clone()));
            returning.values.push(value.inline_columns(&column_values));
        }
        Ok(BoundWrite { returning: Some(returning), ..write })
    }

    /// Like [`Self::with_returning`], for a statement with `FROM` or `USING`, whose other tables it cannot return.
    pub(super) fn with_returning_after_join(
        &mut self,
        write: BoundWrite,
        name: &ObjectName,
        alias: &Ident,
        items: Option<&[SelectItem]>,
    ) -> Result<BoundWrite> {
        let unsupported =
            || SqlError::unsupported(format!("RETURNING anything but the columns of {alias}"), alias.span);
        if items.into_iter().flatten().any(|item| matches!(item, SelectItem::Wildcard(_))) {
            return Err(unsupported());
        }
        self.with_returning(write, name, alias, items).map_err(|error| match error.state {
            Some(SqlState::UndefinedColumn | SqlState::UndefinedTable) => unsupported(),
            // The error for an unknown qualifier has no SQLSTATE.
            None if error.kind == ErrorKind::Validation => unsupported(),
            _ => error,
        })
    }
}
