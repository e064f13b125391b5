//! Table definitions (columns, watermark, primary key, options), validated by Flink's rules.

use std::collections::HashSet;

use sqlparser::ast::{Expr, FunctionArguments, Ident, Spanned as _};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::intrinsics::is_proctime_name;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{
    ColumnDef, ColumnKind, CreateTable, Distribution, PrimaryKey, Watermark,
};
use streamkeeper_types::schema::{DataType, TypeKind};

type Result<T> = std::result::Result<T, SqlError>;

/// A column of a table.
#[derive(Debug, Clone, PartialEq)]
pub struct Column {
    /// The case-sensitive column name.
    pub name: String,
    /// The column's type. `None` for a computed column until the binder has set it.
    pub data_type: Option<DataType>,
    /// Whether the column is physical, computed or metadata.
    pub source: ColumnSource,
    /// The text of the `COMMENT` clause.
    pub comment: Option<String>,
}

/// The kind of a column: physical, computed or metadata.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "a table has few columns")]
pub enum ColumnSource {
    /// A field of the record that the connector reads or writes.
    Physical,
    /// An expression over the other columns.
    Computed(Expr),
    /// Metadata that the connector provides.
    Metadata {
        /// The connector's metadata key. If `None`, the column's name is the key.
        key: Option<String>,
        /// Whether the column is read-only, so that INSERT omits it.
        is_virtual: bool,
    },
}

/// `PRIMARY KEY … NOT ENFORCED`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UniqueKey {
    /// The constraint's name. As in Flink, the default is derived from the column names.
    pub name: String,
    /// The key columns, which are physical and NOT NULL.
    pub columns: Vec<String>,
}

/// A table definition in the catalog.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct CatalogTable {
    /// The table's columns, in order.
    pub columns: Vec<Column>,
    /// The `WATERMARK FOR` clause.
    pub watermark: Option<Watermark>,
    /// The `PRIMARY KEY` constraint.
    pub primary_key: Option<UniqueKey>,
    /// The columns of the `PARTITIONED BY` clause.
    pub partition_keys: Vec<Ident>,
    /// The `DISTRIBUTED BY` clause.
    pub distribution: Option<Distribution>,
    /// The connection in the `USING CONNECTION` clause. Its options are not among the table's.
    pub connection: Option<super::ObjectPath>,
    /// The options of the `WITH` clause, in declaration order.
    pub options: Vec<(String, String)>,
    /// The text of the `COMMENT` clause.
    pub comment: Option<String>,
    /// The index of the session's registered stream that provides the rows, if no connector does.
    pub stream: Option<usize>,
    /// The defining query, if this is a materialized table.
    pub materialized: Option<super::MaterializedTableDefinition>,
}

impl Column {
    pub(super) fn new(def: &ColumnDef) -> Self {
        let (data_type, source) = match &def.kind {
            ColumnKind::Physical(data_type) => (Some(data_type.data_type.clone()), ColumnSource::Physical),
            ColumnKind::Computed(expr) => {
                let proctime =
                    is_proctime(expr).then(|| DataType::from(TypeKind::TimestampLtz(3)).not_null());
                (proctime, ColumnSource::Computed(expr.clone()))
            }
            ColumnKind::Metadata { data_type, key, is_virtual } => {
                let source = ColumnSource::Metadata { key: key.clone(), is_virtual: *is_virtual };
                (Some(data_type.data_type.clone()), source)
            }
        };
        Self { name: def.name.value.clone(), data_type, source, comment: def.comment.clone() }
    }

    /// True for `PROCTIME()`: the processing-time attribute.
    pub(crate) fn is_proctime(&self) -> bool {
        matches!(&self.source, ColumnSource::Computed(expr) if is_proctime(expr))
    }

    /// False for columns that INSERT cannot write: computed and virtual metadata columns.
    pub fn is_persisted(&self) -> bool {
        match self.source {
            ColumnSource::Physical => true,
            ColumnSource::Computed(_) => false,
            ColumnSource::Metadata { is_virtual, .. } => !is_virtual,
        }
    }
}

/// True for a call `PROCTIME()`.
fn is_proctime(expr: &Expr) -> bool {
    let Expr::Function(function) = expr else { return false };
    let no_args = match &function.args {
        FunctionArguments::None => true,
        FunctionArguments::List(list) => list.args.is_empty(),
        FunctionArguments::Subquery(_) => false,
    };
    no_args && is_proctime_name(&function.name.to_string())
}

impl CatalogTable {
    /// The table that the statement declares, ignoring its LIKE clause.
    pub(super) fn new(create: &CreateTable) -> Result<Self> {
        let mut table = Self {
            watermark: create.watermark.clone(),
            partition_keys: create.partitioned_by.clone(),
            distribution: create.distributed_by.clone(),
            options: create.options.clone(),
            comment: create.comment.clone(),
            ..Self::default()
        };
        for def in &create.columns {
            table.push(def)?;
        }
        if let Some(key) = &create.primary_key {
            table.set_primary_key(key)?;
        }
        Ok(table)
    }

    /// Looks up a column by name.
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// The value of an option.
    pub fn option(&self, key: &str) -> Option<&str> {
        self.options.iter().find(|(k, _)| k == key).map(|(_, value)| value.as_str())
    }

    /// Sets the type of a computed column.
    pub fn set_type(&mut self, column: &str, data_type: DataType) {
        if let Some(column) = self.columns.iter_mut().find(|c| c.name == column) {
            column.data_type = Some(data_type);
        }
    }

    /// True when the watermark is declared on this column.
    pub fn is_rowtime(&self, column: &str) -> bool {
        matches!(&self.watermark, Some(Watermark { column: path, .. }) if path.len() == 1 && path[0].value == column)
    }

    pub(super) fn push(&mut self, def: &ColumnDef) -> Result<()> {
        if self.column(&def.name.value).is_some() {
            let message = format!("column `{}` is defined twice", def.name.value);
            return Err(SqlError::validation(message, def.name.span));
        }
        self.columns.push(Column::new(def));
        Ok(())
    }

    /// Validates and sets the primary key, and makes its columns NOT NULL.
    pub(super) fn set_primary_key(&mut self, key: &PrimaryKey) -> Result<()> {
        let span = key.columns.first().map_or(Span::empty(), |c| c.span);
        // Allow an enforced key on a table without options: it may be a plain table, which enforces its key.
        if key.enforced && self.has_connector_options() {
            let message = "a PRIMARY KEY must be NOT ENFORCED, because Streamkeeper does not own the data and \
             cannot check it; write PRIMARY KEY (…) NOT ENFORCED";
            return Err(SqlError::validation(message, span));
        }

        let mut seen = HashSet::new();
        for name in &key.columns {
            if !seen.insert(&name.value) {
                let message = format!("column `{}` appears twice in the primary key", name.value);
                return Err(SqlError::validation(message, name.span));
            }
            let Some(column) = self.columns.iter_mut().find(|c| c.name == name.value) else {
                let message = format!("primary key column `{}` is not defined in the table", name.value);
                return Err(SqlError::validation(message, name.span));
            };
            if column.source != ColumnSource::Physical {
                let message = format!(
                    "primary key column `{}` is not physical; a primary key cannot contain computed \
                     or metadata columns",
                    name.value
                );
                return Err(SqlError::validation(message, name.span));
            }
            if let Some(data_type) = &mut column.data_type {
                data_type.nullable = false;
            }
        }
        let columns: Vec<String> = key.columns.iter().map(|c| c.value.clone()).collect();
        let name = key.name.as_ref().map_or_else(|| format!("PK_{}", columns.join("_")), |n| n.value.clone());
        self.primary_key = Some(UniqueKey { name, columns });
        Ok(())
    }

    /// Runs the validations that do not need the types of computed columns.
    pub(super) fn check(&self) -> Result<()> {
        if self.connection.is_some() && self.option("connector").is_none() {
            return Err(SqlError::validation(
                "a table that uses a connection needs a 'connector'",
                Span::empty(),
            ));
        }
        for key in &self.partition_keys {
            let is_physical = self.column(&key.value).is_some_and(|c| c.source == ColumnSource::Physical);
            if !is_physical {
                let message =
                    format!("partition column `{}` is not a physical column of the table", key.value);
                return Err(SqlError::validation(message, key.span));
            }
        }
        for key in self.distribution.iter().flat_map(|d| &d.columns) {
            if self.column(&key.value).is_none() {
                let message = format!("bucket column `{}` is not defined in the table", key.value);
                return Err(SqlError::validation(message, key.span));
            }
        }
        self.check_watermark()
    }

    /// Checks that the rowtime column exists and is a timestamp with at most millisecond precision. A
    /// computed column that has no type yet is accepted.
    ///
    /// # Errors
    /// When the watermark declaration is invalid.
    pub fn check_watermark(&self) -> Result<()> {
        let Some(Watermark { column: path, expr }) = &self.watermark else { return Ok(()) };
        let Some(first) = path.first() else { return Ok(()) };
        let rowtime_name: Vec<&str> = path.iter().map(|p| p.value.as_str()).collect();
        let rowtime_name = rowtime_name.join(".");
        let undefined_error = |part: &Ident| {
            let columns: Vec<String> = self.columns.iter().map(|c| format!("`{}`", c.name)).collect();
            let message = format!(
                "the rowtime column `{rowtime_name}` of the watermark is not defined in the table, which has {}",
                columns.join(", ")
            );
            SqlError::validation(message, part.span)
        };
        let column = self.column(&first.value).ok_or_else(|| undefined_error(first))?;
        if column.is_proctime() {
            let message =
                format!("a watermark cannot be declared on the processing-time column `{rowtime_name}`");
            return Err(SqlError::validation(message, first.span));
        }

        let Some(mut data_type) = column.data_type.as_ref() else { return Ok(()) };
        for part in &path[1..] {
            let TypeKind::Row(fields) = &data_type.kind else { return Err(undefined_error(part)) };
            let field = fields.iter().find(|f| f.name == part.value).ok_or_else(|| undefined_error(part))?;
            data_type = &field.data_type;
        }

        match data_type.kind {
            TypeKind::Timestamp(0..=3) | TypeKind::TimestampLtz(0..=3) => {}
            _ => {
                let message = format!(
                    "the rowtime column `{rowtime_name}` of the watermark must be TIMESTAMP(p) or TIMESTAMP_LTZ(p) with p from 0 \
                     to 3, but is {data_type}"
                );
                return Err(SqlError::validation(message, first.span));
            }
        }
        if matches!(expr, Expr::Value(_)) {
            let message = "the watermark expression must be a timestamp, such as `ts - INTERVAL '5' SECOND`";
            return Err(SqlError::validation(message, expr.span()));
        }
        Ok(())
    }
}

/// Adds `changes` to `options`, overwriting existing keys.
pub(super) fn set_options(options: &mut Vec<(String, String)>, changes: &[(String, String)]) {
    for (key, value) in changes {
        match options.iter_mut().find(|(k, _)| k == key) {
            Some(option) => option.1.clone_from(value),
            None => options.push((key.clone(), value.clone())),
        }
    }
}
