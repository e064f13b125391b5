//! Tab completion for the SQL shell: keywords, functions, tables, columns, and SET keys. File names are left
//! to the caller.

use streamkeeper_dataflow::config::{Kind as SettingKind, Setting};
use streamkeeper_formats::declared::Kind as OptionKind;
use streamkeeper_sql::session::{Session, function_names};
use streamkeeper_sql_planner::catalog::{CatalogObject, DatabasePath};

use super::scan::{InputToken, Kind, pieces};
use super::statements::split;

/// Keywords that start a statement.
const STATEMENT_KEYWORDS: &str = "\
    ALTER BEGIN CLEAR CREATE DESCRIBE DROP EXECUTE EXIT EXPLAIN HELP INSERT QUIT RESET SELECT SET SHOW \
    SOURCE STOP USE VALUES WITH";

/// Keywords within statements.
const KEYWORDS: &str = "\
    ALL AND ARRAY AS ASC BETWEEN BIGINT BOOLEAN BY BYTES CASE CAST CATALOGS COLUMNS COMMENT CONNECTION \
    CONSTRAINT CREATE CROSS CUMULATE CURRENT DATABASE DATABASES DATE DAY DECIMAL DESC DESCRIPTOR DISTINCT DOUBLE \
    ELSE END ENFORCED EXISTS FALSE FILTER FLOAT FOR FROM FULL FUNCTIONS GROUP HAVING HOP HOUR IF ILIKE \
    IN INNER INSERT INT INTERVAL INTO IS JOB JOBS JOIN KEY LATERAL LEFT LIKE LIMIT MAP METADATA MINUTE \
    MODIFY MONTH NOT NULL NULLS OF ON OPTIONS OR ORDER ORDINALITY OUTER OVER OVERWRITE PARTITION \
    PARTITIONED PRIMARY RENAME RIGHT ROW ROWS SECOND SELECT SESSION SET STATEMENT STRING SYSTEM_TIME \
    TABLE TABLES TEMPORARY THEN TIME TIMESTAMP TIMESTAMP_LTZ TO TRUE TUMBLE UNION UNNEST VALUES VIEW VIEWS \
    WATERMARK WHEN WHERE WITH YEAR";

/// Keywords that are followed by a table name.
const KEYWORDS_BEFORE_TABLE_NAME: &[&str] =
    &["FROM", "JOIN", "INTO", "TABLE", "VIEW", "DESCRIBE", "DESC", "UPDATE"];

/// A wildcard that matches every table. No real table has an empty name.
const ANY_TABLE: &str = "";

/// The possible completions at the cursor.
#[derive(Debug, PartialEq, Eq)]
pub enum CompletionCandidates {
    /// Candidates that replace the text from this byte offset.
    Words(usize, Vec<String>),
    /// A quoted file name that starts at this byte offset.
    File(usize),
}

/// Completes the word that ends at `cursor`.
pub fn complete(session: &Session, text: &str, cursor: usize) -> CompletionCandidates {
    let before = text.get(..cursor).unwrap_or(text);
    let (complete, rest) = split(before);
    // Start at the incomplete statement, or else after the last complete one, where a comment may follow.
    let statement_start = rest.unwrap_or_else(|| complete.last().map_or(0, |statement| statement.end));
    let mut words: Vec<InputToken<'_>> = pieces(&before[statement_start..]).collect();
    let ends_at_cursor = |last: &InputToken<'_>| last.end() + statement_start == before.len();
    let is_being_typed = |last: &&InputToken<'_>| {
        last.is_open || matches!(last.kind, Kind::Word | Kind::Comment) && ends_at_cursor(last)
    };
    let partial_token = words.last().filter(is_being_typed).copied();
    if partial_token.is_some() {
        words.pop();
    }
    words.retain(|word| !matches!(word.kind, Kind::Comment | Kind::Semicolon | Kind::Vertical));

    let (start, prefix) = match partial_token {
        Some(InputToken { kind: Kind::Comment, .. }) => {
            return CompletionCandidates::Words(cursor, Vec::new());
        }
        Some(InputToken { kind: Kind::Quoted(_), start, text, .. }) => {
            (statement_start + start + 1, &text[1..])
        }
        Some(InputToken { start, text, .. }) => (statement_start + start, text),
        None => (before.len(), ""),
    };

    let context = CursorContext { session, statement: &text[statement_start..], words: &words, prefix };
    let mut candidates = match partial_token.map(|token| token.kind) {
        Some(Kind::Quoted('\'')) => match context.complete_setting().or_else(|| context.complete_option()) {
            Some(candidates) => candidates,
            None => return CompletionCandidates::File(start),
        },
        Some(Kind::Quoted(_)) => context.complete_name(),
        _ => context.complete_word(),
    };

    // Names are user data, so drop those with terminal control characters.
    candidates.retain(|word| !word.chars().any(char::is_control));
    candidates.sort_unstable();
    candidates.dedup();
    CompletionCandidates::Words(start, candidates)
}

struct CursorContext<'a> {
    session: &'a Session,
    /// The whole statement, including the text after the cursor.
    statement: &'a str,
    /// The tokens before the word being completed.
    words: &'a [InputToken<'a>],
    /// The part of the word that has been typed so far.
    prefix: &'a str,
}

impl CursorContext<'_> {
    fn matches_prefix(&self, name: &str) -> bool {
        let head = name.get(..self.prefix.len());
        head.is_some_and(|head| head.eq_ignore_ascii_case(self.prefix))
    }

    /// Completes a key or value inside a string literal of SET or RESET.
    fn complete_setting(&self) -> Option<Vec<String>> {
        let first = self.words.first().filter(|word| word.is("SET") || word.is("RESET"))?;
        let [_, key, equals] = self.words else { return Some(self.complete_key("")) };
        if !first.is("SET") || equals.text != "=" {
            return Some(Vec::new());
        }
        let key = key.text.trim_matches('\'');
        let setting = self.session.config().settings().find(|setting| setting.is(key));
        let values = setting.map(Setting::choices).unwrap_or_default();
        Some(
            values
                .iter()
                .filter(|value| self.matches_prefix(value))
                .map(|value| format!("{value}'"))
                .collect(),
        )
    }

    /// Completes an option or value inside a string literal of a WITH clause. Returns `None` elsewhere, and
    /// for free-form values.
    fn complete_option(&self) -> Option<Vec<String>> {
        let with = self.words.iter().rposition(|word| word.is("WITH"))?;
        let [open, option_tokens @ ..] = &self.words[with + 1..] else { return None };
        if !self.words[0].is("CREATE") || open.text != "(" {
            return None;
        }

        let unquote_string = |token: &InputToken<'_>| token.text.trim_matches('\'').to_owned();
        let connector = option_tokens
            .windows(3)
            .find(|triple| unquote_string(&triple[0]) == "connector")
            .map(|triple| unquote_string(&triple[2]));
        let options = streamkeeper_connectors::registry::options(connector.as_deref());
        let candidates: Vec<String> = match option_tokens {
            [.., key, equals] if equals.text == "=" => {
                let key = unquote_string(key);
                let (connectors, formats) = streamkeeper_connectors::registry::all_names();
                let kind = options.into_iter().find(|(name, _)| *name == key).map(|(_, kind)| kind);
                let values = match kind {
                    _ if key == "connector" => connectors,
                    _ if key == "format" || key.ends_with(".format") => formats,
                    Some(OptionKind::OneOf(values)) => values.to_vec(),
                    Some(OptionKind::Boolean) => vec!["true", "false"],
                    _ => return None,
                };
                values.into_iter().map(str::to_owned).collect()
            }
            _ => {
                let can_be_typed = |name: &str| !name.contains(['*', '#']);
                let supported = options.into_iter().filter(|(name, kind)| {
                    !matches!(kind, OptionKind::Ignored | OptionKind::Needless | OptionKind::Legacy)
                        && can_be_typed(name)
                });
                supported.map(|(name, _)| name).chain(["connector".to_owned()]).collect()
            }
        };
        Some(
            candidates
                .iter()
                .filter(|word| self.matches_prefix(word))
                .map(|word| format!("{word}'"))
                .collect(),
        )
    }

    /// Completes a configuration key. Each candidate starts with `quote` and ends with a closing quote.
    fn complete_key(&self, quote: &str) -> Vec<String> {
        let settings =
            self.session.config().settings().filter(|setting| !matches!(setting.kind, SettingKind::Ignored));
        let names = settings.map(|setting| setting.name).filter(|name| self.matches_prefix(name));
        names.map(|name| format!("{quote}{name}'")).collect()
    }

    /// Completes an unquoted word.
    fn complete_word(&self) -> Vec<String> {
        let Some(last) = self.words.last() else {
            return self.complete_keyword(STATEMENT_KEYWORDS.split(' '));
        };
        if last.text == "." {
            return self.complete_name();
        }
        if self.words.len() == 1 && (last.is("SET") || last.is("RESET")) {
            return self.complete_key("'");
        }
        if last.is("CATALOG") {
            let catalogs = self.session.catalog().catalogs();
            return catalogs
                .into_iter()
                .filter(|name| self.matches_prefix(name))
                .map(quote_identifier)
                .collect();
        }
        if last.is("USE") {
            let databases = self.session.catalog().databases();
            return databases
                .into_iter()
                .filter(|name| self.matches_prefix(name))
                .map(quote_identifier)
                .collect();
        }
        if KEYWORDS_BEFORE_TABLE_NAME.iter().any(|word| last.is(word)) {
            let mut tables = self.complete_name();
            // Also offer `IF`, as in `CREATE TABLE IF NOT EXISTS`.
            tables.extend(self.complete_keyword(["IF"]));
            return tables;
        }

        let mut candidates = self.complete_name();
        if !self.prefix.is_empty() || candidates.is_empty() {
            candidates.extend(self.complete_keyword(KEYWORDS.split(' ')));
        }
        if !self.prefix.is_empty() {
            candidates.extend(self.complete_keyword(function_names()));
        }
        candidates
    }

    /// Returns the keywords that match the typed prefix, in the prefix's letter case.
    fn complete_keyword<'w>(&self, words: impl IntoIterator<Item = &'w str>) -> Vec<String> {
        let is_lower = self.prefix.chars().next_back().is_some_and(char::is_lowercase);
        let words = words.into_iter().filter(|word| self.matches_prefix(word));
        words.map(|word| if is_lower { word.to_lowercase() } else { word.to_owned() }).collect()
    }

    /// Completes a table or column name, depending on the cursor position.
    fn complete_name(&self) -> Vec<String> {
        let catalog = self.session.catalog();
        let current_database = catalog.current().database.as_str();
        let tables = |database: &str| -> Vec<String> {
            let database = DatabasePath { database: database.to_owned(), ..catalog.current().clone() };
            catalog.names(&database).into_iter().map(|(name, _)| name).collect()
        };

        let names = match self.words {
            [.., qualifier, dot] if dot.text == "." => {
                let qualifier = unquote_identifier(qualifier);
                if catalog.databases().contains(&qualifier.as_str()) {
                    tables(&qualifier)
                } else {
                    let scope = self.tables_in_scope().into_iter();
                    scope
                        .filter(|(name, _)| *name == qualifier || name == ANY_TABLE)
                        .flat_map(|(_, columns)| columns)
                        .collect()
                }
            }
            [.., last] if KEYWORDS_BEFORE_TABLE_NAME.iter().any(|word| last.is(word)) => {
                let databases = catalog.databases().into_iter().filter(|name| *name != current_database);
                tables(current_database).into_iter().chain(databases.map(str::to_owned)).collect()
            }
            _ => self.tables_in_scope().into_iter().flat_map(|(_, columns)| columns).collect::<Vec<_>>(),
        };
        names.iter().filter(|name| self.matches_prefix(name)).map(|name| quote_identifier(name)).collect()
    }

    /// Returns the tables that the statement references, with their columns. Each table is listed under both
    /// its name and its alias.
    fn tables_in_scope(&self) -> Vec<(String, Vec<String>)> {
        let catalog = self.session.catalog();
        let words: Vec<InputToken<'_>> =
            pieces(self.statement).take_while(|p| p.kind != Kind::Semicolon).collect();
        let mut scope = Vec::new();
        for (index, word) in words.iter().enumerate() {
            if !matches!(word.kind, Kind::Word | Kind::Quoted('`')) {
                continue;
            }
            let database = match words[..index] {
                [.., database, dot] if dot.text == "." => unquote_identifier(&database),
                _ => catalog.current().database.clone(),
            };
            let path =
                DatabasePath { database, ..catalog.current().clone() }.object(unquote_identifier(word));
            let Some(object) = catalog.object(&path) else { continue };
            let columns = column_names(object);
            let next = words[index + 1..].iter().find(|word| !word.is("AS"));
            if let Some(alias) = next.filter(|word| word.kind == Kind::Word && !is_keyword(word.text)) {
                scope.push((alias.text.to_owned(), columns.clone()));
            }
            scope.push((path.object, columns));
        }

        if scope.is_empty() {
            // FROM may not be typed yet, so offer the columns of any table, under any alias.
            let table_names = catalog.names(catalog.current());
            let path = |(object, _): (String, bool)| catalog.current().object(object);
            let objects = table_names.into_iter().map(path).filter_map(|path| catalog.object(&path));
            scope.push((ANY_TABLE.to_owned(), objects.flat_map(column_names).collect()));
        }
        scope
    }
}

fn column_names(object: &CatalogObject) -> Vec<String> {
    match object {
        CatalogObject::Table(table) => table.columns.iter().map(|column| column.name.clone()).collect(),
        CatalogObject::View(view) => view.schema.iter().flatten().map(|field| field.name.clone()).collect(),
        CatalogObject::Connection(_) => Vec::new(),
    }
}

fn is_keyword(word: &str) -> bool {
    KEYWORDS.split(' ').any(|keyword| keyword.eq_ignore_ascii_case(word))
}

/// A name without its quotes.
fn unquote_identifier(name: &InputToken<'_>) -> String {
    match name.kind {
        Kind::Quoted(_) => name.text.trim_matches('`').replace("``", "`"),
        _ => name.text.to_owned(),
    }
}

/// Quotes an identifier if necessary.
fn quote_identifier(name: &str) -> String {
    let plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && !is_keyword(name);
    if plain { name.to_owned() } else { format!("`{}`", name.replace('`', "``")) }
}

#[cfg(test)]
mod tests {
    use streamkeeper_sql::config;
    use streamkeeper_sql_parser::parser::parse_script;

    use super::*;

    const TABLES: &str = "
        CREATE TABLE flights (carrier STRING, dep_delay INT, `time` STRING) WITH ('connector' = 'blackhole');
        CREATE TABLE weather (origin STRING, wind DOUBLE) WITH ('connector' = 'blackhole');
        CREATE VIEW windy AS SELECT origin AS place FROM weather;
        CREATE DATABASE other";

    /// The completions at the `|` in the text.
    fn completions(text: &str) -> Vec<String> {
        let mut session = Session::new(config::new());
        for statement in parse_script(TABLES).expect("script should parse") {
            session.execute(&statement.node).expect("table definitions should be valid");
        }
        let cursor = text.find('|').expect("text should contain the cursor marker");
        match complete(&session, &text.replace('|', ""), cursor) {
            CompletionCandidates::Words(start, words) => {
                assert!(start <= cursor);
                words
            }
            CompletionCandidates::File(start) => vec![format!("a file from {start}")],
        }
    }

    #[test]
    fn statement_keywords_complete_in_the_typed_case() {
        assert_eq!(completions("SEL|"), ["SELECT"]);
        assert_eq!(completions("SELECT 1; des|"), ["describe"]);
        assert_eq!(completions("SELECT carrier fro|"), ["from", "from_base64", "from_unixtime"]);
        assert_eq!(completions("-- SEL|"), Vec::<String>::new());
        assert_eq!(completions("/* SEL|"), Vec::<String>::new());
    }

    #[test]
    fn table_and_column_completions_depend_on_the_cursor_position() {
        assert_eq!(completions("SELECT * FROM w|"), ["weather", "windy"]);
        assert_eq!(completions("SELECT * FROM |"), ["IF", "flights", "other", "weather", "windy"]);
        assert_eq!(completions("SELECT | FROM flights"), ["`time`", "carrier", "dep_delay"]);
        assert_eq!(
            completions("SELECT f.| FROM flights AS f JOIN weather w ON TRUE"),
            ["`time`", "carrier", "dep_delay"]
        );
        assert_eq!(completions("SELECT x.dep|"), ["dep_delay"]);
        assert_eq!(completions("SELECT w.w| FROM flights AS f JOIN weather w ON TRUE"), ["wind"]);
        assert!(completions("SELECT pl| FROM windy").contains(&"place".to_owned()));
        assert_eq!(completions("SELECT * FROM default_database.fl|"), ["flights"]);
        assert_eq!(completions("USE o|"), ["other"]);
    }

    #[test]
    fn string_literals_complete_to_keys_values_or_files() {
        assert_eq!(completions("SET 'table.local|"), ["table.local-time-zone'"]);
        assert_eq!(completions("SET table.local|"), Vec::<String>::new());
        assert_eq!(completions("RESET 'parallelism.d|"), ["parallelism.default'"]);
        assert_eq!(completions("SET 'table.exec.sink.not-null-enforcer' = 'd|"), ["DROP'"]);

        assert_eq!(completions("CREATE TABLE t (a INT) WITH ('connector' = 'ups|"), ["upsert-kafka'"]);
        assert_eq!(
            completions("CREATE TABLE t (a INT) WITH ('connector' = 'kafka', 'scan.st|"),
            ["scan.startup.mode'", "scan.startup.specific-offsets'", "scan.startup.timestamp-millis'"]
        );
        assert_eq!(
            completions("CREATE TABLE t (a INT) WITH ('connector' = 'kafka', 'scan.startup.mode' = 'ea|"),
            ["earliest-offset'"]
        );

        assert_eq!(completions("CREATE TABLE t (a INT) WITH ('path' = 'dat|"), ["a file from 39"]);
        assert_eq!(completions("SOURCE 'fi|"), ["a file from 8"]);
        assert_eq!(completions("SELECT * FROM 'dat|"), ["a file from 15"]);
    }
}
