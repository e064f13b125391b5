//! Validates znode paths, like ZooKeeper's `PathUtils.validatePath`.

/// Whether `path` is a valid znode path. It must be absolute, with no empty, `.` or `..` component and no
/// trailing slash. It must not contain control characters, or code points from the surrogate, private use and
/// specials ranges. Code points above U+FFFF are invalid too, because Java stores them as surrogates.
#[inline]
pub fn is_valid(path: &str) -> bool {
    is_well_formed(path) && path.chars().all(is_valid_char)
}

/// Like [`is_valid`], but accepts all characters.
#[inline]
pub fn is_well_formed(path: &str) -> bool {
    let Some(rest) = path.strip_prefix('/') else { return false };
    rest.is_empty() || rest.split('/').all(|name| !matches!(name, "" | "." | ".."))
}

#[inline]
fn is_valid_char(c: char) -> bool {
    match u32::from(c) {
        c @ ..=0x7e => c > 0x1f,
        c => !matches!(c, 0x7f..=0x9f | 0xd800..=0xf8ff | 0xfff0..),
    }
}

/// Splits a path into its parent (empty for children of the root) and its last component.
#[inline]
pub fn split(path: &str) -> Option<(&str, &str)> {
    path.rsplit_once('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_validated_as_in_zookeeper() {
        for path in ["/", "/a", "/a/b.c", "/...", "/a/..b", "/ä ö", "/\u{fff}"] {
            assert!(is_valid(path), "{path:?}");
        }
        let invalid = [
            "",
            "a",
            "/a/",
            "//a",
            "/a//b",
            "/.",
            "/a/./b",
            "/..",
            "/a/..",
            "/a\0",
            "/\u{1f}",
            "/\u{7f}",
            "/\u{e000}",
            "/\u{fffd}",
            "/😀",
        ];
        for path in invalid {
            assert!(!is_valid(path), "{path:?}");
        }
    }
}
