//! The `nginx`, `apache` and `syslog` formats, which parse log lines into the columns listed below.
//!
//! A `-` is NULL. Empty lines are skipped.

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_text::Charset;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::text::notation::{DateOrder, moment};

use super::column::Column;
use crate::codec::{Decoder, RecordError, projected_schema};
use crate::declared::{OptionSpec, flag, text};
use crate::options::Options;

pub(crate) const OPTIONS: &[OptionSpec] = &[
    flag("ignore-parse-errors", "false", "skips lines that do not match the format"),
    text("charset", "`UTF-8`", "[charset](#charsets) of the files, such as `windows-1252`"),
];

/// The columns of a web server's access log.
const ACCESS_COLUMNS: &[(&str, ColumnKind)] = &[
    ("address", ColumnKind::Text),
    ("user", ColumnKind::Text),
    ("time", ColumnKind::Instant),
    ("request", ColumnKind::Text),
    ("method", ColumnKind::Text),
    ("path", ColumnKind::Text),
    ("status", ColumnKind::Number),
    ("bytes", ColumnKind::Number),
    ("referer", ColumnKind::Text),
    ("agent", ColumnKind::Text),
];

/// The columns of a syslog message. Its time is the host's local time.
const SYSLOG_COLUMNS: &[(&str, ColumnKind)] = &[
    ("time", ColumnKind::LocalTime),
    ("host", ColumnKind::Text),
    ("program", ColumnKind::Text),
    ("pid", ColumnKind::Number),
    ("message", ColumnKind::Text),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColumnKind {
    Text,
    Number,
    Instant,
    LocalTime,
}

/// The name and options of a log format.
#[derive(Debug, Clone, Copy)]
pub struct LogOptions {
    pub name: &'static str,
    ignore_parse_errors: bool,
    pub(crate) charset: Charset,
}

impl LogOptions {
    pub(crate) fn from_options(name: &'static str, options: &Options<'_>) -> Result<Self, ConnectorError> {
        if !options.is_of("filesystem") {
            return Err(ConnectorError::invalid(format!(
                "the format '{name}' is only supported by the connector 'filesystem'"
            )));
        }
        let ignore_parse_errors = options.bool(&format!("{name}.ignore-parse-errors"), false)?;
        Ok(Self { name, ignore_parse_errors, charset: crate::charset::parse(options, name)? })
    }

    fn is_syslog(self) -> bool {
        self.name == "syslog"
    }

    pub(crate) fn ignores_parse_errors(self) -> bool {
        self.ignore_parse_errors
    }
}

/// All columns of a log.
pub(crate) fn columns(name: &str) -> Vec<Field> {
    let specs = if name == "syslog" { SYSLOG_COLUMNS } else { ACCESS_COLUMNS };
    let column = |(name, kind): &(&str, ColumnKind)| {
        let data_type = match kind {
            ColumnKind::Text => DataType::string(),
            ColumnKind::Number => TypeKind::BigInt.into(),
            ColumnKind::Instant => TypeKind::TimestampLtz(3).into(),
            ColumnKind::LocalTime => TypeKind::Timestamp(3).into(),
        };
        Field::new(*name, data_type)
    };
    specs.iter().map(column).collect()
}

/// Rejects columns that the log format lacks, or that have the wrong type.
pub(crate) fn check(options: LogOptions, columns: &[Field]) -> Result<(), ConnectorError> {
    let supported = self::columns(options.name);
    for column in columns {
        let found = supported.iter().find(|field| field.name == column.name);
        let (is_text, is_number) = match &column.data_type.kind {
            TypeKind::Varchar(_) | TypeKind::Char(_) => (true, false),
            TypeKind::SmallInt | TypeKind::Int | TypeKind::BigInt => (false, true),
            _ => (false, false),
        };
        let fits = found.is_some_and(|found| match found.data_type.kind {
            TypeKind::BigInt => is_number,
            TypeKind::Varchar(_) => is_text,
            TypeKind::TimestampLtz(_) => matches!(column.data_type.kind, TypeKind::TimestampLtz(_)),
            _ => matches!(column.data_type.kind, TypeKind::Timestamp(_)),
        });
        if !fits {
            let supported: Vec<String> =
                supported.iter().map(|c| format!("{} {}", c.name, c.data_type)).collect();
            return Err(ConnectorError::invalid(format!(
                "column `{}` {}: the format '{}' has {}",
                column.name,
                column.data_type,
                options.name,
                supported.join(", ")
            )));
        }
    }
    Ok(())
}

/// A cursor over a log line.
struct Line<'a>(&'a [u8]);

impl<'a> Line<'a> {
    /// Returns the bytes before `end`, and consumes `end` too.
    fn read_until(&mut self, end: u8) -> Option<&'a [u8]> {
        let at = memchr::memchr(end, self.0)?;
        let (taken, rest) = self.0.split_at(at);
        self.0 = &rest[1..];
        Some(taken)
    }

    /// Reads up to the next space or the end of the line.
    fn read_word(&mut self) -> &'a [u8] {
        self.read_until(b' ').unwrap_or_else(|| std::mem::take(&mut self.0))
    }

    /// Reads a quoted string with backslash-escaped quotes, and the space after it.
    fn read_quoted(&mut self) -> Option<&'a [u8]> {
        let text = self.0.strip_prefix(b"\"")?;
        let is_end =
            |at: &usize| text[..*at].iter().rev().take_while(|byte| **byte == b'\\').count() % 2 == 0;
        let end = memchr::memchr_iter(b'"', text).find(is_end)?;
        self.0 = text[end + 1..].strip_prefix(b" ").unwrap_or(&text[end + 1..]);
        Some(&text[..end])
    }
}

/// The parts of a line of a web server's log, in the order of [`ACCESS_COLUMNS`].
fn parse_access_line(line: &[u8]) -> Option<Vec<&[u8]>> {
    let mut line = Line(line);
    let address = line.read_word();
    let before = line.read_until(b'[')?;
    // The user follows the unused identity field, and may contain spaces.
    let user = before.trim_ascii().splitn(2, |byte| *byte == b' ').nth(1)?;
    let time = line.read_until(b']')?;
    line.0 = line.0.strip_prefix(b" ")?;

    let request = line.read_quoted()?;
    let mut parts = request.splitn(3, |byte| *byte == b' ');
    let method = parts.next().unwrap_or_default();
    let path = parts.next();
    // An invalid HTTP request line has no method.
    let method = if path.is_some() { method } else { b"-" };

    let status = line.read_word();
    let bytes = line.read_word();
    let referer = line.read_quoted().unwrap_or(b"-");
    let agent = line.read_quoted().unwrap_or(b"-");
    Some(vec![
        address,
        user.trim_ascii(),
        time,
        request,
        method,
        path.unwrap_or(b"-"),
        status,
        bytes,
        referer,
        agent,
    ])
}

/// The parts of a syslog line, in the order of [`SYSLOG_COLUMNS`]. Accepts RFC 5424, and the legacy form `Dec
/// 2 10:00:00 host program[12]: message`, whose time may also include the year.
fn parse_syslog_line(line: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = Line(line);
    if line.starts_with(b"<") {
        rest.read_until(b'>')?;
    }
    if let Some(rfc5424) = rest.0.strip_prefix(b"1 ") {
        let mut rest = Line(rfc5424);
        let time = rest.read_word();
        let host = rest.read_word();
        let program = rest.read_word();
        let pid = rest.read_word();
        rest.read_word();
        let data = rest.0;
        let message = match data.strip_prefix(b"- ") {
            Some(message) => message,
            None => memchr::memmem::find(data, b"] ").map_or(data, |end| &data[end + 2..]),
        };
        return Some(vec![
            time,
            host,
            program,
            pid,
            message.strip_prefix(b"\xef\xbb\xbf").unwrap_or(message),
        ]);
    }

    // Read a legacy timestamp as 15 bytes: it has three words, and pads a single-digit day with a space.
    let time = if rest.0.first()?.is_ascii_digit() { rest.read_word() } else { rest.0.get(..15)? };
    if !time[0].is_ascii_digit() {
        rest.0 = rest.0[15..].strip_prefix(b" ")?;
    }

    let host = rest.read_word();
    let tag = memchr::memmem::find(rest.0, b": ").filter(|end| !rest.0[..*end].contains(&b' '));
    let Some(end) = tag else { return Some(vec![time, host, b"-", b"-", rest.0]) };
    let tag = &rest.0[..end];
    let message = &rest.0[end + 2..];
    let (program, pid) = match memchr::memchr(b'[', tag) {
        Some(at) => (&tag[..at], tag[at + 1..].strip_suffix(b"]").unwrap_or(b"-")),
        None => (tag, &b"-"[..]),
    };
    Some(vec![time, host, program, pid, message])
}

/// Normalizes an access log timestamp such as `20/Dec/2025:00:00:01 +0100`.
fn normalize_access_time(text: &[u8]) -> Option<Vec<u8>> {
    let mut text = text.to_vec();
    *text.get_mut(11).filter(|byte| **byte == b':')? = b' ';
    Some(text)
}

pub(crate) struct LogDecoder {
    options: LogOptions,
    /// Each column's builder, with the index of its part of the line.
    columns: Vec<(usize, Column)>,
    schema: SchemaRef,
    rows: usize,
    skipped: u64,
    /// The year for timestamps that have none.
    year: i64,
}

impl LogDecoder {
    pub(crate) fn new(options: LogOptions, columns: &[Field], projection: &[usize]) -> Self {
        let known = self::columns(options.name);
        let part = |name: &str| known.iter().position(|column| column.name == name).unwrap_or(0);
        let column = |at: &usize| (part(&columns[*at].name), Column::new(&columns[*at].data_type));
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let days = now.map_or(0, |now| now.as_secs() as i64 / 86_400);
        Self {
            options,
            columns: projection.iter().map(column).collect(),
            schema: projected_schema(columns, projection),
            rows: 0,
            skipped: 0,
            year: streamkeeper_text::calendar::civil_from_days(days).0,
        }
    }

    /// Parses a line and appends its row.
    fn decode_line(&mut self, line: &[u8]) -> Result<(), String> {
        let (parts, form) = match self.options.is_syslog() {
            true => (parse_syslog_line(line), "TIME HOST PROGRAM[PID]: MESSAGE"),
            false => (
                parse_access_line(line),
                "ADDRESS - USER [TIME] \"REQUEST\" STATUS BYTES \"REFERER\" \"AGENT\"",
            ),
        };
        let parts = parts.ok_or_else(|| format!("the line is not of the form {form}"))?;
        for (part, column) in &mut self.columns {
            let text = parts[*part];
            let fits = match column {
                _ if text == b"-" || text.is_empty() && !matches!(column, Column::Text(_)) => {
                    column.push_null();
                    true
                }
                Column::Text(texts) => {
                    texts.push(text);
                    true
                }
                Column::Timestamp { values, per_second, .. } => {
                    let time = match self.options.is_syslog() {
                        true if text.first().is_some_and(u8::is_ascii_digit) => moment(text, DateOrder::Ymd),
                        true => parse_syslog_time(text, self.year),
                        false => normalize_access_time(text).and_then(|text| moment(&text, DateOrder::Dmy)),
                    };
                    let value = time.and_then(|(days, nanos, _)| {
                        streamkeeper_types::text::time::to_epoch(days, nanos?, *per_second)
                    });
                    value.map(|value| values.values.push(value)).is_some()
                }
                // Append NULL for an invalid number, because the process id field may hold text.
                numbers => {
                    numbers.push_number(text) || {
                        numbers.push_null();
                        true
                    }
                }
            };
            if !fits {
                return Err(format!("'{}' is not a valid time", crate::codec::shorten(text)));
            }
        }
        Ok(())
    }
}

/// Parses `Dec  2 10:00:00` in `year`, or in the previous year if it would be far in the future.
fn parse_syslog_time(text: &[u8], year: i64) -> Option<(i64, Option<i64>, bool)> {
    let text = std::str::from_utf8(text).ok()?;
    let date = text.get(..6)?.trim();
    let time = text.get(7..)?;
    let parse_in_year = |year: i64| moment(format!("{date} {year} {time}").as_bytes(), DateOrder::Ymd);
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).ok()?;
    let tomorrow = now.as_secs() as i64 / 86_400 + 1;
    parse_in_year(year).filter(|(days, ..)| *days <= tomorrow).or_else(|| parse_in_year(year - 1))
}

impl Decoder for LogDecoder {
    fn decode(
        &mut self,
        bytes: &[u8],
        eof: bool,
        stop_at: usize,
        max_rows: usize,
    ) -> Result<usize, RecordError> {
        let mut at = 0;
        while self.rows < max_rows && at < bytes.len() && at < stop_at {
            let end = match memchr::memchr(b'\n', &bytes[at..]) {
                Some(length) => at + length,
                None if eof => bytes.len(),
                None => break,
            };
            let line = bytes[at..end].strip_suffix(b"\r").unwrap_or(&bytes[at..end]);
            if !line.trim_ascii().is_empty() {
                match self.decode_line(line) {
                    Ok(()) => self.rows += 1,
                    Err(reason) => {
                        let rows = self.rows;
                        self.take_back(rows);
                        if !self.options.ignore_parse_errors {
                            return Err(RecordError { offset: at, end, reason });
                        }
                        self.skipped += 1;
                    }
                }
            }
            at = (end + 1).min(bytes.len());
        }
        Ok(at)
    }

    fn invalid_text_column(&self, first_row: usize) -> Option<&str> {
        let index = self.columns.iter().position(|(_, column)| column.has_invalid_text(first_row))?;
        Some(self.schema.field(index).name())
    }

    fn rows(&self) -> usize {
        self.rows
    }

    fn take_back(&mut self, rows: usize) {
        self.rows = rows;
        self.columns.iter_mut().for_each(|(_, column)| column.truncate(rows));
    }

    fn num_bytes(&self) -> usize {
        self.columns.iter().map(|(_, column)| column.num_bytes()).sum()
    }

    fn finish(&mut self) -> OperatorResult<RecordBatch> {
        let arrays: Vec<ArrayRef> =
            self.columns.iter_mut().map(|(_, column)| column.finish()).collect::<Result<_, _>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(std::mem::take(&mut self.rows)));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), arrays, &options)?)
    }

    fn take_skipped(&mut self) -> u64 {
        std::mem::take(&mut self.skipped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join_fields(parts: Option<Vec<&[u8]>>) -> String {
        let parts = parts.unwrap_or_default();
        parts.iter().map(|part| String::from_utf8_lossy(part)).collect::<Vec<_>>().join("|")
    }

    #[test]
    fn access_log_lines_are_parsed_into_columns() {
        let combined = br#"203.0.113.1 - Ann Lee [20/Dec/2025:00:00:01 +0100] "GET /a?b=\"c\" HTTP/1.1" 200 512 "-" "Mozilla/5.0 (X11; Linux)""#;
        assert_eq!(
            join_fields(parse_access_line(combined)),
            r#"203.0.113.1|Ann Lee|20/Dec/2025:00:00:01 +0100|GET /a?b=\"c\" HTTP/1.1|GET|/a?b=\"c\"|200|512|-|Mozilla/5.0 (X11; Linux)"#
        );

        let common = br#"::1 - - [20/Dec/2025:00:00:01 +0100] "\x16\x03" 400 -"#;
        assert_eq!(
            join_fields(parse_access_line(common)),
            r"::1|-|20/Dec/2025:00:00:01 +0100|\x16\x03|-|-|400|-|-|-"
        );
        assert_eq!(parse_access_line(b"started"), None);

        let columns = columns("nginx");
        let mut decoder = LogDecoder::new(
            LogOptions { name: "nginx", ignore_parse_errors: false, charset: Charset::UTF_8 },
            &columns,
            &[2, 6],
        );
        let bytes = [&combined[..], b"\n\n", common].concat();
        assert_eq!(decoder.decode(&bytes, true, usize::MAX, 10).unwrap(), bytes.len());

        let rows = decoder.finish().unwrap();
        let mut out = Vec::new();
        crate::print::print_batch(&rows, 2, b"", &mut out).unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "+I[2025-12-19T23:00:01Z, 200]\n+I[2025-12-19T23:00:01Z, 400]\n"
        );

        assert!(decoder.decode(b"started\n", true, usize::MAX, 10).is_err());
    }

    #[test]
    fn syslog_lines_are_parsed_into_columns() {
        assert_eq!(
            join_fields(parse_syslog_line(b"Dec  2 10:00:00 web app[12]: it is: done")),
            "Dec  2 10:00:00|web|app|12|it is: done"
        );
        assert_eq!(
            join_fields(parse_syslog_line(b"2025-12-02T10:00:00.5+01:00 web kernel: up")),
            "2025-12-02T10:00:00.5+01:00|web|kernel|-|up"
        );
        assert_eq!(
            join_fields(parse_syslog_line(b"<34>1 2025-10-11T22:14:15Z web su 7 ID47 [a b=\"c\"] failed")),
            "2025-10-11T22:14:15Z|web|su|7|failed"
        );
        let (days, nanos, _) = parse_syslog_time(b"Dec  2 10:00:00", 2020).unwrap();
        assert_eq!(
            (streamkeeper_text::calendar::civil_from_days(days), nanos),
            ((2020, 12, 2), Some(36_000_000_000_000))
        );
    }
}
