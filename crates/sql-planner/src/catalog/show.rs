//! Formats the output of `SHOW CREATE TABLE`, `SHOW CREATE VIEW` and `DESCRIBE` as Flink does.

use std::fmt::Write as _;
use std::ops::ControlFlow;

use sqlparser::ast::{Expr, Ident, VisitorMut};
use streamkeeper_sql_parser::parser::{quote, to_sql, walk};
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind};

use super::table::{CatalogTable, Column, ColumnSource};
use super::{CatalogView, ObjectPath};

/// A row of `DESCRIBE`. The fields are Flink's columns, in order; the `comment` column is shown only if some
/// column has a comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DescribeRow {
    /// The column's name.
    pub name: String,
    /// The column's type, followed by `*ROWTIME*` or `*PROCTIME*` for a time attribute.
    pub data_type: String,
    /// Whether the column is nullable.
    pub nullable: bool,
    /// The primary key that includes the column, such as `PRI(a, b)`.
    pub key: Option<String>,
    /// The `extras` column, such as `AS expression` or `METADATA FROM 'key' VIRTUAL`.
    pub extras: Option<String>,
    /// The watermark expression, for the rowtime column.
    pub watermark: Option<String>,
    /// The column's comment.
    pub comment: Option<String>,
}

/// Encloses a name in backquotes.
pub(super) fn quoted_name(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

fn quoted_names<'a>(columns: impl IntoIterator<Item = &'a str>) -> String {
    let columns: Vec<String> = columns.into_iter().map(quoted_name).collect();
    columns.join(", ")
}

/// Formats an expression with all of its column names in backquotes.
pub(super) fn quoted_expression(expr: &Expr) -> String {
    struct IdentifierQuoter;
    impl VisitorMut for IdentifierQuoter {
        type Break = ();
        fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
            let quote = |ident: &mut Ident| ident.quote_style = Some('`');
            match expr {
                Expr::Identifier(ident) => quote(ident),
                Expr::CompoundIdentifier(parts) => parts.iter_mut().for_each(quote),
                _ => {}
            }
            ControlFlow::Continue(())
        }
    }
    let mut expr = expr.clone();
    let _ = walk::visit_mut(&mut expr, &mut IdentifierQuoter);
    to_sql(&expr)
}

/// Whether type names are printed in their long or short form.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TypeNameStyle {
    /// The full type names, as `SHOW CREATE TABLE` prints them.
    Long,
    /// The usual abbreviations, such as `STRING`.
    Short,
}

fn type_text(data_type: &DataType, style: TypeNameStyle) -> String {
    let text = |data_type| type_text(data_type, style);
    let long = style == TypeNameStyle::Long;
    let text = match &data_type.kind {
        TypeKind::Varchar(MAX_LENGTH) if long => format!("VARCHAR({MAX_LENGTH})"),
        TypeKind::Varbinary(MAX_LENGTH) if long => format!("VARBINARY({MAX_LENGTH})"),
        TypeKind::TimestampLtz(precision) if long => {
            format!("TIMESTAMP({precision}) WITH LOCAL TIME ZONE")
        }
        TypeKind::Array(item) => format!("ARRAY<{}>", text(item)),
        TypeKind::Multiset(item) => format!("MULTISET<{}>", text(item)),
        TypeKind::Map(key, value) => format!("MAP<{}, {}>", text(key), text(value)),
        TypeKind::Row(fields) => {
            let fields: Vec<String> =
                fields.iter().map(|f| format!("{} {}", quoted_name(&f.name), text(&f.data_type))).collect();
            format!("ROW<{}>", fields.join(", "))
        }
        kind => kind.to_string(),
    };
    if data_type.nullable { text } else { format!("{text} NOT NULL") }
}

fn metadata_clause(key: Option<&String>, is_virtual: bool) -> String {
    let mut out = "METADATA".to_string();
    if let Some(key) = key {
        let _ = write!(out, " FROM {}", quote(key));
    }
    if is_virtual {
        out.push_str(" VIRTUAL");
    }
    out
}

fn column_definition(column: &Column, style: TypeNameStyle) -> String {
    let mut out = format!("{} ", quoted_name(&column.name));
    let data_type = column.data_type.as_ref().map(|t| type_text(t, style)).unwrap_or_default();
    match &column.source {
        ColumnSource::Physical => out.push_str(&data_type),
        ColumnSource::Computed(expr) => {
            let _ = write!(out, "AS {}", quoted_expression(expr));
        }
        ColumnSource::Metadata { key, is_virtual } => {
            let _ = write!(out, "{data_type} {}", metadata_clause(key.as_ref(), *is_virtual));
        }
    }
    if let Some(comment) = &column.comment {
        let _ = write!(out, " COMMENT {}", quote(comment));
    }
    out
}

impl CatalogTable {
    /// The text of `SHOW CREATE TABLE`.
    pub fn show_create(&self, path: &ObjectPath, temporary: bool) -> String {
        if let Some(materialized) = &self.materialized {
            return self.create_statement(
                &format!("CREATE MATERIALIZED TABLE {}", path.quoted()),
                TypeNameStyle::Long,
            ) + &materialized.trailing_clauses();
        }
        let temporary = if temporary { "TEMPORARY " } else { "" };
        self.create_statement(&format!("CREATE {temporary}TABLE {}", path.quoted()), TypeNameStyle::Long)
    }

    /// A human-readable CREATE TABLE statement named `table`, with short type names and a final semicolon.
    pub fn declaration(&self, table: &str) -> String {
        format!(
            "{};",
            self.create_statement(&format!("CREATE TABLE {}", quoted_name(table)), TypeNameStyle::Short)
                .trim_end()
        )
    }

    fn create_statement(&self, prefix: &str, style: TypeNameStyle) -> String {
        let mut elements: Vec<String> =
            self.columns.iter().map(|column| column_definition(column, style)).collect();
        if let Some(watermark) = &self.watermark {
            let column: Vec<String> = watermark.column.iter().map(|c| quoted_name(&c.value)).collect();
            elements.push(format!(
                "WATERMARK FOR {} AS {}",
                column.join("."),
                quoted_expression(&watermark.expr)
            ));
        }
        if let Some(key) = &self.primary_key {
            let columns = quoted_names(key.columns.iter().map(String::as_str));
            elements
                .push(format!("CONSTRAINT {} PRIMARY KEY ({columns}) NOT ENFORCED", quoted_name(&key.name)));
        }

        let mut out = format!("{prefix} (\n  {}\n)\n", elements.join(",\n  "));
        if let Some(comment) = &self.comment {
            let _ = writeln!(out, "COMMENT {}", quote(comment));
        }
        if let Some(distribution) = &self.distribution {
            out.push_str("DISTRIBUTED");
            if !distribution.columns.is_empty() {
                let columns = quoted_names(distribution.columns.iter().map(|c| c.value.as_str()));
                let _ = write!(out, " BY {}({columns})", distribution.algorithm.as_deref().unwrap_or(""));
            }
            if let Some(buckets) = distribution.buckets {
                let _ = write!(out, " INTO {buckets} BUCKETS");
            }
            out.push('\n');
        }
        if !self.partition_keys.is_empty() {
            let columns = quoted_names(self.partition_keys.iter().map(|c| c.value.as_str()));
            let _ = writeln!(out, "PARTITIONED BY ({columns})");
        }
        if let Some(connection) = &self.connection {
            let _ = writeln!(out, "USING CONNECTION {}", connection.quoted());
        }
        if !self.options.is_empty() {
            let mut options: Vec<String> = self
                .options
                .iter()
                .map(|(key, value)| format!("  {} = {}", quote(key), quote(value)))
                .collect();
            options.sort_unstable();
            let _ = writeln!(out, "WITH (\n{}\n)", options.join(",\n"));
        }
        out
    }

    /// The rows of `DESCRIBE`.
    pub fn describe(&self) -> Vec<DescribeRow> {
        self.columns.iter().map(|column| self.describe_column(column)).collect()
    }

    fn describe_column(&self, column: &Column) -> DescribeRow {
        let is_rowtime = self.is_rowtime(&column.name);
        let suffix = if is_rowtime {
            " *ROWTIME*"
        } else if column.is_proctime() {
            " *PROCTIME*"
        } else {
            ""
        };
        let data_type = column.data_type.as_ref().map_or("UNKNOWN".to_string(), |t| t.kind.to_string());
        let key = self.primary_key.as_ref().filter(|key| key.columns.contains(&column.name));
        DescribeRow {
            name: column.name.clone(),
            data_type: format!("{data_type}{suffix}"),
            nullable: column.data_type.as_ref().is_none_or(|t| t.nullable),
            key: key.map(|key| format!("PRI({})", key.columns.join(", "))),
            extras: match &column.source {
                ColumnSource::Physical => None,
                ColumnSource::Computed(expr) => Some(format!("AS {}", quoted_expression(expr))),
                ColumnSource::Metadata { key, is_virtual } => {
                    Some(metadata_clause(key.as_ref(), *is_virtual))
                }
            },
            watermark: match &self.watermark {
                Some(watermark) if is_rowtime => Some(quoted_expression(&watermark.expr)),
                _ => None,
            },
            comment: column.comment.clone(),
        }
    }
}

impl CatalogView {
    /// The rows of `DESCRIBE`.
    pub fn describe(&self) -> Vec<DescribeRow> {
        let row = |field: &Field| DescribeRow {
            name: field.name.clone(),
            data_type: field.data_type.kind.to_string(),
            nullable: field.data_type.nullable,
            key: None,
            extras: None,
            watermark: None,
            comment: None,
        };
        self.schema.iter().flatten().map(row).collect()
    }

    /// The text of `SHOW CREATE VIEW`.
    pub fn show_create(&self, path: &ObjectPath, temporary: bool) -> String {
        let temporary = if temporary { "TEMPORARY " } else { "" };
        let mut out = format!("CREATE {temporary}VIEW {}", path.quoted());

        let resolved =
            self.schema.iter().flatten().filter(|_| !self.follows_database).map(|f| quoted_name(&f.name));
        let columns: Vec<String> = if self.columns.is_empty() {
            resolved.collect()
        } else {
            self.columns.iter().map(|c| quoted_name(c)).collect()
        };
        if !columns.is_empty() {
            let _ = write!(out, " (\n  {}\n)", columns.join(",\n  "));
        }

        out.push('\n');
        if let Some(comment) = &self.comment {
            let _ = writeln!(out, "COMMENT {}", quote(comment));
        }
        let _ = writeln!(out, "AS {}", self.text);
        out
    }
}
