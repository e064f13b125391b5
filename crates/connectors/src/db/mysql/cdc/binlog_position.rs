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
    /// The file's number and the offset in one number, which has the same order.
    pub(super) fn to_number(&self) -> u64 {
        let file = self.file.rsplit_once('.').and_then(|(_, number)| number.parse::<u64>().ok());
        file.unwrap_or_default() << 32 | self.bytes.min(u32::MAX.into())
    }

    /// Whether this offset is at or after `other`.
    pub(super) fn is_at_or_after(&self, other: &Self) -> bool {
        // Compare the name's length first, because the file number gains a digit when it overflows.
        (self.file.len(), &self.file, self.bytes) >= (other.file.len(), &other.file, other.bytes)
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.bytes)
    }
}

/// A global transaction identifier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Gtid {
    MySql { server: [u8; 16], tag: String, number: u64 },
    MariaDb { domain: u32, server: u32, number: u64 },
}

/// Ascending intervals of transaction numbers, each given by its first and last number.
type GtidIntervals = Vec<(u64, u64)>;

/// The transactions of one MySQL server and tag. The tag is usually empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerGtids(
    [u8; 16],
    GtidIntervals,
    #[serde(default, skip_serializing_if = "String::is_empty")] String,
);

/// A GTID set: all transactions before a binlog position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Gtids {
    MySql(Vec<ServerGtids>),
    /// The last GTID of each domain, as domain, server id and sequence number.
    MariaDb(Vec<(u32, u32, u64)>),
}

/// Validates a GTID tag, and converts it to lower case.
pub(super) fn parse_tag(text: &[u8]) -> Option<String> {
    let is_valid = text.len() <= 32 && text.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    is_valid.then(|| String::from_utf8_lossy(text).to_ascii_lowercase())
}

impl Gtids {
    /// Parses `UUID:1-5:7:TAG:1,UUID:1`.
    pub(super) fn parse_mysql(text: &str) -> Option<Self> {
        let mut servers = Vec::new();
        for part in split_gtid_list(text) {
            let (uuid, intervals) = part.split_once(':')?;
            let server = u128::from_str_radix(&uuid.replace('-', ""), 16).ok()?.to_be_bytes();
            let mut tag = String::new();
            for interval in intervals.split(':') {
                if interval.starts_with(|c: char| !c.is_ascii_digit()) {
                    tag = parse_tag(interval.as_bytes())?;
                    continue;
                }
                let (first, last) = interval.split_once('-').unwrap_or((interval, interval));
                let interval = (first.parse().ok()?, last.parse().ok()?);
                if interval.0 == 0 || interval.0 > interval.1 || interval.1 >= i64::MAX as u64 {
                    return None;
                }
                add_interval(&mut servers, server, &tag, interval);
            }
        }
        Some(Self::MySql(servers))
    }

    /// Parses a MariaDB GTID position such as `0-1-5,1-1-9`.
    pub(super) fn parse_mariadb(text: &str) -> Option<Self> {
        let parse_gtid = |part: &str| {
            let mut numbers = part.splitn(3, '-');
            Some((
                numbers.next()?.parse().ok()?,
                numbers.next()?.parse().ok()?,
                numbers.next()?.parse().ok()?,
            ))
        };
        split_gtid_list(text).map(parse_gtid).collect::<Option<_>>().map(Self::MariaDb)
    }

    pub(super) fn contains(&self, gtid: &Gtid) -> bool {
        match gtid {
            Gtid::MySql { server, tag, number } => self.contains_interval(server, tag, (*number, *number)),
            Gtid::MariaDb { domain, number, .. } => self.has_reached(*domain, *number),
        }
    }

    pub(super) fn is_superset(&self, other: &Self) -> bool {
        match other {
            Self::MySql(servers) => servers.iter().all(|ServerGtids(server, intervals, tag)| {
                intervals.iter().all(|interval| self.contains_interval(server, tag, *interval))
            }),
            Self::MariaDb(domains) => {
                domains.iter().all(|(domain, _, number)| self.has_reached(*domain, *number))
            }
        }
    }

    fn contains_interval(&self, server: &[u8; 16], tag: &str, (first, last): (u64, u64)) -> bool {
        let Self::MySql(servers) = self else { return false };
        let found = servers.iter().find(|existing| existing.0 == *server && existing.2 == tag);
        found.is_some_and(|found| found.1.iter().any(|interval| interval.0 <= first && last <= interval.1))
    }

    fn has_reached(&self, domain: u32, number: u64) -> bool {
        matches!(self, Self::MariaDb(domains) if domains.iter().any(|last| last.0 == domain && last.2 >= number))
    }

    /// Adds a GTID. Returns false if it is from the other server flavor.
    pub(super) fn add(&mut self, gtid: Gtid) -> bool {
        match (self, gtid) {
            (Self::MySql(servers), Gtid::MySql { server, tag, number }) => {
                add_interval(servers, server, &tag, (number, number))
            }
            (Self::MariaDb(domains), Gtid::MariaDb { domain, server, number }) => {
                domains.retain(|(existing, ..)| *existing != domain);
                domains.push((domain, server, number));
            }
            _ => return false,
        }
        true
    }
}

fn split_gtid_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

fn add_interval(servers: &mut Vec<ServerGtids>, server: [u8; 16], tag: &str, interval: (u64, u64)) {
    let Some(ServerGtids(_, intervals, _)) =
        servers.iter_mut().find(|existing| existing.0 == server && existing.2 == tag)
    else {
        return servers.push(ServerGtids(server, vec![interval], tag.to_owned()));
    };
    intervals.insert(intervals.partition_point(|existing| *existing < interval), interval);
    intervals.dedup_by(|later, earlier| {
        let touches = later.0 <= earlier.1.saturating_add(1);
        if touches {
            earlier.1 = earlier.1.max(later.1);
        }
        touches
    });
}

/// Encodes a GTID set for `COM_BINLOG_DUMP_GTID`.
pub(super) fn encode_gtid_set(servers: &[ServerGtids]) -> Vec<u8> {
    // The tagged encoding has a format byte before and after the count. Servers before 8.3 do not support it.
    let count = servers.len() as u64;
    let has_tags = servers.iter().any(|server| !server.2.is_empty());
    let mut out = if has_tags { 1 << 56 | count << 8 | 1 } else { count }.to_le_bytes().to_vec();
    for ServerGtids(server, intervals, tag) in servers {
        out.extend_from_slice(server);
        if has_tags {
            out.push((tag.len() as u8) << 1);
            out.extend_from_slice(tag.as_bytes());
        }
        out.extend((intervals.len() as u64).to_le_bytes());
        out.extend(intervals.iter().flat_map(|(first, last)| [*first, last + 1]).flat_map(u64::to_le_bytes));
    }
    out
}

/// Formats the set in the server's syntax.
impl fmt::Display for Gtids {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> = match self {
            Self::MySql(servers) => {
                let format_server = |ServerGtids(server, intervals, tag): &ServerGtids| {
                    let source = if tag.is_empty() {
                        format_uuid(server)
                    } else {
                        format!("{}:{tag}", format_uuid(server))
                    };
                    intervals.iter().fold(source, |text, (first, last)| format!("{text}:{first}-{last}"))
                };
                servers.iter().map(format_server).collect()
            }
            Self::MariaDb(domains) => {
                domains.iter().map(|(domain, server, number)| format!("{domain}-{server}-{number}")).collect()
            }
        };
        f.write_str(&parts.join(","))
    }
}

fn format_uuid(bytes: &[u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(*bytes));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gtids_added_out_of_order_merge_into_intervals() {
        let uuid = "3e11fa47-71ca-11e1-9e33-c80aa9429562";
        let mut gtids = Gtids::parse_mysql(&format!("{uuid}:1-5:9,\n{uuid}:11")).expect("a valid GTID set");
        let server = 0x3e11fa47_71ca_11e1_9e33_c80aa9429562_u128.to_be_bytes();
        for number in [7, 10, 6, 3] {
            assert!(gtids.add(Gtid::MySql { server, tag: String::new(), number }));
        }
        assert_eq!(gtids.to_string(), format!("{uuid}:1-7:9-11"));
        let tagged = Gtids::parse_mysql(&format!("{uuid}:1:Tag:1-2")).expect("a valid GTID set");
        assert_eq!(tagged.to_string(), format!("{uuid}:1-1,{uuid}:tag:1-2"));
        let stored = serde_json::to_string(&tagged).expect("JSON");
        assert!(stored.ends_with(r#"[[1,2]],"tag"]]}"#) && stored.contains("[[1,1]]],"), "{stored}");
        assert_eq!(serde_json::from_str::<Gtids>(&stored).ok(), Some(tagged));

        let mut gtids = Gtids::parse_mariadb("0-1-5,1-1-9").expect("a valid GTID position");
        assert!(gtids.add(Gtid::MariaDb { domain: 0, server: 2, number: 6 }));
        assert!(!gtids.add(Gtid::MySql { server, tag: String::new(), number: 1 }));
        assert_eq!(gtids.to_string(), "1-1-9,0-2-6");
    }

    #[test]
    fn binlog_files_are_ordered_numerically() {
        let at = |file: &str, bytes| Offset { file: file.into(), bytes };
        assert!(at("bin.1000000", 4).is_at_or_after(&at("bin.999999", 900)));
        assert!(!at("bin.000001", 900).is_at_or_after(&at("bin.000002", 4)));
        assert!(at("bin.000002", 4).is_at_or_after(&at("bin.000002", 4)));
    }
}
