//! Reads pipeline files, and reports their errors with file and line.

use std::path::{Path, PathBuf};

use streamkeeper_dataflow::config::Config;
use streamkeeper_mirror::{ConnectionLookup, Controller, Definition, Error, ErrorKind};
use streamkeeper_sql::session::Session;

use crate::Failure;
use crate::configuration::set;
use crate::script::read_script;

/// A pipeline, and the name under which errors refer to its file.
pub(crate) struct Pipeline {
    pub(crate) definition: Definition,
    pub(crate) file: Option<String>,
}

pub(crate) fn is_pipeline_file(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| ["yaml", "yml"].iter().any(|known| extension.eq_ignore_ascii_case(known)))
}

pub(crate) fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn to_failure(error: &Error, file: Option<&str>) -> Failure {
    match (error.kind, file.zip(error.line)) {
        (ErrorKind::Invalid, Some((file, line))) => Failure::usage(format!("{file}:{line}: {error}")),
        (ErrorKind::Invalid, None) => Failure::usage(error),
        (ErrorKind::Unavailable | ErrorKind::SchemaChanged, _) => Failure::job(error),
    }
}

impl Pipeline {
    pub(crate) fn read(path: &Path, connections: ConnectionLookup<'_>) -> Result<Self, Failure> {
        let (text, file) = read_script(Some(path), None)?;
        Self::parse(&text, path, file, &|text| Ok(text.to_owned()), connections)
    }

    /// Parses the `text` of the file at `path`. `expand` replaces the variables in each of its values.
    pub(crate) fn parse(
        text: &str,
        path: &Path,
        file: Option<String>,
        expand: &dyn Fn(&str) -> Result<String, String>,
        connections: ConnectionLookup<'_>,
    ) -> Result<Self, Failure> {
        let name =
            path.file_stem().and_then(|stem| stem.to_str()).filter(|stem| *stem != "-").unwrap_or("pipeline");
        let definition = Definition::from_template(text, name, &environment, expand, connections)
            .map_err(|error| to_failure(&error, file.as_deref()))?;
        Ok(Self { definition, file })
    }

    pub(crate) fn failure(&self, error: &Error) -> Failure {
        to_failure(error, self.file.as_deref())
    }

    pub(crate) fn controller(&self, session: &Session) -> Controller {
        Controller::new(self.definition.clone(), PathBuf::from("."), session)
    }

    /// Applies the pipeline's settings. `parallelism` overrides that of the file.
    pub(crate) fn configure(&self, config: &mut Config, parallelism: Option<u16>) -> Result<(), Failure> {
        for (key, value) in &self.definition.settings {
            set(config, key, value)?;
        }
        if let Some(parallelism) = parallelism {
            set(config, "parallelism.default", &parallelism.to_string())?;
        }
        set(config, "pipeline.name", &self.definition.name)?;
        // A table that is dropped or read again leaves state behind.
        set(config, "execution.state-recovery.ignore-unclaimed-state", "true")
    }
}
