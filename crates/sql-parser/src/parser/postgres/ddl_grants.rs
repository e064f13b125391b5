//! Parses `GRANT` and `REVOKE`. The only privilege is `SELECT`.

use super::ddl_cursor::{DdlCursor, unsupported};
use super::names::folded;
use crate::error::SqlError;
use crate::parser::{GrantAction, GrantChange, GrantTarget, Result};

const OTHER_OBJECTS: &[&str] = &[
    "ALL FUNCTIONS",
    "ALL PROCEDURES",
    "ALL ROUTINES",
    "ALL SEQUENCES",
    "DATABASE",
    "DOMAIN",
    "FOREIGN",
    "FUNCTION",
    "LANGUAGE",
    "LARGE OBJECT",
    "PARAMETER",
    "PROCEDURE",
    "ROUTINE",
    "SEQUENCE",
    "TABLESPACE",
    "TYPE",
];

/// Parses the rest of `GRANT`.
pub(super) fn parse_grant(cursor: &mut DdlCursor<'_>) -> Result<GrantChange> {
    let action = if cursor.peek("USAGE ON SCHEMA") {
        cursor.take("USAGE");
        GrantAction::GrantUsage
    } else if cursor.take("SELECT") && cursor.peek("ON") {
        GrantAction::Grant
    } else {
        return Err(unsupported_privilege("GRANT"));
    };
    let change = parse_objects_and_users(cursor, action, "GRANT", "TO")?;
    cursor.reject("GRANT …", &["WITH GRANT OPTION", "GRANTED BY"])?;
    Ok(change)
}

/// Parses the rest of `REVOKE`.
pub(super) fn parse_revoke(cursor: &mut DdlCursor<'_>) -> Result<GrantChange> {
    if cursor.take_any(&["SELECT", "ALL PRIVILEGES", "ALL"]).is_none() || !cursor.peek("ON") {
        return Err(unsupported_privilege("REVOKE"));
    }
    let change = parse_objects_and_users(cursor, GrantAction::Revoke, "REVOKE", "FROM")?;
    cursor.reject("REVOKE …", &["GRANTED BY"])?;
    // No user can pass a grant on, so both behaviours are the same.
    cursor.drop_behavior();
    Ok(change)
}

fn unsupported_privilege(verb: &str) -> SqlError {
    let mut error = unsupported(&format!("{verb} of anything but SELECT on whole relations"));
    error.message += ": use a view for some columns, and the role `operate` for writes";
    error
}

/// Parses `ON objects {TO | FROM} users`.
fn parse_objects_and_users(
    cursor: &mut DdlCursor<'_>,
    action: GrantAction,
    verb: &str,
    preposition: &str,
) -> Result<GrantChange> {
    cursor.expect("ON")?;
    let mut after_name = cursor.clone();
    // Most kinds of objects are also valid names of tables.
    let is_table = after_name.name().is_ok() && (after_name.peek(preposition) || after_name.peek(","));
    let target = if is_table || cursor.take("TABLE") {
        GrantTarget::Relations
    } else if cursor.take("SCHEMA") {
        GrantTarget::Schemas
    } else if cursor.take("ALL TABLES IN SCHEMA") {
        GrantTarget::ExistingRelationsInSchemas
    } else {
        cursor.reject(&format!("{verb} … ON"), OTHER_OBJECTS)?;
        return Err(after_name.syntax_error());
    };
    let names = cursor.list(DdlCursor::name)?;

    cursor.expect(preposition)?;
    let users = cursor.list(|cursor| {
        let groups = ["PUBLIC", "\"public\"", "GROUP", "CURRENT_ROLE", "CURRENT_USER", "SESSION_USER"];
        cursor.reject(&format!("{verb} … {preposition}"), &groups)?;
        cursor.identifier().map(|user| folded(&user))
    })?;
    Ok(GrantChange { action, target, names, users })
}
