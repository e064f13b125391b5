//! The cryptographic algorithms of every TLS connection.

use rustls::crypto::CryptoProvider;

#[expect(deprecated, reason = "post-quantum algorithms need aws-lc, a second library of C beside `ring`")]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
