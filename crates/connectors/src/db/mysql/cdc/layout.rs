//! Tracks a table's columns through CREATE TABLE and ALTER TABLE statements.
//!
//! Without `binlog_row_metadata = FULL`, the binlog identifies values only by position. Column names and ENUM
//! labels are then known only from this tracking.

use serde::{Deserialize, Serialize};
use streamkeeper_types::schema::Field;

use super::column_type::ColumnType;
use super::labels::UNDECODED_LABEL;
use super::tokenizer::{Token, TokenCursor};
pub(super) use crate::db::mysql::values::Kind;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TableLayout {
    pub(super) columns: Vec<Column>,
    /// The default character set for new columns.
    pub(super) charset: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) kind: Kind,
    /// `None` in the state of releases before 0.4.0, and in a layout from a table map event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) column_type: Option<ColumnType>,
    /// The character set of a newly parsed ENUM or SET, until its [labels](super::labels) are verified.
    #[serde(skip)]
    pub(super) unverified_label_charset: Option<String>,
}

/// A placeholder for the database's character set, until a layout is
/// [resolved](TableLayout::with_resolved_charsets).
pub(super) const DEFAULT_CHARSET: &str = "default";

/// Keywords that start a clause of a table definition that is not a column.
const NON_COLUMN_KEYWORDS: &[&str] = &[
    "CHECK",
    "CONSTRAINT",
    "FOREIGN",
    "FULLTEXT",
    "INDEX",
    "KEY",
    "PARTITION",
    "PERIOD FOR",
    "PERIOD IF",
    "PRIMARY",
    "SPATIAL",
    "SYSTEM VERSIONING",
    "UNIQUE",
    "VECTOR INDEX",
    "VECTOR KEY",
];

/// Where ALTER TABLE puts a column.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Position {
    First,
    After(String),
}

/// Compares column names case-insensitively, as the server does.
pub(super) fn is_same_column_name(one: &str, other: &str) -> bool {
    one.chars().flat_map(char::to_lowercase).eq(other.chars().flat_map(char::to_lowercase))
}

/// Whether a clause of ALTER TABLE can change the columns.
pub(super) fn changes_columns(mut clause: TokenCursor<'_>) -> bool {
    clause.take_any(&["CHANGE", "MODIFY", "RENAME COLUMN", "CONVERT TO"])
        || (clause.take_any(&["ADD", "DROP"]) && take_column_keyword(&mut clause))
}

/// Whether a clause of ALTER TABLE drops the primary key, or drops, renames or redefines one of `columns`.
pub(super) fn redefines_rows(mut clause: TokenCursor<'_>, columns: &[Field]) -> bool {
    if clause.take_any(&["CONVERT TO", "DROP PRIMARY"]) {
        return true;
    }
    if !changes_columns(clause) || !clause.take_any(&["CHANGE", "MODIFY", "RENAME", "DROP"]) {
        return false;
    }

    clause.take("COLUMN");
    clause.take("IF EXISTS");
    clause
        .unqualified_name()
        .is_none_or(|name| columns.iter().any(|column| is_same_column_name(&column.name, name)))
}

/// Consumes an optional COLUMN keyword after ADD or DROP, and returns whether the clause refers to a column.
pub(super) fn take_column_keyword(clause: &mut TokenCursor<'_>) -> bool {
    clause.take("COLUMN") || !clause.take_any(NON_COLUMN_KEYWORDS)
}

impl TableLayout {
    /// Parses what follows the table's name in CREATE TABLE. Call [`Self::with_resolved_charsets`] on the
    /// result.
    pub(super) fn parse_create_table(mut words: TokenCursor<'_>) -> Option<Self> {
        let parts = words.take_parenthesized()?;
        let charset = find_charset(words).unwrap_or_else(|| DEFAULT_CHARSET.to_owned());
        Some(Self { columns: parse_columns(parts, &charset)?, charset })
    }

    /// Replaces [`DEFAULT_CHARSET`] with the character set of the table's database.
    pub(super) fn with_resolved_charsets<E>(
        mut self,
        database_charset: impl FnOnce() -> Result<String, E>,
    ) -> Result<Self, E> {
        let default = text_kind(DEFAULT_CHARSET);
        let has_default = |column: &Column| {
            column.kind == default || column.unverified_label_charset.as_deref() == Some(DEFAULT_CHARSET)
        };
        if self.charset == DEFAULT_CHARSET || self.columns.iter().any(has_default) {
            let charset = database_charset()?;
            for column in self.columns.iter_mut().filter(|column| has_default(column)) {
                match &mut column.unverified_label_charset {
                    Some(label_charset) => label_charset.clone_from(&charset),
                    None => column.kind = text_kind(&charset),
                }
            }
            if self.charset == DEFAULT_CHARSET {
                self.charset = charset;
            }
        }
        Ok(self)
    }

    /// The index of the column `name`, compared case-insensitively.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| is_same_column_name(&column.name, name))
    }

    pub(super) fn column(&self, name: &str) -> Option<&Column> {
        self.find(name).map(|index| &self.columns[index])
    }

    /// Applies the clauses of an ALTER TABLE. Call [`Self::with_resolved_charsets`] on the result. Returns
    /// `None` if a clause is unsupported, or does not apply to this layout.
    pub(super) fn altered(&self, clauses: &[TokenCursor<'_>], is_mariadb: bool) -> Option<Self> {
        let converted =
            clauses.iter().find(|clause| { **clause }.take("CONVERT TO")).and_then(|c| find_charset(*c));
        let is_option = |clause: &&TokenCursor<'_>| {
            !{ **clause }
                .take_any(&["ADD", "ALTER", "CHANGE", "MODIFY", "RENAME", "DROP", "CONVERT", "ORDER"])
        };
        let charset = clauses.iter().filter(is_option).find_map(|clause| find_charset(*clause));
        let mut alteration = Alteration {
            old: self,
            charset: charset.or_else(|| converted.clone()).unwrap_or_else(|| self.charset.clone()),
            existing: self.columns.iter().cloned().map(Some).collect(),
            added_or_moved: Vec::new(),
            defined_names: Vec::new(),
        };
        clauses.iter().try_for_each(|clause| alteration.apply(*clause))?;

        let mut altered = alteration.finish()?;
        // MariaDB's JSON is an alias of LONGTEXT.
        let is_text = |kind: &Kind| matches!(kind, Kind::Text(_)) || (is_mariadb && *kind == Kind::Json);
        if let Some(charset) = converted {
            // Depending on the server, CONVERT TO transcodes ENUM and SET labels or reinterprets their bytes,
            // so non-ASCII labels cannot be tracked.
            let has_unicode_labels = |column: &Column| match &column.kind {
                Kind::Enum(labels) | Kind::Set(labels) => !labels.iter().all(|label| label.is_ascii()),
                _ => false,
            };
            if altered.columns.iter().any(has_unicode_labels) {
                return None;
            }
            for column in altered.columns.iter_mut().filter(|column| is_text(&column.kind)) {
                column.kind = text_kind(&charset);
            }
        }
        Some(altered)
    }
}

/// An ALTER TABLE in progress. As in the server, a clause names the column that it changes by its old name.
/// An `AFTER` position uses the new names.
struct Alteration<'a> {
    old: &'a TableLayout,
    charset: String,
    /// The old columns with their new definitions; `None` if dropped.
    existing: Vec<Option<Column>>,
    /// The columns that are added or moved, in the order of the clauses.
    added_or_moved: Vec<(Column, Option<Position>)>,
    /// The names that earlier clauses have defined.
    defined_names: Vec<String>,
}

impl Alteration<'_> {
    fn apply(&mut self, mut clause: TokenCursor<'_>) -> Option<()> {
        let is_change = clause.take("CHANGE");
        if is_change || clause.take("MODIFY") {
            self.redefine(clause, is_change)?;
        } else if clause.take("RENAME COLUMN") {
            let if_exists = clause.take("IF EXISTS");
            let old = self.old.find(clause.unqualified_name()?);
            clause.take("TO");
            match old {
                Some(at) => self.existing[at].as_mut()?.name = clause.unqualified_name()?.to_owned(),
                None => if_exists.then_some(())?,
            }
        } else if clause.take("DROP") {
            if take_column_keyword(&mut clause) {
                let if_exists = clause.take("IF EXISTS");
                match self.old.find(clause.unqualified_name()?) {
                    Some(at) => self.existing[at] = None,
                    None => if_exists.then_some(())?,
                }
            }
        } else if clause.take("ADD") && take_column_keyword(&mut clause) {
            self.add(clause)?;
        }
        Some(())
    }

    /// Applies CHANGE, which names the old column first, or MODIFY.
    fn redefine(&mut self, mut clause: TokenCursor<'_>, is_change: bool) -> Option<()> {
        clause.take("COLUMN");
        let if_exists = clause.take("IF EXISTS");
        let old = if is_change { clause.unqualified_name()? } else { { clause }.unqualified_name()? };
        let (column, position) = parse_column(clause, &self.charset)?;
        match self.old.find(old) {
            Some(at) => self.existing[at] = Some(column.clone()),
            None if if_exists => return Some(()),
            // Redefining a column that this statement added moves it after the other added columns.
            None => {
                let at = self
                    .added_or_moved
                    .iter()
                    .position(|(added, _)| is_same_column_name(&added.name, old))?;
                self.added_or_moved.remove(at);
                self.added_or_moved.push((column.clone(), None));
            }
        }
        self.defined_names.push(column.name.clone());
        self.added_or_moved.extend(position.map(|position| (column, Some(position))));
        Some(())
    }

    fn add(&mut self, mut clause: TokenCursor<'_>) -> Option<()> {
        let if_not_exists = clause.take("IF NOT EXISTS");
        let added = match clause.take_parenthesized() {
            Some(list) => {
                parse_columns(list, &self.charset)?.into_iter().map(|column| (column, None)).collect()
            }
            None => vec![parse_column(clause, &self.charset)?],
        };
        for (column, position) in added {
            let is_defined = self.defined_names.iter().any(|name| is_same_column_name(name, &column.name));
            if if_not_exists && (is_defined || self.old.find(&column.name).is_some()) {
                continue;
            }
            self.defined_names.push(column.name.clone());
            self.added_or_moved.push((column, position));
        }
        Some(())
    }

    fn finish(self) -> Option<TableLayout> {
        let mut layout =
            TableLayout { columns: self.existing.into_iter().flatten().collect(), charset: self.charset };
        for (column, position) in self.added_or_moved {
            if let Some(at) = layout.find(&column.name) {
                // An existing column can only be moved. Without a position it would be added twice, so the
                // tracked layout is wrong.
                position.as_ref()?;
                layout.columns.remove(at);
            }
            let at = match position {
                None => layout.columns.len(),
                Some(Position::First) => 0,
                Some(Position::After(name)) => layout.find(&name)? + 1,
            };
            layout.columns.insert(at, column);
        }
        Some(layout)
    }
}

fn parse_columns(parts: TokenCursor<'_>, charset: &str) -> Option<Vec<Column>> {
    let columns = parts.split_at_commas().into_iter().filter(|part| !{ *part }.take_any(NON_COLUMN_KEYWORDS));
    columns.map(|part| Some(parse_column(part, charset)?.0)).collect()
}

/// Finds the character set in the options of a table or column, from CHARACTER SET or from COLLATE.
pub(super) fn find_charset(mut words: TokenCursor<'_>) -> Option<String> {
    let mut found: Option<String> = None;
    loop {
        let is_collation = words.take("COLLATE");
        if is_collation || words.take_any(&["CHARACTER SET", "CHAR SET", "CHARSET"]) {
            words.take_symbol('=');
            let Some(name) = words.name().map(str::to_ascii_lowercase) else { return found };
            let charset = name.split('_').next().unwrap_or_default();
            // MariaDB's `uca1400` collations exist for several character sets, so they do not identify one.
            let is_specific = !matches!(charset, DEFAULT_CHARSET | "uca1400");
            if !is_collation || (is_specific && found.as_deref().is_none_or(|found| found == DEFAULT_CHARSET))
            {
                found = Some(charset.to_owned());
            }
        } else if words.take_any(&["SELECT", "PARTITION", "AFTER"]) || !words.skip() {
            return found;
        }
    }
}

pub(super) fn text_kind(charset: &str) -> Kind {
    match charset {
        "binary" => Kind::Bytes,
        "utf8" => Kind::Text("utf8mb3".to_owned()),
        other => Kind::Text(other.to_owned()),
    }
}

/// Parses a column definition: its name, type, attributes and position.
fn parse_column(mut words: TokenCursor<'_>, table_charset: &str) -> Option<(Column, Option<Position>)> {
    let name = words.unqualified_name()?.to_owned();
    let is_national = words.take("NATIONAL");
    let is_long_bytes = words.take("LONG VARBINARY");
    let type_name =
        if is_long_bytes { "blob".to_owned() } else { words.unqualified_name()?.to_ascii_lowercase() };
    words.take_any(&["PRECISION", "VARYING", "VARCHAR"]);
    let arguments = words.take_parenthesized().map(TokenCursor::split_at_commas).unwrap_or_default();

    let column_type = Some(ColumnType::parse(&type_name, &arguments, words));
    let mut charset = find_charset(words);
    let mut is_unsigned = false;
    let mut position = None;
    loop {
        if words.take_any(&["UNSIGNED", "ZEROFILL"]) {
            is_unsigned = true;
        } else if words.take("FIRST") {
            position = Some(Position::First);
        } else if words.take("AFTER") {
            position = Some(Position::After(words.name()?.to_owned()));
        } else if words.take_any(&[
            "REFERENCES",
            "CONSTRAINT",
            "DEFAULT",
            "COLLATE",
            "CHARACTER SET",
            "CHARSET",
        ]) {
            // Skip the name that follows, because it may be spelled like a keyword.
            if matches!(words.0, [Token::Word(_), ..]) {
                words.unqualified_name();
            }
        } else if words.take("PARTITION BY") {
            break;
        } else if let Some((_, implied)) = [("ASCII", "latin1"), ("UNICODE", "ucs2"), ("BYTE", "binary")]
            .into_iter()
            .find(|(word, _)| words.take(word))
        {
            charset.get_or_insert_with(|| implied.to_owned());
        } else if !words.skip() {
            break;
        }
    }

    let charset = charset.as_deref().unwrap_or(table_charset);
    let labels =
        || arguments.iter().map(|argument| parse_label(*argument, charset)).collect::<Option<Vec<String>>>();
    let kind = match type_name.as_str() {
        "bit" => Kind::Bits(arguments.first().map_or(Some(1), |bits| { *bits }.name()?.parse().ok())?),
        "nchar" | "nvarchar" => text_kind("utf8"),
        "char" | "character" | "varchar" if is_national => text_kind("utf8"),
        "char" | "character" | "varchar" | "tinytext" | "text" | "mediumtext" | "longtext" | "long" => {
            text_kind(charset)
        }
        "enum" => Kind::Enum(labels()?),
        "set" => Kind::Set(labels()?),
        _ => Kind::of_name(&type_name, is_unsigned),
    };
    let unverified_label_charset = matches!(kind, Kind::Enum(_) | Kind::Set(_)).then(|| charset.to_owned());
    Some((Column { name, kind, column_type, unverified_label_charset }, position))
}

fn parse_label(argument: TokenCursor<'_>, charset: &str) -> Option<String> {
    match argument.0 {
        [Token::Quoted(text)] if charset == "binary" => Some(text.clone()),
        [Token::Quoted(text)] => Some(text.trim_end_matches(' ').to_owned()),
        // A literal such as x'81', 0x81 or b'1' has the bytes of the label.
        [Token::Word(_), ..] => Some(UNDECODED_LABEL.to_owned()),
        _ => None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::tokenizer::{Syntax, tokenize};
    use super::*;

    pub(in super::super) fn parse_create_table(text: &str) -> TableLayout {
        let layout =
            TableLayout::parse_create_table(TokenCursor(&tokenize(text, Syntax::default(), usize::MAX)));
        layout
            .expect("a definition")
            .with_resolved_charsets(|| Ok::<_, ()>("utf8mb4".into()))
            .expect("infallible")
    }

    pub(in super::super) fn describe_layout(layout: &TableLayout) -> String {
        let columns = layout.columns.iter().map(|column| format!("{} {:?}", column.name, column.kind));
        columns.collect::<Vec<_>>().join(", ").replace('"', "'")
    }

    #[test]
    fn create_table_parser_skips_comments_keys_and_constraints() {
        let layout = parse_create_table(
            "(`a``b` int(10) /*!50000 unsigned */ NOT NULL COMMENT 'first, after', -- key, \n `key` double precision, PRIMARY KEY (a, `key`), \
             t varchar(9) DEFAULT (concat('a', 'b') COLLATE gbk_bin), u text COLLATE gbk_bin, # c\n e enum('it''s', \"a\\\\b\"), n national char(2), \
             f bit, CONSTRAINT c CHECK (f > 0), b char(3) CHARACTER SET binary) ENGINE = InnoDB DEFAULT CHARSET=latin1",
        );
        let expected = "a`b Unsigned, key Float, t Text('latin1'), u Text('gbk'), e Enum(['it's', 'a\\\\b']), n Text('utf8mb3'), f Bits(1), b Bytes";
        assert_eq!(describe_layout(&layout), expected);
    }

    #[test]
    fn alter_table_changes_the_layout_as_the_server_does() {
        let layout = parse_create_table("(a int, b text, c date)");
        let altered = |clauses: &str| {
            let tokens = tokenize(clauses, Syntax { sql_mode: 4, is_mariadb: false }, usize::MAX);
            let altered = layout.altered(&TokenCursor(&tokens).split_at_commas(), false)?;
            altered
                .with_resolved_charsets(|| Ok::<_, ()>("koi8r".into()))
                .ok()
                .map(|layout| describe_layout(&layout))
        };
        for (clauses, expected) in [
            ("ADD x year FIRST, ADD INDEX (a), DROP COLUMN b, DROP PRIMARY KEY", "x Year, a Signed, c Date"),
            ("CHANGE a b serial, CHANGE COLUMN b a blob AFTER c", "b Unsigned, c Date, a Bytes"),
            (
                "RENAME COLUMN C TO d, MODIFY a time AFTER d, ALGORITHM = COPY",
                "b Text('utf8mb4'), d Date, a Time",
            ),
            (
                "DROP a, ADD (a json, y char(1)), DEFAULT CHARSET gbk",
                "b Text('utf8mb4'), c Date, a Json, y Text('gbk')",
            ),
            ("CONVERT TO CHARACTER SET latin1 COLLATE latin1_bin", "a Signed, b Text('latin1'), c Date"),
            (
                "ADD IF NOT EXISTS a date, DROP IF EXISTS z, ALTER a SET DEFAULT 1",
                "a Signed, b Text('utf8mb4'), c Date",
            ),
            ("CONVERT TO CHARACTER SET DEFAULT", "a Signed, b Text('koi8r'), c Date"),
            ("DEFAULT CHARSET latin1, CONVERT TO CHARSET gbk", "a Signed, b Text('gbk'), c Date"),
            ("CHARACTER SET DEFAULT, DROP t.a, MODIFY .t.c text", "b Text('utf8mb4'), c Text('koi8r')"),
            (
                "ADD IF NOT EXISTS x year FIRST, ADD IF NOT EXISTS x date, DROP b /*M! , DROP c */",
                "x Year, a Signed, c Date",
            ),
            (
                r#"CHANGE a charset int, MODIFY b text CHARSET gbk AFTER charset, CHANGE c "\" year"#,
                "charset Signed, b Text('gbk'), \\ Year",
            ),
        ] {
            assert_eq!(altered(clauses).as_deref(), Some(expected), "{clauses}");
        }
        assert_eq!(altered("DROP z"), None);
        assert_eq!(altered("ADD e enum('é'), CONVERT TO CHARSET latin1"), None);
    }
}
