//! Authorizes the AdminServer's `snapshot` and `restore` commands, which read or replace all znodes and
//! bypass the ACLs below the root.
//!
//! Apache ZooKeeper requires only all permissions on `/`, which is usually open to everyone, and accepts any
//! user name. Here that suffices only for local clients, and only while no znode has a restrictive ACL. All
//! other clients must authenticate as a user that the server knows.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};

use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use streamkeeper_net::http::ClientCertificate;
use streamkeeper_zk_client::acl::{Acls, Id, perms};
use streamkeeper_zk_client::proto::Code;

use crate::access::Access;
use crate::authentication::Authentication;
use crate::core::Core;

/// The remedy that is shown to a rejected client.
const AUTHENTICATION_HINT: &str = "authenticate as the super user (DigestAuthenticationProvider.superDigest), as a SASL user \
 (Authorization: sasl USER:PASSWORD), with a client certificate (admin.needClientAuth), or as a user \
 that the ACL of / lists";

const ALL_PERMISSIONS: [i32; 5] = [perms::READ, perms::WRITE, perms::CREATE, perms::DELETE, perms::ADMIN];

/// The identities that a client has through its connection.
pub(super) struct Client {
    /// The client's IP address and certificate subject.
    ids: Vec<Id>,
    /// Whether the client is on this machine.
    is_local: bool,
}

impl Client {
    fn new(address: Option<IpAddr>, certificate: Option<&ClientCertificate>, headers: &HeaderMap) -> Self {
        let certificate_ids = certificate
            .map(|ClientCertificate(der)| crate::tls::identities(Some(std::slice::from_ref(der)), None));
        // Treat a proxied request as remote, because a local proxy may be forwarding it for a remote client.
        let is_proxy = headers.contains_key(header::FORWARDED) || headers.contains_key("x-forwarded-for");
        let address = address.map(|address| address.to_canonical());
        Client {
            ids: address
                .map(|address| Id::new("ip", &address.to_string()))
                .into_iter()
                .chain(certificate_ids.into_iter().flatten())
                .collect(),
            is_local: address.is_some_and(|address| address.is_loopback()) && !is_proxy,
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Client {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let peer = parts.extensions.get::<ConnectInfo<SocketAddr>>();
        let address = peer.map(|ConnectInfo(peer)| peer.ip());
        Ok(Client::new(address, parts.extensions.get::<ClientCertificate>(), &parts.headers))
    }
}

/// Why a request was not authenticated or authorized.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AuthFailure {
    /// The credentials are wrong, or the scheme is unavailable.
    Unauthenticated,
    /// The client's identities lack the required permissions.
    Unauthorized(String),
}

/// Authenticates and authorizes the client that sent `Authorization: <authorization>`.
pub(super) fn authorize(core: &Core, client: &Client, authorization: &str) -> Result<(), AuthFailure> {
    let Access { skip_acl, .. } = core.options().access;
    let mut words = authorization.split(' ');
    let scheme = words.next().unwrap_or_default();
    let credentials = words.next().unwrap_or_default();
    let ids = authenticate(&core.options().authentication, scheme, credentials, &client.ids)?;

    let root = core.tree().get("/").ok_or(AuthFailure::Unauthenticated)?;
    let access = &core.options().access;
    let grants_all =
        |acls: &Acls| ALL_PERMISSIONS.into_iter().all(|perm| access.check(acls, perm, &ids).is_ok());
    let reject = |why: &str| Err(AuthFailure::Unauthorized(format!("Not authorized{why}")));
    if !grants_all(root.acls()) {
        return reject("");
    }

    let explicit_acls: Acls = root.acls().iter().filter(|acl| !acl.id.is_anyone()).cloned().collect();
    let is_granted_explicitly = !explicit_acls.is_empty() && grants_all(&explicit_acls);
    // A verified client certificate authenticates the client, even if the `Authorization` header uses another
    // scheme.
    let is_verified_user =
        ids.iter().chain(&client.ids).any(|id| matches!(&*id.scheme, "super" | "sasl" | "x509"));
    match skip_acl || is_granted_explicitly || is_verified_user {
        true => Ok(()),
        false if !client.is_local => reject(&format!(": remote clients must {AUTHENTICATION_HINT}")),
        false if core.tree().has_private_znodes() => {
            reject(&format!(": some znodes have restrictive ACLs; {AUTHENTICATION_HINT}"))
        }
        false => Ok(()),
    }
}

/// Authenticates as on client connections. For `sasl`, the credentials are a user and a plaintext password.
fn authenticate(
    settings: &Authentication,
    scheme: &str,
    credentials: &str,
    ids: &[Id],
) -> Result<Vec<Id>, AuthFailure> {
    if scheme != "sasl" {
        return settings
            .authenticate(scheme, credentials.as_bytes(), ids)
            .map_err(|_: Code| AuthFailure::Unauthenticated);
    }

    let (user, password) = credentials.split_once(':').ok_or(AuthFailure::Unauthenticated)?;
    let sasl = settings.sasl.as_ref().ok_or(AuthFailure::Unauthenticated)?;
    let stored_password = sasl.users.get(user).ok_or(AuthFailure::Unauthenticated)?;
    if !streamkeeper_zk_client::sasl::equal(stored_password.0.as_bytes(), password.as_bytes()) {
        return Err(AuthFailure::Unauthenticated);
    }

    let super_id = sasl.super_users.iter().any(|super_user| super_user == user).then(|| Id::new("super", ""));
    Ok(super_id.into_iter().chain([Id::new("sasl", user)]).collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use streamkeeper_keeper_database::tree::Tree;
    use streamkeeper_keeper_database::txn::{CreateKind, CreateTxn, Txn, TxnHeader};
    use streamkeeper_tls::Secret;
    use streamkeeper_zk_client::acl::{Acl, OPEN_ACL_UNSAFE, READ_ACL_UNSAFE};

    use super::*;
    use crate::authentication::SaslSettings;
    use crate::core::{CoreOptions, Now};

    /// Sends this `Authorization` header from a local and a remote client, and returns whether each is
    /// authorized. One znode of the tree has the given ACL.
    fn authorize_local_and_remote(acls: &Acls, authorization: &str) -> (bool, bool) {
        let authentication = Authentication {
            super_digest: Some("super:g9oN2HttPfn8MMWJZ2r45Np/LIA=".to_owned()),
            sasl: Some(SaslSettings {
                users: BTreeMap::from([("ann".to_owned(), Secret("pw".to_owned()))]),
                ..SaslSettings::default()
            }),
            ..Authentication::default()
        };

        let mut tree = Tree::new(true);
        let create = CreateTxn {
            kind: CreateKind::Plain,
            path: "/a".into(),
            data: None,
            acl: acls.clone(),
            ephemeral: false,
            parent_cversion: 1,
        };
        tree.apply(&TxnHeader { client_id: 7, cxid: 0, zxid: 1, time_ms: 1 }, Txn::Create(create), |_| {});

        let options = CoreOptions { authentication, ..CoreOptions::default() };
        let core = Core::new(tree, BTreeMap::new(), options, Now::default());

        let from = |address: [u8; 4], header: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            if let Some(name) = header {
                headers.insert(name, "1.2.3.4".parse().unwrap());
            }
            authorize(&core, &Client::new(Some(address.into()), None, &headers), authorization).is_ok()
        };

        assert_eq!(from([127, 0, 0, 1], Some("x-forwarded-for")), from([10, 0, 0, 1], None));
        (from([127, 0, 0, 1], None), from([10, 0, 0, 1], None))
    }

    #[test]
    fn unverified_user_is_authorized_only_if_local_and_no_znode_is_private() {
        let private: Acls = [Acl { perms: 31, id: Id::new("digest", "bob:x") }].into_iter().collect();
        let hidden: Acls =
            [Acl { perms: perms::WRITE, id: Id::new("world", "anyone") }].into_iter().collect();
        for unverified in ["digest a:b", "ip -"] {
            assert_eq!(
                authorize_local_and_remote(&OPEN_ACL_UNSAFE, unverified),
                (true, false),
                "{unverified}"
            );
            assert_eq!(
                authorize_local_and_remote(&READ_ACL_UNSAFE, unverified),
                (true, false),
                "{unverified}"
            );
            assert_eq!(authorize_local_and_remote(&private, unverified), (false, false), "{unverified}");
            assert_eq!(authorize_local_and_remote(&hidden, unverified), (false, false), "{unverified}");
        }
        for known in ["digest super:superpw", "sasl ann:pw"] {
            assert_eq!(authorize_local_and_remote(&private, known), (true, true), "{known}");
        }
        for wrong in ["sasl ann:x", "sasl bob:pw", "sasl", "", "world anyone", "super -", "x509 -"] {
            assert_eq!(authorize_local_and_remote(&OPEN_ACL_UNSAFE, wrong), (false, false), "{wrong}");
        }
    }
}
