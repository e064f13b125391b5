//! HTTP Basic authentication: verifies user names and passwords.
//!
//! Invariants: password checks are queued, so that brute-force attempts cannot saturate the machine;
//! `login_throttle` decides the order. Results are cached for a while, so an authenticated client does not
//! queue behind failed attempts, and a repeated wrong password costs nothing.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use ring::hmac;
use ring::rand::SystemRandom;
use tokio::sync::oneshot;

use super::login_throttle::{LoginClient, LoginThrottle, VerificationId};
use super::password::PasswordHash;
use super::users::Users;
use super::{AuthenticationError, User};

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
    /// Cached results with their expiry times, keyed by an HMAC of the name, password and stored hash.
    cache: Mutex<HashMap<[u8; 32], (bool, Instant)>>,
    hmac_key: Option<hmac::Key>,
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
            cache: Mutex::default(),
            // Without a random key, caching is disabled.
            hmac_key: hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).ok(),
        }
    }
}

impl PasswordVerifier {
    /// Authenticates a client by password. `credentials` is `name:password` in Base64.
    pub(super) async fn authenticate(
        &self,
        users: &Users,
        credentials: &str,
        client: IpAddr,
    ) -> Result<User, AuthenticationError> {
        let invalid_credentials = || AuthenticationError::Wrong("Invalid user name or password.".to_owned());
        let decoded = STANDARD.decode(credentials).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let decoded = decoded.ok_or_else(invalid_credentials)?;
        let (name, password) = decoded.split_once(':').ok_or_else(invalid_credentials)?;

        // Verify a dummy hash for an unknown user, who must look like a wrong password even by timing.
        let (role, hash) = match users.password_user(name) {
            Some((role, hash)) => (Some(role), hash.clone()),
            None => (None, PasswordHash::dummy()),
        };

        // The cache key includes the stored hash, so a password change invalidates the entry.
        let cache_key = self.cache_key(&format!("{name}:{password}\n{hash}"));
        let is_valid = match cache_key.and_then(|cache_key| self.cached_result(&cache_key)) {
            Some(cached) => cached,
            None => {
                let name = name.chars().take(MAX_NAME_CHARS).collect();
                let client = LoginClient { address: throttled_address(client), name };
                self.verify_throttled(hash, password.to_owned(), client, cache_key).await?
            }
        };

        match role {
            Some(role) if is_valid => Ok(User { name: name.to_owned(), role }),
            _ => Err(invalid_credentials()),
        }
    }

    async fn verify_throttled(
        &self,
        hash: PasswordHash,
        password: String,
        client: LoginClient,
        cache_key: Option<[u8; 32]>,
    ) -> Result<bool, AuthenticationError> {
        let (permit_sender, permit_receiver) = oneshot::channel();
        self.queue.lock().enqueue(client.clone(), permit_sender, Instant::now());
        grant_next_permit(&self.queue);
        let permit = permit_receiver.await.map_err(|_| AuthenticationError::Busy)?;

        // Check the cache again: a request ahead in the queue may have verified the same credentials.
        if let Some(cached) = cache_key.and_then(|cache_key| self.cached_result(&cache_key)) {
            return Ok(cached);
        }

        // The verification continues if the client disconnects, so the blocking task must own the permit.
        let check = move || {
            let is_valid = hash.is_of(&password);
            permit.0.lock().record_result(&client, is_valid, Instant::now());
            (is_valid, permit)
        };
        let (is_valid, permit) =
            tokio::task::spawn_blocking(check).await.map_err(|_| AuthenticationError::Busy)?;
        if let Some(cache_key) = cache_key {
            self.cache_result(cache_key, is_valid);
        }

        // Release the permit after caching, so that the next request can use the result.
        drop(permit);
        Ok(is_valid)
    }

    fn cache_key(&self, text: &str) -> Option<[u8; 32]> {
        hmac::sign(self.hmac_key.as_ref()?, text.as_bytes()).as_ref().try_into().ok()
    }

    fn cached_result(&self, cache_key: &[u8; 32]) -> Option<bool> {
        let now = Instant::now();
        let mut cache = self.cache.lock();
        let (is_valid, expires_at) = cache.get_mut(cache_key).filter(|(_, expires_at)| *expires_at > now)?;
        // Renew the entry, so that an active client does not queue behind brute-force attempts.
        if *is_valid {
            *expires_at = now + SUCCESS_CACHE_TTL;
        }
        Some(*is_valid)
    }

    fn cache_result(&self, cache_key: [u8; 32], is_valid: bool) {
        let now = Instant::now();
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED_LOGINS {
            cache.retain(|_, (_, expires_at)| *expires_at > now);
        }

        // If the cache is still full, evict only the cached failures, so that brute-force attempts cannot
        // evict successful logins.
        if cache.len() >= MAX_CACHED_LOGINS {
            cache.retain(|_, (is_valid, _)| *is_valid);
        }
        if cache.len() < MAX_CACHED_LOGINS {
            cache.insert(
                cache_key,
                (is_valid, now + if is_valid { SUCCESS_CACHE_TTL } else { FAILURE_CACHE_TTL }),
            );
        }
    }
}

/// Reduces an IPv6 address to its /64 prefix, because one client usually controls the whole prefix.
fn throttled_address(address: IpAddr) -> IpAddr {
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
        self.0.lock().finish(self.1);
        grant_next_permit(&self.0);
    }
}

/// Grants a permit to the next queued request, if one may proceed.
fn grant_next_permit(queue: &Arc<VerificationQueue>) {
    let next = queue.lock().start_next(Instant::now());
    if let Some((id, next)) = next {
        // If the requester is gone, the permit is dropped and so released.
        drop(next.send(VerificationPermit(queue.clone(), id)));
    }
}

#[cfg(test)]
mod tests {
    use super::super::Role;
    use super::*;

    #[test]
    fn valid_credentials_are_accepted_and_cached() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let stored_hash = "$pbkdf2-sha256$1000$c2FsdCtzYWx0$SoqmdMTLvsmM9wUU9DXdbzV85NZuqE3dykxvpqL6bpQ";
        let users: Users = format!("bob:operate:{stored_hash}\n").parse().expect("users");
        let verifier = PasswordVerifier::default();
        let client = IpAddr::from([127, 0, 0, 1]);

        let authenticate = |users: &Users, text: &str| {
            runtime.block_on(verifier.authenticate(users, &STANDARD.encode(text), client))
        };

        let bob = User { name: "bob".into(), role: Role::Operate };
        assert_eq!(authenticate(&users, "bob:open sesame"), Ok(bob.clone()));
        assert!(matches!(authenticate(&users, "bob:open"), Err(AuthenticationError::Wrong(_))));
        assert!(matches!(authenticate(&users, "eve:open sesame"), Err(AuthenticationError::Wrong(_))));
        assert!(matches!(
            runtime.block_on(verifier.authenticate(&users, "%%%", client)),
            Err(AuthenticationError::Wrong(_))
        ));

        // Cached credentials need no permit.
        let (permit, _receiver) = oneshot::channel();
        let client = LoginClient { address: client, name: "bob".into() };
        verifier.queue.lock().enqueue(client, permit, Instant::now());
        assert!(verifier.queue.lock().start_next(Instant::now()).is_some());
        assert_eq!(authenticate(&users, "bob:open sesame"), Ok(bob));
        assert!(matches!(authenticate(&users, "bob:open"), Err(AuthenticationError::Wrong(_))));
    }
}
