//! Groups the source tables by their targets, and derives each target's columns.
//!
//! Invariant: a target has the columns of all its shards, in types that hold all their values, unless its
//! schema is frozen. Shards may therefore be altered one at a time.

use std::collections::BTreeMap;

use super::digest;
use super::transform::Shard;
use crate::definition::{Definition, Engine, Options, SchemaChangeBehavior, SinkKind};
use crate::error::{Error, Result};
use crate::schema::{Column, SourceTable, TableId, find_column};

const MAX_POSTGRES_NAME_BYTES: usize = 63;

/// A target table, and the source tables that are routed to it.
#[derive(Debug, Clone)]
pub(crate) struct Target<'a> {
    pub(crate) id: TableId,
    /// A digest of the pipeline's name and source, which marks the columns that it creates.
    pub(crate) owner: String,
    /// The columns that the job writes.
    pub(crate) columns: Vec<Column>,
    pub(crate) key: Vec<String>,
    pub(crate) partition_keys: Vec<String>,
    pub(crate) properties: Options,
    pub(crate) shards: Vec<Shard<'a>>,
}

/// Each target of the captured tables, or why it cannot be written.
pub(crate) fn targets<'a>(definition: &Definition, tables: &'a [SourceTable]) -> Vec<Result<Target<'a>>> {
    let mut sources: BTreeMap<TableId, Vec<&SourceTable>> = BTreeMap::new();
    for table in tables {
        for target in definition.targets_of(&table.id) {
            sources.entry(target).or_default().push(table);
        }
    }
    sources.into_iter().map(|(id, tables)| Target::merge(definition, id, &tables)).collect()
}

impl<'a> Target<'a> {
    fn merge(definition: &Definition, id: TableId, tables: &[&'a SourceTable]) -> Result<Self> {
        let mut shards = Vec::new();
        for table in tables {
            let context = |error: Error| error.context(format_args!("cannot mirror {}", table.id));
            shards.push(Shard::of(definition, table).map_err(context)?);
        }

        let mut columns: Vec<Column> = Vec::new();
        for output in shards.iter().flat_map(|shard| &shard.branches).flat_map(|branch| &branch.outputs) {
            match columns.iter_mut().find(|column| column.name == output.column.name) {
                Some(column) => column.column_type = column.column_type.widened(&output.column.column_type),
                None => columns.push(output.column.clone()),
            }
        }

        let first = &shards[0];
        if let Some(other) = shards.iter().find(|shard| shard.key != first.key) {
            return Err(Error::invalid(format!(
                "cannot merge {} and {} into {id}: their primary keys differ. Set `primary-keys` in a transform",
                first.table.id, other.table.id
            )));
        }
        // A topic retains the changes of all rows with a key.
        if let [first, second, ..] = &shards[..]
            && definition.sink.kind != SinkKind::Kafka
            && shards.iter().any(|shard| !shard.has_declared_key)
        {
            let key = first.key.join(", ");
            return Err(Error::invalid(format!(
                "cannot merge {} and {} into {id}: rows with the same key would replace each other. Add a transform \
                 for these tables with `projection: \\*, __schema_name__ || '.' || __table_name__ AS shard` and \
                 `primary-keys: shard, {key}`, or with `primary-keys: {key}` if no two tables share a key",
                first.table.id, second.table.id
            )));
        }

        let mut properties = definition.sink.table_properties.clone();
        properties.extend(first.properties.clone());
        let source = ["hostname", "port", "database-name"].map(|option| definition.source.option(option));
        let target = Self {
            id,
            owner: digest(&(&definition.name, source)),
            columns,
            key: first.key.clone(),
            partition_keys: first.partition_keys.clone(),
            properties,
            shards,
        };
        target.check_names(definition.sink.kind)?;
        Ok(target)
    }

    fn check_names(&self, sink: SinkKind) -> Result<()> {
        let is_valid = |name: &String| match sink {
            SinkKind::Database(Engine::Postgres) => {
                !name.contains('.') && name.len() <= MAX_POSTGRES_NAME_BYTES
            }
            SinkKind::Database(Engine::MySql) => !name.contains('.'),
            SinkKind::Iceberg => !name.contains(['/', '\\']) && !name.starts_with('.'),
            SinkKind::Paimon => !name.contains(['/', '\\', '.', '$']),
            SinkKind::Kafka => {
                name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'))
            }
        };
        if is_valid(&self.id.schema) && is_valid(&self.id.name) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "the sink does not support the name {}. Choose another one with a `route`",
            self.id
        )))
    }

    pub(crate) fn column_before(&self, column: &Column) -> Option<&str> {
        self.columns.windows(2).find(|pair| pair[1].name == column.name).map(|pair| pair[0].name.as_str())
    }

    /// Restricts the change from the columns that the job has written so far.
    pub(crate) fn evolve_from(&mut self, previous: &[Column], behavior: SchemaChangeBehavior) {
        match behavior {
            SchemaChangeBehavior::Evolve | SchemaChangeBehavior::TryEvolve => {}
            SchemaChangeBehavior::Ignore => self.columns = previous.to_vec(),
            // Under `exception`, only the user's edits of the pipeline get here.
            SchemaChangeBehavior::Lenient | SchemaChangeBehavior::Exception => {
                for column in &mut self.columns {
                    if let Some(before) = find_column(previous, &column.name)
                        && before.column_type.holds(&column.column_type)
                    {
                        column.column_type = before.column_type.clone();
                    }
                }
            }
        }
    }

    /// Whether the columns after the first `count` were NULL in all rows when the source added them.
    pub(super) fn has_only_empty_columns_after(&self, count: usize) -> bool {
        let ([shard], Some(added)) = (&self.shards[..], self.columns.get(count..)) else { return false };
        !shard.is_transformed
            && added.iter().all(|column| !shard.table.prefilled_columns.contains(&column.name))
    }
}
