//! Translates a script's statements for Flink. The user's text is preserved, except for the parts that Flink
//! would not understand.
//!
//! Invariant: nothing is sent if any statement cannot be translated.

use std::ops::{ControlFlow, Range};
use std::path::Path;

use sqlparser::ast::{Query, TableFactor, Visit, Visitor};
use sqlparser::tokenizer::{Location, Span};
use streamkeeper_node::sql::scan;
use streamkeeper_node::sql::scan::{InputToken, Kind};
use streamkeeper_sql::error::{ErrorKind, SqlError};
use streamkeeper_sql::parser::{Spanned, Statement, quote};
use streamkeeper_sql::session::file_stem;

use super::options::{self, OptionTranslation};

/// The functions that read the live configuration, which Flink lacks.
const CONFIG_FUNCTIONS: [&str; 2] = ["CONFIG", "CONFIG_REVISION"];

/// A statement, translated for Flink.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TranslatedStatement {
    /// The statements to run first, which declare tables for the referenced files.
    pub(super) before: Vec<String>,
    /// The translated text, or `None` if there is nothing to send.
    pub(super) text: Option<String>,
    /// Whether the text is unchanged, so that its source locations map to the script.
    pub(super) is_as_written: bool,
    /// The options and keys that were omitted.
    pub(super) dropped: Vec<String>,
}

/// Returns the CREATE TABLE statement for the files at a given path.
pub(super) type FileTableDdl<'a> = dyn FnMut(&str) -> Result<String, SqlError> + 'a;

/// Translates a statement of `script` for Flink.
///
/// # Errors
/// When Flink does not support the statement, or would behave differently.
pub(super) fn translate(
    script: &str,
    statement: &Spanned<Statement>,
    directory: &Path,
    declare: &mut FileTableDdl<'_>,
) -> Result<TranslatedStatement, SqlError> {
    let source = script.get(statement.span.clone()).unwrap_or_default();
    let mut edits = StatementEdits {
        script,
        start: statement.span.start,
        source,
        changes: Vec::new(),
        dropped: Vec::new(),
    };
    if let Statement::Set(Some((key, value))) = &statement.node {
        return edits.set(key, value, directory);
    }
    let pieces: Vec<InputToken<'_>> = code(source).collect();
    edits.refuse_functions(&pieces)?;
    edits.options(&pieces, 0, directory)?;
    if matches!(statement.node, Statement::AddJar(_) | Statement::RemoveJar(_) | Statement::CreateFunction(_))
    {
        edits.jars(&pieces, directory);
    }
    for hint in source_hints(source) {
        let inner: Vec<InputToken<'_>> = code(&source[hint.clone()]).collect();
        edits.options(&inner, hint.start, directory)?;
    }
    let before = edits.files(&statement.node, &pieces, declare)?;
    if let [begin, statement_word, set, semicolon, ..] = pieces.as_slice()
        && begin.is("BEGIN")
        && statement_word.is("STATEMENT")
        && set.is("SET")
        && semicolon.kind == Kind::Semicolon
    {
        // The gateway expects a statement set as a single statement.
        edits.changes.push((begin.start..semicolon.end(), "EXECUTE STATEMENT SET BEGIN".into()));
    }
    Ok(edits.done(before))
}

/// The text's tokens, without comments.
fn code(text: &str) -> impl Iterator<Item = InputToken<'_>> {
    scan::pieces(text).filter(|piece| piece.kind != Kind::Comment)
}

/// The byte ranges inside the `/*+ … */` hints.
fn source_hints(text: &str) -> impl Iterator<Item = Range<usize>> {
    let is_hint = |piece: &InputToken<'_>| piece.kind == Kind::Comment && piece.text.starts_with("/*+");
    scan::pieces(text).filter(is_hint).map(|piece| piece.start + 3..piece.end() - 2)
}

/// The value of a string literal.
fn unquoted(piece: &InputToken<'_>) -> Option<String> {
    let inner = piece.text.strip_prefix('\'')?.strip_suffix('\'')?;
    (piece.kind == Kind::Quoted('\'')).then(|| inner.replace("''", "'"))
}

/// The edits to apply to a statement's text.
struct StatementEdits<'a> {
    script: &'a str,
    /// The statement's byte offset in the script.
    start: usize,
    source: &'a str,
    changes: Vec<(Range<usize>, String)>,
    dropped: Vec<String>,
}

impl StatementEdits<'_> {
    fn done(mut self, before: Vec<String>) -> TranslatedStatement {
        self.changes.sort_by_key(|(range, _)| range.start);
        let is_as_written = self.changes.is_empty();
        let (mut text, mut at) = (String::with_capacity(self.source.len()), 0);
        for (range, new) in &self.changes {
            text.push_str(self.source.get(at..range.start).unwrap_or_default());
            text.push_str(new);
            at = at.max(range.end);
        }
        text.push_str(&self.source[at..]);
        let text = Some(text).filter(|text| !text.trim().is_empty());
        TranslatedStatement { before, text, is_as_written, dropped: self.dropped }
    }

    /// Makes JAR paths absolute, because Flink has a different working directory.
    fn jars(&mut self, pieces: &[InputToken<'_>], directory: &Path) {
        for (word, path) in pieces.iter().zip(pieces.iter().skip(1)) {
            if let Some(jar) =
                unquoted(path).filter(|jar| word.is("JAR") && !jar.starts_with('/') && !jar.contains(':'))
            {
                let whole = options::absolute(&jar, directory).replace('\'', "''");
                self.changes.push((path.start..path.end(), format!("'{whole}'")));
            }
        }
    }

    fn set(self, key: &str, value: &str, directory: &Path) -> Result<TranslatedStatement, SqlError> {
        let (text, is_as_written, dropped) = match options::key(key, value, directory) {
            OptionTranslation::Dropped => (None, false, vec![format!("the configuration key '{key}'")]),
            OptionTranslation::Changed(value) => {
                (Some(format!("SET {} = {}", quote(key), quote(&value))), false, Vec::new())
            }
            OptionTranslation::Refused(reason) => return Err(self.refused(reason, 0, self.source.len())),
            OptionTranslation::Kept | OptionTranslation::Replaced(_) => {
                (Some(self.source.to_owned()), true, Vec::new())
            }
        };
        Ok(TranslatedStatement { before: Vec::new(), text, is_as_written, dropped })
    }

    /// Builds an error that points at a range of the statement.
    fn refused(&self, reason: impl std::fmt::Display, from: usize, length: usize) -> SqlError {
        let at = |offset: usize| {
            let before = self.script.get(..self.start + offset).unwrap_or(self.script);
            let line = before.matches('\n').count() as u64 + 1;
            let column = before.rsplit('\n').next().map_or(0, |line| line.chars().count()) as u64 + 1;
            Location::new(line, column)
        };
        SqlError::new(ErrorKind::Unsupported, reason.to_string()).at(Span::new(at(from), at(from + length)))
    }

    fn refuse_functions(&self, pieces: &[InputToken<'_>]) -> Result<(), SqlError> {
        for pair in pieces.windows(2) {
            if CONFIG_FUNCTIONS.iter().any(|function| pair[0].is(function)) && pair[1].text == "(" {
                let name = pair[0].text;
                return Err(self.refused(
                    format!("Flink has no function {name}, which reads Streamkeeper's live configuration"),
                    pair[0].start,
                    name.len(),
                ));
            }
        }
        Ok(())
    }

    /// Translates the option lists in the part of the statement that starts at `offset`.
    fn options(
        &mut self,
        pieces: &[InputToken<'_>],
        offset: usize,
        directory: &Path,
    ) -> Result<(), SqlError> {
        let begins = |at: &usize| {
            let [word, open, key, equals] = &pieces[*at..at + 4] else { return false };
            ["WITH", "SET", "OPTIONS"].iter().any(|known| word.is(known))
                && open.text == "("
                && key.kind == Kind::Quoted('\'')
                && equals.text == "="
        };
        let lists: Vec<usize> = (0..pieces.len().saturating_sub(3)).filter(begins).collect();
        lists.into_iter().try_for_each(|list| self.list(pieces, list, offset, directory))
    }

    /// Translates the `WITH ('key' = 'value', …)` list that starts at token `list`.
    fn list(
        &mut self,
        pieces: &[InputToken<'_>],
        list: usize,
        offset: usize,
        directory: &Path,
    ) -> Result<(), SqlError> {
        let mut pairs = Vec::new();
        let mut end = None;
        for (number, group) in pieces[list + 2..].chunks(4).enumerate() {
            let [key, _, value, behind] = group else { break };
            let (Some(name), Some(text)) = (unquoted(key), unquoted(value)) else { break };
            pairs.push((name, text, key, value));
            if behind.text != "," {
                end = Some(list + 2 + 4 * number + 3);
                break;
            }
        }
        let Some(end) = end else { return Ok(()) };
        let connector =
            pairs.iter().find(|(name, ..)| name == "connector").map(|(_, value, ..)| value.clone());
        let (mut kept, mut is_changed) = (Vec::new(), false);
        for (name, value, key, last) in &pairs {
            let fate = options::option(connector.as_deref(), name, value, directory);
            is_changed |= fate != OptionTranslation::Kept;
            match fate {
                OptionTranslation::Kept => kept.push((name.clone(), value.clone())),
                OptionTranslation::Changed(value) => kept.push((name.clone(), value)),
                OptionTranslation::Replaced(pairs) => kept.extend(pairs),
                OptionTranslation::Dropped => self.dropped.push(format!("the option '{name}'")),
                OptionTranslation::Refused(reason) => {
                    return Err(self.refused(reason, offset + key.start, last.end() - key.start));
                }
            }
        }
        if is_changed {
            let pair = |(key, value): &(String, String)| format!("{} = {}", quote(key), quote(value));
            let text = kept.iter().map(pair).collect::<Vec<_>>().join(", ");
            self.changes.push((offset + pieces[list + 1].end()..offset + pieces[end].start, text));
        }
        if kept.is_empty() {
            // Flink rejects an empty list. Remove it, along with the enclosing syntax if that becomes empty.
            let (before, behind) = (list.checked_sub(1).map(|at| &pieces[at]), pieces.get(end + 1));
            self.changes.pop();
            let range = match (before, behind) {
                _ if offset == 0 => 0..self.source.len(),
                (None, None) => {
                    offset - 3
                        ..offset
                            + pieces[end].end()
                            + self.source[offset + pieces[end].end()..].find("*/").map_or(0, |at| at + 2)
                }
                (_, Some(behind)) => offset + pieces[list].start..offset + behind.end(),
                (Some(before), None) => offset + before.start..offset + pieces[end].end(),
            };
            self.changes.push((range, String::new()));
        }
        Ok(())
    }

    /// Replaces file names in FROM with the names of tables that must be declared first.
    fn files(
        &mut self,
        statement: &Statement,
        pieces: &[InputToken<'_>],
        declare: &mut FileTableDdl<'_>,
    ) -> Result<Vec<String>, SqlError> {
        for pair in pieces.windows(2) {
            let is_table = ["TABLE", "DESCRIBE", "DESC"].iter().any(|word| pair[0].is(word));
            if is_table && pair[1].kind == Kind::Quoted('\'') {
                let reason = "Flink cannot query files by path: declare the table, using the statement that SHOW \
                 CREATE TABLE prints in Streamkeeper";
                return Err(self.refused(reason, pair[1].start, pair[1].text.len()));
            }
        }
        let mut named = FileReferences::default();
        for query in queries(statement) {
            let _ = query.visit(&mut named);
        }
        // The AST has no source locations for them, so search the tokens.
        let places = (1..pieces.len()).filter(|at| stands_for_a_table(pieces, *at));
        let mut places = places.map(|at| &pieces[at]);
        let mut before = Vec::new();
        for (path, has_alias) in named.0 {
            let is_it = |piece: &&InputToken<'_>| unquoted(piece).as_deref() == Some(path.as_str());
            let Some(piece) = places.find(is_it) else { continue };
            let declaration = declare(&path).map_err(|mut error| {
                error.location = None;
                let at = self.refused("", piece.start, piece.text.len());
                error.location = at.location;
                error
            })?;
            if !before.contains(&declaration) {
                before.push(declaration);
            }
            let name = format!("`{}`", path.replace('`', "``"));
            self.changes.push((piece.start..piece.end(), name));
            if !has_alias {
                // Insert after the hint, if there is one.
                let rest = &self.source[piece.end()..];
                let hint = scan::pieces(rest)
                    .next()
                    .filter(|next| next.text.starts_with("/*+"))
                    .map_or(0, |hint| hint.end());
                let alias = format!(" AS `{}`", file_stem(&path).replace('`', "``"));
                self.changes.push((piece.end() + hint..piece.end() + hint, alias));
            }
        }
        Ok(before)
    }
}

/// Whether a quoted text is an element of FROM.
fn stands_for_a_table(pieces: &[InputToken<'_>], at: usize) -> bool {
    let before = &pieces[at - 1];
    if pieces[at].kind != Kind::Quoted('\'') {
        return false;
    }
    if before.text != "," {
        return before.is("FROM") || before.is("JOIN");
    }
    // After a comma, it depends on the enclosing clause.
    let mut depth = 0usize;
    for piece in pieces[..at].iter().rev() {
        match piece.text {
            ")" => depth += 1,
            "(" if depth == 0 => return false,
            "(" => depth -= 1,
            _ if depth > 0 => {}
            _ if piece.is("FROM") => return true,
            _ if ["SELECT", "WHERE", "BY", "VALUES"].iter().any(|word| piece.is(word)) => return false,
            _ => {}
        }
    }
    false
}

/// The queries in a statement.
fn queries(statement: &Statement) -> Vec<&Query> {
    match statement {
        Statement::Query(query) => vec![query],
        Statement::Insert(insert) => vec![&insert.source],
        Statement::StatementSet(inserts) => inserts.iter().map(|insert| &*insert.source).collect(),
        Statement::Execute(inner) | Statement::Explain { statement: inner, .. } => queries(inner),
        Statement::CompilePlan { statement: inner, .. } => queries(inner),
        Statement::CreateTable(create) => create.as_query.iter().map(|query| &**query).collect(),
        Statement::CreateView(create) => vec![&create.query],
        _ => Vec::new(),
    }
}

/// The quoted file paths in FROM clauses, and whether each has an alias.
#[derive(Default)]
struct FileReferences(Vec<(String, bool)>);

impl Visitor for FileReferences {
    type Break = ();

    fn pre_visit_table_factor(&mut self, factor: &TableFactor) -> ControlFlow<()> {
        if let TableFactor::Table { name, alias, .. } = factor
            && let [part] = name.0.as_slice()
            && let Some(file) = part.as_ident().filter(|part| part.quote_style == Some('\''))
        {
            self.0.push((file.value.clone(), alias.is_some()));
        }
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_sql::parser::parse_script;

    use super::*;

    /// Each statement as Flink gets it, with what was dropped.
    fn translated(script: &str) -> Result<Vec<TranslatedStatement>, String> {
        let statements = parse_script(script).expect("SQL");
        let mut declare = |path: &str| Ok(format!("declare {path}"));
        let translate = |statement| translate(script, statement, Path::new("/here"), &mut declare);
        let translated: Result<Vec<_>, _> = statements.iter().map(translate).collect();
        translated.map_err(|error| error.render(script, None))
    }

    fn texts(script: &str) -> Vec<String> {
        translated(script).expect("for Flink").into_iter().filter_map(|one| one.text).collect()
    }

    #[test]
    fn statements_that_flink_supports_are_unchanged() {
        let script = "-- a\nSELECT  'with (''seed'' = 1)' /* ; */ FROM t WHERE `WITH` = 'a' ;\nSET 'a' = 'b'";
        let found = translated(script).expect("for Flink");
        assert!(found.iter().all(|one| one.is_as_written && one.before.is_empty() && one.dropped.is_empty()));
        assert_eq!(texts(script), [&script[5..script.rfind(" ;").unwrap_or(0)], "SET 'a' = 'b'"]);
    }

    #[test]
    fn options_are_rewritten_in_place() {
        let create = "CREATE TABLE t (a INT) WITH (\n 'connector' = 'filesystem', -- c\n 'path' = 'it''s', 'format' = 'csv',\n 'source.max-rows-per-second' = '5')";
        let found = translated(create).expect("for Flink").remove(0);
        let expected = "CREATE TABLE t (a INT) WITH ('connector' = 'filesystem', 'path' = '/here/it''s', 'format' = 'csv')";
        assert_eq!(found.text.as_deref(), Some(expected));
        assert_eq!(found.dropped, ["the option 'source.max-rows-per-second'"]);
        assert!(!found.is_as_written);
        let hint = "SELECT * FROM t /*+ OPTIONS('seed' = '1') */ AS u, t /*+ OPTIONS('path'='x') */";
        assert_eq!(texts(hint), ["SELECT * FROM t  AS u, t /*+ OPTIONS('path' = '/here/x') */"]);
        let several =
            "SELECT * FROM t /*+ OPTIONS('seed' = '1'), X(1) */, t /*+ X(1), OPTIONS('seed' = '1') */";
        assert_eq!(texts(several), ["SELECT * FROM t /*+  X(1) */, t /*+ X(1) */"]);
        assert_eq!(texts("ALTER TABLE t SET ('seed' = '1')").len(), 0);
        assert_eq!(texts("ALTER TABLE t SET ('path' = 'x')"), ["ALTER TABLE t SET ('path' = '/here/x')"]);
        assert_eq!(texts("SET 'env.log.format' = 'json'").len(), 0);
    }

    #[test]
    fn jar_paths_are_made_absolute() {
        let script = "ADD JAR 'a.jar'; CREATE FUNCTION f AS 'F' USING JAR 's3://b/b.jar', JAR 'c.jar'";
        let expected =
            ["ADD JAR '/here/a.jar'", "CREATE FUNCTION f AS 'F' USING JAR 's3://b/b.jar', JAR '/here/c.jar'"];
        assert_eq!(texts(script), expected);
    }

    #[test]
    fn statement_set_is_sent_as_one_statement() {
        let script = "BEGIN STATEMENT SET; INSERT INTO a SELECT 1; INSERT INTO b SELECT 2; END;";
        let expected = "EXECUTE STATEMENT SET BEGIN INSERT INTO a SELECT 1; INSERT INTO b SELECT 2; END";
        assert_eq!(texts(script), [expected]);
    }

    #[test]
    fn files_become_tables() {
        let script = "SELECT 'a', 'b.json'\nFROM 'in/or.csv' JOIN 'b.json' AS c ON f(1), 'b.json' /*+ X(1) */ WHERE x = 'b.json'";
        let found = translated(script).expect("for Flink").remove(0);
        assert_eq!(found.before, ["declare in/or.csv", "declare b.json"]);
        let expected = "SELECT 'a', 'b.json'\nFROM `in/or.csv` AS `or` JOIN `b.json` AS c ON f(1), `b.json` /*+ X(1) */ AS `b` WHERE x = 'b.json'";
        assert_eq!(found.text.as_deref(), Some(expected));
    }

    #[test]
    fn unsupported_features_are_rejected_with_their_location() {
        let refused = |script: &str| translated(script).expect_err("not for Flink");
        let function = refused("SELECT 1;\n SELECT config ('a', 'b')");
        assert!(function.starts_with("2:9: Flink has no function config"), "{function}");
        let header = refused(
            "CREATE TABLE t (a INT) WITH ('connector'='filesystem',\n'csv.ignore-first-line'='true')",
        );
        assert!(
            header.starts_with("2:1: ") && header.ends_with(&format!("\n   | {}", "^".repeat(30))),
            "{header}"
        );
        let window = refused("SELECT * FROM TABLE(TUMBLE(TABLE 'a.csv', DESCRIPTOR(at), INTERVAL '1' HOUR))");
        assert!(window.starts_with("1:34: "), "{window}");
    }
}
