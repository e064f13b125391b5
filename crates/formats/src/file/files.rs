//! Lists the files that a `path` refers to: a file, a directory (recursively) or a glob, locally or in S3.
//!
//! As in Flink, files and directories whose names start with `.` or `_` are hidden, so uncommitted output is
//! never read.

use std::io;
use std::path::{Component, Path, PathBuf};

use streamkeeper_dataflow::checkpoint::location::without_scheme;
use streamkeeper_dataflow::config::foreign_scheme;
use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;
use streamkeeper_files::path::{absolute, is_remote};
use streamkeeper_types::ConnectorError;
use wildmatch::WildMatch;

use super::zip;

/// A file to read, with its size in bytes when it was listed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputFile {
    pub path: PathBuf,
    pub length: u64,
}

/// Resolves an absolute path, a path relative to `base_dir`, or a `file:` URI. An S3 URI is returned
/// unchanged.
pub fn local_path(text: &str, base_dir: &Path) -> Result<PathBuf, ConnectorError> {
    if is_remote(text) {
        return Ok(PathBuf::from(text));
    }
    if let Some(scheme) = foreign_scheme(text) {
        return Err(ConnectorError::invalid(format!(
            "Could not find a file system implementation for scheme '{scheme}' (path '{text}'). Use a \
             local path, or a file://, s3://, gs://, abfs:// or hdfs:// URI"
        )));
    }
    Ok(base_dir.join(without_scheme(text)))
}

/// Lists all files below `path`, sorted by name. The path itself must exist.
pub fn list(path: &Path) -> Result<Vec<InputFile>, ConnectorError> {
    if is_remote(path) {
        return list_remote(path);
    }
    let mut files = Vec::new();
    match std::fs::metadata(path) {
        Ok(meta) if meta.is_dir() => walk(path, &mut files)?,
        Ok(meta) => files.push(InputFile { path: path.to_owned(), length: meta.len() }),
        Err(e) if e.kind() == io::ErrorKind::NotFound && is_glob(path) => {
            glob(path, &mut files)?;
            if files.is_empty() {
                return Err(ConnectorError::invalid(format!("no file matches {}", path.display())));
            }
        }
        Err(_) if zip::is_archive_member(path) => files.push(InputFile { path: path.to_owned(), length: 1 }),
        Err(e) => return Err(io_error("cannot read", path, e)),
    }
    files = expand_archives(files);
    files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(files)
}

/// Replaces each archive that contains several files with those files.
fn expand_archives(files: Vec<InputFile>) -> Vec<InputFile> {
    let mut all = Vec::with_capacity(files.len());
    for file in files {
        let is_archive = file.path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("zip"));
        // Ignore a listing error: an invalid archive is reported when it is read.
        let members = if is_archive { zip::list(&file.path).unwrap_or_default() } else { Vec::new() };
        if members.is_empty() {
            all.push(file);
        }
        all.extend(members.into_iter().map(|(path, length)| InputFile { path, length }));
    }
    all
}

/// Checks that `path` has something to read. S3 paths are not listed, because a listing may have many pages
/// and every process of a job plans it.
pub fn check(path: &Path) -> Result<(), ConnectorError> {
    let checked = match is_remote(path) {
        false => return list(path).map(drop),
        true if is_glob(path) => disk::check_remote(path),
        true => disk::about(path).map(drop),
    };
    checked.map_err(|e| io_error("cannot read", path, e))
}

/// Like [`list`], for an object store, where a directory is a key prefix.
fn list_remote(path: &Path) -> Result<Vec<InputFile>, ConnectorError> {
    let is_pattern = match disk::about(path) {
        Ok(about) if about.kind == Kind::File => {
            return Ok(vec![InputFile { path: path.to_owned(), length: about.length }]);
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound && is_glob(path) => true,
        found => found.map(|_| false).map_err(|e| io_error("cannot read", path, e))?,
    };

    let literal_prefix = path.ancestors().find(|ancestor| !is_pattern || !is_glob(ancestor)).unwrap_or(path);
    let components: Vec<_> = path.iter().map(|name| name.to_string_lossy()).collect();
    let is_match = |found: &Path| {
        let names: Vec<_> = found.iter().map(|name| name.to_string_lossy()).collect();
        let component_matches = |(at, name): (usize, &std::borrow::Cow<'_, str>)| match components.get(at) {
            Some(pattern) if is_pattern && pattern.contains(['*', '?']) => {
                !is_hidden(name) && WildMatch::new(pattern).matches(name)
            }
            Some(pattern) => pattern == name,
            None => !is_hidden(name),
        };
        names.len() >= components.len() && names.iter().enumerate().all(component_matches)
    };

    let found = disk::all_below(literal_prefix).map_err(|e| io_error("cannot list", literal_prefix, e))?;
    let files: Vec<InputFile> = found
        .into_iter()
        .filter(|(path, _)| is_match(path))
        .map(|(path, about)| InputFile { path, length: about.length })
        .collect();
    if is_pattern && files.is_empty() {
        return Err(ConnectorError::invalid(format!("no file matches {}", path.display())));
    }
    Ok(files)
}

/// Whether reading `path` would include files in `directory`.
pub fn would_read(path: &Path, directory: &Path) -> bool {
    let names = |path: &Path| -> Vec<String> {
        let absolute_path = absolute(path).unwrap_or_else(|_| path.to_owned());
        absolute_path.iter().map(|name| name.to_string_lossy().into_owned()).collect()
    };
    let patterns = names(path);
    let found = names(directory);
    let fits = |(at, name): (usize, &String)| match patterns.get(at) {
        Some(pattern) => WildMatch::new(pattern).matches(name),
        None => !is_hidden(name),
    };
    found.len() >= patterns.len() && found.iter().enumerate().all(fits)
}

fn io_error(action: &'static str, path: &Path, reason: io::Error) -> ConnectorError {
    ConnectorError::Io { action, path: path.display().to_string(), reason }
}

fn is_hidden(name: &str) -> bool {
    name.starts_with(['.', '_'])
}

/// The maximum number of files that [`visible`] counts in a directory.
pub const MAX_COUNTED: usize = 10_000;

/// The number of non-hidden files in a directory, and the name of one; `None` if there are none.
pub fn visible(directory: &Path) -> Option<(usize, String)> {
    if is_remote(directory) {
        let mut names =
            disk::list(directory).ok()?.into_iter().map(|(name, _)| name).filter(|n| !is_hidden(n));
        return Some((names.clone().count().min(MAX_COUNTED), names.next()?));
    }
    let names = std::fs::read_dir(directory).ok()?.flatten().map(|entry| entry.file_name());
    let mut names = names.map(|name| name.to_string_lossy().into_owned()).filter(|name| !is_hidden(name));
    let first = names.next()?;
    Some((1 + names.take(MAX_COUNTED - 1).count(), first))
}

fn walk(directory: &Path, files: &mut Vec<InputFile>) -> Result<(), ConnectorError> {
    let entries =
        std::fs::read_dir(directory).map_err(|e| io_error("cannot list directory", directory, e))?;
    for entry in entries {
        let entry = entry.map_err(|e| io_error("cannot list directory", directory, e))?;
        if is_hidden(&entry.file_name().to_string_lossy()) {
            continue;
        }
        add_path(entry.path(), files)?;
    }
    Ok(())
}

/// Adds a file, or the files below a directory.
fn add_path(path: PathBuf, files: &mut Vec<InputFile>) -> Result<(), ConnectorError> {
    let meta = std::fs::metadata(&path).map_err(|e| io_error("cannot read", &path, e))?;
    if meta.is_dir() {
        return walk(&path, files);
    }
    files.push(InputFile { path, length: meta.len() });
    Ok(())
}

pub fn is_glob(path: &Path) -> bool {
    path.to_string_lossy().contains(['*', '?'])
}

/// Expands `*` and `?` within the components of a path. A matching directory is listed recursively.
fn glob(pattern: &Path, files: &mut Vec<InputFile>) -> Result<(), ConnectorError> {
    let mut found = vec![PathBuf::new()];
    for component in pattern.components() {
        let Component::Normal(name) = component else {
            found.iter_mut().for_each(|path| path.push(component));
            continue;
        };
        let name = name.to_string_lossy();
        // A file with this literal name takes precedence over the pattern.
        if !name.contains(['*', '?']) || found.iter().any(|path| path.join(name.as_ref()).exists()) {
            found.iter_mut().for_each(|path| path.push(name.as_ref()));
            found.retain(|path| path.exists());
            continue;
        }

        let matcher = WildMatch::new(&name);
        let mut next = Vec::new();
        for directory in &found {
            // List the current directory for the empty path that a relative pattern starts with.
            let listed = if directory.as_os_str().is_empty() { Path::new(".") } else { directory };
            if !listed.is_dir() {
                continue;
            }
            let entries =
                std::fs::read_dir(listed).map_err(|e| io_error("cannot list directory", listed, e))?;
            for entry in entries {
                let entry = entry.map_err(|e| io_error("cannot list directory", directory, e))?;
                let file_name = entry.file_name();
                let file_name = file_name.to_string_lossy();
                if !is_hidden(&file_name) && matcher.matches(&file_name) {
                    next.push(directory.join(entry.file_name()));
                }
            }
        }
        found = next;
    }

    found.into_iter().try_for_each(|path| add_path(path, files))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_is_sorted_by_name_and_omits_hidden_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("b/c")).unwrap();
        std::fs::create_dir_all(dir.path().join("_tmp")).unwrap();
        for name in ["b/c/2.csv", "a.csv", "b/1.csv", ".hidden", "_SUCCESS", "_tmp/x.csv", "z.txt"] {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }

        let names = |path: PathBuf| -> Vec<String> {
            let files = list(&path).unwrap();
            files.iter().map(|f| f.path.strip_prefix(dir.path()).unwrap().display().to_string()).collect()
        };
        assert_eq!(names(dir.path().to_owned()), ["a.csv", "b/1.csv", "b/c/2.csv", "z.txt"]);
        assert_eq!(names(dir.path().join("*.csv")), ["a.csv"]);
        assert_eq!(names(dir.path().join("?/?.csv")), ["b/1.csv"]);
        assert_eq!(names(dir.path().join("b/1.csv")), ["b/1.csv"]);

        let missing = list(&dir.path().join("nope")).unwrap_err().to_string();
        assert!(missing.starts_with("cannot read /") && missing.contains("nope"), "{missing}");

        std::fs::create_dir_all(dir.path().join("was?")).unwrap();
        std::fs::create_dir_all(dir.path().join("wasn")).unwrap();
        std::fs::write(dir.path().join("was?/1.csv"), "x").unwrap();
        std::fs::write(dir.path().join("wasn/1.csv"), "x").unwrap();
        assert_eq!(
            names(dir.path().join("was?/*.csv")),
            ["was?/1.csv"],
            "a literal name takes precedence over the pattern"
        );

        // This relative pattern matches because tests run in the crate's directory.
        assert_eq!(list(Path::new("Cargo.t?ml")).unwrap()[0].path, Path::new("Cargo.toml"));
        assert!(list(&dir.path().join("*.xml")).unwrap_err().to_string().starts_with("no file matches"));
    }

    #[test]
    fn question_mark_matches_one_character_and_brackets_are_literal() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["miller.csv", "müller.csv", "mueller.csv", "a[1].csv", "a1.csv", "{a,b}.csv", "a\\b.csv"]
        {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }

        for (pattern, expected) in [
            ("m?ller.csv", &["miller.csv", "müller.csv"][..]),
            ("m??ller.csv", &["mueller.csv"]),
            ("a[1]*", &["a[1].csv"]),
            ("a[*", &["a[1].csv"]),
            ("{a,b}.**", &["{a,b}.csv"]),
            ("a\\*", &["a\\b.csv"]),
        ] {
            let files = list(&dir.path().join(pattern)).unwrap();
            let names: Vec<_> =
                files.iter().map(|file| file.path.file_name().unwrap().to_str().unwrap()).collect();
            assert_eq!(names, expected, "{pattern}");
        }
    }

    #[test]
    fn source_reads_a_directory_only_if_its_path_covers_it() {
        let read = |path: &str, directory: &str| would_read(Path::new(path), Path::new(directory));
        assert!(
            read("data", "data") && read("data", "data/bad") && read("*", "bad") && read("/a/?", "/a/b/c")
        );
        assert!(
            !read("data", "bad")
                && !read("data", "data/_bad")
                && !read("*.json", "bad")
                && !read("/a/b", "/a")
        );
        assert!(read("s3://b/data", "s3://b/data/bad") && !read("s3://b/data", "s3://b/bad"));
    }

    #[test]
    fn plain_paths_and_file_uris_resolve_to_local_paths() {
        let base = Path::new("/base");
        assert_eq!(local_path("file:///a/b", base).unwrap(), Path::new("/a/b"));
        assert_eq!(local_path("a/b", base).unwrap(), Path::new("/base/a/b"));
        assert_eq!(local_path("/a", base).unwrap(), Path::new("/a"));
        assert_eq!(local_path("file://localhost/a%20b", base).unwrap(), Path::new("/a%20b"));
        assert_eq!(local_path("s3://bucket/a", base).unwrap(), Path::new("s3://bucket/a"));
        assert!(local_path("oss://server/a", base).unwrap_err().to_string().contains("'oss'"));
    }
}
