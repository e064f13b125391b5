//! Provides the key that encrypts passwords in SQL when the environment has none, so that ZooKeeper's files
//! and savepoints contain only ciphertext.
//!
//! `standalone` generates a key and stores it in its data directory, so that a moved directory stays
//! readable. Hosts with a shared secret derive the key from that secret. The first key in the key file
//! encrypts, and every key in it can decrypt, which allows key rotation.

use std::path::Path;

use streamkeeper_cluster::config::{HOSTS_SECRET, hosts_secret};
use streamkeeper_cluster_common::process_warning::{ProcessRisk, ProcessWarning};
use streamkeeper_coordination::config::secret::{KEY_FILE_ENV, Key, Plain, Sharing, is_in_environment};
use streamkeeper_dataflow::config::Config;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_files::private;

use crate::roles::Error;
use crate::znode_acls::random_secret;

/// The name of the key file in the data directory.
const KEY_FILE_NAME: &str = "secret-key";

/// Sets up the encryption key of a process that has its own data directory. `is_alone` is true if the process
/// is the whole cluster. Otherwise other hosts must be able to decrypt the data, so the process encrypts
/// nothing without a shared secret.
pub(crate) fn init_from_directory(
    directory: &Path,
    shared_secret: Option<&Plain>,
    is_alone: bool,
) -> Result<(), Error> {
    let path = directory.join(KEY_FILE_NAME);
    let key_error = |reason: &dyn std::fmt::Display| {
        Error::Configuration(format!(
            "cannot use the key file for passwords in SQL, {}: {reason}",
            path.display()
        ))
    };
    let read_key_file = || match std::fs::read_to_string(&path) {
        Ok(keys) => Ok(Some(keys)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(key_error(&error)),
    };

    let keys = match (read_key_file()?, shared_secret.map(derive_key)) {
        (stored, Some(key)) => {
            let stored = stored.unwrap_or_default();
            let is_first = stored.split_whitespace().next() == Some(key.expose());
            let keys = if is_first { stored } else { format!("{}\n{stored}", key.expose()) };
            if !is_first {
                private::write(&path, keys.as_bytes()).map_err(|error| key_error(&error))?;
            }
            keys
        }
        (Some(stored), None) => stored,
        (None, None) if is_in_environment() || !is_alone => return Ok(()),
        (None, None) => {
            let key = format!("{}{}\n", random_secret()?, random_secret()?);
            private::write_new(&path, key.as_bytes()).map_err(|error| key_error(&error))?;
            read_key_file()?.unwrap_or(key)
        }
    };

    let sharing = match (shared_secret, is_alone) {
        (Some(_), _) => Sharing::Shared,
        (None, true) => Sharing::Alone,
        (None, false) => Sharing::Unknown,
    };
    Key::give(keys, sharing).map_err(|error| key_error(&error))
}

/// Sets up the encryption key of a process that stores no passwords.
pub(crate) fn init_transient() -> Result<(), Error> {
    let key = format!("{}{}", random_secret()?, random_secret()?);
    Key::give(key, Sharing::Alone).map_err(Error::configuration)
}

/// Sets up the encryption key that all processes of the cluster must share. Returns a warning if there is no
/// key.
pub(crate) fn init_from_config(config: &Config) -> Result<Option<ProcessWarning>, Error> {
    let key_error = |error: &dyn std::fmt::Display| Error::Configuration(error.to_string());
    if let Some(shared_secret) = hosts_secret(config).map_err(|error| key_error(&error))? {
        let key = derive_key(&shared_secret).expose().to_owned();
        Key::give(key, Sharing::Shared).map_err(|error| key_error(&error))?;
        return Ok(None);
    }
    Ok((!is_in_environment()).then(|| {
        ProcessRisk::NoSecretKey.warning(
            WarningKind::NoEffect,
            format!(
                "There is no key for passwords in SQL: tables and jobs with secrets are rejected. Set \
             {KEY_FILE_ENV} to a file with the same key for all JobManagers and TaskManagers, or set \
             {HOSTS_SECRET} (docs/security.md, Passwords in SQL)."
            ),
        )
    }))
}

fn derive_key(shared_secret: &Plain) -> Plain {
    shared_secret.derived("key for passwords in SQL")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_generated_once_and_new_secret_takes_precedence() {
        let directory = tempfile::tempdir().expect("temp dir should be created");
        let read = || {
            std::fs::read_to_string(directory.path().join(KEY_FILE_NAME)).expect("file should be readable")
        };
        init_from_directory(directory.path(), None, false).expect("key setup should succeed");
        assert!(
            !directory.path().join(KEY_FILE_NAME).exists(),
            "no key should be generated that other hosts lack"
        );

        init_from_directory(directory.path(), None, true).expect("key setup should succeed");
        let first = read();
        init_from_directory(directory.path(), None, true).expect("key setup should succeed");
        assert_eq!((read(), first.trim().len()), (first.clone(), 64));

        for _ in 0..2 {
            init_from_directory(directory.path(), Some(&Plain::new("a secret of all hosts")), false)
                .expect("key setup should succeed");
            assert!(read().ends_with(&format!("\n{first}")) && read().lines().count() == 2, "{}", read());
        }

        std::fs::write(directory.path().join(KEY_FILE_NAME), "broken").expect("file should be written");
        let message = init_from_directory(directory.path(), None, true)
            .expect_err("invalid key file should be rejected")
            .to_string();
        assert!(message.contains("secret-key") && !message.contains("broken"), "{message}");
    }
}
