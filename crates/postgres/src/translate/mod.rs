//! Translates PostgreSQL's SELECT to Flink SQL. Performs no I/O.
//!
//! A query becomes a [`Template`]: SQL text with slots for its string literals and parameters. In PostgreSQL
//! these take their types from the context, so the engine infers the types once. Each execution then fills
//! the slots with literals.
//!
//! - `clauses`: names, GROUP BY, ORDER BY, LIMIT; `expressions`: operators, casts and functions
//!
//! Invariant: a client's value is only ever written into the text as a [literal](crate::values::literal).

mod clauses;
mod expressions;

use std::collections::BTreeMap;

use sqlparser::ast::{Expr, Query, Value};
use streamkeeper_pg_catalog::{Type, parse_array};
use streamkeeper_sql::expr::parameter;
use streamkeeper_sql::zone::Zone;
use streamkeeper_types::schema::{DataType, TypeKind};

use crate::error::{Result, error, unsupported};
use crate::tables::Tables;
use crate::values::{integer, kind_of, literal, type_of};

/// Delimits a slot number in a template. No query can contain this character.
const SLOT_DELIMITER: char = '\0';

#[derive(Debug, Clone)]
enum SlotSource {
    /// From 0.
    Parameter(usize),
    Literal(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlotRole {
    /// A string, whatever stands beside it.
    Text,
    Value,
    /// Of LIMIT, and of OFFSET.
    Limit,
    Offset,
    /// The elements of an array, and whether there are any.
    Elements,
    HasElements,
}

#[derive(Debug, Clone)]
struct Slot {
    source: SlotSource,
    role: SlotRole,
    /// `None`: the engine has not said yet.
    kind: Option<TypeKind>,
}

/// The catalog and session information that translation needs.
pub(crate) struct Context<'a> {
    pub(crate) tables: &'a Tables,
    /// The names of the tables that it mentions and of their columns, by the same in lower case.
    pub(crate) names: BTreeMap<String, String>,
    pub(crate) user: &'a str,
    /// The database that the client has named.
    pub(crate) database: &'a str,
    /// The current schema.
    pub(crate) schema: &'a str,
    /// Of the columns that its rows are written to.
    pub(crate) targets: Vec<TypeKind>,
}

/// A translated query: Flink SQL text with slots for string literals and parameters.
#[derive(Debug)]
pub(crate) struct Template {
    text: String,
    slots: Vec<Slot>,
    /// As the client has named them, or as they were found.
    pub(crate) parameters: Vec<Type>,
    /// Of the result's columns, where PostgreSQL would call them otherwise than the engine.
    pub(crate) names: Vec<String>,
}

struct Rewriter<'a> {
    context: &'a Context<'a>,
    slots: Vec<Slot>,
    parameters: Vec<Type>,
}

/// An expression that is written as it is.
fn raw(text: String) -> Expr {
    Expr::value(Value::Placeholder(text))
}

impl Rewriter<'_> {
    fn add(&mut self, slot: Slot) -> Expr {
        self.slots.push(slot);
        raw(format!("{SLOT_DELIMITER}{}{SLOT_DELIMITER}", self.slots.len() - 1))
    }

    /// The slot that an expression is.
    fn slot(&mut self, expr: &Expr) -> Option<&mut Slot> {
        match expr {
            Expr::Nested(inner) => self.slot(inner),
            Expr::Value(value) => match &value.value {
                Value::Placeholder(text) => self.slots.get_mut(
                    text.strip_prefix(SLOT_DELIMITER)?.strip_suffix(SLOT_DELIMITER)?.parse::<usize>().ok()?,
                ),
                _ => None,
            },
            _ => None,
        }
    }
}

impl Template {
    /// `prefix` stands before the query, as it is.
    pub(crate) fn of(prefix: &str, query: &mut Query, given: &[Type], context: &Context<'_>) -> Result<Self> {
        let names = clauses::column_names(query);
        let mut rewriter = Rewriter { context, slots: Vec::new(), parameters: given.to_vec() };
        rewriter.rewrite(query)?;
        Ok(Self {
            text: format!("{prefix}{query}"),
            slots: rewriter.slots,
            parameters: rewriter.parameters,
            names,
        })
    }

    /// What it takes of memory, roughly.
    pub(crate) fn bytes(&self) -> usize {
        self.text.len() + size_of_val(&*self.slots)
    }

    fn render(&self, mut fill: impl FnMut(usize, &Slot) -> Result<String>) -> Result<String> {
        let mut text = String::with_capacity(self.text.len());
        for (at, part) in self.text.split(SLOT_DELIMITER).enumerate() {
            match part.parse().ok().and_then(|number| Some((number, self.slots.get(number)?))) {
                _ if at % 2 == 0 => text += part,
                Some((number, slot)) => text += &fill(number, slot)?,
                None => return Err(crate::values::not_utf8()),
            }
        }
        Ok(text)
    }

    /// The query as the engine describes it.
    pub(crate) fn to_describe(&self, zone: Zone) -> Result<String> {
        self.render(|number, slot| match (slot.role, &slot.kind, &slot.source) {
            (SlotRole::Limit | SlotRole::Offset, ..) => Ok("1".to_owned()),
            (SlotRole::HasElements, ..) => Ok("TRUE".to_owned()),
            (SlotRole::Value | SlotRole::Elements, None, _) => Ok(parameter::text(number)),
            (SlotRole::Text | SlotRole::Value, _, SlotSource::Literal(text)) => slot.filled(Some(text), zone),
            _ => literal(None, &slot.kind(), zone),
        })
    }

    /// Takes the types that the engine has found for slots.
    pub(crate) fn learn(&mut self, mut found: BTreeMap<usize, DataType>) {
        for (number, slot) in self.slots.iter_mut().enumerate() {
            slot.kind = slot.kind.take().or(found.remove(&number).map(|found| found.kind));
            if let SlotSource::Parameter(at) = slot.source
                && self.parameters[at] == Type::UNKNOWN
            {
                let data_type = type_of(&slot.kind());
                self.parameters[at] = match slot.role {
                    SlotRole::Limit | SlotRole::Offset => Type::INT8,
                    SlotRole::Elements | SlotRole::HasElements => data_type.array().unwrap_or(Type::TEXT),
                    SlotRole::Text | SlotRole::Value => data_type,
                };
            }
        }
        self.parameters
            .iter_mut()
            .filter(|unused| **unused == Type::UNKNOWN)
            .for_each(|unused| *unused = Type::TEXT);
    }

    /// The statement with these values.
    pub(crate) fn filled(&self, parameters: &[Option<String>], zone: Zone) -> Result<String> {
        let mut bytes = 0;
        self.render(|_, slot| {
            let filled = match &slot.source {
                SlotSource::Literal(text) => slot.filled(Some(text), zone)?,
                SlotSource::Parameter(at) => slot.filled(parameters[*at].as_deref(), zone)?,
            };
            bytes += filled.len();
            if bytes > MAX_FILLED_BYTES {
                Err(error(
                    "54000",
                    format!("the values in the statement exceed the limit of {MAX_FILLED_BYTES} bytes"),
                ))
            } else {
                Ok(filled)
            }
        })
    }
}

/// Maximum total size of the values that fill a template. A parameter counts once per occurrence.
const MAX_FILLED_BYTES: usize = 8 << 20;

impl Slot {
    fn kind(&self) -> TypeKind {
        self.kind.clone().unwrap_or(DataType::string().kind)
    }

    fn filled(&self, value: Option<&str>, zone: Zone) -> Result<String> {
        let elements = || value.map_or(Ok(vec![None]), parse_array);
        match self.role {
            SlotRole::Text | SlotRole::Value => literal(value, &self.kind(), zone),
            SlotRole::Limit | SlotRole::Offset => {
                match value.map(|count| integer(count, Type::INT8)).transpose()? {
                    Some(..0) => Err(error("2201W", "LIMIT and OFFSET must not be negative")),
                    None if self.role == SlotRole::Offset => Ok("0".to_owned()),
                    count => Ok(count.unwrap_or(i32::MAX.into()).to_string()),
                }
            }
            SlotRole::HasElements => Ok(if elements()?.is_empty() { "FALSE" } else { "TRUE" }.to_owned()),
            SlotRole::Elements => {
                let mut all = elements()?;
                all.resize(all.len().max(1), None);
                Ok(all
                    .iter()
                    .map(|element| literal(element.as_deref(), &self.kind(), zone))
                    .collect::<Result<Vec<_>>>()?
                    .join(", "))
            }
        }
    }
}

/// What a parameter is whose type the client has named.
fn given_kind(data_type: Type) -> Result<Option<TypeKind>> {
    match data_type {
        Type::UNKNOWN => Ok(None),
        _ => kind_of(data_type)
            .map(Some)
            .ok_or_else(|| unsupported(format_args!("a parameter of the type with OID {}", data_type.0))),
    }
}

/// A name as Flink SQL quotes it.
pub(crate) fn quoted(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}
