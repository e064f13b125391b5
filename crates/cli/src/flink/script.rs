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
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{Spanned, Statement, quote};
use streamkeeper_sql_planner::binder::file_stem;

use super::options::{self, OptionTranslation};

/// The functions that read the live configuration, and their classes in Streamkeeper's Flink library.
const CONFIG_FUNCTIONS: [(&str, &str); 2] = [
    ("CONFIG", "io.streamkeeper.flink.table.ConfigFunction"),
    ("CONFIG_REVISION", "io.streamkeeper.flink.table.ConfigRevisionFunction"),
];

/// A statement, translated for Flink.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TranslatedStatement {
    /// The statements to run first, which declare the referenced files and configuration functions.
    pub(super) prerequisites: Vec<String>,
    /// The translated text, or `None` if there is nothing to send.
    pub(super) text: Option<String>,
    /// Whether the text is unchanged, so that its source locations map to the script.
    pub(super) is_unchanged: bool,
    /// The options and keys that were omitted.
    pub(super) dropped_options: Vec<String>,
}

/// Returns the CREATE TABLE statement for the files at a given path.
pub(super) type FileTableDdl<'a> = dyn FnMut(&str) -> Result<String, SqlError> + 'a;

/// Translates a statement of `script` for Flink. Relative paths resolve against `directory`.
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
        dropped_options: Vec::new(),
    };
    if let Statement::Set(Some((key, value))) = &statement.node {
        return edits.translate_set(key, value, directory);
    }

    let tokens: Vec<InputToken<'_>> = code_tokens(source).collect();
    edits.translate_option_lists(&tokens, 0, directory)?;
    if matches!(statement.node, Statement::AddJar(_) | Statement::RemoveJar(_) | Statement::CreateFunction(_))
    {
        edits.resolve_jar_paths(&tokens, directory);
    }
    for hint in source_hints(source) {
        let hint_tokens: Vec<InputToken<'_>> = code_tokens(&source[hint.clone()]).collect();
        edits.translate_option_lists(&hint_tokens, hint.start, directory)?;
    }

    let mut prerequisites = edits.replace_file_references(&statement.node, &tokens, declare)?;
    prerequisites.extend(declare_config_functions(&tokens));
    if let [begin, statement_word, set, semicolon, ..] = tokens.as_slice()
        && begin.is("BEGIN")
        && statement_word.is("STATEMENT")
        && set.is("SET")
        && semicolon.kind == Kind::Semicolon
    {
        // Rewrite the opening, because the gateway expects a statement set as a single statement.
        edits.changes.push((begin.start..semicolon.end(), "EXECUTE STATEMENT SET BEGIN".into()));
    }
    Ok(edits.finish(prerequisites))
}

/// The statements that register the configuration functions that these tokens call.
fn declare_config_functions(tokens: &[InputToken<'_>]) -> Vec<String> {
    let is_called = |name: &str| {
        // Skip `TABLE config (…)` and `INTO config (…)`, where `config` is a table, not a function.
        let names_table =
            |token: &InputToken<'_>| ["TABLE", "VIEW", "INTO", "EXISTS"].iter().any(|word| token.is(word));
        tokens.windows(3).any(|call| !names_table(&call[0]) && call[1].is(name) && call[2].text == "(")
    };
    let called = CONFIG_FUNCTIONS.iter().filter(|(name, _)| is_called(name));
    called
        .map(|(name, class)| format!("CREATE TEMPORARY SYSTEM FUNCTION IF NOT EXISTS {name} AS '{class}'"))
        .collect()
}

/// The text's tokens, without comments.
fn code_tokens(text: &str) -> impl Iterator<Item = InputToken<'_>> {
    scan::pieces(text).filter(|token| token.kind != Kind::Comment)
}

/// The byte ranges inside the `/*+ … */` hints.
fn source_hints(text: &str) -> impl Iterator<Item = Range<usize>> {
    let is_hint = |token: &InputToken<'_>| token.kind == Kind::Comment && token.text.starts_with("/*+");
    scan::pieces(text).filter(is_hint).map(|token| token.start + 3..token.end() - 2)
}

/// The value of a string literal.
fn unquoted(token: &InputToken<'_>) -> Option<String> {
    let inner = token.text.strip_prefix('\'')?.strip_suffix('\'')?;
    (token.kind == Kind::Quoted('\'')).then(|| inner.replace("''", "'"))
}

/// The edits to apply to a statement's text.
struct StatementEdits<'a> {
    script: &'a str,
    /// The statement's byte offset in the script.
    start: usize,
    source: &'a str,
    /// The byte ranges of `source` to replace, each with its replacement.
    changes: Vec<(Range<usize>, String)>,
    dropped_options: Vec<String>,
}

impl StatementEdits<'_> {
    fn finish(mut self, prerequisites: Vec<String>) -> TranslatedStatement {
        self.changes.sort_by_key(|(range, _)| range.start);
        let is_unchanged = self.changes.is_empty();
        let mut text = String::with_capacity(self.source.len());
        let mut copied_until = 0;
        for (range, replacement) in &self.changes {
            text.push_str(self.source.get(copied_until..range.start).unwrap_or_default());
            text.push_str(replacement);
            copied_until = copied_until.max(range.end);
        }
        text.push_str(&self.source[copied_until..]);
        let text = Some(text).filter(|text| !text.trim().is_empty());
        TranslatedStatement { prerequisites, text, is_unchanged, dropped_options: self.dropped_options }
    }

    /// Makes JAR paths absolute, because Flink has a different working directory.
    fn resolve_jar_paths(&mut self, tokens: &[InputToken<'_>], directory: &Path) {
        for (word, path) in tokens.iter().zip(tokens.iter().skip(1)) {
            if let Some(jar) =
                unquoted(path).filter(|jar| word.is("JAR") && !jar.starts_with('/') && !jar.contains(':'))
            {
                let resolved = options::absolute_path(&jar, directory).replace('\'', "''");
                self.changes.push((path.start..path.end(), format!("'{resolved}'")));
            }
        }
    }

    fn translate_set(
        self,
        key: &str,
        value: &str,
        directory: &Path,
    ) -> Result<TranslatedStatement, SqlError> {
        let (text, is_unchanged, dropped) = match options::translate_setting(key, value, directory) {
            OptionTranslation::Dropped => (None, false, vec![format!("the configuration key '{key}'")]),
            OptionTranslation::Changed(value) => {
                (Some(format!("SET {} = {}", quote(key), quote(&value))), false, Vec::new())
            }
            OptionTranslation::Rejected(reason) => {
                return Err(self.unsupported_at(reason, 0, self.source.len()));
            }
            OptionTranslation::Unchanged | OptionTranslation::Replaced(_) => {
                (Some(self.source.to_owned()), true, Vec::new())
            }
        };
        Ok(TranslatedStatement { prerequisites: Vec::new(), text, is_unchanged, dropped_options: dropped })
    }

    /// Builds an error that points at a range of the statement.
    fn unsupported_at(&self, reason: impl std::fmt::Display, start_offset: usize, length: usize) -> SqlError {
        let location = |offset: usize| {
            let before = self.script.get(..self.start + offset).unwrap_or(self.script);
            let line = before.matches('\n').count() as u64 + 1;
            let column = before.rsplit('\n').next().map_or(0, |line| line.chars().count()) as u64 + 1;
            Location::new(line, column)
        };
        SqlError::new(ErrorKind::Unsupported, reason.to_string())
            .at(Span::new(location(start_offset), location(start_offset + length)))
    }

    /// Translates the option lists in `tokens`, whose positions are relative to byte `offset` of the
    /// statement.
    fn translate_option_lists(
        &mut self,
        tokens: &[InputToken<'_>],
        offset: usize,
        directory: &Path,
    ) -> Result<(), SqlError> {
        let starts_list = |index: &usize| {
            let [word, open, key, equals] = &tokens[*index..index + 4] else { return false };
            ["WITH", "SET", "OPTIONS"].iter().any(|keyword| word.is(keyword))
                && open.text == "("
                && key.kind == Kind::Quoted('\'')
                && equals.text == "="
        };
        let lists: Vec<usize> = (0..tokens.len().saturating_sub(3)).filter(starts_list).collect();
        lists.into_iter().try_for_each(|list| self.translate_option_list(tokens, list, offset, directory))
    }

    /// Translates the `WITH ('key' = 'value', …)` list that starts at token `list`.
    fn translate_option_list(
        &mut self,
        tokens: &[InputToken<'_>],
        list: usize,
        offset: usize,
        directory: &Path,
    ) -> Result<(), SqlError> {
        let mut pairs = Vec::new();
        let mut end = None;
        for (number, group) in tokens[list + 2..].chunks(4).enumerate() {
            let [key, _, value, after] = group else { break };
            let (Some(name), Some(text)) = (unquoted(key), unquoted(value)) else { break };
            pairs.push((name, text, key, value));
            if after.text != "," {
                end = Some(list + 2 + 4 * number + 3);
                break;
            }
        }
        let Some(end) = end else { return Ok(()) };

        let connector =
            pairs.iter().find(|(name, ..)| name == "connector").map(|(_, value, ..)| value.clone());
        let mut translated = Vec::new();
        let mut is_changed = false;
        for (name, value, key, value_token) in &pairs {
            let translation = options::translate_option(connector.as_deref(), name, value, directory);
            is_changed |= translation != OptionTranslation::Unchanged;
            match translation {
                OptionTranslation::Unchanged => translated.push((name.clone(), value.clone())),
                OptionTranslation::Changed(value) => translated.push((name.clone(), value)),
                OptionTranslation::Replaced(pairs) => translated.extend(pairs),
                OptionTranslation::Dropped => self.dropped_options.push(format!("the option '{name}'")),
                OptionTranslation::Rejected(reason) => {
                    return Err(self.unsupported_at(
                        reason,
                        offset + key.start,
                        value_token.end() - key.start,
                    ));
                }
            }
        }

        if is_changed {
            let pair = |(key, value): &(String, String)| format!("{} = {}", quote(key), quote(value));
            let text = translated.iter().map(pair).collect::<Vec<_>>().join(", ");
            self.changes.push((offset + tokens[list + 1].end()..offset + tokens[end].start, text));
        }
        if translated.is_empty() {
            // Flink rejects an empty list. Remove it, along with the enclosing syntax if that becomes empty.
            let before = list.checked_sub(1).map(|index| &tokens[index]);
            let after = tokens.get(end + 1);
            self.changes.pop();
            let range = match (before, after) {
                _ if offset == 0 => 0..self.source.len(),
                (None, None) => {
                    offset - 3
                        ..offset
                            + tokens[end].end()
                            + self.source[offset + tokens[end].end()..]
                                .find("*/")
                                .map_or(0, |index| index + 2)
                }
                (_, Some(after)) => offset + tokens[list].start..offset + after.end(),
                (Some(before), None) => offset + before.start..offset + tokens[end].end(),
            };
            self.changes.push((range, String::new()));
        }
        Ok(())
    }

    /// Replaces file names in FROM with table names. Returns the statements that declare those tables.
    fn replace_file_references(
        &mut self,
        statement: &Statement,
        tokens: &[InputToken<'_>],
        declare: &mut FileTableDdl<'_>,
    ) -> Result<Vec<String>, SqlError> {
        for pair in tokens.windows(2) {
            let is_table = ["TABLE", "DESCRIBE", "DESC"].iter().any(|word| pair[0].is(word));
            if is_table && pair[1].kind == Kind::Quoted('\'') {
                let reason = "Flink cannot query files by path: declare the table, using the statement that SHOW \
                 CREATE TABLE prints in Streamkeeper";
                return Err(self.unsupported_at(reason, pair[1].start, pair[1].text.len()));
            }
        }

        let mut references = FileReferences::default();
        for query in queries_in(statement) {
            let _ = query.visit(&mut references);
        }
        // The AST has no source locations for file references, so search the tokens.
        let candidates = (1..tokens.len()).filter(|index| is_table_reference(tokens, *index));
        let mut candidates = candidates.map(|index| &tokens[index]);
        let mut prerequisites = Vec::new();
        for (path, has_alias) in references.0 {
            let names_path = |token: &&InputToken<'_>| unquoted(token).as_deref() == Some(path.as_str());
            let Some(token) = candidates.find(names_path) else { continue };
            let declaration = declare(&path).map_err(|mut error| {
                error.location = None;
                let located = self.unsupported_at("", token.start, token.text.len());
                error.location = located.location;
                error
            })?;
            if !prerequisites.contains(&declaration) {
                prerequisites.push(declaration);
            }

            let name = format!("`{}`", path.replace('`', "``"));
            self.changes.push((token.start..token.end(), name));
            if !has_alias {
                // Insert the table alias after the hint, if there is one.
                let rest = &self.source[token.end()..];
                let hint = scan::pieces(rest)
                    .next()
                    .filter(|next| next.text.starts_with("/*+"))
                    .map_or(0, |hint| hint.end());
                let alias = format!(" AS `{}`", file_stem(&path).replace('`', "``"));
                self.changes.push((token.end() + hint..token.end() + hint, alias));
            }
        }
        Ok(prerequisites)
    }
}

/// Whether the token at `index` is a string literal in the table position of a FROM clause.
fn is_table_reference(tokens: &[InputToken<'_>], index: usize) -> bool {
    let before = &tokens[index - 1];
    if tokens[index].kind != Kind::Quoted('\'') {
        return false;
    }
    if before.text != "," {
        return before.is("FROM") || before.is("JOIN");
    }
    // After a comma, a string is a table reference only if the enclosing clause is FROM.
    let mut depth = 0usize;
    for token in tokens[..index].iter().rev() {
        match token.text {
            ")" => depth += 1,
            "(" if depth == 0 => return false,
            "(" => depth -= 1,
            _ if depth > 0 => {}
            _ if token.is("FROM") => return true,
            _ if ["SELECT", "WHERE", "BY", "VALUES"].iter().any(|word| token.is(word)) => return false,
            _ => {}
        }
    }
    false
}

/// The queries in a statement.
fn queries_in(statement: &Statement) -> Vec<&Query> {
    match statement {
        Statement::Query(query) => vec![query],
        Statement::Insert(insert) => vec![&insert.source],
        Statement::StatementSet(inserts) => inserts.iter().map(|insert| &*insert.source).collect(),
        Statement::Execute(inner) | Statement::Explain { statement: inner, .. } => queries_in(inner),
        Statement::CompilePlan { statement: inner, .. } => queries_in(inner),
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
    use streamkeeper_sql_parser::parser::parse_script;

    use super::*;

    /// Translates a script, and returns each statement's text for Flink with its dropped options.
    fn translate_script(script: &str) -> Result<Vec<TranslatedStatement>, String> {
        let statements = parse_script(script).expect("script should parse");
        let mut declare = |path: &str| Ok(format!("declare {path}"));
        let translate = |statement| translate(script, statement, Path::new("/here"), &mut declare);
        let translated: Result<Vec<_>, _> = statements.iter().map(translate).collect();
        translated.map_err(|error| error.render(script, None))
    }

    fn translated_texts(script: &str) -> Vec<String> {
        translate_script(script)
            .expect("script should translate for Flink")
            .into_iter()
            .filter_map(|statement| statement.text)
            .collect()
    }

    #[test]
    fn statements_that_flink_supports_are_unchanged() {
        let script = "-- a\nSELECT  'with (''seed'' = 1)' /* ; */ FROM t WHERE `WITH` = 'a' ;\nSET 'a' = 'b'";
        let result = translate_script(script).expect("script should translate for Flink");
        assert!(result.iter().all(|statement| statement.is_unchanged
            && statement.prerequisites.is_empty()
            && statement.dropped_options.is_empty()));
        assert_eq!(translated_texts(script), [&script[5..script.rfind(" ;").unwrap_or(0)], "SET 'a' = 'b'"]);
    }

    #[test]
    fn options_are_rewritten_in_place() {
        let create = "CREATE TABLE t (a INT) WITH (\n 'connector' = 'filesystem', -- c\n 'path' = 'it''s', 'format' = 'csv',\n 'source.max-rows-per-second' = '5')";
        let result = translate_script(create).expect("script should translate for Flink").remove(0);
        let expected = "CREATE TABLE t (a INT) WITH ('connector' = 'filesystem', 'path' = '/here/it''s', 'format' = 'csv')";
        assert_eq!(result.text.as_deref(), Some(expected));
        assert_eq!(result.dropped_options, ["the option 'source.max-rows-per-second'"]);
        assert!(!result.is_unchanged);
        let hint = "SELECT * FROM t /*+ OPTIONS('seed' = '1') */ AS u, t /*+ OPTIONS('path'='x') */";
        assert_eq!(translated_texts(hint), ["SELECT * FROM t  AS u, t /*+ OPTIONS('path' = '/here/x') */"]);
        let several =
            "SELECT * FROM t /*+ OPTIONS('seed' = '1'), X(1) */, t /*+ X(1), OPTIONS('seed' = '1') */";
        assert_eq!(translated_texts(several), ["SELECT * FROM t /*+  X(1) */, t /*+ X(1) */"]);
        assert_eq!(translated_texts("ALTER TABLE t SET ('seed' = '1')").len(), 0);
        assert_eq!(
            translated_texts("ALTER TABLE t SET ('path' = 'x')"),
            ["ALTER TABLE t SET ('path' = '/here/x')"]
        );
        assert_eq!(translated_texts("SET 'env.log.format' = 'json'").len(), 0);
    }

    #[test]
    fn jar_paths_are_made_absolute() {
        let script = "ADD JAR 'a.jar'; CREATE FUNCTION f AS 'F' USING JAR 's3://b/b.jar', JAR 'c.jar'";
        let expected =
            ["ADD JAR '/here/a.jar'", "CREATE FUNCTION f AS 'F' USING JAR 's3://b/b.jar', JAR '/here/c.jar'"];
        assert_eq!(translated_texts(script), expected);
    }

    #[test]
    fn statement_set_is_sent_as_one_statement() {
        let script = "BEGIN STATEMENT SET; INSERT INTO a SELECT 1; INSERT INTO b SELECT 2; END;";
        let expected = "EXECUTE STATEMENT SET BEGIN INSERT INTO a SELECT 1; INSERT INTO b SELECT 2; END";
        assert_eq!(translated_texts(script), [expected]);
    }

    #[test]
    fn file_references_are_replaced_by_declared_tables() {
        let script = "SELECT 'a', 'b.json'\nFROM 'in/or.csv' JOIN 'b.json' AS c ON f(1), 'b.json' /*+ X(1) */ WHERE x = 'b.json'";
        let result = translate_script(script).expect("script should translate for Flink").remove(0);
        assert_eq!(result.prerequisites, ["declare in/or.csv", "declare b.json"]);
        let expected = "SELECT 'a', 'b.json'\nFROM `in/or.csv` AS `or` JOIN `b.json` AS c ON f(1), `b.json` /*+ X(1) */ AS `b` WHERE x = 'b.json'";
        assert_eq!(result.text.as_deref(), Some(expected));
    }

    #[test]
    fn config_functions_are_declared_before_their_first_call() {
        let prerequisites = |script: &str| {
            translate_script(script).expect("script should translate for Flink").remove(0).prerequisites
        };
        let declared = prerequisites("SELECT config ('a', 'b'), CONFIG('a', 'c'), 'CONFIG_REVISION('");
        assert!(declared.len() == 1 && declared[0].ends_with("ConfigFunction'"), "{declared:?}");
        assert_eq!(prerequisites("INSERT INTO config (a) VALUES (1)"), [""; 0]);
    }

    #[test]
    fn unsupported_features_are_rejected_with_their_location() {
        let error_for = |script: &str| translate_script(script).expect_err("translation should be rejected");
        let header = error_for(
            "CREATE TABLE t (a INT) WITH ('connector'='filesystem',\n'csv.ignore-first-line'='true')",
        );
        assert!(
            header.starts_with("2:1: ") && header.ends_with(&format!("\n   | {}", "^".repeat(30))),
            "{header}"
        );
        let window =
            error_for("SELECT * FROM TABLE(TUMBLE(TABLE 'a.csv', DESCRIPTOR(at), INTERVAL '1' HOUR))");
        assert!(window.starts_with("1:34: "), "{window}");
    }
}
