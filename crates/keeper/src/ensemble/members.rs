//! The membership of an ensemble, and its quorum rules.
//!
//! The text format is that of ZooKeeper's dynamic configuration files: `server.N=…` lines, optional `group.N`
//! and `weight.N`, and `version`. It is used in those files, in `/zookeeper/config`, and in messages between
//! servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A server's id (`myid`).
pub type ServerId = i64;

/// The address on which a server listens for other members.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// A host name or IP address, without brackets.
    pub host: String,
    /// The port to which learners connect when this server leads.
    pub quorum_port: u16,
    /// The port for elections.
    pub election_port: u16,
}

/// A server of the ensemble.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The server's addresses. Several require `multiAddress.enabled`.
    pub addresses: Vec<Address>,
    /// Whether the server is an observer, which does not vote.
    pub observer: bool,
    /// The plaintext and TLS client addresses, each as configured: `[host:]port`.
    pub client: [Option<String>; 2],
}

/// The groups and weights of a hierarchical quorum. A quorum needs a majority of the groups, each with a
/// majority of its weight.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Groups {
    groups: BTreeMap<i64, BTreeSet<ServerId>>,
    /// The vote weight of each server whose weight differs from the default of 1.
    weights: BTreeMap<ServerId, u64>,
}

/// The membership of an ensemble.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    members: BTreeMap<ServerId, Member>,
    groups: Groups,
    /// The zxid of the transaction that established this membership, or 0 if it is from a configuration file.
    pub version: i64,
}

/// An invalid entry in an ensemble configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}={value}: {problem}")]
pub struct MembersParseError {
    /// The key of the invalid entry.
    pub key: String,
    /// The value of the invalid entry.
    pub value: String,
    /// Why the entry is invalid.
    pub problem: String,
}

impl Members {
    /// Parses the `server.N`, `group.N`, `weight.N` and `version` entries. Other keys are ignored.
    ///
    /// # Errors
    /// If a value is invalid, or groups are defined and a voter is not in exactly one.
    pub fn from_pairs<'a>(
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Members, MembersParseError> {
        let mut members = Members::default();
        for (key, value) in pairs {
            let invalid = |problem: &str| MembersParseError {
                key: key.to_owned(),
                value: value.to_owned(),
                problem: problem.to_owned(),
            };
            let number =
                |text: &str| text.parse::<i64>().map_err(|_| invalid("the key does not end with a number"));

            if let Some(id) = key.strip_prefix("server.") {
                let member = Member::parse(value).map_err(|problem| invalid(&problem))?;
                if members.members.insert(number(id)?, member).is_some() {
                    return Err(invalid("this server is defined twice"));
                }
            } else if let Some(group) = key.strip_prefix("group.") {
                let ids = value.split(':').map(|id| id.trim().parse());
                let ids = ids
                    .collect::<Result<_, _>>()
                    .map_err(|_| invalid("expected colon-separated server ids"))?;
                members.groups.groups.insert(number(group)?, ids);
            } else if let Some(id) = key.strip_prefix("weight.") {
                let weight = value.trim().parse().map_err(|_| invalid("not a non-negative integer"))?;
                members.groups.weights.insert(number(id)?, weight);
            } else if key == "version" {
                members.version =
                    i64::from_str_radix(value.trim(), 16).map_err(|_| invalid("not a hexadecimal number"))?;
            }
        }

        members.check_groups()?;
        Ok(members)
    }

    /// Parses a text with one `key=value` entry per line.
    ///
    /// # Errors
    /// See [`Members::from_pairs`].
    pub fn parse(text: &str) -> Result<Members, MembersParseError> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        Members::from_pairs(
            lines.filter_map(|line| line.split_once('=')).map(|(key, value)| (key.trim(), value.trim())),
        )
    }

    fn check_groups(&self) -> Result<(), MembersParseError> {
        if self.groups.groups.is_empty() {
            return Ok(());
        }
        for id in self.voters() {
            let groups = self.groups.groups.values().filter(|group| group.contains(&id)).count();
            if groups != 1 {
                let problem = if groups == 0 {
                    "this server is in no group"
                } else {
                    "this server is in several groups"
                };
                let value = self.members[&id].to_string();
                return Err(MembersParseError {
                    key: format!("server.{id}"),
                    value,
                    problem: problem.to_owned(),
                });
            }
        }
        Ok(())
    }

    /// All members.
    pub fn iter(&self) -> impl Iterator<Item = (ServerId, &Member)> {
        self.members.iter().map(|(id, member)| (*id, member))
    }

    /// Looks up a member by id.
    pub fn get(&self, id: ServerId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Adds a member, or replaces it.
    pub fn insert(&mut self, id: ServerId, member: Member) {
        self.members.insert(id, member);
    }

    /// Removes a member.
    pub fn remove(&mut self, id: ServerId) -> Option<Member> {
        self.members.remove(&id)
    }

    /// The ids of the voting members.
    pub(crate) fn voters(&self) -> impl Iterator<Item = ServerId> {
        self.iter().filter(|(_, member)| !member.observer).map(|(id, _)| id)
    }

    /// Whether a server has a vote.
    pub(crate) fn is_voter(&self, id: ServerId) -> bool {
        self.get(id).is_some_and(|member| !member.observer)
    }

    /// Whether a server belongs to the ensemble without a vote.
    pub(crate) fn is_observer(&self, id: ServerId) -> bool {
        self.get(id).is_some_and(|member| member.observer)
    }

    /// Whether quorums are counted by groups.
    pub(crate) fn has_groups(&self) -> bool {
        !self.groups.groups.is_empty()
    }

    /// The weight of a server's vote. A server of weight 0 is never elected.
    pub(crate) fn weight(&self, id: ServerId) -> u64 {
        if self.groups.groups.is_empty() { 1 } else { self.groups.weights.get(&id).copied().unwrap_or(1) }
    }

    /// Whether the voters that satisfy `agrees` form a quorum.
    pub(crate) fn is_quorum(&self, agrees: impl Fn(ServerId) -> bool) -> bool {
        if self.groups.groups.is_empty() {
            let mut voters = 0;
            let mut agreeing = 0;
            for id in self.voters() {
                voters += 1;
                agreeing += usize::from(agrees(id));
            }
            return agreeing > voters / 2;
        }

        let mut groups = 0;
        let mut agreeing = 0;
        for group in self.groups.groups.values() {
            let weight = |counts: &dyn Fn(ServerId) -> bool| {
                group
                    .iter()
                    .filter(|id| self.is_voter(**id) && counts(**id))
                    .map(|id| self.weight(*id))
                    .sum::<u64>()
            };
            let total_weight = weight(&|_| true);
            // A group with zero weight is not counted.
            groups += usize::from(total_weight > 0);
            agreeing += usize::from(weight(&agrees) > total_weight / 2);
        }
        agreeing > groups / 2
    }

    /// Whether the tie-breaking oracle (`oraclePath`) applies to this membership: two voters and no groups.
    pub(super) fn supports_oracle(&self) -> bool {
        self.voters().count() == 2 && !self.has_groups()
    }

    /// Whether the memberships are equal, ignoring their versions.
    pub(crate) fn same_servers(&self, other: &Members) -> bool {
        self.members == other.members && self.groups == other.groups
    }
}

/// The current membership, and the proposed one during a reconfiguration. While there is a proposal, every
/// decision needs a quorum of both.
#[derive(Debug, Clone)]
pub struct Configuration {
    /// The active membership.
    pub current: Members,
    /// The membership that is proposed but not yet committed.
    pub next: Option<Members>,
    /// Whether the oracle allows one of two voters to decide alone. `None` if no oracle is configured.
    pub(super) oracle: Option<bool>,
}

impl Configuration {
    /// Creates a configuration without an oracle.
    pub fn new(current: Members, next: Option<Members>) -> Configuration {
        Configuration { current, next, oracle: None }
    }

    /// Whether a server votes in the current or the proposed membership.
    pub(crate) fn is_voter(&self, id: ServerId) -> bool {
        self.current.is_voter(id) || self.next.as_ref().is_some_and(|next| next.is_voter(id))
    }

    /// The voters of the current and the proposed membership.
    pub(crate) fn voters(&self) -> BTreeSet<ServerId> {
        self.current.voters().chain(self.next.iter().flat_map(Members::voters)).collect()
    }

    /// Whether the voters that satisfy `agrees` form a quorum of both the current and the proposed
    /// membership.
    pub(crate) fn is_quorum(&self, agrees: impl Fn(ServerId) -> bool) -> bool {
        self.is_quorum_of(&self.current, &agrees)
            && self.next.as_ref().is_none_or(|next| self.is_quorum_of(next, &agrees))
    }

    /// Like [`Self::is_quorum`], but ignores the oracle.
    pub(super) fn is_majority(&self, agrees: impl Fn(ServerId) -> bool) -> bool {
        self.current.is_quorum(&agrees) && self.next.as_ref().is_none_or(|next| next.is_quorum(&agrees))
    }

    /// Whether the voters that satisfy `agrees` form a quorum of `members`, taking the oracle into account.
    pub(super) fn is_quorum_of(&self, members: &Members, agrees: impl Fn(ServerId) -> bool) -> bool {
        let may_decide_alone = self.oracle == Some(true) && members.supports_oracle();
        members.is_quorum(&agrees) || may_decide_alone && members.voters().any(&agrees)
    }

    /// Whether enough voters satisfy `agrees` for another server to join their established leader. With an
    /// oracle, one voter suffices.
    pub(super) fn suffices_to_join_leader(&self, agrees: impl Fn(ServerId) -> bool) -> bool {
        let has_oracle = self.oracle.is_some() && self.current.supports_oracle();
        self.current.is_quorum(&agrees) || has_oracle && self.current.voters().any(&agrees)
    }
}

impl Member {
    /// Parses the value of a `server.N` line:
    /// `host:port:port[:participant|observer][;[host:]port[;[host:]port]]`. Several addresses are separated
    /// by `|`.
    ///
    /// # Errors
    /// Describes the syntax error.
    pub fn parse(text: &str) -> Result<Member, String> {
        let mut parts = text.split(';').map(str::trim);
        let mut addresses = Vec::new();
        let mut is_observer = None;
        for address in parts.next().unwrap_or_default().split('|').map(str::trim) {
            let (host, rest) = match address.strip_prefix('[') {
                Some(rest) => rest.split_once("]:").ok_or("a `[` without `]:`")?,
                None => address.split_once(':').ok_or("no port")?,
            };

            let mut fields = rest.split(':').map(str::trim);
            let mut port = |what: &str| -> Result<u16, String> {
                let field = fields.next().filter(|field| !field.is_empty());
                let field = field.ok_or_else(|| format!("no port for {what}"))?;
                field.parse().map_err(|_| format!("`{field}` is not a port"))
            };
            let quorum_port = port("the quorum")?;
            let election_port = port("elections")?;
            if host.is_empty() {
                return Err("no host".to_owned());
            }
            if quorum_port == election_port {
                return Err(format!(
                    "port {quorum_port} is used for both the quorum and elections; they need \
                     separate ports"
                ));
            }

            if let Some(field) = fields.next() {
                let observer = match field.to_ascii_lowercase().as_str() {
                    "observer" => true,
                    "participant" => false,
                    _ => return Err(format!("`{field}` is neither `participant` nor `observer`")),
                };
                if is_observer.replace(observer).is_some_and(|previous| previous != observer) {
                    return Err("it is a participant at one address and an observer at another".to_owned());
                }
            }
            if let Some(more) = fields.next() {
                return Err(format!("unexpected trailing `{more}`"));
            }
            addresses.push(Address { host: host.to_owned(), quorum_port, election_port });
        }

        let mut client = || -> Result<Option<String>, String> {
            let Some(client) = parts.next().filter(|client| !client.is_empty()) else { return Ok(None) };
            let port = client.rsplit_once(':').map_or(client, |(_, port)| port);
            port.parse::<u16>().map_err(|_| format!("`{port}` is not a valid client port"))?;
            Ok(Some(client.to_owned()))
        };
        Ok(Member { client: [client()?, client()?], addresses, observer: is_observer.unwrap_or(false) })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let Address { host, quorum_port, election_port } = self;
        if host.contains(':') {
            write!(f, "[{host}]:{quorum_port}:{election_port}")
        } else {
            write!(f, "{host}:{quorum_port}:{election_port}")
        }
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        for (index, address) in self.addresses.iter().enumerate() {
            write!(f, "{}{address}", if index > 0 { "|" } else { "" })?;
        }
        f.write_str(if self.observer { ":observer" } else { ":participant" })?;

        // A bare port means all interfaces, which Apache's servers write as `0.0.0.0`.
        let with_host =
            |client: &str| if client.contains(':') { client.to_owned() } else { format!("0.0.0.0:{client}") };
        match &self.client {
            [None, None] => Ok(()),
            [client, None] => write!(f, ";{}", client.as_deref().map(with_host).unwrap_or_default()),
            [client, Some(secure)] => {
                write!(f, ";{};{}", client.as_deref().map(with_host).unwrap_or_default(), with_host(secure))
            }
        }
    }
}

impl fmt::Display for Members {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        for (id, member) in &self.members {
            writeln!(f, "server.{id}={member}")?;
        }
        for (group, ids) in &self.groups.groups {
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            writeln!(f, "group.{group}={}", ids.join(":"))?;
        }
        if !self.groups.groups.is_empty() {
            for id in self.voters() {
                writeln!(f, "weight.{id}={}", self.weight(id))?;
            }
        }
        write!(f, "version={:x}", self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forms_quorum(members: &Members, ids: &[ServerId]) -> bool {
        members.is_quorum(|id| ids.contains(&id))
    }

    #[test]
    fn membership_round_trips_in_apache_format() {
        let text = "server.1=127.0.0.1:27201:27301:participant;127.0.0.1:27101\nserver.2=a:1:2|[::1]:3:4:observer;0.0.0.0:5\nversion=1000000a";
        let members = Members::parse(text).unwrap();
        assert_eq!(members.version, 0x1000_000a);
        assert_eq!((members.is_voter(1), members.is_voter(2), members.is_voter(3)), (true, false, false));
        assert_eq!(members.get(2).unwrap().addresses[1].host, "::1");
        assert_eq!(members.to_string(), text);
        assert_eq!(
            Members::parse("server.1=a:1:2;2181").unwrap().to_string(),
            "server.1=a:1:2:participant;0.0.0.0:2181\nversion=0"
        );
    }

    #[test]
    fn invalid_entry_is_reported_with_its_key() {
        for (text, problem) in [
            ("server.1=a", "server.1=a: no port"),
            ("server.1=a:1", "server.1=a:1: no port for elections"),
            (
                "server.1=a:1:1",
                "server.1=a:1:1: port 1 is used for both the quorum and elections; they need separate ports",
            ),
            ("server.1=a:1:2:x", "server.1=a:1:2:x: `x` is neither `participant` nor `observer`"),
            ("server.1=a:1:2;x", "server.1=a:1:2;x: `x` is not a valid client port"),
            ("server.x=a:1:2", "server.x=a:1:2: the key does not end with a number"),
            ("server.1=a:1:2\ngroup.1=2", "server.1=a:1:2:participant: this server is in no group"),
        ] {
            assert_eq!(Members::parse(text).unwrap_err().to_string(), problem);
        }
    }

    #[test]
    fn majority_of_voters_is_a_quorum() {
        let members =
            Members::parse("server.1=a:1:2\nserver.2=b:1:2\nserver.3=c:1:2\nserver.4=d:1:2:observer")
                .unwrap();
        assert!(forms_quorum(&members, &[1, 3]));
        assert!(!forms_quorum(&members, &[1, 4]));
    }

    #[test]
    fn hierarchical_quorum_counts_weights() {
        let servers: String = (1..=9).map(|id| format!("server.{id}=h:1:2\n")).collect();
        let members = Members::parse(&format!(
            "{servers}group.1=1:2:3\ngroup.2=4:5:6\ngroup.3=7:8:9\nweight.1=0\nweight.7=3"
        ))
        .unwrap();
        assert!(forms_quorum(&members, &[2, 3, 4, 5]));
        assert!(forms_quorum(&members, &[7, 4, 5]));
        assert!(
            !forms_quorum(&members, &[1, 2, 8, 9, 4, 5]),
            "server 1 has weight 0, and servers 8 and 9 together weigh less than server 7"
        );
        assert_eq!(
            Members::parse(&members.to_string()).unwrap(),
            Members {
                groups: Groups {
                    weights: (1..=9).map(|id| (id, members.weight(id))).collect(),
                    ..members.groups.clone()
                },
                ..members.clone()
            }
        );
    }
}
