//! Parses object store paths, such as `s3://bucket/key`, with the schemes of Flink's file system plugins.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use object_store::path::Path as Key;

/// An object storage service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Service {
    S3,
    Gcs,
    Azure,
    Hdfs,
}

const SCHEMES: [(&str, Service); 10] = [
    ("s3://", Service::S3),
    ("s3a://", Service::S3),
    ("s3p://", Service::S3),
    ("gs://", Service::Gcs),
    ("abfs://", Service::Azure),
    ("abfss://", Service::Azure),
    ("wasb://", Service::Azure),
    ("wasbs://", Service::Azure),
    ("hdfs://", Service::Hdfs),
    // Flink prints `hdfs:///path` in this form.
    ("hdfs:/", Service::Hdfs),
];

/// The service that stores a path; `None` for a local path.
pub(crate) fn service(path: &Path) -> Option<Service> {
    let text = path.to_str()?;
    SCHEMES.into_iter().find(|(scheme, _)| text.starts_with(scheme)).map(|(_, service)| service)
}

/// Whether a path is in Azure, where unfinished uploads cannot be listed.
pub fn is_azure(path: impl AsRef<Path>) -> bool {
    service(path.as_ref()) == Some(Service::Azure)
}

/// Whether a path is in an object store.
pub fn is_remote(path: impl AsRef<Path>) -> bool {
    split_remote_path(path.as_ref()).is_some()
}

/// Splits a remote path into its scheme, bucket and key.
fn split_remote_path(path: &Path) -> Option<(&str, &str, &str)> {
    let text = path.to_str()?;
    let (scheme, _) = SCHEMES.into_iter().find(|(scheme, _)| text.starts_with(scheme))?;
    let rest = &text[scheme.len()..];
    if !scheme.ends_with("//") {
        return Some((scheme.trim_end_matches('/'), "", rest));
    }
    let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
    Some((&text[..scheme.len()], bucket, key))
}

/// Parses a remote path into a bucket, and a key or key prefix.
pub(crate) fn parse(path: &Path) -> io::Result<(&str, Key)> {
    let invalid_path =
        |why: &str| io::Error::new(ErrorKind::InvalidInput, format!("{}: {why}", path.display()));
    let (_, bucket, key) =
        split_remote_path(path).ok_or_else(|| invalid_path("it is not an object store path"))?;
    if bucket.is_empty() && service(path) != Some(Service::Hdfs) {
        return Err(invalid_path("a bucket must follow the scheme, as in s3://bucket/path"));
    }
    let key =
        Key::parse(key).map_err(|_| invalid_path("a name between two `/` must not be empty, `.` or `..`"))?;
    Ok((bucket, key))
}

/// Whether both paths are objects in the same bucket.
pub fn is_same_bucket(one: &Path, other: &Path) -> bool {
    service(one) == service(other)
        && split_remote_path(one)
            .zip(split_remote_path(other))
            .is_some_and(|((_, one, _), (_, other, _))| one == other)
}

/// The path of another key in the bucket of `path`.
pub(crate) fn sibling_path(path: &Path, key: &str) -> PathBuf {
    let (scheme, bucket, _) = split_remote_path(path).unwrap_or_default();
    format!("{scheme}{bucket}/{key}").into()
}

/// Makes a path absolute. An object's path already is.
///
/// # Errors
/// When the current directory cannot be determined.
pub fn absolute(path: &Path) -> io::Result<PathBuf> {
    if is_remote(path) { Ok(path.to_owned()) } else { std::path::absolute(path) }
}

/// Whether a path is absolute or remote.
pub fn is_absolute(path: &Path) -> bool {
    path.is_absolute() || is_remote(path)
}

/// Formats a path as a URI. A local path gets the scheme `file:`, as in Flink.
pub fn uri(path: &str) -> String {
    if is_remote(path) { path.to_owned() } else { format!("file:{path}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_path_is_parsed_into_bucket_and_key() {
        let parsed = |path: &str| {
            parse(Path::new(path)).map(|(bucket, key)| format!("{bucket}|{key}")).map_err(|e| e.to_string())
        };

        assert_eq!(parsed("s3://b/a b/dt=08%3A00/x").unwrap(), "b|a b/dt=08%3A00/x");
        assert_eq!(parsed("s3a://b").unwrap(), "b|");
        assert_eq!(parsed("s3://b/c/").unwrap(), "b|c");
        assert!(parsed("s3:///c").unwrap_err().contains("a bucket must follow"));
        assert!(parsed("s3://b/c/../d").unwrap_err().contains("`..`"));
        assert!(!is_remote("/s3://b") && !is_remote("s3/b") && !is_remote("file:///b"));

        assert_eq!(parsed("abfss://c@a.dfs.core.windows.net/d").unwrap(), "c@a.dfs.core.windows.net|d");
        assert_eq!(parsed("hdfs://host:1/a").unwrap(), "host:1|a");
        for in_default_hdfs in ["hdfs:///a/b", "hdfs:/a/b"] {
            assert_eq!(parsed(in_default_hdfs).unwrap(), "|a/b");
            assert_eq!(sibling_path(Path::new(in_default_hdfs), "a/b").to_str(), Some(in_default_hdfs));
        }
        assert!(!is_same_bucket(Path::new("gs://b/c"), Path::new("s3://b/c")));

        let joined = Path::new("s3://b/c").join("d");
        assert_eq!((joined.to_str(), joined.parent()), (Some("s3://b/c/d"), Some(Path::new("s3://b/c"))));
        assert_eq!(sibling_path(&joined, "e/f"), Path::new("s3://b/e/f"));
        assert!(is_absolute(&joined) && absolute(&joined).unwrap() == joined);
        assert_eq!([uri("s3://b/c"), uri("/c")], ["s3://b/c", "file:/c"]);
    }
}
