//! SQLSTATE codes, which classify an error where it arises.

use crate::CodedError;

macro_rules! sql_states {
    ($($name:ident = $code:literal,)*) => {
        /// The kind of an error. Names and codes are PostgreSQL's, except for the subclasses that start with
        /// `S`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]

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
    /// The state with this five-character code, or `None` for an unknown code.
    pub fn from_code(code: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|state| state.code() == code)
    }

    /// An error with this code.
    #[cold]
    pub fn error(self, message: impl Into<String>) -> CodedError {
        CodedError { message: message.into(), state: Some(self) }
    }
}
