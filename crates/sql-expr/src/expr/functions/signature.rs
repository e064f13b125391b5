//! The table entry of a built-in function: its argument types, result type, kernel and description.
//!
//! Invariant: each argument is first coerced to the type that its letter in the signature denotes.

use streamkeeper_types::schema::{DataType, MAX_LENGTH, TypeKind};

use super::Kernel;
use crate::expr::ScalarExpr;
use crate::expr::infer::{FunctionError, check_arity, coerce, typed_call, wrong_types};
use crate::expr::types::{is_binary, is_integer, is_numeric, is_string};

/// When the result is nullable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResultNullability {
    /// Nullable if any argument is nullable.
    OfArguments,
    /// Nullable if the first argument is nullable.
    OfFirst,
    /// Always nullable.
    Always,
    /// Never nullable.
    Never,
}

/// The coerced arguments and the result type of a call; `None` if the argument types are invalid.
pub(crate) type TypedCall = Option<(Vec<ScalarExpr>, DataType)>;

/// How a call is resolved: by a fixed result type, by type inference, or by rewriting it to another
/// expression.
#[derive(Clone, Copy)]
enum Resolution {
    /// The result type follows from the coerced arguments.
    Fixed(fn(&[ScalarExpr]) -> TypeKind, ResultNullability),
    /// Custom type inference, for arguments that signature letters cannot describe.
    Inferred(fn(Vec<ScalarExpr>) -> Result<TypedCall, FunctionError>),
    /// The call is rewritten in terms of other functions, and needs no kernel.
    Rewritten(fn(Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError>),
}

/// When a function can return different results for the same arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Volatility {
    /// The function is deterministic.
    Never,
    /// The result can change between batches, as the current time, the watermark and live configuration do.
    ByBatch,
    /// The result can change between rows.
    ByRow,
}

/// The table entry of a built-in scalar function.
pub struct Function {
    /// The SQL name, in upper case.
    pub name: &'static str,
    /// A human-readable description of the result.
    pub about: &'static str,
    /// One type letter per argument, as listed in [`type_name`]. Arguments after `[` are optional, and `*`
    /// repeats the preceding letter.
    args: &'static str,
    resolution: Resolution,
    /// The kernel that evaluates a call. `None` for a function that is rewritten.
    pub(crate) kernel: Option<Kernel>,
    /// When the result can differ for the same arguments.
    pub varies: Volatility,
    /// Whether the function is total: no argument value can make it fail.
    pub total: bool,
    /// The first plan version that relies on the function being strict. `None` if it may not be strict.
    pub(crate) strict_since: Option<u32>,
    /// The call syntax, if it is not the name followed by the argument types.
    form: Option<&'static str>,
    /// Whether the function can also be called without parentheses.
    pub(crate) bare: bool,
}

/// Defines a function whose result type is derived from the coerced arguments.
pub const fn function(
    name: &'static str,
    about: &'static str,
    args: &'static str,
    result: fn(&[ScalarExpr]) -> TypeKind,
    nulls: ResultNullability,
    kernel: Kernel,
) -> Function {
    table_entry(name, about, args, Resolution::Fixed(result, nulls), Some(kernel))
}

/// Defines a function with custom type inference, which runs after the arguments are coerced to the types of
/// the signature `args`.
pub(crate) const fn inferred(
    name: &'static str,
    about: &'static str,
    args: &'static str,
    infer: fn(Vec<ScalarExpr>) -> Result<TypedCall, FunctionError>,
    kernel: Kernel,
) -> Function {
    table_entry(name, about, args, Resolution::Inferred(infer), Some(kernel))
}

/// Defines a function whose calls the planner builds. A call in SQL is rejected.
pub(crate) const fn internal(name: &'static str, about: &'static str, kernel: Kernel) -> Function {
    inferred(name, about, "A*", |_| Ok(None), kernel).form("(internal)")
}

/// Defines a function that is rewritten in terms of other functions.
pub(crate) const fn rewritten_as(
    name: &'static str,
    about: &'static str,
    args: &'static str,
    rewrite: fn(Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError>,
) -> Function {
    table_entry(name, about, args, Resolution::Rewritten(rewrite), None)
}

const fn table_entry(
    name: &'static str,
    about: &'static str,
    args: &'static str,
    resolution: Resolution,
    kernel: Option<Kernel>,
) -> Function {
    let varies = Volatility::Never;
    let total = false;
    let form = None;
    let bare = false;
    Function { name, about, args, resolution, kernel, varies, total, strict_since: None, form, bare }
}

/// The result type STRING.
pub(crate) fn string(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Varchar(MAX_LENGTH)
}

/// The result type BYTES.
pub fn bytes(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Varbinary(MAX_LENGTH)
}

/// The result type INT.
pub(crate) fn int(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Int
}

/// The result type DOUBLE.
pub(crate) fn double(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Double
}

/// The result type BOOLEAN.
pub(crate) fn boolean(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Boolean
}

/// The first argument's type.
pub fn first(args: &[ScalarExpr]) -> TypeKind {
    args[0].data_type().kind.clone()
}

/// The result type `ARRAY<STRING>`.
pub(crate) fn strings(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Array(Box::new(TypeKind::Varchar(MAX_LENGTH).into()))
}

/// The first argument's type, with CHAR converted to VARCHAR.
pub(crate) fn varying(args: &[ScalarExpr]) -> TypeKind {
    match first(args) {
        TypeKind::Char(n) => TypeKind::Varchar(n),
        other => other,
    }
}

/// Whether any argument is nullable.
pub(crate) fn nullable(args: &[ScalarExpr]) -> bool {
    args.iter().any(|arg| arg.data_type().nullable)
}

impl Function {
    /// Marks the function as total: no argument value can make it fail.
    pub(crate) const fn total(mut self) -> Self {
        self.total = true;
        self
    }

    /// Marks the function as strict: its result is NULL if any argument is. This can change a job's joins, so
    /// a new declaration names the unreleased plan version.
    pub(crate) const fn strict_since(mut self, plan_version: u32) -> Self {
        self.strict_since = Some(plan_version);
        self
    }

    /// Marks the function as nondeterministic.
    pub(crate) const fn varies(mut self, when: Volatility) -> Self {
        self.varies = when;
        self
    }

    /// Sets the call syntax that is shown to users.
    pub(crate) const fn form(mut self, form: &'static str) -> Self {
        self.form = Some(form);
        self
    }

    /// Allows calling the function without parentheses.
    pub(crate) const fn bare(mut self) -> Self {
        self.bare = true;
        self
    }

    /// Whether users call the function by name, rather than through an operator.
    pub fn is_named(&self) -> bool {
        self.form.is_none_or(|form| form.starts_with(self.name))
    }

    /// The call syntax, such as `SUBSTR(STRING, INT [, INT])`.
    pub fn usage(&self) -> String {
        if let Some(form) = self.form {
            return form.to_owned();
        }
        let mut text = format!("{}(", self.name);
        let mut optional = false;
        for (i, letter) in self.args.chars().enumerate() {
            match letter {
                '[' => {
                    text.push_str(if i == 0 { "[" } else { " [" });
                    optional = true;
                }
                '*' => text.push_str(", …"),
                letter => {
                    text.push_str(if text.ends_with(['(', '[']) && !text.ends_with(" [") {
                        ""
                    } else {
                        ", "
                    });
                    text.push_str(type_name(letter));
                }
            }
        }
        text.push_str(if optional { "])" } else { ")" });
        text
    }

    /// Checks and coerces the arguments, and builds the call.
    pub(crate) fn call(&self, args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
        let letters: Vec<char> = self.args.chars().filter(|c| !matches!(c, '[' | '*')).collect();
        let min_args = self.args.find('[').unwrap_or(letters.len());
        let max_args = if self.args.ends_with('*') { usize::MAX } else { letters.len() };
        check_arity(self.name, &args, min_args, max_args)?;
        let letter = |i: usize| letters[i.min(letters.len() - 1)];
        if !args.iter().enumerate().all(|(i, arg)| accepts(letter(i), &arg.data_type().kind)) {
            return Err(wrong_types(self.name, &args));
        }

        let is_any_nullable = nullable(&args);
        let is_first_nullable = args.first().is_some_and(|a| a.data_type().nullable);
        let original_types: Vec<_> = args.iter().map(|arg| arg.data_type().clone()).collect();
        let coerced = args.into_iter().enumerate().map(|(i, arg)| coerce_by_letter(letter(i), arg));
        let args: Vec<_> = coerced.collect::<Result<_, _>>()?;
        match self.resolution {
            Resolution::Fixed(result, nulls) => {
                let nullable = match nulls {
                    ResultNullability::OfArguments => is_any_nullable,
                    ResultNullability::OfFirst => is_first_nullable,
                    ResultNullability::Always => true,
                    ResultNullability::Never => false,
                };
                let mut kind = result(&args);
                // A string that is derived from a `uuid` or `json` need not be one.
                if streamkeeper_sql_parser::parser::TextType::of(&kind).is_some() {
                    kind = DataType::string().kind;
                }
                Ok(typed_call(self.name, args, DataType { kind, nullable }))
            }
            Resolution::Inferred(infer) => match infer(args)? {
                Some((args, data_type)) => Ok(typed_call(self.name, args, data_type)),
                None => Err(FunctionError::of_types(self.name, &original_types)),
            },
            Resolution::Rewritten(rewrite) => rewrite(args),
        }
    }
}

/// The type name that a signature letter stands for.
fn type_name(letter: char) -> &'static str {
    match letter {
        'S' => "STRING",
        'I' => "INT",
        'L' => "BIGINT",
        'N' => "number",
        'D' => "DOUBLE",
        'X' => "BYTES",
        'E' => "STRING or BYTES",
        'H' => "integer or STRING",
        'B' => "BOOLEAN",
        'R' => "ARRAY",
        'M' => "MAP",
        'V' => "VARIANT",
        'P' => "BITMAP",
        _ => "any",
    }
}

fn accepts(letter: char, kind: &TypeKind) -> bool {
    if *kind == TypeKind::Null {
        return true;
    }
    match letter {
        'S' => is_string(kind),
        'I' | 'L' => is_integer(kind),
        'N' | 'D' => is_numeric(kind),
        'X' => is_binary(kind),
        'E' => is_string(kind) || is_binary(kind),
        'H' => is_integer(kind) || is_string(kind),
        'B' => *kind == TypeKind::Boolean,
        'R' => matches!(kind, TypeKind::Array(_)),
        'M' => matches!(kind, TypeKind::Map(..)),
        'V' => *kind == TypeKind::Variant,
        'P' => *kind == TypeKind::Bitmap,
        _ => true,
    }
}

fn coerce_by_letter(letter: char, arg: ScalarExpr) -> Result<ScalarExpr, FunctionError> {
    let is_null = arg.data_type().kind == TypeKind::Null;
    match letter {
        'S' => coerce(arg, &TypeKind::Varchar(MAX_LENGTH)),
        'I' => coerce(arg, &TypeKind::Int),
        'L' => coerce(arg, &TypeKind::BigInt),
        'D' => coerce(arg, &TypeKind::Double),
        'B' => coerce(arg, &TypeKind::Boolean),
        'X' => coerce(arg, &TypeKind::Varbinary(MAX_LENGTH)),
        'V' if is_null => coerce(arg, &TypeKind::Variant),
        'P' if is_null => coerce(arg, &TypeKind::Bitmap),
        'E' if is_null => coerce(arg, &TypeKind::Varchar(MAX_LENGTH)),
        'N' if is_null => coerce(arg, &TypeKind::Int),
        _ => Ok(arg),
    }
}
