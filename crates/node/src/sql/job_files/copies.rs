//! Local copies of the files that a job carries, which replace the submitter's paths when the job is planned.
//!
//! Invariants: a copy lives as long as a plan that uses it, and plans in one process share it. The copy's
//! directory is locked while in use, so the next process can remove the directories that a killed process has
//! left.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use streamkeeper_cluster::PlanError;
use streamkeeper_cluster::job_files::{extract, files_of, store_of};
use streamkeeper_coordination::jobs::{FileKind, JobFile, JobSpec};
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::udf::ScratchDirectory;
use streamkeeper_sql_expr::udf::python::Requirements;
use streamkeeper_sql_parser::parser::Statement;

use super::{
    JARS_KEY, PYTHON_ARCHIVES_KEY, PYTHON_FILES_KEY, PYTHON_REQUIREMENTS_KEY, configured_archives,
    configured_jars, configured_requirements, resolve_path,
};

const DIRECTORY_PREFIX: &str = "streamkeeper-job-files-";

/// Maximum number of entries of the original directory that are linked into a copy.
const MAX_LINKS: usize = 1_000;

/// The local copies of job files in this process, shared between jobs.
static COPIES: Mutex<BTreeMap<JobFile, Weak<LocalCopy>>> = Mutex::new(BTreeMap::new());

struct LocalCopy {
    file: JobFile,
    path: PathBuf,
    _directory: ScratchDirectory,
}

impl LocalCopy {
    fn get_or_extract(file: JobFile, store: &Path) -> io::Result<Arc<Self>> {
        let copies = || COPIES.lock();
        if let Some(copy) = copies().get(&file).and_then(Weak::upgrade) {
            return Ok(copy);
        }
        let copy = Arc::new(Self::extract(file, store)?);
        let mut copies = copies();
        copies.retain(|_, copy| copy.strong_count() > 0);
        copies.insert(copy.file.clone(), Arc::downgrade(&copy));
        Ok(copy)
    }

    fn extract(file: JobFile, store: &Path) -> io::Result<Self> {
        let directory = ScratchDirectory::create(StateMemory::of_process().directory(), DIRECTORY_PREFIX)?;

        // The scratch directory has default permissions, so extract the submitter's files into a private
        // subdirectory.
        let private = directory.path().join("files");
        streamkeeper_files::private::create_dir_all(&private)?;
        let path = extract(&file, store, &private)?;
        if file.kind == FileKind::PythonModules {
            link_data_files(&file.path, &path)?;
        }
        Ok(Self { file, path, _directory: directory })
    }
}

/// Links the original directory's data files into the copy, so that a module can open the files next to it.
/// Does nothing if this host lacks the original directory.
fn link_data_files(original: &Path, copy: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(original).into_iter().flatten().flatten().take(MAX_LINKS) {
        let source = entry.path();
        let link = copy.join(entry.file_name());
        let is_code = source.extension().is_some_and(|extension| extension == "py")
            || source.ends_with("__pycache__")
            || source.join("__init__.py").exists();
        if !is_code && !link.exists() {
            std::os::unix::fs::symlink(source, link)?;
        }
    }
    Ok(())
}

/// The local copies of one job's files.
pub(in crate::sql) struct LocalCopies(Vec<Arc<LocalCopy>>);

impl LocalCopies {
    pub(in crate::sql) fn for_job(spec: &JobSpec) -> Result<Self, PlanError> {
        // A job without a file store reads its files from their original paths.
        let Some(store) = store_of(spec) else { return Ok(Self(Vec::new())) };
        let copy = |file: JobFile| {
            let name = file.path.display().to_string();
            LocalCopy::get_or_extract(file, store).map_err(|error| PlanError {
                reason: format!("cannot copy the job's file {name} from the checkpoint directory: {error}")
                    .into(),
                may_pass: true,
            })
        };
        files_of(spec).map_err(String::from)?.into_iter().map(copy).collect::<Result<_, _>>().map(Self)
    }

    /// Configures the job to use the local copies. They are prepended to Python's module path, and they
    /// replace the configured archives, requirements and JARs.
    pub(in crate::sql) fn configure(&self, spec: &JobSpec, config: &mut Config) -> Result<(), String> {
        if self.0.is_empty() {
            return Ok(());
        }

        let mut python: Vec<_> = self.0.iter().filter(|copy| copy.file.kind != FileKind::Jar).collect();
        let mut take_copy = |path: PathBuf| {
            let position = python.iter().position(|copy| copy.file.path == path);
            position.map_or(path, |position| python.remove(position).path.clone())
        };

        let mut archives = Vec::new();
        for archive in configured_archives(spec) {
            archives.push(format!("{}#{}", take_copy(archive.path).display(), archive.target));
        }
        config.set(PYTHON_ARCHIVES_KEY, &archives.join(","))?;

        if let Some(Requirements { file, cache }) = configured_requirements(spec) {
            let copied = Requirements { file: take_copy(file), cache: cache.map(take_copy) };
            config.set(PYTHON_REQUIREMENTS_KEY, &copied.to_string())?;
        }

        let python = python.iter().map(|copy| copy.path.to_string_lossy().into_owned());
        let python: Vec<String> = python.chain(spec.configuration.get(PYTHON_FILES_KEY).cloned()).collect();
        config.set(PYTHON_FILES_KEY, &python.join(","))?;

        let mut jars = configured_jars(spec);
        jars.iter_mut().for_each(|jar| self.replace_jar(spec, jar));
        let quoted: Vec<String> = jars.iter().map(|jar| format!("\"{jar}\"")).collect();
        config.set(JARS_KEY, &quoted.join(";"))?;
        Ok(())
    }

    /// Replaces the JAR paths in a statement with the paths of their local copies.
    pub(in crate::sql) fn replace_jars(&self, spec: &JobSpec, statement: &mut Statement) {
        match statement {
            Statement::AddJar(jar) | Statement::RemoveJar(jar) => self.replace_jar(spec, jar),
            Statement::CreateFunction(create) => {
                create.jars.iter_mut().for_each(|jar| self.replace_jar(spec, jar))
            }
            _ => {}
        }
    }

    fn replace_jar(&self, spec: &JobSpec, jar: &mut String) {
        let path = resolve_path(jar, spec);
        if let Some(copy) =
            self.0.iter().find(|copy| copy.file.kind == FileKind::Jar && copy.file.path == path)
        {
            *jar = copy.path.to_string_lossy().into_owned();
        }
    }
}
