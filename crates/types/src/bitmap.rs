//! Formats bitmaps as text: `{1,3,4294967295}`.

use roaring::RoaringBitmap;

/// Formats a bitmap in Roaring's portable serialization as its ascending members.
pub fn bitmap_text(bytes: &[u8]) -> String {
    let bitmap = RoaringBitmap::deserialize_from(bytes).unwrap_or_default();
    let numbers: Vec<String> = bitmap.iter().map(|number| number.to_string()).collect();
    format!("{{{}}}", numbers.join(","))
}
