//! An error message with its SQLSTATE, the common content of the error types of all layers.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::secret::hidden;
use crate::sql_state::SqlState;

const CODE_PREFIX: &str = " [SQLSTATE ";

/// An error message with its SQLSTATE. `Display` appends the code:
///
/// ```
/// use streamkeeper_diagnostics::sql_state::SqlState;
///
/// let error = SqlState::DivisionByZero.error("division by zero").context("Calc");
/// assert_eq!(error.state, Some(SqlState::DivisionByZero));
/// assert_eq!(error.to_string(), "Calc: division by zero [SQLSTATE 22012]");
/// ```
///
/// To pass an error on, convert it with `From` and [`Self::context`]. Formatting it into another message loses
/// its code.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CodedError {
    /// The human-readable message, without the code.
    pub message: String,
    /// The SQLSTATE, if the error has one.
    #[serde(with = "optional_code")]
    pub state: Option<SqlState>,
}

impl CodedError {
    /// Prefixes the message with the operation or the object that has failed.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        self.map_message(|message| format!("{context}: {message}"))
    }

    /// Rewrites the message, and retains the code.
    #[must_use]
    pub fn map_message(self, rewrite: impl FnOnce(&str) -> String) -> Self {
        Self { message: rewrite(&self.message), state: self.state }
    }

    /// Sets the code, unless the error has one.
    #[must_use]
    pub fn or_state(self, state: SqlState) -> Self {
        Self { state: self.state.or(Some(state)), ..self }
    }

    /// Redacts the secrets in the message.
    #[must_use]
    pub fn redacted(self) -> Self {
        self.map_message(|message| hidden(message).into_owned())
    }

    /// Decodes an error that operator state stores in a string column, in its `Display` form.
    pub fn from_stored(text: &str) -> Self {
        let parts = text.strip_suffix(']').and_then(|text| text.rsplit_once(CODE_PREFIX));
        let coded = parts.and_then(|(message, code)| Some(SqlState::from_code(code)?.error(message)));
        coded.unwrap_or_else(|| text.into())
    }
}

/// Operator state stores this form, and a retraction must repeat it, so it never changes.
impl fmt::Display for CodedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match self.state {
            Some(state) => write!(f, "{CODE_PREFIX}{}]", state.code()),
            None => Ok(()),
        }
    }
}

impl std::error::Error for CodedError {}

impl From<String> for CodedError {
    fn from(message: String) -> Self {
        Self { message, state: None }
    }
}

impl From<&str> for CodedError {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

/// Serializes a state as its code. A code that only a later release knows is read as `None`.
mod optional_code {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::sql_state::SqlState;

    pub(super) fn serialize<S: Serializer>(
        state: &Option<SqlState>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        state.map(SqlState::code).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<SqlState>, D::Error> {
        Ok(Option::<String>::deserialize(deserializer)?.and_then(|code| SqlState::from_code(&code)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_data_does_not_change_the_code_of_a_stored_error() {
        for text in ["", "division by zero", "'é' [SQLSTATE 22012]", " [SQLSTATE "] {
            let error = SqlState::InvalidTextRepresentation.error(text);
            assert_eq!(error.to_string(), format!("{text} [SQLSTATE 22P02]"));
            assert_eq!(CodedError::from_stored(&error.to_string()), error);
        }
    }

    #[test]
    fn stored_error_without_a_known_code_retains_its_text() {
        for text in ["a [SQLSTATE XXXXX]", "a [SQLSTATE 22012", "'a [SQLSTATE 22012]' is no key"] {
            assert_eq!(CodedError::from_stored(text), CodedError::from(text));
        }
    }

    #[test]
    fn code_is_serialized_and_an_unknown_one_is_dropped() {
        let error = SqlState::DivisionByZero.error("a");
        let json = serde_json::to_string(&error).unwrap();
        assert_eq!(json, r#"{"message":"a","state":"22012"}"#);
        assert_eq!(serde_json::from_str::<CodedError>(&json).unwrap(), error);
        assert_eq!(serde_json::from_str::<CodedError>(&json.replace("22012", "XXXXX")).unwrap(), "a".into());
    }
}
