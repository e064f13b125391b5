//! A statement in the PostgreSQL dialect whose parameters get their values at each execution. Performs no I/O.
//!
//! Invariant: a client's value enters the text only as a quoted string inside of a cast.

use std::collections::BTreeMap;

use streamkeeper_pg_catalog::Type;
use streamkeeper_sql_parser::parser::{canonical_query, canonical_statement_in, quote};
use streamkeeper_types::schema::DataType;

use crate::error::{Result, error, of_sql, unsupported};
use crate::lexer::{self, Cursor, Token, TokenKind};
use crate::tables::Tables;
use crate::values::{kind_of, type_of};

/// Maximum total size of the values substituted into a template. A parameter counts once per occurrence.
const MAX_FILLED_BYTES: usize = 8 << 20;

#[derive(Debug)]
pub(crate) struct Template {
    text: String,
    /// The catalog's spelling of the statement's table and column names, keyed by lower-case name. `None` for
    /// a query.
    spellings: Option<BTreeMap<String, String>>,
    /// The database that the client is connected to. `None` for a query.
    client_database: Option<String>,
    /// The parameter types, as declared by the client or else inferred.
    pub(crate) parameters: Vec<Type>,
}

/// The values of `current_user`, `current_database()` and `current_schema`.
pub(crate) struct SessionValues<'a> {
    pub(crate) user: &'a str,
    pub(crate) database: &'a str,
    pub(crate) schema: Option<&'a str>,
}

/// The zero-based index of a parameter token such as `$1`.
pub(crate) fn parameter_index(token: &Token<'_>) -> Result<usize> {
    let index = token.text[1..].parse::<u16>().ok().and_then(|number| number.checked_sub(1));
    index.map(usize::from).ok_or_else(|| error("42P02", format!("there is no parameter {}", token.text)))
}

impl Template {
    /// Creates the template of a query. `declared_types` holds the parameter types that the client has
    /// specified.
    pub(crate) fn for_query(text: String, declared_types: &[Type]) -> Result<Self> {
        let mut parameters = declared_types.to_vec();
        for token in lexer::tokens(&text).filter(|token| token.kind == TokenKind::Parameter) {
            parameters.resize(parameters.len().max(parameter_index(&token)? + 1), Type::UNKNOWN);
        }
        Ok(Self { text, spellings: None, client_database: None, parameters })
    }

    /// Creates the template of a statement that is not a query.
    pub(crate) fn for_statement(
        text: String,
        declared_types: &[Type],
        client_database: &str,
    ) -> Result<Self> {
        Ok(Self {
            spellings: Some(BTreeMap::new()),
            client_database: Some(client_database.to_owned()),
            ..Self::for_query(text, declared_types)?
        })
    }

    /// Makes the names in an INSERT match a table with a connector, and its columns, in any letter case.
    pub(crate) fn match_any_case(&mut self, tables: &Tables) {
        let spellings = self.spellings.get_or_insert_default();
        // Search the first tokens for the table name.
        let named = lexer::tokens(&self.text).take(12).flat_map(|token| tables.by_name(&token.value()));
        for table in named.filter(|table| !table.is_plain) {
            let columns = table.columns.iter().map(|column| &column.name);
            for name in
                columns.filter(|name| !name.eq_ignore_ascii_case(&table.name.name)).chain([&table.name.name])
            {
                let lower = name.to_lowercase();
                if lower == *name || !spellings.contains_key(&lower) {
                    spellings.insert(lower, name.clone());
                }
            }
        }
    }

    /// The approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.text.len() + self.spellings.iter().flatten().map(|(name, _)| 2 * name.len()).sum::<usize>()
    }

    /// Sets the undeclared parameter types to those that the engine has inferred, or else to text.
    pub(crate) fn set_inferred_types(&mut self, inferred: &BTreeMap<usize, DataType>) {
        for (at, parameter) in
            self.parameters.iter_mut().enumerate().filter(|(_, declared)| **declared == Type::UNKNOWN)
        {
            *parameter = inferred.get(&at).map_or(Type::TEXT, |data_type| type_of(&data_type.kind));
        }
    }

    /// Substitutes the parameter values, and returns the canonical text. A parameter of unknown type stays a
    /// placeholder, and a parameter without a value becomes NULL.
    pub(crate) fn substitute_parameters(&self, values: &[Option<String>]) -> Result<String> {
        self.substitute_selected(values, |_| true)
    }

    /// The indexes of the parameters that are the count of a LIMIT, OFFSET or FETCH. A plan needs their values.
    pub(crate) fn row_count_parameters(&self) -> Result<Vec<usize>> {
        let tokens: Vec<_> = lexer::tokens(&self.text).filter(|token| !token.is("(")).collect();
        let is_row_count = |[keyword, count]: &&[Token<'_>; 2]| {
            count.kind == TokenKind::Parameter
                && ["limit", "offset", "first", "next"].iter().any(|word| keyword.is(word))
        };
        tokens.array_windows().filter(is_row_count).map(|[_, count]| parameter_index(count)).collect()
    }

    /// Like [`Self::substitute_parameters`], for the parameters whose indexes satisfy `is_selected`.
    pub(crate) fn substitute_selected(
        &self,
        values: &[Option<String>],
        is_selected: impl Fn(usize) -> bool,
    ) -> Result<String> {
        let mut text = String::with_capacity(self.text.len());
        let mut copied_up_to = 0;
        for token in lexer::tokens(&self.text).filter(|token| token.kind == TokenKind::Parameter) {
            let at = parameter_index(&token)?;
            let Some(&declared) =
                self.parameters.get(at).filter(|declared| **declared != Type::UNKNOWN && is_selected(at))
            else {
                continue;
            };
            let kind = kind_of(declared).ok_or_else(|| {
                unsupported(format_args!("a parameter of the type with OID {}", declared.0))
            })?;
            let value = values.get(at).and_then(Option::as_deref).map_or_else(|| "NULL".to_owned(), quote);
            text += &format!(
                "{} CAST({value} AS {}) ",
                &self.text[copied_up_to..token.offset],
                type_of(&kind).name()
            );
            copied_up_to = token.offset + token.text.len();
            if text.len() > self.text.len() + MAX_FILLED_BYTES {
                return Err(error(
                    "54000",
                    format!("the values in the statement exceed the limit of {MAX_FILLED_BYTES} bytes"),
                ));
            }
        }
        text += &self.text[copied_up_to..];
        self.canonical(&text)
    }

    /// The canonical text, in which all parameters stay placeholders.
    pub(crate) fn with_placeholders(&self) -> Result<String> {
        self.canonical(&self.text)
    }

    fn canonical(&self, text: &str) -> Result<String> {
        let Some(spellings) = &self.spellings else { return Ok(canonical_query(text)) };
        canonical_statement_in(self.client_database.as_deref(), text, &|name| {
            spellings.get(&name.to_lowercase()).cloned()
        })
        .map_err(|cause| of_sql(&cause))
    }
}

impl SessionValues<'_> {
    /// Rewrites each session function in `text`, such as `current_user`, to a call that takes the function's
    /// value as an argument. Unlike a plain literal, the call preserves the name of the result column.
    pub(crate) fn rewrite_session_functions(&self, text: &str, tokens: &[Token<'_>]) -> String {
        let mut filled = String::with_capacity(text.len());
        let mut copied_up_to = 0;
        for (at, token) in tokens.iter().enumerate().filter(|(_, token)| token.kind == TokenKind::Word) {
            let is_call = Cursor(&tokens[at + 1..]).take(&["(", ")"]);
            let is_name = tokens[..at].last().is_some_and(|before| before.is(".") || before.is("as"));
            let value = match &*token.value() {
                _ if is_name && !is_call => continue,
                "current_user" | "session_user" | "user" => Some(self.user),
                "current_schema" => self.schema,
                "current_catalog" => Some(self.database),
                "current_database" if is_call => Some(self.database),
                _ => continue,
            };
            let value = value.map_or_else(|| "NULL::text".to_owned(), quote);
            filled += &format!("{}\"{}\"({value})", &text[copied_up_to..token.offset], token.value());
            let last = &tokens[at + if is_call { 2 } else { 0 }];
            copied_up_to = last.offset + last.text.len();
        }
        filled + &text[copied_up_to..]
    }
}
