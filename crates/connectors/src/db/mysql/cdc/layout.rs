//! Tracks a table's columns through CREATE TABLE and ALTER TABLE statements.
//!
//! The binlog identifies values only by position and storage format. Column names, signedness, character sets
//! and ENUM labels are known only from here.

use serde::{Deserialize, Serialize};

use super::tokenizer::{Token, TokenCursor};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TableLayout {
    pub(super) columns: Vec<Column>,
    /// Of new columns that name none.
    pub(super) charset: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) kind: Kind,
}

/// The logical type of a column.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Signed,
    Unsigned,
    Decimal,
    Float,
    /// So many.
    Bits(u8),
    Year,
    Date,
    Time,
    DateTime,
    Timestamp,
    /// In this character set.
    Text(String),
    Bytes,
    Enum(Vec<String>),
    Set(Vec<String>),
    Json,
    Geometry,
    Uuid,
    Inet4,
    Inet6,
    /// By the name of its type.
    Other(String),
}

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

/// As the server compares the names of columns.
pub(super) fn is_same(one: &str, other: &str) -> bool {
    one.chars().flat_map(char::to_lowercase).eq(other.chars().flat_map(char::to_lowercase))
}

impl TableLayout {
    /// From what follows the table's name in CREATE TABLE. `of_database` gives the character set of tables that name none.
    pub(super) fn created<E>(
        mut words: TokenCursor<'_>,
        of_database: impl FnOnce() -> Result<String, E>,
    ) -> Result<Option<Self>, E> {
        let Some(parts) = words.enclosed() else { return Ok(None) };
        let charset = charset_in(words).map_or_else(of_database, Ok)?;
        let columns = columns_in(parts, &charset);
        Ok(columns.map(|columns| Self { columns, charset }))
    }

    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| is_same(&column.name, name))
    }

    /// What the clauses of an ALTER TABLE make of it. `None`: they are not understood, or not of this table.
    ///
    /// As in the server, they all name columns as they were before, and say where they go by their new names.
    pub(super) fn altered(&self, clauses: &[TokenCursor<'_>]) -> Option<Self> {
        let is_option = |clause: &&TokenCursor<'_>| {
            !{ **clause }.take_any(&["ADD", "ALTER", "CHANGE", "MODIFY", "RENAME", "DROP"])
        };
        let charset = clauses.iter().filter(is_option).find_map(|clause| charset_in(*clause));
        let charset = charset.unwrap_or_else(|| self.charset.clone());
        let mut kept: Vec<Option<Column>> = self.columns.iter().cloned().map(Some).collect();
        let mut placed: Vec<(Column, Option<Position>)> = Vec::new();
        let mut converts = false;
        for mut clause in clauses.iter().copied() {
            let is_change = clause.take("CHANGE");
            if is_change || clause.take("MODIFY") {
                clause.take("COLUMN");
                let may_lack = clause.take("IF EXISTS");
                let old = if is_change { clause.name()? } else { { clause }.name()? };
                let (column, position) = definition(clause, &charset)?;
                match self.find(old) {
                    Some(at) => kept[at] = Some(column.clone()),
                    // One that this statement adds.
                    None => match placed.iter_mut().find(|(added, _)| is_same(&added.name, old)) {
                        Some((added, _)) => *added = column.clone(),
                        None if may_lack => continue,
                        None => return None,
                    },
                }
                placed.extend(position.map(|position| (column, Some(position))));
            } else if clause.take("RENAME COLUMN") {
                let may_lack = clause.take("IF EXISTS");
                let old = self.find(clause.name()?);
                clause.take("TO");
                match old {
                    Some(at) => kept[at].as_mut()?.name = clause.name()?.to_owned(),
                    None if may_lack => {}
                    None => return None,
                }
            } else if clause.take("DROP") {
                if clause.take("COLUMN") || !clause.take_any(NON_COLUMN_KEYWORDS) {
                    let may_lack = clause.take("IF EXISTS");
                    match self.find(clause.name()?) {
                        Some(at) => kept[at] = None,
                        None if may_lack => {}
                        None => return None,
                    }
                }
            } else if clause.take("ADD") {
                if clause.take("COLUMN") || !clause.take_any(NON_COLUMN_KEYWORDS) {
                    let may_exist = clause.take("IF NOT EXISTS");
                    let added = match clause.enclosed() {
                        Some(list) => {
                            columns_in(list, &charset)?.into_iter().map(|column| (column, None)).collect()
                        }
                        None => vec![definition(clause, &charset)?],
                    };
                    placed.extend(
                        added.into_iter().filter(|(new, _)| !may_exist || self.find(&new.name).is_none()),
                    );
                }
            } else {
                converts |= clause.take("CONVERT TO");
            }
        }
        let mut altered = Self { columns: kept.into_iter().flatten().collect(), charset };
        for (column, position) in placed {
            if let Some(at) = altered.find(&column.name) {
                altered.columns.remove(at);
            }
            let at = match position {
                None => altered.columns.len(),
                Some(Position::First) => 0,
                Some(Position::After(name)) => altered.find(&name)? + 1,
            };
            altered.columns.insert(at, column);
        }
        for column in
            altered.columns.iter_mut().filter(|column| converts && matches!(column.kind, Kind::Text(_)))
        {
            column.kind = text(&altered.charset);
        }
        Some(altered)
    }
}

fn columns_in(parts: TokenCursor<'_>, charset: &str) -> Option<Vec<Column>> {
    let columns = parts.list().into_iter().filter(|part| !{ *part }.take_any(NON_COLUMN_KEYWORDS));
    columns.map(|part| Some(definition(part, charset)?.0)).collect()
}

/// The character set that options of a table or a column name, by itself or by a collation.
fn charset_in(mut words: TokenCursor<'_>) -> Option<String> {
    let mut found = None;
    loop {
        let is_collation = words.take("COLLATE");
        if is_collation || words.take_any(&["CHARACTER SET", "CHAR SET", "CHARSET"]) {
            words.take_sign('=');
            let name = words.name()?.to_ascii_lowercase();
            let charset = name.split('_').next().unwrap_or_default();
            // MariaDB has collations that are of any character set.
            if !matches!(charset, "default" | "uca1400") && (found.is_none() || !is_collation) {
                found = Some(charset.to_owned());
            }
        } else if words.take_any(&["SELECT", "PARTITION"]) || !words.skip() {
            return found;
        }
    }
}

fn text(charset: &str) -> Kind {
    match charset {
        "binary" => Kind::Bytes,
        "utf8" => Kind::Text("utf8mb3".to_owned()),
        other => Kind::Text(other.to_owned()),
    }
}

/// A column's name, its type, and what follows it.
fn definition(mut words: TokenCursor<'_>, of_table: &str) -> Option<(Column, Option<Position>)> {
    let name = words.name()?.to_owned();
    let is_national = words.take("NATIONAL");
    let is_long_bytes = words.take("LONG VARBINARY");
    let type_name = if is_long_bytes { "blob".to_owned() } else { words.name()?.to_ascii_lowercase() };
    words.take_any(&["PRECISION", "VARYING", "VARCHAR"]);
    let arguments = words.enclosed().map(TokenCursor::list).unwrap_or_default();
    let labels = || arguments.iter().map(|argument| label(*argument)).collect::<Option<Vec<String>>>();
    let mut charset = charset_in(words);
    let (mut is_unsigned, mut position) = (false, None);
    loop {
        if words.take_any(&["UNSIGNED", "ZEROFILL"]) {
            is_unsigned = true;
        } else if words.take("FIRST") {
            position = Some(Position::First);
        } else if words.take("AFTER") {
            position = Some(Position::After(words.name()?.to_owned()));
        } else if words.take_any(&["REFERENCES", "CONSTRAINT"]) {
            // A name follows, which may be any of these words.
            words.skip();
        } else if let Some((_, meant)) = [("ASCII", "latin1"), ("UNICODE", "ucs2"), ("BYTE", "binary")]
            .into_iter()
            .find(|(word, _)| words.take(word))
        {
            charset.get_or_insert_with(|| meant.to_owned());
        } else if !words.skip() {
            break;
        }
    }
    let kind = match type_name.as_str() {
        "serial" => Kind::Unsigned,
        "tinyint" | "smallint" | "mediumint" | "middleint" | "int" | "integer" | "bigint" | "int1"
        | "int2" | "int3" | "int4" | "int8" | "bool" | "boolean" => {
            if is_unsigned {
                Kind::Unsigned
            } else {
                Kind::Signed
            }
        }
        "decimal" | "dec" | "numeric" | "fixed" => Kind::Decimal,
        "float" | "double" | "real" | "float4" | "float8" => Kind::Float,
        "bit" => Kind::Bits(labels()?.first().map_or(Some(1), |bits| bits.parse().ok())?),
        "year" => Kind::Year,
        "date" => Kind::Date,
        "time" => Kind::Time,
        "datetime" => Kind::DateTime,
        "timestamp" => Kind::Timestamp,
        "nchar" | "nvarchar" => text("utf8"),
        "char" | "character" | "varchar" if is_national => text("utf8"),
        "char" | "character" | "varchar" | "tinytext" | "text" | "mediumtext" | "longtext" | "long" => {
            text(charset.as_deref().unwrap_or(of_table))
        }
        "binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob" | "vector" => Kind::Bytes,
        "enum" => Kind::Enum(labels()?),
        "set" => Kind::Set(labels()?),
        "json" => Kind::Json,
        "geometry" | "point" | "linestring" | "polygon" | "multipoint" | "multilinestring"
        | "multipolygon" | "geometrycollection" | "geomcollection" => Kind::Geometry,
        "uuid" => Kind::Uuid,
        "inet4" => Kind::Inet4,
        "inet6" => Kind::Inet6,
        _ => Kind::Other(type_name),
    };
    Some((Column { name, kind }, position))
}

fn label(argument: TokenCursor<'_>) -> Option<String> {
    match argument.0 {
        [Token::Word(x), Token::Quoted(hex)] if x.eq_ignore_ascii_case("x") => {
            let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
            String::from_utf8(hex.as_bytes().chunks(2).map(byte).collect::<Option<_>>()?).ok()
        }
        [.., Token::Word(text) | Token::Quoted(text)] => Some(text.trim_end_matches(' ').to_owned()),
        _ => None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::tokenizer::tokens;
    use super::*;

    pub(in super::super) fn created(text: &str) -> TableLayout {
        let made = TableLayout::created(TokenCursor(&tokens(text, true, usize::MAX)), || {
            Ok::<_, ()>("utf8mb4".into())
        });
        made.expect("nobody is asked").expect("a definition")
    }

    fn shown(layout: &TableLayout) -> String {
        let columns = layout.columns.iter().map(|column| format!("{} {:?}", column.name, column.kind));
        columns.collect::<Vec<_>>().join(", ").replace('"', "'")
    }

    #[test]
    fn columns_are_found_among_all_else() {
        let layout = created(
            "(`a``b` int(10) /*!50000 unsigned */ NOT NULL COMMENT 'first, after', -- key, \n `key` double precision, PRIMARY KEY (a, `key`), \
             t varchar(9) DEFAULT (concat('a', 'b') COLLATE gbk_bin), u text COLLATE gbk_bin, # c\n e enum('it''s', \"a\\\\b\"), n national char(2), \
             f bit, CONSTRAINT c CHECK (f > 0), b char(3) CHARACTER SET binary) ENGINE = InnoDB DEFAULT CHARSET=latin1",
        );
        let expected = "a`b Unsigned, key Float, t Text('latin1'), u Text('gbk'), e Enum(['it's', 'a\\\\b']), n Text('utf8mb3'), f Bits(1), b Bytes";
        assert_eq!(shown(&layout), expected);
    }

    #[test]
    fn alter_table_does_what_the_server_does() {
        let layout = created("(a int, b text, c date)");
        let altered = |clauses: &str| {
            let tokens = tokens(clauses, true, usize::MAX);
            layout.altered(&TokenCursor(&tokens).list()).map(|layout| shown(&layout))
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
        ] {
            assert_eq!(altered(clauses).as_deref(), Some(expected), "{clauses}");
        }
        assert_eq!(altered("DROP z"), None);
    }
}
