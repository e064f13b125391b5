//! The rows of a test file: cells between `|`. A cell is trimmed text, `NULL`, or a JSON string.

use unicode_width::UnicodeWidthStr;

/// The text of a value, or `None` for NULL.
pub(super) type Cell = Option<String>;

const NULL: &str = "NULL";

/// Splits a line that starts with `|` into its cells.
pub(super) fn parse_row(line: &str) -> Result<Vec<Cell>, String> {
    let mut cells = Vec::new();
    let mut rest = line.trim().strip_prefix('|').ok_or("a row must start with |")?.trim_start();
    while !rest.is_empty() {
        let (cell, after_cell) = if rest.starts_with('"') { quoted_cell(rest)? } else { plain_cell(rest)? };
        cells.push(cell);
        rest = after_cell.trim_start();
    }
    Ok(cells)
}

/// Returns the first cell, and the text after its closing `|`.
fn plain_cell(text: &str) -> Result<(Cell, &str), String> {
    let (cell, rest) = text.split_once('|').ok_or("a row must end with |")?;
    let cell = cell.trim_end();
    Ok(((cell != NULL).then(|| cell.to_owned()), rest))
}

fn quoted_cell(text: &str) -> Result<(Cell, &str), String> {
    let invalid = || "a cell that starts with \" must be one JSON string, followed by |".to_owned();
    let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
    let cell = strings.next().and_then(Result::ok).ok_or_else(invalid)?;
    let rest = text[strings.byte_offset()..].trim_start().strip_prefix('|').ok_or_else(invalid)?;
    Ok((Some(cell), rest))
}

fn format_cell(cell: &Cell) -> String {
    let Some(text) = cell else { return NULL.to_owned() };
    let needs_quotes = text.is_empty()
        || text == NULL
        || text.trim() != text
        || text.starts_with('"')
        || text.contains(|c: char| c == '|' || c.is_control());
    if needs_quotes { serde_json::Value::from(text.as_str()).to_string() } else { text.clone() }
}

/// Formats a header and its rows as aligned lines.
pub(super) fn format_rows<'a>(columns: &[String], rows: impl Iterator<Item = &'a Vec<Cell>>) -> Vec<String> {
    let mut lines = vec![Vec::from_iter(columns.iter().map(|name| format_cell(&Some(name.clone()))))];
    lines.extend(rows.map(|row| Vec::from_iter(row.iter().map(format_cell))));

    let width = |column: usize| lines.iter().map(|cells| cells[column].width()).max().unwrap_or(0);
    let widths = Vec::from_iter((0..columns.len()).map(width));
    let format_line = |cells: &Vec<String>| {
        let mut line = "|".to_owned();
        for (cell, width) in cells.iter().zip(&widths) {
            line += &format!(" {cell}{} |", " ".repeat(width - cell.width()));
        }
        line
    };
    lines.iter().map(format_line).collect()
}
