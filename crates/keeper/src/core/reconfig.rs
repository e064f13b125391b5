//! Validates a `reconfig` request and computes the resulting membership, like ZooKeeper's
//! `PrepRequestProcessor`.

use super::*;
use crate::ensemble::Members;
use crate::proto::Reconfiguration;

/// The znode from which clients read the ensemble's membership.
pub(super) const CONFIG: &str = "/zookeeper/config";

impl Core {
    /// The members that a request asks for, as text; `None`: it asks for something else. `zxid`: of its transaction.
    pub(super) fn members_asked_for(&self, request: &Request, zxid: i64) -> Option<Result<String, Code>> {
        let Request::Reconfig(change) = request else { return None };
        Some(self.judge(change, zxid).inspect_err(|code| {
            tracing::warn!(?change, %code, "rejected a reconfiguration of the ensemble");
        }))
    }

    fn judge(&self, change: &Reconfiguration, zxid: i64) -> Result<String, Code> {
        if !self.options.prep.reconfig_enabled {
            return Err(Code::ReconfigDisabled);
        }
        let standing = self.standing.as_ref().ok_or(Code::Unimplemented)?;
        if standing.changes || self.prep.changes(CONFIG) {
            return Err(Code::ReconfigInProgress);
        }
        let current = &standing.members;
        if change.version != -1 && change.version != current.version {
            return Err(Code::BadVersion);
        }
        let mut members = match &change.members {
            Some(members) => whole(members)?,
            None => changed(current, change.joining.as_deref(), change.leaving.as_deref())?,
        };
        members.version = zxid;
        if members.voters().count() < self.options.min_voters {
            return Err(Code::BadArguments);
        }
        let synchronized = |id| {
            id == standing.id
                || standing.learners.iter().any(|learner| learner.id == id && learner.synchronized)
        };
        match members.is_quorum(synchronized) {
            true => Ok(members.to_string()),
            false => Err(Code::NewConfigNoQuorum),
        }
    }
}

fn entries(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', '\n']).map(str::trim).filter(|entry| !entry.is_empty())
}

/// All members anew.
fn whole(text: &str) -> Result<Members, Code> {
    let is_known =
        |entry: &str| ["server.", "group", "weight", "version"].iter().any(|key| entry.starts_with(key));
    let lines: Vec<&str> = entries(text).collect();
    match lines.iter().all(|line| is_known(line)) {
        true => Members::parse(&lines.join("\n")).map_err(|_| Code::BadArguments),
        false => Err(Code::BadArguments),
    }
}

/// The members of before, without some, and with others.
fn changed(current: &Members, joining: Option<&str>, leaving: Option<&str>) -> Result<Members, Code> {
    if current.has_groups() {
        return Err(Code::BadArguments);
    }
    let mut members = current.clone();
    for id in entries(leaving.unwrap_or_default()) {
        members.remove(id.parse().map_err(|_| Code::BadArguments)?);
    }
    for entry in entries(joining.unwrap_or_default()) {
        let joining = Members::parse(entry).map_err(|_| Code::BadArguments)?;
        let (id, member) = joining.iter().next().ok_or(Code::BadArguments)?;
        let ports = |member: &crate::ensemble::Member| -> Vec<(String, u16)> {
            let of = |address: &crate::ensemble::Address| {
                [address.quorum_port, address.election_port].map(|port| (address.host.clone(), port))
            };
            member.addresses.iter().flat_map(of).collect()
        };
        let own = ports(member);
        let is_taken =
            members.iter().any(|(other, of)| other != id && ports(of).iter().any(|port| own.contains(port)));
        if is_taken || member.client.iter().all(Option::is_none) {
            return Err(Code::BadArguments);
        }
        members.insert(id, member.clone());
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ensemble::State;

    #[test]
    fn members_are_judged_as_apache_does() {
        let prep = PrepOptions { reconfig_enabled: true, ..PrepOptions::default() };
        let mut core = Core::new(
            Tree::new(true),
            BTreeMap::new(),
            CoreOptions { prep, ..CoreOptions::default() },
            Now::default(),
        );
        let judge =
            |core: &Core, joining: Option<&str>, leaving: Option<&str>, members: Option<&str>, version| {
                let text = |text: Option<&str>| text.map(|text| text.to_owned().into());
                let change = Reconfiguration {
                    joining: text(joining),
                    leaving: text(leaving),
                    members: text(members),
                    version,
                };
                core.members_asked_for(&Request::Reconfig(change), 0x1_0000_0009).unwrap()
            };
        assert_eq!(judge(&core, None, Some("3"), None, -1), Err(Code::Unimplemented), "it stands alone");
        let text = "server.1=a:1:2;5\nserver.2=b:1:2;5\nserver.3=c:1:2;5\nversion=100000000";
        let learner =
            |id, synchronized| Learner { id, observer: false, synchronized, traffic: Default::default() };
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
        let all = "server.1=a:1:2:participant;0.0.0.0:5\nserver.2=b:1:2:participant;0.0.0.0:5\n";
        let left = format!("{all}version=100000009");
        assert_eq!(judge(&core, None, Some("3"), None, -1), Ok(left.clone()));
        assert_eq!(judge(&core, None, Some("3"), None, 0x1_0000_0000), Ok(left.clone()));
        assert_eq!(judge(&core, None, None, Some("server.1=a:1:2;5,server.2=b:1:2;5"), -1), Ok(left));
        let joined = judge(&core, Some("server.4=d:1:2:observer;6"), Some("3"), None, -1).unwrap();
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
                judge(&core, joining, leaving, members, version),
                Err(code),
                "{joining:?} {leaving:?} {members:?}"
            );
        }
        core.standing.as_mut().unwrap().changes = true;
        assert_eq!(judge(&core, None, Some("3"), None, -1), Err(Code::ReconfigInProgress));
        core.options.prep.reconfig_enabled = false;
        assert_eq!(judge(&core, None, Some("3"), None, -1), Err(Code::ReconfigDisabled));
    }
}
