//! Parses `ALTER` and `DROP` statements.

use sqlparser::tokenizer::Token;

use super::Result;
use super::ast::*;
use super::create::{
    is_constraint, parse_column, parse_distribution, parse_function, primary_key, watermark,
};
use super::cursor::Cursor;

pub(crate) fn drop(cursor: &mut Cursor) -> Result<Statement> {
    let temporary = cursor.take(&["TEMPORARY"]);
    let system = temporary && cursor.take(&["SYSTEM"]);
    let kind = drop_kind(cursor)?;
    let if_exists = cursor.if_exists();
    let name = cursor.name()?;
    let allows_cascade =
        matches!(kind, DropKind::Database | DropKind::Table | DropKind::View | DropKind::MaterializedTable);
    let cascade = allows_cascade && cursor.take(&["CASCADE"]);
    if allows_cascade && !cascade {
        cursor.take(&["RESTRICT"]);
    }
    Ok(Statement::Drop(Drop { kind, temporary, system, if_exists, name, cascade }))
}

fn drop_kind(cursor: &mut Cursor) -> Result<DropKind> {
    let kinds = [
        ("CATALOG", DropKind::Catalog),
        ("DATABASE", DropKind::Database),
        ("TABLE", DropKind::Table),
        ("VIEW", DropKind::View),
        ("FUNCTION", DropKind::Function),
        ("MODEL", DropKind::Model),
        ("CONNECTION", DropKind::Connection),
    ];
    for (word, kind) in kinds {
        if cursor.take(&[word]) {
            return Ok(kind);
        }
    }
    if cursor.take(&["MATERIALIZED", "TABLE"]) {
        return Ok(DropKind::MaterializedTable);
    }
    Err(cursor.expected("TABLE, VIEW, DATABASE, CATALOG, FUNCTION or MODEL"))
}

pub(crate) fn alter(cursor: &mut Cursor) -> Result<Statement> {
    if cursor.take(&["TABLE"]) {
        let if_exists = cursor.if_exists();
        let name = cursor.name()?;
        let operation = Box::new(alter_table(cursor)?);
        return Ok(Statement::AlterTable { if_exists, name, operation });
    }
    if cursor.take(&["VIEW"]) {
        let name = cursor.name()?;
        let operation = if cursor.take(&["RENAME", "TO"]) {
            AlterView::RenameTo(cursor.name()?)
        } else {
            cursor.expect(&["AS"])?;
            AlterView::As(cursor.query()?)
        };
        return Ok(Statement::AlterView { name, operation });
    }
    if cursor.take(&["DATABASE"]) {
        let name = cursor.name()?;
        cursor.expect(&["SET"])?;
        return Ok(Statement::AlterDatabase { name, options: cursor.options()? });
    }
    if cursor.take(&["CATALOG"]) {
        let name = cursor.ident()?;
        let operation = if cursor.take(&["SET"]) {
            AlterCatalog::Set(cursor.options()?)
        } else if cursor.take(&["RESET"]) {
            AlterCatalog::Reset(cursor.keys()?)
        } else if cursor.take(&["COMMENT"]) {
            AlterCatalog::Comment(cursor.string()?)
        } else {
            return Err(cursor.expected("SET, RESET or COMMENT"));
        };
        return Ok(Statement::AlterCatalog { name, operation });
    }
    if cursor.take(&["CONNECTION"]) {
        let if_exists = cursor.if_exists();
        let name = cursor.name()?;
        return Ok(Statement::AlterConnection { if_exists, name, operation: alter_connection(cursor)? });
    }
    if cursor.take(&["MATERIALIZED", "TABLE"]) {
        let name = cursor.name()?;
        return Ok(Statement::AlterMaterializedTable { name, operation: alter_materialized(cursor)? });
    }

    let temporary = cursor.take(&["TEMPORARY"]);
    let system = temporary && cursor.take(&["SYSTEM"]);
    if cursor.take(&["FUNCTION"]) {
        let if_exists = cursor.if_exists();
        return Ok(Statement::AlterFunction(Box::new(parse_function(cursor, temporary, system, if_exists)?)));
    }
    Err(cursor.expected("TABLE, VIEW, DATABASE, CATALOG or FUNCTION"))
}

fn alter_connection(cursor: &mut Cursor) -> Result<AlterConnection> {
    if cursor.take(&["SET"]) {
        Ok(AlterConnection::Set(cursor.options()?))
    } else if cursor.take(&["RESET"]) {
        Ok(AlterConnection::Reset(cursor.keys()?))
    } else if cursor.take(&["RENAME", "TO"]) {
        Ok(AlterConnection::RenameTo(cursor.name()?))
    } else {
        Err(cursor.expected("SET, RESET or RENAME TO"))
    }
}

fn alter_materialized(cursor: &mut Cursor) -> Result<AlterMaterializedTable> {
    if cursor.take(&["SUSPEND"]) {
        Ok(AlterMaterializedTable::Suspend)
    } else if cursor.take(&["RESUME"]) {
        Ok(AlterMaterializedTable::Resume(cursor.with_options()?))
    } else if cursor.take(&["REFRESH"]) {
        let partition = if cursor.take(&["PARTITION"]) { cursor.partition()? } else { Vec::new() };
        Ok(AlterMaterializedTable::Refresh(partition))
    } else if cursor.take(&["AS"]) {
        Ok(AlterMaterializedTable::As(cursor.query()?))
    } else {
        Err(cursor.expected("SUSPEND, RESUME, REFRESH or AS"))
    }
}

fn alter_table(cursor: &mut Cursor) -> Result<AlterTable> {
    if cursor.take(&["RENAME", "TO"]) {
        return Ok(AlterTable::RenameTo(cursor.name()?));
    }
    if cursor.take(&["RENAME"]) {
        skip_column_keyword(cursor, cursor.peek_at(2, "TO"));
        let from = cursor.ident()?;
        cursor.expect(&["TO"])?;
        return Ok(AlterTable::RenameColumn { from, to: cursor.ident()? });
    }

    if cursor.take(&["SET"]) {
        return Ok(AlterTable::Set(cursor.options()?));
    }
    if cursor.take(&["RESET"]) {
        return Ok(AlterTable::Reset(cursor.keys()?));
    }
    if cursor.take(&["MODIFY"]) {
        return Ok(AlterTable::Modify(parse_table_elements(cursor)?));
    }

    if cursor.take(&["ADD"]) {
        let if_not_exists = cursor.if_not_exists();
        if cursor.take(&["PARTITION"]) {
            let partition = cursor.partition()?;
            let options = cursor.with_options()?;
            return Ok(AlterTable::AddPartition { if_not_exists, partition, options });
        }
        skip_column_keyword(
            cursor,
            !cursor.peek_at(1, "AS") && !cursor.is_type_at(1) || cursor.is_type_at(2),
        );
        return Ok(AlterTable::Add(parse_table_elements(cursor)?));
    }

    cursor.expect(&["DROP"])?;
    let if_exists = cursor.if_exists();
    if cursor.take(&["PARTITION"]) {
        return Ok(AlterTable::DropPartition { if_exists, partition: cursor.partition()? });
    }
    if cursor.take(&["PRIMARY", "KEY"]) {
        return Ok(AlterTable::DropPrimaryKey);
    }
    if cursor.take(&["CONSTRAINT"]) {
        return Ok(AlterTable::DropConstraint(cursor.ident()?));
    }
    if cursor.take(&["WATERMARK"]) {
        return Ok(AlterTable::DropWatermark);
    }
    if cursor.take(&["DISTRIBUTION"]) {
        return Ok(AlterTable::DropDistribution);
    }
    skip_column_keyword(cursor, cursor.parser.peek_nth_token_ref(1).token != Token::EOF);
    let columns = if cursor.peek_token(&Token::LParen) { cursor.idents()? } else { vec![cursor.ident()?] };
    Ok(AlterTable::DropColumns(columns))
}

/// Skips the optional keyword `COLUMN`. Unless a name follows, that word is itself the column's name.
fn skip_column_keyword(cursor: &mut Cursor, precedes_name: bool) {
    if precedes_name {
        cursor.take(&["COLUMN"]);
    }
}

/// Parses one table element, or several in parentheses.
fn parse_table_elements(cursor: &mut Cursor) -> Result<TableElements> {
    let mut elements = TableElements::default();
    if !cursor.take_token(&Token::LParen) {
        parse_table_element(cursor, &mut elements)?;
        return Ok(elements);
    }
    loop {
        parse_table_element(cursor, &mut elements)?;
        if !cursor.take_token(&Token::Comma) {
            break;
        }
    }
    cursor.expect_token(&Token::RParen)?;
    Ok(elements)
}

fn parse_table_element(cursor: &mut Cursor, elements: &mut TableElements) -> Result<()> {
    if cursor.peek(&["WATERMARK", "FOR"]) {
        elements.watermark = Some(watermark(cursor)?);
    } else if is_constraint(cursor) {
        elements.primary_key = Some(primary_key(cursor)?);
    } else if cursor.peek(&["DISTRIBUTION"]) {
        elements.distribution = parse_distribution(cursor)?;
    } else {
        let (column, inline_primary_key) = parse_column(cursor)?;
        if inline_primary_key.is_some() {
            elements.primary_key = inline_primary_key;
        }
        let position = if cursor.take(&["FIRST"]) {
            Some(ColumnPosition::First)
        } else if cursor.take(&["AFTER"]) {
            Some(ColumnPosition::After(cursor.ident()?))
        } else {
            None
        };
        elements.columns.push((column, position));
    }
    Ok(())
}
