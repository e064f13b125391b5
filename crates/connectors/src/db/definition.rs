//! Reads the columns and the primary key of a database table, and maps their types to SQL.

use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_db_client::postgres;
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind};

use super::DatabaseError;
use super::values::split_type_parameters;

/// MySQL's system databases.
pub(super) const MYSQL_SYSTEM_DATABASES: [&str; 4] =
    ["information_schema", "mysql", "performance_schema", "sys"];

pub(super) type Rows = Vec<Vec<Option<String>>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Vendor {
    Postgres,
    MySql,
}

impl Vendor {
    pub(super) fn of_url(url: &str) -> Self {
        if url.starts_with("jdbc:mysql:") || url.starts_with("jdbc:mariadb:") {
            Self::MySql
        } else {
            Self::Postgres
        }
    }

    /// The query for the columns of a quoted table, in the layout of MySQL's `SHOW FULL COLUMNS`.
    pub(super) fn definition_query(self, table: &str) -> String {
        match self {
            Self::MySql => format!("SHOW FULL COLUMNS FROM {table}"),
            Self::Postgres => format!(
                "SELECT attname::text, CASE y.typtype WHEN 'e' THEN 'text' WHEN 'd' THEN format_type(y.typbasetype, y.typtypmod) \
                 ELSE format_type(atttypid, atttypmod) END, NULL, CASE WHEN attnotnull THEN 'NO' END, \
                 (SELECT CASE WHEN attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1]) THEN 'PRI' END FROM pg_catalog.pg_index \
                 WHERE indrelid = attrelid AND (indisprimary OR indisreplident) ORDER BY indisprimary DESC LIMIT 1), \
                 NULL, NULL, NULL, col_description(attrelid, attnum) \
                 FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_type AS y ON y.oid = atttypid \
                 WHERE attrelid = to_regclass({}) AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
                postgres::literal(table)
            ),
        }
    }

    /// Parses the result of [`Self::definition_query`]. A type without a counterpart in SQL is read as text.
    pub(super) fn parse_definition(self, rows: &Rows) -> ExternalTable {
        let mut table = ExternalTable::default();
        for row in rows {
            let [name, data_type, is_nullable, key, comment] =
                [0, 1, 3, 4, 8].map(|at| row.get(at).and_then(Option::as_deref).unwrap_or_default());
            let kind = match self {
                Self::MySql => mysql_type(data_type),
                Self::Postgres => postgres_type(data_type),
            };

            let data_type = DataType {
                kind: kind.unwrap_or(TypeKind::Varchar(MAX_LENGTH)),
                nullable: is_nullable != "NO",
            };
            table
                .columns
                .push((Field::new(name, data_type), (!comment.is_empty()).then(|| comment.to_owned())));
            if key == "PRI" {
                table.primary_key.push(name.to_owned());
            }
        }
        table
    }
}

/// The definition of the tables that one SQL table reads. Several have no primary key, as their keys can overlap.
pub(super) fn common_definition(
    vendor: Vendor,
    tables: &[String],
    mut query: impl FnMut(&str) -> Result<Rows, DatabaseError>,
) -> Result<ExternalTable, DatabaseError> {
    let mut define =
        |table: &str| query(&vendor.definition_query(table)).map(|rows| vendor.parse_definition(&rows));
    let Some((first, others)) = tables.split_first() else {
        return Err(DatabaseError::settings("the options match no table that the user can see"));
    };

    let mut definition = define(first)?;
    if definition.columns.is_empty() {
        return Err(DatabaseError::settings(format!("the table {first} does not exist, or has no columns")));
    }
    for other in others {
        let columns = define(other)?.columns;
        let is_known = |field: &Field| definition.columns.iter().any(|(known, _)| known == field);
        if columns.len() != definition.columns.len() || !columns.iter().all(|(field, _)| is_known(field)) {
            return Err(DatabaseError::settings(format!(
                "the tables {first} and {other} have different columns"
            )));
        }
        definition.primary_key.clear();
    }
    Ok(definition)
}

fn decimal_type(precision: u32, scale: u32) -> Option<TypeKind> {
    let precision = u8::try_from(precision).ok()?;
    let scale = u8::try_from(scale).ok()?;
    (precision <= 38 && scale <= precision).then_some(TypeKind::Decimal { precision, scale })
}

fn postgres_type(database_type: &str) -> Option<TypeKind> {
    if let Some(element) = database_type.strip_suffix("[]") {
        return Some(TypeKind::Array(Box::new(postgres_type(element)?.into())));
    }
    let (name, numbers) = split_type_parameters::<u32>(database_type);
    let digits = u8::try_from(numbers.first().copied().unwrap_or(6)).ok();
    Some(match (name.as_str(), numbers.as_slice()) {
        ("boolean", _) => TypeKind::Boolean,
        ("smallint", _) => TypeKind::SmallInt,
        ("integer", _) => TypeKind::Int,
        ("bigint", _) => TypeKind::BigInt,
        ("real", _) => TypeKind::Float,
        ("double precision", _) => TypeKind::Double,
        ("numeric", []) => decimal_type(38, 18)?,
        ("numeric", [precision, scale]) => decimal_type(*precision, *scale)?,
        ("character", [length]) => TypeKind::Char(*length),
        ("character varying", [length]) => TypeKind::Varchar(*length),
        (
            "character varying" | "bpchar" | "text" | "citext" | "name" | "uuid" | "json" | "jsonb" | "xml"
            | "inet",
            _,
        ) => TypeKind::Varchar(MAX_LENGTH),
        ("bytea", _) => TypeKind::Varbinary(MAX_LENGTH),
        ("date", _) => TypeKind::Date,
        ("time without time zone", _) => TypeKind::Time(digits?.min(3)),
        ("timestamp without time zone", _) => TypeKind::Timestamp(digits?),
        ("timestamp with time zone", _) => TypeKind::TimestampLtz(digits?),
        _ => return None,
    })
}

fn mysql_type(database_type: &str) -> Option<TypeKind> {
    let (name, numbers) = split_type_parameters::<u32>(database_type);
    let digits = u8::try_from(numbers.first().copied().unwrap_or(0)).ok();
    let is_unsigned = name.contains("unsigned");
    Some(match (name.split(' ').next()?, numbers.as_slice()) {
        ("tinyint" | "bit", [1]) if !is_unsigned => TypeKind::Boolean,
        ("tinyint", _) if !is_unsigned => TypeKind::TinyInt,
        ("tinyint", _) => TypeKind::SmallInt,
        ("smallint", _) if !is_unsigned => TypeKind::SmallInt,
        ("smallint" | "mediumint" | "year", _) => TypeKind::Int,
        ("int", _) if !is_unsigned => TypeKind::Int,
        ("bigint", _) if is_unsigned => decimal_type(20, 0)?,
        ("int" | "bigint", _) | ("bit", [..=63]) => TypeKind::BigInt,
        ("bit", _) => decimal_type(20, 0)?,
        ("float", _) => TypeKind::Float,
        ("double", _) => TypeKind::Double,
        ("decimal", [precision, scale]) => decimal_type(*precision, *scale)?,
        ("char", [length @ (1..)]) => TypeKind::Char(*length),
        ("varchar", [length @ (1..)]) => TypeKind::Varchar(*length),
        ("tinytext" | "text" | "mediumtext" | "longtext" | "json" | "enum" | "set" | "uuid", _) => {
            TypeKind::Varchar(MAX_LENGTH)
        }
        ("binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob", _) => {
            TypeKind::Varbinary(MAX_LENGTH)
        }
        ("date", _) => TypeKind::Date,
        ("time", _) => TypeKind::Time(digits?.min(3)),
        ("datetime" | "timestamp", _) => TypeKind::Timestamp(digits?),
        _ => return None,
    })
}

/// Whether an option may set MySQL's `serverTimezone` to `LOCAL`, which is the session's time zone.
pub(crate) fn may_select_local_zone(options: &OptionMap) -> bool {
    let mut parameters = options.values().flat_map(|value| value.split(['=', '&']));
    parameters.any(|value| value.eq_ignore_ascii_case("LOCAL"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_type_maps_to_a_wide_enough_sql_type_or_none() {
        let shown = |kind: Option<TypeKind>| kind.map_or("none".to_owned(), |kind| kind.to_string());
        let postgres_types =
            ["timestamp(3) with time zone", "numeric", "numeric(50,2)", "character varying(5)[]"];
        assert_eq!(
            postgres_types.map(|database_type| shown(postgres_type(database_type))),
            ["TIMESTAMP_LTZ(3)", "DECIMAL(38, 18)", "none", "ARRAY<VARCHAR(5)>"]
        );
        let mysql_types =
            ["tinyint(1)", "int(10) unsigned", "bigint unsigned", "enum('a (b)','c')", "datetime", "point"];
        assert_eq!(
            mysql_types.map(|database_type| shown(mysql_type(database_type))),
            ["BOOLEAN", "BIGINT", "DECIMAL(20, 0)", "STRING", "TIMESTAMP(0)", "none"]
        );
    }
}
