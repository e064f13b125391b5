//! Dynamic reconfiguration: adds and removes ensemble members.
//!
//! A transaction specifies the new membership. While it is proposed, it and all later transactions need a
//! quorum of both the old and the new members. Once it is committed, the leader instructs all servers to
//! activate it. If the leader cannot remain the leader, it designates its successor, so no election is
//! needed.

use streamkeeper_keeper_database::txn::{LoggedTxn, Txn};
use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_zk_client::proto::numbers::op;

use super::members::{Members, ServerId};

/// The byte range of the opcode in an encoded transaction.
const OPCODE_RANGE: std::ops::Range<usize> = 28..32;

/// Returns the zxid and membership of the last reconfig transaction in `txns`, if any.
///
/// # Errors
/// If that transaction or its membership cannot be decoded.
pub(super) fn last_reconfig(txns: &Txns) -> Result<Option<(i64, Members)>, String> {
    let is_reconfig = |txn: &[u8]| txn.get(OPCODE_RANGE) == Some(&op::RECONFIG.to_be_bytes());
    let Some((zxid, txn)) = txns.iter().filter(|(_, txn)| is_reconfig(txn)).last() else { return Ok(None) };

    let invalid = |error: &dyn std::fmt::Display| {
        format!("the configuration in transaction 0x{zxid:x} is invalid: {error}")
    };
    let Txn::Reconfig { data, .. } = LoggedTxn::read(txn).map_err(|error| invalid(&error))?.txn else {
        return Ok(None);
    };
    let text = String::from_utf8(data.unwrap_or_default().into()).map_err(|error| invalid(&error))?;
    Members::parse(&text).map(|members| Some((zxid, members))).map_err(|error| invalid(&error))
}

/// Chooses the leader for the membership `next`: the current leader if possible, or else the voter with the
/// longest log. `follower_acks` yields each follower's last acknowledged zxid.
pub(super) fn designate_leader(
    leader: ServerId,
    current: &Members,
    next: &Members,
    follower_acks: impl Iterator<Item = (ServerId, i64)>,
) -> ServerId {
    // The leader cannot stay if its quorum address changes, because learners would not find it.
    let quorum_addresses = |members: &Members| {
        let member = members.get(leader)?;
        Some(
            member
                .addresses
                .iter()
                .map(|address| (address.host.clone(), address.quorum_port))
                .collect::<Vec<_>>(),
        )
    };
    if next.is_voter(leader) && quorum_addresses(current) == quorum_addresses(next) {
        return leader;
    }

    follower_acks
        .filter(|(id, _)| *id != leader && next.is_voter(*id))
        .max_by_key(|(id, zxid)| (*zxid, -*id))
        .map_or(leader, |(id, _)| id)
}
