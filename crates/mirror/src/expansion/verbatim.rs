//! Chooses the columns that a job copies in the database's own notation.
//!
//! SQL's types lack `NaN` as a DECIMAL, `infinity`, `24:00:00` and `0000-00-00`. Between databases of one kind, the
//! job therefore declares such a column as STRING, and the target parses the text that the source has printed.
//!
//! Invariant: no expression reads a verbatim column, and it has the same type in all shards and in the target.

use std::collections::BTreeMap;

use streamkeeper_db_client::mysql::Address;
use streamkeeper_types::schema::{MAX_LENGTH, TypeKind};

use super::identifier;
use super::transform::{Output, Shard};
use crate::definition::{Definition, Engine, SinkKind};
use crate::schema::Column;
use crate::types::ColumnType;

/// The verbatim columns of one target, by name.
#[derive(Debug, Clone, Default)]
pub(super) struct VerbatimColumns(BTreeMap<String, VerbatimColumn>);

#[derive(Debug, Clone)]
struct VerbatimColumn {
    column_type: ColumnType,
    /// The SQL type that has all values of `column_type`.
    declared: TypeKind,
}

impl VerbatimColumns {
    /// Chooses among a target's `columns`. A geometry that is not verbatim becomes a string, which holds its JSON.
    pub(super) fn choose(definition: &Definition, columns: &mut [Column], shards: &[Shard<'_>]) -> Self {
        let mut chosen = BTreeMap::new();
        for column in columns {
            let is_key = shards.iter().any(|shard| shard.key.contains(&column.name));
            let declared = verbatim_type(definition, &column.column_type, is_key)
                .filter(|_| shards.iter().all(|shard| is_only_copied(shard, column)));
            if let Some(declared) = declared {
                let column_type = column.column_type.clone();
                chosen.insert(column.name.clone(), VerbatimColumn { column_type, declared });
            } else if matches!(column.column_type, ColumnType::Geometry(_)) {
                column.column_type = ColumnType::String;
            }
        }
        Self(chosen)
    }

    /// The SQL type of a target's column, if it is verbatim. It is not if the target has retained an older type.
    pub(super) fn declared_type(&self, column: &Column) -> Option<&TypeKind> {
        let verbatim = self.0.get(&column.name)?;
        (verbatim.column_type == column.column_type).then_some(&verbatim.declared)
    }
}

/// Whether the job passes MySQL's `timestamp` on as its text in UTC. The sink must then be in UTC too.
pub(super) fn has_verbatim_timestamps(definition: &Definition) -> bool {
    let url = definition.sink.options.get("url").map_or("", String::as_str);
    let zone = Address::time_zone_parameter(url.trim_start_matches("jdbc:mysql:"));
    common_engine(definition) == Some(Engine::MySql) && zone.is_none_or(|(_, name)| name == "UTC")
}

/// The kind of both databases, if the job may copy columns verbatim.
fn common_engine(definition: &Definition) -> Option<Engine> {
    let engine = definition.source.engine;
    // A column becomes verbatim, or stops being so, by a new snapshot.
    (definition.sink.kind == SinkKind::Database(engine) && definition.source.takes_snapshot())
        .then_some(engine)
}

/// The SQL type that has all values of a column, unless that is its usual one.
fn verbatim_type(definition: &Definition, column_type: &ColumnType, is_key: bool) -> Option<TypeKind> {
    use ColumnType::{Date, Decimal, Geometry, Native, Time, Timestamp, TimestampLtz};

    let text = TypeKind::Varchar(MAX_LENGTH);
    match (common_engine(definition)?, column_type) {
        (_, Date | Timestamp(_)) | (Engine::Postgres, Decimal(..) | Time | TimestampLtz(_)) => Some(text),
        // A sink takes a padded key only as CHAR.
        (Engine::Postgres, Native(declared)) if is_key => {
            declared.strip_prefix("character(")?.strip_suffix(')')?.parse().ok().map(TypeKind::Char)
        }
        (Engine::MySql, TimestampLtz(_)) => has_verbatim_timestamps(definition).then_some(text),
        (Engine::MySql, Geometry(_)) => Some(TypeKind::Varbinary(MAX_LENGTH)),
        _ => None,
    }
}

/// The name of the source column that an output copies, if it does nothing else.
pub(super) fn copied_column(output: &Output) -> Option<&String> {
    output.value.inputs.first().filter(|name| identifier(name) == output.value.sql)
}

/// Whether a shard fills a target's column only with source columns of the same type, which nothing else reads.
fn is_only_copied(shard: &Shard<'_>, column: &Column) -> bool {
    let outputs = || shard.branches.iter().flat_map(|branch| &branch.outputs);
    let is_read_elsewhere = |source: &String| {
        let others = outputs().filter(|output| output.column.name != column.name);
        let conditions = shard.branches.iter().flat_map(|branch| &branch.conditions);
        others.map(|output| &output.value).chain(conditions).any(|value| value.inputs.contains(source))
    };

    outputs().filter(|output| output.column.name == column.name).all(|output| {
        let Some(source) = copied_column(output) else { return false };
        output.column.column_type == column.column_type
            && !shard.table.overridden_types.contains_key(source)
            && !is_read_elsewhere(source)
    })
}
