//! The JDBC lookup source. It fetches the rows for a batch of keys with one query, or caches the whole table
//! if configured to.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{AsArray, RecordBatch, UInt32Array};
use arrow::datatypes::Int64Type;
use streamkeeper_connector_api::lookup::{Cache, KeyLookupTable, LookupSource, LookupTable, Matches};
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::warn;
use streamkeeper_formats::declared::{OptionSpec, choice, fixed, flag, needless, only, text};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, TypeKind};

use super::database::{JdbcTable, MalformedRow, Scanned};
use super::decoder::{RowDecoder, select_list};
use super::dialect::RETRY_DELAY;
use super::dialect::{LookupQuery, Session};
use super::stored::StoredTable;
use crate::full_cache::{RELOAD_INTERVAL_OPTION, ReloadingLookupSource, is_full_cache_option};

pub(super) const OPTIONS: &[OptionSpec] = &[
    choice(
        "lookup.cache",
        &["NONE", "PARTIAL", "FULL"],
        "`NONE` queries for every batch, `PARTIAL` caches results, `FULL` caches the whole table in \
         each subtask",
    ),
    text(
        "lookup.partial-cache.max-rows",
        "no limit",
        "maximum number of cached keys; the least recently used are evicted first",
    ),
    text("lookup.partial-cache.expire-after-write", "never", "time to live of a cache entry"),
    text(
        "lookup.partial-cache.expire-after-access",
        "never",
        "time to live since the last access. `PARTIAL` needs one of these three options",
    ),
    flag("lookup.partial-cache.cache-missing-key", "`true`", "also caches keys that have no row"),
    text(
        "lookup.cache.max-rows",
        "no limit",
        "legacy name; setting this or the next option enables a `PARTIAL` cache, even without \
         `lookup.cache`",
    ),
    text("lookup.cache.ttl", "never", "`lookup.partial-cache.expire-after-write`"),
    flag("lookup.cache.caching-missing-key", "`true`", "`lookup.partial-cache.cache-missing-key`"),
    text("lookup.max-retries", "3", "retries after transient database errors, with increasing backoff"),
    text(
        RELOAD_INTERVAL_OPTION,
        "10 s",
        "reload interval of the full cache. Setting it enables the full cache, even without \
         `lookup.cache`",
    ),
    needless("lookup.full-cache.periodic-reload.schedule-mode"),
    only("lookup.full-cache.reload-strategy", "PERIODIC"),
    fixed("lookup.async", "false"),
    fixed("lookup.full-cache.timed-reload.interval-in-days", "1"),
];

struct JdbcLookup {
    /// The full cache, used if it is configured or if the database cannot be queried by the join keys.
    full_cache: ReloadingLookupSource,
    key_lookup: Option<(KeyLookupConfig, Cache)>,
}

#[derive(Clone)]
struct KeyLookupConfig {
    database: JdbcTable,
    columns: Vec<Field>,
    /// The number of projected columns. At least one column is read even if this is 0, so that rows can be
    /// counted.
    output_width: usize,
    retries: u32,
}

struct KeyLookupClient {
    key_lookup: KeyLookupConfig,
    keys: Vec<Field>,
    connection: Option<LookupConnection>,
    bad_rows: BadRows,
}

/// A session, and the table as it was when the session was opened.
struct LookupConnection {
    session: Box<dyn Session>,
    stored: StoredTable,
    /// The SELECT list.
    selected: String,
    /// Created for the first query, which shows whether the rows have key indices.
    decoder: Option<RowDecoder>,
}

impl KeyLookupConfig {
    fn connect(&self) -> OperatorResult<LookupConnection> {
        let mut session = self.database.connect()?;
        let stored = self.database.describe(session.as_mut())?;
        self.database.check_zones(&stored, &self.columns)?;
        let selected = select_list(&self.database.select(&stored, &self.columns));
        Ok(LookupConnection { session, stored, selected, decoder: None })
    }

    fn decoder(&self, stored: &StoredTable, has_key_indices: bool) -> RowDecoder {
        let mut columns = self.database.select(stored, &self.columns[..self.output_width]);
        if has_key_indices {
            let key_index = Field::new("key index", TypeKind::BigInt.into());
            columns.insert(0, self.database.dialect.select(&StoredTable::default(), &key_index));
        }
        self.database.decoder(columns)
    }
}

pub(super) fn table_lookup(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<Arc<dyn LookupSource>, ConnectorError> {
    let full_cache = ReloadingLookupSource::new(&super::CONNECTOR, table, request)?;
    let database = JdbcTable::from_options(table, options)?;
    let nonzero_duration = |name: &str| -> Result<Option<Duration>, ConnectorError> {
        Ok(Some(options.duration(name, Duration::ZERO)?).filter(|duration| !duration.is_zero()))
    };

    // Treat the legacy option's values -1 and 0 as unset.
    let legacy_rows =
        options.number::<i64>("lookup.cache.max-rows")?.and_then(|rows| usize::try_from(rows).ok());
    let legacy_rows = legacy_rows.filter(|rows| *rows > 0);
    let legacy_ttl = nonzero_duration("lookup.cache.ttl")?;
    let legacy_caches_missing = options.bool("lookup.cache.caching-missing-key", true)?;
    let has_legacy_options = legacy_rows.is_some() || legacy_ttl.is_some();
    let cache = Cache {
        max_keys: options.number("lookup.partial-cache.max-rows")?.or(legacy_rows).unwrap_or(usize::MAX),
        after_write: nonzero_duration("lookup.partial-cache.expire-after-write")?.or(legacy_ttl),
        after_access: nonzero_duration("lookup.partial-cache.expire-after-access")?,
        missing: options.bool("lookup.partial-cache.cache-missing-key", legacy_caches_missing)?,
    };

    let wants_full_cache = table.options.keys().any(|name| is_full_cache_option(name));
    let kind = options.get("lookup.cache").map(str::to_ascii_uppercase);
    let is_partial = match kind.as_deref() {
        None => has_legacy_options && !wants_full_cache,
        Some("NONE") => has_legacy_options,
        Some(other) => other == "PARTIAL",
    };
    let is_partial_option = |name: &&String| name.starts_with("lookup.partial-cache.");
    for name in table.options.keys().filter(|name| !is_partial && is_partial_option(name)) {
        options.warn(
            WarningKind::NoEffect,
            format_args!("'{name}' has no effect without 'lookup.cache' = 'PARTIAL': set that as well"),
        );
    }

    let cache = match kind.as_deref() {
        None if wants_full_cache => None,
        Some("FULL") => None,
        None | Some("NONE") if has_legacy_options => Some(cache),
        None | Some("NONE") => Some(Cache::default()),
        Some("PARTIAL") => {
            if (cache.max_keys, cache.after_write, cache.after_access) == (usize::MAX, None, None) {
                return Err(ConnectorError::invalid(format!(
                    "table `{}`: 'lookup.cache' = 'PARTIAL' needs 'lookup.partial-cache.max-rows', '….expire-after-write' or \
                     '….expire-after-access'",
                    table.name
                )));
            }
            Some(cache)
        }
        Some(other) => return Err(options.invalid("lookup.cache", other, "NONE, PARTIAL or FULL")),
    };

    let retries = options.number("lookup.max-retries")?.unwrap_or(3);
    let read = if request.projection.is_empty() { &[0] } else { request.projection.as_slice() };
    let columns = read.iter().map(|at| table.columns[*at].clone()).collect();
    let key_lookup = KeyLookupConfig { database, columns, output_width: request.projection.len(), retries };
    Ok(Arc::new(JdbcLookup { full_cache, key_lookup: cache.map(|cache| (key_lookup, cache)) }))
}

impl LookupSource for JdbcLookup {
    fn follow(&self, context: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>> {
        self.full_cache.follow(context)
    }

    fn ask(&self, keys: &[usize]) -> Option<(Box<dyn KeyLookupTable>, Cache)> {
        let (key_lookup, cache) = self.key_lookup.as_ref()?;
        let keys: Vec<Field> = keys.iter().map(|at| key_lookup.columns[*at].clone()).collect();
        if keys.iter().any(|key| matches!(key.data_type.kind, TypeKind::Array(_))) {
            // Use the full cache for array keys: a lookup query sends its keys as arrays, which cannot nest.
            return None;
        }
        Some((
            Box::new(KeyLookupClient {
                key_lookup: key_lookup.clone(),
                keys,
                connection: None,
                bad_rows: BadRows::default(),
            }),
            cache.clone(),
        ))
    }
}

impl KeyLookupClient {
    fn query_once(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<Matches>> {
        let database = &self.key_lookup.database;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.key_lookup.connect()?,
        };
        let LookupConnection { session, stored, selected, decoder } = &mut connection;
        let mut matches = Vec::new();
        let mut offset = 0;
        while offset < keys.num_rows() {
            let rest = keys.slice(offset, keys.num_rows() - offset);
            let built = session.lookup_query(stored, selected, (&self.keys, &rest));
            let LookupQuery { query, has_key_indices, keys } =
                built.map_err(|e| database.operation_error("cannot read", e))?;
            let decoder = decoder.get_or_insert_with(|| self.key_lookup.decoder(stored, has_key_indices));
            let mut found = Vec::new();
            database.scan(session.as_mut(), &query, decoder, &mut |scanned| {
                match scanned {
                    Scanned::Rows(batch) => found.push(batch),
                    Scanned::Malformed(MalformedRow { mut text, error }) => {
                        if has_key_indices && let Some(comma) = text.iter().position(|byte| *byte == b',') {
                            text.drain(..=comma);
                        }
                        let position = format!("lookup in {}", database.table);
                        self.bad_rows.reject(error, || BadRow::Record { bytes: text, position })?;
                    }
                }
                Ok(true)
            })?;

            for batch in found {
                if !has_key_indices {
                    matches.push((batch, None));
                    continue;
                }
                let key_indices = batch.column(0).as_primitive::<Int64Type>().values().iter();
                let key_indices = UInt32Array::from_iter_values(
                    key_indices.map(|key_index| *key_index as u32 + offset as u32),
                );
                matches
                    .push((batch.project(&(1..batch.num_columns()).collect::<Vec<_>>())?, Some(key_indices)));
            }
            offset += keys.max(1);
        }
        self.connection = Some(connection);
        Ok(matches)
    }
}

impl KeyLookupTable for KeyLookupClient {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.bad_rows = bad_rows;
    }

    fn rows(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<RecordBatch>> {
        Ok(self.matches(keys)?.into_iter().map(|(batch, _)| batch).collect())
    }

    fn matches(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<Matches>> {
        let mut attempt = 0;
        loop {
            match self.query_once(keys) {
                Err(error) if error.is_recoverable() && attempt < self.key_lookup.retries => {
                    attempt += 1;
                    warn!(Retry, "{error}; retrying");
                    streamkeeper_dataflow::api::interrupt::sleep(RETRY_DELAY * attempt)?;
                }
                result => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::create_lookup;

    #[test]
    fn partial_cache_options_cause_a_warning_if_the_cache_is_not_partial() {
        let warnings = |more: &[(&str, &str)]| {
            let given = [
                ("connector", "jdbc"),
                ("url", "jdbc:postgresql://localhost/db"),
                ("table-name", "t"),
                ("lookup.partial-cache.max-rows", "9"),
            ];
            let options = given.iter().chain(more).map(|(name, value)| ((*name).into(), (*value).into()));
            let table = TableDescriptor {
                name: "t".into(),
                columns: vec![Field::new("id", TypeKind::BigInt.into())],
                options: options.collect(),
                ..TableDescriptor::default()
            };
            let request = ScanRequest { projection: vec![0], ..ScanRequest::default() };
            assert!(create_lookup(&table, &request).is_ok());
            table.warnings.take().join("; ")
        };
        let expected = "table `t`: 'lookup.partial-cache.max-rows' has no effect without 'lookup.cache' = 'PARTIAL': set that as well";
        for more in [
            &[][..],
            &[("lookup.cache", "none")],
            &[("lookup.cache", "FULL")],
            &[(RELOAD_INTERVAL_OPTION, "1 s")],
        ] {
            assert_eq!(warnings(more), expected, "{more:?}");
        }
        assert_eq!(warnings(&[("lookup.cache", "partial")]), "");
        assert_eq!(warnings(&[("lookup.cache.ttl", "1 s")]), "");
    }
}
