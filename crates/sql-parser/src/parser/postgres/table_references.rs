//! Edits a stored query's references to a table, so that the query keeps its meaning when the table or its
//! columns are renamed, added or dropped. It handles both dialects, and leaves all other text as written.
//!
//! A renamed table gets its previous name as an alias: `new AS old`. A table with other columns is read through a
//! *column list*, `(SELECT a, new AS old FROM t) AS t`, which later changes edit in place.

use std::cmp::Reverse;
use std::ops::{ControlFlow, Range};

use sqlparser::ast::{Query, Spanned, TableAlias, TableFactor, Visitor};
use sqlparser::tokenizer::Location;

use super::lexer::{Kind, Lexeme, lexemes};
use super::script::Locator;
use super::statement::{backticked, identifier, slice};
use super::{parse, postgres_source};
use crate::parser::{Result, parse_query, to_sql, walk};

/// Quotes an identifier for the PostgreSQL dialect.
pub fn double_quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The text of a stored query, and an AST whose source locations refer to that text.
pub struct QueryText {
    text: String,
    pub query: Box<Query>,
}

/// How the columns of a table have changed.
pub struct ColumnChanges {
    /// Each previous column in order, with its new name unless it was dropped.
    pub previous: Vec<(String, Option<String>)>,
    pub added: Vec<String>,
}

/// An occurrence of a table's name.
struct Reference {
    /// The positions of the name's lexemes.
    name: Range<usize>,
    /// Whether the name is an item of a FROM clause, rather than the argument of a table function.
    is_from_item: bool,
    alias: Option<TableAlias>,
    /// The byte offset at which an alias can be inserted.
    alias_offset: usize,
}

/// A byte range and its replacement.
type Edit = (Range<usize>, String);

/// Collects the end of each table name in a FROM clause, with its alias.
struct FromItems(Vec<(Location, Option<TableAlias>)>);

impl Visitor for FromItems {
    type Break = ();

    fn pre_visit_table_factor(&mut self, factor: &TableFactor) -> ControlFlow<()> {
        if let TableFactor::Table { name, alias, .. } = factor {
            self.0.push((name.span().end, alias.clone()));
        }
        ControlFlow::Continue(())
    }
}

/// Whether a lexeme can be this name.
fn is_name(lexeme: &Lexeme<'_>, name: &str) -> bool {
    match lexeme.kind {
        Kind::Word => lexeme.text.to_lowercase() == name.to_lowercase(),
        Kind::Quoted => identifier(lexeme) == name,
        Kind::FlinkOnly => lexeme.text == backticked(name),
        Kind::Other => false,
    }
}

#[allow(clippy::missing_errors_doc, reason = "each fails if the resulting text cannot be parsed")]
impl QueryText {
    /// Prints a query, and parses that text.
    pub fn of(query: &Query) -> Result<Self> {
        match postgres_source(query) {
            Some(text) => Self::parse(text.to_owned(), true),
            None => Self::parse(to_sql(query), false),
        }
    }

    fn parse(text: String, is_postgres: bool) -> Result<Self> {
        let query = if is_postgres { parse(&text, Location::new(1, 1))? } else { parse_query(&text)? };
        Ok(Self { text, query })
    }

    fn quoted(&self, name: &str) -> String {
        if postgres_source(&self.query).is_some() { double_quoted(name) } else { backticked(name) }
    }

    /// Replaces the table names that end at `ends` with `database.table`.
    pub fn with_table_renamed(&self, ends: &[Location], database: &str, table: &str) -> Result<Self> {
        let lexemes = lexemes(&self.text);
        let mut edits = Vec::new();
        for reference in self.references(&lexemes, ends) {
            let new_name = format!("{}.{}", self.quoted(database), self.quoted(table));
            edits.push((reference.bytes(&lexemes), new_name));
            if column_list(&lexemes, &reference).is_none() {
                edits.extend(reference.alias_edits(&lexemes, |old| !is_name(old, table)));
            }
        }
        self.edited(edits)
    }

    /// Makes the table names that end at `ends` provide the table's previous columns, except the dropped ones.
    pub fn with_previous_columns(&self, ends: &[Location], changes: &ColumnChanges) -> Result<Self> {
        let lexemes = lexemes(&self.text);
        let mut edits = Vec::new();
        for reference in self.references(&lexemes, ends) {
            let listed = column_list(&lexemes, &reference);
            if let Some(edit) = listed.and_then(|list| self.edit_column_list(list, changes)) {
                edits.push(edit);
            } else if reference.is_from_item && reference.is_affected(&lexemes, changes) {
                let kept = changes
                    .previous
                    .iter()
                    .filter_map(|(old, new)| Some(self.list_item(new.as_ref()?, &self.quoted(old))));
                let list = kept.collect::<Vec<_>>().join(", ");
                let name = slice(&self.text, &lexemes[reference.name.clone()]);
                edits.push((reference.bytes(&lexemes), format!("(SELECT {list} FROM {name})")));
                edits.extend(reference.alias_edits(&lexemes, |_| true));
            }
        }
        self.edited(edits)
    }

    fn list_item(&self, column: &str, alias: &str) -> String {
        let column = self.quoted(column);
        if column == alias { column } else { format!("{column} AS {alias}") }
    }

    /// Returns `None` if the list has anything but the table's columns.
    fn edit_column_list(&self, list: &[Lexeme<'_>], changes: &ColumnChanges) -> Option<Edit> {
        let mut items = Vec::new();
        for item in list.split(|lexeme| lexeme.is(",")) {
            let column = item.first()?;
            let (_, new) = changes.previous.iter().find(|(old, _)| is_name(column, old))?;
            if let Some(new) = new {
                items.push(self.list_item(new, item.last()?.text));
            }
        }
        Some((list.first()?.start..list.last()?.end(), items.join(", ")))
    }

    fn references(&self, lexemes: &[Lexeme<'_>], ends: &[Location]) -> Vec<Reference> {
        let mut from_items = FromItems(Vec::new());
        let _ = walk::visit(&*self.query, &mut from_items);

        let mut locator = Locator::new(&self.text);
        let mut references = Vec::new();
        for (last, lexeme) in lexemes.iter().enumerate() {
            let end = locator.advance(lexeme.end());
            if !ends.contains(&end) {
                continue;
            }

            let first = name_start(lexemes, last);
            let item = from_items.0.iter().find(|(item_end, _)| *item_end == end);
            let follows_table_keyword = lexemes[..first].last().is_some_and(|before| before.is("table"));
            let hint = lexemes.get(last + 1).filter(|next| next.text.starts_with("/*"));
            references.push(Reference {
                name: first..last + 1,
                is_from_item: item.is_some() && !follows_table_keyword,
                alias: item.and_then(|(_, alias)| alias.clone()),
                alias_offset: hint.unwrap_or(lexeme).end(),
            });
        }
        references
    }

    fn edited(&self, mut edits: Vec<Edit>) -> Result<Self> {
        edits.sort_by_key(|(range, _)| Reverse(range.start));
        let mut text = self.text.clone();
        let mut edited_from = text.len();
        for (range, replacement) in edits {
            // Two references to one table yield the same edits of column qualifiers.
            if range.end <= edited_from {
                edited_from = range.start;
                text.replace_range(range, &replacement);
            }
        }
        Self::parse(text, postgres_source(&self.query).is_some())
    }
}

/// The position of the first part of the qualified name that ends at `last`.
fn name_start(lexemes: &[Lexeme<'_>], last: usize) -> usize {
    let mut first = last;
    while first >= 2 && lexemes[first - 1].is(".") {
        first -= 2;
    }
    first
}

/// The items of the column list that encloses a reference, if there is one.
fn column_list<'l, 'a>(lexemes: &'l [Lexeme<'a>], reference: &Reference) -> Option<&'l [Lexeme<'a>]> {
    let before = &lexemes[..reference.name.start];
    let open = before.iter().rposition(|lexeme| lexeme.is("("))?;
    let [_, select, list @ .., from] = &before[open..] else { return None };

    let is_item = |item: &[Lexeme<'_>]| match item {
        [column] => column.kind != Kind::Other,
        [column, keyword, _] => column.kind != Kind::Other && keyword.is("as"),
        _ => false,
    };
    let is_enclosed = select.is("select") && from.is("from") && lexemes.get(reference.name.end)?.is(")");
    if is_enclosed && list.split(|lexeme| lexeme.is(",")).all(is_item) { Some(list) } else { None }
}

impl Reference {
    fn bytes(&self, lexemes: &[Lexeme<'_>]) -> Range<usize> {
        lexemes[self.name.start].start..lexemes[self.name.end - 1].end()
    }

    /// Makes the table's name its alias if it `needs_alias`, and removes the schema from `schema.table.column`.
    fn alias_edits(&self, lexemes: &[Lexeme<'_>], needs_alias: impl Fn(&Lexeme<'_>) -> bool) -> Vec<Edit> {
        if !self.is_from_item || self.alias.is_some() {
            return Vec::new();
        }
        let table = &lexemes[self.name.end - 1];
        let mut edits = Vec::new();
        if needs_alias(table) {
            edits.push((self.alias_offset..self.alias_offset, format!(" AS {}", table.text)));
        }

        let name = identifier(table);
        for (at, parts) in lexemes.windows(3).enumerate() {
            if parts[0].is(".") && is_name(&parts[1], &name) && parts[2].is(".") && !self.name.contains(&at) {
                edits.push((lexemes[name_start(lexemes, at + 1)].start..parts[1].start, String::new()));
            }
        }
        edits
    }

    /// Whether the changes may alter the query's meaning: it has one of the names, or reads columns without
    /// naming them.
    fn is_affected(&self, lexemes: &[Lexeme<'_>], changes: &ColumnChanges) -> bool {
        let changed = changes.previous.iter().filter(|(old, new)| new.as_ref() != Some(old));
        let mut names = changed.flat_map(|(old, new)| new.iter().chain([old])).chain(&changes.added);
        if names.any(|name| lexemes.iter().any(|lexeme| is_name(lexeme, name))) {
            return true;
        }

        let has_wildcard = lexemes.windows(2).any(|pair| {
            pair[0].is("*") && (pair[1].is("from") || pair[1].is(",")) || pair[0].is(".") && pair[1].is("*")
        });
        let relation = match &self.alias {
            Some(alias) if !alias.columns.is_empty() => return true,
            Some(alias) => alias.name.value.clone(),
            None => identifier(&lexemes[self.name.end - 1]),
        };
        let is_bare = |at: &usize| {
            is_name(&lexemes[*at], &relation) && !lexemes.get(at + 1).is_some_and(|next| next.is("."))
        };
        let reads_whole_row = (0..lexemes.len()).filter(is_bare).count() > 1;
        has_wildcard || reads_whole_row || lexemes.iter().any(|lexeme| lexeme.is("natural"))
    }
}
