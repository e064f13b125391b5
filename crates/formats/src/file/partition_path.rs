//! Partition values in directory names, escaped as in Flink and Hive: `city=Rome`.

/// Flink's name for the partition of rows with a NULL value.
pub const DEFAULT_PARTITION: &str = "__DEFAULT_PARTITION__";

/// Bytes that a file system or a reader of paths could take for something else are written as `%3A`.
pub fn escaped(text: &str) -> String {
    let is_plain = |c: char| !c.is_ascii_control() && !"\"#%'*/:=?\\{}[]^".contains(c);
    let one = |c: char| if is_plain(c) { c.to_string() } else { format!("%{:02X}", u32::from(c)) };
    text.chars().map(one).collect()
}

pub fn unescaped(text: &str) -> String {
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
    while let Some((first, after)) = rest.split_first() {
        let code = after.get(..2).and_then(|digits| std::str::from_utf8(digits).ok());
        match code.and_then(|digits| u8::from_str_radix(digits, 16).ok()).filter(|_| *first == b'%') {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[2..];
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
