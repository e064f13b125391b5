//! A table's real columns, as the database describes them.

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::cells::TypedArray;
use streamkeeper_formats::codec::shorten;
use streamkeeper_types::schema::{Field, TypeKind};

use crate::db::mysql::values::zone::TimeRules;
use crate::db::values::{Fit, StoredType, write_text};

#[derive(Debug, Clone, Default)]
pub(super) struct StoredTable {
    /// The quoted name.
    pub(super) name: String,
    pub(super) columns: Vec<StoredColumn>,
    /// Whether the names of columns are case-insensitive.
    pub(super) ignores_case: bool,
    /// How a MySQL session treats times.
    pub(super) times: TimeRules,
    /// The columns of a sink's declared key.
    pub(super) key_names: Vec<String>,
}

#[derive(Debug, Clone)]
pub(super) struct StoredColumn {
    pub(super) name: String,
    /// The type with its parameters. A domain is replaced by its base type.
    pub(super) data_type: String,
    pub(super) stored_type: StoredType,
    pub(super) collation: Option<String>,
    pub(super) is_primary_key: bool,
}

impl StoredTable {
    /// Parses rows with a column's name, type and collation, an unused value, and `PRI` for a key column.
    pub(super) fn parse(name: &str, rows: &[Vec<Option<String>>], classify: fn(&str) -> StoredType) -> Self {
        let column = |row: &Vec<Option<String>>| {
            let [Some(name), Some(data_type), collation, _, key, ..] = &row[..] else { return None };
            Some(StoredColumn {
                name: name.clone(),
                data_type: data_type.clone(),
                stored_type: classify(data_type),
                collation: collation.clone(),
                is_primary_key: key.as_deref() == Some("PRI"),
            })
        };
        Self { name: name.to_owned(), columns: rows.iter().filter_map(column).collect(), ..Self::default() }
    }

    pub(super) fn column(&self, name: &str) -> Option<&StoredColumn> {
        let exact = self.columns.iter().find(|column| column.name == name);
        if exact.is_some() || !self.ignores_case {
            return exact;
        }
        self.columns.iter().find(|column| column.name.to_lowercase() == name.to_lowercase())
    }

    /// Checks that the table can store values of the declared types.
    pub(super) fn check_types(&self, fields: &[Field]) -> Result<(), String> {
        for Field { name, data_type } in fields {
            if let Some(column) = self.column(name)
                && !column.stored_type.accepts(&data_type.kind)
            {
                return Err(format!(
                    "column `{name}` is declared as {data_type}, which its type {} in the database cannot store. \
                     Declare the matching type, and convert the values in the query",
                    column.data_type
                ));
            }
        }
        Ok(())
    }

    /// The columns for these fields. The server reports a column that the table lacks.
    pub(super) fn written_columns(&self, fields: &[Field]) -> Vec<WrittenColumn> {
        let written = |Field { name, data_type: declared }: &Field| {
            let column = self.column(name);
            let data_type = column.map_or("unknown", |column| &column.data_type);
            let is_padded = data_type.starts_with("char(") || data_type.starts_with("character(");
            let is_variable_key =
                matches!(declared.kind, TypeKind::Varchar(_)) && self.key_names.contains(name);
            WrittenColumn {
                stored_type: column.map_or(StoredType::Other, |column| column.stored_type.clone()),
                description: format!("table {}: column `{name}` of type {data_type}", self.name),
                trailing_spaces: match (is_padded, is_variable_key) {
                    (false, _) => TrailingSpaces::Significant,
                    (true, false) => TrailingSpaces::Padding,
                    (true, true) => {
                        let length =
                            data_type.strip_prefix("character(").and_then(|rest| rest.strip_suffix(')'));
                        TrailingSpaces::MergeKeys {
                            padded_length: length.and_then(|length| length.parse().ok()),
                        }
                    }
                },
            }
        };
        fields.iter().map(written).collect()
    }

    /// A table `t` whose columns have these names and types.
    #[cfg(test)]
    pub(super) fn of(columns: &[(&str, &str)], classify: fn(&str) -> StoredType) -> Self {
        let row = |&(name, data_type): &(&str, &str)| {
            [name, data_type, "utf8mb4_general_ci", "", ""].map(|text| Some(text.to_owned())).to_vec()
        };
        Self::parse("t", &Vec::from_iter(columns.iter().map(row)), classify)
    }
}

/// A column for which an encoder converts values.
pub(super) struct WrittenColumn {
    pub(super) stored_type: StoredType,
    description: String,
    trailing_spaces: TrailingSpaces,
}

/// What the trailing spaces of a string mean for a column.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrailingSpaces {
    Significant,
    /// They are no part of a `char` value.
    Padding,
    /// The column is a `char`, but the job distinguishes keys by them. PostgreSQL returns its values with
    /// `padded_length`, so a copy has such keys.
    MergeKeys {
        padded_length: Option<usize>,
    },
}

impl WrittenColumn {
    /// Rejects a value that the column cannot store exactly.
    #[inline]
    pub(super) fn check(&self, fit: Option<Fit>, cells: &TypedArray<'_>, row: usize) -> OperatorResult<()> {
        let is_exact = match (fit, self.trailing_spaces) {
            (None, _) => return Err(self.misfit_error(cells, row, "")),
            (Some(fit), TrailingSpaces::Significant) => fit == Fit::Exact,
            (Some(_), TrailingSpaces::Padding) => true,
            (Some(_), TrailingSpaces::MergeKeys { padded_length }) => match cells {
                TypedArray::Text(texts) if texts.value(row).ends_with(' ') => {
                    padded_length == Some(texts.value(row).chars().count())
                }
                _ => true,
            },
        };
        if is_exact { Ok(()) } else { Err(self.misfit_error(cells, row, self.inexact_remedy())) }
    }

    /// The end of the sentence about a value that the column would change.
    fn inexact_remedy(&self) -> &'static str {
        let scalar = match &self.stored_type {
            StoredType::Array(element) => element,
            scalar => scalar,
        };
        match scalar {
            _ if matches!(self.trailing_spaces, TrailingSpaces::MergeKeys { .. }) => {
                " as a key, because it ignores trailing spaces (RTRIM removes them)"
            }
            StoredType::Decimal(_) => " without rounding it (see ROUND)",
            StoredType::Float(_) => " without rounding it (see CAST to FLOAT)",
            StoredType::Double(_) => " without rounding it (see CAST to DOUBLE)",
            StoredType::Date | StoredType::Time(_) | StoredType::Timestamp(_) | StoredType::Instant(_) => {
                " exactly (see CAST to the column's type and precision, such as TIMESTAMP(0))"
            }
            StoredType::Json => " exactly, because its numbers have 64 bits (quote longer ones)",
            _ => " exactly",
        }
    }

    #[cold]
    fn misfit_error(&self, cells: &TypedArray<'_>, row: usize, detail: &str) -> OperatorError {
        let mut text = Vec::new();
        let value = match write_text(cells, row, &mut text) {
            Some(()) => format!("the value '{}'", shorten(&text)),
            None => "an element of the array".to_owned(),
        };
        OperatorError::fatal(format!(
            "{} cannot store {value}{detail}. Convert it in the query, or change the column's type",
            self.description
        ))
    }
}
