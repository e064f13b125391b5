//! Decodes the byte stream between two servers into packets.

use streamkeeper_keeper_database::txns::{Proposals, Txns};
use streamkeeper_zk_client::acl::Id;
use streamkeeper_zk_client::jute::{JuteError, Reader};

use super::{ForwardedRequest, Packet, kind, zxid};

/// Maximum size of a packet, which is also that of a transaction.
const MAX_PACKET_BYTES: usize = 256 << 20;
/// A run of proposals is emitted once it reaches this size.
const TARGET_RUN_BYTES: usize = 1 << 20;

/// A packet as it is on the wire.
#[derive(Debug, Clone, Copy)]
struct RawPacket<'a> {
    kind: i32,
    zxid: i64,
    data: Option<&'a [u8]>,
    /// The encoded identities, starting with their count or -1.
    ids: &'a [u8],
}

/// Decodes the bytes from another server into packets.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    bytes: Vec<u8>,
    offset: usize,
}

impl Decoder {
    /// Appends received bytes.
    pub(crate) fn feed(&mut self, bytes: &[u8]) {
        if self.offset > 0 {
            self.bytes.drain(..self.offset);
            self.offset = 0;
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next packet or run, or `None` if more bytes are needed. After [`Packet::Snap`], the
    /// snapshot starts in [`Decoder::take_rest`].
    ///
    /// # Errors
    /// If a packet is malformed. The rest of the stream cannot be decoded then.
    pub(crate) fn next_packet(&mut self) -> Result<Option<Packet>, JuteError> {
        let committed = self.next_committed_run()?;
        if committed.is_some() {
            return Ok(committed);
        }

        let mut run = PacketRun::default();
        while let Some((raw, length)) = read_raw(&self.bytes[self.offset..])? {
            if !run.add(raw)? {
                if run.is_empty() {
                    let packet = decode_packet(raw)?;
                    self.offset += length;
                    return Ok(Some(packet));
                }
                break;
            }
            self.offset += length;
            if run.txns.bytes.len() >= TARGET_RUN_BYTES {
                break;
            }
        }
        Ok(run.into_packet())
    }

    /// Decodes a run of PROPOSAL and COMMIT pairs, as a learner receives them during synchronization.
    fn next_committed_run(&mut self) -> Result<Option<Packet>, JuteError> {
        let mut txns = Proposals::default();
        while txns.bytes.len() < TARGET_RUN_BYTES {
            let rest = &self.bytes[self.offset..];
            let Some((RawPacket { kind: kind::PROPOSAL, zxid, data: Some(txn), .. }, length)) =
                read_raw(rest)?
            else {
                break;
            };
            match read_raw(&rest[length..]) {
                Ok(Some((commit, commit_length))) if (commit.kind, commit.zxid) == (kind::COMMIT, zxid) => {
                    txns.push(zxid, txn);
                    self.offset += length + commit_length;
                }
                _ => break,
            }
        }
        Ok(Txns::new(txns).map(Packet::Committed))
    }

    /// Takes the bytes that have not been decoded yet.
    pub(crate) fn take_rest(&mut self) -> Vec<u8> {
        let rest = self.bytes.split_off(self.offset);
        self.bytes = Vec::new();
        self.offset = 0;
        rest
    }
}

/// Consecutive packets of one type.
#[derive(Debug, Default)]
struct PacketRun {
    kind: Option<i32>,
    txns: Proposals,
    /// The first and last zxid of a run of COMMIT or ACK packets.
    zxids: Option<(i64, i64)>,
}

impl PacketRun {
    fn is_empty(&self) -> bool {
        self.kind.is_none()
    }

    /// Adds a packet if it continues the run, and returns whether it does.
    fn add(&mut self, raw: RawPacket) -> Result<bool, JuteError> {
        let RawPacket { kind, zxid, data, .. } = raw;
        if self.kind.is_some_and(|run_kind| run_kind != kind) {
            return Ok(false);
        }

        match kind {
            kind::PROPOSAL | kind::INFORM => {
                self.txns.push(zxid, data.ok_or(JuteError::Null { at: 12 })?);
            }
            kind::COMMIT | kind::ACK => match &mut self.zxids {
                // The acknowledgement of NEWLEADER is never part of a run.
                None if zxid::counter(zxid) == 0 => return Ok(false),
                None => self.zxids = Some((zxid, zxid)),
                Some((_, last)) if zxid == *last + 1 && zxid::counter(zxid) != 0 => *last = zxid,
                Some(_) => return Ok(false),
            },
            _ => return Ok(false),
        }
        self.kind = Some(kind);
        Ok(true)
    }

    fn into_packet(self) -> Option<Packet> {
        match (self.kind?, self.zxids) {
            (kind::PROPOSAL, _) => Txns::new(self.txns).map(Packet::Proposals),
            (kind::INFORM, _) => Txns::new(self.txns).map(Packet::Informs),
            (kind::COMMIT, Some((first, last))) => Some(Packet::Commits { first, last }),
            (_, Some((first, last))) => Some(Packet::Acks { first, last }),
            (_, None) => None,
        }
    }
}

/// Returns the first packet in `bytes` and its length, or `None` if it is incomplete.
fn read_raw(bytes: &[u8]) -> Result<Option<(RawPacket<'_>, usize)>, JuteError> {
    let mut reader = Reader::new(bytes);
    let mut parse = || -> Result<RawPacket, JuteError> {
        let kind = reader.int()?;
        let zxid = reader.long()?;
        let data = reader.buffer()?;
        let ids = reader.rest();
        for _ in 0..reader.int()?.max(0) {
            reader.buffer()?;
            reader.buffer()?;
        }
        Ok(RawPacket { kind, zxid, data, ids })
    };

    match parse() {
        Ok(raw) => Ok(Some((raw, reader.position()))),
        Err(JuteError::Truncated { at, wanted }) if at + wanted <= MAX_PACKET_BYTES => Ok(None),
        Err(error) => Err(error),
    }
}

fn decode_packet(raw: RawPacket) -> Result<Packet, JuteError> {
    let RawPacket { kind, zxid, data, ids } = raw;
    let bytes = data.unwrap_or_default();
    let mut reader = Reader::new(bytes);
    Ok(match kind {
        kind::FOLLOWER_INFO | kind::OBSERVER_INFO => {
            let id = reader.long()?;
            let _protocol_version = reader.int()?;
            // Servers before 3.5 send no configuration version.
            let config_version = if reader.is_empty() { 0 } else { reader.long()? };
            let observer = kind == kind::OBSERVER_INFO;
            Packet::LearnerInfo { id, observer, accepted_epoch: zxid::epoch(zxid), config_version }
        }
        kind::LEADER_INFO => Packet::LeaderInfo { epoch: zxid::epoch(zxid) },
        kind::ACK_EPOCH => {
            let epoch = reader.int()?;
            Packet::AckEpoch { last_zxid: zxid, current_epoch: (epoch != -1).then_some(epoch.into()) }
        }
        kind::DIFF => Packet::Diff(zxid),
        kind::TRUNC => Packet::Trunc(zxid),
        kind::SNAP => Packet::Snap(zxid),
        kind::NEW_LEADER => Packet::NewLeader {
            epoch: zxid::epoch(zxid),
            config: String::from_utf8_lossy(bytes).into_owned(),
        },
        kind::UP_TO_DATE => Packet::UpToDate,
        kind::ACK => Packet::Acks { first: zxid, last: zxid },
        kind::COMMIT => Packet::Commits { first: zxid, last: zxid },
        kind::COMMIT_AND_ACTIVATE => Packet::CommitAndActivate { zxid, leader: reader.long()? },
        kind::INFORM_AND_ACTIVATE => {
            let leader = reader.long()?;
            let mut txns = Proposals::default();
            txns.push(zxid, reader.rest());
            Packet::InformAndActivate { txns: Txns::new(txns).ok_or(JuteError::Null { at: 12 })?, leader }
        }
        kind::PING => {
            let mut touched = Vec::new();
            while !reader.is_empty() {
                touched.push((reader.long()?, reader.int()?));
            }
            Packet::Ping { zxid, touched: data.map(|_| touched) }
        }
        kind::REQUEST => {
            let session_id = reader.long()?;
            let cxid = reader.int()?;
            let op = reader.int()?;
            let request = reader.rest().into();
            let mut reader = Reader::new(ids);
            let count = reader.vector()?.unwrap_or(0);
            let ids = (0..count).map(|_| Ok(Id::new(&reader.string()?, &reader.string()?)));
            let ids = ids.collect::<Result<_, JuteError>>()?;
            Packet::Request(ForwardedRequest { session_id, cxid, op, request, ids })
        }
        kind::SYNC => Packet::Sync,
        kind::REVALIDATE => {
            let session_id = reader.long()?;
            match reader.rest().len() {
                1 => Packet::Revalidated { session_id, valid: reader.boolean()? },
                _ => Packet::Revalidate { session_id, timeout_ms: reader.int()? },
            }
        }
        _ => {
            return Err(JuteError::Value { what: "quorum packet type", value: kind.into(), at: 4 });
        }
    })
}
