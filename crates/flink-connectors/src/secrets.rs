//! Redacts the secrets of table options from a JVM's log and errors. A connector may print its options in any
//! form, so the values themselves are searched for.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use streamkeeper_connectors::secrets::is_secret_of_unknown_connector;
use streamkeeper_diagnostics::secret::{HIDDEN, hidden, with_passwords};

/// Shorter secrets are not redacted, because they would match ordinary text.
const MIN_SECRET_BYTES: usize = 3;

/// The secrets that a JVM has received.
#[derive(Debug, Default)]
pub(crate) struct Secrets(Mutex<BTreeSet<String>>);

impl Secrets {
    pub(crate) fn add(&self, options: &BTreeMap<String, String>) {
        let add = |secret: &str| {
            if secret.len() >= MIN_SECRET_BYTES {
                self.0.lock().insert(secret.to_owned());
            }
            None
        };
        for (key, value) in options {
            // Logs are redacted line by line, so each line of a secret is added separately.
            if is_secret_of_unknown_connector(options, key) {
                value.lines().for_each(|line| drop(add(line.trim())));
            }
            with_passwords(value, &add);
        }
    }

    pub(crate) fn redact(&self, text: &str) -> String {
        // Iterate in reverse order, so that a secret is replaced before any shorter secret that is its
        // prefix.
        let secrets = self.0.lock();
        let text = secrets.iter().rev().fold(text.to_owned(), |text, secret| text.replace(secret, HIDDEN));
        hidden(&text).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_values_are_redacted_wherever_they_occur() {
        let options = [("aws.secret", "hunter2"), ("uri", "mongodb://ann:sesame@db/"), ("table", "orders")];
        let secrets = Secrets::default();
        secrets.add(&options.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
        assert_eq!(secrets.redact("Login[hunter2, sesame] for orders"), "Login[******, ******] for orders");
    }
}
