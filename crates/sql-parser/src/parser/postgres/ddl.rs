//! Parses PostgreSQL's `ALTER`, `DROP`, `COMMENT ON` and `CREATE SCHEMA`, whose grammar and rules for dependent
//! objects differ from Flink's.
//!
//! In a Flink SQL script, such as a session file, one of these statements is spelled `CALL POSTGRES 'text'`.

use sqlparser::tokenizer::Span;

use super::ddl_actions::parse_actions;
use super::ddl_cursor::{DdlCursor, unsupported};
use super::ddl_grants::{parse_grant, parse_revoke};
use super::ddl_index::parse_create_index;
use super::lexer::{Kind, Lexeme, lexemes};
use super::statement::as_flink_statement;
use crate::parser::{AlterRelation, Ddl, DropKind, DropObjects, PostgresDdl, RelationChange, Result};

impl PostgresDdl {
    pub(in crate::parser) fn parse(text: String, span: Span) -> Result<Self> {
        let statement = lexemes(&text);
        let ddl = parse_ddl(&text, &statement)
            .and_then(|ddl| ddl.ok_or_else(|| DdlCursor::new(&text, &statement).syntax_error()))
            .map_err(|error| error.without_location().at(span))?;
        Ok(Self { ddl, text, span })
    }
}

/// Whether a statement is PostgreSQL's DDL. One that only Flink's grammar accepts is not.
pub(super) fn is_postgres_ddl(text: &str, statement: &[Lexeme<'_>]) -> Result<bool> {
    if statement.iter().any(|lexeme| lexeme.kind == Kind::FlinkOnly) {
        return Ok(false);
    }
    match parse_ddl(text, statement) {
        Ok(ddl) => Ok(ddl.is_some()),
        Err(_) if as_flink_statement(text, statement).is_ok() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns `None` for a statement of another kind, or in a form that only Flink has.
fn parse_ddl(text: &str, statement: &[Lexeme<'_>]) -> Result<Option<Ddl>> {
    let cursor = &mut DdlCursor::new(text, statement);
    let ddl = if cursor.take("CREATE SCHEMA") {
        parse_create_schema(cursor)?
    } else if cursor.take("COMMENT ON") {
        parse_comment(cursor)?
    } else if cursor.take("GRANT") {
        Ddl::Grants(parse_grant(cursor)?)
    } else if cursor.take("REVOKE") {
        Ddl::Grants(parse_revoke(cursor)?)
    } else if cursor.take("CREATE INDEX") {
        Ddl::CreateIndex(parse_create_index(cursor, false)?)
    } else if cursor.take("CREATE UNIQUE INDEX") {
        Ddl::CreateIndex(parse_create_index(cursor, true)?)
    } else if cursor.take("DROP INDEX") {
        cursor.take("CONCURRENTLY");
        let drop =
            Ddl::DropIndexes { if_exists: cursor.take("IF EXISTS"), names: cursor.list(DdlCursor::name)? };
        cursor.drop_behavior();
        drop
    } else if cursor.take("DROP") {
        let Some(kind) = parse_kind(cursor) else { return Ok(None) };
        let if_exists = cursor.take("IF EXISTS");
        let names = cursor.list(DdlCursor::name)?;
        Ddl::Drop(DropObjects { kind, if_exists, names, behavior: cursor.drop_behavior() })
    } else if cursor.take("ALTER") {
        let Some(alter) = parse_alter(cursor)? else { return Ok(None) };
        Ddl::Alter(AlterRelation {
            as_flink: as_flink_statement(text, statement).ok().map(Box::new),
            ..alter
        })
    } else {
        return Ok(None);
    };

    if cursor.is_end() { Ok(Some(ddl)) } else { Err(cursor.syntax_error()) }
}

fn parse_kind(cursor: &mut DdlCursor<'_>) -> Option<DropKind> {
    let kinds = [
        ("TABLE", DropKind::Table),
        ("VIEW", DropKind::View),
        ("MATERIALIZED VIEW", DropKind::MaterializedTable),
        ("SCHEMA", DropKind::Database),
    ];
    kinds.into_iter().find(|(keywords, _)| cursor.take(keywords)).map(|(_, kind)| kind)
}

fn parse_create_schema(cursor: &mut DdlCursor<'_>) -> Result<Ddl> {
    let if_not_exists = cursor.take("IF NOT EXISTS");
    cursor.reject("CREATE SCHEMA", &["AUTHORIZATION"])?;
    let name = cursor.identifier()?;
    cursor.reject("CREATE SCHEMA …", &["AUTHORIZATION", "CREATE", "GRANT"])?;
    Ok(Ddl::CreateSchema { if_not_exists, name })
}

fn parse_comment(cursor: &mut DdlCursor<'_>) -> Result<Ddl> {
    let is_column = cursor.take("COLUMN");
    let kind = if is_column { Some(DropKind::Table) } else { parse_kind(cursor) };
    let Some(kind) = kind else {
        return Err(unsupported(&format!("COMMENT ON {}", cursor.identifier()?.value.to_uppercase())));
    };

    let mut name = cursor.name()?;
    let column = if is_column { name.0.pop().and_then(|part| part.as_ident().cloned()) } else { None };
    if name.0.is_empty() {
        return Err(cursor.syntax_error());
    }

    cursor.expect("IS")?;
    let comment = if cursor.take("NULL") { None } else { Some(cursor.string()?) };
    Ok(Ddl::Comment { kind, name, column, comment: comment.filter(|comment| !comment.is_empty()) })
}

fn parse_alter(cursor: &mut DdlCursor<'_>) -> Result<Option<AlterRelation>> {
    let (kind, keywords) = match parse_kind(cursor) {
        Some(kind @ DropKind::Table) => (kind, "ALTER TABLE"),
        Some(kind @ DropKind::View) => (kind, "ALTER VIEW"),
        Some(kind @ DropKind::MaterializedTable) => (kind, "ALTER MATERIALIZED VIEW"),
        _ => return Ok(None),
    };
    cursor.reject(keywords, &["ALL IN TABLESPACE"])?;
    let if_exists = cursor.take("IF EXISTS");
    cursor.take("ONLY");
    let name = cursor.name()?;
    cursor.take("*");

    let flink_only = [
        "AS",
        "SUSPEND",
        "RESUME",
        "REFRESH",
        "MODIFY",
        "ADD (",
        "DROP (",
        "ADD WATERMARK FOR",
        "DROP WATERMARK",
        "DROP DISTRIBUTION",
    ];
    let change = if flink_only.iter().any(|keywords| cursor.peek(keywords)) {
        return Ok(None);
    } else if cursor.take("RENAME TO") {
        RelationChange::RenameTo(cursor.identifier()?)
    } else if cursor.take("SET SCHEMA") {
        RelationChange::SetSchema(cursor.identifier()?)
    } else if kind == DropKind::Table {
        RelationChange::Actions(parse_actions(cursor, &name)?)
    } else {
        let actions = [
            "ALTER COLUMN",
            "ALTER",
            "RENAME COLUMN",
            "RENAME",
            "OWNER TO",
            "SET",
            "RESET",
            "CLUSTER ON",
            "DEPENDS ON",
            "NO DEPENDS ON",
        ];
        cursor.reject(&format!("{keywords} …"), &actions)?;
        return Err(cursor.syntax_error());
    };
    Ok(Some(AlterRelation { kind, if_exists, name, change, as_flink: None }))
}
