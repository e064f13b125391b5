//! HTTP Basic authentication: verifies user names and passwords.
//!
//! Invariants: password checks are queued, so that brute-force attempts cannot saturate the machine;
//! `login_throttle` decides the order. Results are cached for a while, so an authenticated client does not
//! queue behind failed attempts, and a repeated wrong password costs nothing.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use ring::rand::SystemRandom;
use tokio::sync::oneshot;

use super::login_throttle::{LoginClient, LoginThrottle, VerificationId};
use super::password::PasswordHash;
use super::users::Users;
use super::{AuthenticationError, User};
use streamkeeper_cluster_common::lock::lock;

/// Maximum number of cached verification results.
const MAX_CACHED_LOGINS: usize = 1_000;

/// Throttling considers only this many characters of a user name.
const MAX_NAME_CHARS: usize = 100;

/// How long a correct password stays cached after its last use.
const SUCCESS_CACHE_TTL: Duration = Duration::from_secs(300);
const FAILURE_CACHE_TTL: Duration = Duration::from_secs(30);

/// Verifies passwords through a throttled queue, and caches the results.
pub(super) struct PasswordVerifier {
    queue: Arc<VerificationQueue>,
    /// Cached results with their expiry times, keyed by an HMAC of name and password under a secret key.
    known: Mutex<HashMap<[u8; 32], (bool, Instant)>>,
    key: Option<hmac::Key>,
}

impl std::fmt::Debug for PasswordVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Logins")
    }
}

impl Default for PasswordVerifier {
    fn default() -> Self {
        Self {
            queue: Arc::default(),
            known: Mutex::default(),
            // Without a random key, caching is disabled.
            key: hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).ok(),
        }
    }
}

impl PasswordVerifier {
    /// Authenticates a client by password. `proof` is `name:password` in Base64.
    pub(super) async fn judge(
        &self,
        users: &Users,
        proof: &str,
        client: IpAddr,
    ) -> Result<User, AuthenticationError> {
        let wrong = || AuthenticationError::Wrong("Invalid user name or password.".to_owned());
        let plain = STANDARD.decode(proof).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let plain = plain.ok_or_else(wrong)?;
        let (name, password) = plain.split_once(':').ok_or_else(wrong)?;
        // An unknown user must be indistinguishable from a wrong password, even by timing.
        let (role, hashed) = match users.of_password(name) {
            Some((role, hashed)) => (Some(role), hashed.clone()),
            None => (None, PasswordHash::of_nobody()),
        };
        // The cache key includes the stored hash, so a password change invalidates the entry.
        let sum = self.sum(&format!("{name}:{password}\n{hashed}"));
        let is_right = match sum.and_then(|sum| self.recall(&sum)) {
            Some(known) => known,
            None => {
                let name = name.chars().take(MAX_NAME_CHARS).collect();
                let client = LoginClient { address: network(client), name };
                self.check(hashed, password.to_owned(), client, sum).await?
            }
        };
        match role.filter(|_| is_right) {
            Some(role) => Ok(User { name: name.to_owned(), role }),
            None => Err(wrong()),
        }
    }

    async fn check(
        &self,
        hashed: PasswordHash,
        password: String,
        client: LoginClient,
        sum: Option<[u8; 32]>,
    ) -> Result<bool, AuthenticationError> {
        let (turn, comes) = oneshot::channel();
        lock(&self.queue).join(client.clone(), turn, Instant::now());
        call_next(&self.queue);
        let turn = comes.await.map_err(|_| AuthenticationError::Busy)?;
        // A request ahead in the queue may have verified the same credentials.
        if let Some(known) = sum.and_then(|sum| self.recall(&sum)) {
            return Ok(known);
        }
        // The verification continues if the client disconnects, so it holds the permit.
        let check = move || {
            let is_right = hashed.is_of(&password);
            lock(&turn.0).learn(&client, is_right, Instant::now());
            (is_right, turn)
        };
        let (is_right, turn) =
            tokio::task::spawn_blocking(check).await.map_err(|_| AuthenticationError::Busy)?;
        sum.into_iter().for_each(|sum| self.remember(sum, is_right));
        // Release the permit after caching, so that the next request can use the result.
        drop(turn);
        Ok(is_right)
    }

    fn sum(&self, text: &str) -> Option<[u8; 32]> {
        hmac::sign(self.key.as_ref()?, text.as_bytes()).as_ref().try_into().ok()
    }

    fn recall(&self, sum: &[u8; 32]) -> Option<bool> {
        let now = Instant::now();
        let mut known = lock(&self.known);
        let (is_right, until) = known.get_mut(sum).filter(|(_, until)| *until > now)?;
        // Renew the entry, so that an active client does not queue behind brute-force attempts.
        if *is_right {
            *until = now + SUCCESS_CACHE_TTL;
        }
        Some(*is_right)
    }

    fn remember(&self, sum: [u8; 32], is_right: bool) {
        let now = Instant::now();
        let mut known = lock(&self.known);
        if known.len() >= MAX_CACHED_LOGINS {
            known.retain(|_, (_, until)| *until > now);
        }
        // Failed attempts must not evict successful ones.
        if known.len() >= MAX_CACHED_LOGINS {
            known.retain(|_, (is_right, _)| *is_right);
        }
        if known.len() < MAX_CACHED_LOGINS {
            known.insert(sum, (is_right, now + if is_right { SUCCESS_CACHE_TTL } else { FAILURE_CACHE_TTL }));
        }
    }
}

/// Reduces an IPv6 address to its /64 prefix, because one client controls all of it.
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        address => address,
    }
}

type VerificationQueue = Mutex<LoginThrottle<oneshot::Sender<VerificationPermit>>>;

/// A permit to verify one password. Dropping it admits the next waiting request.
struct VerificationPermit(Arc<VerificationQueue>, VerificationId);

impl Drop for VerificationPermit {
    fn drop(&mut self) {
        lock(&self.0).done(self.1);
        call_next(&self.0);
    }
}

/// Grants a permit to the next queued request, if one may proceed.
fn call_next(queue: &Arc<VerificationQueue>) {
    let next = lock(queue).next(Instant::now());
    if let Some((number, next)) = next {
        // If the requester is gone, the permit is dropped and so released.
        drop(next.send(VerificationPermit(queue.clone(), number)));
    }
}

#[cfg(test)]
mod tests {
    use super::super::Role;
    use super::*;

    #[test]
    fn valid_credentials_are_accepted_and_cached() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let kept = "$pbkdf2-sha256$1000$c2FsdCtzYWx0$SoqmdMTLvsmM9wUU9DXdbzV85NZuqE3dykxvpqL6bpQ";
        let users: Users = format!("bob:operate:{kept}\n").parse().expect("users");
        let logins = PasswordVerifier::default();
        let client = IpAddr::from([127, 0, 0, 1]);
        let judge =
            |users: &Users, text: &str| runtime.block_on(logins.judge(users, &STANDARD.encode(text), client));
        let bob = User { name: "bob".into(), role: Role::Operate };
        assert_eq!(judge(&users, "bob:open sesame"), Ok(bob.clone()));
        assert!(matches!(judge(&users, "bob:open"), Err(AuthenticationError::Wrong(_))));
        assert!(matches!(judge(&users, "eve:open sesame"), Err(AuthenticationError::Wrong(_))));
        assert!(matches!(
            runtime.block_on(logins.judge(&users, "%%%", client)),
            Err(AuthenticationError::Wrong(_))
        ));
        // Cached credentials need no permit.
        let (turn, _comes) = oneshot::channel();
        let client = LoginClient { address: client, name: "bob".into() };
        lock(&logins.queue).join(client, turn, Instant::now());
        assert!(lock(&logins.queue).next(Instant::now()).is_some());
        assert_eq!(judge(&users, "bob:open sesame"), Ok(bob));
        assert!(matches!(judge(&users, "bob:open"), Err(AuthenticationError::Wrong(_))));
    }
}
