//! Prepares a statement: classifies its text, and derives its parameter types and result columns.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use sqlparser::ast::{Ident, ObjectName};
use streamkeeper_pg_catalog::{self as catalog, ReferencedTables, Type};
use streamkeeper_sql_parser::parser::{Effect, canonical_statement, parse_statement};
use streamkeeper_sql_planner::catalog::{CatalogObject, DEFAULT_CATALOG};
use streamkeeper_types::schema::{DataType, Field};

use crate::column::Column;
use crate::command::{self, Command};
use crate::copy::{self, CopyEncoder, CopyFormat, CopyRows};
use crate::engine::Engine;
use crate::error::{Result, error, of_sql, syntax_error};
use crate::explain::{self, ExplainOptions};
use crate::lexer::{self, Cursor, Token, TokenKind};
use crate::literals::Parameterized;
use crate::names::{self, Names};
use crate::query;
use crate::query_limit::QueryPermit;
use crate::read_cache::{CachedRead, Read, ReadCache, ReadKey};
use crate::settings::Settings;
use crate::subscribe::{self, SubscribeOptions};
use crate::tables::Tables;
use crate::template::{SessionValues, Template};

/// Maximum number of tokens in a statement.
const MAX_TOKENS: usize = 200_000;
/// Maximum number of words and operators (excluding commas), each of which can deepen the syntax tree.
const MAX_NESTING_TOKENS: usize = 10_000;

/// The token count below which the nesting check is skipped. A shorter statement cannot exceed the parser's
/// nesting limit.
const NESTING_CHECK_MIN_TOKENS: usize = 300;

const TRUNCATE_UNSUPPORTED: &str =
    "TRUNCATE is not supported here, except for an existing table without a connector";

/// Maximum number of result columns, as in PostgreSQL.
const MAX_COLUMNS: usize = 1664;

#[derive(Debug)]
pub(crate) enum Action {
    Empty,
    Command(Command),
    /// `DECLARE CURSOR`, with its query.
    Declare(Command, Arc<Statement>),
    /// `COPY … TO STDOUT`, with its query.
    Copy(CopyEncoder, Arc<Statement>),
    /// `COPY … FROM STDIN`, with its table and columns.
    CopyFrom(CopyFormat, ObjectName, Vec<Ident>),
    /// A write to a plain table (one without a connector), or FLUSH.
    Write {
        template: Option<Template>,
        is_flush: bool,
    },
    /// `SUBSCRIBE`, with its query, which runs as a job.
    Subscribe(SubscribeOptions, Arc<Statement>),
    /// `EXPLAIN` with PostgreSQL's options, and its query, which runs as a job.
    Explain(ExplainOptions, Arc<Statement>),
    /// A query of one table, which runs without a job if it reads few rows.
    Read(Template, Read),
    /// A query that reads only system catalogs, or no table.
    Catalog,
    /// A query that runs as a job. Without a template, the text is passed to the engine as Flink SQL.
    Query(Option<Template>),
    /// Any other statement. Without a template, the text is passed to the engine as Flink SQL.
    Flink(Option<Template>, Effect),
}

#[derive(Debug)]
pub(crate) struct Statement {
    pub(crate) text: String,
    pub(crate) parameters: Vec<Type>,
    /// The result columns. `None` if the statement returns no rows.
    pub(crate) columns: Option<Vec<Column>>,
    pub(crate) action: Action,
    /// The table snapshot and the session generation for which the statement was prepared.
    pub(crate) prepared_for: (Weak<Tables>, u64),
}

/// The session context in which statements are prepared.
pub(crate) struct Preparer<'a> {
    pub(crate) engine: &'a mut dyn Engine,
    pub(crate) tables: Arc<Tables>,
    pub(crate) generation: u64,
    pub(crate) user: &'a str,
    pub(crate) database: &'a str,
    /// Blocks until it acquires a permit to parse and plan. Commands and cached reads need no permit.
    pub(crate) admit: &'a dyn Fn() -> Result<QueryPermit>,
    pub(crate) reads: &'a mut ReadCache,
}

/// Runs `work` on a thread whose stack is large enough for the syntax tree of a client's statement.
pub(crate) fn on_planner_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    streamkeeper_sql_parser::planning::bounded(work).map_err(|cause| of_sql(&cause))?
}

pub(crate) fn tokenize_with_limits(text: &str) -> Result<Vec<Token<'_>>> {
    let all: Vec<_> = lexer::tokens(text).take(MAX_TOKENS + 1).collect();
    let nesting_tokens = count_nesting_tokens(&all);
    if all.len() > MAX_TOKENS || nesting_tokens > MAX_NESTING_TOKENS {
        return Err(error(
            "54001",
            format!(
                "the statement is too large: it has more than {} keywords, identifiers and \
                 operators, or {} tokens including values",
                MAX_NESTING_TOKENS, MAX_TOKENS
            ),
        ));
    }
    if all.len() >= NESTING_CHECK_MIN_TOKENS {
        streamkeeper_sql_parser::parser::check_nesting(text).map_err(|cause| of_sql(&cause))?;
    }
    Ok(all)
}

/// Counts the tokens that can deepen the syntax tree. The rows of `INSERT … VALUES` and the branches of a UNION
/// are siblings in the tree, so only the longest one counts.
fn count_nesting_tokens(all_tokens: &[Token<'_>]) -> usize {
    let can_nest =
        |token: &&Token<'_>| matches!(token.kind, TokenKind::Word | TokenKind::Symbol) && !token.is(",");
    let count = |tokens: &[Token<'_>]| {
        let branches = tokens.split(|token| token.is("union"));
        branches.map(|branch| branch.iter().filter(can_nest).count()).max().unwrap_or(0)
    };
    let is_insert = all_tokens.first().is_some_and(|first| first.is("insert"));
    let Some(values_index) = all_tokens.iter().position(|token| is_insert && token.is("values")) else {
        return count(all_tokens);
    };

    let mut longest_row = 0;
    let mut row_start = values_index + 1;
    let mut depth = 0;
    for (at, token) in all_tokens.iter().enumerate().skip(row_start) {
        depth += i32::from(token.is("(")) - i32::from(token.is(")"));
        if depth == 0 && token.is(",") {
            longest_row = longest_row.max(count(&all_tokens[row_start..at]));
            row_start = at + 1;
        } else if depth <= 0 && !token.is(")") {
            break;
        }
    }
    count(&all_tokens[..values_index]) + longest_row + count(&all_tokens[row_start..])
}

impl Statement {
    pub(crate) fn memory_bytes(&self) -> usize {
        let action_bytes = match &self.action {
            Action::Query(Some(template))
            | Action::Flink(Some(template), _)
            | Action::Write { template: Some(template), .. } => template.memory_bytes(),
            Action::Read(template, read) => template.memory_bytes() + read.memory_bytes(),
            Action::Declare(_, query)
            | Action::Copy(_, query)
            | Action::Subscribe(_, query)
            | Action::Explain(_, query) => query.memory_bytes(),
            _ => 0,
        };
        size_of::<Self>()
            + self.text.len()
            + action_bytes
            + size_of_val(&*self.parameters)
            + self.columns.as_deref().map_or(0, size_of_val)
    }

    /// Whether a read-only transaction rejects the statement.
    pub(crate) fn is_write(&self) -> bool {
        match &self.action {
            Action::Flink(_, effect) => effect.is_write(),
            Action::Write { is_flush, .. } => !is_flush,
            Action::CopyFrom(..) => true,
            Action::Empty
            | Action::Command(_)
            | Action::Declare(..)
            | Action::Copy(..)
            | Action::Subscribe(..)
            | Action::Explain(..)
            | Action::Read(..)
            | Action::Catalog
            | Action::Query(_) => false,
        }
    }

    /// Whether the statement is allowed in an aborted transaction.
    pub(crate) fn ends_transaction(&self) -> bool {
        matches!(
            self.action,
            Action::Empty | Action::Command(Command::Commit | Command::Rollback | Command::RollbackTo(_))
        )
    }
}

/// A statement's action, parameter types and result columns.
type PreparedAction = (Action, Vec<Type>, Option<Vec<Column>>);

impl Preparer<'_> {
    /// Prepares a single statement. `declared_types` holds the parameter types that the client has specified.
    pub(crate) fn prepare(&mut self, text: &str, declared_types: &[Type]) -> Result<Statement> {
        let mut tokens = tokenize_with_limits(text)?;
        if self.tables.is_of_grantee() {
            self.require_read(text, Cursor(&tokens))?;
        }
        let text = if has_flink_syntax(&tokens) { text.into() } else { self.names().fold(text, &tokens)? };
        if let Cow::Owned(folded) = &text {
            tokens = lexer::tokens(folded).collect();
        }

        let (action, parameters, columns) = self.classify(&text, &tokens, declared_types)?;
        if columns.as_ref().is_some_and(|columns| columns.len() > MAX_COLUMNS) {
            return Err(error("54011", format!("target lists can have at most {MAX_COLUMNS} entries")));
        }
        Ok(Statement {
            text: text.to_string(),
            parameters,
            columns,
            action,
            prepared_for: (Arc::downgrade(&self.tables), self.generation),
        })
    }

    /// Rejects all statements but queries and session commands, before any of their names is looked up.
    fn require_read(&self, text: &str, cursor: Cursor<'_, '_>) -> Result<()> {
        let Some(first) = cursor.0.first() else { return Ok(()) };
        let is_read = is_query(cursor.clone()) && !(first.is("with") && is_postgres_only_write(text))
            || first.is("subscribe")
            || first.is("copy")
            || command::parse(text, cursor)?.is_some();
        if is_read {
            return Ok(());
        }
        let message = format!(
            "permission denied for {}: {} has the role read, which allows only queries",
            first.text.to_uppercase(),
            self.user
        );
        Err(error("42501", message))
    }

    fn names(&mut self) -> Names<'_> {
        Names { session: self.engine.session().catalog(), tables: &self.tables }
    }

    fn classify(
        &mut self,
        text: &str,
        tokens: &[Token<'_>],
        declared_types: &[Type],
    ) -> Result<PreparedAction> {
        let mut cursor = Cursor(tokens);
        let without_rows = |action| Ok((action, declared_types.to_vec(), None));
        match command::parse(text, cursor.clone())? {
            Some(Command::Show(name)) => {
                let names = if name == "all" {
                    vec!["name", "setting"]
                } else {
                    vec![Settings::canonical_name(&name)]
                };
                let columns = names.iter().map(|name| Column::new(name, Type::TEXT)).collect();
                return Ok((Action::Command(Command::Show(name)), declared_types.to_vec(), Some(columns)));
            }
            Some(ref declare @ Command::Declare { ref query, .. }) => {
                let query = self.prepare_nested_query(query, declared_types, true)?;
                return Ok((Action::Declare(declare.clone(), query.clone()), query.parameters.clone(), None));
            }
            Some(command) => return without_rows(Action::Command(command)),
            None if tokens.is_empty() => return without_rows(Action::Empty),
            None => {}
        }

        let mut rest = cursor.clone();
        match rest.take_any(&["copy", "subscribe", "explain"]) {
            Some("copy") => return self.prepare_copy(text, rest, declared_types),
            Some("subscribe") => return self.prepare_subscribe(text, rest, declared_types),
            Some(_) if explain::has_options(rest.clone()) => {
                let (options, query) = explain::parse(text, rest)?;
                let query = self.prepare_job_query("EXPLAIN", query, declared_types)?;
                let parameters = query.parameters.clone();
                let columns = vec![options.column()];
                return Ok((Action::Explain(options, query), parameters, Some(columns)));
            }
            _ => {}
        }

        if let Some(write) = self.prepare_write(text, tokens, declared_types)? {
            return Ok(write);
        }
        if is_query(cursor.clone()) {
            return match (cursor.take(&["table"]), cursor.0.first()) {
                (true, Some(name)) => {
                    let query = format!("SELECT * FROM {}", &text[name.offset..]);
                    self.classify(&query, &tokenize_with_limits(&query)?, declared_types)
                }
                _ => self.prepare_query(text, tokens, declared_types),
            };
        }

        let _permit = (self.admit)()?;
        let template = self.build_template(text, tokens, declared_types)?;
        let canonical = template.as_ref().map(|template| template.substitute_parameters(&[])).transpose()?;
        let canonical = canonical.as_deref().unwrap_or(text);
        let effect = on_planner_thread(|| {
            parse_statement(canonical).map(|parsed| Effect::of(&parsed.node)).map_err(|cause| of_sql(&cause))
        })?;

        // Execute a read-only statement such as SHOW now, to determine its columns.
        let returns_rows = cursor.take_any(&["show", "describe", "desc", "explain"]).is_some()
            || cursor.take(&["set"]) && cursor.0.is_empty();
        debug_assert!(!(returns_rows && effect.is_write()), "preparing a statement changes nothing");
        let shown = if returns_rows { self.engine.execute(canonical, &|| Ok(()))?.table } else { None };

        let parameters = template.as_ref().map_or(declared_types, |template| &template.parameters).to_vec();
        Ok((
            Action::Flink(template, effect),
            parameters,
            shown.map(|(names, _)| names.iter().map(|name| Column::new(name, Type::TEXT)).collect()),
        ))
    }

    /// Prepares the query of a DECLARE, COPY, SUBSCRIBE or EXPLAIN.
    fn prepare_nested_query(
        &mut self,
        text: &str,
        declared_types: &[Type],
        may_subscribe: bool,
    ) -> Result<Arc<Statement>> {
        let first = lexer::tokens(text).next();
        if !(is_query(Cursor(first.as_slice()))
            || may_subscribe && first.is_some_and(|first| first.is("subscribe")))
        {
            return Err(syntax_error(first.map(|token| token.text)));
        }
        self.prepare(text, declared_types).map(Arc::new)
    }

    /// Prepares a nested query that must run as a job. `what` names the enclosing statement.
    fn prepare_job_query(
        &mut self,
        what: &str,
        text: &str,
        declared_types: &[Type],
    ) -> Result<Arc<Statement>> {
        let query = self.prepare_nested_query(text, declared_types, false)?;
        if matches!(query.action, Action::Catalog) {
            return Err(error(
                "0A000",
                format!("{what} requires a query over tables or views, not system catalogs"),
            ));
        }
        Ok(query)
    }

    fn prepare_copy(
        &mut self,
        text: &str,
        mut cursor: Cursor<'_, '_>,
        declared_types: &[Type],
    ) -> Result<PreparedAction> {
        let command = copy::parse(text, &mut cursor)?;
        let query = match &command.rows {
            CopyRows::Query(query) => self.prepare_nested_query(query, declared_types, true)?,
            CopyRows::Table(table, columns) => {
                let action = Action::CopyFrom(command.format()?, table.clone(), columns.clone());
                return Ok((action, declared_types.to_vec(), None));
            }
        };
        let encoder = command.encoder(query.columns.as_deref().unwrap_or_default())?;
        Ok((Action::Copy(encoder, query.clone()), query.parameters.clone(), None))
    }

    /// Prepares an INSERT into a plain table, or an UPDATE, DELETE, TRUNCATE or FLUSH. Returns `None` for any
    /// other statement.
    fn prepare_write(
        &mut self,
        text: &str,
        tokens: &[Token<'_>],
        declared_types: &[Type],
    ) -> Result<Option<PreparedAction>> {
        let mut cursor = Cursor(tokens);
        match cursor.take_any(&["insert", "update", "delete", "truncate", "flush", "with"]) {
            None => return Ok(None),
            Some("with") if !is_postgres_only_write(text) => return Ok(None),
            Some("insert") => {
                cursor.take_any(&["into", "overwrite"]);
                if self.is_plain_table(cursor) != Some(true) && !is_postgres_only_write(text) {
                    return Ok(None);
                }
            }
            Some("truncate") => {
                cursor.take(&["table"]);
                match self.is_plain_table(cursor.clone()) {
                    Some(true) => {}
                    Some(false) => return Err(error("0A000", TRUNCATE_UNSUPPORTED)),
                    None => {
                        let name = cursor.take_qualified_name(text).unwrap_or_default();
                        return Err(error("42P01", format!("relation {name} does not exist")));
                    }
                }
            }
            Some(_) => {}
        }

        let mut template = None;
        if !has_flink_syntax(tokens) {
            let mut postgres = Template::for_statement(
                self.with_session_values(text, tokens),
                declared_types,
                self.database,
            )?;
            if postgres.parameters.contains(&Type::UNKNOWN) {
                let _permit = (self.admit)()?;
                let inferred = self.inferred_parameters(&postgres.substitute_parameters(&[])?)?;
                postgres.set_inferred_types(&inferred.unwrap_or_default());
            }
            template = Some(postgres);
        }
        let parameters = template.as_ref().map_or(declared_types, |template| &template.parameters).to_vec();
        let is_flush = Cursor(tokens).take(&["flush"]);
        let columns = match &template {
            Some(template) if tokens.iter().any(|token| token.is("returning")) => {
                self.returned_columns(template)?
            }
            _ => None,
        };
        Ok(Some((Action::Write { template, is_flush }, parameters, columns)))
    }

    /// The columns of a write's `RETURNING` clause, if it has one.
    fn returned_columns(&mut self, template: &Template) -> Result<Option<Vec<Column>>> {
        let _permit = (self.admit)()?;
        let text = template.substitute_parameters(&[])?;
        let mut fields = Ok(None);
        self.engine.with_tables(&mut |session| {
            fields = on_planner_thread(|| {
                parse_statement(&text)
                    .and_then(|parsed| session.describe_write(&parsed.node))
                    .map_err(|cause| of_sql(&cause))
            });
        })?;
        Ok(fields?.map(|fields| columns_of(&fields)))
    }

    /// Whether the name at the cursor is that of a plain table. `None` if the default catalog has no such object.
    fn is_plain_table(&mut self, mut cursor: Cursor<'_, '_>) -> Option<bool> {
        let names = self.names();
        let parts: Vec<_> =
            names::take_name_parts(&mut cursor).iter().flatten().map(names::as_written).collect();
        let Some(path) = names.path(&parts) else { return Some(false) };
        let is_plain = matches!(names.object(&path), Some(CatalogObject::Table(table)) if table.is_plain());
        (names.contains(&path) || path.catalog != DEFAULT_CATALOG).then_some(is_plain)
    }

    fn prepare_subscribe(
        &mut self,
        text: &str,
        mut cursor: Cursor<'_, '_>,
        declared_types: &[Type],
    ) -> Result<PreparedAction> {
        let (query, options) = subscribe::parse(text, &mut cursor)?;
        let query = self.prepare_job_query("SUBSCRIBE", &query, declared_types)?;
        let mut columns: Vec<Column> = options.leading_fields().iter().map(Column::from_field).collect();
        columns.extend(query.columns.iter().flatten().cloned());
        let parameters = options.parameter_types(&query.parameters, declared_types);
        Ok((Action::Subscribe(options, query), parameters, Some(columns)))
    }

    fn with_session_values(&mut self, text: &str, tokens: &[Token<'_>]) -> String {
        let catalog = self.engine.session().catalog();
        let current = catalog.search_path().map_or(Some(&catalog.current().database), <[String]>::first);
        let schema = current.map(|database| self.tables.schema_for_database(database));
        SessionValues { user: self.user, database: self.database, schema }
            .rewrite_session_functions(text, tokens)
    }

    fn prepare_query(
        &mut self,
        text: &str,
        tokens: &[Token<'_>],
        declared_types: &[Type],
    ) -> Result<PreparedAction> {
        let parameterized = Parameterized::of(text, tokens, declared_types);
        if let Some(cached) = self.reads.get(&parameterized.key) {
            let key = cached.key.clone();
            return self.prepare_cached_read(text, tokens, Read { key, literals: parameterized.literals });
        }

        let _permit = (self.admit)()?;
        let is_flink = has_flink_syntax(tokens)
            && !canonical_statement(text, &|_| None).is_ok_and(|text| text.starts_with("POSTGRES"));
        match if is_flink {
            Ok(ParsedQuery::Flink)
        } else {
            on_planner_thread(|| classify_query(text, declared_types))
        } {
            Ok(ParsedQuery::Catalog(prepared)) => Ok(prepared),
            Ok(ParsedQuery::Postgres) => {
                let mut template =
                    Template::for_query(self.with_session_values(text, tokens), declared_types)?;
                let described = query::describe(self.engine, &template.substitute_parameters(&[])?)?;
                template.set_inferred_types(&described.parameter_types);
                let parameters = template.parameters.clone();
                let columns = columns_of(&described.fields);

                let read = if described.may_run_directly {
                    self.cache_read(parameterized, &parameters, &columns)
                } else {
                    None
                };
                let action = match read {
                    Some(read) => Action::Read(template, read),
                    None => Action::Query(Some(template)),
                };
                Ok((action, parameters, Some(columns)))
            }
            // After a syntax error, retry as Flink SQL, whose grammar also has e.g. window table functions.
            classified @ (Ok(ParsedQuery::Flink) | Err(catalog::Error { code: "42601", .. })) => {
                let described = query::describe(self.engine, text);
                let described = described.map_err(|cause| match classified {
                    Err(syntax_error) if cause.code == "42601" => syntax_error,
                    _ => cause,
                })?;
                Ok((Action::Query(None), declared_types.to_vec(), Some(columns_of(&described.fields))))
            }
            Err(cause) => Err(cause),
        }
    }

    /// Adds a valid query to the session's cache. Returns `None` if it is invalid with parameters in place of its
    /// literals.
    fn cache_read(&mut self, query: Parameterized, parameters: &[Type], columns: &[Column]) -> Option<Read> {
        let Parameterized { key, literals } = query;
        let ReadKey { text, declared_types } = &key;
        let text = self.with_session_values(text, &lexer::tokens(text).collect::<Vec<_>>());

        let mut template =
            Template::for_query(text, if literals.is_empty() { parameters } else { declared_types }).ok()?;
        if template.parameters.contains(&Type::UNKNOWN) {
            let described = query::describe(self.engine, &template.substitute_parameters(&[]).ok()?).ok()?;
            template.set_inferred_types(&described.parameter_types);
        }

        let key = Arc::new(key);
        self.reads.insert(CachedRead::new(key.clone(), template, columns.to_vec())?);
        Some(Read { key, literals })
    }

    /// Prepares a query that the session's cache describes.
    fn prepare_cached_read(
        &mut self,
        text: &str,
        tokens: &[Token<'_>],
        read: Read,
    ) -> Result<PreparedAction> {
        let text = self.with_session_values(text, tokens);
        let cached = self.reads.get(&read.key).ok_or_else(|| error("XX000", "the query is not cached"))?;
        let parameters = if read.literals.is_empty() { &cached.template.parameters[..] } else { &[] };
        let template = Template::for_query(text, parameters)?;
        Ok((Action::Read(template, read), parameters.to_vec(), Some(cached.columns.clone())))
    }

    /// Builds the template of a statement that is not a query. Returns `None` if the statement is already
    /// Flink SQL and needs no rewriting.
    fn build_template(
        &mut self,
        text: &str,
        tokens: &[Token<'_>],
        declared_types: &[Type],
    ) -> Result<Option<Template>> {
        let has_leading_word = |word: &str| tokens.iter().take(5).any(|token| token.is(word));
        let mut cursor = Cursor(tokens);
        let is_insert = cursor.take(&["insert"]);
        let is_explain = cursor.take(&["explain"]);
        let is_view = !is_insert && has_leading_word("view");

        let is_postgres = match is_insert {
            true => !has_flink_syntax(tokens) && has_postgres_syntax(tokens),
            false => {
                is_view
                    || is_explain && is_query(cursor)
                    || has_leading_word("create")
                        && has_leading_word("table")
                        && !has_leading_word("materialized")
                        && is_postgres_table(tokens)
                    || is_ddl(tokens) && !has_flink_syntax(tokens)
                    || tokens.iter().any(|token| token.kind == TokenKind::Quoted)
            }
        };

        if !is_postgres || tokens.iter().any(|token| token.is(";")) {
            return Ok(None);
        }

        let rewritten =
            if is_insert || is_explain { self.with_session_values(text, tokens) } else { text.to_owned() };
        let mut template = Template::for_statement(rewritten, declared_types, self.database)?;
        if is_insert {
            template.match_any_case(&self.tables);
        }
        // Do not reject an invalid statement here: execution reports it, after checking its permissions.
        let inferred = self.inferred_parameters(&template.substitute_parameters(&[])?)?;
        if inferred.is_none()
            && !is_insert
            && !has_leading_word("materialized")
            && self.inferred_parameters(text)?.is_some()
        {
            return Ok(None);
        }
        template.set_inferred_types(&inferred.unwrap_or_default());
        Ok(Some(template))
    }

    /// The parameter types of a statement; `None` if its query is invalid.
    fn inferred_parameters(&mut self, text: &str) -> Result<Option<BTreeMap<usize, DataType>>> {
        let mut inferred = None;
        self.engine.with_tables(&mut |session| {
            let described = on_planner_thread(|| {
                Ok(parse_statement(text).and_then(|parsed| session.describe_parameters(&parsed.node)))
            });
            inferred = described.ok().and_then(|described| described.ok());
        })?;
        Ok(inferred)
    }
}

fn columns_of(fields: &[Field]) -> Vec<Column> {
    fields.iter().map(Column::from_field).collect()
}

enum ParsedQuery {
    Catalog(PreparedAction),
    Postgres,
    Flink,
}

/// Parses a query with PostgreSQL's grammar, and decides whether the `pg_catalog` interpreter or the engine
/// runs it.
fn classify_query(text: &str, declared_types: &[Type]) -> Result<ParsedQuery> {
    let query = match catalog::parse(text) {
        Ok(query) => query,
        // Only the engine's parser supports frame exclusions, nested grouping sets and USING aliases.
        Err(_) if parse_statement(&streamkeeper_sql_parser::parser::canonical_query(text)).is_ok() => {
            return Ok(ParsedQuery::Postgres);
        }
        Err(cause) => return Err(cause),
    };
    let reads = catalog::reads(&query);
    if reads != ReferencedTables::Users {
        match catalog::prepare(&query, declared_types) {
            Ok(prepared) => {
                let columns =
                    prepared.columns.iter().map(|(name, data_type)| Column::new(name, *data_type)).collect();
                return Ok(ParsedQuery::Catalog((Action::Catalog, prepared.parameters, Some(columns))));
            }
            Err(cause) if reads == ReferencedTables::Catalog || !["0A000", "42883"].contains(&cause.code) => {
                return Err(cause);
            }
            // Fall back to the engine, which supports more functions.
            Err(_) => {}
        }
    }
    Ok(ParsedQuery::Postgres)
}

/// Whether a statement is an INSERT, UPDATE or DELETE in a form that only the PostgreSQL dialect has.
fn is_postgres_only_write(text: &str) -> bool {
    let is_keyword =
        |token: Token<'_>| ["insert", "update", "delete"].iter().any(|keyword| token.is(keyword));
    lexer::tokens(text).any(is_keyword)
        && canonical_statement(text, &|_| None).is_ok_and(|text| text.starts_with("EXECUTE"))
}

/// Whether a statement may be DDL with PostgreSQL's own grammar.
fn is_ddl(tokens: &[Token<'_>]) -> bool {
    let mut cursor = Cursor(tokens);
    if cursor.take(&["create"]) {
        return cursor.take_any(&["schema", "index", "unique"]).is_some();
    }
    cursor.take_any(&["alter", "drop", "comment", "grant", "revoke"]).is_some()
}

fn is_query(mut cursor: Cursor<'_, '_>) -> bool {
    cursor.take_any(&["select", "with", "values", "table", "("]).is_some()
}

/// Whether a CREATE TABLE is in the PostgreSQL dialect. A statement with both `WITH` options and a query
/// counts as Flink SQL, because an INSERT into such a table is Flink SQL too.
fn is_postgres_table(tokens: &[Token<'_>]) -> bool {
    let has_options = tokens.windows(2).any(|pair| pair[0].is("with") && pair[1].is("("));
    let has_query = tokens.iter().any(|token| token.is("select") || token.is("values"));
    !(has_flink_syntax(tokens) || has_options && has_query)
}

fn has_flink_syntax(tokens: &[Token<'_>]) -> bool {
    tokens.iter().any(|token| token.kind == TokenKind::Flink)
}

fn has_postgres_syntax(tokens: &[Token<'_>]) -> bool {
    tokens.iter().any(|token| {
        matches!(token.kind, TokenKind::Parameter | TokenKind::Quoted | TokenKind::Other) || token.is(":")
    })
}
