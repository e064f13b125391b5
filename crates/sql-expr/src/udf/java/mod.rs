//! Java and Scala UDFs: runs Flink's ScalarFunction, AsyncScalarFunction, TableFunction and
//! AggregateFunction in JVM [workers](super::worker).
//!
//! - `worker/`: the Java source of the worker, which is compiled at startup; `Worker.java` documents the
//!   frames
//! - `class_path`: locates Flink's classes
//!
//! Flink's own type inference resolves each call.
//!
//! Invariant: each request describes its call, so a task can begin on any worker.

mod class_path;

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::ArrayRef;
use arrow::compute::concat;
use arrow::datatypes::DataType as ArrowType;
use parking_lot::Mutex;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_jvm::wire;
use streamkeeper_types::schema::{DataType, TypeKind};

use self::class_path::JarSearchPaths;
use super::worker::{Failure, Language, RequestPurpose, Worker, WorkerPool, length_prefix};
use super::{
    Accumulate, AccumulatorInput, Evaluate, Finish, Signature, UdfKind, UserFunction, task, type_of,
};
use crate::expr::{EvalError, ScalarExpr};

const JAVA: Language = Language { name: "Java", timeout_key: "java.fn-execution.timeout" };

macro_rules! sources {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("worker/", $name)))),*] };
}
const WORKER_SOURCES: [(&str, &str); 9] = sources!(
    "Accumulators.java",
    "Arguments.java",
    "AsyncCalls.java",
    "Bytes.java",
    "Call.java",
    "Column.java",
    "Function.java",
    "Progress.java",
    "Worker.java"
);
/// The class name and options of Janino's script runner, which is in Flink's jars and executes the Java
/// statements on its command line.
const SCRIPT_RUNNER_ARGS: [&str; 3] =
    ["org.codehaus.commons.compiler.samples.ScriptDemo", "-te", "java.lang.Exception"];
/// The bootstrap script, which reads the worker's program from the socket and runs it.
const LOADER: &str = "java.io.DataInputStream in = new java.io.DataInputStream(new java.io.BufferedInputStream(\
    new java.io.FileInputStream(java.io.FileDescriptor.in))); java.util.Map files = new java.util.HashMap(); \
    for (String name = in.readUTF(); !name.isEmpty(); name = in.readUTF()) files.put(name, in.readNBytes(in.readInt())); \
    new org.codehaus.janino.JavaSourceClassLoader(ClassLoader.getSystemClassLoader(), \
    new org.codehaus.commons.compiler.util.resource.MapResourceFinder(files), \"UTF-8\")\
    .loadClass(\"Worker\").getMethod(\"run\", in.getClass()).invoke(null, in);";
/// Default JVM options, which `java.options` can override. A worker is single-threaded.
const DEFAULT_JVM_OPTIONS: [&str; 3] = ["-XX:+UseSerialGC", "-Xms32m", "-Xmx512m"];

/// How the JVM is started, and the jars and parameters that all functions receive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// The Java executable. By default it is taken from `JAVA_HOME`, or else from `PATH`.
    pub executable: Option<String>,
    pub options: Vec<String>,
    pub flink_jars: Option<PathBuf>,
    /// `pipeline.jars`.
    pub jars: Vec<String>,
    /// The alternating keys and values of `pipeline.global-job-parameters`.
    pub parameters: Vec<String>,
    /// How long one call of a function may take.
    pub timeout: Duration,
    pub asynchronous: AsyncOptions,
}

/// How an AsyncScalarFunction is called.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AsyncOptions {
    /// The maximum number of calls in flight.
    pub concurrency: usize,
    /// The timeout of one row, including its retries; zero disables it.
    pub timeout: Duration,
    pub retries: i64,
    pub retry_delay: Duration,
}

impl AsyncOptions {
    /// Encodes the options for `AsyncCalls.java`.
    fn write(&self, out: &mut Vec<u8>) {
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX).to_string();
        let concurrency = self.concurrency.max(1).to_string();
        let retries = self.retries.to_string();
        wire::texts(&[concurrency, millis(self.timeout), retries, millis(self.retry_delay)], out);
    }
}

/// A request to an asynchronous function holds at most this many rows per allowed concurrent call. Such a
/// function is slow, so sending a whole batch would delay cancellation.
const ASYNC_ROWS_PER_CALL: usize = 16;

/// The worker pool for one JVM configuration.
#[derive(Debug, Default)]
pub struct JavaRuntime {
    pub settings: Settings,
    workers: WorkerPool,
    /// The classes that have been loaded.
    loaded_classes: Mutex<BTreeSet<String>>,
}

impl JavaRuntime {
    pub fn new(settings: Settings) -> Self {
        Self { settings, ..Self::default() }
    }

    /// Whether a statement has loaded this class.
    pub(super) fn has_loaded(&self, class: &str) -> bool {
        self.loaded_classes.lock().contains(class)
    }

    /// Loads a UDF class from these jars, under the SQL name `name`. Its types are inferred later, from the
    /// arguments of each call.
    pub(super) fn function(
        self: &Arc<Self>,
        name: &str,
        class: &str,
        jars: &[String],
    ) -> Result<UserFunction, String> {
        let mut descriptor = Vec::new();
        wire::texts(&[name, class], &mut descriptor);
        wire::texts(&[&self.settings.jars, jars].concat(), &mut descriptor);
        wire::texts(&self.settings.parameters, &mut descriptor);
        self.settings.asynchronous.write(&mut descriptor);

        let response = self.describe(b'K', &descriptor)?;
        let (kind, deterministic) = response.split_once('\n').unwrap_or_default();

        let shape = match kind {
            "TABLE" => UdfKind::Table,
            "AGGREGATE" => UdfKind::Aggregate,
            _ => UdfKind::Scalar,
        };
        let max_rows = match kind {
            "ASYNC_SCALAR" => self.settings.asynchronous.concurrency.max(1) * ASYNC_ROWS_PER_CALL,
            _ => usize::MAX,
        };

        self.loaded_classes.lock().insert(class.to_owned());
        Ok(UserFunction {
            name: name.to_owned(),
            identity: format!("java:{class}"),
            shape,
            deterministic: deterministic == "true",
            signature: None,
            evaluation: Box::new(JavaFunctionClass { java: Arc::clone(self), descriptor, shape, max_rows }),
        })
    }

    /// Sends a planning request to a worker, and returns the response as text.
    fn describe(&self, tag: u8, payload: &[u8]) -> Result<String, String> {
        let response = self.workers.describe(|| self.start(), tag, payload);
        Ok(String::from_utf8_lossy(&response.map_err(EvalError::into_message)?).into_owned())
    }

    fn start(&self) -> Result<Worker, String> {
        let Settings { executable, options, flink_jars, timeout, .. } = &self.settings;
        let env_path =
            |variable| std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from);
        let default_executable = || env_path("JAVA_HOME").map_or("java".into(), |home| home.join("bin/java"));
        let executable = executable.as_ref().map_or_else(default_executable, PathBuf::from);

        let search_paths = JarSearchPaths {
            configured: flink_jars.clone(),
            flink_home: env_path("FLINK_HOME"),
            maven: env_path("HOME").map(|home| home.join(".m2/repository")),
        };
        let class_path = std::env::join_paths(search_paths.class_path()?);
        let class_path =
            class_path.map_err(|error| format!("cannot resolve the path of Flink's jars: {error}"))?;

        let mut command = Command::new(&executable);
        command
            .args(DEFAULT_JVM_OPTIONS)
            .args(streamkeeper_jvm::ACCESS_OPTIONS)
            .args(options)
            .arg("-cp")
            .arg(class_path)
            .args(SCRIPT_RUNNER_ARGS)
            .arg(LOADER);
        // Use a separate process group, so that Ctrl-C in a terminal cancels the query without killing the
        // worker.
        command.process_group(0);

        let start_error = |reason: &dyn std::fmt::Display| {
            format!(
                "cannot start Java with `{}`: {reason}. Java UDFs need a JRE, 11 or later; set \
                 JAVA_HOME or 'java.executable' to its location",
                executable.display()
            )
        };

        let started = encode_worker_sources()
            .and_then(|sources| Worker::start(&mut command, &[&sources], JAVA, *timeout));
        let mut worker = started.map_err(|error| start_error(&error))?;
        match worker.request(RequestPurpose::Planning, b'R', &[]) {
            Ok(_) => Ok(worker),
            Err(Failure::Function(reason) | Failure::BadRow(reason) | Failure::Worker(reason)) => {
                Err(start_error(&format_args!("{reason}; see the log for its output")))
            }
        }
    }
}

/// Appends a column in the encoding that Java workers read.
pub fn write_java_column(column: &ArrayRef, out: &mut Vec<u8>) {
    wire::write(column, out);
}

/// The worker's source files, encoded for the [`LOADER`].
fn encode_worker_sources() -> std::io::Result<Vec<u8>> {
    let mut program = Vec::new();
    for (name, text) in WORKER_SOURCES {
        program.extend(
            [&length_prefix(name.len())?[2..], name.as_bytes(), &length_prefix(text.len())?, text.as_bytes()]
                .concat(),
        );
    }
    program.extend([0, 0]);
    Ok(program)
}

/// A Java UDF whose argument types are not resolved yet.
struct JavaFunctionClass {
    java: Arc<JavaRuntime>,
    /// The function's description, encoded for `Function.java`.
    descriptor: Vec<u8>,
    shape: UdfKind,
    /// The maximum number of rows in one request.
    max_rows: usize,
}

impl Evaluate for JavaFunctionClass {
    fn evaluate(&self, _: &[ArrayRef], _: usize, _: &DataType) -> Result<ArrayRef, EvalError> {
        Err(EvalError::new("the types of its arguments are not known"))
    }

    fn for_arguments(&self, args: &[ScalarExpr]) -> Result<(Signature, Box<dyn Evaluate>), String> {
        let mut typed_args: Vec<_> = args.iter().map(|arg| (arg.data_type(), Some(arg))).collect();
        if self.shape == UdfKind::Aggregate {
            let fields = args.first().and_then(|group| super::fields_of_group(group.data_type()));
            let fields = fields.ok_or("an aggregate function is not allowed here")?;
            typed_args = fields.iter().map(|field| (&field.data_type, None)).collect();
        }

        let mut descriptor = self.descriptor.clone();
        wire::texts(
            &typed_args.iter().map(|(data_type, _)| data_type.to_string()).collect::<Vec<_>>(),
            &mut descriptor,
        );
        for (_, arg) in typed_args {
            descriptor.push(u8::from(matches!(arg, Some(ScalarExpr::Literal { .. }))));
            if let Some(ScalarExpr::Literal { value, .. }) = arg {
                wire::write(value, &mut descriptor);
            }
        }

        let response = self.java.describe(b'L', &descriptor)?;
        let mut parts = response.split('\0');
        let result = type_of(parts.next().unwrap_or_default())?;
        let accumulator_layout = parts.next().unwrap_or_default().to_owned();
        let has_finish = parts.next() == Some("finish");
        let parse_arg_type = |text| if text == "NULL" { Ok(TypeKind::Null.into()) } else { type_of(text) };
        let args = Some(parts.map(parse_arg_type).collect::<Result<_, _>>()?);

        let mut request_prefix = task::new_call_site().to_vec();
        wire::number(descriptor.len(), &mut request_prefix);
        request_prefix.extend(descriptor);

        let call = JavaCall {
            java: Arc::clone(&self.java),
            request_prefix,
            result: result.to_arrow(),
            accumulator_layout,
            has_finish,
            max_rows: self.max_rows,
        };
        Ok((Signature { args, result }, Box::new(call)))
    }
}

/// A Java UDF that is resolved for specific argument types.
struct JavaCall {
    java: Arc<JavaRuntime>,
    /// The start of each request: the call site, and the length-prefixed call as `Call.java` reads it.
    request_prefix: Vec<u8>,
    result: ArrowType,
    /// The accumulator layout of an aggregate function: `-` if it supports retraction and `+` otherwise,
    /// followed by the accumulator type. Empty for other functions.
    accumulator_layout: String,
    /// Whether this is a table function that overrides `finish`.
    has_finish: bool,
    /// The maximum number of rows in one request.
    max_rows: usize,
}

impl JavaCall {
    fn request(&self, tag: u8, content: &[u8]) -> Result<Vec<u8>, EvalError> {
        task::call(&self.java.workers, || self.java.start(), tag, &[&self.request_prefix, content])
    }

    fn evaluate_request(&self, args: &[ArrayRef], rows: usize) -> Result<ArrayRef, EvalError> {
        let mut content = Vec::new();
        write_batch(rows, args, &mut content);
        Ok(wire::read(&mut self.request(b'C', &content)?.as_slice(), &self.result, rows)?)
    }
}

/// Appends the row count, followed by the columns.
fn write_batch(rows: usize, columns: &[ArrayRef], out: &mut Vec<u8>) {
    wire::number(rows, out);
    columns.iter().for_each(|column| wire::write(column, out));
}

impl Evaluate for JavaCall {
    fn evaluate(&self, args: &[ArrayRef], rows: usize, _: &DataType) -> Result<ArrayRef, EvalError> {
        if rows <= self.max_rows {
            return self.evaluate_request(args, rows);
        }
        let mut parts = Vec::new();
        for start in (0..rows).step_by(self.max_rows) {
            interrupt::check().map_err(EvalError::aborted)?;
            let length = self.max_rows.min(rows - start);
            let args: Vec<ArrayRef> = args.iter().map(|arg| arg.slice(start, length)).collect();
            parts.push(self.evaluate_request(&args, length)?);
        }
        Ok(concat(&parts.iter().map(AsRef::as_ref).collect::<Vec<_>>())?)
    }

    fn accumulation(&self) -> Option<&dyn Accumulate> {
        (!self.accumulator_layout.is_empty()).then_some(self)
    }

    fn finisher(&self) -> Option<&dyn Finish> {
        self.has_finish.then_some(self)
    }
}

impl Finish for JavaCall {
    fn finish(&self) -> Result<ArrayRef, EvalError> {
        Ok(wire::read(&mut self.request(b'F', &[])?.as_slice(), &self.result, 1)?)
    }
}

impl Accumulate for JavaCall {
    fn retracts(&self) -> bool {
        self.accumulator_layout.starts_with('-')
    }

    fn layout(&self) -> &str {
        self.accumulator_layout.trim_start_matches(['+', '-'])
    }

    fn change(&self, accumulators: ArrayRef, rows: AccumulatorInput<'_>) -> Result<[ArrayRef; 2], EvalError> {
        let mut content = Vec::new();
        let groups = accumulators.len();
        write_batch(groups, &[accumulators], &mut content);
        content.push(u8::from(rows.gives_values));
        write_batch(rows.steps.len(), std::slice::from_ref(rows.args), &mut content);
        for (accumulator, step) in rows.steps {
            content.extend(accumulator.to_le_bytes());
            content.extend(step.to_le_bytes());
        }
        let response = self.request(b'A', &content)?;
        let response = &mut response.as_slice();
        let value_count = if rows.gives_values { rows.steps.len() } else { 0 };
        Ok([
            wire::read(response, &ArrowType::Binary, groups)?,
            wire::read(response, &self.result, value_count)?,
        ])
    }

    fn values(&self, accumulators: ArrayRef) -> Result<ArrayRef, EvalError> {
        let mut content = Vec::new();
        let groups = accumulators.len();
        write_batch(groups, &[accumulators], &mut content);
        Ok(wire::read(&mut self.request(b'V', &content)?.as_slice(), &self.result, groups)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_failing_java_executable_is_named_in_the_error() {
        let jars = tempfile::tempdir().unwrap();
        std::fs::write(jars.path().join("flink-table-runtime-2.3.0.jar"), "").unwrap();
        for executable in ["/no/java", "false"] {
            let settings = Settings {
                executable: Some(executable.into()),
                flink_jars: Some(jars.path().into()),
                ..Settings::default()
            };
            let error = Arc::new(JavaRuntime::new(settings))
                .function("f", "com.acme.F", &[])
                .expect_err("the JVM cannot start");
            assert!(error.starts_with(&format!("cannot start Java with `{executable}`")), "{error}");
            assert!(error.contains("need a JRE"), "{error}");
        }
    }
}
