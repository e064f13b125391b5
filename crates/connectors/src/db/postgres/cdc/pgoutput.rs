//! Decodes the messages of PostgreSQL's `pgoutput` logical decoding plugin, protocol version 1: complete
//! transactions, in commit order.

/// A log sequence number: a position in the WAL.
pub(super) type Lsn = u64;

/// Formats an LSN as PostgreSQL does, such as `16/B374D848`.
pub(super) fn format_lsn(lsn: Lsn) -> String {
    format!("{:X}/{:X}", lsn >> 32, lsn & 0xffff_ffff)
}

/// Parses the format of [`format_lsn`].
pub(super) fn parse_lsn(text: &str) -> Option<Lsn> {
    let (high, low) = text.split_once('/')?;
    Some(Lsn::from(u32::from_str_radix(high, 16).ok()?) << 32 | Lsn::from(u32::from_str_radix(low, 16).ok()?))
}

/// A `pgoutput` message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Message<'a> {
    Begin {
        /// The start of the transaction's commit record.
        commit: Lsn,
        /// The commit time, in microseconds since 2000-01-01.
        time: i64,
        transaction: u32,
    },
    Commit {
        /// The position after the commit record.
        end: Lsn,
    },
    /// Describes a table's columns for the messages that follow.
    Relation(Relation),
    Insert {
        relation: u32,
        new: Tuple<'a>,
    },
    Update {
        relation: u32,
        /// The old row. Present only if a replica identity column has changed, or the identity is FULL.
        old: Option<Tuple<'a>>,
        new: Tuple<'a>,
    },
    Delete {
        relation: u32,
        old: Tuple<'a>,
    },
    Truncate {
        relations: Vec<u32>,
    },
    /// A message that does not affect rows.
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Relation {
    pub(super) id: u32,
    pub(super) schema: String,
    pub(super) name: String,
    /// The replica identity: `d` for the primary key, `i` for an index, `f` for all columns.
    pub(super) identity: u8,
    /// Each column's name, and whether it is part of the replica identity.
    pub(super) columns: Vec<(String, bool)>,
}

impl Relation {
    pub(super) fn has_full_identity(&self) -> bool {
        self.identity == b'f'
    }
}

/// A row's values, in table column order. Unknown values of an old row are NULL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tuple<'a> {
    bytes: &'a [u8],
    /// Whether this is an old row that has only the replica identity columns.
    pub(super) is_key: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cell<'a> {
    Null,
    /// A TOAST value that an update left unchanged, and that the WAL omits.
    Unchanged,
    Text(&'a [u8]),
}

impl<'a> Tuple<'a> {
    pub(super) fn num_bytes(self) -> usize {
        self.bytes.len()
    }

    pub(super) fn cells(self) -> impl Iterator<Item = Cell<'a>> {
        let mut rest = Reader(self.bytes);
        std::iter::from_fn(move || rest.cell())
    }
}

/// Decodes a `pgoutput` message.
///
/// # Errors
/// When the message is truncated or its type is unknown.
#[inline]
pub(super) fn decode(bytes: &[u8]) -> Result<Message<'_>, String> {
    let kind = bytes.first().copied().unwrap_or_default();
    let mut reader = Reader(bytes.get(1..).unwrap_or_default());
    let message = match kind {
        b'B' => reader.begin(),
        b'C' => reader.commit(),
        b'R' => reader.relation(),
        b'I' => reader.insert(),
        b'U' => reader.update(),
        b'D' => reader.delete(),
        b'T' => reader.truncate(),
        // Origin, type and logical decoding messages.
        b'O' | b'Y' | b'M' => Some(Message::Other),
        _ => return Err(format!("unknown message type {kind}")),
    };
    message.ok_or_else(|| format!("a message of kind '{}' is malformed", char::from(kind)))
}

/// A cursor over the rest of a message.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    /// Reads the `N` bytes of a fixed-width number.
    fn number<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn byte(&mut self) -> Option<u8> {
        self.number::<1>().map(|[byte]| byte)
    }

    fn u32(&mut self) -> Option<u32> {
        self.number().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.number().map(u64::from_be_bytes)
    }

    fn text(&mut self) -> Option<String> {
        let length = self.0.iter().position(|byte| *byte == 0)?;
        let text = String::from_utf8_lossy(self.take(length)?).into_owned();
        self.byte().map(|_| text)
    }

    /// Reads a value. Returns `None` at the end of the input, or if the value is truncated.
    #[inline]
    fn cell(&mut self) -> Option<Cell<'a>> {
        Some(match self.byte()? {
            b'n' => Cell::Null,
            b'u' => Cell::Unchanged,
            b't' => {
                let length = self.u32()? as usize;
                Cell::Text(self.take(length)?)
            }
            _ => return None,
        })
    }

    /// Reads a row, and checks that none of its values is truncated.
    #[inline]
    fn tuple(&mut self, kind: u8) -> Option<Tuple<'a>> {
        let count = u16::from_be_bytes(self.number()?);
        let all = self.0;
        for _ in 0..count {
            self.cell()?;
        }
        Some(Tuple { bytes: &all[..all.len() - self.0.len()], is_key: kind == b'K' })
    }

    fn begin(&mut self) -> Option<Message<'a>> {
        let commit = self.u64()?;
        let time = self.u64()? as i64;
        let transaction = self.u32()?;
        Some(Message::Begin { commit, time, transaction })
    }

    fn commit(&mut self) -> Option<Message<'a>> {
        let _flags = self.byte()?;
        let _commit = self.u64()?;
        Some(Message::Commit { end: self.u64()? })
    }

    fn relation(&mut self) -> Option<Message<'a>> {
        let id = self.u32()?;
        let schema = self.text()?;
        let name = self.text()?;
        let identity = self.byte()?;
        let count = u16::from_be_bytes(self.number()?);
        let mut columns = Vec::with_capacity(usize::from(count));
        for _ in 0..count {
            let is_key = self.byte()? & 1 == 1;
            columns.push((self.text()?, is_key));
            let _type = self.u32()?;
            let _modifier = self.u32()?;
        }
        Some(Message::Relation(Relation { id, schema, name, identity, columns }))
    }

    fn insert(&mut self) -> Option<Message<'a>> {
        let relation = self.u32()?;
        let kind = self.byte()?;
        (kind == b'N').then_some(Message::Insert { relation, new: self.tuple(kind)? })
    }

    fn update(&mut self) -> Option<Message<'a>> {
        let relation = self.u32()?;
        let mut kind = self.byte()?;
        let mut old = None;
        if matches!(kind, b'K' | b'O') {
            old = Some(self.tuple(kind)?);
            kind = self.byte()?;
        }
        (kind == b'N').then_some(Message::Update { relation, old, new: self.tuple(kind)? })
    }

    fn delete(&mut self) -> Option<Message<'a>> {
        let relation = self.u32()?;
        let kind = self.byte()?;
        matches!(kind, b'K' | b'O').then_some(Message::Delete { relation, old: self.tuple(kind)? })
    }

    fn truncate(&mut self) -> Option<Message<'a>> {
        let count = self.u32()?;
        let _flags = self.byte()?;
        let relations = (0..count).map_while(|_| self.u32()).collect::<Vec<_>>();
        (relations.len() == count as usize).then_some(Message::Truncate { relations })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Encodes a row as the server does. `None` is NULL, and `Some("\u{1}")` is an unchanged TOAST value.
    pub(in super::super) fn tuple(cells: &[Option<&str>]) -> Vec<u8> {
        let mut bytes = (cells.len() as u16).to_be_bytes().to_vec();
        for cell in cells {
            match cell {
                None => bytes.push(b'n'),
                Some("\u{1}") => bytes.push(b'u'),
                Some(text) => {
                    bytes.push(b't');
                    bytes.extend((text.len() as u32).to_be_bytes());
                    bytes.extend(text.as_bytes());
                }
            }
        }
        bytes
    }

    pub(in super::super) fn begin(commit: Lsn, transaction: u32) -> Vec<u8> {
        [&b"B"[..], &commit.to_be_bytes(), &1_000_000i64.to_be_bytes(), &transaction.to_be_bytes()].concat()
    }

    pub(in super::super) fn commit(end: Lsn) -> Vec<u8> {
        [&b"C\0"[..], &0u64.to_be_bytes(), &end.to_be_bytes(), &0u64.to_be_bytes()].concat()
    }

    pub(in super::super) fn relation(id: u32, name: &str, identity: u8, columns: &[&str]) -> Vec<u8> {
        let mut bytes = [&b"R"[..], &id.to_be_bytes(), b"public\0", name.as_bytes(), &[0, identity]].concat();
        bytes.extend((columns.len() as u16).to_be_bytes());
        for column in columns {
            bytes.push(1);
            bytes.extend(column.as_bytes());
            bytes.extend([0; 9]);
        }
        bytes
    }

    pub(in super::super) fn insert(relation: u32, new: &[Option<&str>]) -> Vec<u8> {
        [&b"I"[..], &relation.to_be_bytes(), b"N", &tuple(new)].concat()
    }

    pub(in super::super) fn update(
        relation: u32,
        old: Option<&[Option<&str>]>,
        new: &[Option<&str>],
    ) -> Vec<u8> {
        let old = old.map_or_else(Vec::new, |old| [&b"O"[..], &tuple(old)].concat());
        [&b"U"[..], &relation.to_be_bytes(), &old, b"N", &tuple(new)].concat()
    }

    pub(in super::super) fn delete(relation: u32, old: &[Option<&str>]) -> Vec<u8> {
        [&b"D"[..], &relation.to_be_bytes(), b"O", &tuple(old)].concat()
    }

    #[test]
    fn lsn_is_formatted_and_parsed_in_postgres_syntax() {
        assert_eq!(format_lsn(0x16_B374_D848), "16/B374D848");
        assert_eq!(parse_lsn("16/B374D848"), Some(0x16_B374_D848));
        assert_eq!(parse_lsn("16"), None);
    }

    #[test]
    fn transaction_relation_and_update_messages_are_decoded() {
        let begin = begin(7, 9);
        assert_eq!(decode(&begin), Ok(Message::Begin { commit: 7, time: 1_000_000, transaction: 9 }));
        assert_eq!(decode(&commit(8)), Ok(Message::Commit { end: 8 }));
        let relation = relation(3, "t", b'f', &["a", "b"]);
        let Ok(Message::Relation(relation)) = decode(&relation) else { panic!("expected a relation") };
        assert_eq!((relation.name.as_str(), relation.identity, relation.columns.len()), ("t", b'f', 2));
        let update = update(3, Some(&[Some("1"), None]), &[Some("2"), Some("\u{1}")]);
        let Ok(Message::Update { old: Some(old), new, .. }) = decode(&update) else {
            panic!("expected an update")
        };
        assert_eq!(old.cells().collect::<Vec<_>>(), [Cell::Text(b"1"), Cell::Null]);
        assert_eq!(new.cells().collect::<Vec<_>>(), [Cell::Text(b"2"), Cell::Unchanged]);
    }

    #[test]
    fn truncated_and_unknown_messages_are_rejected() {
        let whole = [
            begin(1, 2),
            relation(3, "t", b'd', &["a"]),
            insert(3, &[Some("abc")]),
            update(3, Some(&[Some("a")]), &[Some("b")]),
            delete(3, &[Some("a")]),
        ];
        for message in whole {
            assert!(decode(&message).is_ok());
            for length in 1..message.len() {
                assert!(decode(&message[..length]).is_err(), "{length} bytes of {message:?}");
            }
        }
        assert!(decode(b"?").is_err_and(|e| e.contains("unknown message type")));
        assert!(decode(b"").is_err());
    }
}
