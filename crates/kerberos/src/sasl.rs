//! SASL GSSAPI (RFC 4752), for authentication only. TLS protects the traffic where that is required.
//!
//! The client and the server first establish a Kerberos context. The server then offers security layers in a
//! signed message, and the client selects "no security layer" in a signed response.
//!
//! Invariant: a client completes only after the server has proved its identity, and a server only after the
//! client has signed its selection. An exchange that has failed accepts no further token.

use parking_lot::Mutex;

use crate::gssapi::{Context, Name};
use crate::{Error, ErrorKind, Login, Result};

/// Maximum size of a token. Active Directory's tickets list the user's groups, and can reach 48 KB.
pub const MAX_TOKEN_BYTES: usize = 64 << 10;

/// The offer or selection of no security layer: that layer's bit, then a maximum message size of zero.
const NO_SECURITY_LAYER: [u8; 4] = [1, 0, 0, 0];

/// The principal of a service.
#[derive(Debug, Clone, Copy)]
pub enum Target<'a> {
    /// A service such as `kafka` on a host.
    HostBased {
        /// The first component of the principal.
        service: &'a str,
        /// The host name by which the client reaches the service.
        host: &'a str,
    },
    /// A complete principal. Without a realm, it is in the default realm.
    Principal(&'a str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Establishing,
    /// The server has sent its last context token, and awaits the client's empty response.
    Confirming,
    Negotiating,
    Complete,
    Failed,
}

fn protocol_error(message: &str) -> Error {
    Error::new(ErrorKind::Rejected, message)
}

/// The client's side of one exchange.
#[derive(Debug)]
pub struct Client {
    context: Context,
    phase: Phase,
}

impl Client {
    /// Starts an exchange, and returns it with the first token. Only this step may block on the KDC.
    ///
    /// # Errors
    /// When the login fails, or the KDC issues no ticket for the service.
    pub fn start(login: &Login, target: Target<'_>) -> Result<(Self, Vec<u8>)> {
        // Start one exchange at a time, because a renewal replaces the tickets in the cache that all
        // exchanges of a login share.
        static TICKET_CACHES: Mutex<()> = Mutex::new(());
        let _guard = TICKET_CACHES.lock();

        let credential = login.client_credential()?;
        let (name, display_name) = match target {
            Target::HostBased { service, host } => {
                (Name::host_based(service, host)?, format!("{service}/{host}"))
            }
            Target::Principal(principal) => (Name::principal(principal)?, principal.to_owned()),
        };
        let mut context = Context::new(credential, Some(name));
        let step = context.step(&[]).map_err(|error| {
            error.context(
                &format!("cannot get a Kerberos ticket for {display_name} as {login}"),
                "check the service name, the server's host name, and that the credentials have not expired",
            )
        })?;
        Ok((Self { context, phase: Phase::Establishing }, step.token))
    }

    /// Handles the server's token, and returns the response, which must be sent even if it is empty.
    ///
    /// # Errors
    /// When the server does not prove its identity, or requires a security layer.
    pub fn respond(&mut self, token: &[u8]) -> Result<Vec<u8>> {
        match std::mem::replace(&mut self.phase, Phase::Failed) {
            Phase::Establishing => {
                let step = self.context.step(token)?;
                self.phase = if step.is_established { Phase::Negotiating } else { Phase::Establishing };
                Ok(step.token)
            }
            Phase::Negotiating => {
                let offer = self.context.unwrap(token)?;
                if offer.len() != NO_SECURITY_LAYER.len() || offer[0] & NO_SECURITY_LAYER[0] == 0 {
                    return Err(protocol_error("the server requires a SASL security layer; use TLS instead"));
                }
                let selection = self.context.wrap(&NO_SECURITY_LAYER)?;
                self.phase = Phase::Complete;
                Ok(selection)
            }
            _ => Err(protocol_error("the server sent a GSSAPI token after the exchange had ended")),
        }
    }

    /// Whether the client has produced its last token. The server then only reports success or failure.
    pub fn is_complete(&self) -> bool {
        self.phase == Phase::Complete
    }
}

/// The server's reaction to a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerStep {
    /// The exchange continues with this token.
    Challenge(Vec<u8>),
    /// The client is authenticated.
    Authenticated {
        /// The client's principal, with its realm.
        client: String,
        /// The principal that the client's ticket was issued for.
        service: String,
    },
}

/// The server's side of one exchange. It reads the keytab, but never contacts the KDC.
#[derive(Debug)]
pub struct Server {
    context: Context,
    phase: Phase,
}

impl Server {
    /// Starts an exchange with the keytab's current keys.
    ///
    /// # Errors
    /// When the keytab is unreadable or lacks the principal.
    pub fn new(login: &Login) -> Result<Self> {
        Ok(Self { context: Context::new(login.service_credential()?, None), phase: Phase::Establishing })
    }

    /// Whether a client's first token is a GSSAPI token (RFC 2743, 3.1), as opposed to a token of another
    /// SASL mechanism.
    pub fn is_initial_token(token: &[u8]) -> bool {
        token.first() == Some(&0x60)
    }

    /// Handles a client's token.
    ///
    /// # Errors
    /// When the token is invalid, or the client asks to act as another principal.
    pub fn step(&mut self, token: &[u8]) -> Result<ServerStep> {
        match std::mem::replace(&mut self.phase, Phase::Failed) {
            _ if token.len() > MAX_TOKEN_BYTES => {
                Err(protocol_error("the client's GSSAPI token is too long"))
            }
            Phase::Establishing => {
                let step = self.context.step(token)?;
                if step.is_established && step.token.is_empty() {
                    return self.offer_security_layers();
                }
                self.phase = if step.is_established { Phase::Confirming } else { Phase::Establishing };
                Ok(ServerStep::Challenge(step.token))
            }
            Phase::Confirming => self.offer_security_layers(),
            Phase::Negotiating => self.verify_selection(token),
            _ => Err(protocol_error("the client sent a GSSAPI token after the exchange had ended")),
        }
    }

    fn offer_security_layers(&mut self) -> Result<ServerStep> {
        let offer = self.context.wrap(&NO_SECURITY_LAYER)?;
        self.phase = Phase::Negotiating;
        Ok(ServerStep::Challenge(offer))
    }

    fn verify_selection(&mut self, token: &[u8]) -> Result<ServerStep> {
        let selection = self.context.unwrap(token)?;
        let Some(([1, ..], authorization_id)) = selection.split_first_chunk::<4>() else {
            return Err(protocol_error("the client selected a SASL security layer that was not offered"));
        };

        let principals = self.context.principals()?;
        if !authorization_id.is_empty() && authorization_id != principals.client.as_bytes() {
            return Err(protocol_error(&format!("{} may not act as another principal", principals.client)));
        }
        self.phase = Phase::Complete;
        Ok(ServerStep::Authenticated { client: principals.client, service: principals.service })
    }
}
