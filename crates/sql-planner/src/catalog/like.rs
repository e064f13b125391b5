//! Implements `CREATE TABLE … LIKE base (…)`: which parts are inherited from the base table, and which of
//! them the new table may override.

use sqlparser::ast::Spanned as _;
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{ColumnKind, CreateTable, LikeFeature, LikeStrategy};

use super::table::{CatalogTable, Column, ColumnSource, set_options};

type Result<T> = std::result::Result<T, SqlError>;

/// The LIKE merge strategy of each feature. The default is Flink's: INCLUDING ALL OVERWRITING OPTIONS.
struct Strategies<'a>(&'a [(LikeStrategy, LikeFeature)]);

impl Strategies<'_> {
    fn of(&self, feature: LikeFeature) -> LikeStrategy {
        let find = |wanted| self.0.iter().rev().find(|(_, f)| *f == wanted).map(|(strategy, _)| *strategy);
        let default = match feature {
            LikeFeature::Options => LikeStrategy::Overwriting,
            _ => LikeStrategy::Including,
        };
        find(feature).or_else(|| find(LikeFeature::All)).unwrap_or(default)
    }
}

/// Merges the definition in `create` with that of its LIKE table, `base`.
pub(super) fn merge(
    base: &CatalogTable,
    create: &CreateTable,
    options: &[(LikeStrategy, LikeFeature)],
) -> Result<CatalogTable> {
    let strategies = Strategies(options);
    let span = create.name.span();
    let mut table = CatalogTable {
        columns: merge_columns(base, create, &strategies)?,
        options: merge_options(base, create, strategies.of(LikeFeature::Options), span)?,
        connection: base
            .connection
            .clone()
            .filter(|_| strategies.of(LikeFeature::Options) != LikeStrategy::Excluding),
        comment: create.comment.clone(),
        ..CatalogTable::default()
    };

    merge_watermark(&mut table, base, create, strategies.of(LikeFeature::Watermarks))?;
    merge_primary_key(&mut table, base, create, strategies.of(LikeFeature::Constraints), span)?;

    // As in Flink, EXCLUDING only lets the new table declare its own partition keys. If it declares none, it
    // still inherits those of the base table.
    let has_conflict = !base.partition_keys.is_empty() && !create.partitioned_by.is_empty();
    if has_conflict && strategies.of(LikeFeature::Partitions) == LikeStrategy::Including {
        return Err(conflict_error("partitions", "PARTITIONS", span));
    }

    let declares_partition_keys = !create.partitioned_by.is_empty();
    table.partition_keys =
        if declares_partition_keys { create.partitioned_by.clone() } else { base.partition_keys.clone() };
    let has_conflict = base.distribution.is_some() && create.distributed_by.is_some();
    if has_conflict && strategies.of(LikeFeature::Distribution) == LikeStrategy::Including {
        return Err(conflict_error("a distribution", "DISTRIBUTION", span));
    }
    table.distribution = create.distributed_by.clone().or_else(|| base.distribution.clone());
    Ok(table)
}

fn conflict_error(what: &str, feature: &str, span: Span) -> SqlError {
    let message = format!("the base table already has {what}; you might want EXCLUDING {feature}");
    SqlError::validation(message, span)
}

fn merge_columns(
    base: &CatalogTable,
    create: &CreateTable,
    strategies: &Strategies<'_>,
) -> Result<Vec<Column>> {
    let mut columns: Vec<Column> = Vec::new();
    for column in &base.columns {
        let is_excluded = |feature| strategies.of(feature) == LikeStrategy::Excluding;
        let skip = match column.source {
            ColumnSource::Physical => false,
            ColumnSource::Computed(_) => is_excluded(LikeFeature::Generated),
            ColumnSource::Metadata { .. } => is_excluded(LikeFeature::Metadata),
        };
        if !skip {
            columns.push(column.clone());
        }
    }

    for (i, def) in create.columns.iter().enumerate() {
        let name = &def.name.value;
        if create.columns[..i].iter().any(|other| other.name.value == *name) {
            return Err(SqlError::validation(format!("column `{name}` is defined twice"), def.name.span));
        }
        let Some(existing) = columns.iter_mut().find(|c| c.name == *name) else {
            columns.push(Column::new(def));
            continue;
        };
        let (feature, keyword) = match (&def.kind, &existing.source) {
            (ColumnKind::Computed(_), ColumnSource::Computed(_)) => (LikeFeature::Generated, "GENERATED"),
            (ColumnKind::Metadata { .. }, ColumnSource::Metadata { .. }) => {
                (LikeFeature::Metadata, "METADATA")
            }
            _ => {
                let message = SqlState::DuplicateColumn
                    .error(format!("a column `{name}` already exists in the base table"));
                return Err(SqlError::validation(message, def.name.span));
            }
        };
        if strategies.of(feature) != LikeStrategy::Overwriting {
            let message = SqlState::DuplicateColumn.error(format!(
                "a column `{name}` already exists in the base table; you might want EXCLUDING {keyword} or OVERWRITING {keyword}"
            ));
            return Err(SqlError::validation(message, def.name.span));
        }
        *existing = Column::new(def);
    }
    Ok(columns)
}

fn merge_options(
    base: &CatalogTable,
    create: &CreateTable,
    strategy: LikeStrategy,
    span: Span,
) -> Result<Vec<(String, String)>> {
    if strategy == LikeStrategy::Excluding {
        return Ok(create.options.clone());
    }
    let mut options = base.options.clone();
    if strategy == LikeStrategy::Including
        && let Some((key, _)) = create.options.iter().find(|(key, _)| base.option(key).is_some())
    {
        let message = format!(
            "the base table already has the option '{key}'; you might want EXCLUDING OPTIONS or OVERWRITING OPTIONS"
        );
        return Err(SqlError::validation(message, span));
    }
    set_options(&mut options, &create.options);
    Ok(options)
}

fn merge_watermark(
    table: &mut CatalogTable,
    base: &CatalogTable,
    create: &CreateTable,
    strategy: LikeStrategy,
) -> Result<()> {
    table.watermark = match (&base.watermark, &create.watermark, strategy) {
        (Some(_), Some(own), LikeStrategy::Including) => {
            let message = "the base table already has a watermark; you might want EXCLUDING WATERMARKS or OVERWRITING \
                           WATERMARKS";
            let span = own.column.first().map_or(Span::empty(), |c| c.span);
            return Err(SqlError::validation(message, span));
        }
        (_, Some(own), _) => Some(own.clone()),
        (_, None, LikeStrategy::Excluding) => None,
        (base, None, _) => base.clone(),
    };
    Ok(())
}

fn merge_primary_key(
    table: &mut CatalogTable,
    base: &CatalogTable,
    create: &CreateTable,
    strategy: LikeStrategy,
    span: Span,
) -> Result<()> {
    if strategy != LikeStrategy::Excluding {
        if base.primary_key.is_some() && create.primary_key.is_some() {
            return Err(conflict_error("a primary key", "CONSTRAINTS", span));
        }
        table.primary_key.clone_from(&base.primary_key);
    }
    create.primary_key.as_ref().map_or(Ok(()), |key| table.set_primary_key(key))
}
