//! Builds the statements and conditions for single rows, with which conflicts are found and resolved.

use super::super::dialect::{Change, JdbcWriteTarget};
use super::super::target::{CheckedTarget, ForeignKey, TargetColumn};

pub(super) const NULL: &str = "NULL";

/// A constraint that rejects a change because of other rows.
#[derive(Clone, Copy)]
pub(super) enum Obstacle<'a> {
    /// Another row has the values of the unique key with this name.
    Duplicate(&'a str),
    MissingParent(&'a ForeignKey),
    Children(&'a ForeignKey),
    /// Rows refer to a value that an upsert replaces, and the key's action would update them.
    UpdatedChildren(&'a ForeignKey),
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
    pub(super) update_referrers: &'a [ForeignKey],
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
        let pairs = self.target.keys.iter().zip(values);
        Vec::from_iter(pairs.map(|(key, value)| self.target.key_equality(key, key, &value))).join(" AND ")
    }

    /// The condition that a row has the key of one of the changes.
    pub(super) fn keys_condition(&self, changes: &[Change<'_>]) -> String {
        let ([column], []) = (self.checked.key.as_slice(), self.target.collated_keys.as_slice()) else {
            return Vec::from_iter(changes.iter().map(|change| self.key_condition(change.key))).join(" OR ");
        };

        let dialect = self.checked.dialect;
        let literals = changes.iter().flat_map(|change| dialect.literals(change.key));
        let values = Vec::from_iter(literals.map(|literal| dialect.stored_value_sql(&literal, column)));
        format!("{} IN ({})", column.name, values.join(", "))
    }

    /// The FROM and WHERE clauses for the rows that satisfy a condition.
    pub(super) fn rows_where(&self, condition: &str) -> String {
        format!("{} WHERE {condition}", self.target.name)
    }

    /// A condition whose evaluation locks the row of a key.
    pub(super) fn lock_condition(&self, key: &[u8]) -> String {
        format!("EXISTS (SELECT 1 FROM {} WHERE {} FOR UPDATE)", self.target.name, self.key_condition(key))
    }

    pub(super) fn upsert(&self, values: &[String]) -> String {
        self.insert(values, &self.checked.dialect.upsert_clause(self.target))
    }

    fn insert(&self, values: &[String], clause: &str) -> String {
        format!("{} VALUES ({}){clause}", self.target.insert_into(), values.join(", "))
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
        column.is_nullable && self.is_foreign_key_column(column) && self.is_freely_updated(&column.name)
    }

    /// Whether an upsert overwrites this column, and that triggers no action.
    pub(super) fn is_freely_updated(&self, column: &String) -> bool {
        self.checked.is_updated_column(column) && !self.triggers_action(column)
    }

    fn triggers_action(&self, column: &String) -> bool {
        self.checked.is_updated_column(column)
            && self.update_referrers.iter().any(|key| key.follows_updates_of(column))
    }

    /// The statement that writes only those values of an upsert that can trigger an action.
    pub(super) fn update_referenced(&self, change: &Change<'_>) -> Option<String> {
        let names = self.checked.written.iter().map(|column| column.name.clone());
        let pairs = names.zip(self.checked.dialect.literals(change.row?));
        let (names, values): (Vec<_>, Vec<_>) = pairs.filter(|(name, _)| self.triggers_action(name)).unzip();
        Some(self.update(change.key, &names, &values))
    }

    /// The condition for the stored row of an upsert, if the upsert replaces a value that `referrer` refers
    /// to.
    pub(super) fn replaced_value_condition(
        &self,
        referrer: &ForeignKey,
        change: &Change<'_>,
    ) -> Option<String> {
        let row = self.checked.dialect.literals(change.row?);
        let mut columns = referrer.parent_columns.clone();
        columns.retain(|column| self.checked.is_updated_column(column));

        let has_key = self.key_condition(change.key);
        let Some(values) = self.values_of(&columns, &row) else { return Some(has_key) };
        Some(format!("{has_key} AND NOT ({})", equalities(&columns, &values).join(" AND ")))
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

        let updated = JdbcWriteTarget { columns: names, ..self.target.clone() };
        let updated = if self.update_referrers.is_empty() { self.target } else { &updated };
        Some(self.insert(&values, &self.checked.dialect.upsert_clause(updated)))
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
        for key in keys.filter(|key| key.may_delete_children()) {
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

    /// The probes for the rows that a change would delete or update too.
    pub(super) fn cascade_probes(&self, change: &Change<'_>) -> Vec<Probe<'a>> {
        if change.row.is_some() {
            return self.update_referrers.iter().filter_map(|key| self.update_probe(key, change)).collect();
        }
        let cascading = self.referrers.iter().filter(|referrer| referrer.cascades());
        cascading.map(|referrer| self.children_probe(referrer, change.key)).collect()
    }

    fn update_probe(&self, referrer: &'a ForeignKey, change: &Change<'_>) -> Option<Probe<'a>> {
        let parent = self.rows_where(&self.replaced_value_condition(referrer, change)?);
        let mut condition = cascade_condition(referrer, &parent, None);

        // The new row may itself refer to the replaced value.
        if referrer.child == referrer.parent
            && let Some(values) =
                self.values_of(&referrer.columns, &self.checked.dialect.literals(change.row?))
        {
            let is_referenced = equalities(&referrer.parent_columns, &values).join(" AND ");
            condition = format!("{condition} OR EXISTS (SELECT 1 FROM {parent} AND {is_referenced})");
        }
        Some(Probe { obstacle: Obstacle::UpdatedChildren(referrer), condition })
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
        let parent = self.rows_where(&has_key);
        let condition = if referrer.cascades() {
            cascade_condition(referrer, &parent, is_exempt)
        } else {
            format!("EXISTS ({})", children_query(referrer, &parent, is_exempt))
        };
        Probe { obstacle: Obstacle::Children(referrer), condition }
    }
}

/// The query for the rows that refer to those of the FROM clause `parents`, and do not satisfy `is_exempt`.
fn children_query(referrer: &ForeignKey, parents: &str, is_exempt: Option<&str>) -> String {
    let query = format!(
        "SELECT 1 FROM {} WHERE ({}) IN (SELECT {} FROM {parents})",
        referrer.child,
        referrer.columns.join(", "),
        referrer.parent_columns.join(", ")
    );
    match is_exempt {
        Some(is_exempt) => format!("{query} AND ({is_exempt}) IS NOT TRUE"),
        None => query,
    }
}

/// The condition that [`children_query`] finds a row. The transaction must have locked the parents.
pub(super) fn cascade_condition(referrer: &ForeignKey, parents: &str, is_exempt: Option<&str>) -> String {
    // In a MySQL transaction, only a locking read sees the rows that others have committed since its start.
    format!("EXISTS ({} FOR UPDATE)", children_query(referrer, parents, is_exempt))
}
