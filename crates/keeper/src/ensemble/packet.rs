//! The packets between a leader and its learners: Apache's `QuorumPacket`s.
//!
//! Many packets differ only in their zxid, and arrive in runs. A run is represented as one [`Packet`], so
//! that the protocol works on batches. On the wire it is exactly what Apache's servers send and expect.

mod decoder;

pub use decoder::Decoder;

use crate::acl::Id;
use crate::jute::{Write, length_as_int};
use crate::txns::Txns;

use super::members::ServerId;
use super::zxid;

/// The protocol version that learners and leaders exchange.
const PROTOCOL_VERSION: i32 = 0x10000;

/// A client request that a learner forwards to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardedRequest {
    /// The client's session.
    pub session_id: i64,
    /// The client's number of the request.
    pub cxid: i32,
    /// The request's type.
    pub op: i32,
    /// The request, as the client has sent it, without its header.
    pub request: Box<[u8]>,
    /// Whom the client has proved to be.
    pub ids: Vec<Id>,
}

/// One packet, or a run of them.
#[derive(Debug, Clone, PartialEq)]
pub enum Packet {
    /// The first words of a learner.
    LearnerInfo {
        /// Who it is.
        id: ServerId,
        /// Whether it has no vote.
        observer: bool,
        /// The newest epoch that it has promised to follow.
        accepted_epoch: i64,
        /// The version of its configuration.
        config_version: i64,
    },
    /// The leader proposes an epoch.
    LeaderInfo {
        /// The epoch.
        epoch: i64,
    },
    /// The learner promises to follow no older epoch.
    AckEpoch {
        /// Its newest transaction.
        last_zxid: i64,
        /// The epoch whose history it has; `None`: it had given this promise before, and it counts only once.
        current_epoch: Option<i64>,
    },
    /// The learner lacks what follows, up to this transaction.
    Diff(i64),
    /// The learner has transactions behind this one that were never committed, and must forget them.
    Trunc(i64),
    /// The learner gets everything anew, as of this transaction. The snapshot follows.
    Snap(i64),
    /// The leader's history begins here for the learner to serve clients by.
    NewLeader {
        /// The epoch.
        epoch: i64,
        /// The members, as text.
        config: String,
    },
    /// The learner may serve clients.
    UpToDate,
    /// Transactions to log.
    Proposals(Txns),
    /// Transactions that are committed already: each is followed by its commit.
    Committed(Txns),
    /// The transactions from `first` to `last` are committed.
    Commits {
        #[expect(missing_docs)]
        first: i64,
        #[expect(missing_docs)]
        last: i64,
    },
    /// Transactions that are committed, for an observer.
    Informs(Txns),
    /// A new configuration is committed.
    CommitAndActivate {
        /// Its transaction.
        zxid: i64,
        /// Who leads from now on.
        leader: ServerId,
    },
    /// The same for an observer, with the transaction.
    InformAndActivate {
        /// The transaction.
        txns: Txns,
        /// Who leads from now on.
        leader: ServerId,
    },
    /// The learner has the transactions from `first` to `last` on its disk; or, with a counter of 0, the leader's history.
    Acks {
        #[expect(missing_docs)]
        first: i64,
        #[expect(missing_docs)]
        last: i64,
    },
    /// The leader is there; the learner answers with the sessions that it has heard of.
    Ping {
        /// What the leader has proposed last.
        zxid: i64,
        /// Sessions and their timeouts in ms, from a learner.
        touched: Option<Vec<(i64, i32)>>,
    },
    /// A request of a learner's client.
    Request(ForwardedRequest),
    /// All that was committed before the learner's oldest unanswered `sync` has been sent to it.
    Sync,
    /// A learner asks whether a session is there that has come to it.
    Revalidate {
        #[expect(missing_docs)]
        session_id: i64,
        #[expect(missing_docs)]
        timeout_ms: i32,
    },
    /// The leader's answer.
    Revalidated {
        #[expect(missing_docs)]
        session_id: i64,
        #[expect(missing_docs)]
        valid: bool,
    },
}

/// Numbers of the types.
mod kind {
    pub(super) const REQUEST: i32 = 1;
    pub(super) const PROPOSAL: i32 = 2;
    pub(super) const ACK: i32 = 3;
    pub(super) const COMMIT: i32 = 4;
    pub(super) const PING: i32 = 5;
    pub(super) const REVALIDATE: i32 = 6;
    pub(super) const SYNC: i32 = 7;
    pub(super) const INFORM: i32 = 8;
    pub(super) const COMMIT_AND_ACTIVATE: i32 = 9;
    pub(super) const NEW_LEADER: i32 = 10;
    pub(super) const FOLLOWER_INFO: i32 = 11;
    pub(super) const UP_TO_DATE: i32 = 12;
    pub(super) const DIFF: i32 = 13;
    pub(super) const TRUNC: i32 = 14;
    pub(super) const SNAP: i32 = 15;
    pub(super) const OBSERVER_INFO: i32 = 16;
    pub(super) const LEADER_INFO: i32 = 17;
    pub(super) const ACK_EPOCH: i32 = 18;
    pub(super) const INFORM_AND_ACTIVATE: i32 = 19;
}

impl Packet {
    /// Writes it as packets of the protocol.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Packet::LearnerInfo { id, observer, accepted_epoch, config_version } => {
                let kind = if *observer { kind::OBSERVER_INFO } else { kind::FOLLOWER_INFO };
                begin(out, kind, zxid::first_of(*accepted_epoch));
                out.int(20);
                out.long(*id);
                out.int(PROTOCOL_VERSION);
                out.long(*config_version);
                out.int(-1);
            }
            Packet::LeaderInfo { epoch } => {
                write(out, kind::LEADER_INFO, zxid::first_of(*epoch), Some(&PROTOCOL_VERSION.to_be_bytes()));
            }
            Packet::AckEpoch { last_zxid, current_epoch } => {
                // An epoch is half a zxid.
                let epoch = current_epoch.map_or(-1, |epoch| epoch as i32);
                write(out, kind::ACK_EPOCH, *last_zxid, Some(&epoch.to_be_bytes()));
            }
            Packet::Diff(zxid) => write(out, kind::DIFF, *zxid, None),
            Packet::Trunc(zxid) => write(out, kind::TRUNC, *zxid, None),
            Packet::Snap(zxid) => write(out, kind::SNAP, *zxid, None),
            Packet::NewLeader { epoch, config } => {
                write(out, kind::NEW_LEADER, zxid::first_of(*epoch), Some(config.as_bytes()));
            }
            Packet::UpToDate => write(out, kind::UP_TO_DATE, -1, None),
            Packet::Proposals(txns) => {
                txns.iter().for_each(|(zxid, txn)| write(out, kind::PROPOSAL, zxid, Some(txn)));
            }
            Packet::Committed(txns) => {
                for (zxid, txn) in txns.iter() {
                    write(out, kind::PROPOSAL, zxid, Some(txn));
                    write(out, kind::COMMIT, zxid, None);
                }
            }
            Packet::Commits { first, last } => {
                (*first..=*last).for_each(|zxid| write(out, kind::COMMIT, zxid, None));
            }
            Packet::Informs(txns) => {
                txns.iter().for_each(|(zxid, txn)| write(out, kind::INFORM, zxid, Some(txn)));
            }
            Packet::CommitAndActivate { zxid, leader } => {
                write(out, kind::COMMIT_AND_ACTIVATE, *zxid, Some(&leader.to_be_bytes()));
            }
            Packet::InformAndActivate { txns, leader } => {
                for (zxid, txn) in txns.iter() {
                    begin(out, kind::INFORM_AND_ACTIVATE, zxid);
                    out.int(length_as_int(8 + txn.len()));
                    out.long(*leader);
                    out.extend_from_slice(txn);
                    out.int(-1);
                }
            }
            Packet::Acks { first, last } => {
                (*first..=*last).for_each(|zxid| write(out, kind::ACK, zxid, None))
            }
            Packet::Ping { zxid, touched } => {
                let touched = touched.as_ref().map(|touched| {
                    let mut data = Vec::with_capacity(12 * touched.len());
                    for (session_id, timeout_ms) in touched {
                        data.long(*session_id);
                        data.int(*timeout_ms);
                    }
                    data
                });
                write(out, kind::PING, *zxid, touched.as_deref());
            }
            Packet::Request(ForwardedRequest { session_id, cxid, op, request, ids }) => {
                begin(out, kind::REQUEST, -1);
                out.int(length_as_int(16 + request.len()));
                out.long(*session_id);
                out.int(*cxid);
                out.int(*op);
                out.extend_from_slice(request);
                // What a server asks for itself is nobody's request.
                out.int(if ids.is_empty() { -1 } else { length_as_int(ids.len()) });
                for id in ids {
                    out.string(&id.scheme);
                    out.string(&id.id);
                }
            }
            Packet::Sync => write(out, kind::SYNC, 0, None),
            Packet::Revalidate { session_id, timeout_ms } => {
                begin(out, kind::REVALIDATE, -1);
                out.int(12);
                out.long(*session_id);
                out.int(*timeout_ms);
                out.int(-1);
            }
            Packet::Revalidated { session_id, valid } => {
                begin(out, kind::REVALIDATE, -1);
                out.int(9);
                out.long(*session_id);
                out.boolean(*valid);
                out.int(-1);
            }
        }
    }
}

fn begin(out: &mut Vec<u8>, kind: i32, zxid: i64) {
    out.int(kind);
    out.long(zxid);
}

fn write(out: &mut Vec<u8>, kind: i32, zxid: i64, data: Option<&[u8]>) {
    begin(out, kind, zxid);
    out.buffer(data);
    out.int(-1);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jute::JuteError;
    use crate::txns::Proposals;

    fn txns(zxids: std::ops::RangeInclusive<i64>) -> Txns {
        let mut batch = Proposals::default();
        zxids.for_each(|zxid| batch.push(zxid, format!("txn {zxid}").as_bytes()));
        Txns::new(batch).unwrap()
    }

    fn packets() -> Vec<Packet> {
        vec![
            Packet::LearnerInfo { id: 3, observer: true, accepted_epoch: 7, config_version: 9 },
            Packet::LeaderInfo { epoch: 8 },
            Packet::AckEpoch { last_zxid: 0x7_0000_0003, current_epoch: Some(7) },
            Packet::AckEpoch { last_zxid: 0, current_epoch: None },
            Packet::Diff(5),
            Packet::Committed(txns(1..=3)),
            Packet::Proposals(txns(4..=6)),
            Packet::Commits { first: 4, last: 6 },
            Packet::Trunc(4),
            Packet::NewLeader { epoch: 8, config: "version=0".to_owned() },
            Packet::Acks { first: 8 << 32, last: 8 << 32 },
            Packet::UpToDate,
            Packet::Acks { first: 0x8_0000_0001, last: 0x8_0000_0004 },
            Packet::Informs(txns(5..=6)),
            Packet::CommitAndActivate { zxid: 7, leader: 2 },
            Packet::InformAndActivate { txns: txns(7..=7), leader: 2 },
            Packet::Ping { zxid: 7, touched: None },
            Packet::Ping { zxid: 7, touched: Some(vec![]) },
            Packet::Ping { zxid: 7, touched: Some(vec![(1, 2), (3, 4)]) },
            Packet::Request(ForwardedRequest {
                session_id: 1,
                cxid: 2,
                op: 3,
                request: [4, 5].into(),
                ids: vec![Id::new("ip", "::1")],
            }),
            Packet::Sync,
            Packet::Revalidate { session_id: 1, timeout_ms: 4000 },
            Packet::Revalidated { session_id: 1, valid: true },
        ]
    }

    #[test]
    fn packets_come_back_as_written_in_whatever_pieces() {
        let mut bytes = Vec::new();
        packets().iter().for_each(|packet| packet.write(&mut bytes));
        let mut decoder = Decoder::default();
        decoder.feed(&bytes);
        let read: Vec<Packet> = std::iter::from_fn(|| decoder.next_packet().unwrap()).collect();
        assert_eq!(read, packets());

        let mut decoder = Decoder::default();
        let mut again = Vec::new();
        for piece in bytes.chunks(7) {
            decoder.feed(piece);
            while let Some(packet) = decoder.next_packet().unwrap() {
                packet.write(&mut again);
            }
        }
        assert_eq!(again, bytes);
    }

    #[test]
    fn a_snapshot_is_left_alone() {
        let mut bytes = Vec::new();
        Packet::Snap(3).write(&mut bytes);
        bytes.extend_from_slice(b"snapshot");
        let mut decoder = Decoder::default();
        decoder.feed(&bytes);
        assert_eq!(decoder.next_packet().unwrap(), Some(Packet::Snap(3)));
        assert_eq!(decoder.take_rest(), b"snapshot");
    }

    #[test]
    fn what_is_no_packet_is_refused() {
        let mut decoder = Decoder::default();
        decoder.feed(b"GET / HTTP/1.1\r\n\r\n");
        assert!(decoder.next_packet().is_err());
        let mut unknown = Vec::new();
        write(&mut unknown, 77, 0, None);
        let mut decoder = Decoder::default();
        decoder.feed(&unknown);
        assert!(matches!(decoder.next_packet(), Err(JuteError::Value { value: 77, .. })));
    }
}
