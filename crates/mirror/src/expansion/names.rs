//! Checks a target's names and its number of columns against the fixed limits of its kind of system.

use std::collections::BTreeMap;

use super::target::Target;
use crate::definition::{Engine, SinkKind};

const MAX_POSTGRES_NAME_BYTES: usize = 63;
const MAX_POSTGRES_COLUMNS: usize = 1600;
const MAX_POSTGRES_KEY_COLUMNS: usize = 32;
const POSTGRES_SYSTEM_COLUMNS: [&str; 6] = ["cmax", "cmin", "ctid", "tableoid", "xmax", "xmin"];
const MAX_MYSQL_NAME_CHARS: usize = 64;
const MAX_TOPIC_CHARS: usize = 249;

const RENAME_REMEDY: &str = "Rename it with `AS` in the `projection` of a transform";

/// Everything that keeps the sink from storing a target under its names, each with its remedy.
pub(super) fn name_problems(target: &Target<'_>, sink: SinkKind) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(cause) = table_name_problem(target, sink) {
        let id = &target.id;
        problems.push(format!(
            "the sink does not support the name {id}: {cause}. Choose another one with a `route`"
        ));
    }
    let SinkKind::Database(engine) = sink else { return problems };

    let mut folded_names = BTreeMap::new();
    for name in target.columns.iter().map(|column| &column.name) {
        let cause = match (engine, folded_names.insert(name.to_lowercase(), name)) {
            (Engine::MySql, Some(other)) => Some(format!("it differs from `{other}` only in case")),
            (Engine::Postgres, _) if POSTGRES_SYSTEM_COLUMNS.contains(&name.as_str()) => {
                Some("every table has a system column of that name".to_owned())
            }
            _ => identifier_problem(name, engine),
        };
        if let Some(cause) = cause {
            problems.push(format!(
                "the sink does not support the column name `{name}`: {cause}. {RENAME_REMEDY}"
            ));
        }
    }

    if engine == Engine::Postgres && target.columns.len() > MAX_POSTGRES_COLUMNS {
        problems.push(format!(
            "it has {} columns, and PostgreSQL allows {MAX_POSTGRES_COLUMNS}. Omit some in the `projection` of a transform",
            target.columns.len()
        ));
    }
    if engine == Engine::Postgres && target.key.len() > MAX_POSTGRES_KEY_COLUMNS {
        problems.push(format!(
            "its key has {} columns, and PostgreSQL allows {MAX_POSTGRES_KEY_COLUMNS}. Set `primary-keys` in a transform",
            target.key.len()
        ));
    }
    problems
}

fn table_name_problem(target: &Target<'_>, sink: SinkKind) -> Option<String> {
    let parts = [&target.id.schema, &target.id.name];
    let forbidden = |is_forbidden: &dyn Fn(char) -> bool| {
        let found = parts.iter().flat_map(|part| part.chars()).find(|c| is_forbidden(*c))?;
        Some(format!("it contains `{found}`"))
    };
    match sink {
        SinkKind::Database(Engine::Postgres) if target.id.schema.starts_with("pg_") => {
            Some("the prefix `pg_` is reserved for system schemas".to_owned())
        }
        SinkKind::Database(engine) => forbidden(&|c| c == '.')
            .or_else(|| parts.iter().find_map(|part| identifier_problem(part, engine))),
        SinkKind::Iceberg if parts.iter().any(|part| part.starts_with('.')) => {
            Some("it starts with a dot".to_owned())
        }
        SinkKind::Iceberg => forbidden(&|c| matches!(c, '/' | '\\')),
        SinkKind::Paimon => forbidden(&|c| matches!(c, '/' | '\\' | '.' | '$')),
        SinkKind::Kafka if target.id.dotted().chars().count() > MAX_TOPIC_CHARS => {
            Some(format!("it is longer than {MAX_TOPIC_CHARS} characters"))
        }
        SinkKind::Kafka => forbidden(&|c| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '_' | '-')),
    }
}

fn identifier_problem(name: &str, engine: Engine) -> Option<String> {
    match engine {
        Engine::Postgres if name.len() > MAX_POSTGRES_NAME_BYTES => {
            Some(format!("it is longer than {MAX_POSTGRES_NAME_BYTES} bytes"))
        }
        Engine::Postgres => None,
        Engine::MySql if name.chars().count() > MAX_MYSQL_NAME_CHARS => {
            Some(format!("it is longer than {MAX_MYSQL_NAME_CHARS} characters"))
        }
        Engine::MySql if name.ends_with(|c: char| c.is_ascii_whitespace()) => {
            Some("it ends with a space".to_owned())
        }
        Engine::MySql => {
            let found = name.chars().find(|c| c.len_utf16() > 1)?;
            Some(format!("it contains `{found}`"))
        }
    }
}
