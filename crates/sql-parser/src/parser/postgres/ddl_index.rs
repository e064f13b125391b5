//! Parses `CREATE INDEX`.

use super::ddl_cursor::{DdlCursor, unsupported};
use super::names::folded;
use crate::parser::{CreateIndex, Index, Result};

/// Parses the statement after the keyword INDEX.
pub(super) fn parse_create_index(cursor: &mut DdlCursor<'_>, is_unique: bool) -> Result<CreateIndex> {
    cursor.take("CONCURRENTLY");
    let if_not_exists = cursor.take("IF NOT EXISTS");
    let name = if cursor.peek("ON") { None } else { Some(cursor.identifier()?) };
    cursor.expect("ON")?;
    cursor.take("ONLY");
    let table = cursor.name()?;

    let index = parse_columns(cursor.clone()).map(|columns| Index { columns, is_unique });
    cursor.text_before(&[])?;
    if is_unique && index.is_none() {
        return Err(unsupported("CREATE UNIQUE INDEX with an expression, WHERE or any other clause"));
    }
    Ok(CreateIndex { if_not_exists, name, table, index })
}

/// The columns of an index, if the statement has nothing else.
fn parse_columns(mut cursor: DdlCursor<'_>) -> Option<Vec<String>> {
    cursor.take("USING BTREE");
    cursor.expect("(").ok()?;
    let columns = cursor.list(|cursor| {
        let column = folded(&cursor.identifier()?);
        cursor.take_any(&["ASC", "DESC"]);
        cursor.take_any(&["NULLS FIRST", "NULLS LAST"]);
        Ok(column)
    });
    if cursor.take(")") && cursor.is_end() { columns.ok() } else { None }
}
