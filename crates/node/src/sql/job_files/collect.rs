//! Finds the files that a job's UDFs need on this host, and reads them.
//!
//! Jars, `python.archives`, `python.requirements` and `python.files` are read whole.
//! From the working directory and
//! the script's directory, only the modules and packages that the UDFs import are read. A file that does not
//! exist on this host is skipped, because it may exist on the cluster's hosts. Invariant: no more than the
//! size limit is read.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};

use streamkeeper_cluster::job_files::{PackedFile, too_large};
use streamkeeper_coordination::jobs::{FileKind, JobSpec};
use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_sql_parser::parser::{Statement, parse_script};
use streamkeeper_sql_parser::planning::bounded;

use super::imports::{imported_modules, is_module_name};
use super::{PYTHON_FILES_KEY, configured_archives, configured_jars, configured_requirements, resolve_path};

/// The minimum size that each file or directory counts against the size limit. This bounds the number of
/// entries.
const MIN_ENTRY_BYTES: u64 = 1 << 10;

/// Maximum depth of a directory tree. It bounds the recursion if symbolic links form a cycle.
const MAX_DEPTH: usize = 32;

/// The UDF dependencies that a job's statements declare.
#[derive(Debug, Default)]
struct UdfDependencies {
    jars: Vec<String>,
    has_java: bool,
    python_modules: Vec<String>,
}

impl UdfDependencies {
    fn from_spec(spec: &JobSpec) -> Self {
        let mut dependencies = Self::default();
        // Planning reports the errors of these statements.
        let _ = bounded(|| {
            let parsed = spec.statements.iter().flat_map(|text| parse_script(text)).flatten();
            parsed.for_each(|parsed| dependencies.add(parsed.node));
        });
        dependencies
    }

    fn add(&mut self, statement: Statement) {
        match statement {
            // A job has `ADD JAR` statements only if a UDF or a connector uses the jars, so it needs Java.
            Statement::AddJar(jar) => {
                self.has_java = true;
                self.jars.push(jar);
            }
            Statement::CreateFunction(create) if create.language.as_deref() == Some("PYTHON") => {
                let module = create.class_name.rsplit_once('.').map(|(module, _)| module.to_owned());
                self.python_modules.extend(module.filter(|module| is_module_name(module)));
            }
            Statement::CreateFunction(create) => {
                self.has_java = true;
                self.jars.extend(create.jars);
            }
            _ => {}
        }
    }
}

/// Whether a job has Java or Python UDFs, or connector JARs.
pub fn uses_files(spec: &JobSpec) -> bool {
    let dependencies = UdfDependencies::from_spec(spec);
    dependencies.has_java || !dependencies.python_modules.is_empty()
}

/// Records the script's directory in the spec of a job with Python UDFs, whose modules may be there.
pub fn set_script_directory(spec: &mut JobSpec, directory: Option<&Path>) {
    if let Some(directory) = directory
        && !UdfDependencies::from_spec(spec).python_modules.is_empty()
    {
        spec.details.script_directory = Some(resolve_path(&directory.to_string_lossy(), spec));
    }
}

/// Reads the files of a job. The Python files are returned in module path order.
///
/// # Errors
/// When a file cannot be read, or the total size exceeds `max_bytes`.
pub fn collect(spec: &JobSpec, max_bytes: u64) -> Result<Vec<PackedFile>, ConfigError> {
    let UdfDependencies { mut jars, has_java, python_modules } = UdfDependencies::from_spec(spec);
    let mut reader = BoundedReader { remaining_bytes: max_bytes, max_bytes };
    let mut files = Vec::new();
    if has_java {
        jars.extend(configured_jars(spec));
        let paths: BTreeSet<PathBuf> = jars.iter().map(|jar| resolve_path(jar, spec)).collect();
        for path in paths.into_iter().filter(|path| path.is_file()) {
            let content = reader.read(&path)?;
            files.push(PackedFile::new(FileKind::Jar, path, content));
        }
    }

    if !python_modules.is_empty() {
        for archive in configured_archives(spec).into_iter().filter(|archive| archive.path.is_file()) {
            let content = reader.read(&archive.path)?;
            files.push(PackedFile::new(FileKind::PythonArchive, archive.path, content));
        }
        files.extend(read_requirements(spec, &mut reader)?);

        let mut modules = ModulePath { entries: Vec::new(), pending_imports: python_modules, reader };
        modules.load(spec)?;
        for entry in modules.entries {
            match entry {
                PathEntry::Archive(archive) => files.push(archive),
                PathEntry::Directory(_, contents) if contents.is_empty() => {}
                PathEntry::Directory(path, contents) => files.push(PackedFile::modules(path, &contents)?),
            }
        }
    }
    Ok(files)
}

/// Reads the file of `python.requirements`, and the packages in its cache directory.
fn read_requirements(spec: &JobSpec, reader: &mut BoundedReader) -> Result<Vec<PackedFile>, String> {
    let Some(requirements) = configured_requirements(spec).filter(|requirements| requirements.file.is_file())
    else {
        return Ok(Vec::new());
    };
    let content = reader.read(&requirements.file)?;
    let mut files = vec![PackedFile::new(FileKind::PythonArchive, requirements.file, content)];

    if let Some(cache) = requirements.cache.filter(|cache| cache.is_dir()) {
        let mut packages = BTreeMap::new();
        for entry in std::fs::read_dir(&cache).map_err(|error| read_error(&cache, &error))? {
            let entry = entry.map_err(|error| read_error(&cache, &error))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if [".whl", ".tar.gz", ".tar.bz2", ".tgz", ".zip"]
                .iter()
                .any(|extension| name.ends_with(extension))
            {
                packages.insert(name, reader.read(&entry.path())?);
            }
        }
        files.push(PackedFile::modules(cache, &packages)?);
    }
    Ok(files)
}

/// Reads files, and fails once their total size exceeds the limit.
struct BoundedReader {
    remaining_bytes: u64,
    max_bytes: u64,
}

impl BoundedReader {
    /// Counts a file or directory against the size limit.
    fn charge(&mut self, bytes: u64, path: &Path) -> Result<(), String> {
        let remaining_bytes = self.remaining_bytes.checked_sub(bytes.max(MIN_ENTRY_BYTES));
        self.remaining_bytes = remaining_bytes
            .ok_or_else(|| format!("cannot add {}: {}", path.display(), too_large(self.max_bytes)))?;
        Ok(())
    }

    fn read(&mut self, path: &Path) -> Result<Vec<u8>, String> {
        let file = std::fs::File::open(path).map_err(|error| read_error(path, &error))?;
        let length = file.metadata().map_err(|error| read_error(path, &error))?.len();
        self.charge(length, path)?;
        let mut content = Vec::new();
        file.take(length).read_to_end(&mut content).map_err(|error| read_error(path, &error))?;
        Ok(content)
    }
}

fn read_error(path: &Path, error: &std::io::Error) -> String {
    format!("cannot read {}: {error}", path.display())
}

/// An entry of Python's module path.
enum PathEntry {
    Archive(PackedFile),
    /// A directory with the files read from it, by relative path.
    Directory(PathBuf, BTreeMap<String, Vec<u8>>),
}

/// The part of Python's module path that a job uses.
struct ModulePath {
    entries: Vec<PathEntry>,
    /// Modules that are imported, and have not been looked up yet.
    pending_imports: Vec<String>,
    reader: BoundedReader,
}

impl ModulePath {
    /// Builds the module path, and reads the `python.files` entries and all transitively imported modules.
    fn load(&mut self, spec: &JobSpec) -> Result<(), String> {
        let configured = spec.configuration.get(PYTHON_FILES_KEY).map_or("", String::as_str);
        for name in configured.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            self.add_configured(resolve_path(name, spec))?;
        }
        let script_directory = spec.details.script_directory.as_deref().and_then(Path::to_str);
        for directory in [Some("."), script_directory].into_iter().flatten() {
            self.get_or_add_directory(resolve_path(directory, spec));
        }

        let mut seen = BTreeSet::new();
        while let Some(module) = self.pending_imports.pop() {
            if seen.insert(module.clone()) {
                self.add_module(&module)?;
            }
        }
        Ok(())
    }

    /// Adds a `python.files` entry: a directory, a `.py` file or an archive.
    fn add_configured(&mut self, path: PathBuf) -> Result<(), String> {
        let name = path.file_name().and_then(|name| name.to_str()).filter(|name| name.ends_with(".py"));
        if path.is_dir() {
            let entry = self.get_or_add_directory(path);
            self.add_tree(entry, "", 0)
        } else if let Some((name, parent)) = name.zip(path.parent()) {
            let entry = self.get_or_add_directory(parent.to_owned());
            self.add_tree(entry, name, 0)
        } else if path.is_file() {
            let content = self.reader.read(&path)?;
            self.entries.push(PathEntry::Archive(PackedFile::new(FileKind::PythonArchive, path, content)));
            Ok(())
        } else {
            Ok(())
        }
    }

    /// Returns the index of a directory's entry in the module path. Appends the entry if it is new.
    fn get_or_add_directory(&mut self, path: PathBuf) -> usize {
        let is_same_directory =
            |entry: &PathEntry| matches!(entry, PathEntry::Directory(existing, _) if *existing == path);
        self.entries.iter().position(is_same_directory).unwrap_or_else(|| {
            self.entries.push(PathEntry::Directory(path, BTreeMap::new()));
            self.entries.len() - 1
        })
    }

    /// Adds a module, or the whole package that contains it, from the first directory that has it.
    fn add_module(&mut self, module: &str) -> Result<(), String> {
        let found = self.entries.iter().enumerate().find_map(|(index, entry)| match entry {
            PathEntry::Directory(root, _) => Some((index, locate_module(root, module)?)),
            PathEntry::Archive(_) => None,
        });
        found.map_or(Ok(()), |(entry, relative)| self.add_tree(entry, &relative, 0))
    }

    /// Adds a file, or a directory without its hidden files and bytecode caches.
    fn add_tree(&mut self, entry: usize, relative: &str, depth: usize) -> Result<(), String> {
        let PathEntry::Directory(root, files) = &mut self.entries[entry] else { return Ok(()) };
        let path = root.join(relative);
        if path.is_file() && !files.contains_key(relative) {
            let content = self.reader.read(&path)?;
            if relative.ends_with(".py") {
                let parts: Vec<&str> = relative.split('/').collect();
                self.pending_imports
                    .extend(imported_modules(&String::from_utf8_lossy(&content), &parts[..parts.len() - 1]));
            }
            files.insert(relative.to_owned(), content);
        }

        let prefix = if relative.is_empty() { String::new() } else { format!("{relative}/") };
        let is_added = !prefix.is_empty() && files.contains_key(&format!("{prefix}__init__.py"));
        if !path.is_dir() || is_added {
            return Ok(());
        }
        if depth == MAX_DEPTH {
            return Err(format!("{} is nested more than {MAX_DEPTH} directories deep", path.display()));
        }

        self.reader.charge(0, &path)?;
        for child in std::fs::read_dir(&path).map_err(|error| read_error(&path, &error))? {
            let name = child.map_err(|error| read_error(&path, &error))?.file_name();
            let name =
                name.to_str().ok_or_else(|| format!("a file name in {} is not UTF-8", path.display()))?;
            if !name.starts_with('.') && name != "__pycache__" {
                self.add_tree(entry, &format!("{prefix}{name}"), depth + 1)?;
            }
        }
        Ok(())
    }
}

/// Returns the relative path of a module's file, or of the outermost package that contains the module. A
/// directory without `__init__.py` is a namespace package. Such a directory may hold unrelated data, so it is
/// not returned as a whole.
fn locate_module(root: &Path, module: &str) -> Option<String> {
    let mut prefix = String::new();
    for part in module.split('.') {
        let name = format!("{prefix}{part}");
        if root.join(&name).join("__init__.py").is_file() {
            return Some(name);
        }
        if root.join(format!("{name}.py")).is_file() {
            return Some(format!("{name}.py"));
        }
        prefix = format!("{name}/");
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Creates `files` in a directory, collects the files of a job there, and lists those that were copied.
    fn collect_and_list(
        files: &[(&str, &str)],
        function: &str,
        python_files: &str,
        limit: u64,
    ) -> Result<String, String> {
        let root = tempfile::tempdir().unwrap();
        let store = tempfile::tempdir().unwrap();
        for (name, content) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }

        let mut spec = JobSpec {
            statements: vec![format!("CREATE TEMPORARY FUNCTION f AS {function}")],
            configuration: [(PYTHON_FILES_KEY.to_owned(), python_files.to_owned())].into(),
            details: json!({ "directory": root.path() }).try_into().unwrap(),
            ..JobSpec::default()
        };
        set_script_directory(&mut spec, Some(Path::new("jobs")));

        let mut copied = Vec::new();
        for packed in collect(&spec, limit)? {
            packed.chunks().for_each(|(name, chunk)| std::fs::write(store.path().join(name), chunk).unwrap());
            let directory = tempfile::tempdir().unwrap();
            let copy =
                streamkeeper_cluster::job_files::extract(packed.file(), store.path(), directory.path())
                    .unwrap();
            let is_copied = |name: &&str| match root.path().join(name).strip_prefix(&packed.file().path) {
                Ok(relative) => relative.as_os_str().is_empty() || copy.join(relative).is_file(),
                Err(_) => false,
            };
            copied.extend(files.iter().map(|(name, _)| *name).filter(is_copied));
        }
        Ok(copied.join(" "))
    }

    #[test]
    fn only_imported_modules_and_listed_files_are_collected() {
        let files = [
            ("lib/data.csv", ""),
            ("lib/.secret", ""),
            ("lib/listed.py", "import common"),
            ("w.whl", "zip"),
            ("common.py", ""),
            ("unused.py", ""),
            ("json/orders.json", ""),
            ("jobs/shop.py", "import json\ndef f():\n  from tax.rates import vat\n  import space.used"),
            ("jobs/space/used.py", "import shop"),
            ("jobs/space/unused.py", ""),
            ("jobs/tax/__init__.py", ""),
            ("jobs/tax/rates.txt", ""),
            ("jobs/tax/__pycache__/x.pyc", ""),
        ];
        assert_eq!(
            collect_and_list(&files, "'shop.f' LANGUAGE PYTHON", "lib, w.whl, missing.zip", 1 << 20).unwrap(),
            "lib/data.csv lib/listed.py w.whl common.py jobs/shop.py jobs/space/used.py jobs/tax/__init__.py \
             jobs/tax/rates.txt"
        );
    }

    #[test]
    fn size_limit_error_names_the_file_and_the_config_key() {
        let content = "x".repeat(2_000);
        let function = "'a.B' USING JAR 'a.jar'";
        assert_eq!(collect_and_list(&[("a.jar", &content)], function, "", 2_000).unwrap(), "a.jar");
        let error = collect_and_list(&[("a.jar", &content)], function, "", 1_999).unwrap_err();
        assert!(error.contains("a.jar") && error.contains("streamkeeper.job-files.max-size"), "{error}");
    }
}
