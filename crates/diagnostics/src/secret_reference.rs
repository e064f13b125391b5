//! Secret references: `${file:PATH}` and `${env:NAME}` stand for a secret that is stored elsewhere.
//!
//! Invariant: options, plans and documents hold only the reference. A client [resolves](resolve) it each time it
//! authenticates, and no error quotes the value.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::{env, fmt, fs};

use parking_lot::RwLock;

/// The configuration key of [`Allowlist::directories`].
pub const DIRECTORIES_KEY: &str = "security.references.directories";
/// The configuration key of [`Allowlist::variables`].
pub const VARIABLES_KEY: &str = "security.references.variables";

/// Maximum size of a secret, in bytes.
pub const MAX_SECRET_BYTES: u64 = 64 * 1024;

/// The location of a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecretReference<'a> {
    /// The content of a file, without its trailing newline.
    File(&'a Path),
    /// The value of an environment variable.
    Env(&'a str),
}

impl fmt::Display for SecretReference<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "${{file:{}}}", path.display()),
            Self::Env(name) => write!(f, "${{env:{name}}}"),
        }
    }
}

impl<'a> SecretReference<'a> {
    /// Parses a text that consists of one reference.
    pub fn parse(text: &'a str) -> Option<Self> {
        let location = text.strip_prefix("${")?.strip_suffix('}')?;
        Self::from_location(location).filter(|_| !location.contains('}'))
    }

    /// Parses the value of a setting that takes only references, and therefore needs no braces.
    pub fn from_setting(value: &'a str) -> Option<Self> {
        Self::parse(value.trim()).or_else(|| Self::from_location(value.trim()))
    }

    fn from_location(location: &'a str) -> Option<Self> {
        match location.split_once(':')? {
            (_, "") => None,
            ("file", path) => Some(Self::File(Path::new(path))),
            ("env", name) => Some(Self::Env(name)),
            _ => None,
        }
    }

    /// Reads the secret regardless of the [`Allowlist`], for a reference in the process's own settings.
    ///
    /// # Errors
    /// If the file or variable is missing, is not UTF-8, or is too long.
    pub fn read(self) -> io::Result<String> {
        let path = match self {
            Self::File(path) => path,
            Self::Env(name) => {
                return env::var(name)
                    .map_err(|_| invalid(format!("environment variable {name} is not set, or not UTF-8")));
            }
        };

        let mut text = streamkeeper_text::read_file(path, MAX_SECRET_BYTES).map_err(|error| {
            let reason = match error.kind() {
                ErrorKind::FileTooLarge => format!("it is longer than {MAX_SECRET_BYTES} bytes"),
                // Replace the error, which could quote part of the secret.
                ErrorKind::InvalidData => "the text is not UTF-8: save it as UTF-8".to_owned(),
                _ => error.to_string(),
            };
            invalid(format!("file {}: {reason}", path.display()))
        })?;
        if let Some(line) = text.strip_suffix('\n') {
            text.truncate(line.strip_suffix('\r').unwrap_or(line).len());
        }
        Ok(text)
    }
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

/// The files and variables that references in SQL and pipeline files may read.
#[derive(Debug, Clone, Default)]
pub struct Allowlist {
    /// Directories, with their subdirectories.
    pub directories: Vec<PathBuf>,
    /// Variable names. A trailing `*` matches any suffix.
    pub variables: Vec<String>,
}

impl Allowlist {
    /// Checks a reference as it is written. That needs no access, so the result reveals no other file's existence.
    fn check(&self, reference: SecretReference<'_>) -> io::Result<()> {
        let (is_allowed, remedy) = match reference {
            SecretReference::Env(name) => {
                let matches = |allowed: &String| {
                    allowed.strip_suffix('*').map_or(allowed == name, |prefix| name.starts_with(prefix))
                };
                (self.variables.iter().any(matches), format!("add the variable to {VARIABLES_KEY}"))
            }
            SecretReference::File(path)
                if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) =>
            {
                return Err(not_allowed(reference, "write an absolute path without `..`"));
            }
            SecretReference::File(path) => (
                self.directories.iter().any(|directory| path.starts_with(directory)),
                format!("add its directory to {DIRECTORIES_KEY}"),
            ),
        };
        if is_allowed {
            return Ok(());
        }
        Err(not_allowed(reference, &format!("{remedy} of all JobManagers and TaskManagers")))
    }

    fn read(&self, reference: SecretReference<'_>) -> io::Result<String> {
        self.check(reference)?;
        let SecretReference::File(path) = reference else { return reference.read() };

        // Follow links at each read, because Kubernetes rotates a secret by replacing a link.
        let target =
            fs::canonicalize(path).map_err(|error| invalid(format!("file {}: {error}", path.display())))?;
        let mut directories =
            self.directories.iter().filter_map(|directory| fs::canonicalize(directory).ok());
        if !directories.any(|directory| target.starts_with(directory)) {
            return Err(not_allowed(reference, &format!("a symbolic link leads out of {DIRECTORIES_KEY}")));
        }
        // Opening a pipe would block the task.
        if !target.is_file() {
            return Err(not_allowed(reference, "it is not a regular file"));
        }
        SecretReference::File(&target).read()
    }
}

fn not_allowed(reference: SecretReference<'_>, reason: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, format!("the reference {reference} is not allowed: {reason}"))
}

/// `None` in a process that runs only its own user's statements.
static ALLOWLIST: RwLock<Option<Allowlist>> = RwLock::new(None);

/// Limits the references that this process [resolves](resolve). A cluster's processes call it at startup.
pub fn restrict(allowlist: Allowlist) {
    *ALLOWLIST.write() = Some(allowlist);
}

fn allowlist() -> Option<Allowlist> {
    ALLOWLIST.read().clone()
}

/// The references in a text, with their positions.
fn references(text: &str) -> impl Iterator<Item = (Range<usize>, SecretReference<'_>)> {
    let mut previous_end = 0;
    text.match_indices("${").filter_map(move |(start, _)| {
        let end = start + text[start..].find('}')? + 1;
        let reference = SecretReference::parse(&text[start..end]).filter(|_| start >= previous_end)?;
        previous_end = end;
        Some((start..end, reference))
    })
}

/// Whether a text consists of one reference, and so is no secret itself.
pub fn is_reference(text: &str) -> bool {
    SecretReference::parse(text).is_some()
}

/// Whether a text contains a reference.
pub fn has_references(text: &str) -> bool {
    references(text).next().is_some()
}

/// Checks the references in a text against this process's [`Allowlist`], without reading them.
///
/// # Errors
/// If a reference is not allowed.
pub fn check_allowed(text: &str) -> io::Result<()> {
    references(text).try_for_each(|(_, reference)| allowlist().map_or(Ok(()), |list| list.check(reference)))
}

/// Replaces the references in a text with their current values. References within those values stay as they are.
///
/// # Errors
/// If a reference is not allowed, or cannot be read.
pub fn resolve(text: &str) -> io::Result<Cow<'_, str>> {
    let mut resolved = String::new();
    let mut copied_end = 0;
    for (range, reference) in references(text) {
        let value = allowlist().map_or_else(|| reference.read(), |list| list.read(reference));
        let value =
            value.map_err(|error| io::Error::new(error.kind(), format!("cannot read a secret: {error}")))?;
        resolved.push_str(&text[copied_end..range.start]);
        resolved.push_str(&value);
        copied_end = range.end;
    }
    Ok(if copied_end == 0 { Cow::Borrowed(text) } else { Cow::Owned(resolved + &text[copied_end..]) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_and_variables_in_braces_are_references() {
        let found = |text| Vec::from_iter(references(text).map(|(_, reference)| reference.to_string()));
        assert_eq!(found("a${env:A}:${x}${file:/b c}${env:}${env:C"), ["${env:A}", "${file:/b c}"]);
        assert_eq!(found("${file:${env:A}}"), ["${file:${env:A}"]);
        assert!(!is_reference("${env:A}x${env:B}") && !is_reference("env:A"));
        assert_eq!(SecretReference::from_setting(" env:A"), SecretReference::from_setting("${env:A}"));
    }

    #[cfg(unix)]
    #[test]
    fn allowlist_permits_only_files_within_its_directories() {
        let root = env::temp_dir().join(format!("secret-references-{}", std::process::id()));
        let (allowed, other) = (root.join("secrets"), root.join("secrets-other"));
        for directory in [&allowed, &other] {
            fs::create_dir_all(directory).unwrap();
            fs::write(directory.join("a"), "${env:HOME}\r\n").unwrap();
        }
        std::os::unix::fs::symlink("a", allowed.join("inside")).unwrap();
        std::os::unix::fs::symlink(other.join("a"), allowed.join("outside")).unwrap();

        let list = Allowlist { directories: vec![allowed.clone()], variables: vec!["SHOP_*".into()] };
        let read = |path: PathBuf| list.read(SecretReference::File(&path)).map_err(|error| error.kind());
        assert_eq!(read(allowed.join("inside")).as_deref(), Ok("${env:HOME}"));
        assert_eq!(read(allowed.join("missing")), Err(ErrorKind::InvalidData));
        for path in ["outside", "../secrets-other/a", "../secrets-other/missing", "."] {
            assert_eq!(read(allowed.join(path)), Err(ErrorKind::PermissionDenied), "{path}");
        }
        assert_eq!(read(other.join("a")), Err(ErrorKind::PermissionDenied));
        assert!(list.check(SecretReference::Env("SHOP_A")).is_ok());
        assert!(list.check(SecretReference::Env("SHOP")).is_err());
        fs::remove_dir_all(root).unwrap();
    }
}
