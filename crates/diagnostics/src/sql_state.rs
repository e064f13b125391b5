//! SQLSTATE codes, which classify an error where it arises.
//!
//! An error passes through released types that hold only a string, and through processes of earlier releases.
//! Its code therefore travels in the message, as a final tag:
//!
//! ```
//! use streamkeeper_diagnostics::sql_state::SqlState;
//!
//! let message = SqlState::DivisionByZero.tag("division by zero");
//! assert_eq!(message, "division by zero [SQLSTATE 22012]");
//! assert_eq!(SqlState::of(&format!("Calc: {message}")), Some(SqlState::DivisionByZero));
//! ```
//!
//! Invariant: the last tag counts, so neither a message's wording nor the data that it quotes affects its
//! code.

use std::borrow::Cow;
use std::ops::Range;

const TAG_START: &str = " [SQLSTATE ";

macro_rules! sql_states {
    ($($name:ident = $code:literal,)*) => {
        /// The kind of an error. Names and codes are PostgreSQL's, except for the subclasses that start with
        /// `S`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum SqlState {
            $(#[doc = $code] $name,)*
        }

        impl SqlState {
            const ALL: &[Self] = &[$(Self::$name,)*];

            /// The five-character code.
            pub fn code(self) -> &'static str {
                match self {
                    $(Self::$name => $code,)*
                }
            }
        }
    };
}

sql_states! {
    FeatureNotSupported = "0A000",
    NotSupportedInBatchMode = "0AS01",
    CardinalityViolation = "21000",
    StringDataRightTruncation = "22001",
    NumericValueOutOfRange = "22003",
    InvalidDatetimeFormat = "22007",
    DatetimeFieldOverflow = "22008",
    SequenceGeneratorLimitExceeded = "2200H",
    DivisionByZero = "22012",
    InvalidRegularExpression = "2201B",
    InvalidRowCountInLimitClause = "2201W",
    InvalidParameterValue = "22023",
    InvalidTextRepresentation = "22P02",
    NotNullViolation = "23502",
    ForeignKeyViolation = "23503",
    UniqueViolation = "23505",
    CheckViolation = "23514",
    DependentObjectsStillExist = "2BP01",
    InvalidSchemaName = "3F000",
    SerializationFailure = "40001",
    StatementCompletionUnknown = "40003",
    InsufficientPrivilege = "42501",
    SyntaxError = "42601",
    DuplicateColumn = "42701",
    AmbiguousColumn = "42702",
    UndefinedColumn = "42703",
    UndefinedObject = "42704",
    DuplicateObject = "42710",
    GroupingError = "42803",
    DatatypeMismatch = "42804",
    WrongObjectType = "42809",
    InvalidForeignKey = "42830",
    CannotCoerce = "42846",
    UndefinedFunction = "42883",
    GeneratedAlways = "428C9",
    UndefinedTable = "42P01",
    UndefinedParameter = "42P02",
    DuplicateSchema = "42P06",
    DuplicateTable = "42P07",
    AmbiguousAlias = "42P09",
    InvalidColumnReference = "42P10",
    InvalidTableDefinition = "42P16",
    UnfinishedStatement = "42S90",
    InsufficientResources = "53000",
    OutOfMemory = "53200",
    ProgramLimitExceeded = "54000",
    StatementTooComplex = "54001",
    ObjectNotInPrerequisiteState = "55000",
    LockNotAvailable = "55P03",
    QueryCanceled = "57014",
}

impl SqlState {
    /// Appends this code to a message.
    #[cold]
    pub fn tag(self, message: impl AsRef<str>) -> String {
        format!("{}{TAG_START}{}]", message.as_ref(), self.code())
    }

    /// The code that a message is tagged with.
    pub fn of(message: &str) -> Option<Self> {
        Self::find(message).map(|(state, _)| state)
    }

    /// A message without its tag.
    pub fn untagged(message: &str) -> Cow<'_, str> {
        match Self::find(message) {
            Some((_, tag)) => Cow::Owned([&message[..tag.start], &message[tag.end..]].concat()),
            None => Cow::Borrowed(message),
        }
    }

    fn find(message: &str) -> Option<(Self, Range<usize>)> {
        let (before, rest) = message.rsplit_once(TAG_START)?;
        let (code, after) = rest.split_once(']')?;
        let state = Self::ALL.iter().find(|state| state.code() == code)?;
        Some((*state, before.len()..message.len() - after.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_data_and_added_context_do_not_change_the_code() {
        for state in SqlState::ALL {
            for text in ["", "division by zero", "'é [SQLSTATE 22012]'", " [SQLSTATE "] {
                let message = format!("before: {}; [after]", state.tag(text));
                assert_eq!(SqlState::of(&message), Some(*state));
                assert_eq!(SqlState::untagged(&message), format!("before: {text}; [after]"));
            }
        }
    }

    #[test]
    fn unknown_or_incomplete_tag_is_left_in_the_message() {
        for message in ["a [SQLSTATE XXXXX]", "a [SQLSTATE 22012", "out of memory"] {
            assert_eq!(SqlState::of(message), None);
            assert_eq!(SqlState::untagged(message), message);
        }
    }
}
