//! `StreamTableEnvironment` and `Table`: streams as views, queries as streams, and SQL scripts.

use std::cell::RefCell;
use std::ops::Deref;

use streamkeeper_datastream::chain::Pipeline;
use streamkeeper_datastream::{Data, DataStream, StreamExecutionEnvironment};
use streamkeeper_sql::session::{BoundQuery, Session, StatementResult};
use streamkeeper_sql_expr::udf::closure::ScalarFunction;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{Statement, parse_script};
use streamkeeper_types::record::{Changelog, StreamRow, TableRow};
use streamkeeper_types::schema::Field;

use crate::Error;
use crate::bridge::{add_query, register};

/// A [`StreamExecutionEnvironment`] with SQL. Streams and queries are parts of one job, which `execute` runs.
///
/// ```
/// # extern crate streamkeeper_types as streamkeeper;
/// use chrono::{DateTime, NaiveDateTime, Utc};
/// use serde::{Deserialize, Serialize};
/// use streamkeeper_datastream::StreamExecutionEnvironment;
/// use streamkeeper_derive::Record;
/// use streamkeeper_table::StreamTableEnvironment;
///
/// #[derive(Debug, Clone, Serialize, Deserialize, Record)]
/// struct Click {
///     page: String,
///     #[record(rowtime)]
///     at: DateTime<Utc>,
/// }
///
/// #[derive(Debug, Clone, PartialEq, Serialize, Deserialize, Record)]
/// struct Count {
///     page: String,
///     window_end: NaiveDateTime,
///     n: i64,
/// }
///
/// let env = StreamExecutionEnvironment::new();
/// let env = StreamTableEnvironment::create(&env);
/// let click = |page: &str, ms| Click { page: page.into(), at: DateTime::from_timestamp_millis(ms).unwrap() };
/// let clicks = env.from_collection([click("/", 1), click("/a", 400), click("/", 900), click("/", 1_200)]);
/// env.create_temporary_view("clicks", clicks)?;
///
/// let counts = env.sql::<Count>(
///     "SELECT page, window_end, COUNT(*) AS n
///      FROM TABLE(TUMBLE(TABLE clicks, DESCRIPTOR(at), INTERVAL '1' SECOND))
///      GROUP BY page, window_start, window_end",
/// )?;
/// let most = counts.filter(|count| count.n > 1).collect();
/// env.execute("clicks")?;
/// let end = DateTime::from_timestamp_millis(1_000).unwrap().naive_utc();
/// assert_eq!(most.take(), [Count { page: "/".into(), window_end: end, n: 2 }]);
/// # Ok::<(), streamkeeper_table::Error>(())
/// ```
#[derive(Debug)]
pub struct StreamTableEnvironment<'a> {
    env: &'a StreamExecutionEnvironment,
    session: RefCell<Session>,
}

/// Gives access to the underlying stream environment.
impl Deref for StreamTableEnvironment<'_> {
    type Target = StreamExecutionEnvironment;

    fn deref(&self) -> &StreamExecutionEnvironment {
        self.env
    }
}

impl<'a> StreamTableEnvironment<'a> {
    /// Creates a table environment for `env`, with an empty catalog and the configuration of `env`.
    pub fn create(env: &'a StreamExecutionEnvironment) -> Self {
        let mut config = streamkeeper_sql::config::new();
        for (key, value) in env.config().entries() {
            // SQL may reject the value of a key that `env` did not validate. Ignore it, like any unknown key.
            let _ = config.set(key, value);
        }
        Self { env, session: RefCell::new(Session::new(config)) }
    }

    /// Registers a stream as a temporary view, with one column per record field. A stream of [`Changelog`]s
    /// becomes an updating table, in which each `+U` must follow its `-U`.
    ///
    /// A field with `#[record(rowtime)]` is the view's rowtime attribute, to which the stream's watermarks
    /// apply.
    ///
    /// ```
    /// # extern crate streamkeeper_types as streamkeeper;
    /// # use serde::{Deserialize, Serialize};
    /// # use streamkeeper_types::record::{Changelog, Row};
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// # use streamkeeper_derive::Record;
    /// # use streamkeeper_table::StreamTableEnvironment;
    /// #[derive(Debug, Clone, Serialize, Deserialize, Record)]
    /// struct Account {
    ///     #[record(key)]
    ///     id: i64,
    ///     balance: i64,
    /// }
    ///
    /// let env = StreamExecutionEnvironment::new();
    /// let env = StreamTableEnvironment::create(&env);
    /// let account = |id, balance| Account { id, balance };
    /// let changes = [Changelog::insert(account(1, 10)), Changelog::insert(account(2, 5)), Changelog::delete(account(1, 10))];
    /// env.create_temporary_view("accounts", env.from_collection(changes))?;
    /// let total = env.sql::<Changelog<Row>>("SELECT SUM(balance) AS total FROM accounts")?.collect();
    /// env.execute("total")?;
    /// let total: Vec<String> = total.take().iter().map(ToString::to_string).collect();
    /// assert_eq!(total, ["+I[10]", "-U[10]", "+U[15]", "-U[15]", "+U[5]"]);
    /// # Ok::<(), streamkeeper_table::Error>(())
    /// ```
    ///
    /// # Errors
    /// Fails if the name is already in use, or the stream belongs to another environment.
    pub fn create_temporary_view<T, P>(&self, name: &str, stream: DataStream<T, P>) -> Result<(), Error>
    where
        T: StreamRow + Data,
        P: Pipeline<Out = T>,
    {
        self.register(name, stream, None)
    }

    /// Registers a stream as a temporary view with an extra TIMESTAMP_LTZ(3) column `rowtime`, which holds
    /// the records' timestamps and is the rowtime attribute.
    ///
    /// # Errors
    /// Fails if the name is already in use, the stream belongs to another environment, or the record already
    /// has a rowtime field or a field named `rowtime`.
    pub fn create_temporary_view_with_rowtime<T, P>(
        &self,
        name: &str,
        stream: DataStream<T, P>,
        rowtime: &str,
    ) -> Result<(), Error>
    where
        T: StreamRow + Data,
        P: Pipeline<Out = T>,
    {
        self.register(name, stream, Some(rowtime))
    }

    fn register<T, P>(&self, name: &str, stream: DataStream<T, P>, rowtime: Option<&str>) -> Result<(), Error>
    where
        T: StreamRow + Data,
        P: Pipeline<Out = T>,
    {
        let inputs = self.env.inputs_of(stream)?;
        let mut session = self.session.borrow_mut();
        self.env.with_graph(|graph| register(&mut session, graph, name, inputs, rowtime)).map_err(Error::sql)
    }

    /// Drops a temporary view. Returns `false` if it does not exist.
    pub fn drop_temporary_view(&self, name: &str) -> bool {
        self.session.borrow_mut().drop_temporary(name)
    }

    /// Registers a closure as a scalar SQL function. If an argument is NULL and its parameter is not an
    /// `Option`, the result is NULL.
    ///
    /// ```
    /// # extern crate streamkeeper_types as streamkeeper;
    /// # use streamkeeper_types::record::Row;
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// # use streamkeeper_table::StreamTableEnvironment;
    /// let env = StreamExecutionEnvironment::new();
    /// let env = StreamTableEnvironment::create(&env);
    /// env.create_temporary_function("initials", |first: String, last: Option<String>| {
    ///     [Some(first), last].iter().flatten().filter_map(|name| name.chars().next()).collect::<String>()
    /// })?;
    /// let names = "(VALUES ('Ada', 'Lovelace'), ('Plato', NULL), (NULL, 'Turing')) AS t (a, b)";
    /// let initials = env.sql::<Row>(&format!("SELECT initials(a, b) FROM {names}"))?.collect();
    /// env.execute("initials")?;
    /// let initials: Vec<String> = initials.take().iter().map(ToString::to_string).collect();
    /// assert_eq!(initials, ["[AL]", "[P]", "[null]"]);
    /// # Ok::<(), streamkeeper_table::Error>(())
    /// ```
    ///
    /// # Errors
    /// Fails if the name is already in use.
    pub fn create_temporary_function<Args: 'static>(
        &self,
        name: &str,
        function: impl ScalarFunction<Args>,
    ) -> Result<(), Error> {
        self.session.borrow_mut().create_temporary_function(name, function).map_err(Error::sql)
    }

    /// Runs a query and returns its result as a stream. `T` is a record whose fields match the columns, a
    /// dynamically typed [`Row`](streamkeeper_types::record::Row), or a [`Changelog`] of either. An
    /// updating query needs a `Changelog`.
    ///
    /// # Errors
    /// Fails if the query is invalid ([`Self::sql_query`]), or its result cannot be converted to `T`
    /// ([`Table::to_stream`]).
    pub fn sql<T: TableRow + Data>(&self, query: &str) -> Result<DataStream<T>, Error> {
        self.sql_query(query)?.to_stream()
    }

    /// Parses and validates a query. The returned table can be converted to a stream, or registered as a
    /// view.
    ///
    /// # Errors
    /// Fails if the text is not a single query, or is invalid or unsupported. The error has the location in
    /// the text.
    pub fn sql_query(&self, text: &str) -> Result<Table<'_>, Error> {
        let parsed = parse_script(text).map_err(|e| Error::sql_in(text, e))?;
        let [statement] = parsed.as_slice() else {
            return Err(Error::sql(not_a_query(&format!("{} statements", parsed.len()))));
        };
        let Statement::Query(query) = &statement.node else {
            return Err(Error::sql(not_a_query("another statement")));
        };
        let query = self.session.borrow().query(query).map_err(|e| Error::sql_in(text, e))?;
        Ok(Table { tables: self, text: text.to_owned(), query })
    }

    /// Executes a SQL script. DDL changes the catalog, SET changes the query configuration, and INSERT and
    /// `EXECUTE STATEMENT SET` are added to the job.
    ///
    /// # Errors
    /// Fails if a statement is invalid, unsupported, or a query. Use [`Self::sql`] for queries.
    pub fn execute_sql(&self, script: &str) -> Result<Vec<StatementResult>, Error> {
        let mut results = Vec::new();
        for statement in parse_script(script).map_err(|e| Error::sql_in(script, e))? {
            results.push(self.execute_statement(&statement.node).map_err(|e| Error::sql_in(script, e))?);
            let mut session = self.session.borrow_mut();
            session.take_warnings().iter().for_each(|warning| eprintln!("warning: {warning}"));
            session.take_notes().iter().for_each(|note| eprintln!("{note}"));
        }
        Ok(results)
    }

    fn execute_statement(&self, statement: &Statement) -> Result<StatementResult, SqlError> {
        let validation_error = |message: &str| Err(SqlError::new(ErrorKind::Validation, message));
        match statement {
            Statement::Query(_) => validation_error(
                "`execute_sql` cannot return the rows of a query; use `sql`, which returns a stream",
            ),
            Statement::BeginStatementSet | Statement::EndStatementSet => validation_error(
                "BEGIN STATEMENT SET is supported only in the SQL client; use EXECUTE STATEMENT SET BEGIN … END",
            ),
            _ => {
                let mut session = self.session.borrow_mut();
                self.sync_with_environment(&mut session)?;
                self.sync_checkpoint_interval(&mut session)?;
                if self.env.with_graph(|graph| session.add_inserts(statement, graph))? {
                    return Ok(StatementResult::Ok("Added to the job".to_owned()));
                }
                session.execute(statement)
            }
        }
    }

    /// Applies the checkpoint interval of `env`, which overrides a script's. If `env` has none, disables the
    /// session's interval, so that upsert sinks do not wait for checkpoints that the job never takes.
    fn sync_checkpoint_interval(&self, session: &mut Session) -> Result<(), SqlError> {
        let key = streamkeeper_dataflow::config::CHECKPOINT_INTERVAL;
        match self.env.config().entries().get(key) {
            Some(interval) => session.set(key, interval).map(drop),
            None if session.config().entries().contains_key(key) => session.set(key, "0 ms").map(drop),
            None => Ok(()),
        }
    }

    /// Copies the parallelism and the restore path of `env` to the session, because planning depends on both.
    fn sync_with_environment(&self, session: &mut Session) -> Result<(), SqlError> {
        session.set_restore_path(self.env.restore_path());
        if self.env.has_executor() {
            session.allow_recovery();
        }
        session.set("parallelism.default", &self.env.config().parallelism().to_string()).map(drop)
    }
}

fn not_a_query(found: &str) -> SqlError {
    SqlError::new(
        ErrorKind::Validation,
        format!("Expected a single query, but found {found}; use `execute_sql` for other statements"),
    )
}

/// A validated query that has not been added to the job. Created by [`StreamTableEnvironment::sql_query`].
#[derive(Debug)]
#[must_use = "a query does not run until it is converted to a stream that ends in a sink"]
pub struct Table<'a> {
    tables: &'a StreamTableEnvironment<'a>,
    text: String,
    query: BoundQuery,
}

impl Table<'_> {
    /// Returns the names and SQL types of the columns.
    pub fn columns(&self) -> Vec<Field> {
        self.query.columns()
    }

    /// Returns whether the query updates or deletes earlier rows. Such a query can only be converted to a
    /// changelog stream.
    pub fn is_changelog(&self) -> bool {
        self.query.is_changelog()
    }

    /// Converts the table to a stream. Records take their timestamps from the rowtime column, or have none
    /// without one.
    ///
    /// Columns are matched to fields by name, and are cast implicitly as in an INSERT, for example from INT
    /// to `i64`.
    ///
    /// # Errors
    /// Fails if the columns do not match the record's fields (the message lists both), if the query is
    /// updating and `T` is not a [`Changelog`], if it has two rowtime columns, or if it cannot be executed.
    pub fn to_stream<T: TableRow + Data>(&self) -> Result<DataStream<T>, Error> {
        let env = self.tables.env;
        let mut session = self.tables.session.borrow_mut();
        self.tables.sync_with_environment(&mut session).map_err(Error::sql)?;
        let output = env.with_graph(|graph| add_query::<T>(&session, graph, &self.query));
        session.take_warnings().iter().for_each(|warning| eprintln!("warning: {warning}"));
        let output = output.map_err(|e| Error::sql_in(&self.text, e))?;
        Ok(env.from_port(output.port, output.uid))
    }

    /// Converts the table to a stream of inserts, updates and deletes. Columns are matched as in
    /// [`Table::to_stream`].
    ///
    /// # Errors
    /// Fails in the same cases as [`Table::to_stream`].
    pub fn to_changelog_stream<T: TableRow>(&self) -> Result<DataStream<Changelog<T>>, Error>
    where
        Changelog<T>: Data,
    {
        self.to_stream()
    }

    /// Registers the table as a temporary view, for use in other queries.
    ///
    /// # Errors
    /// Fails if the name is already in use.
    pub fn create_temporary_view(&self, name: &str) -> Result<(), Error> {
        self.tables.session.borrow_mut().create_temporary_view(name, &self.query).map_err(Error::sql)
    }
}
