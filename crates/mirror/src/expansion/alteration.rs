//! Derives the DDL that makes an existing table fit its target definition.
//!
//! Each column that a pipeline creates has a comment with its type, written in the same step. The table
//! itself thus shows which steps are done, wherever a crash has interrupted them.
//!
//! Invariant: a column that no pipeline has created or written is never altered.

use super::target::Target;
use crate::error::{Error, Result};
use crate::schema::{Column, find_column};

const COMMENT_PREFIX: &str = "Mirrored as ";
const OWNER_SEPARATOR: &str = " by ";

/// The comment of a column that the pipeline has created with this type.
pub(crate) fn column_comment(target: &Target<'_>, storage_type: &str) -> String {
    format!("{COMMENT_PREFIX}{storage_type}{OWNER_SEPARATOR}{}", target.owner)
}

/// A column of a table in the target system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredColumn {
    pub(crate) name: String,
    pub(crate) comment: String,
    pub(crate) is_key: bool,
}

impl StoredColumn {
    fn type_and_owner(&self) -> Option<(&str, &str)> {
        self.comment.strip_prefix(COMMENT_PREFIX)?.rsplit_once(OWNER_SEPARATOR)
    }

    pub(crate) fn created_type(&self) -> Option<&str> {
        Some(self.type_and_owner()?.0)
    }

    pub(crate) fn owner(&self) -> Option<&str> {
        Some(self.type_and_owner()?.1)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Alteration {
    Add(Column),
    Retype(Column),
    Rename {
        from: String,
        to: String,
    },
    Drop(String),
    /// Replaces the primary key, which has these columns, with the target's. It may delete the table's rows.
    ReplaceKey(Vec<String>),
}

/// What [`alterations`] may do, besides adding columns and changing their types.
#[derive(Clone, Copy)]
pub(crate) struct Permissions {
    pub(crate) drops_columns: bool,
    pub(crate) replaces_key: bool,
}

impl Alteration {
    /// Whether the column may then lack values that the job has `written`, or have those of another one.
    pub(crate) fn affects_values(&self, written: &[Column]) -> bool {
        match self {
            Self::Add(column) => find_column(written, &column.name).is_some(),
            Self::Retype(_) | Self::Rename { .. } | Self::ReplaceKey(_) => true,
            Self::Drop(_) => false,
        }
    }

    /// Whether this creates or changes a column of the target's key.
    fn prepares_key(&self, target: &Target<'_>) -> bool {
        match self {
            Self::Add(Column { name, .. })
            | Self::Retype(Column { name, .. })
            | Self::Rename { to: name, .. } => target.key.contains(name),
            Self::Drop(_) | Self::ReplaceKey(_) => false,
        }
    }

    /// Makes the job write the target without this alteration. Returns whether that is possible.
    pub(crate) fn revert(&self, target: &mut Target<'_>, written: &[Column]) -> bool {
        let (name, old_column) = match self {
            Self::Drop(_) => return true,
            Self::ReplaceKey(_) => return false,
            Self::Add(Column { name, .. }) | Self::Rename { to: name, .. } => (name, None),
            Self::Retype(Column { name, .. }) => (name, find_column(written, name)),
        };
        let columns = std::mem::take(&mut target.columns).into_iter();
        target.columns = columns
            .filter_map(|column| if column.name == *name { old_column.cloned() } else { Some(column) })
            .collect();
        !target.key.contains(name) && !target.partition_keys.contains(name)
    }
}

/// Compares a target with its `stored` columns. `previous` are those that the job has written so far.
pub(crate) fn alterations(
    target: &Target<'_>,
    stored: &[StoredColumn],
    previous: &[Column],
    Permissions { drops_columns, replaces_key }: Permissions,
    storage_type: &dyn Fn(&Column) -> String,
) -> Result<Vec<Alteration>> {
    let known_type = |column: &StoredColumn| match column.created_type() {
        Some(created) => Some(created.to_owned()),
        None => find_column(previous, &column.name).map(storage_type),
    };
    let is_obsolete = |column: &StoredColumn| {
        known_type(column).is_some() && find_column(&target.columns, &column.name).is_none()
    };

    let mut stored = stored.to_vec();
    let mut alterations = Vec::new();
    for (position, column) in target.columns.iter().enumerate() {
        let wanted_type = storage_type(column);
        if let Some(existing) = stored.iter().find(|existing| existing.name == column.name) {
            if known_type(existing)
                .is_some_and(|known| known != wanted_type && !still_fits(target, column, &known))
            {
                alterations.push(Alteration::Retype(column.clone()));
            }
            continue;
        }

        // A dropped and an added column can look like a rename. That is harmless, because the table is read again.
        let is_key = target.key.contains(&column.name);
        let predecessor = stored.iter_mut().enumerate().find(|(index, old)| {
            let is_in_place = is_key || (drops_columns && *index == position);
            is_in_place
                && old.is_key == is_key
                && is_obsolete(old)
                && known_type(old).as_ref() == Some(&wanted_type)
        });
        alterations.push(match predecessor {
            Some((_, old)) => Alteration::Rename {
                from: std::mem::replace(&mut old.name, column.name.clone()),
                to: column.name.clone(),
            },
            None => Alteration::Add(column.clone()),
        });
    }

    // New types can make room for new columns, where a row's size is limited.
    alterations.sort_by_key(|alteration| !matches!(alteration, Alteration::Retype(_)));
    // Drops come first, because MySQL treats names that differ only in case as the same.
    let dropped = stored.iter().filter(|column| drops_columns && is_obsolete(column));
    alterations.splice(0..0, dropped.map(|column| Alteration::Drop(column.name.clone())));
    if has_key_of(target, &stored) {
        return Ok(alterations);
    }

    let key_columns = || stored.iter().filter(|column| column.is_key);
    let old_key = Vec::from_iter(key_columns().map(|column| column.name.clone()));
    let is_own_key = !old_key.is_empty() && key_columns().all(|column| column.owner() == Some(&target.owner));
    if !replaces_key || !is_own_key {
        return Err(Error::invalid(format!(
            "its primary key is ({}), and the pipeline needs ({}). Drop the target, and it is created again",
            old_key.join(", "),
            target.key.join(", ")
        )));
    }

    // The new key needs its columns, and those of the old key can change only once they have left it.
    let (mut ordered, remaining): (Vec<_>, Vec<_>) =
        alterations.into_iter().partition(|alteration| alteration.prepares_key(target));
    ordered.push(Alteration::ReplaceKey(old_key));
    ordered.extend(remaining);
    Ok(ordered)
}

/// Whether a MySQL column has the mapped type, where a new one would get the source's. Both hold all its values.
fn still_fits(target: &Target<'_>, column: &Column, stored_type: &str) -> bool {
    target.original_type(column).is_some_and(|original| original.is_preferred)
        && stored_type == column.column_type.to_mysql(None)
}

/// Whether the `stored` table has the key that the target needs.
pub(crate) fn has_key_of(target: &Target<'_>, stored: &[StoredColumn]) -> bool {
    let key = Vec::from_iter(stored.iter().filter(|column| column.is_key));
    key.len() == target.key.len() && key.iter().all(|column| target.key.contains(&column.name))
}
