//! Python UDFs, which run in [worker processes](super::worker) that execute `worker.py`.

mod accumulators;
mod archives;
mod requirements;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{Array, ArrayRef, RecordBatch, new_null_array};
use arrow::buffer::Buffer;
use arrow::datatypes::{DataType as ArrowType, Field, Schema};
use parking_lot::Mutex;
use streamkeeper_dataflow::data::arrow_codec::ArrowCodec;
use streamkeeper_dataflow::data::batch::BatchCodec;
use streamkeeper_types::schema::DataType;

pub use self::accumulators::ACCUMULATOR_LAYOUT;
use self::accumulators::Accumulation;
pub use self::archives::Archive;
use self::archives::WorkingDirectory;
use self::requirements::Installation;
pub use self::requirements::Requirements;
use super::worker::{Language, RequestPurpose, Worker, WorkerPool, length_prefix};
use super::{Accumulate, Evaluate, Signature, UdfKind, UserFunction, task, type_of};
use crate::expr::EvalError;

const PYTHON: Language = Language { name: "Python", timeout_key: "python.fn-execution.timeout" };
const PROGRAM: &str = include_str!("worker.py");
/// The bootstrap script, which reads the worker's program from the socket and runs it.
const LOADER: &str = "import os, socket, sys; stream = socket.socket(fileno=os.dup(0)).makefile('rwb'); paths = sys.argv[1:]; \
                      exec(compile(stream.read(int.from_bytes(stream.read(4), 'big')), '<streamkeeper>', 'exec'))";

/// How Python is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// `python.executable`.
    pub executable: String,
    /// The directories that are searched for modules first.
    pub paths: Vec<PathBuf>,
    /// How long one call of a function may take.
    pub timeout: Duration,
    /// The alternating keys and values of `pipeline.global-job-parameters`.
    pub parameters: Vec<String>,
}

impl Default for Settings {
    fn default() -> Self {
        let executable = "python3".to_owned();
        let timeout = Duration::from_secs(300);
        Self { executable, paths: Vec::new(), timeout, parameters: Vec::new() }
    }
}

/// The UDFs and the worker pool for one Python interpreter.
#[derive(Debug, Default)]
pub struct PythonRuntime {
    pub settings: Settings,
    workers: WorkerPool,
    /// The workers' working directory. The field follows `workers`, so that the workers exit before the
    /// directory is deleted.
    working_directory: WorkingDirectory,
    installation: Option<Installation>,
    loaded_functions: Mutex<BTreeMap<String, PythonUdfMetadata>>,
}

/// The kind, determinism and types that a Python UDF declares.
#[derive(Debug, Clone)]
struct PythonUdfMetadata {
    shape: UdfKind,
    accumulation: Accumulation,
    deterministic: bool,
    result: DataType,
    args: Option<Vec<DataType>>,
}

impl PythonRuntime {
    pub fn new(settings: Settings) -> Self {
        Self { settings, ..Self::default() }
    }

    /// Creates a runtime that unpacks `archives` into the workers' working directory. That directory is
    /// created below `parent`.
    pub fn with_archives(settings: Settings, archives: Vec<Archive>, parent: PathBuf) -> Self {
        Self { working_directory: WorkingDirectory::new(archives, parent), ..Self::new(settings) }
    }

    pub fn archives(&self) -> &[Archive] {
        self.working_directory.archives()
    }

    /// Installs `requirements` for the workers, in a directory that is created below `parent`.
    pub fn require(&mut self, requirements: Requirements, parent: PathBuf) {
        self.installation = Some(Installation::new(requirements, parent));
    }

    pub fn requirements(&self) -> Option<&Requirements> {
        self.installation.as_ref().map(|installation| &installation.requirements)
    }

    /// Whether a statement has loaded this function.
    pub(super) fn has_loaded(&self, target: &str) -> bool {
        self.loaded_functions.lock().contains_key(target)
    }

    /// Loads the function `target`, written as `module.function`, under the SQL name `name`.
    pub(super) fn function(self: &Arc<Self>, name: &str, target: &str) -> Result<UserFunction, String> {
        let cached = self.loaded_functions.lock().get(target).cloned();
        let description = match cached {
            Some(description) => description,
            None => {
                let response = self
                    .workers
                    .describe(|| self.start(), b'L', target.as_bytes())
                    .map_err(EvalError::into_message)?;
                let text = String::from_utf8_lossy(&response).into_owned();
                let description = parse_metadata(&text)?;
                self.loaded_functions.lock().insert(target.to_owned(), description.clone());
                description
            }
        };
        let PythonUdfMetadata { shape, accumulation, deterministic, result, args } = description;
        let schema = Arc::new(Schema::new(vec![result.to_arrow_field("result")]));
        let empty_batch = RecordBatch::try_new(schema, vec![new_null_array(&result.to_arrow(), 0)]);
        let encoded_empty_batch = empty_batch
            .map_err(|error| error.to_string())
            .and_then(|empty_batch| encode_batch(empty_batch).map_err(EvalError::into_message))?;
        let result_type = result.to_arrow();
        Ok(UserFunction {
            name: name.to_owned(),
            identity: format!("python:{target}"),
            shape,
            deterministic,
            signature: Some(Signature { args, result }),
            evaluation: Box::new(PythonFunction {
                python: Arc::clone(self),
                call_site: task::new_call_site(),
                target: target.to_owned(),
                accumulation,
                result_type,
                result: encoded_empty_batch.iter().flat_map(|piece| piece.iter().copied()).collect(),
            }),
        })
    }

    fn start(&self) -> Result<Worker, String> {
        let Settings { executable, paths, timeout, parameters } = &self.settings;
        let mut command = Command::new(executable);
        command.args(["-u", "-c", LOADER]).args(paths);
        if let Some(installation) = &self.installation {
            let packages = installation.directory(executable)?;
            command.arg(&packages);
            // The worker imports pyarrow and NumPy before it applies `paths`, and both may be required.
            let mut search_path = packages.into_os_string();
            if let Some(inherited) = std::env::var_os("PYTHONPATH") {
                search_path.extend([":".into(), inherited]);
            }
            command.env("PYTHONPATH", search_path);
        }

        let started = length_prefix(PROGRAM.len())
            .and_then(|length| Worker::start(&mut command, &[&length, PROGRAM.as_bytes()], PYTHON, *timeout));
        let mut worker = started.map_err(|error| {
            format!(
                "cannot start Python with `{executable}` (set 'python.executable' to use another \
             interpreter): {error}"
            )
        })?;
        if !parameters.is_empty() {
            let sent = worker.request(RequestPurpose::Planning, b'P', &[parameters.join("\0").as_bytes()]);
            sent.map_err(|failure| EvalError::from(failure).into_message())?;
        }
        if let Some(request) = self.working_directory.request()? {
            let sent = worker.request(RequestPurpose::Planning, b'A', &[request.as_bytes()]);
            sent.map_err(|failure| EvalError::from(failure).into_message())?;
        }
        Ok(worker)
    }
}

/// Parses the worker's description of a UDF. Its lines are the kind, the use of accumulators, the determinism,
/// the result type, and then either `any` (all arguments are accepted) or `these` followed by the argument types.
fn parse_metadata(text: &str) -> Result<PythonUdfMetadata, String> {
    let mut lines = text.lines();
    let mut next = || lines.next().ok_or_else(|| format!("the UDF worker's response is truncated: {text}"));
    let shape = match next()? {
        "table" => UdfKind::Table,
        "aggregate" => UdfKind::Aggregate,
        _ => UdfKind::Scalar,
    };
    let accumulation = match next()? {
        "accumulates" => Accumulation::InsertOnly,
        "retracts" => Accumulation::WithRetractions,
        _ => Accumulation::None,
    };
    let deterministic = next()? == "true";
    let result = type_of(next()?)?;
    let args = (next()? == "these").then(|| lines.map(type_of).collect::<Result<_, _>>()).transpose()?;
    Ok(PythonUdfMetadata { shape, accumulation, deterministic, result, args })
}

/// Encodes a batch as the buffers of an Arrow IPC stream.
fn encode_batch(batch: RecordBatch) -> Result<Vec<Buffer>, EvalError> {
    let mut pieces = Vec::new();
    ArrowCodec::default().encode(batch, &mut pieces).map_err(|error| EvalError::new(error.to_string()))?;
    Ok(pieces)
}

fn encode_columns(columns: &[ArrayRef], rows: usize) -> Result<Vec<Buffer>, EvalError> {
    let fields: Vec<Field> = (0..)
        .zip(columns)
        .map(|(i, column)| Field::new(format!("a{i}"), column.data_type().clone(), true))
        .collect();
    let options = arrow::array::RecordBatchOptions::new().with_row_count(Some(rows));
    encode_batch(RecordBatch::try_new_with_options(
        Arc::new(Schema::new(fields)),
        columns.to_vec(),
        &options,
    )?)
}

/// Decodes an Arrow IPC stream that must have one column with this length and type.
fn decode_column(stream: Buffer, rows: usize, data_type: &ArrowType) -> Result<ArrayRef, EvalError> {
    let batch = ArrowCodec::default().decode(stream).map_err(|error| EvalError::new(error.to_string()))?;
    match batch.columns() {
        [column] if column.len() == rows && column.data_type() == data_type => Ok(Arc::clone(column)),
        _ => Err(EvalError::new(format!("the UDF worker did not return {rows} values of type {data_type}"))),
    }
}

struct PythonFunction {
    python: Arc<PythonRuntime>,
    call_site: [u8; 8],
    target: String,
    accumulation: Accumulation,
    result_type: ArrowType,
    /// An empty batch of the result type, encoded as Arrow IPC, which declares that type to the worker.
    result: Vec<u8>,
}

impl PythonFunction {
    /// Asks the task's instance of the function for `value_count` values.
    fn request(&self, tag: u8, value_count: usize, pieces: &[Buffer]) -> Result<Vec<u8>, EvalError> {
        let lengths: Vec<u8> = [value_count, self.target.len(), self.result.len()]
            .into_iter()
            .flat_map(|length| u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes())
            .collect();
        let mut content: Vec<&[u8]> = vec![&self.call_site, &lengths, self.target.as_bytes(), &self.result];
        content.extend(pieces.iter().map(|piece| piece.as_slice()));
        task::call(&self.python.workers, || self.python.start(), tag, &content)
    }
}

impl Evaluate for PythonFunction {
    fn evaluate(&self, args: &[ArrayRef], rows: usize, result: &DataType) -> Result<ArrayRef, EvalError> {
        let response = self.request(b'C', rows, &encode_columns(args, rows)?)?;
        decode_column(Buffer::from_vec(response), rows, &result.to_arrow())
    }

    fn accumulation(&self) -> Option<&dyn Accumulate> {
        (self.accumulation != Accumulation::None).then_some(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_python_executable_is_named_in_the_error() {
        let python = Arc::new(PythonRuntime::new(Settings {
            executable: "/no/python".to_owned(),
            ..Settings::default()
        }));
        let error = python.function("f", "module.f").expect_err("the Python executable is missing");
        assert!(
            error.contains("`/no/python` (set 'python.executable' to use another interpreter)"),
            "{error}"
        );
    }
}
