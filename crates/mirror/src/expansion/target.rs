//! Groups the source tables by their targets, and derives each target's columns.
//!
//! Invariant: a target has the columns of all its shards, in types that hold all their values, unless its
//! schema is frozen. Shards may therefore be altered one at a time.

use std::collections::BTreeMap;

use super::collisions::check_disjoint_keys;
use super::names::name_problems;
use super::ownership::owner_id;
use super::transform::Shard;
use super::verbatim::{VerbatimColumns, copied_column};
use crate::definition::{Definition, Options, SchemaChangeBehavior, SinkKind};
use crate::error::{Error, Result};
use crate::schema::{Column, OriginalType, SourceTable, TableId, find_column};
use crate::types::ColumnType;

/// A target table, and the source tables that are routed to it.
#[derive(Debug, Clone)]
pub(crate) struct Target<'a> {
    pub(crate) id: TableId,
    /// The id with which the pipeline claims the target, and marks the columns that it creates.
    pub(crate) owner: String,
    /// The columns that the job writes.
    pub(crate) columns: Vec<Column>,
    pub(crate) key: Vec<String>,
    pub(crate) partition_keys: Vec<String>,
    pub(crate) properties: Options,
    pub(crate) shards: Vec<Shard<'a>>,
    /// Whether the job must detect shards that share a key. Without a snapshot, their keys are disjoint.
    pub(super) checks_collisions: bool,
    pub(super) verbatim: VerbatimColumns,
}

/// Each target of the captured tables, or why it cannot be written.
pub(crate) fn targets<'a>(definition: &Definition, tables: &'a [SourceTable]) -> Vec<Result<Target<'a>>> {
    let mut sources: BTreeMap<TableId, Vec<&SourceTable>> = BTreeMap::new();
    let mut topics = BTreeMap::new();
    for table in tables {
        for mut target in definition.targets_of(&table.id) {
            // `a.b` and `c` name the same topic as `a` and `b.c`, so their tables are merged.
            if definition.sink.kind == SinkKind::Kafka {
                target = topics.entry(target.dotted()).or_insert(target).clone();
            }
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
        for shard in &shards {
            for output in shard.branches.iter().flat_map(|branch| &branch.outputs) {
                let overridden =
                    copied_column(output).and_then(|name| shard.table.overridden_types.get(name));
                let column_type = overridden.unwrap_or(&output.column.column_type);
                match columns.iter_mut().find(|column| column.name == output.column.name) {
                    Some(column) => column.column_type = column.column_type.widened(column_type),
                    None => columns
                        .push(Column { name: output.column.name.clone(), column_type: column_type.clone() }),
                }
            }
        }

        let first = &shards[0];
        if let Some(other) = shards.iter().find(|shard| shard.key != first.key) {
            return Err(Error::invalid(format!(
                "cannot merge {} and {} into {id}: their primary keys differ. Set `primary-keys` in a transform",
                first.table.id, other.table.id
            )));
        }
        if !definition.source.takes_snapshot() {
            check_disjoint_keys(&id, &shards)?;
        }
        // This also holds for a topic: compaction and consumers apply its records by key.
        if let [first, second, ..] = &shards[..]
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
        let verbatim = VerbatimColumns::choose(definition, &mut columns, &shards);
        let target = Self {
            id,
            owner: owner_id(definition),
            columns,
            key: first.key.clone(),
            partition_keys: first.partition_keys.clone(),
            properties,
            checks_collisions: shards.len() > 1 && definition.source.takes_snapshot(),
            shards,
            verbatim,
        };

        let problems = name_problems(&target, definition.sink.kind);
        if problems.is_empty() {
            return Ok(target);
        }
        let lines =
            problems.iter().map(|problem| format!("cannot prepare the target {}: {problem}", target.id));
        Err(Error::invalid(Vec::from_iter(lines).join("\n")))
    }

    /// The source's own type of a column that all shards copy unchanged from columns of that type.
    pub(crate) fn original_type(&self, column: &Column) -> Option<&'a OriginalType> {
        let mut originals = Vec::new();
        for shard in &self.shards {
            let table = shard.table;
            let outputs = shard.branches.iter().flat_map(|branch| &branch.outputs);
            for output in outputs.filter(|output| output.column.name == column.name) {
                let source_column = copied_column(output).filter(|_| output.column == *column)?;
                originals.push(table.original_types.get(source_column)?);
            }
        }
        let first = *originals.first()?;
        originals.iter().all(|original| *original == first).then_some(first)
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

    /// Rejects a column that has retained a type to which its values cannot be converted.
    pub(crate) fn check_conversions(&self) -> Result<()> {
        let branches = self.shards.iter().flat_map(|shard| &shard.branches);
        for output in branches.flat_map(|branch| &branch.outputs) {
            let Some(column) = find_column(&self.columns, &output.column.name) else { continue };
            let is_convertible = match (&output.column.column_type, &column.column_type) {
                (_, ColumnType::Geometry(_)) => self.verbatim.declared_type(column).is_some(),
                (from @ ColumnType::Array(_), to) | (from, to @ ColumnType::Array(_)) => to.holds(from),
                _ => true,
            };
            if !is_convertible {
                return Err(Error::invalid(format!(
                    "its column `{}` cannot hold the values of the source's new type. Set `schema.change.behavior` \
                     to `evolve`",
                    column.name
                )));
            }
        }
        Ok(())
    }

    /// Whether the columns after the first `count` were NULL in all rows when the source added them.
    pub(super) fn has_only_empty_columns_after(&self, count: usize) -> bool {
        let ([shard], Some(added)) = (&self.shards[..], self.columns.get(count..)) else { return false };
        !shard.is_transformed
            && added.iter().all(|column| !shard.table.prefilled_columns.contains(&column.name))
    }
}
