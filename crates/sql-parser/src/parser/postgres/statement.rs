//! Rewrites a statement of a PostgreSQL session to its canonical form: Flink's statement grammar around
//! `POSTGRES 'query'`.
//!
//! The part before the query is converted to Flink's quoting and keywords, and MATERIALIZED VIEW becomes
//! MATERIALIZED TABLE. The query stays Flink SQL if only Flink's grammar accepts it, or if it defines a
//! `MATERIALIZED TABLE`. A write that Flink's grammar cannot express becomes `EXECUTE POSTGRES 'statement'`.

use std::ops::Range;

use sqlparser::tokenizer::Location;

use super::columns::column_list;
use super::lexer::{Kind, Lexeme, lexemes};
use super::{canonical_query, parse};
use crate::error::{ErrorKind, SqlError};
use crate::parser::{Result, parse_query, parse_statement};
use crate::planning::bounded;

/// How the names in a statement map to those in the catalog.
#[derive(Clone, Copy)]
pub(super) struct Spelling<'a> {
    /// Resolves an unquoted name to the declared spelling of an existing table or view, which may differ in case.
    declared: &'a (dyn Fn(&str) -> Option<String> + Sync),
    /// The database that the client is connected to, if it uses PostgreSQL's protocol.
    client_database: Option<&'a str>,
}

impl Spelling<'_> {
    pub(super) const AS_WRITTEN: Self = Self { declared: &|_| None, client_database: None };

    /// Whether the first part of `database.public.name` means the current catalog. Without a connection any name
    /// does, unless the statement deletes rows: it may mean a table in another catalog.
    fn is_client_database(self, part: &Lexeme<'_>, statement: &[Lexeme<'_>]) -> bool {
        if let Some(database) = self.client_database {
            return identifier(part) == database || part.is(database);
        }

        let destructive: [&[&str]; 7] = [
            &["drop"],
            &["truncate"],
            &["delete"],
            &["update"],
            &["insert", "overwrite"],
            &["replace"],
            &["create", "or", "replace", "table"],
        ];
        destructive.iter().all(|words| strip_keywords(statement, words).is_none())
    }
}

/// The parts of a statement in canonical form.
pub(super) struct CanonicalStatement {
    /// The Flink SQL before the query.
    pub(super) head: String,
    /// A query in the PostgreSQL dialect, with its byte offset.
    pub(super) query: Option<(String, usize)>,
    /// The Flink SQL after the query.
    pub(super) tail: String,
}

/// The canonical text of one statement of a PostgreSQL session. `spelling` returns the name of the existing
/// table or view that an unquoted name means.
///
/// # Errors
/// When the statement has a clause that is not supported.
pub fn canonical_statement(text: &str, spelling: &(dyn Fn(&str) -> Option<String> + Sync)) -> Result<String> {
    canonical_statement_in(None, text, spelling)
}

/// Like [`canonical_statement`], for a client that is connected to `client_database`.
///
/// # Errors
/// When the statement has a clause that is not supported.
pub fn canonical_statement_in(
    client_database: Option<&str>,
    text: &str,
    declared: &(dyn Fn(&str) -> Option<String> + Sync),
) -> Result<String> {
    let spelling = Spelling { declared, client_database };
    let CanonicalStatement { head, query, tail } = bounded(|| rewrite(text, &lexemes(text), spelling))??;
    let query = query.map(|(query, _)| canonical_query(&query)).unwrap_or_default();
    Ok(format!("{head}{query} {tail}").trim_end().to_owned())
}

pub(super) fn rewrite(
    text: &str,
    statement: &[Lexeme<'_>],
    spelling: Spelling<'_>,
) -> Result<CanonicalStatement> {
    let statement = without_data_clause(statement)?;
    if let Some(name) = strip_keywords(statement, &["refresh", "materialized", "view"]) {
        let name = strip_keywords(name, &["concurrently"]).unwrap_or(name);
        let head = format!("ALTER MATERIALIZED TABLE {} REFRESH", flink_text(text, name, Some(0), spelling));
        return Ok(CanonicalStatement { head, query: None, tail: String::new() });
    }

    if is_postgres_write(text, statement) {
        let query = Some((slice(text, statement).to_owned(), statement[0].start));
        return Ok(CanonicalStatement { head: "EXECUTE ".to_owned(), query, tail: String::new() });
    }
    if let Some(head) = create_table(text, statement, spelling)? {
        return Ok(CanonicalStatement { head, query: None, tail: String::new() });
    }

    let target_position = target_name_position(statement);
    let Some(range) = query_range(statement).filter(|range| is_postgres(text, &statement[range.clone()]))
    else {
        return Ok(CanonicalStatement {
            head: flink_text(text, statement, target_position, spelling),
            query: None,
            tail: String::new(),
        });
    };
    let mut head = statement[..range.start].to_vec();
    let query = &statement[range.clone()];
    let mut source = slice(text, query).to_owned();
    if let Some(columns) = materialized_columns(&head) {
        source = format!("SELECT * FROM ({source}) AS query {}", slice(text, &head[columns.clone()]));
        head.drain(columns);
    }

    let head = flink_text(text, &head, target_position, spelling);
    Ok(CanonicalStatement {
        head: if head.is_empty() { head } else { head + " " },
        query: Some((source, query[0].start)),
        tail: flink_text(text, &statement[range.end..], None, spelling),
    })
}

/// Whether the statement is an UPDATE, a DELETE, or an INSERT with clauses that Flink SQL does not have.
fn is_postgres_write(text: &str, statement: &[Lexeme<'_>]) -> bool {
    let has_keywords = |words: &[&str]| {
        top_level_positions(statement).any(|at| strip_keywords(&statement[at..], words).is_some())
    };
    let is_write = match statement.first() {
        Some(first) if first.is("update") || first.is("delete") => true,
        Some(first) if first.is("insert") => {
            let has_conflict_target =
                has_keywords(&["on", "conflict", "("]) || has_keywords(&["on", "conflict", "on"]);
            has_conflict_target
                || has_keywords(&["do", "update"])
                || has_keywords(&["returning"])
                || has_keywords(&["default", "values"])
        }
        Some(first) if first.is("with") => {
            has_keywords(&["insert", "into"])
                || has_keywords(&["delete", "from"])
                || has_keywords(&["update"]) && has_keywords(&["set"])
        }
        _ => false,
    };
    // A statement that neither grammar accepts counts as PostgreSQL, so that the PostgreSQL parser reports
    // the error.
    let source = slice(text, statement);
    is_write
        && statement.iter().all(|lexeme| lexeme.kind != Kind::FlinkOnly)
        && (parse(source, Location::new(1, 1)).is_ok() || parse_statement(source).is_err())
}

/// Translates a `CREATE TABLE` that has a column list and no query to Flink SQL. Returns `None` for any other
/// statement, or if the list needs no translation.
fn create_table(text: &str, statement: &[Lexeme<'_>], spelling: Spelling<'_>) -> Result<Option<String>> {
    let kinds: [&[&str]; 3] =
        [&["create", "table"], &["create", "temp", "table"], &["create", "temporary", "table"]];
    if kinds.iter().all(|words| strip_keywords(statement, words).is_none())
        || query_range(statement).is_some()
    {
        return Ok(None);
    }
    let Some(open) = statement.iter().position(|lexeme| lexeme.is("(")) else { return Ok(None) };
    let end = top_level_positions(statement).find(|at| *at > open).unwrap_or(statement.len());
    if statement[open - 1].is("with") || !statement[end - 1].is(")") || end - 1 == open {
        return Ok(None);
    }

    let requote = |lexemes: &[Lexeme<'_>]| flink_text(text, lexemes, None, spelling);
    let is_plain = end == statement.len();
    let list = &statement[open + 1..end - 1];
    let columns = column_list(list, is_plain, &requote)?;

    // Leave a list that needs no translation as written, so that errors have the right location.
    let is_translated = !lexemes(&columns)
        .iter()
        .map(|lexeme| lexeme.text)
        .eq(lexemes(&requote(list)).iter().map(|lexeme| lexeme.text));
    Ok(is_translated
        .then(|| format!("{} ({columns}) {}", requote(&statement[..open]), requote(&statement[end..]))))
}

fn slice<'a>(text: &'a str, lexemes: &[Lexeme<'_>]) -> &'a str {
    lexemes.first().zip(lexemes.last()).map_or("", |(first, last)| &text[first.start..last.end()])
}

/// Strips the leading keywords `words`. Returns `None` if the lexemes do not start with them.
fn strip_keywords<'l, 'a>(lexemes: &'l [Lexeme<'a>], words: &[&str]) -> Option<&'l [Lexeme<'a>]> {
    let (first, rest) = lexemes.split_at_checked(words.len())?;
    first.iter().zip(words).all(|(lexeme, word)| lexeme.is(word)).then_some(rest)
}

/// Whether the statement's leading keywords include `MATERIALIZED` followed by `kind`.
fn is_materialized(statement: &[Lexeme<'_>], kind: &str) -> bool {
    (1..statement.len().min(4)).any(|at| strip_keywords(&statement[at..], &["materialized", kind]).is_some())
}

/// Strips a materialized view's trailing `WITH DATA`, and rejects `WITH NO DATA`.
fn without_data_clause<'l, 'a>(statement: &'l [Lexeme<'a>]) -> Result<&'l [Lexeme<'a>]> {
    match statement {
        _ if !is_materialized(statement, "view") => Ok(statement),
        [.., with, no, data] if with.is("with") && no.is("no") && data.is("data") => Err(SqlError::new(
            ErrorKind::Unsupported,
            "WITH NO DATA is not supported: a materialized view is maintained continuously. To pause it, use \
             ALTER MATERIALIZED VIEW … SUSPEND",
        )),
        [rest @ .., with, data] if with.is("with") && data.is("data") => Ok(rest),
        _ => Ok(statement),
    }
}

fn starts_query(lexemes: &[Lexeme<'_>]) -> bool {
    let inner = &lexemes[lexemes.iter().take_while(|lexeme| lexeme.is("(")).count()..];
    match inner {
        [with, next, ..] if with.is("with") => !next.is("("),
        [first, ..] => first.is("select") || first.is("values"),
        [] => false,
    }
}

/// The positions of the lexemes outside of parentheses.
fn top_level_positions<'l>(lexemes: &'l [Lexeme<'_>]) -> impl Iterator<Item = usize> + 'l {
    let depths = lexemes.iter().scan(0i64, |depth, lexeme| {
        let before = *depth;
        *depth += i64::from(lexeme.is("(")) - i64::from(lexeme.is(")"));
        Some(before)
    });
    depths.enumerate().filter(|(_, depth)| *depth == 0).map(|(at, _)| at)
}

/// The range of the lexemes that form the statement's query.
fn query_range(statement: &[Lexeme<'_>]) -> Option<Range<usize>> {
    let is_any =
        |words: &[&str]| statement.first().is_some_and(|first| words.iter().any(|word| first.is(word)));
    let start = if starts_query(statement) {
        0
    } else if is_any(&["explain", "insert", "execute", "compile"]) {
        top_level_positions(statement).find(|at| starts_query(&statement[*at..]))?
    } else if is_any(&["create", "alter"]) && !is_materialized(statement, "table") {
        top_level_positions(statement)
            .find(|at| statement[*at].is("as") && starts_query(&statement[at + 1..]))?
            + 1
    } else {
        return None;
    };
    let is_conflict =
        |at: &usize| *at > start && strip_keywords(&statement[*at..], &["on", "conflict", "do"]).is_some();
    Some(start..top_level_positions(statement).find(is_conflict).unwrap_or(statement.len()))
}

/// Whether to parse a query in the PostgreSQL dialect. This is also true if neither grammar accepts the
/// query, so that the PostgreSQL parser's error is reported.
fn is_postgres(text: &str, query: &[Lexeme<'_>]) -> bool {
    let source = slice(text, query);
    query.iter().all(|lexeme| lexeme.kind != Kind::FlinkOnly)
        && (parse(source, Location::new(1, 1)).is_ok() || parse_query(source).is_err())
}

/// The parenthesized column names of `CREATE MATERIALIZED VIEW`. Flink's grammar has no such list.
fn materialized_columns(head: &[Lexeme<'_>]) -> Option<Range<usize>> {
    let open = head.iter().position(|lexeme| lexeme.is("("))?;
    if !is_materialized(head, "view") {
        return None;
    }
    let close = open + head[open..].iter().position(|lexeme| lexeme.is(")"))?;
    let are_names = head[open + 1..close].split(|lexeme| lexeme.is(",")).all(|name| name.len() == 1);
    are_names.then_some(open..close + 1)
}

/// The position of the name of an existing table or view that the statement acts on.
fn target_name_position(statement: &[Lexeme<'_>]) -> Option<usize> {
    const KEYWORDS: [&str; 14] = [
        "truncate",
        "drop",
        "alter",
        "insert",
        "into",
        "overwrite",
        "temporary",
        "temp",
        "materialized",
        "view",
        "table",
        "if",
        "exists",
        "describe",
    ];
    let keywords = statement.iter().take_while(|lexeme| KEYWORDS.iter().any(|word| lexeme.is(word))).count();
    let names_table = statement[..keywords]
        .iter()
        .any(|word| ["into", "view", "table", "truncate"].iter().any(|w| word.is(w)));
    let replaces = strip_keywords(statement, &["create", "or", "replace", "view"]).map(|_| 4);
    names_table.then_some(keywords).or(replaces)
}

fn identifier(lexeme: &Lexeme<'_>) -> String {
    match lexeme.kind {
        Kind::Quoted => lexeme.text[1..lexeme.text.len() - 1].replace("\"\"", "\""),
        _ => lexeme.text.to_owned(),
    }
}

fn backticked(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// Prints lexemes as Flink SQL. `target_position` is the position at which the name of an existing table starts.
fn flink_text(
    text: &str,
    input: &[Lexeme<'_>],
    target_position: Option<usize>,
    spelling: Spelling<'_>,
) -> String {
    let is_period = |at: usize| input.get(at).is_some_and(|next| next.is("."));
    let table =
        target_position.and_then(|start| (start..input.len()).step_by(2).find(|at| !is_period(at + 1)));
    let mut out = String::new();
    let mut end = input.first().map_or(0, |first| first.start);
    let mut lexemes = input.iter().enumerate();
    while let Some((at, lexeme)) = lexemes.next() {
        // Copy the gap between two lexemes only if it contains no removed lexemes.
        let gap = &text[end..lexeme.start];
        out += if self::lexemes(gap).is_empty() { gap } else { " " };
        end = lexeme.end();
        let follows = |word: &str| (1..5).contains(&at) && input[at - 1].is(word);
        if is_period(at + 1)
            && is_period(at + 3)
            && identifier(&input[at + 2]) == "public"
            && spelling.is_client_database(lexeme, input)
        {
            // Drop the database from `database.public.name`, because the client is already connected to it.
            end = lexemes.next().map_or(end, |(_, period)| period.end());
        } else if lexeme.kind == Kind::Quoted {
            out += &backticked(&identifier(lexeme));
        } else if lexeme.is("view") && follows("materialized") {
            out += "TABLE";
        } else if lexeme.is("temp") && (follows("create") || follows("replace")) {
            out += "TEMPORARY";
        } else {
            let is_column = input[0].is("insert") && table.is_some_and(|table| at > table);
            let is_unquoted_name = (table == Some(at) || is_column) && lexeme.kind == Kind::Word;
            let declared = if is_unquoted_name { (spelling.declared)(lexeme.text) } else { None };
            out += &declared.map_or_else(|| lexeme.text.to_owned(), |name| backticked(&name));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postgres_statements_are_rewritten_to_canonical_flink_sql() {
        let spelling = |name: &str| name.eq_ignore_ascii_case("sales").then(|| "Sales".to_owned());
        for (written, canonical) in [
            ("SELECT 'a' /*+ note */ || 1", "POSTGRES 'SELECT ''a'' /*+ note */ || 1'"),
            ("SELECT * FROM t /*+ OPTIONS('a' = 'b') */", "SELECT * FROM t /*+ OPTIONS('a' = 'b') */"),
            (
                r#"create materialized view "shop"."public"."V" (a) as select 1 with data"#,
                "create materialized TABLE `public`.`V` as POSTGRES 'SELECT * FROM (select 1) AS query (a)'",
            ),
            ("CREATE MATERIALIZED TABLE t AS SELECT 1", "CREATE MATERIALIZED TABLE t AS SELECT 1"),
            ("CREATE TEMP VIEW v (a) AS (SELECT 1)", "CREATE TEMPORARY VIEW v (a) AS POSTGRES '(SELECT 1)'"),
            ("CREATE VIEW v AS SELECT `a` FROM t", "CREATE VIEW v AS SELECT `a` FROM t"),
            ("DROP MATERIALIZED VIEW IF EXISTS sales", "DROP MATERIALIZED TABLE IF EXISTS `Sales`"),
            (
                "REFRESH MATERIALIZED VIEW CONCURRENTLY public.SALES",
                "ALTER MATERIALIZED TABLE public.`Sales` REFRESH",
            ),
            (
                "INSERT INTO t (a) VALUES (1) ON CONFLICT DO NOTHING",
                "INSERT INTO t (a) POSTGRES 'VALUES (1)' ON CONFLICT DO NOTHING",
            ),
            ("delete from t using u", "EXECUTE POSTGRES 'delete from t using u'"),
            ("UPDATE t SET `a` = 1", "UPDATE t SET `a` = 1"),
            ("TRUNCATE SALES", "TRUNCATE `Sales`"),
            (
                r#"CREATE TABLE t ("a b" int4 PRIMARY KEY NOT NULL, f float, n numeric[] NULL, m MAP<INT, INT>)"#,
                "CREATE TABLE t (`a b` INT NOT NULL PRIMARY KEY, f DOUBLE, n ARRAY<DECIMAL(38, 16)>, m MAP<INT, INT>)",
            ),
            (
                "CREATE TABLE t (f float, v text) WITH ('connector' = 'print')",
                "CREATE TABLE t (f float, v STRING) WITH ('connector' = 'print')",
            ),
        ] {
            assert_eq!(canonical_statement(written, &spelling).as_deref(), Ok(canonical));
        }
    }
}
