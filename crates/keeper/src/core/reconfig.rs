//! Validates a `reconfig` request and computes the resulting membership, like ZooKeeper's
//! `PrepRequestProcessor`.

use streamkeeper_diagnostics::warn;
use streamkeeper_zk_client::proto::Reconfiguration;

use super::*;
use crate::ensemble::{Member, Members};

/// The znode from which clients read the ensemble's membership.
pub(super) const CONFIG: &str = "/zookeeper/config";

impl Core {
    /// Validates a reconfig request, and returns the new membership as text, with `zxid` as its version.
    /// Returns `None` for any other request.
    pub(super) fn requested_membership(&self, request: &Request, zxid: i64) -> Option<Result<String, Code>> {
        let Request::Reconfig(change) = request else { return None };
        Some(self.validate_reconfig(change, zxid).inspect_err(|code| {
            warn!(NoEffect, ?change, %code, "rejected a reconfiguration of the ensemble");
        }))
    }

    fn validate_reconfig(&self, change: &Reconfiguration, zxid: i64) -> Result<String, Code> {
        if !self.options.prep.reconfig_enabled {
            return Err(Code::ReconfigDisabled);
        }
        let member_status = self.member_status.as_ref().ok_or(Code::Unimplemented)?;
        if member_status.changes || self.prep.has_outstanding_change(CONFIG) {
            return Err(Code::ReconfigInProgress);
        }
        let current = &member_status.members;
        if change.version != -1 && change.version != current.version {
            return Err(Code::BadVersion);
        }

        let mut members = match &change.members {
            Some(members) => parse_full_membership(members)?,
            None => apply_incremental_change(current, change.joining.as_deref(), change.leaving.as_deref())?,
        };
        members.version = zxid;
        if members.voters().count() < self.options.min_voters {
            return Err(Code::BadArguments);
        }

        let synchronized = |id| {
            id == member_status.id
                || member_status.learners.iter().any(|learner| learner.id == id && learner.synchronized)
        };
        if members.is_quorum(synchronized) { Ok(members.to_string()) } else { Err(Code::NewConfigNoQuorum) }
    }
}

fn split_server_list(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', '\n']).map(str::trim).filter(|entry| !entry.is_empty())
}

fn parse_full_membership(text: &str) -> Result<Members, Code> {
    let is_known =
        |entry: &str| ["server.", "group", "weight", "version"].iter().any(|key| entry.starts_with(key));
    let lines: Vec<&str> = split_server_list(text).collect();
    if lines.iter().all(|line| is_known(line)) {
        Members::parse(&lines.join("\n")).map_err(|_| Code::BadArguments)
    } else {
        Err(Code::BadArguments)
    }
}

fn apply_incremental_change(
    current: &Members,
    joining: Option<&str>,
    leaving: Option<&str>,
) -> Result<Members, Code> {
    if current.has_groups() {
        return Err(Code::BadArguments);
    }

    let mut members = current.clone();
    for id in split_server_list(leaving.unwrap_or_default()) {
        members.remove(id.parse().map_err(|_| Code::BadArguments)?);
    }

    for entry in split_server_list(joining.unwrap_or_default()) {
        let joining = Members::parse(entry).map_err(|_| Code::BadArguments)?;
        let (id, member) = joining.iter().next().ok_or(Code::BadArguments)?;

        let new_ports = server_ports(member);
        let is_taken = members.iter().any(|(other_id, existing)| {
            other_id != id && server_ports(existing).iter().any(|port| new_ports.contains(port))
        });
        if is_taken || member.client.iter().all(Option::is_none) {
            return Err(Code::BadArguments);
        }
        members.insert(id, member.clone());
    }
    Ok(members)
}

/// The quorum and election ports of a member, each with its host.
fn server_ports(member: &Member) -> Vec<(String, u16)> {
    member
        .addresses
        .iter()
        .flat_map(|address| {
            [address.quorum_port, address.election_port].map(|port| (address.host.clone(), port))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ensemble::State;

    #[test]
    fn reconfig_is_validated_like_apache() {
        let prep = PrepOptions { reconfig_enabled: true, ..PrepOptions::default() };
        let mut core = Core::new(
            Tree::new(true),
            BTreeMap::new(),
            CoreOptions { prep, ..CoreOptions::default() },
            Now::default(),
        );
        let validate_reconfig =
            |core: &Core, joining: Option<&str>, leaving: Option<&str>, members: Option<&str>, version| {
                let text = |text: Option<&str>| text.map(|text| text.to_owned().into());
                let change = Reconfiguration {
                    joining: text(joining),
                    leaving: text(leaving),
                    members: text(members),
                    version,
                };
                core.requested_membership(&Request::Reconfig(change), 0x1_0000_0009).unwrap()
            };
        assert_eq!(
            validate_reconfig(&core, None, Some("3"), None, -1),
            Err(Code::Unimplemented),
            "a standalone server rejects reconfig"
        );

        let text = "server.1=a:1:2;5\nserver.2=b:1:2;5\nserver.3=c:1:2;5\nversion=100000000";
        let learner = |id, synchronized| crate::member_status::Learner {
            id,
            observer: false,
            synchronized,
            traffic: Default::default(),
        };
        core.set_standing(MemberStatus {
            id: 1,
            state: State::Leading,
            leader: Some(1),
            source: None,
            since_ms: 0,
            learners: vec![learner(2, true), learner(3, false), learner(4, true)],
            pending_syncs: 0,
            members: Members::parse(text).unwrap(),
            settings: crate::ensemble::Settings::default(),
            changes: false,
        });

        let remaining_members =
            "server.1=a:1:2:participant;0.0.0.0:5\nserver.2=b:1:2:participant;0.0.0.0:5\n";
        let after_removal = format!("{remaining_members}version=100000009");
        assert_eq!(validate_reconfig(&core, None, Some("3"), None, -1), Ok(after_removal.clone()));
        assert_eq!(validate_reconfig(&core, None, Some("3"), None, 0x1_0000_0000), Ok(after_removal.clone()));
        assert_eq!(
            validate_reconfig(&core, None, None, Some("server.1=a:1:2;5,server.2=b:1:2;5"), -1),
            Ok(after_removal)
        );
        let joined =
            validate_reconfig(&core, Some("server.4=d:1:2:observer;6"), Some("3"), None, -1).unwrap();
        assert!(joined.contains("\nserver.4=d:1:2:observer;0.0.0.0:6\n"), "{joined}");

        for (joining, leaving, members, version, code) in [
            (None, Some("3"), None, 7, Code::BadVersion),
            (None, Some("x"), None, -1, Code::BadArguments),
            (Some("server.4=d:1:2"), None, None, -1, Code::BadArguments),
            (Some("server.4=a:1:7;5"), None, None, -1, Code::BadArguments),
            (None, Some("2,3"), None, -1, Code::BadArguments),
            (None, None, Some("clientPort=1"), -1, Code::BadArguments),
            (None, Some("2"), None, -1, Code::NewConfigNoQuorum),
        ] {
            assert_eq!(
                validate_reconfig(&core, joining, leaving, members, version),
                Err(code),
                "{joining:?} {leaving:?} {members:?}"
            );
        }

        core.member_status.as_mut().unwrap().changes = true;
        assert_eq!(validate_reconfig(&core, None, Some("3"), None, -1), Err(Code::ReconfigInProgress));
        core.options.prep.reconfig_enabled = false;
        assert_eq!(validate_reconfig(&core, None, Some("3"), None, -1), Err(Code::ReconfigDisabled));
    }
}
