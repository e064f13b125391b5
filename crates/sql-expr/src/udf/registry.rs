//! The registry of a session's UDFs, and of the jars that contain their classes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use sqlparser::ast::{ObjectName, Spanned};
use streamkeeper_dataflow::sql_state::SqlState;
use streamkeeper_formats::warnings::Warnings;

use super::UserFunction;
use super::closure::{self, ScalarFunction};
use super::java::JavaRuntime;
use super::python::PythonRuntime;
use crate::error::{ErrorKind, SqlError};
use crate::expr::aggregate::aggregate;
use crate::expr::functions::lookup;
use crate::parser::{CreateFunction, Drop, Statement};

/// The runtimes for Python and Java UDFs.
#[derive(Debug, Clone, Default)]
#[doc(hidden)]
pub struct LanguageRuntimes {
    pub python: Arc<PythonRuntime>,
    pub java: Arc<JavaRuntime>,
}

/// The functions of a session, by name. A copy is cheap.
#[derive(Debug, Clone, Default)]
pub struct UserFunctions {
    named: Arc<BTreeMap<String, RegisteredFunction>>,
    /// Of ADD JAR, as whole paths.
    jars: Arc<Vec<String>>,
    languages: LanguageRuntimes,
    /// The plan version limits the strings that `TO_TIMESTAMP_LTZ` parses to milliseconds.
    #[doc(hidden)]
    pub parses_only_millis: bool,
    /// The session's warnings. They are here because programs construct `EvalContext`, which cannot gain a field.
    #[doc(hidden)]
    pub warnings: Warnings,
}

#[derive(Debug, Clone)]
struct RegisteredFunction {
    /// It comes before a built-in function of that name.
    system: bool,
    source: Source,
}

#[derive(Debug, Clone)]
enum Source {
    Program(Arc<UserFunction>),
    Python(CreateFunction),
    /// Also of Scala. Its jars are whole paths.
    Java(CreateFunction),
}

impl UserFunctions {
    /// The same, with functions that run there.
    #[doc(hidden)]
    pub fn running_in(&self, languages: LanguageRuntimes) -> Self {
        Self { languages, ..self.clone() }
    }

    /// ADD JAR.
    #[doc(hidden)]
    pub fn add_jar(&mut self, jar: &str, base_dir: &Path) -> Result<(), SqlError> {
        let jar = whole(jar, base_dir)?;
        if let Err(error) = std::fs::File::open(&jar) {
            let message = format!("cannot read the jar {jar}: {error}");
            return Err(SqlError::new(ErrorKind::Validation, message));
        }
        if !self.jars.contains(&jar) {
            Arc::make_mut(&mut self.jars).push(jar);
        }
        Ok(())
    }

    /// REMOVE JAR.
    #[doc(hidden)]
    pub fn remove_jar(&mut self, jar: &str, base_dir: &Path) -> Result<(), SqlError> {
        let jar = whole(jar, base_dir)?;
        if !self.jars.contains(&jar) {
            return Err(SqlError::catalog(format!(
                "the jar {jar} was not added; SHOW JARS lists those that were"
            )));
        }
        Arc::make_mut(&mut self.jars).retain(|added| *added != jar);
        Ok(())
    }

    /// Those that were added.
    #[doc(hidden)]
    pub fn jars(&self) -> &[String] {
        &self.jars
    }

    /// Adds a function of a program.
    #[doc(hidden)]
    pub fn add<Args: 'static>(
        &mut self,
        name: &str,
        function: impl ScalarFunction<Args>,
    ) -> Result<(), SqlError> {
        let name = name.to_lowercase();
        let source = Source::Program(Arc::new(closure::function(&name, function)));
        self.put(name, RegisteredFunction { system: false, source }, false)
    }

    /// CREATE FUNCTION.
    #[doc(hidden)]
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
                let jars = create.jars.iter().map(|jar| whole(jar, base_dir).map_err(|error| error.at(span)));
                Source::Java(CreateFunction { jars: jars.collect::<Result<_, _>>()?, ..create.clone() })
            }
            Some(other) => {
                let message =
                    format!("unsupported function language {other}; expected JAVA, SCALA or PYTHON");
                return Err(SqlError::validation(message, span));
            }
        };
        let named = RegisteredFunction { system: create.system, source };
        self.put(last(&create.name), named, create.if_condition).map_err(|error| error.at(span))
    }

    fn put(
        &mut self,
        name: String,
        function: RegisteredFunction,
        if_not_exists: bool,
    ) -> Result<(), SqlError> {
        if self.named.contains_key(&name) {
            let refused =
                SqlError::catalog(SqlState::DuplicateTable.tag(format!("function `{name}` already exists")));
            return if if_not_exists { Ok(()) } else { Err(refused) };
        }
        Arc::make_mut(&mut self.named).insert(name, function);
        Ok(())
    }

    /// ALTER FUNCTION: another one under the same name.
    #[doc(hidden)]
    pub fn alter(&mut self, alter: &CreateFunction, base_dir: &Path) -> Result<(), SqlError> {
        let Some(before) = Arc::make_mut(&mut self.named).remove(&last(&alter.name)) else {
            return if alter.if_condition { Ok(()) } else { Err(missing(&alter.name)) };
        };
        let altered = self.create(alter, base_dir);
        if altered.is_err() {
            Arc::make_mut(&mut self.named).insert(last(&alter.name), before);
        }
        altered
    }

    /// DROP FUNCTION.
    #[doc(hidden)]
    pub fn drop(&mut self, drop: &Drop) -> Result<(), SqlError> {
        match Arc::make_mut(&mut self.named).remove(&last(&drop.name)) {
            None if !drop.if_exists => Err(missing(&drop.name)),
            _ => Ok(()),
        }
    }

    /// The names, in order.
    #[doc(hidden)]
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.named.keys()
    }

    /// The statements that create the functions called so far, and add the jars that they or a connector need.
    /// `connector_jars` is `None` if the job uses no connector from a JAR.
    #[doc(hidden)]
    pub fn statements(&self, connector_jars: Option<&[String]>) -> Vec<String> {
        let LanguageRuntimes { python, java } = &self.languages;
        let mut has_java = false;
        let called = self.named.values().filter_map(|named| match &named.source {
            Source::Python(create) if python.knows(&create.class_name) => Some(create),
            Source::Java(create) if java.knows(&create.class_name) => {
                has_java = true;
                Some(create)
            }
            _ => None,
        });
        let text =
            |create: &CreateFunction| CreateFunction { if_condition: true, ..create.clone() }.create_text();
        let functions: Vec<String> = called.map(text).collect();
        // The connectors' jars include `pipeline.jars`: a job carries the jars that its statements add.
        let jars = match (connector_jars, has_java) {
            (Some(jars), _) => jars,
            (None, true) => self.jars.as_slice(),
            (None, false) => &[],
        };
        jars.iter().map(|jar| Statement::AddJar(jar.clone()).to_string()).chain(functions).collect()
    }

    /// The function that a call means, unless that is a built-in one.
    #[doc(hidden)]
    pub fn find(&self, name: &ObjectName) -> Result<Option<Arc<UserFunction>>, SqlError> {
        if self.named.is_empty() {
            return Ok(None);
        }
        // Released scripts may define UDFs with the names of these later built-in functions.
        const OVERRIDABLE: [&str; 3] = ["HASH_CODE", "OBJECT_OF", "OBJECT_UPDATE"];
        let last = last(name);
        let built_in = || {
            let name = last.to_uppercase();
            !OVERRIDABLE.contains(&name.as_str()) && (lookup(&name).is_some() || aggregate(&name).is_some())
        };
        match self.named.get(&last) {
            Some(named) if !named.system && name.0.len() == 1 && built_in() => Ok(None),
            _ => self.find_own(name),
        }
    }

    /// The function of that name, also where a built-in one has it.
    #[doc(hidden)]
    pub fn find_own(&self, name: &ObjectName) -> Result<Option<Arc<UserFunction>>, SqlError> {
        let last = last(name);
        let Some(named) = self.named.get(&last) else { return Ok(None) };
        let function = match &named.source {
            Source::Program(function) => return Ok(Some(Arc::clone(function))),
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

    /// What is known of a function, for people: names and values. `None`: there is none of that name.
    #[doc(hidden)]
    pub fn describe(&self, name: &ObjectName) -> Option<Vec<(&'static str, String)>> {
        let (system, class, language) = match self.named.get(&last(name))? {
            RegisteredFunction { system, source: Source::Python(create) | Source::Java(create) } => {
                (*system, create.class_name.clone(), create.language.as_deref().unwrap_or("JAVA"))
            }
            RegisteredFunction { system, source: Source::Program(function) } => {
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

/// Functions are of the session, whichever database their name has.
fn last(name: &ObjectName) -> String {
    let ident = name.0.last().and_then(|part| part.as_ident());
    ident.map_or_else(|| name.to_string(), |ident| ident.value.clone()).to_lowercase()
}

fn missing(name: &ObjectName) -> SqlError {
    SqlError::catalog(format!("function `{name}` does not exist")).at(name.span())
}

/// The whole path of a jar, which may be relative to `base_dir`.
fn whole(jar: &str, base_dir: &Path) -> Result<String, SqlError> {
    let wrong = |message| SqlError::new(ErrorKind::Validation, message);
    let file = jar.strip_prefix("file://").or(jar.strip_prefix("file:")).unwrap_or(jar);
    if file.contains("://") {
        return Err(wrong(format!("the jar '{jar}' must be a local file: download it first")));
    }
    let path = std::path::absolute(base_dir.join(file));
    Ok(path
        .map_err(|error| wrong(format!("cannot resolve the path of the jar '{jar}': {error}")))?
        .to_string_lossy()
        .into_owned())
}
