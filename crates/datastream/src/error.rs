//! Error types for user functions and for job execution.

use streamkeeper_dataflow::OperatorError;

/// The result of a user function, or of `main`. Any error converts into it with `?`.
///
/// An error from a function fails the task, and the job's restart strategy decides what happens next.
/// [`OperatorError::fatal`] fails the job without a restart.
///
/// With two arguments this is the standard `Result`, so a glob import does not hide that type:
///
/// ```
/// use streamkeeper_datastream::Result;
///
/// fn parse(text: &str) -> Result<u32, std::num::ParseIntError> {
///     text.parse()
/// }
///
/// fn main() -> Result {
///     assert_eq!(parse("7")?, 7);
///     Ok(())
/// }
/// ```
pub type Result<T = (), E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// Converts an error from user code to an operator error.
pub(crate) fn operator_error(error: Box<dyn std::error::Error + Send + Sync>) -> OperatorError {
    match error.downcast::<OperatorError>() {
        Ok(error) => *error,
        Err(error) => {
            let mut message = error.to_string();
            let mut cause = error.source();
            while let Some(error) = cause {
                message.push_str(": ");
                message.push_str(&error.to_string());
                cause = error.source();
            }
            OperatorError::recoverable(message)
        }
    }
}

/// The reason why a job could not start, or failed.
///
/// `Debug` prints the same message as `Display`, because Rust uses `Debug` for an error that `main` returns:
///
/// ```
/// let error = streamkeeper_datastream::StreamExecutionEnvironment::new().execute("empty").unwrap_err();
/// assert_eq!(format!("{error:?}"), "No operators defined in streaming topology. Cannot execute.");
/// ```
#[derive(thiserror::Error)]
pub enum Error {
    /// A command-line argument or a configuration value is invalid.
    #[error("{0}")]
    Configuration(String),
    /// The job has no operators, or is defined in an unsupported way.
    #[error("{0}")]
    InvalidJob(String),
    /// An operator failed in a test harness.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// The job failed at startup or while running.
    #[error("job {name}: {source}")]
    Job {
        /// The job's name.
        name: String,
        /// The runtime's error.
        source: streamkeeper_dataflow::Error,
    },
}

impl std::fmt::Debug for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StreamExecutionEnvironment;

    #[test]
    fn debug_output_of_a_job_error_is_its_plain_message() {
        let main = || -> Result {
            let env = StreamExecutionEnvironment::new();
            env.from_sequence(0, 1).for_each(|_| Err(OperatorError::fatal("no \"price\"").into()));
            env.execute("orders")?;
            Ok(())
        };
        let printed = format!("{:?}", main().expect_err("the sink fails"));
        assert!(printed.starts_with("job orders: ") && printed.contains("no \"price\""), "{printed}");
    }
}
