//! Describes the constraints of tables, and the defaults, sequences and indexes of plain tables.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_sql_parser::parser::postgres::rules::{
    Constraint, ForeignKey, Identity, IdentityKind, ReferentialAction, TableRules,
};

use super::{Catalog, Class, ClassKind, Column, oid_for_name};
use crate::Value;
use crate::names::quote;
use crate::plan::Row;
use crate::store::Store;

/// A row of `pg_constraint`.
#[derive(Debug)]
pub(crate) struct TableConstraint {
    name: String,
    table: u32,
    /// A primary key is a unique constraint here, whose index is the primary one.
    rule: Constraint,
}

fn name_list(names: &[String]) -> String {
    names.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", ")
}

fn action_code(action: ReferentialAction) -> &'static str {
    match action {
        ReferentialAction::NoAction => "a",
        ReferentialAction::Restrict => "r",
        ReferentialAction::Cascade => "c",
        ReferentialAction::SetNull => "n",
    }
}

pub(super) fn sequence_row(oid: u32, column: &Column, Identity { start, increment, .. }: Identity) -> Row {
    let largest = i64::MAX >> (64 - 8 * column.data_type.size().clamp(1, 8));
    let (min, max) = if increment > 0 { (start.min(1), largest) } else { (-largest - 1, start.max(-1)) };
    row![oid, column.data_type.0, start, increment, max, min]
}

impl TableConstraint {
    fn columns(&self) -> &[String] {
        match &self.rule {
            Constraint::Unique(columns) | Constraint::ForeignKey(ForeignKey { columns, .. }) => columns,
            Constraint::Check(_) => &[],
        }
    }

    fn foreign_key(&self) -> Option<&ForeignKey> {
        if let Constraint::ForeignKey(key) = &self.rule { Some(key) } else { None }
    }
}

impl Catalog {
    /// Adds the rules of plain tables, by schema and name.
    #[must_use]
    pub fn with_rules(mut self, tables: BTreeMap<(String, String), TableRules>) -> Self {
        for (name, rules) in tables {
            let Some(&table) = self.by_name.get(&name) else { continue };
            for (name, rule) in &rules.constraints {
                if let Constraint::Unique(columns) = rule {
                    let index = self.add_dependent(table, name, columns, ClassKind::UniqueConstraint);
                    self.add_key_constraint(index, table);
                } else {
                    let constraint = TableConstraint { name: name.clone(), table, rule: rule.clone() };
                    self.constraints.insert(self.unused_oid(table, name), constraint);
                }
            }
            for (name, index) in &rules.indexes {
                let kind = if index.is_unique { ClassKind::UniqueIndex } else { ClassKind::Index };
                self.add_dependent(table, name, &index.columns, kind);
            }
            for (column, identity) in &rules.identities {
                let name = format!("{}_{column}_seq", name.1);
                self.add_dependent(
                    table,
                    &name,
                    std::slice::from_ref(column),
                    ClassKind::Sequence(*identity),
                );
            }
            self.rules.insert(table, rules);
        }
        self
    }

    fn unused_oid(&self, table: u32, name: &str) -> u32 {
        let is_unused = |oid: &u32| !self.classes.contains_key(oid) && !self.constraints.contains_key(oid);
        (oid_for_name(&format!("{table}\0{name}"))..u32::MAX).find(is_unused).unwrap_or_default()
    }

    /// Adds an index or a sequence of a table, and returns its OID.
    fn add_dependent(&mut self, table: u32, name: &str, columns: &[String], kind: ClassKind) -> u32 {
        let relation = self.classes[&table].relation.clone();
        let mut name = name.to_owned();
        while self.by_name.contains_key(&(relation.schema.clone(), name.clone())) {
            name.push('1');
        }

        let oid = self.unused_oid(table, &name);
        let key = self.positions(table, columns);
        self.by_name.insert((relation.schema.clone(), name.clone()), oid);
        self.classes.insert(oid, Class { name, relation, table_oid: Some(table), key, kind });
        oid
    }

    /// Adds the primary key or unique constraint that an index implements.
    pub(super) fn add_key_constraint(&mut self, index: u32, table: u32) {
        let class = &self.classes[&index];
        let rule = Constraint::Unique(class.columns().iter().map(|column| column.name.clone()).collect());
        self.constraints.insert(index, TableConstraint { name: class.name.clone(), table, rule });
    }

    fn positions(&self, table: u32, names: &[String]) -> Vec<usize> {
        let columns = &self.classes[&table].relation.columns;
        names.iter().filter_map(|name| columns.iter().position(|column| column.name == *name)).collect()
    }

    pub(super) fn has_secondary_index(&self, table: u32) -> bool {
        self.rules
            .get(&table)
            .is_some_and(|rules| !rules.indexes.is_empty() || rules.unique_keys().next().is_some())
    }

    pub(super) fn check_count(&self, table: u32) -> i64 {
        let constraints = self.rules.get(&table).into_iter().flat_map(|rules| rules.constraints.values());
        constraints.filter(|constraint| matches!(constraint, Constraint::Check(_))).count() as i64
    }

    pub(super) fn has_foreign_keys(&self, table: u32) -> bool {
        self.rules.get(&table).is_some_and(|rules| rules.foreign_keys().next().is_some())
    }

    /// The qualified name of a column's sequence.
    pub(crate) fn sequence_name(&self, table: u32, column: &str) -> Option<String> {
        self.rules.get(&table)?.identities.get(column)?;
        let relation = &self.classes[&table].relation;
        Some(format!("{}.{}", quote(&relation.schema), quote(&format!("{}_{column}_seq", relation.name))))
    }

    pub(super) fn column_default(&self, table: u32, column: &str) -> Option<String> {
        let rules = self.rules.get(&table)?;
        if rules.identities.get(column).is_some_and(|identity| identity.kind == IdentityKind::Serial) {
            let name = self.sequence_name(table, column)?.replace('\'', "''");
            return Some(format!("nextval('{}'::regclass)", name.strip_prefix("public.").unwrap_or(&name)));
        }
        rules.defaults.get(column).cloned()
    }

    /// The value of `attidentity`.
    pub(super) fn identity_code(&self, table: u32, column: &str) -> &'static str {
        match self.rules.get(&table).and_then(|rules| Some(rules.identities.get(column)?.kind)) {
            Some(IdentityKind::Always) => "a",
            Some(IdentityKind::ByDefault) => "d",
            Some(IdentityKind::Serial) | None => "",
        }
    }

    fn is_primary_key(&self, constraint: u32) -> bool {
        self.classes.get(&constraint).is_some_and(|index| index.kind == ClassKind::PrimaryKey)
    }

    /// The result of `pg_get_constraintdef`.
    pub(crate) fn constraint_definition(
        &self,
        oid: u32,
        is_visible: impl Fn(&str, &str) -> bool,
    ) -> Option<String> {
        let constraint = self.constraints.get(&oid)?;
        let columns = name_list(constraint.columns());
        Some(match &constraint.rule {
            Constraint::Unique(_) if self.is_primary_key(oid) => format!("PRIMARY KEY ({columns})"),
            Constraint::Unique(_) => format!("UNIQUE ({columns})"),
            Constraint::Check(_) => constraint.rule.to_string(),
            Constraint::ForeignKey(key) => {
                let schema = &self.classes[&constraint.table].relation.schema;
                let prefix =
                    if is_visible(schema, &key.parent) { String::new() } else { quote(schema) + "." };
                let parent = format!("{prefix}{}({})", quote(&key.parent), name_list(&key.parent_columns));
                format!("FOREIGN KEY ({columns}) REFERENCES {parent}{}", key.action_clauses())
            }
        })
    }

    /// The table and the columns that a foreign key references.
    fn parent_of<'a>(&self, constraint: &'a TableConstraint) -> Option<(u32, &'a [String])> {
        let key = constraint.foreign_key()?;
        let schema = self.classes[&constraint.table].relation.schema.clone();
        Some((*self.by_name.get(&(schema, key.parent.clone()))?, &key.parent_columns))
    }

    /// The primary key or unique constraint that has these columns.
    fn key_constraint(&self, (table, columns): (u32, &[String])) -> Option<(&u32, &TableConstraint)> {
        self.constraints.iter().find(|(_, key)| {
            key.table == table
                && matches!(key.rule, Constraint::Unique(_))
                && BTreeSet::from_iter(key.columns()) == BTreeSet::from_iter(columns)
        })
    }

    /// The constraints, ordered by schema and name.
    fn sorted_constraints(&self) -> Vec<(&u32, &TableConstraint)> {
        let mut sorted = Vec::from_iter(&self.constraints);
        sorted.sort_by_key(|&(_, constraint)| {
            (&self.classes[&constraint.table].relation.schema, &constraint.name)
        });
        sorted
    }

    pub(super) fn constraint_rows(&self) -> Vec<Row> {
        self.sorted_constraints()
            .into_iter()
            .map(|(oid, constraint)| self.constraint_row(*oid, constraint))
            .collect()
    }

    fn constraint_row(&self, oid: u32, constraint: &TableConstraint) -> Row {
        let numbers = |(table, names): (u32, &[String])| {
            Value::array(self.positions(table, names).into_iter().map(|at| at as i64 + 1))
        };
        let relation = &self.classes[&constraint.table].relation;
        let parent = self.parent_of(constraint);
        let parent_key = parent.and_then(|parent| self.key_constraint(parent));
        let (kind, index, condition) = match &constraint.rule {
            Constraint::Unique(_) => (if self.is_primary_key(oid) { "p" } else { "u" }, oid, None),
            Constraint::Check(condition) => ("c", 0, Some(condition.as_str())),
            Constraint::ForeignKey(_) => ("f", parent_key.map_or(0, |(index, _)| *index), None),
        };

        let key = constraint.foreign_key();
        row![
            kind,
            oid,
            constraint.name.as_str(),
            self.schemas.get(&relation.schema).copied(),
            relation.schema.as_str(),
            constraint.table,
            relation.name.as_str(),
            index,
            numbers((constraint.table, constraint.columns())),
            condition,
            parent.map_or(0, |(table, _)| table),
            parent.map_or(Value::Null, numbers),
            parent_key.map(|(_, key)| key.name.as_str()),
            key.map_or(" ", |key| action_code(key.on_update)),
            key.map_or(" ", |key| action_code(key.on_delete)),
            key.map(|key| key.on_update.keywords()),
            key.map(|key| key.on_delete.keywords())
        ]
    }

    /// The columns of each key. For [`Store::ReferencedColumns`], a foreign key has those of its parent.
    pub(super) fn key_column_rows(&self, store: Store) -> Vec<Row> {
        let mut rows = Vec::new();
        for (_, constraint) in self.sorted_constraints() {
            let parent = if store == Store::ReferencedColumns { self.parent_of(constraint) } else { None };
            let (table, columns) = parent.unwrap_or((constraint.table, constraint.columns()));
            let relation = &self.classes[&table].relation;
            for (number, column) in (1_i64..).zip(columns) {
                let parent_position = constraint.foreign_key().map(|_| number);
                rows.push(row![
                    relation.schema.as_str(),
                    relation.name.as_str(),
                    constraint.name.as_str(),
                    column.as_str(),
                    number,
                    parent_position
                ]);
            }
        }
        rows
    }
}
