//! Attributes errors to outputs, so that one can be suspended while the others continue.

use streamkeeper_dataflow::{OperatorError, OperatorResult};

pub(super) type ReadResult<T> = Result<T, ReadFailure>;

#[derive(Debug)]
pub(super) enum ReadFailure {
    Reader(OperatorError),
    /// The errors of one or more outputs, by index.
    Outputs(Vec<(usize, OperatorError)>),
}

impl ReadFailure {
    pub(super) fn of_output(output: usize) -> impl Fn(OperatorError) -> Self {
        move |error| {
            if error.is_recoverable() { Self::Reader(error) } else { Self::Outputs(vec![(output, error)]) }
        }
    }

    pub(super) fn into_first_error(self) -> OperatorError {
        match self {
            Self::Reader(error) => error,
            Self::Outputs(mut errors) => errors.swap_remove(0).1,
        }
    }
}

impl From<OperatorError> for ReadFailure {
    fn from(error: OperatorError) -> Self {
        Self::Reader(error)
    }
}

/// Runs `action` for each output, and collects the permanent errors: one statement can fail many outputs.
pub(super) fn for_each_output(
    outputs: impl IntoIterator<Item = usize>,
    mut action: impl FnMut(usize) -> OperatorResult<()>,
) -> ReadResult<()> {
    let mut errors = Vec::new();
    for output in outputs {
        match action(output) {
            Ok(()) => {}
            Err(error) if error.is_recoverable() => return Err(error.into()),
            Err(error) => errors.push((output, error)),
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(ReadFailure::Outputs(errors)) }
}
