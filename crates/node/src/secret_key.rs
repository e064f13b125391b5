//! Provides the key that encrypts passwords in SQL when the environment has none, so that ZooKeeper's files
//! and savepoints contain only ciphertext.
//!
//! `standalone` generates a key and stores it in its data directory, so that a moved directory stays
//! readable. Hosts with a shared secret derive the key from it. The first key in the file encrypts, and all
//! of them decrypt, which allows key rotation.

use std::path::Path;

use streamkeeper_cluster::config::{HOSTS_SECRET, hosts_secret};
use streamkeeper_coordination::config::secret::{KEY_FILE_ENV, Key, Plain, Sharing, is_in_environment};
use streamkeeper_dataflow::config::Config;
use streamkeeper_files::private;

use crate::roles::Error;
use crate::znode_acls::secret;

/// The prefix of the warning from a process that has no key.
pub const NO_SECRET_KEY: &str = "There is no key for passwords in SQL";

/// The name of the key file in the data directory.
const FILE: &str = "secret-key";

/// Sets up the key of a process with its own data directory. Unless it is the whole cluster (`is_alone`),
/// other hosts must be able to decrypt its data, so it encrypts nothing without a shared secret.
pub(crate) fn of_directory(directory: &Path, shared: Option<&Plain>, is_alone: bool) -> Result<(), Error> {
    let path = directory.join(FILE);
    let wrong = |reason: &dyn std::fmt::Display| {
        Error::Configuration(format!(
            "cannot use the key file for passwords in SQL, {}: {reason}",
            path.display()
        ))
    };
    let read = || match std::fs::read_to_string(&path) {
        Ok(keys) => Ok(Some(keys)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(wrong(&error)),
    };
    let keys = match (read()?, shared.map(derived)) {
        (known, Some(key)) => {
            let known = known.unwrap_or_default();
            let is_first = known.split_whitespace().next() == Some(key.expose());
            let keys = if is_first { known } else { format!("{}\n{known}", key.expose()) };
            if !is_first {
                private::write(&path, keys.as_bytes()).map_err(|error| wrong(&error))?;
            }
            keys
        }
        (Some(known), None) => known,
        (None, None) if is_in_environment() || !is_alone => return Ok(()),
        (None, None) => {
            let key = format!("{}{}\n", secret()?, secret()?);
            private::write_new(&path, key.as_bytes()).map_err(|error| wrong(&error))?;
            read()?.unwrap_or(key)
        }
    };
    let sharing = match (shared, is_alone) {
        (Some(_), _) => Sharing::Shared,
        (None, true) => Sharing::Alone,
        (None, false) => Sharing::Unknown,
    };
    Key::give(keys, sharing).map_err(|error| wrong(&error))
}

/// Sets up the key that all processes of the cluster must share. Returns a warning if there is none.
pub(crate) fn of_process(config: &Config) -> Result<Option<String>, Error> {
    let wrong = |error: &dyn std::fmt::Display| Error::Configuration(error.to_string());
    if let Some(shared) = hosts_secret(config).map_err(|error| wrong(&error))? {
        let key = derived(&shared).expose().to_owned();
        Key::give(key, Sharing::Shared).map_err(|error| wrong(&error))?;
        return Ok(None);
    }
    Ok((!is_in_environment()).then(|| {
        format!(
            "{NO_SECRET_KEY}: they are stored in plain text in ZooKeeper and in savepoints. Set \
             {KEY_FILE_ENV} to a file with the same key for all JobManagers and TaskManagers, or set \
             {HOSTS_SECRET} (docs/security.md, Passwords in SQL)."
        )
    }))
}

fn derived(shared: &Plain) -> Plain {
    shared.derived("key for passwords in SQL")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_generated_once_and_new_secret_takes_precedence() {
        let directory = tempfile::tempdir().expect("a directory");
        let read = || std::fs::read_to_string(directory.path().join(FILE)).expect("there");
        of_directory(directory.path(), None, false).expect("none");
        assert!(!directory.path().join(FILE).exists(), "other hosts would not have it");
        of_directory(directory.path(), None, true).expect("made");
        let first = read();
        of_directory(directory.path(), None, true).expect("there");
        assert_eq!((read(), first.trim().len()), (first.clone(), 64));
        for _ in 0..2 {
            of_directory(directory.path(), Some(&Plain::new("a secret of all hosts")), false).expect("added");
            assert!(read().ends_with(&format!("\n{first}")) && read().lines().count() == 2, "{}", read());
        }
        std::fs::write(directory.path().join(FILE), "broken").expect("written");
        let told = of_directory(directory.path(), None, true).expect_err("it is no key").to_string();
        assert!(told.contains("secret-key") && !told.contains("broken"), "{told}");
    }
}
