//! A project: a directory of SQL files, pipeline files and configuration documents, for `apply` and `test`.
//!
//! - `files`: reads the directory; nothing else here performs I/O
//! - `manifest`: `project.yaml`; `variables`: `${var:NAME}`
//! - `sql_file`: the objects of a SQL file; `references`: the tables that a statement names
//! - `documents`: configuration documents
//! - `order`: sorts the objects by dependency
//!
//! Invariant: the result does not depend on the machine or on a cluster, and loading takes linear time.

mod documents;
mod files;
mod manifest;
mod order;
mod references;
mod sql_file;
#[cfg(test)]
mod tests;
mod variables;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::config::Config;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::parser::Statement;

pub(crate) use self::documents::Document;
use self::files::SourceFile;
use self::manifest::{MANIFEST_FILE, Manifest};
pub(crate) use self::sql_file::{SqlObject, default_path, input_names, object_name};
pub(crate) use self::variables::Variables;
use crate::Failure;
use crate::pipeline::{Pipeline, is_pipeline_file};

/// The arguments that select a project.
#[derive(Args, Debug)]
pub(crate) struct ProjectArgs {
    /// The project's directory, which has a project.yaml.
    #[arg(value_name = "DIR")]
    pub(crate) directory: PathBuf,
    /// The value of `${var:NAME}` in the project's files. May be repeated.
    #[arg(long = "var", value_name = "NAME=VALUE")]
    pub(crate) variables: Vec<String>,
}

impl ProjectArgs {
    /// Reads the project.
    pub(crate) fn load(&self) -> Result<Project, Failure> {
        let files = files::read(&self.directory)?;
        let directory = std::fs::canonicalize(&self.directory)
            .map_err(|error| Failure::usage(format!("cannot read {}: {error}", self.directory.display())))?;
        Project::parse(directory, &files, &self.variables)
    }
}

/// The objects that a directory defines.
pub(crate) struct Project {
    /// The name under which a cluster records the project's objects.
    pub(crate) name: String,
    /// The absolute path against which relative paths are resolved.
    pub(crate) directory: PathBuf,
    pub(crate) variables: Variables,
    /// Each object comes after those that it uses.
    pub(crate) objects: Vec<Object>,
}

/// The kind of an object. Objects that do not depend on each other are sorted in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    Connection,
    Catalog,
    Database,
    Jar,
    Function,
    Model,
    Document,
    Mirror,
    Table,
    View,
    MaterializedTable,
    Job,
    Index,
    Grant,
}

impl Kind {
    /// The kind that stands for all kinds with which this one shares its names.
    pub(crate) fn namespace(self) -> Self {
        match self {
            Self::Connection | Self::View | Self::MaterializedTable => Self::Table,
            Self::Mirror => Self::Job,
            other => other,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Connection => "connection",
            Self::Catalog => "catalog",
            Self::Database => "database",
            Self::Jar => "jar",
            Self::Function => "function",
            Self::Model => "model",
            Self::Document => "document",
            Self::Mirror => "mirror",
            Self::Table => "table",
            Self::View => "view",
            Self::MaterializedTable => "materialized table",
            Self::Job => "job",
            Self::Index => "index",
            Self::Grant => "grant",
        })
    }
}

/// One statement, pipeline file or configuration document of a project.
pub(crate) struct Object {
    pub(crate) kind: Kind,
    /// The name, without the default catalog and database. It is unique in the kind's namespace.
    pub(crate) name: String,
    pub(crate) file: String,
    pub(crate) line: u64,
    /// The positions in [`Project::objects`] of the objects that this one names.
    pub(crate) inputs: Vec<usize>,
    pub(crate) content: Content,
}

/// The definition of an object.
pub(crate) enum Content {
    Sql(Box<SqlObject>),
    Mirror(Box<Pipeline>),
    Document(Document),
}

impl Object {
    /// An error in this object's definition.
    pub(crate) fn error(&self, message: impl fmt::Display) -> Failure {
        error_at(&self.file, self.line, message)
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

fn error_at(file: &str, line: u64, message: impl fmt::Display) -> Failure {
    Failure::usage(format!("{file}:{line}: {message}"))
}

impl Project {
    /// Parses a project's files. `assignments` are the values of `--var`.
    fn parse(directory: PathBuf, files: &[SourceFile], assignments: &[String]) -> Result<Self, Failure> {
        let Some(manifest_file) = files.iter().find(|file| file.path == MANIFEST_FILE) else {
            return Err(Failure::usage(format!(
                "{} is not a project: add a {MANIFEST_FILE} with a line such as `name: shop`",
                directory.display()
            )));
        };
        let Manifest { name, variables, settings } = Manifest::parse(manifest_file, assignments)?;

        let (document_files, other_files): (Vec<_>, Vec<_>) =
            files.iter().filter(|file| file.path != MANIFEST_FILE).partition(|file| file.is_document());
        let mut objects = documents::parse(&document_files, &variables)?;
        let (pipeline_files, sql_files): (Vec<_>, Vec<_>) =
            other_files.into_iter().partition(|file| is_pipeline_file(Path::new(&file.path)));
        for file in sql_files {
            objects.extend(sql_file::parse(file, &variables, &settings)?);
        }
        for file in pipeline_files {
            objects.push(parse_mirror(file, &variables, &objects)?);
        }

        variables.check_all_are_known()?;
        Ok(Self { name, directory, variables, objects: order::sort(objects)? })
    }

    /// Creates a session that finds relative paths and Python modules in the project's directory.
    pub(crate) fn session(&self, config: Config) -> Session {
        let mut session = Session::new(config);
        session.set_base_directory(self.directory.clone());
        session.set_script_directory(self.directory.clone());
        session
    }
}

/// The options of the connection `name` among a project's `objects`.
fn connection_options(objects: &[Object], name: &str) -> Result<BTreeMap<String, String>, String> {
    for object in objects.iter().filter(|object| object.name == name) {
        if let Content::Sql(sql) = &object.content
            && let Statement::CreateConnection(create) = sql.statement()
        {
            return Ok(create.options.iter().cloned().collect());
        }
    }
    Err(format!("the project defines no connection `{name}`"))
}

fn parse_mirror(file: &SourceFile, variables: &Variables, objects: &[Object]) -> Result<Object, Failure> {
    let connections = |name: &str| connection_options(objects, name);
    let expand = |text: &str| variables.expand_text(text);
    let pipeline =
        Pipeline::parse(&file.text, Path::new(&file.path), Some(file.name.clone()), &expand, &connections)?;
    Ok(Object {
        kind: Kind::Mirror,
        name: pipeline.definition.name.clone(),
        file: file.name.clone(),
        line: 1,
        inputs: Vec::new(),
        content: Content::Mirror(Box::new(pipeline)),
    })
}
