//! Parses `CREATE INDEX` and `DROP INDEX` in Flink SQL, which has neither, by translating them to PostgreSQL's.

use sqlparser::ast::{Ident, ObjectName, ObjectNamePart};
use sqlparser::tokenizer::Token;

use super::cursor::Cursor;
use super::{PostgresDdl, Result, Statement};

/// Parses one of the two statements, if it comes next.
pub(super) fn index_statement(cursor: &mut Cursor) -> Result<Option<Statement>> {
    let span = cursor.span();
    let text = if cursor.take(&["CREATE", "INDEX"]) {
        format!("CREATE INDEX {}", index_definition(cursor)?)
    } else if cursor.take(&["CREATE", "UNIQUE", "INDEX"]) {
        format!("CREATE UNIQUE INDEX {}", index_definition(cursor)?)
    } else if cursor.take(&["DROP", "INDEX"]) {
        let condition = if cursor.take(&["IF", "EXISTS"]) { "IF EXISTS " } else { "" };
        format!("DROP INDEX {condition}{}", quoted_path(&cursor.name()?))
    } else {
        return Ok(None);
    };
    Ok(Some(Statement::PostgresDdl(Box::new(PostgresDdl::parse(text, span)?))))
}

/// Translates `[IF NOT EXISTS] [name] ON table (column [ASC | DESC], …)`.
fn index_definition(cursor: &mut Cursor) -> Result<String> {
    let condition = if cursor.if_not_exists() { "IF NOT EXISTS " } else { "" };
    let name = if cursor.peek(&["ON"]) { String::new() } else { quoted(&cursor.ident()?) + " " };
    cursor.expect(&["ON"])?;
    let table = quoted_path(&cursor.name()?);

    cursor.expect_token(&Token::LParen)?;
    let columns = cursor.list(|cursor| {
        let column = quoted(&cursor.ident()?);
        let _ = cursor.take(&["ASC"]) || cursor.take(&["DESC"]);
        Ok(column)
    })?;
    cursor.expect_token(&Token::RParen)?;
    Ok(format!("{condition}{name}ON {table} ({})", columns.join(", ")))
}

/// Flink's names are case-sensitive.
pub(super) fn quoted(name: &Ident) -> String {
    format!("\"{}\"", name.value.replace('"', "\"\""))
}

pub(super) fn quoted_path(name: &ObjectName) -> String {
    Vec::from_iter(name.0.iter().filter_map(ObjectNamePart::as_ident).map(quoted)).join(".")
}
