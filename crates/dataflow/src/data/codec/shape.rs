//! Describes the serialized structure of a type, as discovered by probing.

use std::fmt::{Display, Formatter, Result};

/// The serialized structure of a type, as far as probing has discovered it.
#[derive(Debug, Clone, PartialEq)]
pub enum Shape {
    Unseen,
    /// A primitive, with the sequence number of its latest request and the index of its sample value.
    Leaf {
        kind: &'static str,
        attempt: usize,
        asked: u64,
    },
    /// A reference to the enclosing type with this name.
    Recursive(&'static str),
    Option(Box<Shape>),
    Sequence(Box<Shape>),
    Map(Box<(Shape, Shape)>),
    /// An array, or a tuple too long to be written out.
    Array(Box<Shape>, usize),
    /// A tuple or tuple struct. The name is empty for a plain tuple.
    Tuple(&'static str, Vec<Shape>),
    Struct(&'static str, Vec<(&'static str, Shape)>),
    Enum(&'static str, Vec<(&'static str, Shape)>),
    Unit(&'static str),
    /// The type needs a self-describing format here.
    Unsupported,
}

impl Shape {
    /// Returns whether the shape is fully explored.
    pub(super) fn is_explored(&self) -> bool {
        match self {
            Self::Unseen | Self::Unsupported => false,
            Self::Leaf { .. } | Self::Recursive(_) | Self::Unit(_) => true,
            Self::Option(inner) | Self::Sequence(inner) | Self::Array(inner, _) => inner.is_explored(),
            Self::Map(entry) => entry.0.is_explored() && entry.1.is_explored(),
            Self::Tuple(_, parts) => parts.iter().all(Self::is_explored),
            Self::Struct(_, parts) | Self::Enum(_, parts) => parts.iter().all(|(_, part)| part.is_explored()),
        }
    }

    /// Calls `visit` for this shape and all shapes inside it.
    pub(super) fn visit(&mut self, visit: &mut dyn FnMut(&mut Self)) {
        visit(self);
        match self {
            Self::Option(inner) | Self::Sequence(inner) | Self::Array(inner, _) => inner.visit(visit),
            Self::Map(entry) => {
                entry.0.visit(visit);
                entry.1.visit(visit);
            }
            Self::Tuple(_, parts) => parts.iter_mut().for_each(|part| part.visit(visit)),
            Self::Struct(_, parts) | Self::Enum(_, parts) => {
                parts.iter_mut().for_each(|(_, part)| part.visit(visit));
            }
            Self::Unseen | Self::Leaf { .. } | Self::Recursive(_) | Self::Unit(_) | Self::Unsupported => {}
        }
    }

    /// Returns whether the shape always contains itself, so that it has no finite sample.
    pub(super) fn is_infinite(&self) -> bool {
        match self {
            Self::Recursive(_) => true,
            Self::Array(inner, _) => inner.is_infinite(),
            Self::Tuple(_, parts) => parts.iter().any(Self::is_infinite),
            Self::Struct(_, parts) => parts.iter().any(|(_, part)| part.is_infinite()),
            Self::Enum(_, parts) => parts.iter().all(|(_, part)| part.is_infinite()),
            _ => false,
        }
    }

    /// Selects the next sample value for the primitive that the type has rejected. `asked` is the sequence
    /// number of that primitive's request. Returns false if no sample is left.
    pub(super) fn advance_sample(&mut self, asked: u64) -> bool {
        match self {
            Self::Leaf { kind, attempt, asked: at } if *at == asked => {
                *attempt += 1;
                *attempt < sample_count(kind)
            }
            Self::Option(inner) | Self::Sequence(inner) | Self::Array(inner, _) => {
                inner.advance_sample(asked)
            }
            Self::Map(entry) => entry.0.advance_sample(asked) || entry.1.advance_sample(asked),
            Self::Tuple(_, parts) => parts.iter_mut().any(|part| part.advance_sample(asked)),
            Self::Struct(_, parts) | Self::Enum(_, parts) => {
                parts.iter_mut().any(|(_, part)| part.advance_sample(asked))
            }
            _ => false,
        }
    }
}

/// Sample strings that many types accept: empty, timestamps, numbers and addresses.
pub(super) const SAMPLE_STRINGS: [&str; 9] = [
    "",
    "a",
    "0",
    "1970-01-01T00:00:00Z",
    "1970-01-01T00:00:00",
    "1970-01-01",
    "00:00:00",
    "127.0.0.1",
    "00000000-0000-0000-0000-000000000000",
];

/// Sample numbers that many types accept.
pub(super) const SAMPLE_NUMBERS: [u8; 3] = [1, 0, 2];

/// Returns the number of sample values for a primitive type.
fn sample_count(kind: &str) -> usize {
    match kind {
        "String" => SAMPLE_STRINGS.len(),
        "bytes" => 1,
        "bool" => 2,
        _ => SAMPLE_NUMBERS.len(),
    }
}

fn write_list<'a, T: 'a>(
    f: &mut Formatter<'_>,
    parts: impl IntoIterator<Item = &'a T>,
    separator: &str,
    mut write: impl FnMut(&mut Formatter<'_>, &'a T) -> Result,
) -> Result {
    for (i, part) in parts.into_iter().enumerate() {
        if i > 0 {
            f.write_str(separator)?;
        }
        write(f, part)?;
    }
    Ok(())
}

impl Display for Shape {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Unseen => f.write_str("?"),
            Self::Unsupported => f.write_str("any"),
            Self::Leaf { kind, .. } => f.write_str(kind),
            Self::Recursive(name) => write!(f, "{name}…"),
            Self::Option(inner) => write!(f, "Option<{inner}>"),
            Self::Sequence(inner) => write!(f, "[{inner}]"),
            Self::Map(entry) => write!(f, "{{{}: {}}}", entry.0, entry.1),
            Self::Array(inner, length) => write!(f, "[{inner}; {length}]"),
            Self::Unit(name) => write!(f, "{name}()"),
            Self::Tuple(name, parts) => {
                write!(f, "{name}(")?;
                write_list(f, parts, ", ", |f, part| part.fmt(f))?;
                f.write_str(")")
            }
            Self::Struct(name, fields) => {
                write!(f, "{name}{{")?;
                write_list(f, fields, ", ", |f, (field, part)| write!(f, "{field}: {part}"))?;
                f.write_str("}")
            }
            Self::Enum(name, variants) => {
                write!(f, "{name}(")?;
                write_list(f, variants, " | ", |f, (variant, part)| match part {
                    Self::Unit(_) => f.write_str(variant),
                    Self::Tuple("", _) | Self::Struct("", _) => write!(f, "{variant}{part}"),
                    other => write!(f, "{variant}: {other}"),
                })?;
                f.write_str(")")
            }
        }
    }
}
