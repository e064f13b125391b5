//! The registry of a session's UDFs, and of the jars that contain their classes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use sqlparser::ast::{ObjectName, Spanned};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{CreateFunction, Drop, Statement};

use super::UserFunction;
use super::closure::{self, ScalarFunction};
use super::java::JavaRuntime;
use super::legacy;
use super::python::PythonRuntime;
use crate::expr::aggregate::aggregate;
use crate::expr::functions::lookup;

/// The runtimes for Python and Java UDFs.
#[derive(Debug, Clone, Default)]
pub struct LanguageRuntimes {
    pub python: Arc<PythonRuntime>,
    pub java: Arc<JavaRuntime>,
}

/// The functions of a session, by name. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct UserFunctions {
    named: Arc<BTreeMap<String, RegisteredFunction>>,
    /// The absolute paths of the jars from ADD JAR.
    jars: Arc<Vec<String>>,
    languages: LanguageRuntimes,
}

#[derive(Debug, Clone)]
struct RegisteredFunction {
    /// Whether this is a system function, which overrides a built-in function of the same name.
    system: bool,
    source: Source,
}

#[derive(Debug, Clone)]
enum Source {
    Rust(Arc<UserFunction>),
    Python(CreateFunction),
    /// A Java or Scala UDF. Its jar paths are absolute.
    Java(CreateFunction),
}

impl UserFunctions {
    /// A copy whose functions run in the given runtimes.
    pub fn running_in(&self, languages: LanguageRuntimes) -> Self {
        Self { languages, ..self.clone() }
    }

    /// Executes ADD JAR.
    pub fn add_jar(&mut self, jar: &str, base_dir: &Path) -> Result<(), SqlError> {
        let jar = absolute_jar_path(jar, base_dir)?;
        if let Err(error) = std::fs::File::open(&jar) {
            let message = format!("cannot read the jar {jar}: {error}");
            return Err(SqlError::new(ErrorKind::Validation, message));
        }
        if !self.jars.contains(&jar) {
            Arc::make_mut(&mut self.jars).push(jar);
        }
        Ok(())
    }

    /// Executes REMOVE JAR.
    pub fn remove_jar(&mut self, jar: &str, base_dir: &Path) -> Result<(), SqlError> {
        let jar = absolute_jar_path(jar, base_dir)?;
        if !self.jars.contains(&jar) {
            return Err(SqlError::catalog(format!(
                "the jar {jar} was not added; SHOW JARS lists those that were"
            )));
        }
        Arc::make_mut(&mut self.jars).retain(|added| *added != jar);
        Ok(())
    }

    /// The jars that ADD JAR has added.
    pub fn jars(&self) -> &[String] {
        &self.jars
    }

    /// Registers a Rust closure as a UDF.
    pub fn add<Args: 'static>(
        &mut self,
        name: &str,
        function: impl ScalarFunction<Args>,
    ) -> Result<(), SqlError> {
        let name = name.to_lowercase();
        let source = Source::Rust(Arc::new(closure::function(&name, function)));
        self.register(name, RegisteredFunction { system: false, source }, false)
    }

    /// Executes CREATE FUNCTION.
    pub fn create(&mut self, create: &CreateFunction, base_dir: &Path) -> Result<(), SqlError> {
        let span = create.name.span();
        if !create.options.is_empty() {
            return Err(SqlError::unsupported("WITH in CREATE FUNCTION", span));
        }
        let source = match create.language.as_deref() {
            Some("PYTHON") if create.jars.is_empty() => Source::Python(create.clone()),
            Some("PYTHON") => {
                let what = "USING for a Python UDF (set 'python.files' to the location of its module)";
                return Err(SqlError::unsupported(what, span));
            }
            None | Some("JAVA" | "SCALA") => {
                let jars = create
                    .jars
                    .iter()
                    .map(|jar| absolute_jar_path(jar, base_dir).map_err(|error| error.at(span)));
                Source::Java(CreateFunction { jars: jars.collect::<Result<_, _>>()?, ..create.clone() })
            }
            Some(other) => {
                let message =
                    format!("unsupported function language {other}; expected JAVA, SCALA or PYTHON");
                return Err(SqlError::validation(message, span));
            }
        };
        let function = RegisteredFunction { system: create.system, source };
        self.register(unqualified_name(&create.name), function, create.if_condition)
            .map_err(|error| error.at(span))
    }

    fn register(
        &mut self,
        name: String,
        function: RegisteredFunction,
        if_not_exists: bool,
    ) -> Result<(), SqlError> {
        if self.named.contains_key(&name) {
            let duplicate = SqlError::catalog(
                SqlState::DuplicateTable.error(format!("function `{name}` already exists")),
            );
            return if if_not_exists { Ok(()) } else { Err(duplicate) };
        }
        Arc::make_mut(&mut self.named).insert(name, function);
        Ok(())
    }

    /// Executes ALTER FUNCTION, which replaces the definition.
    pub fn alter(&mut self, alter: &CreateFunction, base_dir: &Path) -> Result<(), SqlError> {
        let Some(previous) = Arc::make_mut(&mut self.named).remove(&unqualified_name(&alter.name)) else {
            return if alter.if_condition { Ok(()) } else { Err(not_found_error(&alter.name)) };
        };
        let altered = self.create(alter, base_dir);
        if altered.is_err() {
            Arc::make_mut(&mut self.named).insert(unqualified_name(&alter.name), previous);
        }
        altered
    }

    /// Executes DROP FUNCTION.
    pub fn drop(&mut self, drop: &Drop) -> Result<(), SqlError> {
        match Arc::make_mut(&mut self.named).remove(&unqualified_name(&drop.name)) {
            None if !drop.if_exists => Err(not_found_error(&drop.name)),
            _ => Ok(()),
        }
    }

    /// The sorted function names.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.named.keys()
    }

    /// The statements that recreate a job's functions: ADD JAR for the jars that the functions or a connector
    /// need, then CREATE FUNCTION for each function called so far. `connector_jars` is `None` if the job uses
    /// no connector from a JAR.
    pub fn statements(&self, connector_jars: Option<&[String]>) -> Vec<String> {
        let LanguageRuntimes { python, java } = &self.languages;
        let mut has_java = false;
        let called = self.named.values().filter_map(|named| match &named.source {
            Source::Python(create) if python.has_loaded(&create.class_name) => Some(create),
            Source::Java(create) if java.has_loaded(&create.class_name) => {
                has_java = true;
                Some(create)
            }
            _ => None,
        });
        let text =
            |create: &CreateFunction| CreateFunction { if_condition: true, ..create.clone() }.create_text();
        let functions: Vec<String> = called.map(text).collect();
        // `connector_jars` includes `pipeline.jars`, because a job ships only the jars that its statements
        // add.
        let jars = match (connector_jars, has_java) {
            (Some(jars), _) => jars,
            (None, true) => self.jars.as_slice(),
            (None, false) => &[],
        };
        jars.iter().map(|jar| Statement::AddJar(jar.clone()).to_string()).chain(functions).collect()
    }

    /// Resolves a name to a UDF. Returns `None` if there is none, or a built-in function takes precedence.
    pub(crate) fn find(
        &self,
        name: &ObjectName,
        has_legacy_names: bool,
    ) -> Result<Option<Arc<UserFunction>>, SqlError> {
        if self.named.is_empty() {
            return Ok(None);
        }
        let last = unqualified_name(name);
        let Some(named) = self.named.get(&last) else { return Ok(None) };
        if named.system || name.0.len() > 1 {
            return self.find_own(name);
        }
        if legacy::is_overridable(&last) {
            return if has_legacy_names {
                self.find_own(name)
            } else {
                Err(legacy::ambiguous_call_error(name))
            };
        }

        let upper = last.to_uppercase();
        if lookup(&upper).is_some() || aggregate(&upper).is_some() { Ok(None) } else { self.find_own(name) }
    }

    /// Looks up a UDF, even if a built-in function has the same name.
    pub fn find_own(&self, name: &ObjectName) -> Result<Option<Arc<UserFunction>>, SqlError> {
        let last = unqualified_name(name);
        let Some(named) = self.named.get(&last) else { return Ok(None) };
        let function = match &named.source {
            Source::Rust(function) => return Ok(Some(Arc::clone(function))),
            Source::Python(create) => self.languages.python.function(&last, &create.class_name),
            Source::Java(create) => {
                let jars = [self.jars.as_slice(), &create.jars].concat();
                self.languages.java.function(&last, &create.class_name, &jars)
            }
        };
        function
            .map(|function| Some(Arc::new(function)))
            .map_err(|error| SqlError::validation(format!("function `{last}`: {error}"), name.span()))
    }

    /// The human-readable properties of a function, as names and values. Returns `None` if it does not exist.
    pub fn describe(&self, name: &ObjectName) -> Option<Vec<(&'static str, String)>> {
        let (system, class, language) = match self.named.get(&unqualified_name(name))? {
            RegisteredFunction { system, source: Source::Python(create) | Source::Java(create) } => {
                (*system, create.class_name.clone(), create.language.as_deref().unwrap_or("JAVA"))
            }
            RegisteredFunction { system, source: Source::Rust(function) } => {
                (*system, function.identity.clone(), "RUST")
            }
        };
        Some(vec![
            ("is system function", system.to_string()),
            ("is temporary", "true".to_owned()),
            ("class name", class),
            ("function language", language.to_owned()),
        ])
    }
}

/// The last part of a name, in lower case. Functions belong to the session, so the database is ignored.
fn unqualified_name(name: &ObjectName) -> String {
    let ident = name.0.last().and_then(|part| part.as_ident());
    ident.map_or_else(|| name.to_string(), |ident| ident.value.clone()).to_lowercase()
}

fn not_found_error(name: &ObjectName) -> SqlError {
    SqlError::catalog(format!("function `{name}` does not exist")).at(name.span())
}

/// The absolute path of a jar, which may be given relative to `base_dir`.
fn absolute_jar_path(jar: &str, base_dir: &Path) -> Result<String, SqlError> {
    let invalid = |message| SqlError::new(ErrorKind::Validation, message);
    let file = jar.strip_prefix("file://").or(jar.strip_prefix("file:")).unwrap_or(jar);
    if file.contains("://") {
        return Err(invalid(format!("the jar '{jar}' must be a local file: download it first")));
    }
    let path = std::path::absolute(base_dir.join(file));
    Ok(path
        .map_err(|error| invalid(format!("cannot resolve the path of the jar '{jar}': {error}")))?
        .to_string_lossy()
        .into_owned())
}
