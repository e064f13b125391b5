//! Parses the actions of PostgreSQL's `ALTER TABLE`.

use sqlparser::ast::ObjectName;

use super::canonical_statement;
use super::ddl_cursor::DdlCursor;
use super::table_references::double_quoted;
use crate::error::SqlError;
use crate::parser::{
    ColumnChange, ColumnDef, ColumnKind, CreateTable, DropBehavior, Result, Statement, TableAction,
    parse_statement,
};

const UNSUPPORTED_ACTIONS: &[&str] = &[
    "ALTER CONSTRAINT",
    "ATTACH PARTITION",
    "CLUSTER ON",
    "DETACH PARTITION",
    "DISABLE ROW LEVEL SECURITY",
    "DISABLE RULE",
    "DISABLE TRIGGER",
    "ENABLE ALWAYS",
    "ENABLE REPLICA",
    "ENABLE ROW LEVEL SECURITY",
    "ENABLE RULE",
    "ENABLE TRIGGER",
    "FORCE ROW LEVEL SECURITY",
    "INHERIT",
    "NO FORCE ROW LEVEL SECURITY",
    "NO INHERIT",
    "NOT OF",
    "OF",
    "OWNER TO",
    "RENAME CONSTRAINT",
    "REPLICA IDENTITY",
    "RESET (",
    "SET (",
    "SET ACCESS METHOD",
    "SET LOGGED",
    "SET TABLESPACE",
    "SET UNLOGGED",
    "SET WITHOUT CLUSTER",
    "SET WITHOUT OIDS",
    "VALIDATE CONSTRAINT",
];

const UNSUPPORTED_COLUMN_ACTIONS: &[&str] = &[
    "ADD GENERATED",
    "DROP EXPRESSION",
    "DROP IDENTITY",
    "RESET (",
    "RESTART",
    "SET (",
    "SET CACHE",
    "SET COMPRESSION",
    "SET CYCLE",
    "SET EXPRESSION",
    "SET GENERATED",
    "SET INCREMENT",
    "SET MAXVALUE",
    "SET MINVALUE",
    "SET NO",
    "SET START",
    "SET STATISTICS",
    "SET STORAGE",
];

const UNSUPPORTED_ADD_CLAUSES: &[&str] = &["NOT VALID", "USING INDEX", "EXCLUDE (", "EXCLUDE USING"];

pub(super) fn parse_actions(cursor: &mut DdlCursor<'_>, table: &ObjectName) -> Result<Vec<TableAction>> {
    if cursor.peek("RENAME CONSTRAINT") || !cursor.take("RENAME") {
        return cursor.list(|cursor| parse_action(cursor, table));
    }

    cursor.take("COLUMN");
    let column = cursor.identifier()?;
    cursor.expect("TO")?;
    Ok(vec![TableAction::AlterColumn { column, change: ColumnChange::Rename(cursor.identifier()?) }])
}

fn parse_action(cursor: &mut DdlCursor<'_>, table: &ObjectName) -> Result<TableAction> {
    cursor.reject("ALTER TABLE …", UNSUPPORTED_ACTIONS)?;

    if cursor.take("ADD") {
        cursor.take("COLUMN");
        let if_not_exists = cursor.take("IF NOT EXISTS");
        let mut clauses = cursor.clone();
        clauses.skip_to(UNSUPPORTED_ADD_CLAUSES);
        clauses.reject("ALTER TABLE … ADD …", UNSUPPORTED_ADD_CLAUSES)?;

        let is_named = cursor.peek("CONSTRAINT");
        let element = cursor.text_before(&[","])?;
        return Ok(TableAction::Add {
            if_not_exists,
            is_named,
            element: parse_element(cursor, table, element)?,
        });
    }
    if cursor.take("DROP CONSTRAINT") {
        let if_exists = cursor.take("IF EXISTS");
        let name = cursor.identifier()?;
        cursor.drop_behavior();
        return Ok(TableAction::DropConstraint { if_exists, name });
    }
    if cursor.take("DROP") {
        cursor.take("COLUMN");
        let if_exists = cursor.take("IF EXISTS");
        let column = cursor.identifier()?;
        let cascade = cursor.drop_behavior() == Some(DropBehavior::Cascade);
        return Ok(TableAction::DropColumn { if_exists, column, cascade });
    }

    cursor.expect("ALTER")?;
    cursor.take("COLUMN");
    let column = cursor.identifier()?;
    Ok(TableAction::AlterColumn { column, change: parse_column_change(cursor, table)? })
}

fn parse_column_change(cursor: &mut DdlCursor<'_>, table: &ObjectName) -> Result<ColumnChange> {
    cursor.reject("ALTER COLUMN …", UNSUPPORTED_COLUMN_ACTIONS)?;
    if cursor.take("SET DEFAULT") {
        return Ok(ColumnChange::Default(Some(cursor.text_before(&[","])?.to_owned())));
    }
    if cursor.take("DROP DEFAULT") {
        return Ok(ColumnChange::Default(None));
    }
    if cursor.take("SET NOT NULL") {
        return Ok(ColumnChange::Nullable(false));
    }
    if cursor.take("DROP NOT NULL") {
        return Ok(ColumnChange::Nullable(true));
    }

    cursor.take("SET DATA");
    cursor.expect("TYPE")?;
    let type_name = cursor.text_before(&[",", "USING", "COLLATE", "NOT", "DEFAULT", "PRIMARY"])?;
    cursor.reject("ALTER COLUMN … TYPE …", &["COLLATE"])?;
    let element = parse_element(cursor, table, &format!("c {type_name}"))?;
    let [ColumnDef { kind: ColumnKind::Physical(declared), .. }] = &element.columns[..] else {
        return Err(cursor.syntax_error());
    };

    let using = if cursor.take("USING") { Some(cursor.text_before(&[","])?.to_owned()) } else { None };
    Ok(ColumnChange::Type { kind: declared.data_type.kind.clone(), using })
}

/// Parses a column or constraint as `CREATE TABLE` does. An unnamed constraint is named after `table`.
fn parse_element(cursor: &DdlCursor<'_>, table: &ObjectName, element: &str) -> Result<Box<CreateTable>> {
    let name = table.0.last().and_then(|part| part.as_ident()).map_or("", |name| &name.value);
    // A constraint alone is no valid column list, so a placeholder column precedes the element.
    let create = format!("CREATE TABLE {} (placeholder int, {element})", double_quoted(name));
    let create = canonical_statement(&create, &|_| None)?;

    // The location would refer to the generated statement.
    match parse_statement(&create).map_err(SqlError::without_location)?.node {
        Statement::CreateTable(mut create) if create.watermark.is_none() => {
            create.columns.remove(0);
            Ok(create)
        }
        _ => Err(cursor.syntax_error()),
    }
}
