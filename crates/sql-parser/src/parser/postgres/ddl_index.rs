//! Parses `CREATE INDEX`.
//!
//! An index holds whole rows, compares strings by their bytes, and is read in any direction. So the clauses that ask
//! PostgreSQL for one of these properties are accepted, and not stored.

use super::ddl_cursor::{DdlCursor, unsupported};
use super::names::folded;
use crate::error::{ErrorKind, SqlError};
use crate::parser::{CreateIndex, Index, Result};

/// The access methods whose queries an ordered index serves.
const METHODS: [&str; 3] = ["btree", "hash", "brin"];

/// The operator classes for `LIKE 'prefix%'`, as Django creates them for each indexed string.
const PATTERN_CLASSES: [&str; 3] = ["text_pattern_ops", "varchar_pattern_ops", "bpchar_pattern_ops"];

fn unsupported_index(construct: &str) -> SqlError {
    let message = format!(
        "CREATE INDEX {construct} is not supported: index plain columns, or remove the statement, because queries \
         do not need an index"
    );
    SqlError::new(ErrorKind::Unsupported, message)
}

/// Parses the statement after the keyword INDEX.
pub(super) fn parse_create_index(cursor: &mut DdlCursor<'_>, is_unique: bool) -> Result<CreateIndex> {
    cursor.take("CONCURRENTLY");
    let if_not_exists = cursor.take("IF NOT EXISTS");
    let name = if cursor.peek("ON") { None } else { Some(cursor.identifier()?) };
    cursor.expect("ON")?;
    cursor.take("ONLY");
    let table = cursor.name()?;

    if cursor.take("USING") {
        let method = folded(&cursor.identifier()?);
        if !METHODS.contains(&method.as_str()) {
            return Err(unsupported_index(&format!("USING {method}")));
        }
    }
    cursor.expect("(")?;
    let columns = cursor.list(|cursor| parse_column(cursor, is_unique))?;
    cursor.expect(")")?;

    if cursor.take("INCLUDE (") {
        cursor.list(DdlCursor::identifier)?;
        cursor.expect(")")?;
    }
    cursor.reject("CREATE UNIQUE INDEX with", &["NULLS NOT DISTINCT"])?;
    cursor.take("NULLS DISTINCT");
    if cursor.take("WITH (") {
        cursor.text_before(&[])?;
        cursor.expect(")")?;
    }
    if cursor.take("TABLESPACE") {
        cursor.identifier()?;
    }

    let is_partial = cursor.take("WHERE");
    if is_partial {
        cursor.text_before(&[])?;
    }
    if is_partial && is_unique {
        return Err(unsupported("CREATE UNIQUE INDEX with WHERE"));
    }
    Ok(CreateIndex { if_not_exists, name, table, index: Index { columns, is_unique }, is_partial })
}

fn parse_column(cursor: &mut DdlCursor<'_>, is_unique: bool) -> Result<String> {
    let reject = |construct: &str| match is_unique {
        true => unsupported(&format!("CREATE UNIQUE INDEX {construct}")),
        false => unsupported_index(construct),
    };
    if cursor.peek("(") {
        return Err(reject("on an expression"));
    }
    let column = folded(&cursor.identifier()?);
    if cursor.peek("(") || cursor.peek(".") {
        return Err(reject("on an expression"));
    }

    cursor.take_any(&PATTERN_CLASSES);
    cursor.take_any(&["ASC", "DESC"]);
    cursor.take_any(&["NULLS FIRST", "NULLS LAST"]);
    if cursor.is_end() || cursor.peek(",") || cursor.peek(")") {
        Ok(column)
    } else {
        Err(reject("with a collation or an operator class"))
    }
}
