//! Parses `COPY`, and encodes rows in its text, CSV and binary formats. The `decode` module decodes those
//! formats. Performs no I/O.

pub mod decode;

use sqlparser::ast::{Ident, ObjectName};
use streamkeeper_pg_catalog::Error;

pub(crate) use self::decode::{CopyDecoder, DecodedBatch, error_at_line};
use crate::client_encoding::ClientEncoding;
use crate::column::Column;
use crate::error::{Result, error, syntax_error, unsupported};
use crate::lexer::{self, Cursor, Token, TokenKind};

/// The signature, flags and extension length that start the binary format.
const BINARY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Format {
    #[default]
    Text,
    Csv,
    Binary,
}

/// The options of a COPY, as written.
#[derive(Debug, Default)]
struct Options {
    format: Format,
    has_header: bool,
    delimiter: Option<u8>,
    null: Option<String>,
    quote: Option<u8>,
    escape: Option<u8>,
    encoding: Option<ClientEncoding>,
    /// The columns that are always quoted. An empty list stands for `*`.
    force_quote: Option<Vec<String>>,
}

/// The rows that a COPY sends or receives.
pub(crate) enum CopyRows {
    /// `TO STDOUT`, with the text of the query.
    Query(String),
    /// `FROM STDIN`, with the table and its listed columns.
    Table(ObjectName, Vec<Ident>),
}

/// A parsed `COPY`.
pub struct CopyCommand {
    pub(crate) rows: CopyRows,
    options: Options,
}

/// The validated options of a COPY, with their defaults.
#[derive(Debug, Clone)]
pub struct CopyFormat {
    format: Format,
    has_header: bool,
    delimiter: u8,
    null: String,
    quote: u8,
    escape: u8,
    encoding: Option<ClientEncoding>,
}

/// Encodes the rows of one COPY.
#[derive(Debug)]
pub struct CopyEncoder {
    options: CopyFormat,
    /// For each column, whether FORCE_QUOTE applies.
    is_always_quoted: Vec<bool>,
}

fn invalid_option_error(message: impl Into<String>) -> Error {
    error("22023", message)
}

/// Parses what follows the keyword COPY in `text`.
pub fn parse(text: &str, cursor: &mut Cursor<'_, '_>) -> Result<CopyCommand> {
    let rows = match cursor.take_parenthesized(text) {
        Some(query) => CopyRows::Query(query.to_owned()),
        None => {
            let table = cursor.take_qualified_name(text).ok_or_else(|| cursor.unexpected_token_error())?;
            let columns = cursor.take_parenthesized(text);
            match cursor.take(&["from"]) {
                true => CopyRows::Table(
                    parse_identifiers(table, ".")?.into(),
                    columns.map_or(Ok(Vec::new()), |list| parse_identifiers(list, ","))?,
                ),
                false => CopyRows::Query(format!("SELECT {} FROM {table}", columns.unwrap_or("*"))),
            }
        }
    };

    let is_export = matches!(rows, CopyRows::Query(_));
    if is_export && !cursor.take(&["to"]) {
        return Err(cursor.unexpected_token_error());
    }
    if !cursor.take(&[if is_export { "stdout" } else { "stdin" }]) {
        let message =
            "COPY with a file or program is not supported: use TO STDOUT, FROM STDIN, or psql's \\copy";
        return Err(error("0A000", message));
    }

    cursor.take(&["with"]);
    let mut options = Options::default();
    let is_list = cursor.take(&["("]);
    while !cursor.0.is_empty() || is_list {
        options.parse_option(cursor)?;
        if is_list && !cursor.take(&[","]) {
            if !cursor.take(&[")"]) || !cursor.0.is_empty() {
                return Err(cursor.unexpected_token_error());
            }
            break;
        }
    }
    Ok(CopyCommand { rows, options })
}

/// Parses a list of names.
fn parse_identifiers(text: &str, separator: &str) -> Result<Vec<Ident>> {
    let tokens: Vec<_> = lexer::tokens(text).collect();
    let mut cursor = Cursor(&tokens);
    let mut names = Vec::new();
    while names.is_empty() || cursor.take(&[separator]) {
        let name = cursor.take_name().ok_or_else(|| cursor.unexpected_token_error())?;
        names.push(if name.kind == TokenKind::Word {
            Ident::new(name.value())
        } else {
            Ident::with_quote('"', name.value())
        });
    }
    if cursor.0.is_empty() { Ok(names) } else { Err(cursor.unexpected_token_error()) }
}

impl Options {
    /// Parses one option, in the current syntax or in the syntax from before PostgreSQL 9.0.
    fn parse_option(&mut self, cursor: &mut Cursor<'_, '_>) -> Result<()> {
        let name = cursor.take_name().ok_or_else(|| cursor.unexpected_token_error())?.value();
        match &*name {
            "format" => {
                self.format = match &*parse_string(cursor)? {
                    "text" => Format::Text,
                    "csv" => Format::Csv,
                    "binary" => Format::Binary,
                    other => {
                        return Err(invalid_option_error(format!("COPY format \"{other}\" not recognized")));
                    }
                }
            }
            "csv" => self.format = Format::Csv,
            "binary" => self.format = Format::Binary,
            // Ignore FREEZE, a hint for PostgreSQL's storage that loaders such as pgbench send.
            "freeze" => drop(cursor.take_boolean()),
            "header" => self.has_header = cursor.take_boolean().unwrap_or(true),
            "delimiter" => self.delimiter = Some(parse_character(cursor, &name)?),
            "quote" => self.quote = Some(parse_character(cursor, &name)?),
            "escape" => self.escape = Some(parse_character(cursor, &name)?),
            "null" => self.null = Some(parse_string(cursor)?),
            "force_quote" => self.force_quote = Some(parse_column_list(cursor)?),
            "force" if cursor.take(&["quote"]) => self.force_quote = Some(parse_column_list(cursor)?),
            "encoding" => {
                let name = parse_string(cursor)?;
                let encoding = ClientEncoding::named(&name);
                self.encoding =
                    Some(encoding.ok_or_else(|| unsupported(format_args!("COPY with the encoding {name}")))?);
            }
            _ => return Err(error("42601", format!("option \"{name}\" not recognized"))),
        }
        Ok(())
    }
}

fn parse_string(cursor: &mut Cursor<'_, '_>) -> Result<String> {
    cursor.take(&["as"]);
    let kinds = [TokenKind::Text, TokenKind::Word, TokenKind::Quoted, TokenKind::Other];
    match cursor.take_kind(&kinds).ok_or_else(|| cursor.unexpected_token_error())? {
        token if token.kind == TokenKind::Other => {
            escape_string_value(token).ok_or_else(|| syntax_error(Some(token.text)))
        }
        token => Ok(token.value().into_owned()),
    }
}

/// The value of an escape string such as `E'\t'`. Numeric escapes are not supported.
fn escape_string_value(token: Token<'_>) -> Option<String> {
    let mut chars = token.text.strip_prefix(['e', 'E'])?.strip_prefix('\'')?.strip_suffix('\'')?.chars();
    let mut value = String::new();
    while let Some(next) = chars.next() {
        value.push(match next {
            '\'' => chars.next()?,
            '\\' => match chars.next()? {
                'b' => '\x08',
                'f' => '\x0c',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                '0'..='7' | 'x' | 'u' | 'U' => return None,
                other => other,
            },
            other => other,
        });
    }
    Some(value)
}

fn parse_character(cursor: &mut Cursor<'_, '_>, option: &str) -> Result<u8> {
    match parse_string(cursor)?.as_bytes() {
        [b'\n' | b'\r'] => {
            Err(invalid_option_error(format!("COPY {option} cannot be newline or carriage return")))
        }
        [byte] => Ok(*byte),
        _ => Err(error("0A000", format!("COPY {option} must be a single one-byte character"))),
    }
}

fn parse_column_list(cursor: &mut Cursor<'_, '_>) -> Result<Vec<String>> {
    let mut names = Vec::new();
    if cursor.take(&["*"]) {
        return Ok(names);
    }
    let is_enclosed = cursor.take(&["("]);
    while names.is_empty() || cursor.take(&[","]) {
        names.push(cursor.take_name().ok_or_else(|| cursor.unexpected_token_error())?.value().into_owned());
    }
    if is_enclosed && !cursor.take(&[")"]) { Err(cursor.unexpected_token_error()) } else { Ok(names) }
}

impl CopyCommand {
    /// Validates the options, and returns them with their defaults filled in.
    pub fn format(&self) -> Result<CopyFormat> {
        let Options { format, has_header, delimiter, ref null, quote, escape, encoding, ref force_quote } =
            self.options;
        let is_csv = format == Format::Csv;
        if format == Format::Binary && (has_header || delimiter.is_some() || null.is_some()) {
            return Err(error("42601", "cannot specify DELIMITER, NULL or HEADER in BINARY mode"));
        }
        if !is_csv && (quote.or(escape).is_some() || force_quote.is_some()) {
            return Err(error("0A000", "COPY QUOTE, ESCAPE and FORCE_QUOTE are available only in CSV mode"));
        }

        let delimiter = delimiter.unwrap_or(if is_csv { b',' } else { b'\t' });
        let quote = quote.unwrap_or(b'"');
        let null = null.clone().unwrap_or_else(|| if is_csv { "" } else { "\\N" }.to_owned());
        let starts_escape = matches!(delimiter, b'\\' | b'.' | b'a'..=b'z' | b'0'..=b'9');
        let is_ambiguous = if is_csv { delimiter == quote } else { starts_escape };
        if is_ambiguous {
            return Err(invalid_option_error(format!(
                "COPY delimiter cannot be \"{}\"",
                char::from(delimiter)
            )));
        }
        if null.bytes().any(|byte| [delimiter, b'\n', b'\r'].contains(&byte) || is_csv && byte == quote) {
            return Err(invalid_option_error(
                "COPY NULL must not contain the delimiter, the quote or a line break",
            ));
        }
        Ok(CopyFormat {
            format,
            has_header,
            delimiter,
            null,
            quote,
            escape: escape.unwrap_or(quote),
            encoding,
        })
    }

    /// Validates the options for a result with these columns, and creates its encoder.
    pub fn encoder(&self, columns: &[Column]) -> Result<CopyEncoder> {
        let options = self.format()?;
        let force_quote = &self.options.force_quote;
        let is_column = |name: &&String| columns.iter().any(|column| column.name == **name);
        if let Some(name) = force_quote.iter().flatten().find(|name| !is_column(name)) {
            return Err(error("42703", format!("column \"{name}\" does not exist")));
        }
        let is_forced = |column: &Column| {
            force_quote.as_ref().is_some_and(|names| names.is_empty() || names.contains(&column.name))
        };
        let is_always_quoted = columns.iter().map(is_forced).collect();
        Ok(CopyEncoder { options, is_always_quoted })
    }
}

impl CopyFormat {
    /// The encoding of the data. As in PostgreSQL, the option ENCODING does not apply to the binary format.
    fn encoding(&self, client: ClientEncoding) -> ClientEncoding {
        self.encoding.filter(|_| !self.is_binary()).unwrap_or(client)
    }

    pub(crate) fn is_binary(&self) -> bool {
        self.format == Format::Binary
    }
}

impl CopyEncoder {
    pub(crate) fn encoding(&self, client: ClientEncoding) -> ClientEncoding {
        self.options.encoding(client)
    }

    pub(crate) fn is_binary(&self) -> bool {
        self.options.is_binary()
    }

    /// The header line of the text and CSV formats, if one was requested.
    pub fn header_line(&self, columns: &[Column]) -> Option<Vec<u8>> {
        if !self.options.has_header {
            return None;
        }
        let mut line = Vec::new();
        self.write_line(columns.iter().map(|column| (Some(column.name.as_bytes()), false)), &mut line);
        Some(line)
    }

    /// Appends a row, given the length-prefixed `fields` of a `DataRow`. The binary header goes in front of
    /// the first row, since clients expect both in one message.
    pub fn write_row(&self, mut fields: &[u8], is_first: bool, out: &mut Vec<u8>) {
        if self.is_binary() {
            out.extend(if is_first { BINARY_HEADER } else { &[] });
            out.extend((self.is_always_quoted.len() as u16).to_be_bytes());
            return out.extend(fields);
        }
        let values = self.is_always_quoted.iter().map_while(|is_quoted| {
            let (length, rest) = fields.split_first_chunk()?;
            let length = usize::try_from(i32::from_be_bytes(*length)).ok();
            let (value, rest) = rest.split_at_checked(length.unwrap_or(0))?;
            fields = rest;
            Some((length.map(|_| value), *is_quoted))
        });
        self.write_line(values, out);
    }

    /// The file trailer of the binary format, preceded by the header if there were no rows.
    pub fn trailer(&self, has_rows: bool) -> Option<Vec<u8>> {
        self.is_binary().then(|| [if has_rows { &[] } else { BINARY_HEADER }, b"\xff\xff"].concat())
    }

    fn write_line<'a>(&self, values: impl Iterator<Item = (Option<&'a [u8]>, bool)>, out: &mut Vec<u8>) {
        for (index, (value, is_quoted)) in values.enumerate() {
            out.extend((index > 0).then_some(self.options.delimiter));
            match value {
                None => out.extend(self.options.null.as_bytes()),
                Some(value) if self.options.format == Format::Csv => {
                    self.write_csv_value(value, is_quoted, out)
                }
                Some(value) => self.write_text_value(value, out),
            }
        }
        out.push(b'\n');
    }

    fn write_text_value(&self, value: &[u8], out: &mut Vec<u8>) {
        for byte in value.iter().copied() {
            match byte {
                0x08..=0x0d => out.extend([b'\\', b"btnvfr"[usize::from(byte - 0x08)]]),
                _ if byte == b'\\' || byte == self.options.delimiter => out.extend([b'\\', byte]),
                _ => out.push(byte),
            }
        }
    }

    fn write_csv_value(&self, value: &[u8], is_quoted: bool, out: &mut Vec<u8>) {
        // Quote a line that consists of `\.`, which would otherwise be read as the end-of-data marker.
        let is_end_marker = self.is_always_quoted.len() == 1 && value == b"\\.";
        let is_special =
            |byte: &u8| [self.options.delimiter, self.options.quote, b'\n', b'\r'].contains(byte);
        if !(is_quoted
            || is_end_marker
            || value == self.options.null.as_bytes()
            || value.iter().any(is_special))
        {
            return out.extend(value);
        }
        out.push(self.options.quote);
        for byte in value.iter().copied() {
            out.extend(
                (byte == self.options.quote || byte == self.options.escape).then_some(self.options.escape),
            );
            out.push(byte);
        }
        out.push(self.options.quote);
    }
}
