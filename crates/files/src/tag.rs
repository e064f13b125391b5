//! Compares the [tags](crate::metadata::PathMetadata::tag) of remote files.
//!
//! An object's tag is its ETag. A file in HDFS can grow, so its tag also names its inode:
//! `MODIFIED-LENGTH@INODE` in hexadecimal, followed by `+` if a reader has found it open for writing.
//! Checkpoints store tags, and those of release 0.2.0 end before the `@`.

/// Marks the tag of a file that is open for writing.
pub(crate) const GROWING_SUFFIX: char = '+';

struct HdfsTag<'a> {
    time_and_length: &'a str,
    length: u64,
    inode: u64,
}

impl<'a> HdfsTag<'a> {
    fn parse(tag: &'a str) -> Option<Self> {
        let (time_and_length, inode) = tag.trim_end_matches(GROWING_SUFFIX).split_once('@')?;
        let length = u64::from_str_radix(time_and_length.split_once('-')?.1, 16).ok()?;
        Some(Self { time_and_length, length, inode: u64::from_str_radix(inode, 16).ok()? })
    }
}

/// Whether a file with the tag `current` still begins with the bytes that it had under the tag `earlier`.
pub fn continues(earlier: &str, current: &str) -> bool {
    match (HdfsTag::parse(earlier), HdfsTag::parse(current)) {
        // A copy that preserves the modification time counts as the same file.
        (Some(earlier), Some(current)) => {
            earlier.time_and_length == current.time_and_length
                || (earlier.inode == current.inode && earlier.length <= current.length)
        }
        (None, Some(current)) => earlier == current.time_and_length,
        _ => earlier == current,
    }
}

/// Whether a writer had the file open when it was opened for reading.
pub fn is_growing(tag: &str) -> bool {
    tag.ends_with(GROWING_SUFFIX) && HdfsTag::parse(tag).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appended_file_continues_but_a_replaced_or_truncated_one_does_not() {
        for (earlier, current, expected) in [
            ("1-a@7+", "2-1f@7", true),
            ("1-a@7", "2-a@8", false),
            ("1-a@7", "2-9@7", false),
            ("1-a", "1-a@7", true),
            ("1-a", "2-a@7", false),
            ("\"1-2\"", "\"1-2\"", true),
            ("\"1-2\"", "\"1-3\"", false),
        ] {
            assert_eq!(continues(earlier, current), expected, "{earlier} {current}");
        }
        assert!(is_growing("1-a@7+") && !is_growing("1-a@7") && !is_growing("CJ+"));
    }
}
