//! Applies the DDL statements in the binlog to the captured tables. Does I/O only through [`Catalog`].

use std::sync::Arc;

use regex::Regex;
use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};
use streamkeeper_formats::codec::shorten;

use super::binlog_position::Offset;
use super::layout::TableLayout;
use super::progress::{AssumedLayout, Name, SnapshotProgress, Table, Tables};
use super::tokenizer::{Token, TokenCursor, tokens};

/// Maximum number of uncaptured tables whose layout is tracked.
const MAX_OTHERS: usize = 16;
/// A DML statement names its table within this many tokens.
const MAX_HEAD_TOKENS: usize = 12;

/// Fetches the server's current schema information, which the binlog does not contain.
pub(super) trait Catalog {
    /// With the end of the log at that moment. `None`: there is no such table.
    fn layout(&mut self, name: &Name) -> OperatorResult<Option<(TableLayout, Offset)>>;
    /// The character set of new tables.
    fn charset_of_database(&mut self, database: &str) -> OperatorResult<String>;
    fn charset_of_collation(&mut self, number: u16) -> OperatorResult<String>;
    /// Whether the names of tables and databases are stored in lower case.
    fn folds_names(&self) -> bool;
}

/// Selects the captured tables.
#[derive(Debug, Clone)]
pub(super) struct Pattern {
    pub(super) database: Regex,
    pub(super) table: Regex,
}

impl Pattern {
    pub(super) fn has(&self, database: &str, table: &str) -> bool {
        !["mysql", "sys", "information_schema", "performance_schema"].contains(&database)
            && self.database.is_match(database)
            && self.table.is_match(table)
    }
}

/// A statement from the binlog.
pub(super) struct Statement<'a> {
    pub(super) text: &'a str,
    /// Of names that say none.
    pub(super) database: &'a str,
    pub(super) has_escapes: bool,
    /// Where it ends.
    pub(super) at: Offset,
}

/// Applies one statement to the tracked tables.
pub(super) struct DdlApplier<'a> {
    pub(super) statement: &'a Statement<'a>,
    pub(super) pattern: &'a Pattern,
    pub(super) tables: &'a mut Arc<Tables>,
    pub(super) catalog: &'a mut dyn Catalog,
    /// The tables that are read and that it has named.
    pub(super) touched: Vec<Name>,
}

impl DdlApplier<'_> {
    pub(super) fn follow(&mut self) -> OperatorResult<()> {
        let Statement { text, has_escapes, .. } = *self.statement;
        let head = tokens(text, has_escapes, MAX_HEAD_TOKENS);
        if TokenCursor(&head).take_any(&["INSERT", "REPLACE", "UPDATE", "DELETE", "LOAD"]) {
            self.warn_of_written(&head);
            return Ok(());
        }
        let all = tokens(text, has_escapes, usize::MAX);
        let mut words = TokenCursor(&all);
        if words.take("SET STATEMENT") {
            while !words.take("FOR") && words.skip() {}
        }
        if words.take_any(&["CREATE TABLE", "CREATE OR REPLACE TABLE"]) {
            self.create(words)?;
        } else if words.take("ALTER") {
            while words.take_any(&["ONLINE", "IGNORE"]) {}
            if words.take("TABLE") {
                self.alter(words)?;
            }
        } else if words.take_any(&["RENAME TABLE", "RENAME TABLES"]) {
            words.take("IF EXISTS");
            let pair = |mut pair: TokenCursor<'_>| {
                let from = self.name(&mut pair)?;
                while !pair.take("TO") && pair.skip() {}
                Some((from, self.name(&mut pair)?))
            };
            let pairs = words.list().into_iter().filter_map(pair).collect();
            self.rename(pairs)?;
        } else if words.take_any(&["DROP TABLE", "DROP TABLES"]) {
            words.take("IF EXISTS");
            let names: Vec<Name> = words.list().iter_mut().filter_map(|name| self.name(name)).collect();
            self.drop(|name| names.contains(name));
        } else if words.take_any(&["DROP DATABASE", "DROP SCHEMA"]) {
            words.take("IF EXISTS");
            let database = words.name().map(|name| self.folded(name));
            self.drop(|name| Some(&name.database) == database.as_ref());
        } else if words.take_any(&["TRUNCATE TABLE", "TRUNCATE"]) {
            let name = self.name(&mut words);
            if let Some(name) = name.filter(|name| self.find(name).is_some()) {
                notice::warn(format_args!(
                    "table {name} was truncated: as in Flink, its rows are not retracted. Use DELETE \
                     to retract them"
                ));
                self.touched.push(name);
            }
        }
        Ok(())
    }

    fn warn_of_written(&self, head: &[Token]) {
        let is_named = |table: &&Table| {
            head.iter().any(
                |token| matches!(token, Token::Word(name) | Token::Quoted(name) if *name == table.name.table),
            )
        };
        if let Some(table) = self.tables.read.iter().find(is_named) {
            notice::lost(
                0,
                format_args!(
                    "a session whose binlog_format is not ROW seems to have changed table {}: the \
                     binlog has the statement, but not the rows",
                    table.name
                ),
            );
        }
    }

    fn folded(&self, name: &str) -> String {
        if self.catalog.folds_names() { name.to_lowercase() } else { name.to_owned() }
    }

    fn name(&self, words: &mut TokenCursor<'_>) -> Option<Name> {
        let first = words.name()?;
        let (database, table) =
            if words.take_sign('.') { (first, words.name()?) } else { (self.statement.database, first) };
        Some(Name { database: self.folded(database), table: self.folded(table) })
    }

    fn find(&self, name: &Name) -> Option<usize> {
        self.tables.read.iter().position(|table| table.name == *name)
    }

    /// Whether what is known of the table is of a later place, so that it has this statement behind it already.
    fn is_ahead(&self, table: &Table) -> bool {
        table.assumed.as_ref().is_some_and(|assumed| assumed.at.reaches(&self.statement.at))
    }

    /// The layout that a table has at this place, if it is known.
    fn layout(&self, name: &Name) -> Option<TableLayout> {
        match self.find(name).map(|at| &self.tables.read[at]) {
            Some(table) => (!self.is_ahead(table)).then(|| TableLayout::clone(&table.layout)),
            None => {
                self.tables.others.iter().find(|(other, _)| other == name).map(|(_, layout)| layout.clone())
            }
        }
    }

    /// Forgets a table, and gives it if it was read.
    fn remove(&mut self, name: &Name) -> Option<Table> {
        if self.tables.others.iter().any(|(other, _)| other == name) {
            Arc::make_mut(self.tables).others.retain(|(other, _)| other != name);
        }
        let at = self.find(name)?;
        self.touched.push(name.clone());
        Some(Arc::make_mut(self.tables).read.remove(at))
    }

    /// Takes note of a table under a name that is free.
    fn add(&mut self, name: Name, layout: Option<TableLayout>, read: SnapshotProgress) -> OperatorResult<()> {
        if !self.pattern.has(&name.database, &name.table) {
            if let Some(layout) = layout {
                let others = &mut Arc::make_mut(self.tables).others;
                others.drain(..(others.len() + 1).saturating_sub(MAX_OTHERS));
                others.push((name, layout));
            }
            return Ok(());
        }
        let (layout, assumed) = match layout {
            Some(layout) => (layout, None),
            None => match self.catalog.layout(&name)? {
                Some((layout, at)) => (layout, Some(AssumedLayout { at, is_used: false })),
                // If it has had rows, they tell.
                None => return Ok(()),
            },
        };
        self.touched.push(name.clone());
        Arc::make_mut(self.tables).read.push(Table { name, layout: Arc::new(layout), assumed, read });
        Ok(())
    }

    fn create(&mut self, mut words: TokenCursor<'_>) -> OperatorResult<()> {
        let may_exist = words.take("IF NOT EXISTS");
        let Some(name) = self.name(&mut words) else { return Ok(()) };
        if may_exist && (self.find(&name).is_some() || self.layout(&name).is_some()) {
            return Ok(());
        }
        let mut inner = { words }.enclosed().unwrap_or(words);
        let layout = match inner.take("LIKE") {
            true => self.name(&mut inner).and_then(|model| self.layout(&model)),
            false => TableLayout::created(words, || self.catalog.charset_of_database(&name.database))?,
        };
        self.remove(&name);
        // All its rows are in the log.
        self.add(name, layout, SnapshotProgress::All)
    }

    fn alter(&mut self, mut words: TokenCursor<'_>) -> OperatorResult<()> {
        words.take("IF EXISTS");
        let Some(name) = self.name(&mut words) else { return Ok(()) };
        if words.take("WAIT") {
            words.skip();
        }
        words.take("NOWAIT");
        let clauses = words.list();
        if let Some(at) = self.find(&name) {
            self.alter_read(at, &clauses)?;
            self.touched.push(name.clone());
        } else if let Some(layout) = self.layout(&name) {
            self.remove(&name);
            self.add(name.clone(), layout.altered(&clauses), SnapshotProgress::All)?;
        }
        let new_name = |mut clause: TokenCursor<'_>| {
            if !clause.take("RENAME") || clause.take_any(&["COLUMN", "INDEX", "KEY"]) {
                return None;
            }
            clause.take_any(&["TO", "AS"]);
            self.name(&mut clause)
        };
        match clauses.into_iter().find_map(new_name) {
            Some(to) => self.rename(vec![(name, to)]),
            None => Ok(()),
        }
    }

    fn alter_read(&mut self, at: usize, clauses: &[TokenCursor<'_>]) -> OperatorResult<()> {
        let table = &self.tables.read[at];
        let moves_rows = ["DROP PARTITION", "TRUNCATE PARTITION", "EXCHANGE PARTITION", "IMPORT"];
        if clauses.iter().any(|clause| { *clause }.take_any(&moves_rows)) {
            notice::warn(format_args!(
                "ALTER TABLE added or removed rows of table {}: as in Flink they are not captured, \
                 because the binlog does not contain them",
                table.name
            ));
        }
        let altered = table.layout.altered(clauses);
        if self.is_ahead(table) {
            // Done a second time, a change of columns changes nothing either.
            let names_columns = |clause: &TokenCursor<'_>| {
                let none = TableLayout { columns: Vec::new(), charset: String::new() };
                none.altered(&[*clause]).is_none_or(|layout| !layout.columns.is_empty()) || { *clause }
                    .take("CONVERT TO")
            };
            return if clauses.iter().any(names_columns) { self.check_unused(table) } else { Ok(()) };
        }
        let Some(layout) = altered else {
            return Err(OperatorError::fatal(format!(
                "cannot determine how this statement changes the columns of table {}: {}. Restart \
                 the job from scratch",
                table.name,
                shorten(self.statement.text.as_bytes())
            )));
        };
        let table = &mut Arc::make_mut(self.tables).read[at];
        (table.layout, table.assumed) = (Arc::new(layout), None);
        Ok(())
    }

    fn check_unused(&self, table: &Table) -> OperatorResult<()> {
        if !table.assumed.as_ref().is_some_and(|assumed| assumed.is_used) {
            return Ok(());
        }
        Err(OperatorError::fatal(format!(
            "the columns of table {} were changed at {}, but earlier rows were decoded with the \
             current columns. Restart the job from scratch, after that position or with \
             'scan.startup.mode' = 'initial'",
            table.name, self.statement.at
        )))
    }

    fn rename(&mut self, pairs: Vec<(Name, Name)>) -> OperatorResult<()> {
        let mut left: Vec<Table> = Vec::new();
        for (from, to) in pairs {
            let layout = self.layout(&from);
            let moved = self.remove(&from);
            // A copy that takes the name of its original goes on where that was.
            let original = left.iter().position(|table| table.name == to).map(|at| left.remove(at));
            let ahead = self.remove(&to);
            for table in original.iter().chain(&ahead).filter(|table| self.is_ahead(table)) {
                self.check_unused(table)?;
            }
            let is_read = self.pattern.has(&to.database, &to.table);
            let read =
                original.as_ref().or(moved.as_ref()).or(ahead.as_ref()).map(|table| table.read.clone());
            if is_read && read.is_none() {
                notice::warn(format_args!(
                    "table {from} was renamed to {to}: its changes are captured, but not its \
                     existing rows"
                ));
            }
            self.add(to, layout, read.unwrap_or(SnapshotProgress::All))?;
            left.extend(moved.filter(|_| !is_read));
        }
        for Table { name, .. } in left {
            notice::warn(format_args!(
                "table {name} was renamed, and is no longer captured. Its rows are not retracted"
            ));
        }
        Ok(())
    }

    fn drop(&mut self, is_gone: impl Fn(&Name) -> bool) {
        let Tables { read, others } = &**self.tables;
        let names = read.iter().map(|table| &table.name).chain(others.iter().map(|(name, _)| name));
        for name in names.filter(|name| is_gone(name)).cloned().collect::<Vec<_>>() {
            if self.remove(&name).is_some() {
                notice::warn(format_args!(
                    "table {name} was dropped: as in Flink, its rows are not retracted"
                ));
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::layout::tests::created;
    use super::*;

    /// Has every table, with one column.
    pub(in super::super) struct Now;

    impl Catalog for Now {
        fn layout(&mut self, _: &Name) -> OperatorResult<Option<(TableLayout, Offset)>> {
            Ok(Some((created("(now int)"), Offset { file: "bin.1".into(), bytes: 1000 })))
        }

        fn charset_of_database(&mut self, _: &str) -> OperatorResult<String> {
            Ok("utf8mb4".into())
        }

        fn charset_of_collation(&mut self, _: u16) -> OperatorResult<String> {
            Ok("utf8mb4".into())
        }

        fn folds_names(&self) -> bool {
            false
        }
    }

    pub(in super::super) fn pattern() -> Pattern {
        let regex = |text| Regex::new(text).expect("a pattern");
        Pattern { database: regex("^shop$"), table: regex("^t[0-9]*$") }
    }

    fn follow(tables: &mut Arc<Tables>, statements: &str) -> OperatorResult<String> {
        for text in statements.split(';') {
            let at = Offset { file: "bin.1".into(), bytes: 100 };
            let statement = &Statement { text, database: "shop", has_escapes: true, at };
            DdlApplier { statement, pattern: &pattern(), tables, catalog: &mut Now, touched: Vec::new() }
                .follow()?;
        }
        let shown = |table: &Table| {
            let columns: Vec<&str> = table.layout.columns.iter().map(|column| column.name.as_str()).collect();
            format!("{}({}) {:?}", table.name, columns.join(" "), table.read)
        };
        Ok(tables.read.iter().map(shown).collect::<Vec<_>>().join(", "))
    }

    #[test]
    fn tables_come_change_and_go() {
        let mut tables = Arc::default();
        let made = "CREATE TABLE t (a int); CREATE TABLE other.t (x int); CREATE TABLE IF NOT EXISTS t (z int); \
                    /* by a tool */ alter table `shop`.`t` add b int first; CREATE TABLE t2 LIKE t; CREATE TEMPORARY TABLE t3 (a int)";
        assert_eq!(follow(&mut tables, made).expect("followed"), "shop.t(b a) All, shop.t2(b a) All");
        Arc::make_mut(&mut tables).read[0].read = SnapshotProgress::Nothing;
        let copied = "CREATE TABLE _new LIKE t; ALTER TABLE _new DROP b; RENAME TABLE t TO _old, _new TO t; DROP TABLE _old, t2";
        assert_eq!(follow(&mut tables, copied).expect("followed"), "shop.t(a) Nothing");
        let error = follow(&mut tables, "ALTER TABLE t DROP b").expect_err("it has none").to_string();
        assert!(error.contains("columns of table shop.t: ALTER TABLE t DROP b"), "{error}");
        assert_eq!(follow(&mut tables, "DROP DATABASE shop").expect("followed"), "");
    }

    #[test]
    fn a_layout_of_a_later_place_is_not_changed_again_and_must_not_have_been_used() {
        let mut tables = Arc::default();
        let told = follow(&mut tables, "RENAME TABLE unknown TO t; ALTER TABLE t CHANGE old now int");
        assert_eq!(told.expect("followed"), "shop.t(now) All");
        Arc::make_mut(&mut tables).read[0].assumed.as_mut().expect("it was asked for").is_used = true;
        assert!(follow(&mut tables, "ALTER TABLE t ADD INDEX (now)").is_ok());
        let error = follow(&mut tables, "ALTER TABLE t MODIFY now int FIRST").expect_err("rows may be wrong");
        assert!(error.to_string().contains("were changed at bin.1:100"), "{error}");
    }
}
