//! The dialects of JSON changelogs, and the position of rows in their records.

use regex::Regex;

/// The nesting depth that is assumed for a before or after image. A record has depth 1.
pub(super) const IMAGE_DEPTH: usize = 3;

/// The tool that produced the changelog.
#[derive(Debug, Clone)]
pub(super) enum Dialect {
    /// Debezium, with or without a schema envelope around each record.
    Debezium {
        with_schema: bool,
    },
    /// Canal, with optional filters on database and table names.
    Canal {
        database: Option<Regex>,
        table: Option<Regex>,
    },
    Maxwell,
    Ogg,
}
