//! Decides whether ALTER TABLE can have changed stored values. The binlog has no row events for such changes.
//!
//! Invariant: only listed conversions are harmless. In strict SQL mode, the server rejects a value that is out of
//! range, but it rounds fractional digits and trims spaces in any mode.

use serde::{Deserialize, Serialize};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::foreign_keys::names_in;
use super::layout::{Column, Kind, TableLayout, is_same_column_name, redefines_rows};
use super::tokenizer::TokenCursor;

/// The parts of a column's definition that limit its values, beyond its [`Kind`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ColumnType {
    /// The type's name, in lower case.
    name: String,
    /// The length, or the precision and the scale, as far as they are given.
    arguments: Vec<u32>,
    #[serde(default)]
    is_unsigned: bool,
    is_nullable: bool,
    is_auto_increment: bool,
    is_generated: bool,
    /// The words of a generated column's expression, in lower case. They include the columns that it reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    inputs: Vec<String>,
}

impl ColumnType {
    pub(super) fn parse(name: &str, arguments: &[TokenCursor<'_>], attributes: TokenCursor<'_>) -> Self {
        let has = |keywords| attributes.after(keywords).is_some();
        let is_auto_increment = name == "serial" || has("AUTO_INCREMENT") || has("SERIAL");
        Self {
            name: name.to_owned(),
            arguments: arguments.iter().filter_map(|argument| { *argument }.name()?.parse().ok()).collect(),
            is_unsigned: has("UNSIGNED") || has("ZEROFILL"),
            is_nullable: !(is_auto_increment || has("NOT NULL") || has("PRIMARY")),
            is_auto_increment,
            is_generated: has("AS"),
            inputs: attributes
                .after("AS")
                .and_then(|mut rest| rest.take_parenthesized())
                .map(names_in)
                .unwrap_or_default(),
        }
    }

    fn argument(&self, index: usize) -> Option<u32> {
        self.arguments.get(index).copied()
    }

    fn integer_bytes(&self) -> u32 {
        match self.name.as_str() {
            "tinyint" | "int1" | "bool" | "boolean" => 1,
            "smallint" | "int2" => 2,
            "mediumint" | "middleint" | "int3" => 3,
            "int" | "integer" | "int4" => 4,
            _ => 8,
        }
    }

    fn is_boolean(&self) -> bool {
        self.name.starts_with("bool") || (self.integer_bytes() == 1 && self.argument(0) == Some(1))
    }

    fn scale(&self) -> u32 {
        self.argument(1).unwrap_or(0)
    }

    fn integer_digits(&self) -> u32 {
        self.argument(0).unwrap_or(10).saturating_sub(self.scale())
    }

    /// The size of a TEXT or BLOB type. `None` for other types.
    fn large_object_bytes(&self) -> Option<u32> {
        match self.name.as_str() {
            "tinytext" | "tinyblob" => Some(0xff),
            "text" | "blob" => Some(self.argument(0).unwrap_or(0xffff)),
            "mediumtext" | "mediumblob" | "long" => Some(0xff_ffff),
            "longtext" | "longblob" => Some(u32::MAX),
            _ => None,
        }
    }

    /// Whether this string type stores every string of `old` without trimming or padding it.
    fn holds_strings_of(&self, old: &Self) -> bool {
        const MAX_CHARACTER_BYTES: u32 = 4;

        let old_length = old.large_object_bytes().or(old.argument(0)).unwrap_or(1);
        match self.large_object_bytes() {
            Some(bytes) if old.large_object_bytes().is_some() => bytes >= old_length,
            Some(bytes) => bytes / MAX_CHARACTER_BYTES >= old_length,
            None => {
                let is_varying = self.name.contains("var");
                let is_longer_char = self.name == old.name && self.name != "binary";
                (is_varying || is_longer_char) && self.argument(0).unwrap_or(1) >= old_length
            }
        }
    }
}

fn is_read_as_text(field: &Field) -> bool {
    matches!(field.data_type.kind, TypeKind::Char(_) | TypeKind::Varchar(_))
}

/// Whether `field` can distinguish a date such as `1985-00-00` from the zero date.
pub(super) fn reads_partial_dates(layout: &TableLayout, field: &Field) -> bool {
    is_read_as_text(field)
        && layout.column(&field.name).is_some_and(|column| matches!(column.kind, Kind::Date | Kind::DateTime))
}

/// Whether two definitions differ at most in attributes such as the default, the comment or nullability.
fn has_same_type(old: &Column, new: &Column) -> bool {
    let (Some(from), Some(to)) = (&old.column_type, &new.column_type) else { return false };
    old.kind == new.kind
        && match old.kind {
            // The server adds display widths and resolves aliases. Only `tinyint(1)` has a meaning.
            Kind::Signed | Kind::Unsigned => {
                from.integer_bytes() == to.integer_bytes() && from.is_boolean() == to.is_boolean()
            }
            Kind::Decimal => from.scale() == to.scale() && from.integer_digits() == to.integer_digits(),
            _ => from.name == to.name && from.arguments == to.arguments,
        }
}

/// Whether a column that is redefined from `old` to `new` has the same values, as `field` reads them.
fn keeps_values(old: &Column, new: &Column, field: &Field, is_strict: bool) -> bool {
    let (Some(from), Some(to)) = (&old.column_type, &new.column_type) else { return false };
    // A TIMESTAMP replaces NULL with the current time, even in strict mode.
    let replaces_nulls = from.is_nullable && !to.is_nullable && (!is_strict || new.kind == Kind::Timestamp);
    let replaces_negatives = to.is_unsigned && !from.is_unsigned && !is_strict && old.kind != Kind::Unsigned;
    if replaces_nulls
        || replaces_negatives
        || to.is_generated
        || (to.is_auto_increment && !from.is_auto_increment)
    {
        return false;
    }

    let has_same_size = from.name == to.name && from.arguments == to.arguments;
    // More fractional digits change the text of a value.
    let keeps_fraction = |old_digits: u32, new_digits: u32| {
        new_digits == old_digits || (new_digits > old_digits && !is_read_as_text(field))
    };
    match (&old.kind, &new.kind) {
        (Kind::Signed | Kind::Unsigned, Kind::Signed | Kind::Unsigned) if is_strict => true,
        (Kind::Signed, Kind::Signed) | (Kind::Unsigned, Kind::Unsigned) => {
            to.integer_bytes() >= from.integer_bytes()
        }
        (Kind::Decimal, Kind::Decimal) => {
            keeps_fraction(from.scale(), to.scale())
                && (is_strict || to.integer_digits() >= from.integer_digits())
        }
        (Kind::Float, Kind::Float) => has_same_size || (to.name == "double" && to.arguments.is_empty()),
        (Kind::Time, Kind::Time) | (Kind::DateTime, Kind::DateTime) | (Kind::Timestamp, Kind::Timestamp) => {
            keeps_fraction(from.argument(0).unwrap_or(0), to.argument(0).unwrap_or(0))
        }
        (Kind::Text(_), Kind::Text(_)) | (Kind::Bytes, Kind::Bytes) => {
            (is_strict || old.kind == new.kind) && (has_same_size || to.holds_strings_of(from))
        }
        (Kind::Enum(old_labels), Kind::Enum(new_labels)) => {
            old_labels.iter().all(|label| new_labels.contains(label))
        }
        // The order of the labels is that of a value's text.
        (Kind::Set(old_labels), Kind::Set(new_labels)) => new_labels.starts_with(old_labels),
        (old_kind, new_kind) => old_kind == new_kind && has_same_size,
    }
}

/// An ALTER TABLE of a captured table.
pub(super) struct Redefinition<'a> {
    pub(super) clauses: &'a [TokenCursor<'a>],
    /// The layouts before and after the statement, if they are known.
    pub(super) layouts: Option<(&'a TableLayout, &'a TableLayout)>,
    /// Whether the statement ran in strict SQL mode.
    pub(super) is_strict: bool,
}

impl Redefinition<'_> {
    /// The clauses that drop, rename or redefine a column.
    fn clauses_about(&self, field: &Field) -> impl Iterator<Item = TokenCursor<'_>> {
        self.clauses.iter().copied().filter(move |clause| {
            !{ *clause }.take("DROP PRIMARY") && redefines_rows(*clause, std::slice::from_ref(field))
        })
    }

    /// Whether the statement drops the primary key, or may remove one of `fields` or give it another type.
    pub(super) fn changes_schema(&self, fields: &[Field]) -> bool {
        let keeps_type = |field: &Field| {
            let columns = self
                .layouts
                .and_then(|(before, after)| before.column(&field.name).zip(after.column(&field.name)));
            columns.is_some_and(|(old, new)| old.name == new.name && has_same_type(old, new))
        };
        self.clauses.iter().any(|clause| { *clause }.take("DROP PRIMARY"))
            || fields.iter().any(|field| {
                self.clauses_about(field).any(|clause| !keeps_name(clause) || !keeps_type(field))
            })
    }

    /// Whether the existing rows may have other values of `field` afterwards.
    pub(super) fn may_change(&self, field: &Field) -> bool {
        self.may_convert(field) || self.may_replace_nulls(field) || self.may_recompute(field)
    }

    /// Whether a new primary key makes the column NOT NULL, without rejecting its NULLs.
    fn may_replace_nulls(&self, field: &Field) -> bool {
        let lists_field = |clause: &TokenCursor<'_>| {
            let key = clause.after("PRIMARY KEY").filter(|_| { *clause }.take("ADD"));
            key.is_some_and(|key| names_in(key).contains(&field.name.to_lowercase()))
        };
        let column = self.layouts.and_then(|(before, _)| before.column(&field.name));
        let is_nullable =
            column.and_then(|column| column.column_type.as_ref()).is_none_or(|old| old.is_nullable);
        let rejects_nulls = self.is_strict && column.is_some_and(|column| column.kind != Kind::Timestamp);
        is_nullable && !rejects_nulls && self.clauses.iter().any(lists_field)
    }

    /// Whether the column is generated from a column that is redefined. Even a wider type or another collation can
    /// change the result.
    fn may_recompute(&self, field: &Field) -> bool {
        let Some((before, _)) = self.layouts else { return false };
        let mut reached = vec![field.name.to_lowercase()];
        let mut next = 0;
        while let Some(name) = reached.get(next) {
            let column_type = before.column(name).and_then(|column| column.column_type.as_ref());
            for input in column_type.iter().flat_map(|column_type| &column_type.inputs) {
                if before.find(input).is_some() && !reached.contains(input) {
                    reached.push(input.clone());
                }
            }
            next += 1;
        }
        reached[1..]
            .iter()
            .any(|input| self.clauses_about(&Field::new(input, DataType::string())).next().is_some())
    }

    fn may_convert(&self, field: &Field) -> bool {
        let mut clauses = self.clauses_about(field);
        let Some((before, after)) = self.layouts else { return clauses.next().is_some() };
        // Without the column, the job fails at the table's next change.
        let Some((old, new)) = before.column(&field.name).zip(after.column(&field.name)) else {
            return false;
        };

        clauses.any(|mut clause| {
            if clause.take("CONVERT TO") {
                return old.kind != new.kind && !(self.is_strict && matches!(new.kind, Kind::Text(_)));
            }
            !keeps_name(clause) || !keeps_values(old, new, field, self.is_strict)
        })
    }
}

/// Whether a clause redefines a column under its name. Otherwise another column has taken that name.
fn keeps_name(mut clause: TokenCursor<'_>) -> bool {
    if !clause.take("CHANGE") {
        return clause.take("MODIFY");
    }
    clause.take("COLUMN");
    clause.take("IF EXISTS");
    let old_name = clause.unqualified_name();
    old_name.zip(clause.unqualified_name()).is_some_and(|(old, new)| is_same_column_name(old, new))
}

#[cfg(test)]
mod tests {
    use super::super::layout::tests::parse_create_table;
    use super::super::tokenizer::{Syntax, tokenize};
    use super::*;

    fn may_change(old_type: &str, clauses: &str, is_strict: bool) -> bool {
        let before = parse_create_table(&format!("(a {old_type}, b int) CHARSET utf8mb4"));
        let tokens = tokenize(clauses, Syntax::default(), usize::MAX);
        let clauses = TokenCursor(&tokens).split_at_commas();
        let after = before.altered(&clauses, false).expect("the clauses apply");
        let redefinition = Redefinition { clauses: &clauses, layouts: Some((&before, &after)), is_strict };
        redefinition.may_change(&Field::new("a", TypeKind::Int.into()))
    }

    #[test]
    fn widening_and_changes_of_other_columns_keep_the_values() {
        for (old_type, clauses) in [
            ("int NOT NULL AUTO_INCREMENT", "MODIFY a bigint NOT NULL AUTO_INCREMENT"),
            ("int", "CHANGE a A int COMMENT 'not null' AFTER b"),
            ("int", "MODIFY b tinyint, DROP PRIMARY KEY"),
            ("int", "CONVERT TO CHARACTER SET latin1"),
            ("decimal(10, 2)", "MODIFY a decimal(14, 4)"),
            ("datetime", "MODIFY a datetime(6)"),
            ("float", "MODIFY a double"),
            ("char(5)", "MODIFY a varchar(5)"),
            ("varchar(255)", "MODIFY a text"),
            ("enum('x', 'y')", "MODIFY a enum('z', 'y', 'x')"),
        ] {
            assert!(!may_change(old_type, clauses, false), "{old_type}: {clauses}");
        }
    }

    #[test]
    fn narrowing_keeps_the_values_only_in_strict_mode() {
        for (old_type, clauses) in [
            ("int", "MODIFY a smallint"),
            ("int", "MODIFY a int unsigned"),
            ("int", "MODIFY a int NOT NULL"),
            ("decimal(10, 2)", "MODIFY a decimal(5, 2)"),
            ("double", "MODIFY a double unsigned"),
            ("text", "CONVERT TO CHARACTER SET latin1"),
        ] {
            assert!(may_change(old_type, clauses, false), "{old_type}: {clauses}");
            assert!(!may_change(old_type, clauses, true), "{old_type}: {clauses}");
        }
    }

    #[test]
    fn rounding_trimming_and_replacing_change_the_values_in_strict_mode() {
        for (old_type, clauses) in [
            ("decimal(10, 2)", "MODIFY a decimal(10)"),
            ("decimal(10, 2)", "MODIFY a int"),
            ("double", "MODIFY a float"),
            ("datetime(6)", "MODIFY a datetime"),
            ("datetime", "MODIFY a date"),
            ("timestamp NULL", "MODIFY a timestamp NOT NULL"),
            ("varchar(9)", "MODIFY a char(9)"),
            ("varchar(9)", "MODIFY a varchar(5)"),
            ("binary(2)", "MODIFY a binary(3)"),
            ("enum('x')", "MODIFY a enum('X')"),
            ("int", "MODIFY a int AUTO_INCREMENT"),
            ("int", "MODIFY a int AS (b + 1) STORED"),
            ("int", "DROP a, ADD a int"),
            ("int", "RENAME COLUMN a TO b, RENAME COLUMN b TO a"),
        ] {
            assert!(may_change(old_type, clauses, true), "{old_type}: {clauses}");
        }
    }
}
