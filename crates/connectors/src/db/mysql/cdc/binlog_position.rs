//! Binlog positions: file and offset, which are valid on one server, and GTIDs, which are also valid on its
//! replicas.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A file name and byte offset in one server's binlog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Offset {
    pub(super) file: String,
    pub(super) bytes: u64,
}

impl Offset {
    /// Whether it is at `other`, or behind it.
    pub(super) fn reaches(&self, other: &Self) -> bool {
        // Files are numbered, with more digits when they run out.
        (self.file.len(), &self.file, self.bytes) >= (other.file.len(), &other.file, other.bytes)
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.bytes)
    }
}

/// A global transaction identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Gtid {
    MySql { server: [u8; 16], number: u64 },
    MariaDb { domain: u32, server: u32, number: u64 },
}

/// Ascending intervals of transaction numbers, each given by its first and last number.
type GtidIntervals = Vec<(u64, u64)>;

/// A GTID set: all transactions before a binlog position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Gtids {
    /// By the server that made them.
    MySql(Vec<([u8; 16], GtidIntervals)>),
    /// The last one of each domain: domain, server and number.
    MariaDb(Vec<(u32, u32, u64)>),
}

impl Gtids {
    /// From `UUID:1-5:7,UUID:1`. `None`: it is something else, or has tags.
    pub(super) fn of_mysql(text: &str) -> Option<Self> {
        let mut servers: Vec<([u8; 16], GtidIntervals)> = Vec::new();
        for part in parts(text) {
            let (uuid, runs) = part.split_once(':')?;
            let server = u128::from_str_radix(&uuid.replace('-', ""), 16).ok()?.to_be_bytes();
            for run in runs.split(':') {
                let (first, last) = run.split_once('-').unwrap_or((run, run));
                let run = (first.parse().ok()?, last.parse().ok()?);
                if run.0 == 0 || run.0 > run.1 || run.1 >= i64::MAX as u64 {
                    return None;
                }
                add_run(&mut servers, server, run);
            }
        }
        Some(Self::MySql(servers))
    }

    /// From `0-1-5,1-1-9`.
    pub(super) fn of_mariadb(text: &str) -> Option<Self> {
        let one = |part: &str| {
            let mut numbers = part.splitn(3, '-');
            Some((
                numbers.next()?.parse().ok()?,
                numbers.next()?.parse().ok()?,
                numbers.next()?.parse().ok()?,
            ))
        };
        parts(text).map(one).collect::<Option<_>>().map(Self::MariaDb)
    }

    /// False: it is of the other kind of server.
    pub(super) fn add(&mut self, gtid: Gtid) -> bool {
        match (self, gtid) {
            (Self::MySql(servers), Gtid::MySql { server, number }) => {
                add_run(servers, server, (number, number))
            }
            (Self::MariaDb(domains), Gtid::MariaDb { domain, server, number }) => {
                domains.retain(|(known, ..)| *known != domain);
                domains.push((domain, server, number));
            }
            _ => return false,
        }
        true
    }
}

fn parts(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

fn add_run(servers: &mut Vec<([u8; 16], GtidIntervals)>, server: [u8; 16], run: (u64, u64)) {
    let Some((_, runs)) = servers.iter_mut().find(|(known, _)| *known == server) else {
        return servers.push((server, vec![run]));
    };
    runs.insert(runs.partition_point(|known| *known < run), run);
    runs.dedup_by(|later, earlier| {
        let touches = later.0 <= earlier.1.saturating_add(1);
        if touches {
            earlier.1 = earlier.1.max(later.1);
        }
        touches
    });
}

/// As MySQL is asked for what comes behind them.
pub(super) fn encoded(servers: &[([u8; 16], GtidIntervals)]) -> Vec<u8> {
    let mut out = (servers.len() as u64).to_le_bytes().to_vec();
    for (server, runs) in servers {
        out.extend_from_slice(server);
        out.extend((runs.len() as u64).to_le_bytes());
        out.extend(runs.iter().flat_map(|(first, last)| [*first, last + 1]).flat_map(u64::to_le_bytes));
    }
    out
}

/// As the server writes them.
impl fmt::Display for Gtids {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> = match self {
            Self::MySql(servers) => {
                let of_server = |(server, runs): &([u8; 16], GtidIntervals)| {
                    runs.iter().fold(uuid(server), |text, (first, last)| format!("{text}:{first}-{last}"))
                };
                servers.iter().map(of_server).collect()
            }
            Self::MariaDb(domains) => {
                domains.iter().map(|(domain, server, number)| format!("{domain}-{server}-{number}")).collect()
            }
        };
        f.write_str(&parts.join(","))
    }
}

fn uuid(bytes: &[u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(*bytes));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_are_added_in_any_order() {
        let uuid = "3e11fa47-71ca-11e1-9e33-c80aa9429562";
        let mut gtids = Gtids::of_mysql(&format!("{uuid}:1-5:9,\n{uuid}:11")).expect("a set");
        let server = 0x3e11fa47_71ca_11e1_9e33_c80aa9429562_u128.to_be_bytes();
        for number in [7, 10, 6, 3] {
            assert!(gtids.add(Gtid::MySql { server, number }));
        }
        assert_eq!(gtids.to_string(), format!("{uuid}:1-7:9-11"));
        assert_eq!(Gtids::of_mysql(&format!("{uuid}:tag:1")), None);

        let mut gtids = Gtids::of_mariadb("0-1-5,1-1-9").expect("a position");
        assert!(gtids.add(Gtid::MariaDb { domain: 0, server: 2, number: 6 }));
        assert!(!gtids.add(Gtid::MySql { server, number: 1 }));
        assert_eq!(gtids.to_string(), "1-1-9,0-2-6");
    }

    #[test]
    fn files_are_in_the_order_of_their_numbers() {
        let at = |file: &str, bytes| Offset { file: file.into(), bytes };
        assert!(at("bin.1000000", 4).reaches(&at("bin.999999", 900)));
        assert!(!at("bin.000001", 900).reaches(&at("bin.000002", 4)));
        assert!(at("bin.000002", 4).reaches(&at("bin.000002", 4)));
    }
}
