//! Name resolution: the columns of the relations in FROM, qualified by the relations' aliases.
//!
//! Invariant: names are case-sensitive, as in Flink.

use sqlparser::ast::Ident;
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::{ScalarExpr, call, literal_string};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::planning::spend;
use streamkeeper_types::schema::{DataType, TypeKind};

use crate::plan::{Schema, column, nested_field_count};

/// Searching this many columns for a name counts as one planning step.
const SEARCHED_COLUMNS_PER_STEP: usize = 256;

/// A relation in FROM.
#[derive(Debug, Clone)]
pub(crate) struct Relation {
    /// The relation's alias, or the path of its table.
    pub(crate) name: Vec<String>,
    /// The position of the relation's first column in the scope.
    pub(crate) start: usize,
    /// Number of columns.
    pub(crate) len: usize,
}

/// The columns that an expression can reference.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    pub schema: Schema,
    pub(crate) relations: Vec<Relation>,
    /// Columns that only a qualified name can reference, such as those merged by USING.
    pub(super) hidden: Vec<usize>,
    /// The columns that come first in the expansion of `*`.
    pub(super) first: Vec<usize>,
    /// Columns that `*` omits, because of `table.column-expansion-strategy`.
    pub(super) unexpanded: Vec<usize>,
    /// The original names of columns that were renamed after their relation's alias. These names still
    /// resolve.
    pub(super) original_names: Vec<(usize, String)>,
}

impl Scope {
    /// Creates a scope with the columns of one relation.
    pub fn of(schema: Schema, name: Vec<String>) -> Self {
        let len = schema.len();
        Self { schema, relations: vec![Relation { name, start: 0, len }], ..Self::default() }
    }

    /// Concatenates two scopes: the columns of `self`, then those of `other`.
    pub fn join(&self, other: &Scope) -> Self {
        let shift = self.schema.len();
        let mut joined = self.clone();
        joined.schema.extend(other.schema.iter().cloned());
        joined.hidden.extend(other.hidden.iter().map(|at| at + shift));
        joined.first.extend(other.first.iter().map(|at| at + shift));
        joined.unexpanded.extend(other.unexpanded.iter().map(|at| at + shift));
        joined
            .original_names
            .extend(other.original_names.iter().map(|(at, name)| (at + shift, name.clone())));
        joined
            .relations
            .extend(other.relations.iter().map(|r| Relation { start: r.start + shift, ..r.clone() }));
        joined
    }

    /// The columns of `*`, in order.
    pub(super) fn star_columns(&self) -> impl Iterator<Item = usize> + '_ {
        let others =
            (0..self.schema.len()).filter(|at| !self.first.contains(at) && !self.hidden.contains(at));
        self.first.iter().copied().chain(others.filter(|at| !self.unexpanded.contains(at)))
    }

    /// A reference to a column. It copies the column's type, for which the planning budget is charged.
    pub(super) fn reference(&self, index: usize) -> ScalarExpr {
        spend(1 + nested_field_count(&self.schema[index].data_type));
        column(&self.schema, index)
    }

    /// The position of the column with this name, which must be unambiguous.
    pub(super) fn column_index(&self, name: &str, span: Span) -> Result<usize, SqlError> {
        match self.resolve(&[Ident::with_span(span, name)])? {
            (ScalarExpr::Column { index, .. }, _) => Ok(index),
            _ => Err(SqlError::validation(format!("'{name}' is not a column"), span)),
        }
    }

    /// Finds the relation called `name`, to expand `name.*`.
    pub(crate) fn relation(&self, name: &[String], span: Span) -> Result<&Relation, SqlError> {
        let mut found = self.relations.iter().filter(|r| r.name.ends_with(name));
        match (found.next(), found.next()) {
            (Some(relation), None) => Ok(relation),
            (Some(_), Some(_)) => Err(SqlError::validation(
                SqlState::AmbiguousAlias.error(format!("Table '{}' is ambiguous", name.join("."))),
                span,
            )),
            (None, _) => Err(SqlError::validation(format!("Table '{}' not found", name.join(".")), span)),
        }
    }

    /// Resolves a compound name to a column. Also returns the number of parts consumed; the remaining parts
    /// are ROW fields.
    pub(crate) fn resolve(&self, parts: &[Ident]) -> Result<(ScalarExpr, usize), SqlError> {
        spend(self.schema.len() / SEARCHED_COLUMNS_PER_STEP);
        let names: Vec<String> = parts.iter().map(|p| p.value.clone()).collect();
        let span = Span::union_iter(parts.iter().map(|p| p.span));
        // Try the longest qualifier first. In `a.b`, column `b` of relation `a` wins over field `b` of column
        // `a`, as in the SQL standard.
        for qualifier_len in (0..parts.len().min(4)).rev() {
            let candidates: Vec<&Relation> = self
                .relations
                .iter()
                .filter(|r| qualifier_len == 0 || r.name.ends_with(&names[..qualifier_len]))
                .collect();
            let is_named = |i: &usize| {
                (qualifier_len > 0 || !self.hidden.contains(i))
                    && self.schema[*i].name == names[qualifier_len]
            };
            let columns = candidates.iter().flat_map(|r| r.start..r.start + r.len);
            let mut found = columns.filter(is_named);
            if let Some(index) = found.next() {
                if found.next().is_some() {
                    return Err(SqlError::validation(
                        SqlState::AmbiguousColumn.error(format!(
                            "Column '{}' is ambiguous; qualify it with a table name",
                            names[qualifier_len]
                        )),
                        span,
                    ));
                }
                return Ok((self.reference(index), qualifier_len + 1));
            }
            if qualifier_len > 0 && !candidates.is_empty() && parts.len() == qualifier_len + 1 {
                return Err(self.unknown_column_error(
                    &names[qualifier_len],
                    &candidates,
                    Some(&names[..qualifier_len]),
                    span,
                ));
            }
        }
        if parts.len() > 1 && !self.relations.iter().any(|r| r.name.ends_with(&names[..1])) {
            let table = names[..parts.len() - 1].join(".");
            return Err(SqlError::validation(format!("Table '{table}' not found"), span));
        }
        let all: Vec<&Relation> = self.relations.iter().collect();
        Err(self.unknown_column_error(&names[0], &all, None, span))
    }

    /// The fallback for a name that matches no column. Resolves it as the former name of a column, or as a
    /// field of a ROW column whose name is omitted. The least deeply nested field wins.
    pub(crate) fn resolve_field(&self, parts: &[Ident]) -> Option<Result<(ScalarExpr, usize), SqlError>> {
        let names: Vec<&str> = parts.iter().map(|part| part.value.as_str()).collect();
        for qualifier_len in (0..parts.len().min(4)).rev() {
            let (relation, path) = names.split_at(qualifier_len);
            let matches_qualifier = |r: &&Relation| {
                let relation_name = r.name.iter().map(String::as_str).collect::<Vec<_>>();
                relation_name.ends_with(relation)
            };
            let columns =
                self.relations.iter().filter(matches_qualifier).flat_map(|r| r.start..r.start + r.len);
            let columns: Vec<usize> =
                columns.filter(|at| qualifier_len > 0 || !self.hidden.contains(at)).collect();
            if columns.iter().any(|at| self.schema[*at].name == path[0]) {
                return None;
            }
            let former =
                self.original_names.iter().find(|(at, name)| name == path[0] && columns.contains(at));
            if let Some((at, _)) = former {
                return Some(Ok((column(&self.schema, *at), qualifier_len + 1)));
            }
            let mut rows: Vec<(usize, Vec<&str>, &DataType)> =
                columns.iter().map(|at| (*at, Vec::new(), &self.schema[*at].data_type)).collect();
            while !rows.is_empty() {
                let mut found = rows.iter().filter(|(.., data_type)| has_field(data_type, path));
                match (found.next(), found.next()) {
                    (None, _) => {}
                    (Some(_), Some(_)) => {
                        let span = Span::union_iter(parts.iter().map(|part| part.span));
                        let message = SqlState::AmbiguousColumn.error(format!(
                            "Column '{}' is ambiguous: several ROW columns have a field of that \
                             name; qualify it with the name of the ROW column",
                            path[0]
                        ));
                        return Some(Err(SqlError::validation(message, span)));
                    }
                    (Some((at, fields, _)), None) => {
                        let mut row = column(&self.schema, *at);
                        for field in fields {
                            row = call("FIELD", vec![row, literal_string(field)]).ok()?;
                        }
                        return Some(Ok((row, qualifier_len)));
                    }
                }
                rows =
                    rows.iter().flat_map(|(at, path, data_type)| inner_rows(*at, path, data_type)).collect();
            }
        }
        None
    }

    fn unknown_column_error(
        &self,
        name: &str,
        relations: &[&Relation],
        table: Option<&[String]>,
        span: Span,
    ) -> SqlError {
        let names =
            relations.iter().flat_map(|r| r.start..r.start + r.len).map(|i| self.schema[i].name.as_str());
        let searched = table.map_or("any table".to_owned(), |t| format!("table '{}'", t.join(".")));
        let hint = suggestion(name, names).map_or(String::new(), |s| format!("; did you mean '{s}'?"));
        let error = SqlState::UndefinedColumn.error(format!("Column '{name}' not found in {searched}"));
        SqlError::validation(error, span).of_undefined(name, hint)
    }
}

/// Whether the type has a nested field at `path`.
fn has_field(data_type: &DataType, path: &[&str]) -> bool {
    let Some((name, rest)) = path.split_first() else { return true };
    let TypeKind::Row(fields) = &data_type.kind else { return false };
    fields.iter().any(|field| field.name == *name && has_field(&field.data_type, rest))
}

/// The ROW-typed fields of a row, each with its path.
fn inner_rows<'a>(
    column: usize,
    path: &[&'a str],
    data_type: &'a DataType,
) -> Vec<(usize, Vec<&'a str>, &'a DataType)> {
    let TypeKind::Row(fields) = &data_type.kind else { return Vec::new() };
    let rows = fields.iter().filter(|field| matches!(field.data_type.kind, TypeKind::Row(_)));
    let child_path = |name: &'a str| path.iter().copied().chain([name]).collect();
    rows.map(|field| (column, child_path(&field.name), &field.data_type)).collect()
}

/// The candidate most similar to `name`, if any is close enough to suggest.
pub fn suggestion<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let limit = (name.chars().count() / 3).max(1);
    streamkeeper_text::nearest(name, candidates.filter(|c| !c.starts_with('$')), limit)
}
