//! Queries the MySQL server for its variables, its current binlog position and its table definitions.

use std::collections::HashMap;
use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::binlog_position::Offset;
use super::foreign_keys::{ForeignKey, parse_foreign_keys};
use super::labels::restore_labels;
use super::layout::{TableLayout, is_same_column_name};
use super::progress::{KeyColumn, Name};
use super::projection::TableProjection;
use super::statements::Catalog;
use super::tokenizer::{Syntax, Token, TokenCursor, tokenize};
use super::window::KeyComparator;
use crate::db::mysql::client::{Address, Connection, Value};
use crate::db::mysql::values::{Charset, CodeTable, ZeroDates};
use crate::db::values::TextRows;
use crate::db::{DatabaseError, TargetServerType};

/// The SQLSTATE for a table that does not exist.
const NO_SUCH_TABLE: &str = "42S02";
/// The SQLSTATE for a missing privilege.
const ACCESS_DENIED: &str = "42000";
/// Approximate maximum size of a query that compares keys.
const MAX_QUERY_BYTES: usize = 256 << 10;

const VARIABLES: &str = "'binlog_format', 'binlog_row_image', 'binlog_row_value_options', 'gtid_mode', 'log_bin', \
    'log_slave_updates', 'log_replica_updates', 'lower_case_table_names', 'wsrep_on', 'server_id', 'server_uuid', \
    'version', 'innodb_native_foreign_keys'";
/// The server variable that makes SHOW CREATE TABLE include MySQL's generated invisible primary key, which
/// the binlog always has.
const SHOW_GENERATED_KEY: &str = "show_gipk_in_create_table_and_information_schema";

/// A table's columns and cascading keys. It is empty for a table that does not exist.
#[derive(Default)]
pub(super) struct TableDefinition {
    pub(super) layout: TableLayout,
    pub(super) foreign_keys: Vec<ForeignKey>,
    /// The [key](Server::query_ordered_key) of a table with cascading keys.
    pub(super) key: Vec<KeyColumn>,
    pub(super) has_primary_key: bool,
}

/// A table or view in the server's catalog.
pub(super) struct ListedTable {
    pub(super) name: Name,
    /// The `TABLE_TYPE`, such as `BASE TABLE`.
    pub(super) kind: String,
    pub(super) engine: String,
}

impl ListedTable {
    pub(super) fn is_view(&self) -> bool {
        self.kind.ends_with("VIEW")
    }
}

/// The key that identifies a table's rows in its snapshot.
#[derive(Default)]
pub(super) struct TableKey {
    /// Empty if the table has no key.
    pub(super) columns: Vec<KeyColumn>,
    /// Whether the index can return a range of keys in order. Otherwise each chunk would scan the table.
    pub(super) is_ordered: bool,
}

/// The server's `Binlog_Do_DB` and `Binlog_Ignore_DB` lists.
pub(super) struct BinlogFilter {
    included: String,
    excluded: String,
}

impl BinlogFilter {
    pub(super) fn is_empty(&self) -> bool {
        self.included.is_empty() && self.excluded.is_empty()
    }

    pub(super) fn excludes(&self, database: &str) -> bool {
        let lists_database = |list: &str| list.split(',').any(|listed| listed == database);
        if self.included.is_empty() {
            lists_database(&self.excluded)
        } else {
            !lists_database(&self.included)
        }
    }
}

/// One column of an index, as SHOW INDEX lists it.
struct IndexPart {
    index: String,
    /// Empty for an expression.
    column: String,
    /// Whether the index is unique, and this column is NOT NULL.
    is_identifying: bool,
    is_descending: bool,
    /// Whether the optimizer can use the index for the order of the whole column.
    is_sorted: bool,
}

impl IndexPart {
    fn parse(row: [String; 14], is_mariadb: bool) -> Self {
        let [
            _,
            non_unique,
            index,
            _,
            column,
            direction,
            _,
            prefix_length,
            _,
            nullable,
            kind,
            _,
            _,
            visibility,
        ] = row;
        // The last column is MySQL's `Visible`, or MariaDB's `Ignored`.
        let is_hidden = visibility == if is_mariadb { "YES" } else { "NO" };
        let is_sorted = kind == "BTREE" && prefix_length.is_empty() && !is_hidden;
        Self {
            index,
            column,
            is_identifying: non_unique == "0" && nullable.is_empty(),
            is_descending: direction == "D",
            is_sorted,
        }
    }
}

pub(super) struct Server {
    address: Address,
    /// The connection, which is opened on demand.
    connection: Option<Connection>,
    variables: HashMap<String, String>,
    /// The cached character sets, by name.
    charsets: HashMap<String, Charset>,
    /// The cached character set names, by collation id.
    collations: HashMap<u16, String>,
}

/// The server's host and port, for messages.
pub(super) fn endpoint(address: &Address) -> String {
    address.hosts.iter().map(|(host, port)| format!("{host}:{port}")).collect()
}

/// Quotes a string as an SQL literal.
pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

impl Server {
    fn unconnected(address: &Address) -> Self {
        Self {
            address: address.clone(),
            connection: None,
            variables: HashMap::new(),
            charsets: HashMap::new(),
            collations: HashMap::new(),
        }
    }

    /// The same server, on a connection of its own.
    pub(super) fn with_new_connection(&self) -> Self {
        Self { variables: self.variables.clone(), ..Self::unconnected(&self.address) }
    }

    pub(super) fn open(address: &Address) -> OperatorResult<Self> {
        let mut server = Self::unconnected(address);
        server.read_variables()?;
        if !server.variable(SHOW_GENERATED_KEY).is_empty() {
            let setting = format!("{SHOW_GENERATED_KEY} = ON");
            server.execute("cannot connect", &format!("SET {setting}"))?;
            server.address.settings.push(setting);
        }
        Ok(server)
    }

    pub(super) fn read_variables(&mut self) -> OperatorResult<()> {
        let query =
            format!("SHOW GLOBAL VARIABLES WHERE Variable_name IN ({VARIABLES}, '{SHOW_GENERATED_KEY}')");
        self.variables = self.query_rows("cannot connect", &query)?.into_iter().map(Into::into).collect();
        Ok(())
    }

    /// The value of one of [`VARIABLES`]; empty if the server does not have it.
    pub(super) fn variable(&self, name: &str) -> &str {
        self.variables.get(name).map_or("", String::as_str)
    }

    /// The major and minor version.
    fn version(&self) -> (u32, u32) {
        let mut numbers =
            self.variable("version").split('.').map(|number| number.parse().unwrap_or_default());
        (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default())
    }

    /// Whether the server has replaced the statements that are named after MASTER and SLAVE.
    pub(super) fn has_renamed_statements(&self) -> bool {
        !self.is_mariadb() && self.version() >= (8, 2)
    }

    /// The server's unique id.
    pub(super) fn identity(&self) -> &str {
        self.variable(if self.is_mariadb() { "server_id" } else { "server_uuid" })
    }

    pub(super) fn fatal_error(&self, message: impl std::fmt::Display) -> OperatorError {
        OperatorError::fatal(format!("MySQL at {}: {message}", endpoint(&self.address)))
    }

    pub(super) fn operation_error(&self, what: &str, mut failure: DatabaseError) -> OperatorError {
        if ["denied", "privilege"].iter().any(|word| failure.message.contains(word))
            && !failure.message.contains("using password")
        {
            failure.message += &format!(
                ". Run GRANT SELECT, REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO {}",
                self.address.user
            );
        }
        failure.during(format_args!("MySQL at {}: {what}", endpoint(&self.address)))
    }

    fn connection(&mut self) -> Result<&mut Connection, DatabaseError> {
        match &mut self.connection {
            Some(connection) => Ok(connection),
            none => {
                let mut connection = Connection::open(&self.address, TargetServerType::Any)?;
                connection.run(b"SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ", &mut |_| true)?;
                connection
                    .run(b"SET autocommit = 1, sql_select_limit = 18446744073709551615", &mut |_| true)?;
                Ok(none.insert(connection))
            }
        }
    }

    fn try_query_rows<const N: usize>(&mut self, query: &str) -> Result<Vec<[String; N]>, DatabaseError> {
        let mut rows = Vec::new();
        self.connection()?.run(query.as_bytes(), &mut |mut row| {
            rows.push(std::array::from_fn(|_| match row.next() {
                Some(Some(Value::Text(text))) => String::from_utf8_lossy(text).into_owned(),
                _ => String::new(),
            }));
            true
        })?;
        Ok(rows)
    }

    /// Runs a query and returns its first `N` columns, with NULL as an empty string. `what` is the context
    /// for errors.
    pub(super) fn query_rows<const N: usize>(
        &mut self,
        what: &str,
        query: &str,
    ) -> OperatorResult<Vec<[String; N]>> {
        self.try_query_rows(query).map_err(|failure| self.operation_error(what, failure))
    }

    pub(super) fn query_row<const N: usize>(
        &mut self,
        what: &str,
        query: &str,
    ) -> OperatorResult<[String; N]> {
        self.query_rows(what, query)?
            .into_iter()
            .next()
            .ok_or_else(|| self.fatal_error(format!("{what}: the query returned no result")))
    }

    pub(super) fn execute(&mut self, what: &str, statement: &str) -> OperatorResult<()> {
        self.query_rows::<0>(what, statement).map(drop)
    }

    /// Runs a query of the projection, appends each row to `texts`, and then calls `on_row`. If `on_row` returns
    /// false, reading stops and the connection becomes unusable.
    pub(super) fn select(
        &mut self,
        projection: &TableProjection,
        query: &str,
        texts: &mut TextRows,
        mut on_row: impl FnMut(&mut TextRows) -> bool,
    ) -> OperatorResult<()> {
        let repetitions = projection.find_repetitions();
        let mut run_query = |connection: &mut Connection| {
            connection.run(query.as_bytes(), &mut |mut row| {
                let row_start = texts.values.len();
                for (source, repetition) in projection.source_columns.iter().zip(&repetitions) {
                    if let Some(earlier) = repetition {
                        texts.values.push(texts.values[row_start + earlier].clone());
                        continue;
                    }

                    let value = row.next().flatten();
                    let begin = texts.bytes.len();
                    if let Some(Value::Text(text)) = value {
                        source.append(text, &mut texts.bytes);
                    }
                    texts.values.push(value.map(|_| begin..texts.bytes.len()));
                }
                on_row(texts)
            })
        };
        let done = self.connection().and_then(&mut run_query);
        done.map_err(|failure| {
            self.operation_error(&format!("cannot read table {}", projection.name), failure)
        })
    }

    /// The binlog's end offset and filter.
    fn binlog_status(&mut self) -> OperatorResult<(Offset, BinlogFilter)> {
        let query =
            if self.has_renamed_statements() { "SHOW BINARY LOG STATUS" } else { "SHOW MASTER STATUS" };
        let [file, bytes, included, excluded] =
            self.query_row("cannot query the current binlog position", query)?;
        Ok((Offset { file, bytes: self.parse_number(&bytes)? }, BinlogFilter { included, excluded }))
    }

    pub(super) fn binlog_filter(&mut self) -> OperatorResult<BinlogFilter> {
        Ok(self.binlog_status()?.1)
    }

    /// All tables and views that the user can see, sorted by name.
    pub(super) fn list_tables(&mut self) -> OperatorResult<Vec<ListedTable>> {
        let query = "SELECT TABLE_SCHEMA, TABLE_NAME, TABLE_TYPE, ENGINE FROM information_schema.TABLES ORDER BY 1, 2";
        let rows = self.query_rows("cannot list tables", query)?.into_iter();
        let table = |[database, table, kind, engine]: [String; 4]| ListedTable {
            name: Name { database, table },
            kind,
            engine,
        };
        Ok(rows.map(table).collect())
    }

    /// The current end of the binlog. Every change that a query has seen precedes it.
    pub(super) fn binlog_end(&mut self) -> OperatorResult<Offset> {
        Ok(self.binlog_status()?.0)
    }

    fn parse_number(&self, text: &str) -> OperatorResult<u64> {
        text.parse()
            .map_err(|_| self.fatal_error(format!("expected a number, but the server returned '{text}'")))
    }

    /// Whether all transactions before `at` are visible to queries. `later` is the number of transactions
    /// read after `at`. A transaction reaches the binlog shortly before it becomes visible.
    pub(super) fn is_visible_up_to(&mut self, at: &Offset, later: u64) -> OperatorResult<bool> {
        let what = "cannot query the committed transactions";
        if self.is_mariadb() {
            let rows = self.query_rows(what, "SHOW STATUS LIKE 'binlog\\_snapshot\\_%'")?;
            let [[_, file], [_, bytes]] = &rows[..] else {
                return Err(self.fatal_error(format!("{what}: the query returned no result")));
            };
            return Ok(Offset { file: file.clone(), bytes: self.parse_number(bytes)? }.is_at_or_after(at));
        }
        // Transactions commit in binlog order, so those in flight are the newest. If there are at most
        // `later` of them, all are after `at`.
        let in_flight = if self.variable("gtid_mode").starts_with("ON") {
            let [owned] = self.query_row(what, "SELECT @@global.gtid_owned")?;
            owned.matches('#').count() as u64
        } else {
            let [_, count] =
                self.query_row(what, "SHOW GLOBAL STATUS LIKE 'Ongoing\\_anonymous\\_transaction\\_count'")?;
            self.parse_number(&count)?
        };
        Ok(in_flight <= later)
    }

    /// Whether the binlog has the changes of cascading keys, because the SQL layer makes them instead of InnoDB.
    pub(super) fn logs_cascades(&self) -> bool {
        self.variable("innodb_native_foreign_keys") == "OFF"
    }

    pub(super) fn may_read(&mut self, name: &Name) -> OperatorResult<bool> {
        match self.try_query_rows::<0>(&format!("SHOW CREATE TABLE {}", name.quoted())) {
            Err(failure) if failure.is(ACCESS_DENIED) && !failure.is_transient => Ok(false),
            Err(failure) if !failure.is(NO_SUCH_TABLE) => {
                Err(self.operation_error(&format!("cannot inspect table {name}"), failure))
            }
            _ => Ok(true),
        }
    }

    pub(super) fn current_definition(&mut self, name: &Name) -> OperatorResult<TableDefinition> {
        let Some(tokens) = self.show_create_table(name)? else { return Ok(TableDefinition::default()) };
        let clauses =
            TokenCursor(&tokens).take_parenthesized().map(TokenCursor::split_at_commas).unwrap_or_default();
        let mut definition = TableDefinition {
            layout: self.parse_layout(name, &tokens)?,
            foreign_keys: parse_foreign_keys(&clauses, &name.database),
            key: Vec::new(),
            has_primary_key: TokenCursor(&tokens).after("PRIMARY KEY").is_some(),
        };
        if definition.foreign_keys.is_empty() {
            return Ok(definition);
        }

        definition.key = self.query_ordered_key(name)?;
        let query = format!("SHOW FULL COLUMNS FROM {}", name.quoted());
        for [column, data_type, collation] in
            self.query_rows(&format!("cannot inspect table {name}"), &query)?
        {
            let parts = definition.foreign_keys.iter_mut().flat_map(|key| &mut key.columns);
            let is_text =
                !collation.is_empty() && !data_type.starts_with("enum") && !data_type.starts_with("set");
            for part in parts.filter(|part| is_same_column_name(&part.name, &column)) {
                part.collation = is_text.then(|| collation.clone());
            }
        }
        Ok(definition)
    }

    /// A table's current layout, or `None` if it does not exist.
    pub(super) fn current_layout(&mut self, name: &Name) -> OperatorResult<Option<TableLayout>> {
        self.show_create_table(name)?.map(|tokens| self.parse_layout(name, &tokens)).transpose()
    }

    /// The tokens of a table's definition after its name, or `None` if it does not exist.
    fn show_create_table(&mut self, name: &Name) -> OperatorResult<Option<Vec<Token>>> {
        // Query the table first, to wait for an ALTER TABLE that is already in the binlog but has not
        // finished.
        let probe = self.try_query_rows::<0>(&format!("SELECT 1 FROM {} LIMIT 0", name.quoted()));
        let text =
            match probe.and_then(|_| self.try_query_rows(&format!("SHOW CREATE TABLE {}", name.quoted()))) {
                Ok(rows) => rows.into_iter().next().map(|[_, text]| text).unwrap_or_default(),
                Err(failure) if failure.is(NO_SUCH_TABLE) => return Ok(None),
                Err(failure) => {
                    return Err(self.operation_error(&format!("cannot inspect table {name}"), failure));
                }
            };
        let tokens = tokenize(&text, Syntax { sql_mode: 0, is_mariadb: self.is_mariadb() }, usize::MAX);
        let mut words = TokenCursor(&tokens);
        while { words }.take_parenthesized().is_none() && words.skip() {}
        Ok(Some(words.0.to_vec()))
    }

    fn parse_layout(&mut self, name: &Name, tokens: &[Token]) -> OperatorResult<TableLayout> {
        let layout = TableLayout::parse_create_table(TokenCursor(tokens));
        let layout =
            layout.ok_or_else(|| self.fatal_error(format!("cannot parse the definition of table {name}")))?;
        let mut layout = layout.with_resolved_charsets(|| self.charset_of_database(&name.database))?;
        restore_labels(name, &mut layout, self)?;
        Ok(layout)
    }

    /// A table's primary key, or else a unique key of NOT NULL columns.
    pub(super) fn query_key(&mut self, name: &Name) -> OperatorResult<TableKey> {
        let what = format!("cannot inspect table {name}");
        let rows = self.query_rows(&what, &format!("SHOW INDEX FROM {}", name.quoted()))?;
        let parts = Vec::from_iter(rows.into_iter().map(|row| IndexPart::parse(row, self.is_mariadb())));
        let columns: Vec<[String; 3]> =
            self.query_rows(&what, &format!("SHOW FULL COLUMNS FROM {}", name.quoted()))?;
        let definition = |part: &IndexPart| columns.iter().find(|[column, ..]| *column == part.column);

        let key_column = |part: &IndexPart| {
            let [name, _, collation] = definition(part).filter(|_| part.is_identifying)?;
            Some(KeyColumn {
                name: name.clone(),
                collation: (!collation.is_empty()).then(|| collation.clone()),
            })
        };
        let key = |parts: &[IndexPart]| {
            // The server compares the numbers of labels without the index.
            let starts_with_labels = definition(&parts[0]).is_some_and(|[_, data_type, _]| {
                data_type.starts_with("enum") || data_type.starts_with("set")
            });
            let is_sorted = |part: &IndexPart| part.is_sorted && part.is_descending == parts[0].is_descending;
            Some(TableKey {
                columns: parts.iter().map(key_column).collect::<Option<_>>()?,
                is_ordered: !starts_with_labels && parts.iter().all(is_sorted),
            })
        };
        // SHOW INDEX lists the clustered index first.
        Ok(parts.chunk_by(|one, other| one.index == other.index).find_map(key).unwrap_or_default())
    }

    /// The columns of a table's [key](Self::query_key) if it can be read in chunks, or else none.
    pub(super) fn query_ordered_key(&mut self, name: &Name) -> OperatorResult<Vec<KeyColumn>> {
        let key = self.query_key(name)?;
        Ok(if key.is_ordered { key.columns } else { Vec::new() })
    }
}

impl Catalog for Server {
    fn zero_dates(&self) -> ZeroDates {
        if self.address.zero_is_null { ZeroDates::Null } else { ZeroDates::Reject }
    }

    fn layout(&mut self, name: &Name) -> OperatorResult<Option<(TableLayout, Offset)>> {
        loop {
            let before = self.current_layout(name)?;
            let end = self.binlog_end()?;
            if self.current_layout(name)? == before {
                return Ok(before.map(|layout| (layout, end)));
            }
        }
    }

    fn charset_of_database(&mut self, database: &str) -> OperatorResult<String> {
        let query = format!(
            "SELECT COALESCE(MAX(DEFAULT_CHARACTER_SET_NAME), @@character_set_server) FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = {}",
            literal(database)
        );
        self.query_row("cannot query a character set", &query).map(|[charset]| charset)
    }

    fn charset_of_collation(&mut self, number: u16) -> OperatorResult<String> {
        if let Some(charset) = self.collations.get(&number) {
            return Ok(charset.clone());
        }
        // Since MariaDB 10.10, a collation can apply to several character sets, with an id for each.
        let is_shared = self.is_mariadb() && self.version() >= (10, 10);
        let table = if is_shared { "COLLATION_CHARACTER_SET_APPLICABILITY" } else { "COLLATIONS" };
        let query = format!("SELECT CHARACTER_SET_NAME FROM information_schema.{table} WHERE ID = {number}");
        let [charset] = self.query_row(&format!("cannot query collation {number}"), &query)?;
        self.collations.insert(number, charset.clone());
        Ok(charset)
    }

    fn charset(&mut self, name: &str) -> OperatorResult<Option<Charset>> {
        if let Some(charset) = Charset::unicode(name).or_else(|| self.charsets.get(name).cloned()) {
            return Ok(Some(charset));
        }

        let what = format!("cannot query the character set {name}");
        let query = format!(
            "SELECT CHARACTER_SET_NAME, MAXLEN FROM information_schema.CHARACTER_SETS WHERE CHARACTER_SET_NAME = {}",
            literal(name)
        );
        let Some([charset_name, max_bytes]) = self.query_rows(&what, &query)?.pop() else { return Ok(None) };
        let max_bytes = self.parse_number(&max_bytes)?;

        let codes = self.query_rows(&what, &CodeTable::query(&charset_name, max_bytes))?;
        let table = CodeTable::new(&charset_name, max_bytes, &codes)
            .ok_or_else(|| self.fatal_error(format!("{what}: unexpected result")))?;

        let charset = Charset::Legacy(Arc::new(table));
        self.charsets.insert(name.to_owned(), charset.clone());
        Ok(Some(charset))
    }

    fn is_mariadb(&self) -> bool {
        self.variable("version").contains("MariaDB")
    }

    fn lowercases_names(&self) -> bool {
        self.variable("lower_case_table_names") == "1"
    }
}

impl KeyComparator for Server {
    fn are_at_most(&mut self, keys: &[String], last: &str) -> OperatorResult<Vec<bool>> {
        let longest = keys.iter().map(String::len).max().unwrap_or_default() + last.len() + 10;
        let mut results = Vec::with_capacity(keys.len());
        for keys in keys.chunks(MAX_QUERY_BYTES.div_ceil(longest)) {
            let comparisons: Vec<String> = keys.iter().map(|key| format!("({key}) <= ({last})")).collect();
            let [digits] = self.query_row(
                "cannot compare keys",
                &format!("SELECT CONCAT({}) AS c", comparisons.join(", ")),
            )?;
            if digits.len() != keys.len() {
                return Err(self.fatal_error(format!("unexpected result when comparing keys with ({last})")));
            }
            results.extend(digits.bytes().map(|digit| digit == b'1'));
        }
        Ok(results)
    }
}
