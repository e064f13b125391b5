//! Fast path for point lookups, `SELECT columns FROM table WHERE key = value`: queries one subtask directly,
//! without the parser, a plan or a job.
//!
//! Invariant: the fast path is taken only if the query certainly has this form. Any other query goes to the
//! engine, which returns the same rows.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int8Array, Int16Array, Int32Array, Int64Array, RecordBatch, StringArray};
use streamkeeper_pg_catalog::Type;
use streamkeeper_sql_expr::expr::postgres::normalized;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_operators::materialized_table::Reader;
use streamkeeper_sql_parser::parser::TextType;
use streamkeeper_types::schema::{Field, TypeKind};

use crate::error::{Result, of_coded};
use crate::interrupt::Interrupt;
use crate::lexer::{Cursor, Token, TokenKind};
use crate::tables::{Table, Tables};
use crate::values::{parse_integer, type_named, type_of};

/// Keywords that are never treated as column names or aliases, even if a table has such a column.
const RESERVED_WORDS: &[&str] = &[
    "all",
    "current_date",
    "current_time",
    "current_timestamp",
    "distinct",
    "false",
    "from",
    "limit",
    "localtime",
    "localtimestamp",
    "null",
    "true",
    "where",
];

#[derive(Debug)]
enum Value {
    Literal(String),
    /// A zero-based parameter index.
    Parameter(usize),
}

#[derive(Debug)]
pub(crate) struct Lookup {
    reader: Reader,
    pub(crate) columns: Vec<Field>,
    pub(crate) parameters: Vec<Type>,
    pub(crate) stale_notice: Option<String>,
    /// The type and value of each key column, in key order.
    key: Vec<(TypeKind, Value)>,
}

/// A column reference: `[table.]name`.
type ColumnReference<'a> = (Option<Token<'a>>, Token<'a>);

fn parse_identifier<'a>(tokens: &mut Cursor<'_, 'a>) -> Option<Token<'a>> {
    tokens.0.first().filter(|next| !RESERVED_WORDS.iter().any(|word| next.is(word)))?;
    tokens.take_name()
}

fn parse_column_reference<'a>(tokens: &mut Cursor<'_, 'a>) -> Option<ColumnReference<'a>> {
    let first = parse_identifier(tokens)?;
    Some(if tokens.take(&["."]) { (Some(first), parse_identifier(tokens)?) } else { (None, first) })
}

impl Lookup {
    /// Parses the tokens as a point lookup, if they are one. `find` resolves an optional database and a name
    /// to a table.
    pub(crate) fn parse(
        mut cursor: Cursor<'_, '_>,
        declared_types: &[Type],
        tables: &Tables,
        mut find: impl FnMut(Option<&str>, &str) -> Option<Arc<Table>>,
    ) -> Option<Self> {
        let tokens = &mut cursor;
        if !tokens.take(&["select"]) {
            return None;
        }
        let mut items = Vec::new();
        while items.is_empty() && !tokens.take(&["*"]) || !items.is_empty() && tokens.take(&[","]) {
            items.push((
                parse_column_reference(tokens)?,
                if tokens.take(&["as"]) { Some(tokens.take_name()?) } else { None },
            ));
        }

        if !tokens.take(&["from"]) {
            return None;
        }
        let (schema, table_name) = parse_column_reference(tokens)?;
        let database = match schema {
            Some(schema) => Some(tables.database_for_schema(&schema.value())?),
            None => None,
        };
        let table = find(database, &table_name.value())?;
        let shape = table.shape.as_ref().filter(|shape| !shape.key.is_empty())?;
        let alias = if tokens.take(&["as"]) {
            parse_identifier(tokens)?
        } else {
            parse_identifier(tokens).unwrap_or(table_name)
        };

        let position = |(qualifier, name): ColumnReference<'_>| {
            if qualifier.is_some_and(|qualifier| qualifier.value() != alias.value()) {
                return None;
            }
            shape.columns.iter().position(|column| column.name == name.value())
        };
        let (key, parameters) = parse_key(tokens, shape, declared_types, &position)?;
        let has_rows =
            !tokens.take(&["limit"]) || tokens.take_kind(&[TokenKind::Number])?.text.parse::<u32>().ok()? > 0;
        if !has_rows || !tokens.0.is_empty() {
            return None;
        }

        let mut projection: Vec<usize> =
            items.iter().map(|(name, _)| position(*name)).collect::<Option<_>>()?;
        if items.is_empty() {
            projection.extend(0..shape.columns.len());
        }
        let mut columns: Vec<Field> = projection.iter().map(|index| shape.columns[*index].clone()).collect();
        for (column, alias) in
            columns.iter_mut().zip(&items).filter_map(|(column, item)| Some((column, item.1?)))
        {
            column.name = alias.value().into_owned();
        }
        let mut reader = Reader::new(table.name.clone(), shape, &projection);
        if table.is_plain {
            reader = reader.of_plain_table(None);
        }
        Some(Self { reader, columns, parameters, stale_notice: table.stale_notice.clone(), key })
    }

    pub(crate) fn run(
        &self,
        parameters: &[Option<String>],
        interrupt: &Interrupt,
    ) -> Result<Vec<RecordBatch>> {
        let mut keys = Vec::new();
        for (kind, value) in &self.key {
            let text = match value {
                Value::Literal(text) => Some(text),
                Value::Parameter(index) => parameters[*index].as_ref(),
            };
            match text.map(|text| key_array(kind, text)).transpose()?.flatten() {
                Some(key) => keys.push(key),
                None => return Ok(Vec::new()),
            }
        }
        let found = self.reader.look_up(keys, &|| interrupt.check().is_ok());
        found.map_err(|failure| interrupt.check().err().unwrap_or_else(|| of_coded("55000", failure)))
    }
}

type Key = Vec<(TypeKind, Value)>;

/// Parses a WHERE clause that consists of exactly one equality per key column. Returns the key and the
/// parameter types.
fn parse_key(
    tokens: &mut Cursor<'_, '_>,
    shape: &Shape,
    declared_types: &[Type],
    position: &dyn Fn(ColumnReference<'_>) -> Option<usize>,
) -> Option<(Key, Vec<Type>)> {
    let mut values: Vec<Option<_>> = shape.key.iter().map(|_| None).collect();
    let mut parameters = declared_types.to_vec();
    for index in 0..shape.key.len() {
        let keyword = if index == 0 { "where" } else { "and" };
        if !tokens.take(&[keyword]) {
            return None;
        }
        let column = position(parse_column_reference(tokens)?)?;
        let kind = &shape.columns[column].data_type.kind;
        let key_position = shape.key.iter().position(|key| *key == column)?;
        let compatible_types: &[Type] = match kind {
            TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int | TypeKind::BigInt => {
                &[Type::INT2, Type::INT4, Type::INT8]
            }
            TypeKind::Varchar(_) if type_of(kind) == Type::UUID => &[Type::UUID],
            TypeKind::Varchar(_) if type_of(kind) == Type::TEXT => &[Type::TEXT, Type::VARCHAR],
            _ => return None,
        };

        if !tokens.take(&["="]) {
            return None;
        }
        let token = tokens.take_kind(&[TokenKind::Number, TokenKind::Text, TokenKind::Parameter])?;
        let cast = if tokens.take(&[":", ":"]) {
            Some(type_named(tokens.take_kind(&[TokenKind::Word])?.text)?.0)
        } else {
            None
        };
        let mut data_type = cast.unwrap_or(type_of(kind));
        let value = match token.kind {
            TokenKind::Parameter => {
                let number = usize::from(token.text[1..].parse::<u8>().ok()?.checked_sub(1)?);
                parameters.resize(parameters.len().max(number + 1), Type::UNKNOWN);
                if parameters[number] == Type::UNKNOWN {
                    parameters[number] = data_type;
                }
                if !compatible_types.contains(&data_type) {
                    return None;
                }
                data_type = parameters[number];
                Value::Parameter(number)
            }
            TokenKind::Number
                if !compatible_types.contains(&Type::INT4) || token.text.parse::<i64>().is_err() =>
            {
                return None;
            }
            _ => Value::Literal(token.value().into_owned()),
        };
        if !compatible_types.contains(&data_type) || values[key_position].is_some() {
            return None;
        }
        values[key_position] = Some((kind.clone(), value));
    }
    (!parameters.contains(&Type::UNKNOWN)).then_some((values.into_iter().flatten().collect(), parameters))
}

/// Converts a key value to its column's type. Returns `None` if it is out of range, so that no row can match.
fn key_array(kind: &TypeKind, text: &str) -> Result<Option<ArrayRef>> {
    if let Some(text_type) = TextType::of(kind) {
        let Ok(text) = normalized(text_type, text) else { return Ok(None) };
        return Ok(Some(Arc::new(StringArray::from(vec![text]))));
    }
    if matches!(kind, TypeKind::Varchar(_)) {
        return Ok(Some(Arc::new(StringArray::from(vec![text]))));
    }
    let number = parse_integer(text, type_of(kind))?;
    Ok(match kind {
        TypeKind::TinyInt => {
            number.try_into().ok().map(|number| Arc::new(Int8Array::from_value(number, 1)) as _)
        }
        TypeKind::SmallInt => {
            number.try_into().ok().map(|number| Arc::new(Int16Array::from_value(number, 1)) as _)
        }
        TypeKind::Int => {
            number.try_into().ok().map(|number| Arc::new(Int32Array::from_value(number, 1)) as _)
        }
        _ => Some(Arc::new(Int64Array::from_value(number, 1))),
    })
}
