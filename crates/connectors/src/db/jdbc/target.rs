//! The keys and constraints of a sink's table on the server, and their comparison with the declared table.

use super::dialect::{JdbcWriteTarget, Session};
use crate::db::DatabaseError;

/// How a database describes the constraints of a table, and the SQL that works around them.
pub(super) trait TargetDialect: Sync {
    /// Describes a table. Returns `None` for a view or a remote table, whose constraints are not visible.
    fn inspect(&self, session: &mut dyn Session, table: &str) -> Result<Option<TargetTable>, DatabaseError>;

    /// The query for a view's name as [`LinkedTable`] spells it, and for whether its definition is visible.
    fn view_query(&self, view: &str) -> String;

    fn view_columns(&self, session: &mut dyn Session, view: &str)
    -> Result<Vec<TargetColumn>, DatabaseError>;

    fn linked_tables(&self, session: &mut dyn Session) -> Result<Vec<LinkedTable>, DatabaseError>;

    /// The query for the foreign keys that a table declares, as rows for [`ForeignKey::from_rows`].
    fn foreign_keys_query(&self, table: &str) -> String;

    /// The query for the quoted names of the columns that foreign keys refer to.
    fn referenced_columns_query(&self, table: &str) -> String;

    /// The query for the triggers and rules that an application's writes fire, and that also fire in this session.
    fn active_triggers_query(&self, table: &str) -> String;

    /// How the quoted `user` can write without firing those.
    fn trigger_remedy(&self, user: &str) -> String;

    /// Whether the server omits the foreign keys and triggers for which the user has no privileges.
    fn hides_constraints(&self) -> bool;

    fn is_same_column(&self, first: &str, second: &str) -> bool;

    /// Whether an upsert finds the existing row by any unique key, instead of by the one that it names.
    fn upserts_by_any_key(&self) -> bool;

    /// The clause that turns an INSERT into an upsert.
    fn upsert_clause(&self, target: &JdbcWriteTarget) -> String;

    /// Splits an encoded row into SQL literals.
    fn literals(&self, line: &[u8]) -> Vec<String>;

    /// The expression for the value that a column stores for a literal, which may be rounded.
    fn stored_value_sql(&self, literal: &str, column: &TargetColumn) -> String;

    /// The expression that formats the value of a column as a literal.
    fn as_literal_sql(&self, column: &TargetColumn) -> String;

    /// The statement that makes a transaction check deferred constraints at once, if there are such constraints.
    fn immediate_constraints_sql(&self) -> Option<&'static str>;

    /// The SQL before and after a string that makes it compare bytewise.
    fn bytewise_sql(&self) -> (&'static str, &'static str);

    /// The scripts that begin and commit a transaction that the server ends if its client is silent for 30 s.
    /// Otherwise the locks of a frozen process would block its successor.
    fn expiring_transaction_sql(&self) -> (&'static str, &'static str);

    /// The script that creates a transactional table with these columns, and a column for long, compressed text.
    fn create_blob_table_sql(&self, table: &str, elements: &str, text_column: &str) -> String;
}

/// A table, partition or view through which a sink can write rows on either side of a foreign key.
pub(super) struct LinkedTable {
    /// The qualified name, as foreign keys spell it.
    pub(super) name: String,
    pub(super) unquoted_schema: String,
    pub(super) unquoted_name: String,
    /// The table that the foreign key names. `None` for a view whose definition is hidden from the user.
    pub(super) base: Option<String>,
}

impl LinkedTable {
    pub(super) fn from_row([name, unquoted_schema, unquoted_name, base]: [String; 4]) -> Self {
        Self { name, unquoted_schema, unquoted_name, base: Some(base) }
    }
}

/// A table on the server. The names of tables and columns are quoted.
pub(super) struct TargetTable {
    /// The qualified name, as foreign keys spell it.
    pub(super) name: String,
    pub(super) columns: Vec<TargetColumn>,
    pub(super) unique_keys: Vec<UniqueKey>,
    pub(super) foreign_keys: Vec<ForeignKey>,
    /// Whether triggers, rules or inheriting tables can alter or observe a write.
    pub(super) has_triggers: bool,
    pub(super) is_transactional: bool,
}

#[derive(Clone)]
pub(super) struct TargetColumn {
    pub(super) name: String,
    pub(super) data_type: String,
    pub(super) is_nullable: bool,
    /// Whether different strings can be equal in this column.
    pub(super) is_collated: bool,
    pub(super) default: ColumnDefault,
}

/// The value of a column that an INSERT omits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ColumnDefault {
    Null,
    Value,
    Sequence,
    Generated,
}

/// A unique index, or an exclusion constraint.
#[derive(Clone)]
pub(super) struct UniqueKey {
    pub(super) name: String,
    /// The columns that the index depends on.
    pub(super) columns: Vec<String>,
    /// Whether it compares exactly these columns in all rows, without expressions, prefixes or a condition.
    pub(super) is_plain: bool,
    /// Whether an upsert can find the existing row by it.
    pub(super) supports_upserts: bool,
}

#[derive(Clone)]
pub(super) struct ForeignKey {
    pub(super) name: String,
    pub(super) child: String,
    pub(super) columns: Vec<String>,
    pub(super) parent: String,
    pub(super) parent_columns: Vec<String>,
    pub(super) on_delete: DeleteAction,
    /// Whether updating the parent's columns may update the child rows.
    pub(super) has_update_action: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeleteAction {
    Restrict,
    Cascade,
    SetNull,
    /// Another update of the child rows, or an action that the user cannot see.
    Other,
}

/// Runs a query and returns its first `N` columns, with NULL as an empty string.
pub(super) fn query_rows<const N: usize>(
    session: &mut dyn Session,
    query: &str,
) -> Result<Vec<[String; N]>, DatabaseError> {
    let to_array = |row: Vec<Option<String>>| {
        let mut values = row.into_iter();
        std::array::from_fn(|_| values.next().flatten().unwrap_or_default())
    };
    Ok(session.query(query)?.into_iter().map(to_array).collect())
}

/// Parses a boolean of either database.
pub(super) fn is_true(value: &str) -> bool {
    matches!(value, "t" | "1")
}

impl TargetColumn {
    pub(super) fn from_row([name, data_type, is_nullable, is_collated, default]: [String; 5]) -> Self {
        let default = match default.as_str() {
            "value" => ColumnDefault::Value,
            "sequence" => ColumnDefault::Sequence,
            "generated" => ColumnDefault::Generated,
            _ => ColumnDefault::Null,
        };
        Self {
            name,
            data_type,
            is_nullable: is_true(&is_nullable),
            is_collated: is_true(&is_collated),
            default,
        }
    }

    /// The first word of the type.
    pub(super) fn type_name(&self) -> &str {
        self.data_type.split(['(', ' ']).next().unwrap_or_default()
    }
}

impl ForeignKey {
    /// Whether deleting a parent row may delete or update its child rows.
    pub(super) fn cascades(&self) -> bool {
        self.on_delete != DeleteAction::Restrict
    }

    pub(super) fn may_delete_children(&self) -> bool {
        matches!(self.on_delete, DeleteAction::Cascade | DeleteAction::Other)
    }

    /// Whether an action of this key can trigger an action of `next`, which refers to the child table.
    pub(super) fn can_trigger(&self, next: &Self) -> bool {
        let may_update =
            self.has_update_action || matches!(self.on_delete, DeleteAction::SetNull | DeleteAction::Other);
        (self.may_delete_children() && next.cascades())
            || (may_update && self.columns.iter().any(|column| next.follows_updates_of(column)))
    }

    /// Whether updating this column of the parent may update the child rows.
    pub(super) fn follows_updates_of(&self, column: &String) -> bool {
        self.has_update_action && self.parent_columns.contains(column)
    }

    /// Groups rows of a key's name, a column, the parent table, its column, and the `ON DELETE` and `ON UPDATE` actions.
    pub(super) fn from_rows(child: &str, rows: &[[String; 6]]) -> Vec<Self> {
        let to_key = |rows: &[[String; 6]]| Self {
            name: rows[0][0].clone(),
            child: child.to_owned(),
            columns: rows.iter().map(|row| row[1].clone()).collect(),
            parent: rows[0][2].clone(),
            parent_columns: rows.iter().map(|row| row[3].clone()).collect(),
            on_delete: match rows[0][4].as_str() {
                "RESTRICT" | "NO ACTION" => DeleteAction::Restrict,
                "CASCADE" => DeleteAction::Cascade,
                "SET NULL" => DeleteAction::SetNull,
                _ => DeleteAction::Other,
            },
            has_update_action: !matches!(rows[0][5].as_str(), "RESTRICT" | "NO ACTION"),
        };
        rows.chunk_by(|first, second| first[0] == second[0]).map(to_key).collect()
    }
}

/// A table on the server that matches a sink's declared table.
pub(super) struct CheckedTarget {
    pub(super) dialect: &'static dyn TargetDialect,
    pub(super) table: TargetTable,
    /// The written columns, in the order of an encoded row.
    pub(super) written: Vec<TargetColumn>,
    /// The columns of the declared key, in the order of an encoded key.
    pub(super) key: Vec<TargetColumn>,
    /// The unique keys in which rows with different declared keys can collide.
    pub(super) other_keys: Vec<UniqueKey>,
}

fn contains(columns: &[TargetColumn], name: &str) -> bool {
    columns.iter().any(|column| column.name == name)
}

fn name_list(columns: &[TargetColumn]) -> String {
    Vec::from_iter(columns.iter().map(|column| column.name.as_str())).join(", ")
}

impl CheckedTarget {
    /// Compares the tables. The error describes a mismatch and its remedy.
    pub(super) fn new(
        dialect: &'static dyn TargetDialect,
        table: TargetTable,
        declared: &JdbcWriteTarget,
    ) -> Result<Self, String> {
        let mut target = Self::match_columns(dialect, table, declared)?;
        target.check_columns()?;
        if !target.key.is_empty() {
            target.check_key()?;
            target.other_keys =
                target.table.unique_keys.iter().filter(|key| target.can_collide(key)).cloned().collect();
        }
        Ok(target)
    }

    /// Describes a view as a table without known constraints. That suffices to write its changes, but not to
    /// find their obstacles or to park its rows.
    pub(super) fn of_view(
        dialect: &'static dyn TargetDialect,
        name: String,
        columns: Vec<TargetColumn>,
        declared: &JdbcWriteTarget,
    ) -> Result<Self, String> {
        let table = TargetTable {
            name,
            columns,
            unique_keys: Vec::new(),
            foreign_keys: Vec::new(),
            has_triggers: true,
            is_transactional: true,
        };
        Self::match_columns(dialect, table, declared)
    }

    fn match_columns(
        dialect: &'static dyn TargetDialect,
        table: TargetTable,
        declared: &JdbcWriteTarget,
    ) -> Result<Self, String> {
        let find = |name: &String| {
            let column = table.columns.iter().find(|column| dialect.is_same_column(&column.name, name));
            column.cloned().ok_or_else(|| {
                format!("column {name} does not exist. The table's columns are {}", name_list(&table.columns))
            })
        };
        let written = declared.columns.iter().map(find).collect::<Result<_, _>>()?;
        let key = declared.keys.iter().map(find).collect::<Result<_, _>>()?;

        Ok(Self { dialect, table, written, key, other_keys: Vec::new() })
    }

    pub(super) fn is_key_column(&self, name: &str) -> bool {
        contains(&self.key, name)
    }

    /// The columns that the sink does not write.
    pub(super) fn omitted_columns(&self) -> impl Iterator<Item = &TargetColumn> {
        self.table.columns.iter().filter(|column| !contains(&self.written, &column.name))
    }

    /// Whether an upsert overwrites this column of an existing row.
    pub(super) fn is_updated_column(&self, name: &str) -> bool {
        !self.key.is_empty() && contains(&self.written, name) && !self.is_key_column(name)
    }

    fn check_columns(&self) -> Result<(), String> {
        if let Some(column) = self.written.iter().find(|column| column.default == ColumnDefault::Generated) {
            return Err(format!(
                "column {} is generated by the database. Omit it from the declared table, or from the column list \
                 of the INSERT",
                column.name
            ));
        }

        let is_required =
            |column: &&TargetColumn| !column.is_nullable && column.default == ColumnDefault::Null;
        // A trigger may fill the column, even one that the user cannot see. Otherwise the server rejects the rows.
        let may_have_triggers = self.table.has_triggers || self.dialect.hides_constraints();
        match self.omitted_columns().find(is_required) {
            Some(column) if !may_have_triggers => Err(format!(
                "column {} is NOT NULL and has no default, but the job does not write it. Write it, or give it a \
                 default in the database",
                column.name
            )),
            _ => Ok(()),
        }
    }

    fn covers_key(&self, unique: &UniqueKey) -> bool {
        self.key.iter().all(|column| unique.columns.contains(&column.name))
    }

    fn can_collide(&self, unique: &UniqueKey) -> bool {
        let mut sequences = self.omitted_columns().filter(|column| column.default == ColumnDefault::Sequence);
        let has_sequence = sequences.any(|column| unique.columns.contains(&column.name));
        !(unique.is_plain && (has_sequence || self.covers_key(unique)))
    }

    /// Checks that an upsert finds the earlier row of its key.
    fn check_key(&self) -> Result<(), String> {
        let by_any_key = self.dialect.upserts_by_any_key();
        let usable = || self.table.unique_keys.iter().filter(|unique| unique.supports_upserts);
        let is_within_key = |unique: &&UniqueKey| unique.columns.iter().all(|name| self.is_key_column(name));
        if usable().filter(is_within_key).any(|unique| by_any_key || self.covers_key(unique)) {
            return Ok(());
        }

        let key = name_list(&self.key);
        let existing = Vec::from_iter(usable().map(|unique| format!("({})", unique.columns.join(", "))));
        let mut message = format!(
            "the declared PRIMARY KEY ({key}) matches no primary key or unique constraint that upserts can use. Run \
             ALTER TABLE {} ADD UNIQUE ({key}) in the database",
            self.table.name
        );
        if existing.is_empty() {
            message.push_str(", or declare no key to append the rows");
        } else {
            message = format!("{message}, or declare the key {}", existing.join(" or "));
        }
        Err(message)
    }
}
