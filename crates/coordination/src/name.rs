//! The rules for znode names.

/// Validates a znode name against ZooKeeper's rules and a limit of 128 bytes.
///
/// # Errors
/// Describes why the name is invalid.
pub(crate) fn check_name(name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Err("a name is empty".into());
    }
    if name.len() > 128 {
        return Err(format!("a name has {} bytes; the limit is 128", name.len()));
    }
    if name == "." || name == ".." {
        return Err("`.` and `..` are not valid names".into());
    }

    check_characters(name)
}

/// Checks that a znode's name can have all of these characters.
pub(crate) fn check_characters(name: &str) -> Result<(), String> {
    // ZooKeeper checks UTF-16 code units and rejects surrogates, which excludes everything above U+FFFF.
    let is_forbidden =
        |c: char| c == '/' || c.is_control() || matches!(c, '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..);
    match name.chars().find(|c| is_forbidden(*c)) {
        Some(c) => Err(format!("{c:?} is not allowed in a name")),
        None => Ok(()),
    }
}
