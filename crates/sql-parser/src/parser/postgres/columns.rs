//! Translates the column list of a PostgreSQL `CREATE TABLE` to Flink's grammar.
//!
//! A table with a connector retains Flink's meaning of every type that Flink has, such as `FLOAT`, because
//! existing scripts rely on it. Unrecognized syntax passes through unchanged, for Flink's parser to accept or
//! reject.

use super::lexer::Lexeme;
use crate::error::{ErrorKind, SqlError};
use crate::parser::Result;

/// The ROW type that represents PostgreSQL's `interval`.
const INTERVAL: &str = "ROW<`$length` BIGINT, `$months` INT, `$days` INT, `$micros` BIGINT>";

/// The keywords that end a column's type.
const TYPE_END_KEYWORDS: [&str; 7] =
    ["not", "null", "primary", "constraint", "comment", "metadata", "default"];

/// The constraints that are not supported for any table, by keyword.
const UNSUPPORTED_CONSTRAINTS: [(&str, &str); 5] = [
    ("unique", "UNIQUE"),
    ("check", "CHECK"),
    ("references", "REFERENCES"),
    ("foreign", "FOREIGN KEY"),
    ("generated", "GENERATED"),
];

/// Prints lexemes as Flink SQL, converting quoted identifiers to backticks.
pub(super) type Requote<'a> = &'a dyn Fn(&[Lexeme<'_>]) -> String;

/// Translates a column list, without its parentheses, to Flink SQL. `is_plain` means that the table has no
/// connector.
pub(super) fn column_list(list: &[Lexeme<'_>], is_plain: bool, requote: Requote<'_>) -> Result<String> {
    let elements =
        split_elements(list).into_iter().map(|element| translate_element(element, is_plain, requote));
    Ok(elements.collect::<Result<Vec<_>>>()?.join(", "))
}

/// Splits the list at its commas, except for those in parentheses and in Flink's `ROW<…>` and `MAP<…>`.
fn split_elements<'l, 'a>(list: &'l [Lexeme<'a>]) -> Vec<&'l [Lexeme<'a>]> {
    let mut parentheses = 0;
    let mut brackets = 0;
    let mut opens_type = false;
    let is_separator = |lexeme: &Lexeme<'_>| {
        parentheses += i32::from(lexeme.is("(")) - i32::from(lexeme.is(")"));
        brackets += i32::from(opens_type && lexeme.is("<")) - i32::from(brackets > 0 && lexeme.is(">"));
        opens_type = ["row", "map", "array", "multiset"].iter().any(|word| lexeme.is(word));
        parentheses == 0 && brackets == 0 && lexeme.is(",")
    };
    list.split(is_separator).collect()
}

fn unsupported(what: &str, remedy: &str) -> SqlError {
    SqlError::new(ErrorKind::Unsupported, format!("{what} is not supported in CREATE TABLE: {remedy}"))
}

fn translate_element(element: &[Lexeme<'_>], is_plain: bool, requote: Requote<'_>) -> Result<String> {
    let is_any = |lexeme: &Lexeme<'_>, words: &[&str]| words.iter().any(|word| lexeme.is(word));
    let [name, rest @ ..] = element else { return Ok(String::new()) };
    let is_flink_only = rest.iter().any(|lexeme| is_any(lexeme, &["as", "<"]))
        && !rest.iter().any(|word| word.is("check") || word.is("generated"));
    if is_flink_only {
        return Ok(requote(element));
    }

    // The first word starts a constraint only if `(` or KEY follows. Otherwise it may be a column's name.
    let starts_constraint = rest.first().is_some_and(|next| is_any(next, &["(", "key"]));
    let keywords = if starts_constraint { element } else { rest };
    let constraint =
        UNSUPPORTED_CONSTRAINTS.iter().find(|(keyword, _)| keywords.iter().any(|word| word.is(keyword)));
    if is_plain && let Some((_, constraint)) = constraint {
        return Err(unsupported(constraint, "a table enforces only its PRIMARY KEY and NOT NULL"));
    }
    if starts_constraint || name.is("constraint") {
        return Ok(requote(element));
    }

    let (type_name, clauses) =
        rest.split_at(rest.iter().position(|word| is_any(word, &TYPE_END_KEYWORDS)).unwrap_or(rest.len()));
    let data_type = data_type(type_name, is_plain)?.unwrap_or_else(|| requote(type_name));
    Ok(format!("{} {data_type}{}", requote(&element[..1]), translate_clauses(clauses, requote)?))
}

/// Translates a column's clauses. NOT NULL is moved directly after the type, where Flink's grammar requires
/// it.
fn translate_clauses(mut rest: &[Lexeme<'_>], requote: Requote<'_>) -> Result<String> {
    let mut not_null = "";
    let mut others = String::new();
    loop {
        rest = match rest {
            [] => return Ok(format!("{not_null}{others}")),
            [not, null, rest @ ..] if not.is("not") && null.is("null") => {
                not_null = " NOT NULL";
                rest
            }
            [default, null, rest @ ..] if default.is("default") && null.is("null") => rest,
            [null, rest @ ..] if null.is("null") => rest,
            [default, ..] if default.is("default") => {
                return Err(unsupported(
                    "DEFAULT",
                    "an omitted column is NULL, so put the value into each INSERT",
                ));
            }
            [_, tail @ ..] => {
                others += " ";
                others += &requote(&rest[..1]);
                tail
            }
        };
    }
}

/// Translates a PostgreSQL type name to Flink's. Returns `None` if it needs no translation.
fn data_type(name: &[Lexeme<'_>], is_plain: bool) -> Result<Option<String>> {
    if let [element @ .., open, close] = name
        && open.is("[")
        && close.is("]")
    {
        let written: Vec<&str> = element.iter().map(|lexeme| lexeme.text).collect();
        let element = data_type(element, true)?.unwrap_or_else(|| written.join(" "));
        return Ok(Some(format!("ARRAY<{element}>")));
    }

    let is_modifier =
        |text: &&str| text.starts_with(|first: char| first.is_ascii_digit() || "(,)".contains(first));
    let (modifiers, words): (Vec<&str>, Vec<&str>) =
        name.iter().map(|lexeme| lexeme.text).partition(is_modifier);
    let modifiers = modifiers.concat();
    let with_modifiers = |name: &str, default: &str| {
        format!("{name}{}", if modifiers.is_empty() { default } else { &modifiers })
    };

    let flink_type = match &*words.join(" ").to_lowercase() {
        "serial" | "smallserial" | "bigserial" | "serial2" | "serial4" | "serial8" => {
            return Err(unsupported(
                "SERIAL",
                "declare an integer column, and put its value into each INSERT",
            ));
        }
        "text" | "name" | "uuid" | "json" | "jsonb" | "bpchar" => "STRING".to_owned(),
        "bool" => "BOOLEAN".to_owned(),
        "int2" => "SMALLINT".to_owned(),
        "int4" => "INT".to_owned(),
        "int8" => "BIGINT".to_owned(),
        "float4" | "real" => "FLOAT".to_owned(),
        "float8" => "DOUBLE".to_owned(),
        "bytea" => "BYTES".to_owned(),
        "timestamptz" => with_modifiers("TIMESTAMP_LTZ", "(6)"),
        "interval" => INTERVAL.to_owned(),
        _ if !is_plain => return Ok(None),
        "varchar" | "character varying" if modifiers.is_empty() => "STRING".to_owned(),
        "varchar" | "character varying" => with_modifiers("VARCHAR", ""),
        "char" | "character" => with_modifiers("CHAR", "(1)"),
        "float" if modifiers.trim_matches(['(', ')']).parse().is_ok_and(|bits: u32| bits <= 24) => {
            "FLOAT".to_owned()
        }
        "float" => "DOUBLE".to_owned(),
        "numeric" | "decimal" | "dec" => with_modifiers("DECIMAL", "(38, 16)"),
        "time" | "time without time zone" if !["(0)", "(1)", "(2)"].contains(&&*modifiers) => {
            "TIME(3)".to_owned()
        }
        "timestamp with time zone" => with_modifiers("TIMESTAMP_LTZ", "(6)"),
        _ => return Ok(None),
    };
    Ok(Some(flink_type))
}
