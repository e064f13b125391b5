//! Client options: the connect string, credentials and timeouts.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_zk_client::acl::{Acls, CREATOR_ALL_ACL, OPEN_ACL_UNSAFE};
use streamkeeper_zk_client::client::{Security, Servers};

use crate::error::Error;

/// The ACL of the znodes that a handle creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Access {
    /// Grants all permissions to every client (`world:anyone:cdrwa`).
    #[default]
    Open,
    /// Grants access only to the creator's identities. Requires [`Options::digest`], or SASL or a certificate
    /// in [`Options::security`].
    Creator,
}

impl Access {
    pub(crate) fn acls(self) -> Acls {
        match self {
            Self::Open => OPEN_ACL_UNSAFE.clone(),
            Self::Creator => CREATOR_ALL_ACL.clone(),
        }
    }
}

/// Opens a connection to a server in this process.
pub type InProcessServer = Arc<dyn Fn() -> io::Result<UnixStream> + Send + Sync>;

/// The options of a [`crate::ZooKeeper`] handle.
#[derive(Clone)]
pub struct Options {
    /// The connect string: `host:port,host:port/chroot`. The default port is 2181. Paths are relative to the
    /// chroot, which [`crate::ZooKeeper::create_all`] creates if it is missing.
    pub quorum: String,
    /// The requested session timeout. The server may negotiate a longer or shorter one.
    pub session_timeout: Duration,
    /// The timeout for connecting to one server, and for a connection on which nothing is received. If it
    /// is zero or exceeds 3/5 of the session timeout, 2/5 of the session timeout applies.
    pub connection_timeout: Duration,
    /// How long an operation waits for a connection, and then again for its response.
    pub operation_timeout: Duration,
    /// User and password of the `digest` scheme.
    pub digest: Option<(String, String)>,
    /// TLS settings and SASL credentials.
    pub security: Security,
    /// The ACL of created znodes.
    pub access: Access,
    /// Whether a new session begins when the server has ended the old one.
    pub renew: bool,
    /// The maximum backoff between connection attempts. The backoff starts at a twentieth of this, and
    /// doubles. It never exceeds a quarter of the session timeout.
    pub max_backoff: Duration,
    /// The maximum request size in bytes. It should match the servers' `jute.maxbuffer`, which defaults to
    /// one byte less than 1 MiB.
    pub max_request_bytes: usize,
    /// If it is set, the client connects only to this server, and `quorum` merely names it.
    pub in_process: Option<InProcessServer>,
}

impl Options {
    /// Creates options with Flink's default timeouts: 60 s for the session, 15 s for a connection.
    pub fn new(quorum: impl Into<String>) -> Self {
        Self {
            quorum: quorum.into(),
            session_timeout: Duration::from_secs(60),
            connection_timeout: Duration::from_secs(15),
            operation_timeout: Duration::from_secs(15),
            digest: None,
            security: Security::default(),
            access: Access::Open,
            renew: true,
            max_backoff: Duration::from_secs(5),
            max_request_bytes: 0xf_ffff,
            in_process: None,
        }
    }

    /// How long a server may be silent before its connection is given up. The rest of the negotiated
    /// `session_timeout` remains for resuming the session on another server.
    pub(crate) fn silence_timeout(&self, session_timeout: Duration) -> Duration {
        if self.connection_timeout.is_zero() || self.connection_timeout > session_timeout * 3 / 5 {
            session_timeout * 2 / 5
        } else {
            self.connection_timeout
        }
    }

    /// Parses the connect string.
    pub(crate) fn servers(&self) -> Result<Servers, Error> {
        self.quorum.parse().map_err(|_| Error::Quorum { quorum: self.quorum.clone() })
    }

    /// The first `max_count` servers, each as `host:port`. An invalid connect string has none.
    pub fn addresses(&self, max_count: usize) -> Vec<String> {
        self.servers().iter().flat_map(Servers::hosts).take(max_count).cloned().collect()
    }

    /// Validates the options without connecting.
    ///
    /// # Errors
    /// When the connect string or the session timeout is invalid.
    pub fn validate(&self) -> Result<(), Error> {
        self.servers()?;
        if self.session_timeout < Duration::from_millis(1)
            || self.session_timeout > Duration::from_millis(i32::MAX as u64)
        {
            let reason = format!("a session timeout of {:?} is out of range", self.session_timeout);
            return Err(Error::Refused { operation: "connect".to_owned(), reason });
        }
        Ok(())
    }
}

/// Omits the password.
impl std::fmt::Debug for Options {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Options")
            .field("quorum", &self.quorum)
            .field("session_timeout", &self.session_timeout)
            .field("user", &self.digest.as_ref().map(|(user, _)| user))
            .field("security", &self.security)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_omit_spaces_and_the_chroot() {
        assert_eq!(Options::new("a:1, b , c:3/root").addresses(5), ["a:1", "b:2181", "c:3"]);
    }

    #[test]
    fn invalid_connect_strings_are_rejected() {
        for good in ["a", "a:2181", "a:1,b,c:65535", "[::1]:2181/x", "a/x/y", "127.0.0.1:2181/"] {
            assert_eq!(Options::new(good).validate(), Ok(()), "{good}");
        }
        for bad in ["", ":2181", "a:", "a:0", "a:70000", ",", "a:21x", "a/x/", "a//x", "a b:1"] {
            assert!(Options::new(bad).validate().is_err(), "{bad}");
        }
    }

    #[test]
    fn silence_timeout_leaves_time_to_resume_the_session() {
        let seconds = Duration::from_secs;
        for (configured, expected) in [(0, 4), (1, 1), (6, 6), (7, 4), (15, 4)] {
            let options = Options { connection_timeout: seconds(configured), ..Options::new("a") };
            assert_eq!(options.silence_timeout(seconds(10)), seconds(expected), "{configured}");
        }
    }

    #[test]
    fn debug_output_omits_the_password() {
        let options = Options { digest: Some(("ann".into(), "secret".into())), ..Options::new("a") };
        let shown = format!("{options:?}");
        assert!(shown.contains("ann") && !shown.contains("secret"), "{shown}");
    }
}
