//! Parses PostgreSQL's session commands (transactions, settings, cursors). Performs no I/O.

use std::time::Duration;

use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_pg_catalog::{Error, quote_identifier};
use streamkeeper_sql_parser::parser::check_supported;

use crate::error::{Result, of_sql, syntax_error, unsupported};
use crate::lexer::{Cursor, TokenKind};
use crate::settings;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    Begin(TransactionModes),
    /// `SET TRANSACTION`.
    SetTransaction(TransactionModes),
    /// `SET SESSION CHARACTERISTICS AS TRANSACTION`.
    SetDefaults(TransactionModes),
    Commit,
    Rollback,
    Savepoint(String),
    Release(String),
    RollbackTo(String),
    /// `SET` or `RESET`. A `value` of `None` restores the initial value. With `is_local`, the change lasts
    /// until the transaction ends.
    Set {
        name: String,
        value: Option<String>,
        is_local: bool,
    },
    ResetAll,
    Show(String),
    Declare {
        cursor: String,
        is_binary: bool,
        is_held: bool,
        query: String,
    },
    /// `FETCH` or `MOVE`. If `is_move` is true, the rows are skipped instead of sent. `rows` is `None` for
    /// all rows.
    Fetch {
        cursor: String,
        rows: Option<u64>,
        is_move: bool,
        /// How long to wait for the rows of a subscription.
        timeout: Option<Duration>,
    },
    /// Closes the named cursor, or all cursors if `None`.
    Close(Option<String>),
    Deallocate(Option<String>),
    DiscardAll,
    DiscardTemporary,
    /// A command that has no effect in this server, with its command tag.
    NoOp(&'static str),
}

/// The transaction modes that a statement specifies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TransactionModes {
    pub(crate) is_read_only: Option<bool>,
    /// Whether the isolation level is above READ COMMITTED.
    pub(crate) needs_snapshot: Option<bool>,
}

impl TransactionModes {
    /// Parses the transaction modes from the remaining words of a statement.
    fn parse(tokens: &mut Cursor<'_, '_>) -> Self {
        let mut modes = Self::default();
        for token in std::mem::take(&mut tokens.0) {
            match &*token.value() {
                "only" | "write" => modes.is_read_only = Some(token.is("only")),
                "serializable" | "repeatable" => modes.needs_snapshot = Some(true),
                "committed" | "uncommitted" => modes.needs_snapshot = Some(false),
                _ => {}
            }
        }
        modes
    }

    /// Merges two sets of modes. A mode that is unset in `self` is taken from `earlier`.
    pub(crate) fn or(self, earlier: Self) -> Self {
        Self {
            is_read_only: self.is_read_only.or(earlier.is_read_only),
            needs_snapshot: self.needs_snapshot.or(earlier.needs_snapshot),
        }
    }
}

fn parse_name(tokens: &mut Cursor<'_, '_>) -> Result<String> {
    tokens.take_name().map(|name| name.value().into_owned()).ok_or_else(|| tokens.unexpected_token_error())
}

fn parse_savepoint_name(tokens: &mut Cursor<'_, '_>) -> Result<String> {
    if tokens.0.len() > 1 {
        tokens.take(&["savepoint"]);
    }
    parse_name(tokens)
}

fn parse_name_or_all(tokens: &mut Cursor<'_, '_>) -> Result<Option<String>> {
    if tokens.take(&["all"]) { Ok(None) } else { parse_name(tokens).map(Some) }
}

/// Parses a session command. Returns `None` for a query or a Flink SQL statement.
pub(crate) fn parse(text: &str, mut cursor: Cursor<'_, '_>) -> Result<Option<Command>> {
    let tokens = &mut cursor;
    let Some(first) = tokens.clone().take_kind(&[TokenKind::Word]) else { return Ok(None) };
    if ["select", "insert", "update", "delete"].iter().any(|keyword| first.is(keyword)) {
        return Ok(None);
    }
    check_supported(text).map_err(|cause| of_sql(&cause))?;

    tokens.0 = &tokens.0[1..];
    let command = match &*first.value() {
        "begin" | "start" if tokens.0.first().is_none_or(|next| !next.is("statement")) => {
            return Ok(Some(Command::Begin(TransactionModes::parse(tokens))));
        }
        word @ ("commit" | "end" | "rollback" | "abort") => {
            tokens.take_any(&["work", "transaction"]);
            match (tokens.take(&["to"]), matches!(word, "commit" | "end")) {
                (true, false) => Command::RollbackTo(parse_savepoint_name(tokens)?),
                (_, true) => Command::Commit,
                (_, false) => Command::Rollback,
            }
        }
        "savepoint" => Command::Savepoint(parse_name(tokens)?),
        "release" => Command::Release(parse_savepoint_name(tokens)?),
        "unlisten" => return Ok(Some(Command::NoOp("UNLISTEN"))),
        "discard" if tokens.take(&["all"]) => Command::DiscardAll,
        "discard" if tokens.take_any(&["temp", "temporary"]).is_some() => Command::DiscardTemporary,
        "discard" => return Ok(Some(Command::NoOp("DISCARD"))),
        "close" => Command::Close(parse_name_or_all(tokens)?),
        "deallocate" => {
            tokens.take(&["prepare"]);
            Command::Deallocate(parse_name_or_all(tokens)?)
        }
        "declare" => return parse_declare(text, tokens).map(Some),
        word @ ("fetch" | "move") => parse_fetch(tokens, word == "move")?,
        "set" => return parse_set(tokens),
        "reset" if tokens.take(&["all"]) => Command::ResetAll,
        "reset" if tokens.take(&["role"]) || tokens.take(&["session", "authorization"]) => {
            Command::NoOp("RESET")
        }
        "reset" => {
            return Ok(match parse_setting_name(tokens) {
                Some(name) if tokens.0.is_empty() => {
                    Some(Command::Set { name, value: None, is_local: false })
                }
                _ => None,
            });
        }
        "show" => {
            return Ok(parse_setting_name(tokens)
                .filter(|name| tokens.0.is_empty() && !is_flink_show_target(name))
                .map(Command::Show));
        }
        _ => return Ok(None),
    };
    if tokens.0.is_empty() { Ok(Some(command)) } else { Err(tokens.unexpected_token_error()) }
}

fn is_flink_show_target(name: &str) -> bool {
    [
        "catalogs",
        "connections",
        "databases",
        "functions",
        "grants",
        "jars",
        "jobs",
        "models",
        "modules",
        "procedures",
        "tables",
        "views",
    ]
    .contains(&name)
}

/// Parses the name of a setting.
fn parse_setting_name(tokens: &mut Cursor<'_, '_>) -> Option<String> {
    if tokens.take(&["time", "zone"]) {
        return Some(settings::TIME_ZONE.to_owned());
    }
    if tokens.take(&["transaction", "isolation", "level"]) {
        return Some("transaction_isolation".to_owned());
    }
    let mut name = tokens.take_name()?.value().to_lowercase();
    while tokens.take(&["."]) {
        name = format!("{name}.{}", tokens.take_name()?.value());
    }
    Some(name)
}

/// Parses PostgreSQL's SET. Returns `None` for Flink's SET, whose key is in single quotes.
fn parse_set(tokens: &mut Cursor<'_, '_>) -> Result<Option<Command>> {
    let is_local = tokens.take_any(&["session", "local"]) == Some("local");
    match tokens.take_any(&["transaction", "characteristics", "constraints"]) {
        Some("transaction") => return Ok(Some(Command::SetTransaction(TransactionModes::parse(tokens)))),
        Some("characteristics") => return Ok(Some(Command::SetDefaults(TransactionModes::parse(tokens)))),
        Some(_) => return Ok(Some(Command::NoOp("SET"))),
        None => {}
    }
    if let Some(keyword) = tokens.take_any(&["role", "authorization"]) {
        let statement = if keyword == "role" { "SET ROLE" } else { "SET SESSION AUTHORIZATION" };
        // Accept only a reset of the role, which connection pools send. The role never changes here.
        let is_reset = tokens.take_any(&["none", "default"]).is_some();
        return if is_reset { Ok(Some(Command::NoOp("SET"))) } else { Err(unsupported(statement)) };
    }

    let name = match tokens.take_any(&["names", "schema"]) {
        Some("names") => Some("client_encoding".to_owned()),
        Some(_) => Some(settings::SEARCH_PATH.to_owned()),
        None => parse_setting_name(tokens),
    };
    let Some(name) = name else { return Ok(None) };

    tokens.take_any(&["=", "to"]);
    let value = match tokens.0 {
        [] => return Err(tokens.unexpected_token_error()),
        [only] if only.is("default") || only.is("local") => None,
        parts if name == settings::SEARCH_PATH => {
            let schemas = parts
                .iter()
                .filter(|token| !token.is(","))
                .map(|token| quote_identifier(&crate::names::folded(token)));
            Some(schemas.collect::<Vec<_>>().join(", "))
        }
        parts => {
            Some(parts.iter().map(|token| if token.is(",") { ", ".into() } else { token.value() }).collect())
        }
    };
    Ok(Some(Command::Set { name, value, is_local }))
}

fn parse_declare(text: &str, tokens: &mut Cursor<'_, '_>) -> Result<Command> {
    let cursor = parse_name(tokens)?;
    let is_binary = tokens.take(&["binary"]);
    tokens.take_any(&["asensitive", "insensitive"]);
    if !tokens.take(&["no", "scroll"]) && tokens.take(&["scroll"]) {
        return Err(unsupported("DECLARE SCROLL CURSOR"));
    }
    let is_cursor = tokens.take(&["cursor"]);
    let is_held = !tokens.take(&["without", "hold"]) && tokens.take(&["with", "hold"]);
    match (is_cursor && tokens.take(&["for"]), tokens.0.first()) {
        (true, Some(query)) => {
            Ok(Command::Declare { cursor, is_binary, is_held, query: text[query.offset..].to_owned() })
        }
        _ => Err(tokens.unexpected_token_error()),
    }
}

fn parse_fetch(tokens: &mut Cursor<'_, '_>, is_move: bool) -> Result<Command> {
    tokens.take_any(&["next", "forward"]);
    if tokens.take_any(&["prior", "first", "last", "absolute", "relative", "backward", "-"]).is_some() {
        return Err(Error { code: "55000", message: "cursor can only scan forward".into() });
    }

    let count = tokens
        .take_kind(&[TokenKind::Number])
        .map(|count| count.text.parse().map_err(|_| syntax_error(Some(count.text))))
        .transpose()?;
    let rows = if tokens.take(&["all"]) { None } else { count.or(Some(1)) };
    tokens.take_any(&["from", "in"]);
    let cursor = parse_name(tokens)?;
    let timeout =
        if tokens.take(&["with", "(", "timeout"]) { Some(parse_fetch_timeout(tokens)?) } else { None };
    Ok(Command::Fetch { cursor, rows, is_move, timeout })
}

fn parse_fetch_timeout(tokens: &mut Cursor<'_, '_>) -> Result<Duration> {
    tokens.take(&["="]);
    let text = match tokens.take_kind(&[TokenKind::Text]) {
        Some(token) if tokens.take(&[")"]) => token.value(),
        _ => return Err(tokens.unexpected_token_error()),
    };
    let message = || format!("invalid FETCH timeout \"{text}\": use a duration such as '500ms' or '2s'");
    parse_duration(&text).map_err(|_| Error { code: "22023", message: message() })
}
