//! Formats the shell's output like zkCli.

use std::fmt::Write;

use streamkeeper_zk_client::acl::{Acl, Acls, Id, perms};
use streamkeeper_zk_client::client::Notification;
use streamkeeper_zk_client::proto::{Code, EventType, Stat};

/// Formats a stat, with one field per line.
pub(super) fn stat(stat: &Stat) -> String {
    format!(
        "cZxid = 0x{:x}\nctime = {}\nmZxid = 0x{:x}\nmtime = {}\npZxid = 0x{:x}\ncversion = {}\ndataVersion = {}\n\
         aclVersion = {}\nephemeralOwner = 0x{:x}\ndataLength = {}\nnumChildren = {}\n",
        stat.czxid,
        streamkeeper_keeper_database::time::date(stat.ctime),
        stat.mzxid,
        streamkeeper_keeper_database::time::date(stat.mtime),
        stat.pzxid,
        stat.cversion,
        stat.version,
        stat.aversion,
        stat.ephemeral_owner,
        stat.data_length,
        stat.num_children
    )
}

/// The letter of each permission.
const PERMISSION_LETTERS: [(char, i32); 5] = [
    ('c', perms::CREATE),
    ('d', perms::DELETE),
    ('r', perms::READ),
    ('w', perms::WRITE),
    ('a', perms::ADMIN),
];

/// Formats an ACL entry as `getAcl` shows it.
pub(super) fn acl(acl: &Acl) -> String {
    let letters = PERMISSION_LETTERS.iter().filter(|(_, bit)| acl.perms & bit != 0).map(|(letter, _)| letter);
    format!("'{},'{}\n: {}\n", acl.id.scheme, acl.id.id, letters.collect::<String>())
}

/// Parses an ACL of the form `scheme:id:perms,…`. The id may contain colons.
pub(super) fn parse_acls(text: &str) -> Result<Acls, String> {
    let parse = |entry: &str| {
        let (scheme, rest) = entry.split_once(':')?;
        let (id, letters) = rest.rsplit_once(':')?;
        let bit =
            |letter: char| PERMISSION_LETTERS.iter().find(|(known, _)| *known == letter).map(|(_, bit)| bit);
        let bits = letters.chars().map(bit).try_fold(0, |bits, bit| Some(bits | bit?))?;
        Some(Acl { perms: bits, id: Id::new(scheme, id) })
    };
    text.split(',')
        .map(|entry| {
            parse(entry).ok_or_else(|| {
                format!(
                    "{entry} does not have the form scheme:id:perm, where perm consists of the letters cdrwa"
                )
            })
        })
        .collect()
}

/// Formats a watch notification as zkCli's `WATCHER::` block.
pub(super) fn watcher_block(notification: &Notification) -> String {
    let state = match notification.state {
        0 => "Disconnected",
        3 => "SyncConnected",
        4 => "AuthFailed",
        5 => "ConnectedReadOnly",
        6 => "SaslAuthenticated",
        7 => "Closed",
        -112 => "Expired",
        _ => "Unknown",
    };
    let path = if notification.path.is_empty() { "null" } else { &notification.path };
    format!(
        "\nWATCHER::\n\nWatchedEvent state:{state} type:{} path:{path} zxid: {}\n",
        event(notification.event_type()),
        notification.zxid
    )
}

/// The name of a watch event type.
pub(super) fn event(event_type: Option<EventType>) -> &'static str {
    match event_type {
        Some(EventType::NodeCreated) => "NodeCreated",
        Some(EventType::NodeDeleted) => "NodeDeleted",
        Some(EventType::NodeDataChanged) => "NodeDataChanged",
        Some(EventType::NodeChildrenChanged) => "NodeChildrenChanged",
        None => "None",
    }
}

/// The hint that is shown after a permission error.
const AUTHENTICATION_HINT: &str = "Authenticate with `addauth digest USER:PASSWORD`. A Streamkeeper cluster's credentials are at the \
 location in high-availability.zookeeper.client.digest, or in the file zookeeper-login in the data \
 directory of `standalone`";

/// Formats a server's error code like zkCli.
pub(super) fn server_error(err: i32, path: &str) -> String {
    let code = Code::from_int(err);
    let prefix = match code {
        Some(Code::NoNode) => "Node does not exist: ",
        Some(Code::NoChildrenForEphemerals) => "Ephemerals cannot have children: ",
        Some(Code::NodeExists) => "Node already exists: ",
        Some(Code::NotEmpty) => "Node not empty: ",
        Some(Code::NotReadOnly) => "Not a read-only call: ",
        Some(Code::InvalidAcl) => "Acl is not valid : ",
        Some(Code::NoAuth) => return format!("Insufficient permission : {path}\n{AUTHENTICATION_HINT}"),
        Some(Code::BadArguments) => "Arguments are not valid : ",
        Some(Code::BadVersion) => "version No is not valid : ",
        Some(Code::QuotaExceeded) => "Quota has exceeded : ",
        _ => {
            let name = match code {
                Some(Code::ReconfigDisabled) => "Reconfig is disabled".to_owned(),
                Some(Code::NoWatcher) => "No such watcher".to_owned(),
                Some(code) => format!("{code:?}"),
                None => format!("Unknown error {err}"),
            };
            let path = if path.is_empty() { String::new() } else { format!(" for {path}") };
            return format!("KeeperErrorCode = {name}{path}");
        }
    };
    format!("{prefix}{path}")
}

/// Formats bytes as a framed hex dump, with 16 bytes per line.
pub(super) fn hex_dump(bytes: &[u8]) -> String {
    let rule = format!("+--------+{}+{}+\n", "-".repeat(49), "-".repeat(16));
    let mut text = format!("         +{}+\n         |", "-".repeat(49));
    for index in 0..16 {
        let _ = write!(text, "  {index:x}");
    }
    text += " |\n";
    text += &rule;
    for (index, line) in bytes.chunks(16).enumerate() {
        let mut hex = String::new();
        let mut plain = String::new();
        for byte in line {
            let _ = write!(hex, " {byte:02x}");
            plain.push(if (0x20..0x7f).contains(byte) { char::from(*byte) } else { '.' });
        }
        let _ = writeln!(text, "|{:08x}|{hex:<48} |{plain:<16}|", index * 16);
    }
    text += rule.trim_end();
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acls_are_parsed_and_formatted() {
        let acls = parse_acls("world:anyone:r,digest:u:hash=:cdrwa").unwrap();
        assert_eq!(acls.len(), 2);
        assert_eq!(&*acls[1].id.id, "u:hash=");
        assert_eq!(acl(&acls[1]), "'digest,'u:hash=\n: cdrwa\n");
        for wrong in ["world", "world:anyone", "world:anyone:x"] {
            assert!(parse_acls(wrong).is_err(), "{wrong}");
        }
    }
}
