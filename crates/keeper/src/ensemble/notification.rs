//! The messages that servers exchange on the election port.

use streamkeeper_zk_client::jute::{JuteError, Reader, Write, length_as_int};

use super::members::ServerId;

/// The protocol version of an initial message with one address.
const VERSION_1: i64 = -65536;
/// The protocol version of an initial message with several addresses.
const VERSION_2: i64 = -65535;
/// Maximum length of the addresses in an initial message.
const MAX_ADDRESS_BYTES: i32 = 2048;
/// Maximum size of a notification.
pub(crate) const MAX_NOTIFICATION_BYTES: usize = 512 << 10;
/// The format version of the notifications that this server sends.
const NOTIFICATION_VERSION: i32 = 2;

/// A server's state in the election protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs)]
pub enum State {
    Looking = 0,
    Following = 1,
    Leading = 2,
    Observing = 3,
}

/// The leader that a server proposes or follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vote {
    /// The id of the proposed or established leader.
    pub leader: ServerId,
    /// The leader's last zxid.
    pub zxid: i64,
    /// The epoch of the leader's history.
    pub epoch: i64,
}

/// An election message with a server's vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    /// The sender's id.
    pub from: ServerId,
    /// The sender's state.
    pub state: State,
    /// The sender's vote.
    pub vote: Vote,
    /// The election round of the vote.
    pub round: i64,
    /// The sender's membership, as text. Servers before 3.5 omit it.
    pub config: Option<String>,
}

impl Notification {
    /// Encodes the notification with a length prefix.
    pub fn write(&self, out: &mut Vec<u8>) {
        let config = self.config.as_deref().unwrap_or_default();
        out.int(length_as_int(44 + config.len()));
        out.int(self.state as i32);
        out.long(self.vote.leader);
        out.long(self.vote.zxid);
        out.long(self.round);
        out.long(self.vote.epoch);
        out.int(NOTIFICATION_VERSION);
        out.string(config);
    }

    /// Decodes a notification without its length prefix.
    ///
    /// # Errors
    /// If the notification is malformed.
    pub fn read(from: ServerId, bytes: &[u8]) -> Result<Notification, JuteError> {
        let mut reader = Reader::new(bytes);
        let state = match reader.int()? {
            0 => State::Looking,
            1 => State::Following,
            2 => State::Leading,
            3 => State::Observing,
            value => return Err(JuteError::Value { what: "server state", value: value.into(), at: 4 }),
        };
        let leader = reader.long()?;
        let zxid = reader.long()?;
        let round = reader.long()?;

        // ZooKeeper 3.4 added the epoch, 3.4.6 the version, and 3.5 the membership.
        let epoch = if reader.is_empty() {
            streamkeeper_keeper_database::zxid::epoch(zxid)
        } else {
            reader.long()?
        };
        let version = if reader.is_empty() { 0 } else { reader.int()? };
        let config = if version > 1 { Some(reader.string()?.into_owned()) } else { None };
        Ok(Notification { from, state, vote: Vote { leader, zxid, epoch }, round, config })
    }
}

/// The initial message on a connection to an election port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Greeting {
    /// The id of the connecting server.
    pub id: ServerId,
    /// The connecting server's election addresses, as `host:port`.
    pub addresses: Vec<String>,
}

impl Greeting {
    /// Encodes the greeting. Several addresses require a receiver of version 3.6 or later with
    /// `multiAddress.enabled`.
    pub(crate) fn write(&self, multi_address: bool, out: &mut Vec<u8>) {
        out.long(if multi_address { VERSION_2 } else { VERSION_1 });
        out.long(self.id);
        let addresses =
            if multi_address { &self.addresses[..] } else { &self.addresses[..self.addresses.len().min(1)] };
        out.string(&addresses.join("|"));
    }

    /// Decodes a greeting from the start of `bytes`. Returns it with its length, or `None` if it is
    /// incomplete.
    ///
    /// # Errors
    /// If the greeting is malformed.
    pub(crate) fn read(bytes: &[u8]) -> Result<Option<(Greeting, usize)>, JuteError> {
        let mut reader = Reader::new(bytes);
        match Self::decode(&mut reader) {
            Ok(greeting) => Ok(Some((greeting, reader.position()))),
            Err(JuteError::Truncated { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Decodes a greeting. An incomplete one fails with `JuteError::Truncated`.
    fn decode(reader: &mut Reader<'_>) -> Result<Greeting, JuteError> {
        let version = reader.long()?;
        // Servers before 3.5 send only their id. A larger number indicates another protocol, such as
        // HTTP.
        if (0..=i64::from(i32::MAX)).contains(&version) {
            return Ok(Greeting { id: version, addresses: Vec::new() });
        }
        if !matches!(version, VERSION_1 | VERSION_2) {
            return Err(JuteError::Value { what: "election protocol version", value: version, at: 8 });
        }

        let id = reader.long()?;
        let at = reader.position();
        let length = Reader::clone(reader).int()?;
        if !(1..=MAX_ADDRESS_BYTES).contains(&length) {
            return Err(JuteError::Length { at, length });
        }
        let addresses = reader.string()?.split('|').map(str::to_owned).collect();
        Ok(Greeting { id, addresses })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notification_round_trips_and_old_format_is_decoded() {
        let vote = Vote { leader: 2, zxid: 0x3_0000_0004, epoch: 3 };
        let config = Some("server.1=a:1:2:participant\nversion=0".to_owned());
        let notification = Notification { from: 1, state: State::Leading, vote, round: 5, config };
        let mut bytes = Vec::new();
        notification.write(&mut bytes);
        assert_eq!(bytes[..4], (bytes.len() as i32 - 4).to_be_bytes());
        assert_eq!(Notification::read(1, &bytes[4..]).unwrap(), notification);
        let old = Notification::read(1, &bytes[4..32]).unwrap();
        assert_eq!(old, Notification { config: None, ..notification });
        assert!(Notification::read(1, &[0; 9]).is_err());
    }

    #[test]
    fn greeting_round_trips() {
        let greeting = Greeting { id: 7, addresses: vec!["a:1".to_owned(), "[::1]:2".to_owned()] };
        let mut bytes = Vec::new();
        greeting.write(true, &mut bytes);
        assert_eq!(Greeting::read(&bytes[..20]).unwrap(), None);
        assert_eq!(Greeting::read(&bytes).unwrap(), Some((greeting.clone(), bytes.len())));
        let mut bytes = Vec::new();
        greeting.write(false, &mut bytes);
        assert_eq!(Greeting::read(&bytes).unwrap().unwrap().0.addresses, ["a:1"]);
        assert_eq!(
            Greeting::read(&9i64.to_be_bytes()).unwrap().unwrap().0,
            Greeting { id: 9, addresses: vec![] }
        );
        assert!(Greeting::read(b"GET / HTTP/1.1\r\n").is_err());
    }
}
