//! Tab completion for the SQL shell: keywords, functions, tables, columns, and SET keys. File names are left
//! to the caller.

use streamkeeper_connectors::connector;
use streamkeeper_dataflow::config::{Kind as SettingKind, Setting};
use streamkeeper_formats::declared::Kind as OptionKind;
use streamkeeper_sql::catalog::{CatalogObject, DatabasePath};
use streamkeeper_sql::session::{Session, function_names};

use super::scan::{InputToken, Kind, pieces};
use super::statements::split;

/// Keywords that start a statement.
const STATEMENT_KEYWORDS: &str = "\
    ALTER BEGIN CLEAR CREATE DESCRIBE DROP EXECUTE EXIT EXPLAIN HELP INSERT QUIT RESET SELECT SET SHOW \
    SOURCE STOP USE VALUES WITH";

/// Keywords within statements.
const KEYWORDS: &str = "\
    ALL AND ARRAY AS ASC BETWEEN BIGINT BOOLEAN BY BYTES CASE CAST CATALOGS COLUMNS COMMENT CONSTRAINT \
    CREATE CROSS CUMULATE CURRENT DATABASE DATABASES DATE DAY DECIMAL DESC DESCRIPTOR DISTINCT DOUBLE \
    ELSE END ENFORCED EXISTS FALSE FILTER FLOAT FOR FROM FULL FUNCTIONS GROUP HAVING HOP HOUR IF ILIKE \
    IN INNER INSERT INT INTERVAL INTO IS JOB JOBS JOIN KEY LATERAL LEFT LIKE LIMIT MAP METADATA MINUTE \
    MODIFY MONTH NOT NULL NULLS OF ON OPTIONS OR ORDER ORDINALITY OUTER OVER OVERWRITE PARTITION \
    PARTITIONED PRIMARY RENAME RIGHT ROW ROWS SECOND SELECT SESSION SET STATEMENT STRING SYSTEM_TIME \
    TABLE TABLES TEMPORARY THEN TIME TIMESTAMP TIMESTAMP_LTZ TO TRUE TUMBLE UNION UNNEST VALUES VIEW VIEWS \
    WATERMARK WHEN WHERE WITH YEAR";

/// Keywords that are followed by a table name.
const BEFORE_TABLES: &[&str] = &["FROM", "JOIN", "INTO", "TABLE", "VIEW", "DESCRIBE", "DESC", "UPDATE"];

/// A name that no table has, which stands for all tables.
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
    // A comment may follow the last statement.
    let begin = rest.unwrap_or_else(|| complete.last().map_or(0, |statement| statement.end));
    let mut words: Vec<InputToken<'_>> = pieces(&before[begin..]).collect();
    let of_last = |last: &InputToken<'_>| last.end() + begin == before.len();
    let is_typed = |last: &&InputToken<'_>| {
        last.is_open || matches!(last.kind, Kind::Word | Kind::Comment) && of_last(last)
    };
    let typed = words.last().filter(is_typed).copied();
    if typed.is_some() {
        words.pop();
    }
    words.retain(|word| !matches!(word.kind, Kind::Comment | Kind::Semicolon | Kind::Vertical));
    let (start, prefix) = match typed {
        Some(InputToken { kind: Kind::Comment, .. }) => {
            return CompletionCandidates::Words(cursor, Vec::new());
        }
        Some(InputToken { kind: Kind::Quoted(_), start, text, .. }) => (begin + start + 1, &text[1..]),
        Some(InputToken { start, text, .. }) => (begin + start, text),
        None => (before.len(), ""),
    };
    let place = CursorContext { session, statement: &text[begin..], words: &words, prefix };
    let mut found = match typed.map(|piece| piece.kind) {
        Some(Kind::Quoted('\'')) => match place.setting().or_else(|| place.option()) {
            Some(found) => found,
            None => return CompletionCandidates::File(start),
        },
        Some(Kind::Quoted(_)) => place.names(),
        _ => place.words(),
    };
    // Names are user data, so drop those with terminal control characters.
    found.retain(|word| !word.chars().any(char::is_control));
    found.sort_unstable();
    found.dedup();
    CompletionCandidates::Words(start, found)
}

struct CursorContext<'a> {
    session: &'a Session,
    /// The whole statement, including the text after the cursor.
    statement: &'a str,
    /// The tokens before the word being completed.
    words: &'a [InputToken<'a>],
    prefix: &'a str,
}

impl CursorContext<'_> {
    fn begins(&self, name: &str) -> bool {
        let head = name.get(..self.prefix.len());
        head.is_some_and(|head| head.eq_ignore_ascii_case(self.prefix))
    }

    /// Completes a key or value inside a string literal of SET or RESET.
    fn setting(&self) -> Option<Vec<String>> {
        let first = self.words.first().filter(|word| word.is("SET") || word.is("RESET"))?;
        let [_, key, equals] = self.words else { return Some(self.keys("")) };
        if !first.is("SET") || equals.text != "=" {
            return Some(Vec::new());
        }
        let key = key.text.trim_matches('\'');
        let setting = self.session.config().settings().find(|setting| setting.is(key));
        let values = setting.map(Setting::choices).unwrap_or_default();
        Some(values.iter().filter(|value| self.begins(value)).map(|value| format!("{value}'")).collect())
    }

    /// Completes an option or value inside a string literal of a WITH clause. Returns `None` elsewhere, and
    /// for free-form values.
    fn option(&self) -> Option<Vec<String>> {
        let with = self.words.iter().rposition(|word| word.is("WITH"))?;
        let [open, given @ ..] = &self.words[with + 1..] else { return None };
        if !self.words[0].is("CREATE") || open.text != "(" {
            return None;
        }
        let bare = |piece: &InputToken<'_>| piece.text.trim_matches('\'').to_owned();
        let connector =
            given.windows(3).find(|three| bare(&three[0]) == "connector").map(|three| bare(&three[2]));
        let options = connector::options(connector.as_deref());
        let found: Vec<String> = match given {
            [.., key, equals] if equals.text == "=" => {
                let key = bare(key);
                let (connectors, formats) = connector::all_names();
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
                let known = options.into_iter().filter(|(name, kind)| {
                    !matches!(kind, OptionKind::Ignored | OptionKind::Needless) && can_be_typed(name)
                });
                known.map(|(name, _)| name).chain(["connector".to_owned()]).collect()
            }
        };
        Some(found.iter().filter(|word| self.begins(word)).map(|word| format!("{word}'")).collect())
    }

    fn keys(&self, quote: &str) -> Vec<String> {
        let settings =
            self.session.config().settings().filter(|setting| !matches!(setting.kind, SettingKind::Ignored));
        let names = settings.map(|setting| setting.name).filter(|name| self.begins(name));
        names.map(|name| format!("{quote}{name}'")).collect()
    }

    /// Completes an unquoted word.
    fn words(&self) -> Vec<String> {
        let Some(last) = self.words.last() else { return self.keywords(STATEMENT_KEYWORDS.split(' ')) };
        if last.text == "." {
            return self.names();
        }
        if self.words.len() == 1 && (last.is("SET") || last.is("RESET")) {
            return self.keys("'");
        }
        if last.is("CATALOG") {
            let catalogs = self.session.catalog().catalogs();
            return catalogs.into_iter().filter(|name| self.begins(name)).map(quoted).collect();
        }
        if last.is("USE") {
            let databases = self.session.catalog().databases();
            return databases.into_iter().filter(|name| self.begins(name)).map(quoted).collect();
        }
        if BEFORE_TABLES.iter().any(|word| last.is(word)) {
            let mut tables = self.names();
            // CREATE TABLE IF NOT EXISTS
            tables.extend(self.keywords(["IF"]));
            return tables;
        }
        let mut found = self.names();
        if !self.prefix.is_empty() || found.is_empty() {
            found.extend(self.keywords(KEYWORDS.split(' ')));
        }
        if !self.prefix.is_empty() {
            found.extend(self.keywords(function_names()));
        }
        found
    }

    /// Converts keywords to the letter case of the typed prefix.
    fn keywords<'w>(&self, words: impl IntoIterator<Item = &'w str>) -> Vec<String> {
        let is_lower = self.prefix.chars().next_back().is_some_and(char::is_lowercase);
        let words = words.into_iter().filter(|word| self.begins(word));
        words.map(|word| if is_lower { word.to_lowercase() } else { word.to_owned() }).collect()
    }

    /// Table or column names, depending on the cursor position.
    fn names(&self) -> Vec<String> {
        let catalog = self.session.catalog();
        let here = catalog.current().database.as_str();
        let tables = |database: &str| -> Vec<String> {
            let database = DatabasePath { database: database.to_owned(), ..catalog.current().clone() };
            catalog.names(&database).into_iter().map(|(name, _)| name).collect()
        };
        let names = match self.words {
            [.., qualifier, dot] if dot.text == "." => {
                let qualifier = bare(qualifier);
                if catalog.databases().contains(&qualifier.as_str()) {
                    tables(&qualifier)
                } else {
                    let scope = self.scope().into_iter();
                    scope
                        .filter(|(name, _)| *name == qualifier || name == ANY_TABLE)
                        .flat_map(|(_, columns)| columns)
                        .collect()
                }
            }
            [.., last] if BEFORE_TABLES.iter().any(|word| last.is(word)) => {
                let databases = catalog.databases().into_iter().filter(|name| *name != here);
                tables(here).into_iter().chain(databases.map(str::to_owned)).collect()
            }
            _ => self.scope().into_iter().flat_map(|(_, columns)| columns).collect::<Vec<_>>(),
        };
        names.iter().filter(|name| self.begins(name)).map(|name| quoted(name)).collect()
    }

    /// The tables that the statement names, each by its name and its alias, with their columns.
    fn scope(&self) -> Vec<(String, Vec<String>)> {
        let catalog = self.session.catalog();
        let words: Vec<InputToken<'_>> =
            pieces(self.statement).take_while(|p| p.kind != Kind::Semicolon).collect();
        let mut scope = Vec::new();
        for (at, word) in words.iter().enumerate() {
            if !matches!(word.kind, Kind::Word | Kind::Quoted('`')) {
                continue;
            }
            let database = match words[..at] {
                [.., database, dot] if dot.text == "." => bare(&database),
                _ => catalog.current().database.clone(),
            };
            let path = DatabasePath { database, ..catalog.current().clone() }.object(bare(word));
            let Some(object) = catalog.object(&path) else { continue };
            let columns = columns(object);
            let next = words[at + 1..].iter().find(|word| !word.is("AS"));
            if let Some(alias) = next.filter(|word| word.kind == Kind::Word && !is_keyword(word.text)) {
                scope.push((alias.text.to_owned(), columns.clone()));
            }
            scope.push((path.object, columns));
        }
        if scope.is_empty() {
            // FROM may not be typed yet, so offer the columns of any table, under any alias.
            let all = catalog.names(catalog.current());
            let path = |(object, _): (String, bool)| catalog.current().object(object);
            let objects = all.into_iter().map(path).filter_map(|path| catalog.object(&path));
            scope.push((ANY_TABLE.to_owned(), objects.flat_map(columns).collect()));
        }
        scope
    }
}

fn columns(object: &CatalogObject) -> Vec<String> {
    match object {
        CatalogObject::Table(table) => table.columns.iter().map(|column| column.name.clone()).collect(),
        CatalogObject::View(view) => view.schema.iter().flatten().map(|field| field.name.clone()).collect(),
    }
}

fn is_keyword(word: &str) -> bool {
    KEYWORDS.split(' ').any(|keyword| keyword.eq_ignore_ascii_case(word))
}

/// A name without its quotes.
fn bare(name: &InputToken<'_>) -> String {
    match name.kind {
        Kind::Quoted(_) => name.text.trim_matches('`').replace("``", "`"),
        _ => name.text.to_owned(),
    }
}

/// Quotes an identifier if necessary.
fn quoted(name: &str) -> String {
    let plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && !is_keyword(name);
    if plain { name.to_owned() } else { format!("`{}`", name.replace('`', "``")) }
}

#[cfg(test)]
mod tests {
    use streamkeeper_sql::config;
    use streamkeeper_sql::parser::parse_script;

    use super::*;

    const TABLES: &str = "
        CREATE TABLE flights (carrier STRING, dep_delay INT, `time` STRING) WITH ('connector' = 'blackhole');
        CREATE TABLE weather (origin STRING, wind DOUBLE) WITH ('connector' = 'blackhole');
        CREATE VIEW windy AS SELECT origin AS place FROM weather;
        CREATE DATABASE other";

    /// The completions at the `|` in the text.
    fn words(text: &str) -> Vec<String> {
        let mut session = Session::new(config::new());
        for statement in parse_script(TABLES).expect("valid") {
            session.execute(&statement.node).expect("valid");
        }
        let cursor = text.find('|').expect("a cursor");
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
        assert_eq!(words("SEL|"), ["SELECT"]);
        assert_eq!(words("SELECT 1; des|"), ["describe"]);
        assert_eq!(words("SELECT carrier fro|"), ["from", "from_base64", "from_unixtime"]);
        assert_eq!(words("-- SEL|"), Vec::<String>::new());
        assert_eq!(words("/* SEL|"), Vec::<String>::new());
    }

    #[test]
    fn tables_and_columns_complete_by_position() {
        assert_eq!(words("SELECT * FROM w|"), ["weather", "windy"]);
        assert_eq!(words("SELECT * FROM |"), ["IF", "flights", "other", "weather", "windy"]);
        assert_eq!(words("SELECT | FROM flights"), ["`time`", "carrier", "dep_delay"]);
        assert_eq!(
            words("SELECT f.| FROM flights AS f JOIN weather w ON TRUE"),
            ["`time`", "carrier", "dep_delay"]
        );
        assert_eq!(words("SELECT x.dep|"), ["dep_delay"]);
        assert_eq!(words("SELECT w.w| FROM flights AS f JOIN weather w ON TRUE"), ["wind"]);
        assert!(words("SELECT pl| FROM windy").contains(&"place".to_owned()));
        assert_eq!(words("SELECT * FROM default_database.fl|"), ["flights"]);
        assert_eq!(words("USE o|"), ["other"]);
    }

    #[test]
    fn string_literals_complete_to_keys_values_or_files() {
        assert_eq!(words("SET 'table.local|"), ["table.local-time-zone'"]);
        assert_eq!(words("SET table.local|"), Vec::<String>::new());
        assert_eq!(words("RESET 'parallelism.d|"), ["parallelism.default'"]);
        assert_eq!(words("SET 'table.exec.sink.not-null-enforcer' = 'd|"), ["DROP'"]);
        assert_eq!(words("CREATE TABLE t (a INT) WITH ('connector' = 'ups|"), ["upsert-kafka'"]);
        assert_eq!(
            words("CREATE TABLE t (a INT) WITH ('connector' = 'kafka', 'scan.st|"),
            ["scan.startup.mode'", "scan.startup.specific-offsets'", "scan.startup.timestamp-millis'"]
        );
        assert_eq!(
            words("CREATE TABLE t (a INT) WITH ('connector' = 'kafka', 'scan.startup.mode' = 'ea|"),
            ["earliest-offset'"]
        );
        assert_eq!(words("CREATE TABLE t (a INT) WITH ('path' = 'dat|"), ["a file from 39"]);
        assert_eq!(words("SOURCE 'fi|"), ["a file from 8"]);
        assert_eq!(words("SELECT * FROM 'dat|"), ["a file from 15"]);
    }
}
