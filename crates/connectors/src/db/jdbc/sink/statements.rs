//! Builds the statements and conditions for single rows, with which conflicts are found and resolved.

use super::super::dialect::{Change, JdbcWriteTarget};
use super::super::target::{CheckedTarget, DeleteAction, ForeignKey, TargetColumn};

pub(super) const NULL: &str = "NULL";

/// A constraint that rejects a change because of other rows.
#[derive(Clone, Copy)]
pub(super) enum Obstacle<'a> {
    /// Another row has the values of the unique key with this name.
    Duplicate(&'a str),
    MissingParent(&'a ForeignKey),
    Children(&'a ForeignKey),
}

/// An SQL condition that is true while the obstacle exists.
pub(super) struct Probe<'a> {
    pub(super) obstacle: Obstacle<'a>,
    pub(super) condition: String,
}

/// A sink's table, with the foreign keys by which the job's tables refer to it.
#[derive(Clone, Copy)]
pub(super) struct RowSql<'a> {
    pub(super) target: &'a JdbcWriteTarget,
    pub(super) checked: &'a CheckedTarget,
    pub(super) referrers: &'a [ForeignKey],
}

fn equalities(columns: &[String], values: &[String]) -> Vec<String> {
    columns.iter().zip(values).map(|(column, value)| format!("{column} = {value}")).collect()
}

impl<'a> RowSql<'a> {
    pub(super) fn key_condition(&self, key: &[u8]) -> String {
        let dialect = self.checked.dialect;
        let literals = dialect.literals(key);
        let values = literals
            .iter()
            .zip(&self.checked.key)
            .map(|(literal, column)| dialect.stored_value_sql(literal, column));
        equalities(&self.target.keys, &Vec::from_iter(values)).join(" AND ")
    }

    /// A condition whose evaluation locks the row of a key.
    pub(super) fn lock_condition(&self, key: &[u8]) -> String {
        format!("EXISTS (SELECT 1 FROM {} WHERE {} FOR UPDATE)", self.target.name, self.key_condition(key))
    }

    pub(super) fn upsert(&self, values: &[String]) -> String {
        let JdbcWriteTarget { name, columns, .. } = self.target;
        let clause = self.checked.dialect.upsert_clause(self.target);
        format!("INSERT INTO {name} ({}) VALUES ({}){clause}", columns.join(", "), values.join(", "))
    }

    pub(super) fn update(&self, key: &[u8], columns: &[String], values: &[String]) -> String {
        let assignments = equalities(columns, values).join(", ");
        format!("UPDATE {} SET {assignments} WHERE {}", self.target.name, self.key_condition(key))
    }

    pub(super) fn delete(&self, key: &[u8]) -> String {
        format!("DELETE FROM {} WHERE {}", self.target.name, self.key_condition(key))
    }

    pub(super) fn apply(&self, change: &Change<'_>) -> String {
        match change.row {
            Some(row) => self.upsert(&self.checked.dialect.literals(row)),
            None => self.delete(change.key),
        }
    }

    pub(super) fn is_foreign_key_column(&self, column: &TargetColumn) -> bool {
        self.checked.table.foreign_keys.iter().any(|key| key.columns.contains(&column.name))
    }

    pub(super) fn is_optional_reference(&self, column: &TargetColumn) -> bool {
        column.is_nullable && self.is_foreign_key_column(column) && !self.checked.is_key_column(&column.name)
    }

    /// The statement that makes the row of a change refer to no other row, as far as its columns allow NULL.
    pub(super) fn detach(&self, change: &Change<'_>) -> Option<String> {
        let optional = self.checked.written.iter().filter(|column| self.is_optional_reference(column));
        let names = Vec::from_iter(optional.map(|column| column.name.clone()));
        if names.is_empty() {
            return None;
        }
        let Some(row) = change.row else {
            return Some(self.update(change.key, &names, &vec![NULL.to_owned(); names.len()]));
        };

        let mut values = self.checked.dialect.literals(row);
        for (value, column) in values.iter_mut().zip(&self.checked.written) {
            if self.is_optional_reference(column) {
                NULL.clone_into(value);
            }
        }
        Some(self.upsert(&values))
    }

    /// The values of some columns of a row. `None` if one is NULL, or is not written.
    fn values_of(&self, columns: &[String], row: &[String]) -> Option<Vec<String>> {
        let value_of = |name: &String| {
            let (column, literal) =
                self.checked.written.iter().zip(row).find(|(column, _)| column.name == *name)?;
            (literal != NULL).then(|| self.checked.dialect.stored_value_sql(literal, column))
        };
        columns.iter().map(value_of).collect()
    }

    /// The condition that an upsert moves a stored row away from a parent whose delete would cascade to it, and
    /// that the row has children or unwritten columns. `None` if that is impossible.
    pub(super) fn move_condition(&self, change: &Change<'_>) -> Option<String> {
        let row = self.checked.dialect.literals(change.row?);
        let keys = self.checked.table.foreign_keys.iter();
        let mut differences = Vec::new();
        for key in keys.filter(|key| matches!(key.on_delete, DeleteAction::Cascade | DeleteAction::Other)) {
            differences.push(match self.values_of(&key.columns, &row) {
                Some(values) => format!("NOT ({})", equalities(&key.columns, &values).join(" AND ")),
                None => format!("{} IS NOT NULL", key.columns[0]),
            });
        }
        if differences.is_empty() {
            return None;
        }

        let is_moving = format!(
            "EXISTS (SELECT 1 FROM {} WHERE {} AND ({}))",
            self.target.name,
            self.key_condition(change.key),
            differences.join(" OR ")
        );
        if self.checked.omitted_columns().next().is_some() {
            return Some(is_moving);
        }

        let probes = self.cascade_probes(&Change { key: change.key, row: None });
        let has_children = Vec::from_iter(probes.into_iter().map(|probe| probe.condition)).join(" OR ");
        (!has_children.is_empty()).then(|| format!("{is_moving} AND ({has_children})"))
    }

    /// The probes for the rows that deleting a key would delete or update too.
    pub(super) fn cascade_probes(&self, change: &Change<'_>) -> Vec<Probe<'a>> {
        let cascading = self.referrers.iter().filter(|referrer| referrer.cascades() && change.row.is_none());
        cascading.map(|referrer| self.children_probe(referrer, change.key)).collect()
    }

    /// The probes for the constraints that reject a change. Some constraints have none.
    pub(super) fn conflict_probes(&self, change: &Change<'_>) -> Vec<Probe<'a>> {
        let Some(row) = change.row else {
            let restricting = self.referrers.iter().filter(|referrer| !referrer.cascades());
            return restricting.map(|referrer| self.children_probe(referrer, change.key)).collect();
        };
        let row = self.checked.dialect.literals(row);

        let mut probes = Vec::new();
        for key in &self.checked.table.foreign_keys {
            let Some(values) = self.values_of(&key.columns, &row) else { continue };
            if key.parent == key.child && self.values_of(&key.parent_columns, &row).as_ref() == Some(&values)
            {
                continue;
            }
            let is_parent = equalities(&key.parent_columns, &values).join(" AND ");
            let condition = format!("NOT EXISTS (SELECT 1 FROM {} WHERE {is_parent})", key.parent);
            probes.push(Probe { obstacle: Obstacle::MissingParent(key), condition });
        }

        for key in self.checked.other_keys.iter().filter(|key| key.is_plain) {
            let Some(values) = self.values_of(&key.columns, &row) else { continue };
            let condition = format!(
                "EXISTS (SELECT 1 FROM {} WHERE {} AND NOT ({}))",
                self.target.name,
                equalities(&key.columns, &values).join(" AND "),
                self.key_condition(change.key)
            );
            probes.push(Probe { obstacle: Obstacle::Duplicate(&key.name), condition });
        }
        probes
    }

    fn children_probe(&self, referrer: &'a ForeignKey, key: &[u8]) -> Probe<'a> {
        let has_key = self.key_condition(key);
        let is_exempt = (referrer.child == referrer.parent).then_some(has_key.as_str());
        Probe {
            obstacle: Obstacle::Children(referrer),
            condition: children_condition(referrer, &has_key, is_exempt),
        }
    }
}

/// The condition that a row refers to one that satisfies `is_parent`, and does not itself satisfy `is_exempt`.
pub(super) fn children_condition(referrer: &ForeignKey, is_parent: &str, is_exempt: Option<&str>) -> String {
    let ForeignKey { child, parent, .. } = referrer;
    let mut is_child = format!(
        "({}) IN (SELECT {} FROM {parent} WHERE {is_parent})",
        referrer.columns.join(", "),
        referrer.parent_columns.join(", ")
    );
    if let Some(is_exempt) = is_exempt {
        is_child = format!("{is_child} AND NOT ({is_exempt})");
    }

    // In a MySQL transaction, only a locking read sees the rows that others have committed since its start.
    let lock = if referrer.cascades() { " FOR UPDATE" } else { "" };
    format!("EXISTS (SELECT 1 FROM {child} WHERE {is_child}{lock})")
}
