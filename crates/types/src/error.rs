//! Connector errors: invalid table definitions found during planning, and failed conversions between rows and
//! records.

/// An invalid table definition, or a row that cannot be converted to a record.
#[derive(Debug, thiserror::Error)]
pub enum ConnectorError {
    /// The table definition uses something unknown or unsupported.
    #[error("{0}")]
    InvalidTable(String),
    /// A catalog cannot create this table, because it exists.
    #[error("the table `{0}` already exists")]
    TableExists(String),
    /// A file or directory is missing or unreadable.
    #[error("{action} {path}: {reason}")]
    Io {
        /// The failed operation, such as `cannot list`.
        action: &'static str,
        /// The affected path.
        path: String,
        /// The underlying I/O error.
        reason: std::io::Error,
    },
    /// A record's field has no matching column.
    #[error("there is no column `{column}`; the columns are: {available}")]
    NoSuchColumn {
        /// The column's path, such as `address.street`.
        column: String,
        /// The available columns.
        available: String,
    },
    /// A column's type differs from that of the record's field.
    #[error("column `{column}`: {expected} is wanted, but it is {found}")]
    TypeMismatch {
        /// The column's path; `[]` denotes an element.
        column: String,
        /// The field's type.
        expected: String,
        /// The column's type.
        found: String,
    },
    /// A column has a NULL, but the record's field is not an `Option`.
    #[error(
        "column `{column}` is NULL in row {row} of a batch, but its type is {expected}; make the field an Option"
    )]
    NullValue {
        /// The column's path.
        column: String,
        /// The field's type.
        expected: String,
        /// The zero-based row index.
        row: usize,
    },
    /// A value is out of its type's range.
    #[error("column `{column}`: {value} is out of range for {data_type}")]
    OutOfRange {
        /// The column's path.
        column: String,
        /// The out-of-range value, as text.
        value: String,
        /// The type whose range is exceeded.
        data_type: String,
    },
}

impl ConnectorError {
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::InvalidTable(message.into())
    }

    /// Prefixes the error's column path with `outer`: an enclosing field, or `[]` for an element.
    pub(crate) fn with_path_prefix(mut self, outer: &str) -> Self {
        if let Self::NoSuchColumn { column, .. }
        | Self::TypeMismatch { column, .. }
        | Self::NullValue { column, .. }
        | Self::OutOfRange { column, .. } = &mut self
        {
            let dot = if column.is_empty() || column.starts_with('[') { "" } else { "." };
            column.insert_str(0, &format!("{outer}{dot}"));
        }
        self
    }

    /// Marks the expected type of a type mismatch as nullable.
    pub(crate) fn with_nullable_expected_type(mut self) -> Self {
        if let Self::TypeMismatch { column, expected, .. } = &mut self
            && column.is_empty()
        {
            expected.truncate(expected.strip_suffix(" NOT NULL").map_or(expected.len(), str::len));
        }
        self
    }
}
