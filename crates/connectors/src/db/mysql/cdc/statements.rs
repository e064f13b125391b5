//! Applies the DDL statements in the binlog to the captured tables. Does I/O only through [`Catalog`].

use std::sync::Arc;

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_types::schema::Field;

use super::binlog_position::Offset;
use super::column_type::{Redefinition, reads_partial_dates};
use super::events::Query;
use super::harmless::{find_unlisted_clause, leading_keywords, unsupported_property};
use super::labels::{mask_unconverted_labels, with_verified_labels};
use super::layout::{DEFAULT_CHARSET, TableLayout, changes_columns, find_charset};
use super::options::IDENTICAL_COPIES;
use super::pattern::Pattern;
use super::progress::{AssumedLayout, Name, SnapshotProgress, Table, Tables};
use super::tokenizer::{Syntax, Token, TokenCursor, tokenize};
use crate::db::cdc::{DivergenceMode, RESNAPSHOT};
use crate::db::mysql::values::{Charset, ZeroDates};

/// Maximum number of uncaptured tables whose layout is tracked.
const MAX_UNCAPTURED_LAYOUTS: usize = 16;
/// The number of the collation `binary`.
const BINARY_COLLATION: u16 = 63;

/// Fetches the server's current schema information, which the binlog does not contain.
pub(super) trait Catalog {
    /// A table's current layout, with the current end of the binlog. `None` if the table does not exist.
    fn layout(&mut self, name: &Name) -> OperatorResult<Option<(TableLayout, Offset)>>;
    /// The default character set of a database.
    fn charset_of_database(&mut self, database: &str) -> OperatorResult<String>;
    fn charset_of_collation(&mut self, number: u16) -> OperatorResult<String>;
    /// The character set with this name, or `None` if the server does not have it.
    fn charset(&mut self, name: &str) -> OperatorResult<Option<Charset>>;
    fn is_mariadb(&self) -> bool;
    /// Whether the names of tables and databases are stored in lower case.
    fn lowercases_names(&self) -> bool;
    /// How the connection's parameters ask zero dates to be read.
    fn zero_dates(&self) -> ZeroDates {
        ZeroDates::Reject
    }
}

/// A statement from the binlog.
pub(super) struct Statement<'a> {
    tokens: Vec<Token>,
    /// The default database for unqualified names.
    pub(super) database: &'a str,
    pub(super) syntax: Syntax,
    lowercases_names: bool,
    /// The default collation of a new database.
    pub(super) server_collation: Option<u16>,
    /// The statement's end offset.
    pub(super) at: Offset,
}

impl<'a> Statement<'a> {
    pub(super) fn new(
        query: &Query<'_>,
        text: &str,
        database: &'a str,
        at: Offset,
        catalog: &dyn Catalog,
    ) -> Self {
        let syntax = Syntax { sql_mode: query.sql_mode, is_mariadb: catalog.is_mariadb() };
        let mut tokens = tokenize(text, syntax, usize::MAX);
        if query.collation == Some(BINARY_COLLATION) {
            mask_unconverted_labels(&mut tokens);
        }
        Self {
            tokens,
            database,
            syntax,
            lowercases_names: catalog.lowercases_names(),
            server_collation: query.server_collation,
            at,
        }
    }

    /// The statement's tokens, without MariaDB's prefix SET STATEMENT.
    pub(super) fn words(&self) -> TokenCursor<'_> {
        let mut words = TokenCursor(&self.tokens);
        if words.take("SET STATEMENT") {
            while !words.take("FOR") && words.skip() {}
        }
        words
    }

    pub(super) fn fold_case(&self, name: &str) -> String {
        if self.lowercases_names { name.to_lowercase() } else { name.to_owned() }
    }

    pub(super) fn name_in(&self, database: &str, table: &str) -> Name {
        Name { database: self.fold_case(database), table: self.fold_case(table) }
    }

    pub(super) fn parse_table_name(&self, words: &mut TokenCursor<'_>) -> Option<Name> {
        // `.t` is a table of the current database.
        words.take_symbol('.');
        let first = words.name()?;
        Some(if words.take_symbol('.') {
            self.name_in(first, words.name()?)
        } else {
            self.name_in(self.database, first)
        })
    }
}

/// Converts a statement's text from its session's character set.
pub(super) fn decode_text(query: &Query<'_>, catalog: &mut dyn Catalog) -> OperatorResult<String> {
    let charset = match query.collation {
        Some(collation) if !query.text.is_ascii() => {
            let name = catalog.charset_of_collation(collation)?;
            catalog.charset(&name)?
        }
        _ => None,
    };
    let mut decoded = Vec::new();
    Ok(String::from_utf8_lossy(charset.unwrap_or(Charset::Utf8).decode(query.text, &mut decoded).text)
        .into_owned())
}

/// What a statement does to a table, captured or not.
pub(super) enum TableChange {
    /// The table is dropped, or gains or loses rows.
    Replaced(Name),
    /// CREATE TABLE, with its definition.
    Created(Name, Vec<Token>),
    CreatedIfAbsent(Name),
    /// The table no longer has the first name. The second is its new name, if that is captured.
    Renamed(Name, Option<Name>),
    /// ALTER TABLE, with its clauses.
    Altered(Name, Vec<Token>),
    DatabaseDropped(String),
}

/// A divergence after which the job still captures the table, so that reading it again can repair the output.
pub(super) struct Rewrite {
    pub(super) table: Name,
    pub(super) cause: String,
}

/// Applies one statement to the tracked tables, unless it is a [write](super::statement_writes).
pub(super) struct DdlApplier<'a> {
    pub(super) statement: &'a Statement<'a>,
    pub(super) pattern: &'a Pattern,
    pub(super) tables: &'a mut Arc<Tables>,
    pub(super) catalog: &'a mut dyn Catalog,
    /// Whether to fail or warn if the statement adds or removes rows without row events.
    pub(super) divergence: DivergenceMode,
    /// The columns that the output reads.
    pub(super) columns: &'a [Field],
    /// The captured tables that the statement affected.
    pub(super) affected_tables: Vec<Name>,
    pub(super) changes: Vec<TableChange>,
    /// The caller must report or repair these.
    pub(super) rewrites: Vec<Rewrite>,
}

impl DdlApplier<'_> {
    pub(super) fn apply(&mut self) -> OperatorResult<()> {
        let mut words = self.statement.words();
        if words.take_any(&["CREATE TABLE", "CREATE OR REPLACE TABLE"]) {
            self.create_table(words)?;
        } else if words.take_any(&["CREATE DATABASE", "CREATE SCHEMA"]) {
            self.create_database(words)?;
        } else if words.take_any(&["CREATE OR REPLACE DATABASE", "CREATE OR REPLACE SCHEMA"]) {
            self.drop_database(words)?;
            self.create_database(words)?;
        } else if words.take_any(&["ALTER DATABASE", "ALTER SCHEMA"]) {
            self.alter_database(words)?;
        } else if words.take("ALTER") {
            let may_delete_rows = { words }.take_any(&["IGNORE", "ONLINE IGNORE"]);
            while words.take_any(&["ONLINE", "IGNORE"]) {}
            if words.take("TABLE") {
                self.alter_table(words, may_delete_rows)?;
            }
        } else if words.take_any(&["RENAME TABLE", "RENAME TABLES"]) {
            words.take("IF EXISTS");
            let pair = |mut pair: TokenCursor<'_>| {
                let from = self.statement.parse_table_name(&mut pair)?;
                while !pair.take("TO") && pair.skip() {}
                Some((from, self.statement.parse_table_name(&mut pair)?))
            };
            let pairs = words.split_at_commas().into_iter().filter_map(pair).collect();
            self.rename_tables(pairs)?;
        } else if words.take_any(&["DROP TABLE", "DROP TABLES", "CREATE OR REPLACE SEQUENCE"]) {
            words.take("IF EXISTS");
            let names: Vec<Name> = words
                .split_at_commas()
                .iter_mut()
                .filter_map(|name| self.statement.parse_table_name(name))
                .collect();
            self.drop_tables(|name| names.contains(name))?;
            self.changes.extend(names.into_iter().map(TableChange::Replaced));
        } else if { words }.take("DROP INDEX") {
            let name = words.after("ON").and_then(|mut rest| self.statement.parse_table_name(&mut rest));
            self.changes.extend(name.map(|name| TableChange::Altered(name, words.0.to_vec())));
        } else if words.take_any(&["DROP DATABASE", "DROP SCHEMA"]) {
            words.take("IF EXISTS");
            self.drop_database(words)?;
        } else if words.take_any(&["TRUNCATE TABLE", "TRUNCATE"]) {
            let name = self.statement.parse_table_name(&mut words);
            self.changes.extend(name.clone().map(TableChange::Replaced));
            if let Some(name) = name.filter(|name| self.find_captured_table(name).is_some()) {
                self.report_unretracted(&name, "truncated")?;
                self.affected_tables.push(name);
            }
        } else if words.take_any(&["REPAIR TABLE", "REPAIR TABLES"]) {
            for mut item in words.split_at_commas() {
                if let Some(name) = self.statement.parse_table_name(&mut item) {
                    self.report_changed_rows(name, "REPAIR TABLE")?;
                }
            }
        }
        Ok(())
    }

    /// Reports that DDL removed a table's rows without retractions. `change` is a verb such as `dropped`.
    fn report_unretracted(&self, table: &Name, change: &str) -> OperatorResult<()> {
        self.divergence.report(format_args!(
            "table {table} was {change}, and the binlog does not contain the removed rows"
        ))
    }

    fn find_captured_table(&self, name: &Name) -> Option<usize> {
        self.tables.position(name)
    }

    /// Whether the table's layout is from a later position, so that it already reflects this statement.
    fn has_later_layout(&self, table: &Table) -> bool {
        table.assumed.as_ref().is_some_and(|assumed| assumed.at.is_at_or_after(&self.statement.at))
    }

    /// A table's layout at this binlog position, if it is known.
    fn layout(&self, name: &Name) -> Option<TableLayout> {
        match self.find_captured_table(name).map(|at| &self.tables.read[at]) {
            Some(table) => (!self.has_later_layout(table)).then(|| TableLayout::clone(&table.layout)),
            None => {
                self.tables.others.iter().find(|(other, _)| other == name).map(|(_, layout)| layout.clone())
            }
        }
    }

    /// Stops tracking a table, and returns it if it was captured.
    fn remove_table(&mut self, name: &Name) -> OperatorResult<Option<Table>> {
        if self.tables.others.iter().any(|(other, _)| other == name) {
            Arc::make_mut(self.tables).others.retain(|(other, _)| other != name);
        }
        let Some(at) = self.find_captured_table(name) else { return Ok(None) };
        // Fail if rows were decoded with a layout from after this statement: that layout belongs to a later
        // table with the same name.
        self.check_later_layout_unused(&self.tables.read[at])?;
        self.affected_tables.push(name.clone());
        Ok(Some(Arc::make_mut(self.tables).read.remove(at)))
    }

    /// Resolves a layout's default character set to its database's character set at this binlog position.
    /// Returns `None` if the server may have stored other labels than the statement has.
    fn resolve_charset(
        &mut self,
        layout: Option<TableLayout>,
        database: &str,
    ) -> OperatorResult<Option<TableLayout>> {
        let Some(layout) = layout else { return Ok(None) };
        let database_charset = || match self.tables.database_charsets.get(database) {
            Some(charset) => Ok(charset.clone()),
            None => self.catalog.charset_of_database(database),
        };
        let layout = layout.with_resolved_charsets(database_charset)?;
        with_verified_labels(layout, self.catalog)
    }

    fn create_database(&mut self, mut words: TokenCursor<'_>) -> OperatorResult<()> {
        // Ignore IF NOT EXISTS: it is logged even if the database exists, and then has no effect.
        if words.take("IF NOT EXISTS") {
            return Ok(());
        }
        let Some(database) = words.name() else { return Ok(()) };
        self.set_database_charset(
            database,
            &find_charset(words).unwrap_or_else(|| DEFAULT_CHARSET.to_owned()),
        )
    }

    fn alter_database(&mut self, mut words: TokenCursor<'_>) -> OperatorResult<()> {
        let lacks_name = { words }.take_any(&["DEFAULT", "CHARACTER", "CHAR", "CHARSET", "COLLATE"]);
        let database = if lacks_name { Some(self.statement.database) } else { words.name() };
        match database.zip(find_charset(words)) {
            Some((database, charset)) => self.set_database_charset(database, &charset),
            None => Ok(()),
        }
    }

    fn set_database_charset(&mut self, database: &str, charset: &str) -> OperatorResult<()> {
        let database = self.statement.fold_case(database);
        if self.pattern.database.is_match(&database) {
            let charset = match (charset, self.statement.server_collation) {
                (DEFAULT_CHARSET, Some(collation)) => self.catalog.charset_of_collation(collation)?,
                (DEFAULT_CHARSET, None) => self.catalog.charset_of_database(&database)?,
                _ => charset.to_owned(),
            };
            Arc::make_mut(self.tables).database_charsets.insert(database, charset);
        }
        Ok(())
    }

    fn drop_database(&mut self, mut words: TokenCursor<'_>) -> OperatorResult<()> {
        let Some(database) = words.name().map(|name| self.statement.fold_case(name)) else { return Ok(()) };
        Arc::make_mut(self.tables).database_charsets.remove(&database);
        self.changes.push(TableChange::DatabaseDropped(database.clone()));
        self.drop_tables(|name| name.database == database)
    }

    /// Starts tracking a table. Its name must not be tracked yet.
    fn add_table(
        &mut self,
        name: Name,
        layout: Option<TableLayout>,
        read: SnapshotProgress,
    ) -> OperatorResult<()> {
        if !self.pattern.matches_table(&name.database, &name.table) {
            if let Some(layout) = layout {
                let others = &mut Arc::make_mut(self.tables).others;
                others.drain(..(others.len() + 1).saturating_sub(MAX_UNCAPTURED_LAYOUTS));
                others.push((name, layout));
            }
            return Ok(());
        }
        let (layout, assumed) = match layout {
            Some(layout) => (layout, None),
            None => match self.catalog.layout(&name)? {
                Some((layout, at)) => (layout, Some(AssumedLayout { at, is_used: false })),
                // The table no longer exists. If it had rows, their events are a divergence.
                None => return Ok(()),
            },
        };
        self.affected_tables.push(name.clone());
        Arc::make_mut(self.tables).read.push(Table { name, layout: Arc::new(layout), assumed, read });
        Ok(())
    }

    fn create_table(&mut self, mut words: TokenCursor<'_>) -> OperatorResult<()> {
        let may_exist = words.take("IF NOT EXISTS");
        let Some(name) = self.statement.parse_table_name(&mut words) else { return Ok(()) };
        // Ignore IF NOT EXISTS unless the table is known to be absent, because MySQL logs the statement
        // either way. Absence is known only for names that match the pattern.
        let is_known_absent = self.pattern.matches_table(&name.database, &name.table)
            && self.find_captured_table(&name).is_none();
        if may_exist && !is_known_absent {
            self.changes.push(TableChange::CreatedIfAbsent(name));
            return Ok(());
        }
        self.changes.push(TableChange::Created(name.clone(), words.0.to_vec()));

        let mut inner = { words }.take_parenthesized().unwrap_or(words);
        let layout = match inner.take("LIKE") {
            true => {
                self.statement.parse_table_name(&mut inner).and_then(|like_table| self.layout(&like_table))
            }
            false => self.resolve_charset(TableLayout::parse_create_table(words), &name.database)?,
        };
        if self.remove_table(&name)?.is_some_and(|table| !self.has_later_layout(&table)) {
            self.report_unretracted(&name, "replaced")?;
        }
        if self.pattern.matches_table(&name.database, &name.table)
            && let Some(property) = unsupported_property(words)
        {
            self.divergence.report(format_args!(
                "the new table {name} has {property}, with which its contents can differ from its binlog"
            ))?;
        }
        // A new table needs no snapshot, because all its rows are in the binlog.
        self.add_table(name, layout, SnapshotProgress::All)
    }

    fn alter_table(&mut self, mut words: TokenCursor<'_>, may_delete_rows: bool) -> OperatorResult<()> {
        words.take("IF EXISTS");
        let Some(name) = self.statement.parse_table_name(&mut words) else { return Ok(()) };
        if words.take("WAIT") {
            words.skip();
        }
        words.take("NOWAIT");
        self.changes.push(TableChange::Altered(name.clone(), words.0.to_vec()));
        let clauses = words.split_at_commas();
        self.report_moved_rows(&name, words, may_delete_rows)?;
        if let Some(at) = self.find_captured_table(&name) {
            self.alter_captured(at, &clauses)?;
            self.affected_tables.push(name.clone());
        } else if let Some(layout) = self.layout(&name) {
            self.remove_table(&name)?;
            let altered = self.resolve_charset(
                layout.altered(&clauses, self.statement.syntax.is_mariadb),
                &name.database,
            )?;
            self.add_table(name.clone(), altered, SnapshotProgress::All)?;
        }

        let new_name = |mut clause: TokenCursor<'_>| {
            if !clause.take("RENAME") || clause.take_any(&["COLUMN", "INDEX", "KEY"]) {
                return None;
            }
            clause.take_any(&["TO", "AS"]);
            self.statement.parse_table_name(&mut clause)
        };
        match clauses.into_iter().find_map(new_name) {
            Some(to) => self.rename_tables(vec![(name, to)]),
            None => Ok(()),
        }
    }

    /// Reports an ALTER TABLE that is not known to keep the rows of a captured table. `words` are its clauses.
    fn report_moved_rows(
        &mut self,
        name: &Name,
        words: TokenCursor<'_>,
        may_delete_rows: bool,
    ) -> OperatorResult<()> {
        let unlisted = find_unlisted_clause(words);
        if unlisted.is_none() && !may_delete_rows {
            return Ok(());
        }

        let keywords = unlisted.map_or_else(|| "IGNORE".to_owned(), leading_keywords);
        // A partition can be exchanged with another table, or converted to or from one.
        let partner =
            unlisted.and_then(|clause| self.statement.parse_table_name(&mut clause.after("TABLE")?));
        for name in std::iter::once(name.clone()).chain(partner) {
            self.report_changed_rows(name, &format!("ALTER TABLE … {keywords}"))?;
        }
        Ok(())
    }

    fn report_changed_rows(&mut self, name: Name, command: &str) -> OperatorResult<()> {
        self.changes.push(TableChange::Replaced(name.clone()));
        if self.pattern.matches_table(&name.database, &name.table) {
            self.divergence.report(format_args!(
                "{command} may have added or removed rows of table {name}, which the binlog does not contain"
            ))?;
            self.affected_tables.push(name);
        }
        Ok(())
    }

    fn alter_captured(&mut self, at: usize, clauses: &[TokenCursor<'_>]) -> OperatorResult<()> {
        let table = self.tables.read[at].clone();
        if self.has_later_layout(&table) {
            self.check_values(&table, clauses, None)?;
            return if clauses.iter().copied().any(changes_columns) {
                self.check_later_layout_unused(&table)
            } else {
                Ok(())
            };
        }

        let altered = table.layout.altered(clauses, self.statement.syntax.is_mariadb);
        let altered = self.resolve_charset(altered, &table.name.database)?;
        self.check_values(&table, clauses, altered.as_ref())?;
        let (layout, assumed) = match altered {
            Some(layout) => (layout, None),
            // Fall back to the server's current layout. It is correct unless the columns change again, which
            // the lookahead detects. If the table is gone, only rows with column names can be decoded.
            None => {
                let unknown = || (TableLayout::default(), self.statement.at.clone());
                let (layout, at) = self.catalog.layout(&table.name)?.unwrap_or_else(unknown);
                (layout, Some(AssumedLayout { at, is_used: false }))
            }
        };
        Arc::make_mut(self.tables).read[at] = Table { layout: Arc::new(layout), assumed, ..table };
        Ok(())
    }

    /// Records a rewrite if ALTER TABLE may have changed values that the job has emitted. `altered` is the new
    /// layout, if both it and the table's old one are known.
    fn check_values(
        &mut self,
        table: &Table,
        clauses: &[TokenCursor<'_>],
        altered: Option<&TableLayout>,
    ) -> OperatorResult<()> {
        let layouts = altered.map(|altered| (&*table.layout, altered));
        let redefinition = Redefinition { clauses, layouts, is_strict: self.statement.syntax.is_strict() };
        // A mirror must also give its target the new type or key.
        if self.divergence == DivergenceMode::Suspend && redefinition.changes_schema(self.columns) {
            return self.divergence.report(format_args!(
                "ALTER TABLE changed the key or a read column of table {}",
                table.name
            ));
        }
        if table.read == SnapshotProgress::Nothing {
            return Ok(());
        }

        let may_change = |field: &&Field| {
            redefinition.may_change(field)
                || (self.statement.syntax.zeroes_partial_dates() && reads_partial_dates(&table.layout, field))
        };
        if let Some(field) = self.columns.iter().find(may_change) {
            let cause = format!(
                "ALTER TABLE may have changed the values of column `{}` in table {}, which the binlog does not contain",
                field.name, table.name
            );
            self.rewrites.push(Rewrite { table: table.name.clone(), cause });
        }
        Ok(())
    }

    /// Fails if rows before this statement were decoded with a layout from after it. The lookahead prevents
    /// that, unless an earlier release has used the layout.
    fn check_later_layout_unused(&self, table: &Table) -> OperatorResult<()> {
        if !self.has_later_layout(table) || !table.assumed.as_ref().is_some_and(|assumed| assumed.is_used) {
            return Ok(());
        }
        Err(OperatorError::fatal(format!(
            "the columns of table {} were changed at {}, but earlier rows were decoded with the \
             current columns. Start after that position, or set 'scan.startup.mode' = 'initial'. \
             {RESNAPSHOT}. Setting binlog_row_metadata = FULL on the server avoids this",
            table.name, self.statement.at
        )))
    }

    fn rename_tables(&mut self, pairs: Vec<(Name, Name)>) -> OperatorResult<()> {
        let mut renamed_away: Vec<Table> = Vec::new();
        for (from, to) in pairs {
            let layout = self.layout(&from);
            let moved = self.remove_table(&from)?;
            let original =
                renamed_away.iter().position(|table| table.name == to).map(|at| renamed_away.remove(at));
            let overwritten = self.remove_table(&to)?;
            let is_captured = self.pattern.matches_table(&to.database, &to.table);
            self.changes.push(TableChange::Renamed(from.clone(), is_captured.then(|| to.clone())));
            self.changes.push(TableChange::Replaced(to.clone()));
            // An uncaptured table that replaces a captured one is assumed to be a copy, and inherits its
            // snapshot progress.
            let read =
                moved.as_ref().or(original.as_ref()).or(overwritten.as_ref()).map(|table| table.read.clone());
            if original.is_some_and(|table| table.read != SnapshotProgress::Nothing) {
                self.check_identical_copy(&from, &to, &format!("table {to} was replaced by {from}"));
            } else if is_captured && read.is_none() {
                // The table that previously had the name `to` may have been renamed or dropped by an earlier
                // statement.
                self.check_identical_copy(&from, &to, &format!("table {from} was renamed to {to}"));
            }
            self.add_table(to, layout, read.unwrap_or(SnapshotProgress::All))?;
            if !is_captured {
                renamed_away.extend(moved);
            }
        }

        for Table { name, .. } in renamed_away {
            self.report_unretracted(&name, "renamed, and is no longer captured")?;
        }
        Ok(())
    }

    /// Records a rewrite unless `copy`, which inherits the name of `table`, is declared to be an identical
    /// copy.
    fn check_identical_copy(&mut self, copy: &Name, table: &Name, change: &str) {
        // Even an identical copy may have other column types, which a mirror must follow.
        let cause = if self.divergence == DivergenceMode::Suspend {
            change.to_owned()
        } else if self.pattern.identical_copies.is_match(&copy.table) {
            return notice::warn(
                WarningKind::Chosen(OptIn::IdenticalCopies),
                format_args!(
                    "{change}: assuming that the rows are unchanged, because the name matches '{IDENTICAL_COPIES}'"
                ),
            );
        } else {
            format!(
                "{change} at {}, and the binlog does not show how this changed the captured rows (if they are unchanged, as \
                 after most online schema changes, resume with '{IDENTICAL_COPIES}' = '{}')",
                self.statement.at,
                regex::escape(&copy.table)
            )
        };
        self.rewrites.push(Rewrite { table: table.clone(), cause });
    }

    fn drop_tables(&mut self, is_gone: impl Fn(&Name) -> bool) -> OperatorResult<()> {
        let Tables { read, others, .. } = &**self.tables;
        let names = read.iter().map(|table| &table.name).chain(others.iter().map(|(name, _)| name));
        for name in names.filter(|name| is_gone(name)).cloned().collect::<Vec<_>>() {
            if self.remove_table(&name)?.is_some() {
                self.report_unretracted(&name, "dropped")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests;
