//! Draws text tables with borders, like Flink's SQL client.
//!
//! Invariant: every line is as wide as the border, whatever characters it contains, provided that no cell is
//! wider than its column.

use std::borrow::Cow;

use streamkeeper_text::one_line;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Text columns are truncated to no less than this width when space is short, so that they stay readable.
const MIN_TRUNCATED_WIDTH: usize = 8;

/// The width, alignment and truncation of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Column {
    /// The width in terminal columns.
    pub(crate) width: usize,
    /// Whether cells are right-aligned, as numbers are.
    pub(crate) right: bool,
    /// Whether cells may be truncated. Truncated text is still useful, but a truncated number is misleading.
    pub(crate) cut: bool,
}

/// The display width of a text, in terminal columns.
pub(crate) fn width(text: &str) -> usize {
    UnicodeWidthStr::width(text)
}

/// Makes the columns fit into a terminal of this width; false when they cannot.
pub(crate) fn fit(columns: &mut [Column], terminal: usize) -> bool {
    let lines = 3 * columns.len() + 1;
    let Some(room) = terminal.checked_sub(lines) else { return false };
    let total = |cap: usize| -> usize {
        columns.iter().map(|column| if column.cut { column.width.min(cap) } else { column.width }).sum()
    };
    if total(usize::MAX) <= room {
        return true;
    }
    // Find the largest width limit for text columns at which the table fits.
    let Some(cap) = (MIN_TRUNCATED_WIDTH..=room).rev().find(|cap| total(*cap) <= room) else { return false };
    let mut left = room - total(cap);
    for column in columns.iter_mut().filter(|column| column.cut && column.width > cap) {
        column.width = cap + usize::from(left > 0);
        left = left.saturating_sub(1);
    }
    true
}

/// Appends a horizontal border.
pub(crate) fn border(columns: &[Column], out: &mut String) {
    for column in columns {
        out.push('+');
        out.extend(std::iter::repeat_n('-', column.width + 2));
    }
    out.push_str("+\n");
}

/// Appends a row of single-line cells, truncating wide ones where the column allows it.
pub(crate) fn line<'a>(columns: &[Column], cells: impl Iterator<Item = &'a str>, out: &mut String) {
    for (column, cell) in columns.iter().zip(cells) {
        let cell = if column.cut { cut(cell, column.width) } else { Cow::Borrowed(cell) };
        let padding = std::iter::repeat_n(' ', column.width.saturating_sub(width(&cell)));
        out.push_str("| ");
        if column.right {
            out.extend(padding);
            out.push_str(&cell);
        } else {
            out.push_str(&cell);
            out.extend(padding);
        }
        out.push(' ');
    }
    out.push_str("|\n");
}

/// Truncates a text to `room` columns, ending it with `…`.
fn cut(text: &str, room: usize) -> Cow<'_, str> {
    if text.len() <= room || width(text) <= room {
        return Cow::Borrowed(text);
    }
    let mut taken = 0;
    let end = text.char_indices().find(|(_, c)| {
        taken += c.width().unwrap_or(0);
        taken >= room
    });
    let end = end.map_or(text.len(), |(at, _)| at);
    Cow::Owned(format!("{}…", &text[..end]))
}

/// Draws a right-aligned table with a row count, for SHOW and DESCRIBE.
pub(crate) fn table(names: &[String], rows: &[Vec<String>]) -> String {
    let safe =
        |cells: &[String]| -> Vec<String> { cells.iter().map(|cell| one_line(cell).into_owned()).collect() };
    let (names, rows) = (safe(names), rows.iter().map(|row| safe(row)).collect::<Vec<_>>());
    if rows.is_empty() {
        return "Empty set\n".into();
    }
    let widest = |at: usize| rows.iter().map(|row| width(&row[at])).max().unwrap_or(0);
    let column =
        |(at, name): (usize, &String)| Column { width: width(name).max(widest(at)), right: true, cut: false };
    let columns: Vec<Column> = names.iter().enumerate().map(column).collect();
    let mut out = String::new();
    border(&columns, &mut out);
    line(&columns, names.iter().map(String::as_str), &mut out);
    border(&columns, &mut out);
    rows.iter().for_each(|row| line(&columns, row.iter().map(String::as_str), &mut out));
    border(&columns, &mut out);
    out + &in_set(rows.len() as u64)
}

/// The footer with the row count.
pub(crate) fn in_set(rows: u64) -> String {
    match rows {
        0 => "Empty set\n".into(),
        1 => "1 row in set\n".into(),
        _ => format!("{rows} rows in set\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_look_like_those_of_flinks_client() {
        let text = table(&["name".into(), "type".into()], &[vec!["a".into(), "INT".into()]]);
        let expected = "\
+------+------+
| name | type |
+------+------+
|    a |  INT |
+------+------+
1 row in set
";
        assert_eq!(text, expected);
        assert_eq!(table(&["name".into()], &[]), "Empty set\n");
    }

    #[test]
    fn text_is_truncated_to_fit_but_numbers_are_not() {
        let text = |width| Column { width, right: false, cut: true };
        let number = |width| Column { width, right: true, cut: false };
        let fitted = |mut columns: Vec<Column>, terminal| {
            fit(&mut columns, terminal).then(|| columns.iter().map(|c| c.width).collect::<Vec<_>>())
        };
        assert_eq!(fitted(vec![text(10), number(20)], 37), Some(vec![10, 20]));
        assert_eq!(fitted(vec![text(100), text(5), number(20), text(50)], 61), Some(vec![12, 5, 20, 11]));
        assert_eq!(fitted(vec![text(100), number(20)], 34), None);
        assert_eq!([cut("abcdef", 6), cut("abcdefg", 6)], ["abcdef", "abcde…"]);
        // Each of these characters is two columns wide.
        assert_eq!([cut("日本語", 6), cut("日本語", 5), cut("日本語", 4)], ["日本語", "日本…", "日…"]);
    }
}
