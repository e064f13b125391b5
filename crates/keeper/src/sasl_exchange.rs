//! The server's side of a SASL exchange, with a client or with another member. The peer's first token
//! selects the mechanism, so a server with both a keytab and passwords accepts both.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use streamkeeper_kerberos::sasl::{Server as GssapiServer, ServerStep};
use streamkeeper_tls::Secret;
use streamkeeper_zk_client::kerberos::Kerberos;
use streamkeeper_zk_client::sasl::{SaslServer, Service};

/// The state of one exchange. A failed or completed exchange rejects further tokens.
#[derive(Debug, Default)]
pub(crate) enum SaslExchange {
    #[default]
    New,
    DigestMd5(SaslServer),
    Gssapi(GssapiServer, Arc<Kerberos>),
}

/// The server's response to a token.
pub(crate) struct SaslReply {
    /// The token for the peer. It is `None` when GSSAPI completes, which is how Java's client detects that.
    pub(crate) token: Option<Vec<u8>>,
    /// The peer's identity, once it is authenticated.
    pub(crate) user: Option<String>,
}

impl SaslExchange {
    /// Handles the peer's token. `nonce` must return a fresh, unpredictable value.
    pub(crate) fn step(
        &mut self,
        service: Service,
        token: &[u8],
        users: &BTreeMap<String, Secret>,
        nonce: impl FnOnce() -> String,
    ) -> io::Result<SaslReply> {
        match self {
            Self::New => {
                *self = match Kerberos::find(users) {
                    Some(kerberos) if GssapiServer::is_initial_token(token) => {
                        Self::Gssapi(GssapiServer::new(&kerberos.login)?, kerberos)
                    }
                    _ => Self::DigestMd5(SaslServer::default()),
                };
                self.step(service, token, users, nonce)
            }
            Self::DigestMd5(server) => {
                let response = server.step_for(service, token, users, nonce).map_err(io::Error::other)?;
                Ok(SaslReply { token: Some(response.token), user: response.user })
            }
            Self::Gssapi(server, kerberos) => match server.step(token)? {
                ServerStep::Challenge(token) => Ok(SaslReply { token: Some(token), user: None }),
                ServerStep::Authenticated { client, service } => {
                    let user = kerberos.identity(&client, &service).ok_or_else(|| {
                        io::Error::other(format!(
                            "the principal {client} does not name the host of a `server.` line"
                        ))
                    })?;
                    Ok(SaslReply { token: None, user: Some(user) })
                }
            },
        }
    }
}
