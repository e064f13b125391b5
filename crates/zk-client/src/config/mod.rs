//! ZooKeeper client settings, and the parsers that they share with the server's `zoo.cfg`.
//!
//! - [`ClientSettings`]: TLS and SASL settings, under the keys of Apache ZooKeeper's client
//! - [`properties`], [`jaas`]: the syntax of Java properties files and JAAS login configurations
//! - `settings`: untyped values with their origin
//! - `security`: reads key stores and SASL credentials from those values

mod client;
mod error;
pub mod jaas;
pub mod properties;
pub mod security;
pub mod settings;

use std::path::Path;

pub use self::client::ClientSettings;
pub use self::error::{ConfigError, InvalidValue, Result, Warning};
pub use self::settings::Origin;

/// Reads a configuration file, without validating its text. `what` names the file in the error.
pub fn read_file(what: &'static str, path: &Path) -> Result<Vec<u8>> {
    let bytes =
        std::fs::read(path).map_err(|source| ConfigError::Read { what, path: path.to_owned(), source })?;
    Ok(streamkeeper_text::to_utf8(&bytes))
}
