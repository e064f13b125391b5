//! What a format reads from a file: text, lines, a worksheet or bytes.

use streamkeeper_text::Charset;

use super::workbook::SheetName;

/// How a format reads a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// Text, with the charset to use if it has no byte order mark.
    Text(Charset),
    /// Like `Text`, but lines may end with CR alone.
    Lines(Charset),
    /// The text of this sheet of a workbook.
    Sheet(SheetName),
    /// Raw bytes.
    Bytes,
}

impl Content {
    /// The charset, if the content is text.
    pub fn charset(self) -> Option<Charset> {
        match self {
            Self::Text(charset) | Self::Lines(charset) => Some(charset),
            Self::Sheet(_) => Some(Charset::UTF_8),
            Self::Bytes => None,
        }
    }

    /// The selected sheet, if the content is from a workbook.
    pub(crate) fn sheet(self) -> Option<SheetName> {
        if let Self::Sheet(name) = self { Some(name) } else { None }
    }
}
