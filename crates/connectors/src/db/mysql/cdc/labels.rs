//! Finds the real labels of ENUM and SET columns. Rows have only the labels' numbers.
//!
//! Neither source of a layout is reliable. `SHOW CREATE TABLE` prints `?` for an emoji or an unmapped code, and the
//! server converts the labels of a DDL statement to the column's character set without a warning.
//!
//! Invariant: a layout's label is the text that the server stores, or [`UNKNOWN_LABEL`].

use streamkeeper_dataflow::OperatorResult;

use super::layout::{Kind, TableLayout};
use super::progress::{Name, quoted};
use super::server::Server;
use super::statements::Catalog;
use super::tokenizer::Token;
use crate::db::mysql::values::UNKNOWN_LABEL;

/// The label for a literal whose text depends on the column's character set.
pub(super) const UNDECODED_LABEL: &str = "\u{fffd}";

/// Why a label can be unknown, and the remedy.
pub(super) const UNKNOWN_LABEL_REMEDY: &str = "its text is unknown, because it has a code that Unicode lacks, or because \
     MySQL shows it with a `?` and no row had it. Change the column to VARCHAR or VARBINARY, or change the label";

/// Replaces the non-ASCII labels in a statement from a `binary` session. The server stores their bytes unconverted.
pub(super) fn mask_unconverted_labels(tokens: &mut [Token]) {
    let mut is_in_labels = false;
    for token in tokens {
        match token {
            Token::Word(word) => is_in_labels = ["enum", "set"].contains(&word.to_ascii_lowercase().as_str()),
            Token::Quoted(text) if is_in_labels && !text.is_ascii() => *text = UNDECODED_LABEL.to_owned(),
            Token::Symbol(')') => is_in_labels = false,
            _ => {}
        }
    }
}

/// Verifies the labels that a DDL statement has defined. Returns `None` if the server may have stored others.
pub(super) fn with_verified_labels(
    mut layout: TableLayout,
    catalog: &mut dyn Catalog,
) -> OperatorResult<Option<TableLayout>> {
    for column in &mut layout.columns {
        let Some(charset) = column.unverified_label_charset.take() else { continue };
        let (Kind::Enum(labels) | Kind::Set(labels)) = &column.kind else { continue };
        // Only `swe7` lacks some ASCII characters.
        for label in labels.iter().filter(|label| !label.is_ascii() || charset == "swe7") {
            if label.contains(char::REPLACEMENT_CHARACTER) || !can_store(&charset, label, catalog)? {
                return Ok(None);
            }
        }
    }
    Ok(Some(layout))
}

fn can_store(charset: &str, text: &str, catalog: &mut dyn Catalog) -> OperatorResult<bool> {
    if matches!(charset, "ucs2" | "utf8" | "utf8mb3")
        && text.chars().any(|character| character.len_utf16() > 1)
    {
        return Ok(false);
    }
    Ok(catalog.charset(charset)?.is_some_and(|charset| text.chars().all(|character| charset.has(character))))
}

/// Whether a character set has neither unmapped codes nor characters beyond U+FFFF.
fn is_shown_exactly(charset: &str) -> bool {
    matches!(charset, "latin1" | "ucs2" | "utf8" | "utf8mb3")
}

/// Replaces the labels that `SHOW CREATE TABLE` may have changed.
pub(super) fn restore_labels(
    table: &Name,
    layout: &mut TableLayout,
    server: &mut Server,
) -> OperatorResult<()> {
    for column in &mut layout.columns {
        let Some(charset) = column.unverified_label_charset.take() else { continue };
        let is_set = matches!(column.kind, Kind::Set(_));
        let (Kind::Enum(labels) | Kind::Set(labels)) = &mut column.kind else { continue };

        let may_be_changed = |label: &str| {
            let may_be_unmapped = label.contains(char::REPLACEMENT_CHARACTER) && !charset.starts_with("utf");
            !is_shown_exactly(&charset)
                && (label.contains('?') || may_be_unmapped || label == UNDECODED_LABEL)
        };
        for (index, label) in labels.iter_mut().enumerate().filter(|(_, label)| may_be_changed(label)) {
            let stored = query_label(table, &column.name, is_set, index, server)?;
            *label = match stored.zip(server.charset(&charset)?) {
                Some((bytes, charset)) => charset.decode_label(&bytes),
                None => UNKNOWN_LABEL.to_owned(),
            };
        }
    }
    Ok(())
}

/// The bytes of a label. MariaDB can declare a variable of the column's type, but MySQL needs a row with the label.
fn query_label(
    table: &Name,
    column: &str,
    is_set: bool,
    index: usize,
    server: &mut Server,
) -> OperatorResult<Option<Vec<u8>>> {
    let what = format!("cannot read the labels of column `{column}` of table {table}");
    let table = table.quoted();
    let column = quoted(column);
    let number = if is_set { format!("(1 << {index})") } else { (index + 1).to_string() };

    let query = if server.is_mariadb() {
        let block = format!(
            "BEGIN NOT ATOMIC DECLARE label TYPE OF {table}.{column} DEFAULT {number}; \
             SET @streamkeeper_label = HEX(CONCAT(label)); END"
        );
        server.execute(&what, &block)?;
        "SELECT @streamkeeper_label".to_owned()
    } else if is_set {
        // Count the labels from the end, because an empty first label has no comma.
        let from_label = format!("SUBSTRING_INDEX({column}, ',', -BIT_COUNT({column} >> {index}))");
        format!(
            "SELECT HEX(SUBSTRING_INDEX({from_label}, ',', 1)) FROM {table} WHERE {column} & {number} LIMIT 1"
        )
    } else {
        format!("SELECT HEX(CONCAT({column})) FROM {table} WHERE {column} + 0 = {number} LIMIT 1")
    };
    Ok(server.query_rows(&what, &query)?.pop().and_then(|[digits]| hex::decode(digits.as_bytes()).ok()))
}

/// Rejects a column with an unknown label.
pub(super) fn check_labels(table: &Name, column: &str, kind: &Kind, server: &Server) -> OperatorResult<()> {
    let (Kind::Enum(labels) | Kind::Set(labels)) = kind else { return Ok(()) };
    let Some(index) = labels.iter().position(|label| label == UNKNOWN_LABEL) else { return Ok(()) };
    Err(server.fatal_error(format!(
        "cannot read label {} of column `{column}` in table {table}: {UNKNOWN_LABEL_REMEDY}",
        index + 1
    )))
}
