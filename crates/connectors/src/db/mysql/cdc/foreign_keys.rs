//! Parses the cascading foreign keys in the output of SHOW CREATE TABLE. Does no I/O.
//!
//! `information_schema` cannot serve, because MariaDB hides constraints from a user who may only read the table.

use serde::{Deserialize, Serialize};

use super::progress::{KeyColumn, Name};
use super::tokenizer::{Token, TokenCursor};

/// What happens to the rows that refer to a deleted or changed key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Rule {
    Cascade,
    SetNull,
}

/// A foreign key with at least one rule. Its column names are in lower case.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ForeignKey {
    pub(super) name: String,
    pub(super) columns: Vec<KeyColumn>,
    pub(super) parent: Name,
    pub(super) referenced: Vec<String>,
    pub(super) on_delete: Option<Rule>,
    pub(super) on_update: Option<Rule>,
    /// The generated columns that are computed from `columns`.
    pub(super) dependents: Vec<String>,
}

/// The cascading keys among the clauses of a table in `database`, without their collations.
pub(super) fn parse_foreign_keys(clauses: &[TokenCursor<'_>], database: &str) -> Vec<ForeignKey> {
    let mut keys = Vec::from_iter(clauses.iter().filter_map(|clause| parse_constraint(*clause, database)));
    for (column, inputs) in clauses.iter().filter_map(|clause| parse_generated_column(*clause)) {
        for key in &mut keys {
            let mut changed = key.columns.iter().map(|column| &column.name).chain(&key.dependents);
            if changed.any(|name| inputs.contains(name)) {
                key.dependents.push(column.clone());
            }
        }
    }
    keys
}

fn parse_constraint(mut words: TokenCursor<'_>, database: &str) -> Option<ForeignKey> {
    words.take("CONSTRAINT").then_some(())?;
    let name = words.name()?.to_owned();
    words.take("FOREIGN KEY").then_some(())?;
    let columns = names_in(words.take_parenthesized()?);

    words.take("REFERENCES");
    let mut parent = Name { database: database.to_owned(), table: words.name()?.to_owned() };
    if words.take_symbol('.') {
        parent = Name { database: parent.table, table: words.name()?.to_owned() };
    }
    let referenced = names_in(words.take_parenthesized()?);

    let on_delete = parse_rule(words, "ON DELETE");
    let on_update = parse_rule(words, "ON UPDATE");
    on_delete.or(on_update)?;
    let columns = columns.into_iter().map(|name| KeyColumn { name, collation: None }).collect();
    Some(ForeignKey { name, columns, parent, referenced, on_delete, on_update, dependents: Vec::new() })
}

fn parse_rule(words: TokenCursor<'_>, event: &str) -> Option<Rule> {
    let mut words = words.after(event)?;
    if words.take("CASCADE") {
        return Some(Rule::Cascade);
    }
    words.take("SET NULL").then_some(Rule::SetNull)
}

/// The name of a generated column, and the names in its expression.
fn parse_generated_column(mut words: TokenCursor<'_>) -> Option<(String, Vec<String>)> {
    let name = words.name()?.to_lowercase();
    Some((name, names_in(words.after("GENERATED ALWAYS AS")?.take_parenthesized()?)))
}

/// The words and quoted tokens, in lower case.
pub(super) fn names_in(words: TokenCursor<'_>) -> Vec<String> {
    let name = |token: &Token| match token {
        Token::Word(name) | Token::Quoted(name) => Some(name.to_lowercase()),
        Token::Symbol(_) => None,
    };
    words.0.iter().filter_map(name).collect()
}
