//! *Parks* outdated rows: frees their unique values, so that other rows can take them.
//!
//! Invariant: parking changes only columns that the row's waiting change overwrites, and no row of another table.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use super::super::dialect::{Change, Session};
use super::super::target::{ColumnDefault, TargetColumn, query_rows};
use super::rejection::MAX_QUERY_ROWS;
use super::statements::{NULL, RowSql};
use crate::db::DatabaseError;

const TOKEN_DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
const TOKEN_LENGTH: usize = 6;

/// The kind of value that a parked row has in a unique column.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Placeholder {
    Null,
    Number,
    Text { max_length: usize },
    Uuid,
    Date,
    Timestamp,
}

impl Placeholder {
    fn of_type(column: &TargetColumn) -> Option<Self> {
        let length = column.data_type.split(['(', ')']).nth(1).and_then(|length| length.parse().ok());
        Some(match column.type_name() {
            "tinyint" | "smallint" | "mediumint" | "int" | "integer" | "bigint" | "numeric" | "decimal"
            | "real" | "float" | "double" => Self::Number,
            "character" | "char" | "varchar" | "citext" | "tinytext" | "text" | "mediumtext" | "longtext"
            | "binary" | "varbinary" => Self::Text { max_length: length.unwrap_or(255) },
            "uuid" | "bytea" => Self::Uuid,
            "date" => Self::Date,
            "timestamp" | "datetime" => Self::Timestamp,
            _ => return None,
        })
    }

    /// Returns distinct expressions for values that probably no row has. A collision fails only this attempt.
    fn values(
        self,
        session: &mut dyn Session,
        table: &str,
        column: &str,
        count: usize,
    ) -> Result<Vec<String>, DatabaseError> {
        let mut max = String::new();
        if self == Self::Number {
            max = query_rows::<1>(session, &format!("SELECT COALESCE(MAX({column}), 0) FROM {table}"))?
                .concat()
                .concat();
        }

        let random = RandomState::new().hash_one(column) as u32 as usize;
        let value = |index: usize| match self {
            Self::Null => NULL.to_owned(),
            Self::Number => format!("{max} + {index}"),
            // Retain the old text, which a CHECK constraint may expect.
            Self::Text { max_length } => {
                format!("LEFT(CONCAT('{}', {column}), {max_length})", token(random + index))
            }
            Self::Uuid => format!("'{:032x}'", random + index),
            Self::Date => format!("DATE '3000-01-01' + INTERVAL '{}' DAY", random % 1_000_000 + index),
            Self::Timestamp => {
                format!("TIMESTAMP '1970-01-03 00:00:00' + INTERVAL '{}' SECOND", random % 1_000_000 + index)
            }
        };
        Ok((1..=count).map(value).collect())
    }
}

/// Spells a number with its lowest digit first, so that short prefixes of consecutive numbers differ.
fn token(number: usize) -> String {
    let quotients = std::iter::successors(Some(number), |rest| Some(rest / TOKEN_DIGITS.len()));
    quotients.take(TOKEN_LENGTH).map(|rest| char::from(TOKEN_DIGITS[rest % TOKEN_DIGITS.len()])).collect()
}

#[derive(PartialEq, Eq)]
pub(super) enum Parking {
    Delete,
    /// Sets one column of each unique key. The map's keys are indices of written columns.
    Update(BTreeMap<usize, Placeholder>),
}

impl Parking {
    /// The methods that are safe for a table, in order of preference. Its constraints may reject some.
    pub(super) fn methods(session: &mut dyn Session, sql: &RowSql<'_>) -> Result<Vec<Self>, DatabaseError> {
        let checked = sql.checked;
        if checked.other_keys.is_empty() || !checked.table.is_transactional {
            return Ok(Vec::new());
        }
        let referenced =
            query_rows::<1>(session, &checked.dialect.referenced_columns_query(&sql.target.name))?.concat();

        let mut methods = Vec::from_iter(
            [true, false].into_iter().filter_map(|uses_null| Self::update(sql, &referenced, uses_null)),
        );
        methods.dedup();

        let writes_whole_rows =
            checked.omitted_columns().all(|column| column.default == ColumnDefault::Generated);
        if referenced.is_empty() && writes_whole_rows && !checked.table.has_triggers {
            let position = if checked.dialect.hides_constraints() { methods.len() } else { 0 };
            methods.insert(position, Self::Delete);
        }
        Ok(methods)
    }

    /// The method that sets a row's nullable foreign keys to NULL, if it has any.
    pub(super) fn of_references(sql: &RowSql<'_>) -> Option<Self> {
        let columns = sql.checked.written.iter().enumerate();
        let references = columns.filter(|(_, column)| sql.is_optional_reference(column));
        let placeholders = BTreeMap::from_iter(references.map(|(index, _)| (index, Placeholder::Null)));
        (!placeholders.is_empty()).then_some(Self::Update(placeholders))
    }

    fn update(sql: &RowSql<'_>, referenced: &[String], uses_null: bool) -> Option<Self> {
        let placeholder_for = |column: &TargetColumn| {
            if sql.checked.is_key_column(&column.name) || referenced.contains(&column.name) {
                None
            } else if uses_null && column.is_nullable {
                Some(Placeholder::Null)
            } else if sql.is_foreign_key_column(column) {
                None
            } else {
                Placeholder::of_type(column)
            }
        };

        let mut placeholders = BTreeMap::new();
        for key in &sql.checked.other_keys {
            let columns = sql
                .checked
                .written
                .iter()
                .enumerate()
                .filter(|(_, column)| key.columns.contains(&column.name));
            let candidates = columns.filter_map(|(index, column)| Some((index, placeholder_for(column)?)));
            placeholders.extend(candidates.max_by_key(|(_, placeholder)| *placeholder == Placeholder::Null));
        }
        (!placeholders.is_empty()).then_some(Self::Update(placeholders))
    }

    /// The columns whose values the parking removes.
    fn columns<'a>(&self, sql: &RowSql<'a>) -> Vec<&'a TargetColumn> {
        match self {
            Self::Delete => sql.checked.written.iter().collect(),
            Self::Update(placeholders) => {
                placeholders.keys().map(|index| &sql.checked.written[*index]).collect()
            }
        }
    }

    fn column_names(&self, sql: &RowSql<'_>) -> Vec<String> {
        self.columns(sql).into_iter().map(|column| column.name.clone()).collect()
    }

    /// The statements that park the rows of these changes.
    pub(super) fn statements(
        &self,
        session: &mut dyn Session,
        sql: &RowSql<'_>,
        changes: &[Change<'_>],
    ) -> Result<Vec<String>, DatabaseError> {
        let Self::Update(placeholders) = self else {
            return Ok(changes.iter().map(|change| sql.delete(change.key)).collect());
        };

        let names = self.column_names(sql);
        let mut rows = vec![Vec::new(); changes.len()];
        for (name, placeholder) in names.iter().zip(placeholders.values()) {
            let values = placeholder.values(session, &sql.target.name, name, changes.len())?;
            rows.iter_mut().zip(values).for_each(|(row, value)| row.push(value));
        }
        Ok(changes.iter().zip(rows).map(|(change, row)| sql.update(change.key, &names, &row)).collect())
    }

    /// Reads the rows of these changes, and returns the statement that undoes the parking of each key.
    pub(super) fn undo_statements<'c>(
        &self,
        session: &mut dyn Session,
        sql: &RowSql<'_>,
        changes: &[Change<'c>],
    ) -> Result<BTreeMap<&'c [u8], String>, DatabaseError> {
        let names = self.column_names(sql);
        let literals = self.columns(sql).into_iter().map(|column| sql.checked.dialect.as_literal_sql(column));
        let literals = Vec::from_iter(literals).join(", ");

        let mut statements = BTreeMap::new();
        for changes in changes.chunks(MAX_QUERY_ROWS) {
            let selects = changes.iter().enumerate().map(|(index, change)| {
                format!(
                    "SELECT {literals}, {index} FROM {} WHERE {}",
                    sql.target.name,
                    sql.key_condition(change.key)
                )
            });
            for row in session.query(&Vec::from_iter(selects).join(" UNION ALL "))? {
                let mut values = Vec::from_iter(row.into_iter().flatten());
                let change = values.pop().and_then(|index| changes.get(index.parse::<usize>().ok()?));
                let key = change
                    .ok_or_else(|| DatabaseError::settings("the server returned an unexpected row"))?
                    .key;
                let statement = match self {
                    Self::Delete => sql.upsert(&values),
                    Self::Update(_) => sql.update(key, &names, &values),
                };
                statements.insert(key, statement);
            }
        }
        Ok(statements)
    }
}
