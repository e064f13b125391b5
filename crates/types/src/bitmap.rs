//! Formats bitmaps as text: `{1,3,4294967295}`.

use std::fmt::Write as _;

use roaring::RoaringBitmap;

/// Formats a bitmap in Roaring's portable serialization as its ascending members.
pub fn bitmap_text(bytes: &[u8]) -> String {
    let bitmap = RoaringBitmap::deserialize_from(bytes).unwrap_or_default();

    let mut text = String::from("{");
    for (index, number) in bitmap.iter().enumerate() {
        let separator = if index == 0 { "" } else { "," };
        let _ = write!(text, "{separator}{number}");
    }
    text.push('}');
    text
}
