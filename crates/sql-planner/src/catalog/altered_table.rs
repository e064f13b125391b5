//! Applies the actions of an `ALTER TABLE` to a definition with PostgreSQL's rules, and tracks where the values of
//! each column come from.

use std::ops::ControlFlow;

use sqlparser::ast::{Expr, Ident, ObjectName};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::postgres::rules::TableRules;
use streamkeeper_sql_parser::parser::{ColumnChange, ColumnChanges, CreateTable, TableAction, walk};

use super::alter::{apply_operation, drop_column};
use super::table_rules::invalid;
use super::{CatalogTable, ColumnSource, Result};

/// A column that the table had before the statement.
#[derive(Debug, Clone)]
pub struct PreviousColumn {
    pub name: String,
    /// The column's name after the statement, or `None` if it was dropped.
    pub new_name: Option<String>,
    /// Whether its dependent objects are dropped with it.
    pub cascades: bool,
    /// Whether the statement has an `ALTER COLUMN … TYPE` for it.
    pub is_converted: bool,
    /// The expression of `TYPE … USING`, over the previous columns.
    pub using: Option<String>,
}

/// A table's definition after an `ALTER TABLE`.
#[derive(Debug, Clone)]
pub struct AlteredTable {
    pub table: CatalogTable,
    pub previous: Vec<PreviousColumn>,
    /// Notices about the skipped actions.
    pub notes: Vec<String>,
    /// The defaults and generators in the ADD clauses. They fill the existing rows, whatever later actions set.
    pub added_rules: TableRules,
    name: String,
    has_exact_names: bool,
}

/// The declared spelling of a name. An unquoted name matches in any case, unless there is a closer match.
pub fn declared_spelling<'a>(name: &Ident, declared: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let folded = name.value.to_lowercase();
    let matches = |candidate: &&str| {
        *candidate == name.value || name.quote_style.is_none() && candidate.to_lowercase() == folded
    };
    declared.filter(matches).max_by_key(|candidate| (*candidate == folded, *candidate == name.value))
}

impl AlteredTable {
    /// Applies `actions` to the table `name`. The caller derives the types of computed columns.
    ///
    /// # Errors
    /// When an action does not fit the table.
    pub fn new(name: &str, table: &CatalogTable, actions: &[TableAction]) -> Result<Self> {
        Self::with_name_matching(name, table, actions, false)
    }

    /// Like [`Self::new`]. With `has_exact_names`, an unquoted name does not match in another letter case.
    ///
    /// # Errors
    /// When an action does not fit the table.
    pub fn with_name_matching(
        name: &str,
        table: &CatalogTable,
        actions: &[TableAction],
        has_exact_names: bool,
    ) -> Result<Self> {
        let previous = table.columns.iter().map(|column| PreviousColumn {
            name: column.name.clone(),
            new_name: Some(column.name.clone()),
            cascades: false,
            is_converted: false,
            using: None,
        });
        let mut altered = Self {
            table: table.clone(),
            previous: previous.collect(),
            notes: Vec::new(),
            added_rules: TableRules::default(),
            name: name.to_owned(),
            has_exact_names,
        };

        // As in PostgreSQL, the drops precede the other actions.
        let (drops, others): (Vec<_>, Vec<_>) = actions.iter().partition(|action| {
            matches!(action, TableAction::DropColumn { .. } | TableAction::DropConstraint { .. })
        });
        drops.into_iter().chain(others).try_for_each(|action| altered.apply(action))?;
        altered.table.check()?;
        Ok(altered)
    }

    /// The previous column that is now called `name`.
    pub fn origin_of(&self, name: &str) -> Option<&PreviousColumn> {
        self.previous.iter().find(|column| column.new_name.as_deref() == Some(name))
    }

    fn origin_mut(&mut self, name: &str) -> Option<&mut PreviousColumn> {
        self.previous.iter_mut().find(|column| column.new_name.as_deref() == Some(name))
    }

    /// The changes of the column list, or `None` if its names and their order are the same.
    pub fn column_changes(&self) -> Option<ColumnChanges> {
        let names = || self.table.columns.iter().map(|column| &column.name);
        let added: Vec<String> = names().filter(|name| self.origin_of(name).is_none()).cloned().collect();
        if added.is_empty() && names().eq(self.previous.iter().map(|column| &column.name)) {
            return None;
        }
        let previous = self.previous.iter().map(|column| (column.name.clone(), column.new_name.clone()));
        Some(ColumnChanges { previous: previous.collect(), added })
    }

    fn apply(&mut self, action: &TableAction) -> Result<()> {
        match action {
            TableAction::Add { if_not_exists, is_named, element } => {
                match element.columns.iter().try_for_each(|column| self.check_is_new(&column.name)) {
                    Ok(()) => self.add(element, *is_named),
                    Err(error) => self.skip_if(*if_not_exists, error),
                }
            }
            TableAction::DropColumn { if_exists, column, cascade } => match self.position(column) {
                Ok(position) => self.drop_column(position, *cascade),
                Err(error) => self.skip_if(*if_exists, error),
            },
            TableAction::DropConstraint { if_exists, name } => self.drop_constraint(name, *if_exists),
            TableAction::AlterColumn { column, change } => self.alter_column(self.position(column)?, change),
            TableAction::Comment(comment) => {
                self.table.comment.clone_from(comment);
                Ok(())
            }
            TableAction::Flink(operation) => {
                apply_operation(&mut self.table, operation, &ObjectName::from(vec![Ident::new(&self.name)]))
            }
        }
    }

    fn skip_if(&mut self, is_conditional: bool, error: SqlError) -> Result<()> {
        if !is_conditional {
            return Err(error);
        }
        self.notes.push(format!("{}, skipping", error.message));
        Ok(())
    }

    fn spelling<'a>(&self, name: &Ident, mut declared: impl Iterator<Item = &'a str>) -> Option<&'a str> {
        if self.has_exact_names {
            declared.find(|candidate| *candidate == name.value)
        } else {
            declared_spelling(name, declared)
        }
    }

    fn position(&self, column: &Ident) -> Result<usize> {
        let names = || self.table.columns.iter().map(|column| column.name.as_str());
        let declared = self.spelling(column, names());
        names().position(|name| Some(name) == declared).ok_or_else(|| {
            let message = format!("column \"{}\" of relation \"{}\" does not exist", column.value, self.name);
            invalid(SqlState::UndefinedColumn, message).at(column.span)
        })
    }

    fn check_is_new(&self, column: &Ident) -> Result<()> {
        if self.position(column).is_err() {
            return Ok(());
        }
        let message = format!("column \"{}\" of relation \"{}\" already exists", column.value, self.name);
        Err(invalid(SqlState::DuplicateColumn, message))
    }

    fn is_key_column(&self, name: &String) -> bool {
        self.table.primary_key.as_ref().is_some_and(|key| key.columns.contains(name))
    }

    fn add(&mut self, element: &CreateTable, is_named: bool) -> Result<()> {
        element.columns.iter().try_for_each(|column| self.table.push(column))?;
        if let Some(mut key) = element.primary_key.clone() {
            if self.table.primary_key.is_some() {
                let message = format!("multiple primary keys for table \"{}\" are not allowed", self.name);
                return Err(invalid(SqlState::InvalidTableDefinition, message));
            }
            for column in &mut key.columns {
                column.value = self.table.columns[self.position(column)?].name.clone();
            }
            self.table.set_primary_key(&key)?;
        }

        let added = TableRules::from_options(&element.options)?;
        let mut rules = self.table.rules()?;
        self.added_rules.defaults.extend(added.defaults.clone());
        self.added_rules.identities.extend(added.identities.clone());
        rules.defaults.extend(added.defaults);
        rules.identities.extend(added.identities);
        for (name, constraint) in added.constraints {
            if is_named && rules.has_name(&name) {
                let message = format!("constraint \"{name}\" for relation \"{}\" already exists", self.name);
                return Err(invalid(SqlState::DuplicateObject, message));
            }
            rules.constraints.insert(rules.unused_name(&name), constraint);
        }
        self.table.set_rules(&rules);
        Ok(())
    }

    fn drop_column(&mut self, position: usize, cascades: bool) -> Result<()> {
        let name = self.table.columns[position].name.clone();
        if self.is_key_column(&name) {
            self.table.primary_key = None;
        }
        drop_column(&mut self.table, &Ident::new(&name))?;

        if let Some(origin) = self.origin_mut(&name) {
            origin.new_name = None;
            origin.cascades = cascades;
        }
        self.table.drop_column_from_rules(&name)
    }

    fn drop_constraint(&mut self, name: &Ident, if_exists: bool) -> Result<()> {
        let mut rules = self.table.rules()?;
        if let Some(declared) =
            self.spelling(name, rules.constraints.keys().map(String::as_str)).map(str::to_owned)
        {
            rules.constraints.remove(&declared);
            self.table.set_rules(&rules);
            return Ok(());
        }

        let listed_name = format!("{}_pkey", self.name);
        let key_names =
            self.table.primary_key.iter().flat_map(|key| [key.name.as_str(), listed_name.as_str()]);
        if self.spelling(name, key_names).is_some() {
            self.table.primary_key = None;
            return Ok(());
        }
        let message = format!("constraint \"{}\" of relation \"{}\" does not exist", name.value, self.name);
        self.skip_if(if_exists, invalid(SqlState::UndefinedObject, message))
    }

    fn alter_column(&mut self, position: usize, change: &ColumnChange) -> Result<()> {
        let name = self.table.columns[position].name.clone();
        let is_key = self.is_key_column(&name);
        let column = &mut self.table.columns[position];
        let stored_type =
            if column.source == ColumnSource::Physical { column.data_type.as_mut() } else { None };

        match (change, stored_type) {
            (ColumnChange::Rename(new), _) => return self.rename_column(position, new),
            (ColumnChange::Comment(comment), _) => column.comment.clone_from(comment),
            (_, None) => {
                let message = format!("column \"{name}\" is not stored, so it cannot be altered: use MODIFY");
                return Err(invalid(SqlState::FeatureNotSupported, message));
            }
            (ColumnChange::Default(default), _) => {
                self.table.set_column_default(&name, default.as_deref())?
            }
            (ColumnChange::Nullable(true), _) if is_key => {
                return Err(invalid(
                    SqlState::InvalidTableDefinition,
                    format!("column \"{name}\" is in a primary key"),
                ));
            }
            (ColumnChange::Nullable(nullable), Some(data_type)) => data_type.nullable = *nullable,
            (ColumnChange::Type { kind, using }, Some(data_type)) => {
                data_type.kind = kind.clone();
                if let Some(origin) = self.origin_mut(&name) {
                    origin.is_converted = true;
                    origin.using.clone_from(using);
                }
            }
        }
        Ok(())
    }

    fn rename_column(&mut self, position: usize, new: &Ident) -> Result<()> {
        self.check_is_new(&Ident::with_quote('"', &new.value))?;
        let new = &new.value;
        let old = std::mem::replace(&mut self.table.columns[position].name, new.clone());
        if let Some(origin) = self.origin_mut(&old) {
            origin.new_name = Some(new.clone());
        }

        let table = &mut self.table;
        for name in table.primary_key.iter_mut().flat_map(|key| &mut key.columns).filter(|name| **name == old)
        {
            name.clone_from(new);
        }
        let bucket_keys = table.distribution.iter_mut().flat_map(|distribution| &mut distribution.columns);
        bucket_keys.chain(&mut table.partition_keys).for_each(|name| rename(Some(name), &old, new));
        if let Some(watermark) = &mut table.watermark {
            rename(watermark.column.first_mut(), &old, new);
            rename_in_expression(&mut watermark.expr, &old, new);
        }
        for column in &mut table.columns {
            if let ColumnSource::Computed(expr) = &mut column.source {
                rename_in_expression(expr, &old, new);
            }
        }
        table.rename_column_in_rules(&old, new)
    }
}

fn rename(name: Option<&mut Ident>, old: &str, new: &str) {
    if let Some(name) = name.filter(|name| name.value == old) {
        *name = Ident::with_quote('`', new);
    }
}

fn rename_in_expression(expr: &mut Expr, old: &str, new: &str) {
    let _ = walk::expressions_mut(expr, |expr| {
        match expr {
            Expr::Identifier(name) => rename(Some(name), old, new),
            Expr::CompoundIdentifier(parts) => rename(parts.first_mut(), old, new),
            _ => {}
        }
        ControlFlow::<()>::Continue(())
    });
}
