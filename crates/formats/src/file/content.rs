//! What a format reads from a file: text, lines, a worksheet or bytes.

use streamkeeper_text::Charset;

use super::workbook::SheetName;

/// How a format reads a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// Characters. If they are no Unicode, they are in this encoding.
    Text(Charset),
    /// The same, of a file whose lines may end with CR alone.
    Lines(Charset),
    /// The text of this sheet of a workbook.
    Sheet(SheetName),
    /// Bytes as they are.
    Bytes,
}

impl Content {
    /// How its characters are encoded, if it has some.
    pub fn charset(self) -> Option<Charset> {
        match self {
            Self::Text(charset) | Self::Lines(charset) => Some(charset),
            Self::Sheet(_) => Some(Charset::UTF_8),
            Self::Bytes => None,
        }
    }

    /// The sheet that is meant, if it is a workbook's.
    pub(crate) fn sheet(self) -> Option<SheetName> {
        if let Self::Sheet(name) = self { Some(name) } else { None }
    }
}
