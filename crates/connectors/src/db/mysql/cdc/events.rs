//! Decodes the transaction, statement and row events of the MySQL and MariaDB binlog (version 4).

use super::binlog_position::{Gtid, parse_tag};
use super::progress::Name;
use crate::db::mysql::client::Reader;

pub(super) const HEADER_BYTES: usize = 19;
const ROTATE_EVENT: u8 = 4;
const FORMAT_DESCRIPTION_EVENT: u8 = 15;
/// Header flag of an event that a reader may skip if it does not know the type.
const IGNORABLE_FLAG: u64 = 0x80;
/// Flags of MariaDB's GTID event that announce optional fields.
const HAS_COMMIT_ID: u64 = 2;
const HAS_XID: u64 = 64 | 128;
/// The extra flags of MariaDB's GTID event that mark the start or the rollback of a two-phase ALTER TABLE.
const UNCOMMITTED_ALTER: u64 = 2 | 8;
/// Flag of a rows event from a session with `foreign_key_checks = 0`.
const NO_FOREIGN_KEY_CHECKS: u64 = 2;

pub(super) struct Event<'a> {
    /// The event's timestamp, in epoch seconds.
    pub(super) time: u32,
    /// The file offset of the next event, or 0 if this event is not stored in a file.
    pub(super) end: u32,
    pub(super) body: Body<'a>,
}

pub(super) enum Body<'a> {
    /// The following events come from this file, starting at this offset.
    Rotate(&'a [u8], u64),
    /// The format description event at the start of a file.
    Format,
    /// A heartbeat: the server has sent all events up to this offset. `None` means up to [`Event::end`].
    Heartbeat(Option<u64>),
    /// Starts a transaction. With `is_single_statement`, the transaction ends with its first statement,
    /// unless that statement is BEGIN.
    Begin {
        gtid: Option<Gtid>,
        is_single_statement: bool,
        /// Whether the transaction starts or rolls back a two-phase ALTER TABLE, so that its statement has no
        /// effect.
        has_no_effect: bool,
    },
    /// The compressed events of a transaction.
    Payload(&'a [u8]),
    Query(Query<'a>),
    Commit,
    /// Ends the prepare phase of an XA transaction, which commits or rolls back later.
    Prepare,
    Table(TableMap<'a>),
    Rows(RowsEvent<'a>),
    Other,
}

pub(super) struct Query<'a> {
    pub(super) database: &'a [u8],
    pub(super) text: &'a [u8],
    pub(super) sql_mode: u64,
    /// The collation of the text.
    pub(super) collation: Option<u16>,
    /// The default collation of a new database.
    pub(super) server_collation: Option<u16>,
}

/// A table map event: describes how a table's rows are stored in the following events.
pub(super) struct TableMap<'a> {
    pub(super) id: u64,
    pub(super) database: &'a [u8],
    pub(super) table: &'a [u8],
    pub(super) raw_body: &'a [u8],
    pub(super) columns: Reader<'a>,
}

impl TableMap<'_> {
    pub(super) fn is_of(&self, name: &Name) -> bool {
        name.table.as_bytes() == self.table && name.database.as_bytes() == self.database
    }
}

pub(super) struct RowsEvent<'a> {
    pub(super) table: u64,
    pub(super) has_old: bool,
    pub(super) has_new: bool,
    /// Whether the changes have cascaded.
    pub(super) checks_foreign_keys: bool,
    /// The encoded rows. If they are not full row images, `Err` with the server setting that is required.
    pub(super) rows: Result<Reader<'a>, &'static str>,
}

impl RowsEvent<'_> {
    pub(super) fn with_rows<'a>(&self, rows: &'a [u8]) -> RowsEvent<'a> {
        let Self { table, has_old, has_new, checks_foreign_keys, .. } = *self;
        RowsEvent { table, has_old, has_new, checks_foreign_keys, rows: self.rows.map(|_| Reader(rows)) }
    }
}

/// Verifies and strips an event's checksum. Updates `has_checksums` from each file's format description
/// event.
pub(super) fn strip_checksum<'a>(event: &'a [u8], has_checksums: &mut bool) -> Result<&'a [u8], String> {
    let (Some(code), Some((rest, sum))) = (event.get(4), event.split_last_chunk::<4>()) else {
        return Err("an event is too short".into());
    };
    let is_valid = || crc32fast::hash(rest) == u32::from_le_bytes(*sum);
    match *code {
        FORMAT_DESCRIPTION_EVENT => {
            *has_checksums = rest.last() == Some(&1);
            Ok(rest)
        }
        // The first rotate event precedes any format description, so it may or may not have a checksum.
        ROTATE_EVENT => Ok(if is_valid() { rest } else { event }),
        _ if !*has_checksums => Ok(event),
        _ if is_valid() => Ok(rest),
        _ => Err("an event has a wrong checksum".into()),
    }
}

/// Decodes an event whose checksum was stripped.
pub(super) fn decode(event: &[u8]) -> Result<Event<'_>, String> {
    let Some((header, body)) = event.split_at_checked(HEADER_BYTES) else {
        return Err("an event is too short".into());
    };
    let field = |at: usize, bytes| Reader(&header[at..]).number(bytes).unwrap_or_default();
    let code = header[4];
    let body = match code {
        26 => return Err("the server logged an incident event: changes are missing from the binlog".into()),
        43..=159 | 165.. if field(17, 2) & IGNORABLE_FLAG == 0 => {
            return Err(format!("unknown event type {code}"));
        }
        _ => decode_body(code, field(5, 4) as u32, Reader(body))
            .ok_or_else(|| format!("an event of type {code} is malformed"))?,
    };
    Ok(Event { time: field(0, 4) as u32, end: field(13, 4) as u32, body })
}

fn decode_body(code: u8, server: u32, mut body: Reader<'_>) -> Option<Body<'_>> {
    Some(match code {
        2 => Body::Query(decode_query(body, 0)?),
        // LOAD DATA in statement format also has a file id, the position of the file's name, and a flag.
        18 => Body::Query(decode_query(body, 13)?),
        ROTATE_EVENT => {
            let offset = body.number(8)?;
            Body::Rotate(body.0, offset)
        }
        FORMAT_DESCRIPTION_EVENT => Body::Format,
        16 => Body::Commit,
        19 => {
            let raw_body = body.0;
            let id = body.number(6)?;
            body.take(2)?;
            let mut name = || {
                let length = body.number(1)? as usize;
                Some(&body.take(length + 1)?[..length])
            };
            let database = name()?;
            let table = name()?;
            // Reject a table without columns: its rows would have no bytes, so decoding would never end.
            Reader(body.0).length().filter(|columns| *columns > 0)?;
            Body::Table(TableMap { id, database, table, raw_body, columns: body })
        }
        23..=25 => Body::Rows(decode_rows(body, code - 23, false)?),
        30..=32 => Body::Rows(decode_rows(body, code - 30, true)?),
        39 => unreadable_rows(body, "binlog_row_value_options = ''")?,
        27 => Body::Heartbeat(None),
        41 => loop {
            let field = body.length()?;
            let value = body.text()?;
            if field == 2 {
                break Body::Heartbeat(Some(Reader(value).length()? as u64));
            }
        },
        33 => {
            body.take(1)?;
            let server = body.take(16)?.try_into().ok()?;
            let number = body.number(8)?;
            begin_body(Some(Gtid::MySql { server, tag: String::new(), number }))
        }
        34 => begin_body(None),
        42 => begin_body(Some(decode_tagged_gtid(body)?)),
        40 => Body::Payload(body.0),
        38 if body.number(1)? == 0 => Body::Prepare,
        38 => Body::Commit,
        162 => decode_mariadb_begin(server, body)?,
        _ => Body::Other,
    })
}

fn begin_body(gtid: Option<Gtid>) -> Body<'static> {
    Body::Begin { gtid, is_single_statement: true, has_no_effect: false }
}

fn decode_mariadb_begin(server: u32, mut body: Reader<'_>) -> Option<Body<'static>> {
    let number = body.number(8)?;
    let domain = body.number(4)? as u32;
    let flags = body.number(1)?;
    if flags & HAS_COMMIT_ID != 0 {
        body.take(8)?;
    }
    let has_no_effect =
        flags & HAS_XID == 0 && body.number(1).is_some_and(|extra| extra & UNCOMMITTED_ALTER != 0);
    Some(Body::Begin {
        gtid: Some(Gtid::MariaDb { domain, server, number }),
        is_single_statement: flags & 1 != 0,
        has_no_effect,
    })
}

/// Decodes the start of a tagged GTID event: a header of three numbers, and then numbered fields.
fn decode_tagged_gtid(mut body: Reader<'_>) -> Option<Gtid> {
    for _ in 0..3 {
        read_varint(&mut body)?;
    }
    let mut server = [0; 16];
    let mut number = 0;
    loop {
        match read_varint(&mut body)? {
            0 => _ = read_varint(&mut body)?,
            1 => {
                for byte in &mut server {
                    *byte = read_varint(&mut body)? as u8;
                }
            }
            // Drop the lowest bit, which is the sign.
            2 => number = read_varint(&mut body)? >> 1,
            3 => {
                let length = read_varint(&mut body)? as usize;
                return Some(Gtid::MySql { server, tag: parse_tag(body.take(length)?)?, number });
            }
            _ => return None,
        }
    }
}

/// Reads a varint in MySQL's serialization format: the trailing one bits of the first byte count the bytes
/// that follow.
fn read_varint(body: &mut Reader<'_>) -> Option<u64> {
    match body.0.first()?.trailing_ones() as usize {
        8 => body.take(1).and_then(|_| body.number(8)),
        extra_bytes => Some(body.number(extra_bytes + 1)? >> (extra_bytes + 1)),
    }
}

fn decode_query(mut body: Reader<'_>, extra_header_bytes: usize) -> Option<Query<'_>> {
    body.take(8)?;
    let length = body.number(1)? as usize;
    body.take(2)?;
    let settings = body.number(2)? as usize;
    body.take(extra_header_bytes)?;
    let mut settings = Reader(body.take(settings)?);
    let database = &body.take(length + 1)?[..length];
    let mut query = Query { database, text: body.0, sql_mode: 0, collation: None, server_collation: None };
    // The needed status variables come first, so parsing stops at the first unknown one.
    loop {
        match settings.number(1) {
            Some(0 | 3) => _ = settings.take(4)?,
            Some(1) => query.sql_mode = settings.number(8)?,
            Some(6) => _ = settings.text()?,
            Some(4) => {
                let [client, _, server] = [(); 3].map(|()| settings.number(2).map(|id| id as u16));
                return Some(Query { collation: client, server_collation: server, ..query });
            }
            _ => return Some(query),
        }
    }
}

fn unreadable_rows<'a>(mut body: Reader<'a>, setting: &'static str) -> Option<Body<'a>> {
    Some(Body::Rows(RowsEvent {
        table: body.number(6)?,
        has_old: true,
        has_new: true,
        checks_foreign_keys: true,
        rows: Err(setting),
    }))
}

/// Decodes a rows event. `operation` is 0 for inserts, 1 for updates and 2 for deletes.
fn decode_rows(mut body: Reader<'_>, operation: u8, has_extra: bool) -> Option<RowsEvent<'_>> {
    let table = body.number(6)?;
    let checks_foreign_keys = body.number(2)? & NO_FOREIGN_KEY_CHECKS == 0;
    if has_extra {
        let length = body.number(2)? as usize;
        body.take(length.checked_sub(2)?)?;
    }
    let count = body.length()?;
    let mut is_full_image = true;
    for _ in 0..if operation == 1 { 2 } else { 1 } {
        let present = body.take(count.div_ceil(8))?;
        is_full_image &= (0..count).all(|at| present[at / 8] >> (at % 8) & 1 == 1);
    }
    let rows = if is_full_image { Ok(body) } else { Err("binlog_row_image = FULL") };
    Some(RowsEvent { table, has_old: operation > 0, has_new: operation < 2, checks_foreign_keys, rows })
}
