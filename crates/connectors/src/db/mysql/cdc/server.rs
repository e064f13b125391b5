//! Queries the MySQL server for its variables, its current binlog position and its table definitions.

use std::collections::HashMap;
use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::binlog_position::Offset;
use super::foreign_keys::{ForeignKey, parse_foreign_keys};
use super::layout::{Column, Kind, TableLayout, is_same_column_name};
use super::progress::{KeyColumn, Name, quoted};
use super::projection::ProjectedColumn;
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
    'log_slave_updates', 'log_replica_updates', 'lower_case_table_names', 'read_only', 'server_id', 'server_uuid', \
    'version', 'innodb_native_foreign_keys'";
/// The server variable that makes SHOW CREATE TABLE include MySQL's generated invisible primary key, which
/// the binlog always has.
const SHOW_GENERATED_KEY: &str = "show_gipk_in_create_table_and_information_schema";

/// A table's columns and cascading keys. It is empty for a table that does not exist.
#[derive(Default)]
pub(super) struct TableDefinition {
    pub(super) layout: TableLayout,
    pub(super) foreign_keys: Vec<ForeignKey>,
    /// The [key](Server::query_key_columns) of a table with cascading keys.
    pub(super) key: Vec<KeyColumn>,
    pub(super) has_primary_key: bool,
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
        let query =
            format!("SHOW GLOBAL VARIABLES WHERE Variable_name IN ({VARIABLES}, '{SHOW_GENERATED_KEY}')");
        server.variables = server
            .query_rows("cannot connect", &query)?
            .into_iter()
            .map(|[name, value]| (name, value))
            .collect();
        if !server.variable(SHOW_GENERATED_KEY).is_empty() {
            let setting = format!("{SHOW_GENERATED_KEY} = ON");
            server.execute("cannot connect", &format!("SET {setting}"))?;
            server.address.settings.push(setting);
        }
        Ok(server)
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

    /// Closes the connection before a long idle period, during which the network might drop it.
    pub(super) fn disconnect(&mut self) {
        self.connection = None;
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

    /// Runs a query of `columns`, appends each row to `texts`, and then calls `on_row`. If `on_row` returns
    /// false, reading stops and the connection becomes unusable.
    pub(super) fn select(
        &mut self,
        table: &Name,
        columns: &[ProjectedColumn],
        query: &str,
        texts: &mut TextRows,
        mut on_row: impl FnMut(&mut TextRows) -> bool,
    ) -> OperatorResult<()> {
        let mut run_query = |connection: &mut Connection| {
            connection.run(query.as_bytes(), &mut |row| {
                for (value, source) in row.zip(columns) {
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
        done.map_err(|failure| self.operation_error(&format!("cannot read table {table}"), failure))
    }

    /// The binlog's end offset, and the server's `Binlog_Do_DB` and `Binlog_Ignore_DB` lists.
    fn binlog_status(&mut self) -> OperatorResult<(Offset, String, String)> {
        let is_renamed = !self.is_mariadb() && self.version() >= (8, 2);
        let query = if is_renamed { "SHOW BINARY LOG STATUS" } else { "SHOW MASTER STATUS" };
        let [file, bytes, included_databases, excluded_databases] =
            self.query_row("cannot query the current binlog position", query)?;
        Ok((Offset { file, bytes: self.parse_number(&bytes)? }, included_databases, excluded_databases))
    }

    /// The first of these tables whose database the binlog excludes.
    pub(super) fn find_unlogged<'a>(
        &mut self,
        tables: impl IntoIterator<Item = &'a Name>,
    ) -> OperatorResult<Option<&'a Name>> {
        let (_, included, excluded) = self.binlog_status()?;
        Ok(tables.into_iter().find(|name| {
            let lists_database = |list: &str| list.split(',').any(|database| database == name.database);
            if included.is_empty() { lists_database(&excluded) } else { !lists_database(&included) }
        }))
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

        definition.key = self.query_key_columns(name)?;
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
        let mut layout =
            layout.ok_or_else(|| self.fatal_error(format!("cannot parse the definition of table {name}")))?;
        if self.is_mariadb() {
            layout.columns.iter_mut().try_for_each(|column| self.restore_labels(name, column))?;
        }
        layout.with_resolved_charsets(|| self.charset_of_database(&name.database))
    }

    /// MariaDB shows an emoji in an ENUM or SET label as `?`. A variable of the column's type has the real label.
    fn restore_labels(&mut self, table: &Name, column: &mut Column) -> OperatorResult<()> {
        let is_set = matches!(column.kind, Kind::Set(_));
        let (Kind::Enum(labels) | Kind::Set(labels)) = &mut column.kind else { return Ok(()) };
        for (index, label) in labels.iter_mut().enumerate().filter(|(_, label)| label.contains('?')) {
            let what = format!("cannot read the labels of column `{}` of table {table}", column.name);
            let number = if is_set { format!("1 << {index}") } else { (index + 1).to_string() };
            let block = format!(
                "BEGIN NOT ATOMIC DECLARE label TYPE OF {}.{} DEFAULT {number}; \
                 SET @streamkeeper_label = CONVERT(label USING utf8mb4); END",
                table.quoted(),
                quoted(&column.name)
            );
            self.execute(&what, &block)?;
            [*label] = self.query_row(&what, "SELECT @streamkeeper_label")?;
        }
        Ok(())
    }

    /// A table's primary key, or else a unique key of NOT NULL columns. Empty if it has neither.
    pub(super) fn query_key_columns(&mut self, name: &Name) -> OperatorResult<Vec<KeyColumn>> {
        let what = format!("cannot inspect table {name}");
        let parts: Vec<[String; 11]> =
            self.query_rows(&what, &format!("SHOW INDEX FROM {}", name.quoted()))?;
        let columns: Vec<[String; 3]> =
            self.query_rows(&what, &format!("SHOW FULL COLUMNS FROM {}", name.quoted()))?;
        let column = |[_, non_unique, _, _, name, _, _, _, _, is_nullable, kind]: &[String; 11]| {
            let [_, _, collation] = columns.iter().find(|[column, ..]| column == name)?;
            let collation = Some(collation.clone()).filter(|collation| !collation.is_empty());
            (non_unique == "0" && is_nullable.is_empty() && kind == "BTREE")
                .then(|| KeyColumn { name: name.clone(), collation })
        };
        // Take the first usable index; SHOW INDEX lists the primary key first.
        let mut keys = parts.chunk_by(|one, other| one[2] == other[2]);
        Ok(keys.find_map(|key| key.iter().map(column).collect()).unwrap_or_default())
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
