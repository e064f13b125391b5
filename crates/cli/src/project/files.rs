//! Reads the files of a project's directory.

use std::path::Path;

use crate::Failure;
use crate::script::read_script;

/// The directory of the configuration documents, with its separator.
pub(super) const DOCUMENTS_PREFIX: &str = "config/";

/// The directory that belongs to `streamkeeper test`.
const TESTS_DIRECTORY: &str = "tests";

/// Maximum nesting of directories. It ends a loop of symbolic links.
const MAX_DEPTH: usize = 16;

/// A file of a project.
pub(super) struct SourceFile {
    /// The path within the project, with `/` as the separator.
    pub(super) path: String,
    /// The path under which errors refer to the file.
    pub(super) name: String,
    pub(super) text: String,
}

impl SourceFile {
    pub(super) fn is_document(&self) -> bool {
        self.path.starts_with(DOCUMENTS_PREFIX) && !has_extension(&self.path, &["sql"])
    }

    /// The line at which `text` first occurs, or else the first line.
    pub(super) fn line_of(&self, text: &str) -> u64 {
        line_at(&self.text, self.text.find(text).unwrap_or(0))
    }
}

/// The line of a byte offset, from 1.
pub(super) fn line_at(text: &str, offset: usize) -> u64 {
    text[..offset].matches('\n').count() as u64 + 1
}

pub(super) fn has_extension(path: &str, extensions: &[&str]) -> bool {
    let extension = Path::new(path).extension().unwrap_or_default();
    extensions.iter().any(|known| extension.eq_ignore_ascii_case(known))
}

/// Reads the files that define objects, sorted by path. Without a manifest, it reads none.
pub(super) fn read(directory: &Path) -> Result<Vec<SourceFile>, Failure> {
    let mut files = Vec::new();
    if directory.join(super::MANIFEST_FILE).exists() {
        read_directory(directory, "", &mut files)?;
    }
    files.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(files)
}

fn read_directory(directory: &Path, prefix: &str, files: &mut Vec<SourceFile>) -> Result<(), Failure> {
    let unreadable = |error| Failure::usage(format!("cannot read {}: {error}", directory.display()));
    if prefix.matches('/').count() > MAX_DEPTH {
        return Err(Failure::usage(format!(
            "{} is nested more than {MAX_DEPTH} directories deep: remove the symbolic link that loops",
            directory.display()
        )));
    }

    for entry in std::fs::read_dir(directory).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let file_name = entry.file_name().to_string_lossy().into_owned();
        let path = format!("{prefix}{file_name}");
        if file_name.starts_with('.') || path == TESTS_DIRECTORY {
            continue;
        }

        let is_json_document = path.starts_with(DOCUMENTS_PREFIX) && has_extension(&path, &["json"]);
        if entry.path().is_dir() {
            read_directory(&entry.path(), &format!("{path}/"), files)?;
        } else if is_json_document || has_extension(&path, &["sql", "yaml", "yml"]) {
            let (text, name) = read_script(Some(&entry.path()), None)?;
            files.push(SourceFile { path, name: name.unwrap_or_default(), text });
        }
    }
    Ok(())
}
