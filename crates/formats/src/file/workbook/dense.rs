//! Limits `.xls` and `.ods` workbooks. The library loads all their sheets when it opens them, and allocates the empty
//! cells too. It has an option for `.xls`, while an `.ods` file is measured here first.

use std::io::{self, BufRead, ErrorKind, Read};

/// Maximum number of cells in all sheets, including the empty ones between the others. Each takes up to 100 bytes.
pub(super) const MAX_DENSE_CELLS: u64 = 10_000_000;
/// Maximum size of the texts and formulas of an `.ods` file, after its repeated cells are expanded.
const MAX_TEXT_BYTES: u64 = 256 << 20;
/// Maximum size of one XML tag with the text that follows it.
const MAX_TAG_BYTES: u64 = 64 << 20;

pub(super) fn too_many_cells() -> io::Error {
    let reason = format!(
        "its sheets have more than {MAX_DENSE_CELLS} cells, counting the empty ones between the others: delete \
         the stray cells beyond its tables, or save it as .xlsx or CSV"
    );
    io::Error::new(ErrorKind::FileTooLarge, reason)
}

fn too_much_text() -> io::Error {
    let reason = format!("it has more than {} MiB of text: save its sheet as CSV", MAX_TEXT_BYTES >> 20);
    io::Error::new(ErrorKind::FileTooLarge, reason)
}

/// Rejects the `content.xml` of an `.ods` file that exceeds the limits.
pub(super) fn check_ods(mut content: impl BufRead) -> io::Result<()> {
    let mut size = OdsSize::default();
    let mut piece = Vec::new();
    // A `<` starts a tag, because XML escapes it everywhere else.
    while content.by_ref().take(MAX_TAG_BYTES).read_until(b'<', &mut piece)? > 0 {
        size.add(&Tag::parse(&piece));
        if size.earlier_cells.saturating_add(size.sheet_cells()) > MAX_DENSE_CELLS {
            return Err(too_many_cells());
        }
        if size.text_bytes > MAX_TEXT_BYTES || piece.len() as u64 == MAX_TAG_BYTES {
            return Err(too_much_text());
        }
        piece.clear();
    }
    Ok(())
}

/// An XML tag, and the text that follows it.
struct Tag<'a> {
    /// The name, which starts with a slash in an end tag.
    name: &'a [u8],
    attributes: Vec<(&'a [u8], &'a [u8])>,
    text_bytes: u64,
}

impl<'a> Tag<'a> {
    /// Parses the bytes after one `<`, up to and including the next.
    fn parse(piece: &'a [u8]) -> Self {
        let name_end = piece.iter().position(|byte| byte.is_ascii_whitespace() || *byte == b'>');
        let (name, mut rest) = piece.split_at(name_end.unwrap_or(piece.len()));

        let mut attributes = Vec::new();
        while let Some(at) = memchr::memchr3(b'"', b'\'', b'>', rest) {
            let (before, delimiter, after) = (&rest[..at], rest[at], &rest[at + 1..]);
            rest = after;
            if delimiter == b'>' {
                break;
            }
            let Some(end) = memchr::memchr(delimiter, after) else { break };
            let key = before.trim_ascii().strip_suffix(b"=").unwrap_or_default().trim_ascii();
            attributes.push((key, &after[..end]));
            rest = &after[end + 1..];
        }
        let name = name.strip_suffix(b"/").unwrap_or(name);
        Self { name, attributes, text_bytes: rest.len().saturating_sub(1) as u64 }
    }

    fn attribute(&self, name: &[u8]) -> Option<&'a [u8]> {
        self.attributes.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
    }

    /// The number in an attribute, which is 1 by default. An unreadable one counts as the largest.
    fn count(&self, name: &[u8]) -> u64 {
        let parse = |text| str::from_utf8(text).ok()?.parse().ok();
        self.attribute(name).map_or(1, |text| parse(text).unwrap_or(u32::MAX)).into()
    }

    fn has_value(&self) -> bool {
        let is_value =
            |key: &[u8]| key.ends_with(b"value") || key.ends_with(b":value-type") || key == b"table:formula";
        self.attributes.iter().any(|(key, _)| is_value(key))
    }
}

/// The size of the part of an `.ods` file that has been read.
#[derive(Default)]
struct OdsSize {
    /// The cells of the sheets before the current one.
    earlier_cells: u64,
    text_bytes: u64,
    /// The rows from the sheet's first value, and the columns from its left edge, up to its last value.
    height: u64,
    width: u64,
    /// The rows since the first value, and the columns of the current row, including the empty ones at the end.
    rows: u64,
    columns: u64,
    row_repeats: u64,
    /// How often the current cell's text is copied. Zero if it has no value.
    copies: u64,
}

impl OdsSize {
    fn sheet_cells(&self) -> u64 {
        self.height.saturating_mul(self.width)
    }

    fn add(&mut self, tag: &Tag<'_>) {
        let mut text_bytes = tag.text_bytes;
        match tag.name {
            b"/table:table" => {
                let earlier_cells = self.earlier_cells + self.sheet_cells();
                *self = Self { earlier_cells, text_bytes: self.text_bytes, ..Self::default() };
            }
            b"table:table-row" => {
                self.row_repeats = tag.count(b"table:number-rows-repeated").max(1);
                self.rows = self.row_repeats + if self.height == 0 { 0 } else { self.rows };
                self.columns = 0;
            }
            b"table:table-cell" | b"table:covered-table-cell" => {
                let repeats = tag.count(b"table:number-columns-repeated");
                self.columns += repeats;
                self.copies = 0;
                if tag.has_value() {
                    self.copies = repeats * self.row_repeats;
                    self.height = self.rows;
                    self.width = self.width.max(self.columns);
                }
                let stored: [&[u8]; 4] =
                    [b"office:string-value", b"office:date-value", b"office:time-value", b"table:formula"];
                text_bytes +=
                    stored.iter().filter_map(|key| tag.attribute(key)).map(<[u8]>::len).sum::<usize>() as u64;
            }
            b"/table:table-cell" | b"/table:covered-table-cell" => self.copies = 0,
            b"text:s" => text_bytes += tag.count(b"text:c"),
            b"text:p" | b"text:tab" | b"text:line-break" => text_bytes += 1,
            _ => {}
        }
        self.text_bytes = self.text_bytes.saturating_add(text_bytes.saturating_mul(self.copies));
    }
}
