//! Handles SASL packets, like Apache's `ZooKeeperServer.processSasl`.

use streamkeeper_diagnostics::warn;
use streamkeeper_zk_client::acl::Id;
use streamkeeper_zk_client::jute::Write;
use streamkeeper_zk_client::proto::{Code, RequestHeader};
use streamkeeper_zk_client::sasl::Service;

use super::Core;
use crate::watch::ConnectionId;

impl Core {
    /// Performs one step of a SASL exchange. On success, the client gets its user's identity, and also
    /// `super` for a super user.
    ///
    /// On failure, the client gets an error and is disconnected, unless `allowSaslFailedClients` lets it stay
    /// unauthenticated. If SASL is not configured, the response has neither an error nor a token, as in
    /// Apache, and grants no identity.
    pub(super) fn handle_sasl(&mut self, id: ConnectionId, header: RequestHeader, token: &[u8]) {
        let authentication = &self.options.authentication;
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let Some(settings) = &authentication.sasl else {
            tracing::info!(peer = %connection.peer, "a client attempted SASL authentication, which is not configured");
            return self.respond_to_sasl(id, header, 0, None);
        };

        let mut exchange = connection.sasl.take().unwrap_or_default();
        let result = exchange.step(Service::CLIENTS, token, &settings.users, || authentication.nonce(id));
        connection.sasl = Some(exchange);
        match result {
            Ok(reply) => {
                if let Some(user) = reply.user {
                    connection.add_id(Id::new("sasl", &user));
                    if settings.super_users.contains(&user) {
                        connection.add_id(Id::new("super", ""));
                    }
                    tracing::info!(peer = %connection.peer, user, "a client authenticated with SASL");
                }
                self.respond_to_sasl(id, header, 0, reply.token.as_deref());
            }
            Err(error) => {
                warn!(NoEffect, peer = %connection.peer, %error, "SASL authentication of a client failed");
                self.counters.auth_failed += 1;
                let required = authentication.requires_sasl();
                if settings.allow_failed && !required {
                    return self.respond_to_sasl(id, header, 0, None);
                }
                let code = if required { Code::SessionClosedRequireSaslAuth } else { Code::AuthFailed };
                self.respond_to_sasl(id, header, code as i32, None);
                self.close(id);
            }
        }
    }

    fn respond_to_sasl(&mut self, id: ConnectionId, header: RequestHeader, err: i32, token: Option<&[u8]>) {
        let mut body = Vec::new();
        body.buffer(token);
        self.reply_after_connect(id, header.xid, err, &body);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use streamkeeper_keeper_database::tree::Tree;
    use streamkeeper_tls::Secret;
    use streamkeeper_zk_client::jute::{Reader, length_as_int};
    use streamkeeper_zk_client::proto::numbers::op;
    use streamkeeper_zk_client::proto::{ConnectRequest, ReplyHeader};
    use streamkeeper_zk_client::sasl::SaslClient;

    use super::super::{CoreOptions, Now, Phase};
    use super::*;
    use crate::authentication::{Authentication, SaslSettings};

    /// A server with these settings, and the connection of a client that has a session.
    fn server(authentication: Authentication) -> (Core, ConnectionId) {
        let options = CoreOptions { authentication, ..CoreOptions::default() };
        let mut core = Core::new(Tree::new(true), BTreeMap::new(), options, Now::default());
        let id = core.open([127, 0, 0, 1].into(), 1, false, &[]);

        let request = ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: 0,
            timeout_ms: 10_000,
            session_id: 0,
            passwd: &[0; 16],
            read_only: Some(false),
        };
        let mut frame = Vec::new();
        request.write(&mut frame);
        core.packet(id, &frame);

        core.take_proposals();
        core.committed(i64::MAX);
        core.output(id).unwrap().clear();
        (core, id)
    }

    fn sasl(users: &[(&str, &str)]) -> SaslSettings {
        let users = users.iter().map(|(user, password)| ((*user).to_owned(), Secret((*password).to_owned())));
        SaslSettings { users: users.collect(), super_users: vec!["super".to_owned()], allow_failed: false }
    }

    /// Sends a token. Returns the response's error code and token, and whether the connection is still open.
    fn send(core: &mut Core, id: ConnectionId, token: &[u8]) -> (i32, Option<Vec<u8>>, bool) {
        let mut frame = Vec::new();
        frame.int(7);
        frame.int(op::SASL);
        frame.buffer(Some(token));
        core.packet(id, &frame);

        let out = std::mem::take(core.output(id).unwrap());
        let mut reader = Reader::new(&out);
        assert_eq!(reader.int().unwrap(), length_as_int(out.len() - 4));
        let header = ReplyHeader::read(&mut reader).unwrap();
        assert_eq!((header.xid, header.zxid), (7, 0));
        let token = reader.buffer().unwrap().map(<[u8]>::to_vec);
        assert!(reader.is_empty());
        (header.err, token, core.connection(id).unwrap().phase == Phase::Open)
    }

    /// Runs a full SASL exchange, and returns the last response.
    fn authenticate(
        core: &mut Core,
        id: ConnectionId,
        user: &str,
        password: &str,
    ) -> (i32, Option<Vec<u8>>, bool) {
        let (err, challenge, open) = send(core, id, b"");
        assert_eq!((err, open), (0, true));
        let mut client = SaslClient::new(user, password);
        let response = client.respond(&challenge.unwrap(), "cnonce").unwrap();
        let reply = send(core, id, &response);
        if let (_, Some(token), _) = &reply {
            client.finish(token).unwrap();
        }
        reply
    }

    fn ids(core: &Core, id: ConnectionId) -> Vec<Id> {
        core.connection(id).unwrap().ids[1..].to_vec()
    }

    #[test]
    fn successful_sasl_exchange_grants_the_user_identity() {
        let settings = sasl(&[("bob", "pw"), ("super", "s")]);
        let authentication = Authentication { sasl: Some(settings), ..Authentication::default() };
        let (mut core, id) = server(authentication.clone());
        let (err, token, open) = authenticate(&mut core, id, "bob", "pw");
        assert_eq!((err, token.is_some(), open), (0, true, true));
        assert_eq!(ids(&core, id), [Id::new("sasl", "bob")]);
        // A connection cannot authenticate with SASL a second time.
        assert_eq!(send(&mut core, id, b""), (Code::AuthFailed as i32, None, false));

        let (mut core, id) = server(authentication);
        authenticate(&mut core, id, "super", "s");
        assert_eq!(ids(&core, id), [Id::new("sasl", "super"), Id::new("super", "")]);
    }

    #[test]
    fn failed_sasl_exchange_closes_connection_unless_failures_are_allowed() {
        let settings = sasl(&[("bob", "pw")]);
        for (allow_failed, required, expected) in [
            (false, false, (Code::AuthFailed as i32, None, false)),
            (true, false, (0, None, true)),
            (false, true, (Code::SessionClosedRequireSaslAuth as i32, None, false)),
            (true, true, (Code::SessionClosedRequireSaslAuth as i32, None, false)),
        ] {
            let authentication = Authentication {
                sasl: Some(SaslSettings { allow_failed, ..settings.clone() }),
                enforced_schemes: if required { vec!["sasl".to_owned()] } else { vec![] },
                ..Authentication::default()
            };
            let (mut core, id) = server(authentication);
            assert_eq!(authenticate(&mut core, id, "bob", "wrong"), expected, "{allow_failed} {required}");
            assert_eq!(ids(&core, id), []);
        }
    }

    #[test]
    fn unconfigured_sasl_returns_neither_error_nor_token() {
        // The expected response was recorded from ZooKeeper 3.9.4 without a JAAS configuration.
        let (mut core, id) = server(Authentication::default());
        assert_eq!(send(&mut core, id, b""), (0, None, true));
        assert_eq!(ids(&core, id), []);
    }
}
