//! The table entry of a built-in function: its argument types, result type, kernel and description.
//!
//! Invariant: each argument is first coerced to the type that its letter in the signature denotes.

use streamkeeper_types::schema::{DataType, MAX_LENGTH, TypeKind};

use super::Kernel;
use crate::expr::ScalarExpr;
use crate::expr::infer::{FunctionError, arity, built, coerce, wrong_types};
use crate::expr::types::{is_binary, is_integer, is_numeric, is_string};

/// When the result is nullable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResultNullability {
    /// When an argument is.
    OfArguments,
    /// When the first argument is.
    OfFirst,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// The coerced arguments and the result type of a call; `None` if the argument types are invalid.
pub(crate) type TypedCall = Option<(Vec<ScalarExpr>, DataType)>;

/// How a call is resolved: by a fixed result type, by type inference, or by rewriting it to another
/// expression.
#[derive(Clone, Copy)]
enum Resolution {
    /// A type that follows from the coerced arguments.
    Gives(fn(&[ScalarExpr]) -> TypeKind, ResultNullability),
    /// What takes arguments that letters cannot describe.
    Infers(fn(Vec<ScalarExpr>) -> Result<TypedCall, FunctionError>),
    /// What is written with other functions, and needs no kernel.
    Means(fn(Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError>),
}

/// When a function can return different results for the same arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Volatility {
    /// It does not.
    Never,
    /// From batch to batch: the time now, and what is told between batches.
    ByBatch,
    /// From row to row.
    ByRow,
}

/// One built-in function.
pub struct Function {
    /// Under which SQL name it is called, in upper case.
    pub name: &'static str,
    /// What it gives, for people.
    pub about: &'static str,
    /// A letter per argument, see [`word`]. What follows `[` may be left out; `*` repeats the letter before it.
    args: &'static str,
    meaning: Resolution,
    /// The evaluation.
    pub(crate) kernel: Option<Kernel>,
    /// When it is no constant.
    pub varies: Volatility,
    /// It has a result for all values of its types: no row can make it fail.
    pub total: bool,
    /// How a call of it is written, where that is not its name and the arguments.
    form: Option<&'static str>,
    /// It is called without parentheses too.
    pub(crate) bare: bool,
}

/// A function whose result has a type that follows from the coerced arguments.
pub const fn function(
    name: &'static str,
    about: &'static str,
    args: &'static str,
    result: fn(&[ScalarExpr]) -> TypeKind,
    nulls: ResultNullability,
    kernel: Kernel,
) -> Function {
    row(name, about, args, Resolution::Gives(result, nulls), Some(kernel))
}

/// A function that finds out itself what it takes and gives, of arguments coerced by their letters.
pub(crate) const fn inferred(
    name: &'static str,
    about: &'static str,
    args: &'static str,
    infer: fn(Vec<ScalarExpr>) -> Result<TypedCall, FunctionError>,
    kernel: Kernel,
) -> Function {
    row(name, about, args, Resolution::Infers(infer), Some(kernel))
}

/// A function that is written with others.
pub(crate) const fn written(
    name: &'static str,
    about: &'static str,
    args: &'static str,
    meaning: fn(Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError>,
) -> Function {
    row(name, about, args, Resolution::Means(meaning), None)
}

const fn row(
    name: &'static str,
    about: &'static str,
    args: &'static str,
    meaning: Resolution,
    kernel: Option<Kernel>,
) -> Function {
    let (varies, total, form, bare) = (Volatility::Never, false, None, false);
    Function { name, about, args, meaning, kernel, varies, total, form, bare }
}

/// STRING.
pub fn string(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Varchar(MAX_LENGTH)
}

/// BYTES.
pub fn bytes(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Varbinary(MAX_LENGTH)
}

/// INT.
pub(crate) fn int(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Int
}

/// DOUBLE.
pub(crate) fn double(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Double
}

/// BOOLEAN.
pub(crate) fn boolean(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Boolean
}

/// The first argument's type.
pub fn first(args: &[ScalarExpr]) -> TypeKind {
    args[0].data_type().kind.clone()
}

/// ARRAY<STRING>.
pub(crate) fn strings(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::Array(Box::new(TypeKind::Varchar(MAX_LENGTH).into()))
}

/// The first argument's type, as a VARCHAR where it is a CHAR.
pub(crate) fn varying(args: &[ScalarExpr]) -> TypeKind {
    match first(args) {
        TypeKind::Char(n) => TypeKind::Varchar(n),
        other => other,
    }
}

/// Whether an argument is nullable.
pub(crate) fn nullable(args: &[ScalarExpr]) -> bool {
    args.iter().any(|arg| arg.data_type().nullable)
}

impl Function {
    /// The same, of which no row can make the evaluation fail.
    pub(crate) const fn total(mut self) -> Self {
        self.total = true;
        self
    }

    /// The same, which is no constant.
    pub(crate) const fn varies(mut self, when: Volatility) -> Self {
        self.varies = when;
        self
    }

    /// The same, whose call is written in this form.
    pub(crate) const fn form(mut self, form: &'static str) -> Self {
        self.form = Some(form);
        self
    }

    /// The same, which is called without parentheses too.
    pub(crate) const fn bare(mut self) -> Self {
        self.bare = true;
        self
    }

    /// Whether people call it by its name; otherwise it is an operator's.
    pub fn is_named(&self) -> bool {
        self.form.is_none_or(|form| form.starts_with(self.name))
    }

    /// How it is called: `SUBSTR(STRING, INT [, INT])`.
    pub fn usage(&self) -> String {
        if let Some(form) = self.form {
            return form.to_owned();
        }
        let (mut text, mut optional) = (format!("{}(", self.name), false);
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
                    text.push_str(word(letter));
                }
            }
        }
        text.push_str(if optional { "])" } else { ")" });
        text
    }

    /// The call of these arguments.
    pub fn call(&self, args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
        let letters: Vec<char> = self.args.chars().filter(|c| !matches!(c, '[' | '*')).collect();
        let least = self.args.find('[').unwrap_or(letters.len());
        let most = if self.args.ends_with('*') { usize::MAX } else { letters.len() };
        arity(self.name, &args, least, most)?;
        let letter = |i: usize| letters[i.min(letters.len() - 1)];
        if !args.iter().enumerate().all(|(i, arg)| takes(letter(i), &arg.data_type().kind)) {
            return Err(wrong_types(self.name, &args));
        }
        let (any, of_first) = (nullable(&args), args.first().is_some_and(|a| a.data_type().nullable));
        let given: Vec<_> = args.iter().map(|arg| arg.data_type().clone()).collect();
        let coerced = args.into_iter().enumerate().map(|(i, arg)| coerced(letter(i), arg));
        let args: Vec<_> = coerced.collect::<Result<_, _>>()?;
        match self.meaning {
            Resolution::Gives(result, nulls) => {
                let nullable = match nulls {
                    ResultNullability::OfArguments => any,
                    ResultNullability::OfFirst => of_first,
                    ResultNullability::Always => true,
                    ResultNullability::Never => false,
                };
                let kind = result(&args);
                Ok(built(self.name, args, DataType { kind, nullable }))
            }
            Resolution::Infers(infer) => match infer(args)? {
                Some((args, data_type)) => Ok(built(self.name, args, data_type)),
                None => Err(FunctionError::of_types(self.name, &given)),
            },
            Resolution::Means(meaning) => meaning(args),
        }
    }
}

/// What a letter stands for.
fn word(letter: char) -> &'static str {
    match letter {
        'S' => "STRING",
        'I' => "INT",
        'L' => "BIGINT",
        'N' => "number",
        'D' => "DOUBLE",
        'X' => "BYTES",
        'E' => "STRING or BYTES",
        'B' => "BOOLEAN",
        'R' => "ARRAY",
        'M' => "MAP",
        'V' => "VARIANT",
        'P' => "BITMAP",
        _ => "any",
    }
}

fn takes(letter: char, kind: &TypeKind) -> bool {
    if *kind == TypeKind::Null {
        return true;
    }
    match letter {
        'S' => is_string(kind),
        'I' | 'L' => is_integer(kind),
        'N' | 'D' => is_numeric(kind),
        'X' => is_binary(kind),
        'E' => is_string(kind) || is_binary(kind),
        'B' => *kind == TypeKind::Boolean,
        'R' => matches!(kind, TypeKind::Array(_)),
        'M' => matches!(kind, TypeKind::Map(..)),
        'V' => *kind == TypeKind::Variant,
        'P' => *kind == TypeKind::Bitmap,
        _ => true,
    }
}

fn coerced(letter: char, arg: ScalarExpr) -> Result<ScalarExpr, FunctionError> {
    let null = arg.data_type().kind == TypeKind::Null;
    match letter {
        'S' => coerce(arg, &TypeKind::Varchar(MAX_LENGTH)),
        'I' => coerce(arg, &TypeKind::Int),
        'L' => coerce(arg, &TypeKind::BigInt),
        'D' => coerce(arg, &TypeKind::Double),
        'B' => coerce(arg, &TypeKind::Boolean),
        'X' => coerce(arg, &TypeKind::Varbinary(MAX_LENGTH)),
        'V' if null => coerce(arg, &TypeKind::Variant),
        'P' if null => coerce(arg, &TypeKind::Bitmap),
        'E' if null => coerce(arg, &TypeKind::Varchar(MAX_LENGTH)),
        'N' if null => coerce(arg, &TypeKind::Int),
        _ => Ok(arg),
    }
}
