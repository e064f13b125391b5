//! A table's real columns, as the database describes them.

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::cells::TypedArray;
use streamkeeper_formats::codec::shorten;
use streamkeeper_types::schema::Field;

use super::key_form::KeyForm;
use crate::db::mysql::values::zone::TimeRules;
use crate::db::values::{Fit, StoredType, write_text};

#[derive(Debug, Clone, Default)]
pub(super) struct StoredTable {
    /// The quoted name.
    pub(super) name: String,
    pub(super) columns: Vec<StoredColumn>,
    /// Whether the server is MySQL or MariaDB, whose column names are case-insensitive.
    pub(super) is_mysql: bool,
    /// How a MySQL session treats times.
    pub(super) times: TimeRules,
    /// Whether the text of a MySQL `timestamp` has all its fractional digits.
    pub(super) has_verbatim_timestamps: bool,
}

#[derive(Debug, Clone)]
pub(super) struct StoredColumn {
    pub(super) name: String,
    /// The type with its parameters. A domain is replaced by its base type.
    pub(super) data_type: String,
    pub(super) stored_type: StoredType,
    pub(super) collation: Option<String>,
    pub(super) is_primary_key: bool,
    /// Whether the type is one of PostgreSQL's enums.
    pub(super) is_enum: bool,
    /// The values that a sink may write, if the column is part of its declared key.
    pub(super) key_form: KeyForm,
}

impl StoredColumn {
    /// Whether the type stores equal values in different spellings, such as `1.0` and `1.00`.
    pub(super) fn equates_spellings(&self) -> bool {
        self.data_type == "numeric" || self.data_type.rsplit('.').next() == Some("citext")
    }
}

impl StoredTable {
    /// Parses rows with a column's name, type and collation, `ENUM` for an enum, and `PRI` for a key column.
    pub(super) fn parse(name: &str, rows: &[Vec<Option<String>>], classify: fn(&str) -> StoredType) -> Self {
        let column = |row: &Vec<Option<String>>| {
            let [Some(name), Some(data_type), collation, category, key, ..] = &row[..] else { return None };
            Some(StoredColumn {
                name: name.clone(),
                data_type: data_type.clone(),
                stored_type: classify(data_type),
                collation: collation.clone(),
                is_primary_key: key.as_deref() == Some("PRI"),
                is_enum: category.as_deref() == Some("ENUM"),
                key_form: KeyForm::Any,
            })
        };
        Self { name: name.to_owned(), columns: rows.iter().filter_map(column).collect(), ..Self::default() }
    }

    pub(super) fn column(&self, name: &str) -> Option<&StoredColumn> {
        let exact = self.columns.iter().find(|column| column.name == name);
        if exact.is_some() || !self.is_mysql {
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

    /// Restricts the values of a sink's key columns, so that the table merges no different keys.
    pub(super) fn declare_key(&mut self, key: &[Field]) -> Result<(), String> {
        for Field { name, data_type } in key {
            let Some(column) = self.column(name) else { continue };
            let key_form = KeyForm::of(&data_type.kind, column, self).ok_or_else(|| {
                format!(
                    "key column `{name}` is declared as {data_type}, and its type {} in the database could merge \
                     different keys. Declare the matching type and convert the values in the query, or declare \
                     STRING and give the column a string type",
                    column.data_type
                )
            })?;

            let stored_name = column.name.clone();
            if let Some(column) = self.columns.iter_mut().find(|column| column.name == stored_name) {
                column.key_form = key_form;
            }
        }
        Ok(())
    }

    /// The columns for these fields. The server reports a column that the table lacks.
    pub(super) fn written_columns(&self, fields: &[Field]) -> Vec<WrittenColumn> {
        let written = |Field { name, .. }: &Field| {
            let column = self.column(name);
            let data_type = column.map_or("unknown", |column| &column.data_type);
            WrittenColumn {
                stored_type: column.map_or(StoredType::Other, |column| column.stored_type.clone()),
                description: format!("table {}: column `{name}` of type {data_type}", self.name),
                is_padded: data_type.starts_with("char(") || data_type.starts_with("character("),
                key_form: column.map_or(KeyForm::Any, |column| column.key_form.clone()),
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
    /// Whether trailing spaces are no part of the column's values.
    is_padded: bool,
    key_form: KeyForm,
}

impl WrittenColumn {
    /// Rejects a value that the column cannot store exactly, and a key that it could merge with another one.
    #[inline]
    pub(super) fn check(&self, fit: Option<Fit>, cells: &TypedArray<'_>, row: usize) -> OperatorResult<()> {
        match fit {
            None => Err(self.misfit_error(cells, row, "")),
            Some(Fit::Rounded) if !self.is_padded => {
                Err(self.misfit_error(cells, row, self.inexact_remedy()))
            }
            Some(_) if !self.key_form.accepts(cells, row) => {
                Err(self.misfit_error(cells, row, &self.key_form.remedy()))
            }
            Some(_) => Ok(()),
        }
    }

    /// The end of the sentence about a value that the column would change.
    fn inexact_remedy(&self) -> &'static str {
        let scalar = match &self.stored_type {
            StoredType::Array(element) => element,
            scalar => scalar,
        };
        match scalar {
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
