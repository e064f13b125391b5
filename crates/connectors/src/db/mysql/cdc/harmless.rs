//! Lists the statements and the clauses of ALTER TABLE that change no rows. Does no I/O.
//!
//! Invariant: whatever is not listed here counts as a change that the binlog has no row events for.

use super::layout::take_column_keyword;
use super::tokenizer::{Token, TokenCursor};

const HARMLESS_COMMANDS: &[&str] = &[
    // MariaDB's ANALYZE can also execute an UPDATE or a DELETE.
    "ANALYZE TABLE",
    "ANALYZE TABLES",
    "FLUSH",
    "GRANT",
    "INSTALL",
    "OPTIMIZE",
    "RELEASE SAVEPOINT",
    "REVOKE",
    "SET DEFAULT ROLE",
    "SET PASSWORD",
    "UNINSTALL",
];

/// The commands that the [applier](super::statements::DdlApplier) interprets, and the objects whose DDL it does.
const TRACKED_COMMANDS: &[&str] = &["REPAIR TABLE", "REPAIR TABLES", "TRUNCATE"];
const TRACKED_OBJECTS: &[&str] = &["DATABASE", "SCHEMA", "TABLE", "TABLES"];

/// The objects through which a statement can write other tables, and the modifiers that precede them.
const PROGRAMS: &[&str] =
    &["AGGREGATE", "ALGORITHM", "DEFINER", "FUNCTION", "PACKAGE", "SQL SECURITY", "TRIGGER", "VIEW"];

/// The other objects that hold no captured rows. The binlog has each statement of a procedure or an event.
const OTHER_OBJECTS: &[&str] = &[
    "EVENT",
    "FULLTEXT INDEX",
    "INDEX",
    "INSTANCE",
    "LIBRARY",
    "LOGFILE GROUP",
    "PROCEDURE",
    "ROLE",
    "SEQUENCE",
    "SERVER",
    "SPATIAL",
    "TABLESPACE",
    "TEMPORARY",
    "UNDO TABLESPACE",
    "UNIQUE INDEX",
    "USER",
    "VECTOR INDEX",
];

/// The clauses that change no rows, apart from the [values](super::column_type) of the columns that they name.
const HARMLESS_CLAUSES: &[&str] = &[
    "ADD CHECK",
    "ADD CONSTRAINT",
    "ADD FOREIGN",
    "ADD FULLTEXT",
    "ADD INDEX",
    "ADD KEY",
    "ADD PRIMARY",
    "ADD SPATIAL",
    "ADD UNIQUE",
    "ADD VECTOR",
    "ALTER",
    "CHANGE",
    "CONVERT TO",
    "DISABLE KEYS",
    "DROP CHECK",
    "DROP CONSTRAINT",
    "DROP FOREIGN",
    "DROP INDEX",
    "DROP KEY",
    "DROP PRIMARY",
    "ENABLE KEYS",
    "MODIFY",
    "RENAME",
    "SECONDARY_LOAD",
    "SECONDARY_UNLOAD",
    "WITH VALIDATION",
    "WITHOUT VALIDATION",
];

/// The harmless clauses that extend to the end of the statement, beyond commas.
const HARMLESS_FINAL_CLAUSES: &[&str] = &[
    "ADD PARTITION",
    "ANALYZE PARTITION",
    "CHECK PARTITION",
    "COALESCE PARTITION",
    "OPTIMIZE PARTITION",
    "ORDER BY",
    "REBUILD PARTITION",
];

/// The harmless options. Each has one value.
const HARMLESS_OPTIONS: &[&str] = &[
    "ALGORITHM",
    "AUTO_INCREMENT",
    "AUTOEXTEND_SIZE",
    "AVG_ROW_LENGTH",
    "CHAR SET",
    "CHARACTER SET",
    "CHARSET",
    "CHECKSUM",
    "COLLATE",
    "COMMENT",
    "COMPRESSION",
    "DELAY_KEY_WRITE",
    "ENCRYPTED",
    "ENCRYPTION",
    "ENCRYPTION_KEY_ID",
    "KEY_BLOCK_SIZE",
    "LOCK",
    "MAX_ROWS",
    "MIN_ROWS",
    "PACK_KEYS",
    "PAGE_CHECKSUM",
    "PAGE_COMPRESSED",
    "PAGE_COMPRESSION_LEVEL",
    "ROW_FORMAT",
    "SECONDARY_ENGINE",
    "STATS_AUTO_RECALC",
    "STATS_PERSISTENT",
    "STATS_SAMPLE_PAGES",
    "TABLESPACE",
    "TRANSACTIONAL",
];

/// The engines to which a table can be converted without changing its rows.
const LOSSLESS_ENGINES: &[&str] = &["InnoDB", "MyISAM", "Aria"];

/// The other engines whose tables have exactly the rows that were written under their own name.
const OTHER_STORING_ENGINES: &[&str] =
    &["ARCHIVE", "CSV", "HEAP", "MEMORY", "ndbcluster", "RocksDB", "S3", "TokuDB", "XENGINE"];

fn is_among(name: &str, names: &[&str]) -> bool {
    names.iter().any(|listed| listed.eq_ignore_ascii_case(name))
}

/// Whether the row events of a table with this engine describe its contents. Those of BLACKHOLE, MERGE and
/// FEDERATED do not.
pub(super) fn stores_own_rows(engine: &str) -> bool {
    is_among(engine, LOSSLESS_ENGINES) || is_among(engine, OTHER_STORING_ENGINES)
}

/// Whether a statement is DDL or a command that is known to run no DML. It may still be a CREATE TABLE with a query.
pub(super) fn is_known_definition(mut words: TokenCursor<'_>) -> bool {
    if words.0.is_empty() || words.take_any(HARMLESS_COMMANDS) || words.take_any(TRACKED_COMMANDS) {
        return true;
    }
    if !words.take_any(&["CREATE OR REPLACE", "CREATE", "ALTER", "DROP", "RENAME"]) {
        return false;
    }
    while words.take_any(&["ONLINE", "IGNORE"]) {}
    [TRACKED_OBJECTS, PROGRAMS, OTHER_OBJECTS].iter().any(|objects| words.take_any(objects))
}

/// Whether a statement can drop or redefine a trigger, a view or a function.
pub(super) fn replaces_program(mut words: TokenCursor<'_>) -> bool {
    words.take_any(&["CREATE OR REPLACE", "ALTER", "DROP"]) && words.take_any(PROGRAMS)
}

/// The first engine in a table's options or partitions that `is_allowed` rejects.
fn find_engine<'a>(mut words: TokenCursor<'a>, is_allowed: impl Fn(&str) -> bool) -> Option<&'a str> {
    loop {
        words = words.after("ENGINE")?;
        words.take_symbol('=');
        if let Some(engine) = words.name().filter(|engine| !is_allowed(engine)) {
            return Some(engine);
        }
    }
}

/// Why the row events of a new table would not describe its contents. `words` follow its name in CREATE TABLE.
pub(super) fn unsupported_property(mut words: TokenCursor<'_>) -> Option<String> {
    if words.after("WITH SYSTEM VERSIONING").is_some() {
        return Some("system versioning".to_owned());
    }
    words.take_parenthesized()?;
    find_engine(words, stores_own_rows).map(|engine| format!("the engine {engine}"))
}

/// The first clause of ALTER TABLE that may add or remove rows. `words` follow the table's name.
pub(super) fn find_unlisted_clause(words: TokenCursor<'_>) -> Option<TokenCursor<'_>> {
    // A new partitioning can follow any clause without a comma.
    if let Some(partitions) = words.after("PARTITION BY")
        && find_engine(partitions, |engine| is_among(engine, LOSSLESS_ENGINES)).is_some()
    {
        return Some(words);
    }

    for clause in words.split_at_commas() {
        // New ranges must cover the old ones. New lists need not, and the server deletes the other rows.
        let reorganizes_ranges =
            { clause }.take("REORGANIZE PARTITION") && words.after("VALUES LESS THAN").is_some();
        if reorganizes_ranges || { clause }.take_any(HARMLESS_FINAL_CLAUSES) {
            return None;
        }

        let mut rest = clause;
        let is_column_clause = rest.take_any(&["ADD", "DROP"]) && take_column_keyword(&mut rest);
        if !(is_column_clause || { clause }.take_any(HARMLESS_CLAUSES) || has_only_harmless_options(clause)) {
            return Some(clause);
        }
    }
    None
}

fn has_only_harmless_options(mut words: TokenCursor<'_>) -> bool {
    while !words.0.is_empty() && !words.take_any(&["PARTITION BY", "REMOVE PARTITIONING"]) {
        if words.take_any(&["DEFAULT", "FORCE"]) {
            continue;
        }
        let is_engine = words.take("ENGINE");
        if !is_engine && !words.take_any(HARMLESS_OPTIONS) {
            return false;
        }
        words.take_symbol('=');
        if !words.name().is_some_and(|value| !is_engine || is_among(value, LOSSLESS_ENGINES)) {
            return false;
        }
    }
    true
}

/// The first two keywords of a statement or a clause, for messages. The rest may contain private data.
pub(super) fn leading_keywords(words: TokenCursor<'_>) -> String {
    let keyword = |token: &Token| if let Token::Word(word) = token { Some(word.clone()) } else { None };
    words.0.iter().take(2).map_while(keyword).collect::<Vec<_>>().join(" ")
}
