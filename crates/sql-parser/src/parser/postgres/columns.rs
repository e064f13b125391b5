//! Translates the column list of a PostgreSQL `CREATE TABLE` to Flink's grammar.
//!
//! A table with a connector retains Flink's meaning of every type that Flink has, such as `FLOAT`, because
//! existing scripts rely on it. Unrecognized syntax passes through unchanged, for Flink's parser to accept or
//! reject.

use streamkeeper_diagnostics::sql_state::SqlState;

use super::lexer::Lexeme;
use super::rules::{Constraint, Identity, RuleParser, TableRules, unsupported};
use super::text_types::TextType;
use crate::error::{ErrorKind, SqlError};
use crate::parser::{Options, Result};

/// The ROW type that represents PostgreSQL's `interval`.
const INTERVAL: &str = "ROW<`$length` BIGINT, `$months` INT, `$days` INT, `$micros` BIGINT>";

/// The keywords that start a clause of a column, and so end its type or its default.
const CLAUSE_KEYWORDS: [&str; 12] = [
    "not",
    "null",
    "primary",
    "constraint",
    "comment",
    "metadata",
    "default",
    "unique",
    "check",
    "references",
    "generated",
    "collate",
];

/// The first words of the table constraints. A single word could also be a column's name.
const CONSTRAINT_STARTS: [&[&str]; 8] = [
    &["constraint"],
    &["primary", "key"],
    &["foreign", "key"],
    &["check", "("],
    &["unique", "("],
    &["unique", "nulls"],
    &["exclude", "("],
    &["exclude", "using"],
];

/// Prints lexemes as Flink SQL, converting quoted identifiers to backticks.
pub(super) type Requote<'a> = &'a dyn Fn(&[Lexeme<'_>]) -> String;

/// A translated column list.
pub(super) struct TableElements {
    /// The columns, the watermark and the primary key, in Flink SQL.
    pub(super) text: String,
    /// The options that store the [rules](super::rules).
    pub(super) options: Options,
}

/// Translates the column list of `table`, without its parentheses. `is_plain` means that the table has no
/// connector.
pub(super) fn column_list(
    table: &str,
    list: &[Lexeme<'_>],
    is_plain: bool,
    requote: Requote<'_>,
) -> Result<TableElements> {
    let mut translator = Translator { table, is_plain, requote, rules: TableRules::default() };
    let mut elements = Vec::new();
    for element in split_elements(list) {
        elements.extend(translator.element(element)?);
    }

    let options = translator.rules.to_options();
    if !is_plain && !options.is_empty() {
        return Err(SqlError::new(
            ErrorKind::Unsupported,
            "DEFAULT, SERIAL, GENERATED, UNIQUE, CHECK and REFERENCES are supported only in a table without a \
             connector, whose definition ends with its column list",
        ));
    }
    Ok(TableElements { text: elements.join(", "), options })
}

/// Splits the list at its commas, except for those in parentheses and in Flink's `ROW<…>` and `MAP<…>`.
fn split_elements<'l, 'a>(list: &'l [Lexeme<'a>]) -> Vec<&'l [Lexeme<'a>]> {
    let mut parentheses = 0;
    let mut brackets = 0;
    let mut opens_type = false;
    let is_separator = |lexeme: &Lexeme<'_>| {
        parentheses += i32::from(lexeme.is_any(&["(", "["])) - i32::from(lexeme.is_any(&[")", "]"]));
        brackets += i32::from(opens_type && lexeme.is("<")) - i32::from(brackets > 0 && lexeme.is(">"));
        opens_type = ["row", "map", "array", "multiset"].iter().any(|word| lexeme.is(word));
        parentheses == 0 && brackets == 0 && lexeme.is(",")
    };
    list.split(is_separator).collect()
}

struct Translator<'a> {
    table: &'a str,
    is_plain: bool,
    requote: Requote<'a>,
    rules: TableRules,
}

impl Translator<'_> {
    /// Translates a column or a table constraint. Returns `None` if it only adds a rule.
    fn element(&mut self, element: &[Lexeme<'_>]) -> Result<Option<String>> {
        let [name, rest @ ..] = element else { return Ok(Some(String::new())) };
        let mut parser = RuleParser(element);
        if !CONSTRAINT_STARTS.iter().any(|start| parser.peek(start)) {
            let type_end = rest.iter().position(|word| word.is_any(&CLAUSE_KEYWORDS)).unwrap_or(rest.len());
            let (type_name, clauses) = rest.split_at(type_end);
            let is_flink_only = type_name.iter().any(|lexeme| lexeme.is_any(&["as", "<"]));
            let text =
                if is_flink_only { (self.requote)(element) } else { self.column(name, type_name, clauses)? };
            return Ok(Some(text));
        }

        let name = if parser.take(&["constraint"]) { Some(parser.name()?) } else { None };
        if parser.take(&["primary", "key"]) {
            parser.names()?;
            let key = &element[..element.len() - parser.0.len()];
            parser.skip_constraint_clauses()?;
            return Ok(Some(format!("{} {}", (self.requote)(key), (self.requote)(parser.0))));
        }
        self.add_constraint(name, parser.constraint(None)?, None)?;
        parser.expect_end().map(|()| None)
    }

    /// Translates a column. NOT NULL is moved directly after the type, where Flink's grammar requires it.
    fn column(
        &mut self,
        name: &Lexeme<'_>,
        type_name: &[Lexeme<'_>],
        clauses: &[Lexeme<'_>],
    ) -> Result<String> {
        let column = name.unquoted();
        let data_type = self.column_type(&column, type_name)?;

        let mut is_not_null = false;
        let mut flink_clauses = String::new();
        let mut parser = RuleParser(clauses);
        while !parser.0.is_empty() {
            let clause = parser.0;
            let constraint_name = if parser.take(&["constraint"]) { Some(parser.name()?) } else { None };
            if parser.take(&["not", "null"]) {
                is_not_null = true;
            } else if !parser.take(&["null"]) && !self.take_rule(&mut parser, &column, constraint_name)? {
                parser.0 = parser.0.get(1..).unwrap_or_default();
                flink_clauses += " ";
                flink_clauses += &(self.requote)(&clause[..clause.len() - parser.0.len()]);
                parser.skip_constraint_clauses()?;
            }
        }

        is_not_null |= self.rules.identities.contains_key(&column);
        let not_null = if is_not_null { " NOT NULL" } else { "" };
        Ok(format!("{} {data_type}{not_null}{flink_clauses}", (self.requote)(&[*name])))
    }

    fn column_type(&mut self, column: &str, type_name: &[Lexeme<'_>]) -> Result<String> {
        let word = if let [word] = type_name { word.text.to_lowercase() } else { String::new() };
        if self.is_plain
            && let Some(text_type) = TextType::named(&word)
        {
            return Ok(text_type.kind().to_string());
        }

        let integer = match &*word {
            "smallserial" | "serial2" => "SMALLINT",
            "serial" | "serial4" => "INT",
            "bigserial" | "serial8" => "BIGINT",
            _ => return Ok(data_type(type_name, self.is_plain)?.unwrap_or_else(|| (self.requote)(type_name))),
        };
        self.rules.identities.insert(column.to_owned(), Identity::SERIAL);
        Ok(integer.to_owned())
    }

    /// Consumes a column's next clause if Flink's grammar lacks it, and returns whether it did.
    fn take_rule(
        &mut self,
        parser: &mut RuleParser<'_, '_>,
        column: &str,
        name: Option<String>,
    ) -> Result<bool> {
        let has_default =
            self.rules.defaults.contains_key(column) || self.rules.identities.contains_key(column);
        if has_default && (parser.peek(&["default"]) || parser.peek(&["generated"])) {
            let message = format!("multiple default values specified for column \"{column}\"");
            return Err(SqlError::new(ErrorKind::Parse, message));
        }

        if parser.take(&["default"]) {
            let default = parser.expression(&CLAUSE_KEYWORDS)?;
            if !default.eq_ignore_ascii_case("null") {
                self.rules.defaults.insert(column.to_owned(), default);
            }
        } else if parser.take(&["generated"]) {
            self.rules.identities.insert(column.to_owned(), parser.identity()?);
        } else if parser.take(&["collate"]) {
            let collation = parser.name()?;
            if !["C", "POSIX", "default"].contains(&&*collation) {
                return Err(unsupported(&format!("COLLATE \"{collation}\""), "text has the collation \"C\""));
            }
        } else if ["unique", "check", "references"].iter().any(|word| parser.peek(&[word])) {
            self.add_constraint(name, parser.constraint(Some(column))?, Some(column))?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Adds a constraint. One without a name gets the name that PostgreSQL would choose.
    fn add_constraint(
        &mut self,
        name: Option<String>,
        constraint: Constraint,
        column: Option<&str>,
    ) -> Result<()> {
        let suffix = match &constraint {
            Constraint::Unique(columns) => format!("{}_key", columns.join("_")),
            Constraint::ForeignKey(key) => format!("{}_fkey", key.columns.join("_")),
            Constraint::Check(_) => column.map_or("check".to_owned(), |column| format!("{column}_check")),
        };
        let name = name.unwrap_or_else(|| self.rules.unused_name(&format!("{}_{suffix}", self.table)));
        if self.rules.has_name(&name) {
            let message = SqlState::DuplicateObject.error(format!("constraint \"{name}\" already exists"));
            return Err(SqlError::new(ErrorKind::Validation, message));
        }

        self.rules.constraints.insert(name, constraint);
        Ok(())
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
        "timetz"
        | "time with time zone"
        | "inet"
        | "cidr"
        | "macaddr"
        | "money"
        | "xml"
        | "tsvector"
        | "hstore" => {
            return Err(unsupported(&format!("The type {}", words.join(" ")), "declare the column as text"));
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
