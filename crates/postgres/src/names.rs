//! Resolves and folds the names in a client's statement, before the engine parses it. Performs no I/O.
//!
//! Flink's grammar retains the letter case of unquoted names, and PostgreSQL folds them to lower case. So the names
//! before a statement's query are folded here, and the engine matches them exactly. The binder folds those in a query.
//!
//! Objects that only Flink can define, such as tables with a connector, retain the case of their names and columns.

use std::borrow::Cow;

use sqlparser::ast::{Ident, ObjectName};
use streamkeeper_sql_planner::catalog::{Catalog, CatalogObject, DEFAULT_CATALOG, ObjectPath};

use crate::error::{Result, error};
use crate::lexer::{Cursor, Token, TokenKind};
use crate::tables::{PUBLIC_SCHEMA, Tables};

/// The objects that a client's statement can name.
#[derive(Clone, Copy)]
pub(crate) struct Names<'a> {
    /// The session's catalog. Between statements, it has only the session's own objects.
    pub(crate) session: &'a Catalog,
    pub(crate) tables: &'a Tables,
}

/// What the name after a statement's keywords stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Schema,
    NewRelation,
    Relation,
    /// The first of a list of relations.
    Relations,
    Column,
    /// A relation that is followed by its columns and a query.
    Inserted,
}

/// Takes the keywords before the name of a statement's target. Returns `None` for a statement without names to fold.
fn take_keywords(cursor: &mut Cursor<'_, '_>) -> Option<Target> {
    let verbs =
        ["insert", "truncate", "describe", "desc", "show", "create", "drop", "alter", "refresh", "comment"];
    cursor.take(&["explain"]);
    if cursor.take_any(&["grant", "revoke"]).is_some() {
        cursor.0 = &cursor.0[cursor.0.iter().position(|token| token.is("on"))? + 1..];
        // The engine folds the names of schemas itself.
        if cursor.take(&["schema"]) || cursor.take(&["all", "tables"]) {
            return None;
        }
        cursor.take(&["table"]);
        return Some(Target::Relations);
    }

    let verb = cursor.take_any(&verbs)?;
    match verb {
        "insert" => return cursor.take_any(&["into", "overwrite"]).map(|_| Target::Inserted),
        "truncate" | "describe" | "desc" => {
            cursor.take(&["table"]);
            let is_other_object =
                ["catalog", "connection", "function", "model"].iter().any(|kind| cursor.take(&[kind]));
            return (!is_other_object).then_some(Target::Relation);
        }
        "show" => _ = cursor.take_any(&["create"])?,
        "comment" => _ = cursor.take_any(&["on"])?,
        _ => {
            cursor.take(&["or", "replace"]);
            cursor.take_any(&["temporary", "temp", "unique"]);
        }
    }

    let kinds = ["table", "view", "schema", "index", "column"];
    let kind = if cursor.take(&["materialized", "view"]) { "view" } else { cursor.take_any(&kinds)? };
    cursor.take(&["concurrently"]);
    let _ = cursor.take(&["if", "exists"]) || cursor.take(&["if", "not", "exists"]);
    if (verb, kind) == ("create", "index") {
        cursor.0 = &cursor.0[cursor.0.iter().position(|token| token.is("on"))? + 1..];
    }
    cursor.take(&["only"]);

    Some(match (verb, kind) {
        (_, "schema") => Target::Schema,
        (_, "column") => Target::Column,
        ("create", "table" | "view") => Target::NewRelation,
        ("drop", _) => Target::Relations,
        _ => Target::Relation,
    })
}

/// Takes the parts of a name such as `schema."table"`.
pub(crate) fn take_name_parts<'a>(cursor: &mut Cursor<'_, 'a>) -> Option<Vec<Token<'a>>> {
    let mut parts = Vec::new();
    while parts.is_empty() || cursor.take(&["."]) {
        parts.push(cursor.take_kind(&[TokenKind::Word, TokenKind::Quoted, TokenKind::Flink])?);
    }
    Some(parts)
}

pub(crate) fn as_written(part: &Token<'_>) -> String {
    match part.kind {
        TokenKind::Word => part.text.to_owned(),
        TokenKind::Flink => part.text.trim_matches('`').to_owned(),
        _ => part.value().into_owned(),
    }
}

pub(crate) fn folded(part: &Token<'_>) -> String {
    if part.kind == TokenKind::Word { part.text.to_lowercase() } else { as_written(part) }
}

/// The tokens outside of parentheses, with their positions.
fn top_level<'t, 'a>(tokens: &'t [Token<'a>]) -> impl Iterator<Item = (usize, &'t Token<'a>)> {
    let mut depth = 0;
    tokens.iter().enumerate().filter(move |(_, token)| {
        depth += i32::from(token.is("(")) - i32::from(token.is(")"));
        depth == 0
    })
}

/// The tokens that precede the statement's query.
fn before_query<'t, 'a>(tokens: &'t [Token<'a>], target: Target) -> &'t [Token<'a>] {
    let end = if target == Target::Inserted {
        tokens
            .iter()
            .position(|token| ["select", "values", "with", "table"].iter().any(|word| token.is(word)))
    } else {
        let starts_query = |at: usize| !tokens.get(at + 1).is_some_and(|next| next.is("identity"));
        top_level(tokens).find(|(at, token)| token.is("as") && starts_query(*at)).map(|(at, _)| at)
    };
    &tokens[..end.unwrap_or(tokens.len())]
}

/// Leaves out checks and the first words of defaults. They are stored as written, and the binder folds them.
fn without_rule_expressions<'a>(tokens: &[Token<'a>]) -> Vec<Token<'a>> {
    let mut remaining = Vec::new();
    let mut rest = tokens;
    while let [token, tail @ ..] = rest {
        remaining.push(*token);
        let skipped = if token.is("check") || token.is("default") { top_level(tail).next() } else { None };
        rest = &tail[skipped.map_or(0, |(last, _)| last + 1)..];
    }
    remaining
}

impl<'a> Names<'a> {
    /// The path that a name resolves to, whether or not it exists. `None` if its catalog is unknown here.
    pub(crate) fn path(self, parts: &[String]) -> Option<ObjectPath> {
        let name = ObjectName::from(parts.iter().map(Ident::new).collect::<Vec<_>>());
        let mut path = self.session.path_where(&name, |path| self.contains(path)).ok()?;
        if let [.., schema, _] = parts
            && schema == PUBLIC_SCHEMA
            && path.catalog == DEFAULT_CATALOG
        {
            self.tables.database_for_schema(schema)?.clone_into(&mut path.database);
        }
        Some(path)
    }

    pub(crate) fn contains(self, path: &ObjectPath) -> bool {
        self.session.contains(path) || self.tables.objects().contains(path)
    }

    pub(crate) fn object(self, path: &ObjectPath) -> Option<&'a CatalogObject> {
        self.session.object(path).or_else(|| self.tables.objects().object(path))
    }

    fn spelled(self, parts: &[Token<'_>], spell: fn(&Token<'_>) -> String) -> Option<ObjectPath> {
        self.path(&parts.iter().map(spell).collect::<Vec<_>>())
    }

    fn is_in_default_catalog(self, parts: &[Token<'_>]) -> bool {
        let paths = [self.spelled(parts, as_written), self.spelled(parts, folded)];
        paths.into_iter().flatten().next().is_some_and(|path| path.catalog == DEFAULT_CATALOG)
    }

    /// Whether an object exists, and follows Flink's rules.
    fn is_flink_object(self, path: Option<ObjectPath>) -> bool {
        path.is_some_and(|path| {
            self.contains(&path) && !self.object(&path).is_some_and(CatalogObject::has_postgres_rules)
        })
    }

    /// Folds the unquoted names that precede the query of a statement in the PostgreSQL dialect.
    pub(crate) fn fold<'t>(self, text: &'t str, tokens: &[Token<'t>]) -> Result<Cow<'t, str>> {
        let mut cursor = Cursor(tokens);
        let mut words = match take_keywords(&mut cursor) {
            Some(target) if self.session.search_path().is_some() => self.tokens_to_fold(cursor.0, target)?,
            _ => Vec::new(),
        };
        words.retain(|token| token.kind == TokenKind::Word && token.text.chars().any(char::is_uppercase));
        if words.is_empty() {
            return Ok(text.into());
        }

        let mut result = String::with_capacity(text.len());
        let mut copied_up_to = 0;
        for word in words {
            result += &text[copied_up_to..word.offset];
            result += &folded(&word);
            copied_up_to = word.offset + word.text.len();
        }
        Ok((result + &text[copied_up_to..]).into())
    }

    /// The tokens to fold among those that follow a statement's keywords.
    fn tokens_to_fold<'t>(self, tokens: &[Token<'t>], target: Target) -> Result<Vec<Token<'t>>> {
        let head = before_query(tokens, target);
        if !head.iter().any(|token| token.text.chars().any(char::is_uppercase)) {
            return Ok(Vec::new());
        }

        let mut cursor = Cursor(head);
        let mut selected = Vec::new();
        while let Some(mut name) = take_name_parts(&mut cursor) {
            let column = if target == Target::Column { name.pop() } else { None };
            let rest = cursor.0;
            match target {
                Target::Schema if name.len() == 1 => selected.extend(name),
                Target::Schema => {}
                _ if name.is_empty() || !self.is_in_default_catalog(&name) => {}
                Target::NewRelation => {
                    let clauses = ["with", "using", "like", "partitioned"];
                    if !top_level(rest).any(|(_, token)| clauses.iter().any(|clause| token.is(clause))) {
                        self.check_new_relation(&name)?;
                        selected.extend(name.into_iter().chain(without_rule_expressions(rest)));
                    }
                }
                _ if self.is_flink_object(self.spelled(&name, as_written)) => {}
                _ => {
                    let path = self.spelled(&name, folded);
                    selected.extend(name);
                    if target != Target::Relations && !self.is_flink_object(path.clone()) {
                        self.check_new_columns(path, rest)?;
                        selected.extend(column.into_iter().chain(without_rule_expressions(rest)));
                    }
                }
            }

            let is_list = matches!(target, Target::Schema | Target::Relations);
            if !(is_list && cursor.take(&[","])) {
                break;
            }
        }
        Ok(selected)
    }

    /// Rejects the creation of `Sales` while only `"Sales"` exists. Flink's DDL, or an earlier release, may have
    /// created that from the same text, and the new relation would then hide its rows from the client.
    fn check_new_relation(self, name: &[Token<'_>]) -> Result<()> {
        let existing = |spell| self.spelled(name, spell).filter(|path| self.contains(path));
        match (existing(as_written), existing(folded)) {
            (Some(path), None) => Err(error("42P07", other_case_message("relation", &path.object))),
            _ => Ok(()),
        }
    }

    /// Like [`Self::check_new_relation`], for each `ADD COLUMN IF NOT EXISTS` among the `actions` on a table.
    fn check_new_columns(self, table: Option<ObjectPath>, actions: &[Token<'_>]) -> Result<()> {
        let Some(CatalogObject::Table(table)) = table.and_then(|path| self.object(&path)) else {
            return Ok(());
        };
        for words in actions.windows(4).filter(|words| Cursor(words).take(&["if", "not", "exists"])) {
            let name = as_written(&words[3]);
            if table.column(&name).is_some() && table.column(&folded(&words[3])).is_none() {
                return Err(error("42701", other_case_message("column", &name)));
            }
        }
        Ok(())
    }
}

fn other_case_message(kind: &str, name: &str) -> String {
    format!(
        "{kind} \"{name}\" already exists, but unquoted names are folded to lower case: quote the name to mean this \
         {kind}, or write it in lower case to create another"
    )
}
