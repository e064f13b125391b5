//! Executes `ALTER TABLE … ADD | DROP PARTITION` and `SHOW PARTITIONS`, and validates `ANALYZE TABLE`.
//!
//! Invariant: as in Flink's in-memory catalog, partitions are only metadata of the session. No statement here
//! reads, creates or deletes data, and scans ignore this metadata. A JAR catalog lists its own partitions.

use sqlparser::ast::{Expr, ObjectName, Spanned as _};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{AnalyzeColumns, PartitionValue, to_sql};

use super::{Catalog, CatalogObject, CatalogTable, ColumnSource, ObjectPath, Result};

/// A partition specification: the partition keys of a table in order, each with its value if one is given.
struct PartitionSpec {
    table: ObjectPath,
    values: Vec<(String, Option<String>)>,
}

impl PartitionSpec {
    /// The values of a specification that names exactly one partition.
    fn require_all_values(&self, name: &ObjectName) -> Result<Vec<String>> {
        let value = |(key, value): &(String, Option<String>)| {
            let missing =
                || format!("the partition of table `{}` needs a value for its key `{key}`", self.table);
            value.clone().ok_or_else(|| SqlError::validation(missing(), name.span()))
        };
        self.values.iter().map(value).collect()
    }

    fn matches(&self, partition: &[String]) -> bool {
        let mut pairs = self.values.iter().zip(partition);
        pairs.all(|((_, wanted), value)| wanted.as_ref().is_none_or(|wanted| wanted == value))
    }

    /// Formats a partition as `day=mon/hour=7`.
    fn partition_name(&self, partition: &[String]) -> String {
        let parts = self.values.iter().zip(partition).map(|((key, _), value)| format!("{key}={value}"));
        parts.collect::<Vec<_>>().join("/")
    }
}

impl Catalog {
    pub(super) fn add_partition(
        &mut self,
        name: &ObjectName,
        given: &[PartitionValue],
        if_not_exists: bool,
    ) -> Result<()> {
        self.set_partition(name, given, true, if_not_exists)
    }

    pub(super) fn drop_partition(
        &mut self,
        name: &ObjectName,
        given: &[PartitionValue],
        if_exists: bool,
    ) -> Result<()> {
        self.set_partition(name, given, false, if_exists)
    }

    /// Adds the partition if `should_exist`, and otherwise drops it. Fails if nothing changes, unless
    /// `allow_unchanged`.
    fn set_partition(
        &mut self,
        name: &ObjectName,
        given: &[PartitionValue],
        should_exist: bool,
        allow_unchanged: bool,
    ) -> Result<()> {
        let spec = self.partition_spec(name, given)?;
        let partition = spec.require_all_values(name)?;
        let table = &spec.table;
        let partition_name = spec.partition_name(&partition);

        let entry =
            self.database_mut(&table.parent()).and_then(|database| database.objects.get_mut(&table.object));
        let is_changed = entry.is_some_and(|entry| match should_exist {
            true => entry.partitions.insert(partition),
            false => entry.partitions.remove(&partition),
        });

        if is_changed || allow_unchanged {
            return Ok(());
        }
        let problem =
            if should_exist { "already exists; use IF NOT EXISTS" } else { "does not exist; use IF EXISTS" };
        Err(SqlError::catalog(format!("partition {partition_name} of table `{table}` {problem}"))
            .at(name.span()))
    }

    /// The names of a table's partitions that have the given values.
    pub fn partitions(&self, name: &ObjectName, given: &[PartitionValue]) -> Result<Vec<String>> {
        let spec = self.partition_spec(name, given)?;
        if let Some(jar) = self.jar_backed(&spec.table.catalog)
            && !self.is_temporary(&spec.table)
        {
            let stored = jar.catalog.partitions(&spec.table.database, &spec.table.object);
            let mut stored = jar.external.with_error_context(stored, name.span())?;
            stored.retain(|partition| spec.matches(partition));
            stored.sort_unstable();
            return Ok(stored.iter().map(|partition| spec.partition_name(partition)).collect());
        }

        let entry = if self.is_temporary(&spec.table) { None } else { self.permanent_entry(&spec.table) };
        let Some(entry) = entry else {
            let construct =
                "SHOW PARTITIONS of a temporary table, or of a table in a built-in external catalog,";
            return Err(SqlError::unsupported(construct, name.span()));
        };
        let found = entry.partitions.iter().filter(|partition| spec.matches(partition));
        Ok(found.map(|partition| spec.partition_name(partition)).collect())
    }

    /// Validates `ANALYZE TABLE`, which stores nothing: the planner gets its statistics from the connectors.
    pub fn check_analyze(
        &self,
        name: &ObjectName,
        partition: &[PartitionValue],
        columns: &AnalyzeColumns,
    ) -> Result<()> {
        let (path, table) = self.resolve_table_for("ANALYZE TABLE", name)?;
        if !partition.is_empty() {
            self.partition_spec(name, partition)?;
        }
        let AnalyzeColumns::Some(columns) = columns else { return Ok(()) };
        for column in columns {
            if table.column(&column.value).is_none_or(|column| column.source != ColumnSource::Physical) {
                let message = format!("column `{}` is not a physical column of table `{path}`", column.value);
                return Err(SqlError::validation(message, column.span));
            }
        }
        Ok(())
    }

    fn resolve_table_for(&self, statement: &str, name: &ObjectName) -> Result<(ObjectPath, CatalogTable)> {
        let (path, object) = self.resolve(name)?;
        match object.into_owned() {
            CatalogObject::Table(table) => Ok((path, table)),
            other => Err(SqlError::validation(
                format!("`{path}` is a {}; {statement} needs a table", other.kind()),
                name.span(),
            )),
        }
    }

    fn partition_spec(&self, name: &ObjectName, given: &[PartitionValue]) -> Result<PartitionSpec> {
        let (path, table) = self.resolve_table_for("a partition statement", name)?;
        if table.partition_keys.is_empty() {
            return Err(SqlError::validation(format!("table `{path}` is not partitioned"), name.span()));
        }
        let mut values: Vec<_> = table.partition_keys.iter().map(|key| (key.value.clone(), None)).collect();
        for PartitionValue { column, value } in given {
            let Some((_, slot)) = values.iter_mut().find(|(key, _)| *key == column.value) else {
                let message = format!("'{}' is not a partition column of table '{path}'", column.value);
                return Err(SqlError::validation(message, column.span));
            };
            *slot = value.as_ref().map(value_text);
        }
        Ok(PartitionSpec { table: path, values })
    }
}

/// The text of a literal, without its quotes.
fn value_text(literal: &Expr) -> String {
    let text = match literal {
        Expr::Value(value) => value.value.clone().into_string(),
        Expr::TypedString(typed) => typed.value.value.clone().into_string(),
        _ => None,
    };
    text.unwrap_or_else(|| to_sql(literal))
}
