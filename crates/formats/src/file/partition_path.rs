//! Partition values in directory names, escaped as in Flink and Hive: `city=Rome`.

use percent_encoding::percent_encode_byte;
use streamkeeper_net::form::decode_component;

/// Flink's name for the partition of rows with a NULL value.
pub const DEFAULT_PARTITION: &str = "__DEFAULT_PARTITION__";

/// Percent-encodes the bytes that are special to file systems or path parsers: `:` becomes `%3A`.
pub fn escaped(text: &str) -> String {
    let is_plain = |c: char| !c.is_ascii_control() && !"\"#%'*/:=?\\{}[]^".contains(c);
    // An `AsciiSet` would also escape all non-ASCII characters.
    let escape_char =
        |c: char| if is_plain(c) { c.to_string() } else { percent_encode_byte(c as u8).to_owned() };
    text.chars().map(escape_char).collect()
}

pub fn unescaped(text: &str) -> String {
    String::from_utf8_lossy(&decode_component(text)).into_owned()
}
