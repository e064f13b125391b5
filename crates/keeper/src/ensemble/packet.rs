//! The packets between a leader and its learners: Apache's `QuorumPacket`s.
//!
//! Many packets differ only in their zxid, and arrive in runs. A run is represented as one [`Packet`], so
//! that the protocol works on batches. On the wire it is exactly what Apache's servers send and expect.

mod decoder;

use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_keeper_database::zxid;
use streamkeeper_zk_client::acl::Id;
use streamkeeper_zk_client::jute::{Write, length_as_int};

pub(crate) use decoder::Decoder;

use super::members::ServerId;

/// The protocol version that learners and leaders exchange.
const PROTOCOL_VERSION: i32 = 0x10000;

/// A client request that a learner forwards to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardedRequest {
    /// The client's session.
    pub session_id: i64,
    /// The request id that the client assigned.
    pub cxid: i32,
    /// The request's type.
    pub op: i32,
    /// The request, as the client has sent it, without its header.
    pub request: Box<[u8]>,
    /// The client's authenticated identities.
    pub ids: Vec<Id>,
}

/// A Zab packet, or a run of consecutive packets of the same type.
#[derive(Debug, Clone, PartialEq)]
pub enum Packet {
    /// A learner's first packet: FOLLOWERINFO or OBSERVERINFO.
    LearnerInfo {
        /// The learner's server id.
        id: ServerId,
        /// Whether the learner is an observer.
        observer: bool,
        /// The highest epoch that the learner has accepted.
        accepted_epoch: i64,
        /// The version of the learner's membership.
        config_version: i64,
    },
    /// The leader proposes an epoch.
    LeaderInfo {
        /// The proposed epoch.
        epoch: i64,
    },
    /// The learner promises to follow no older epoch.
    AckEpoch {
        /// The learner's last zxid.
        last_zxid: i64,
        /// The epoch of the learner's history. `None` if it had already accepted the proposed epoch, so that
        /// the acknowledgement is not counted twice.
        current_epoch: Option<i64>,
    },
    /// The learner's missing transactions follow, up to this zxid.
    Diff(i64),
    /// The learner must truncate its transactions after this zxid, which were never committed.
    Trunc(i64),
    /// A snapshot as of this zxid follows, and replaces the learner's state.
    Snap(i64),
    /// Marks the end of the leader's history. The learner acknowledges it once that history is durable.
    NewLeader {
        /// The leader's epoch.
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
        /// The zxid of the reconfig transaction.
        zxid: i64,
        /// The leader of the new configuration.
        leader: ServerId,
    },
    /// Like [`Packet::CommitAndActivate`], but for an observer, so it includes the transaction.
    InformAndActivate {
        /// The reconfig transaction.
        txns: Txns,
        /// The leader of the new configuration.
        leader: ServerId,
    },
    /// The transactions from `first` to `last` are durable on the learner. A zxid with counter 0 acknowledges
    /// [`Packet::NewLeader`].
    Acks {
        #[expect(missing_docs)]
        first: i64,
        #[expect(missing_docs)]
        last: i64,
    },
    /// The leader's heartbeat. The learner responds with its active sessions.
    Ping {
        /// The leader's last proposed zxid.
        zxid: i64,
        /// In a learner's response, the active sessions with their timeouts in ms.
        touched: Option<Vec<(i64, i32)>>,
    },
    /// A request of a learner's client.
    Request(ForwardedRequest),
    /// Completes the learner's oldest pending `sync`: all earlier commits have been sent.
    Sync,
    /// A learner asks whether a reconnecting session is still valid.
    Revalidate {
        #[expect(missing_docs)]
        session_id: i64,
        #[expect(missing_docs)]
        timeout_ms: i32,
    },
    /// The leader's response to [`Packet::Revalidate`].
    Revalidated {
        #[expect(missing_docs)]
        session_id: i64,
        #[expect(missing_docs)]
        valid: bool,
    },
}

/// The packet type codes of the wire format.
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
    /// Encodes the packet, or each packet of a run.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Packet::LearnerInfo { id, observer, accepted_epoch, config_version } => {
                let kind = if *observer { kind::OBSERVER_INFO } else { kind::FOLLOWER_INFO };
                write_header(out, kind, zxid::first_of(*accepted_epoch));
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
                // An epoch is the upper half of a zxid, so it fits in 32 bits.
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
                    write_header(out, kind::INFORM_AND_ACTIVATE, zxid);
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
                write_header(out, kind::REQUEST, -1);
                out.int(length_as_int(16 + request.len()));
                out.long(*session_id);
                out.int(*cxid);
                out.int(*op);
                out.extend_from_slice(request);
                // A request from the server itself has no identities, which is encoded as a null list.
                out.int(if ids.is_empty() { -1 } else { length_as_int(ids.len()) });
                for id in ids {
                    out.string(&id.scheme);
                    out.string(&id.id);
                }
            }
            Packet::Sync => write(out, kind::SYNC, 0, None),
            Packet::Revalidate { session_id, timeout_ms } => {
                write_header(out, kind::REVALIDATE, -1);
                out.int(12);
                out.long(*session_id);
                out.int(*timeout_ms);
                out.int(-1);
            }
            Packet::Revalidated { session_id, valid } => {
                write_header(out, kind::REVALIDATE, -1);
                out.int(9);
                out.long(*session_id);
                out.boolean(*valid);
                out.int(-1);
            }
        }
    }
}

fn write_header(out: &mut Vec<u8>, kind: i32, zxid: i64) {
    out.int(kind);
    out.long(zxid);
}

fn write(out: &mut Vec<u8>, kind: i32, zxid: i64, data: Option<&[u8]>) {
    write_header(out, kind, zxid);
    out.buffer(data);
    out.int(-1);
}

#[cfg(test)]
mod tests {
    use streamkeeper_keeper_database::txns::Proposals;
    use streamkeeper_zk_client::jute::JuteError;

    use super::*;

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
    fn packets_round_trip_across_chunk_boundaries() {
        let mut bytes = Vec::new();
        packets().iter().for_each(|packet| packet.write(&mut bytes));
        let mut decoder = Decoder::default();
        decoder.feed(&bytes);
        let read: Vec<Packet> = std::iter::from_fn(|| decoder.next_packet().unwrap()).collect();
        assert_eq!(read, packets());

        let mut decoder = Decoder::default();
        let mut reencoded = Vec::new();
        for piece in bytes.chunks(7) {
            decoder.feed(piece);
            while let Some(packet) = decoder.next_packet().unwrap() {
                packet.write(&mut reencoded);
            }
        }
        assert_eq!(reencoded, bytes);
    }

    #[test]
    fn decoder_does_not_consume_snapshot_bytes() {
        let mut bytes = Vec::new();
        Packet::Snap(3).write(&mut bytes);
        bytes.extend_from_slice(b"snapshot");
        let mut decoder = Decoder::default();
        decoder.feed(&bytes);
        assert_eq!(decoder.next_packet().unwrap(), Some(Packet::Snap(3)));
        assert_eq!(decoder.take_rest(), b"snapshot");
    }

    #[test]
    fn malformed_or_unknown_packet_is_rejected() {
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
