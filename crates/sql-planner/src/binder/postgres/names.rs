//! Resolves names in the PostgreSQL dialect. An unquoted name is folded to lower case. Flink's DDL preserves
//! the case, so such a name also matches a table, column or field with uppercase letters, unless there is an
//! exact match.

use sqlparser::ast::{Expr, Ident};
use streamkeeper_sql_expr::expr::postgres::WHOLE_ROW;
use streamkeeper_sql_expr::expr::{ScalarExpr, bind};
use streamkeeper_types::schema::TypeKind;

use super::Result;
use crate::binder::scope::Scope;
use crate::binder::{Binder, NestedScope};

/// A scope that resolves unquoted names case-insensitively.
pub(super) struct CaseInsensitive<'a>(pub(super) NestedScope<'a>);

impl bind::Scope for CaseInsensitive<'_> {
    fn resolve(&self, parts: &[Ident]) -> Result<(ScalarExpr, usize)> {
        let scopes = || std::iter::once(self.0.scope).chain(self.0.outer.iter().rev());
        let parts: Vec<Ident> = parts.iter().map(|part| with_declared_case(part, scopes())).collect();
        match (self.0.resolve(&parts), &parts[..]) {
            (Err(error), [relation]) if !scopes().any(|scope| has_column(scope, &relation.value)) => {
                let whole_row = self.0.resolve(&[relation.clone(), Ident::new(WHOLE_ROW)]);
                whole_row.map(|(row, _)| (row, 1)).map_err(|_| error)
            }
            // In `database.schema.table.column`, the client's database and `public` are not names in the catalog.
            (Err(error), [_, schema, _, _]) => {
                let skipped = if schema.value == "public" { 2 } else { 1 };
                let resolved = self
                    .0
                    .resolve(&parts[skipped..])
                    .ok()
                    .filter(|(_, consumed)| skipped + consumed == parts.len());
                resolved.map(|(column, _)| (column, parts.len())).ok_or(error)
            }
            // This column is not a ROW, so it has no fields. The first part must therefore name a relation of
            // an enclosing query.
            (Ok((column, 1)), [_, _, ..]) if !matches!(column.data_type().kind, TypeKind::Row(_)) => {
                let qualified =
                    |scope: &Scope| scope.resolve(&parts).ok().filter(|(_, consumed)| *consumed > 1);
                Ok(self.0.in_enclosing(qualified).unwrap_or((column, 1)))
            }
            (resolved, _) => resolved,
        }
    }

    fn is_inferred(&self, column: &ScalarExpr) -> bool {
        self.0.is_inferred(column)
    }

    fn intercept(&self, expr: &Expr) -> Option<Result<ScalarExpr>> {
        self.0.intercept(expr)
    }
}

impl Binder<'_> {
    /// The name of a USING column, in the letter case that the scope declares.
    pub(in crate::binder) fn using_name(
        &self,
        name: &sqlparser::ast::ObjectName,
        scope: &Scope,
    ) -> Option<String> {
        let [name] = &name.0[..] else { return None };
        if !self.is_postgres {
            return None;
        }
        Some(with_declared_case(name.as_ident()?, [scope]).value)
    }
}

fn has_column(scope: &Scope, name: &str) -> bool {
    scope.schema.iter().any(|column| column.name == name)
}

fn field_names<'a>(kind: &'a TypeKind, names: &mut Vec<&'a str>) {
    if let TypeKind::Row(fields) = kind {
        for field in fields {
            names.push(&field.name);
            field_names(&field.data_type.kind, names);
        }
    }
}

/// Respells an unquoted name in the letter case of its declaration. The innermost scope that declares the
/// name wins.
pub(super) fn with_declared_case<'a>(name: &Ident, scopes: impl IntoIterator<Item = &'a Scope>) -> Ident {
    if name.quote_style.is_some() {
        return name.clone();
    }

    for scope in scopes {
        let mut declared_names: Vec<&str> = scope.schema.iter().map(|column| &*column.name).collect();
        declared_names.extend(scope.relations.iter().flat_map(|relation| &relation.name).map(String::as_str));
        if declared_names.contains(&&*name.value) {
            break;
        }
        scope.schema.iter().for_each(|column| field_names(&column.data_type.kind, &mut declared_names));
        if let Some(other) = declared_names.into_iter().find(|other| other.to_lowercase() == name.value) {
            return Ident::with_span(name.span, other);
        }
    }
    name.clone()
}
