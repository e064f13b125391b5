//! Compares definitions whose secrets a cluster may have encrypted.

use std::cell::RefCell;

use streamkeeper_connector_api::delegation::delegate;
use streamkeeper_diagnostics::secret::{CIPHERTEXT_PREFIX, HIDDEN};
use streamkeeper_diagnostics::sql_options::{SecretRule, map_secrets};
use streamkeeper_sql_parser::error::SqlError;

use super::Result;

/// How a new definition differs from a stored one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Difference {
    None,
    /// Only secrets differ, and the stored definition has encrypted ones.
    Secrets,
    Other,
}

/// Compares two statements after decryption. Only `stored` needs to have ciphertext. The cluster is asked
/// only if the statements differ in nothing but secrets.
///
/// # Errors
/// When the cluster cannot be reached.
pub(super) fn difference(stored: &str, new: &str) -> Result<Difference> {
    if stored == new {
        return Ok(Difference::None);
    }
    if !stored.contains(CIPHERTEXT_PREFIX) {
        return Ok(Difference::Other);
    }

    let encrypted = RefCell::new(Vec::new());
    let (stored_rest, stored_secrets) = split_secrets(stored, &|list, name| {
        let is_encrypted = list.values.get(name).is_some_and(|value| value.starts_with(CIPHERTEXT_PREFIX));
        encrypted.borrow_mut().push(is_encrypted);
        is_encrypted
    });
    // Mask the options at the same positions.
    encrypted.borrow_mut().reverse();
    let (new_rest, new_secrets) = split_secrets(new, &|_, _| encrypted.borrow_mut().pop().unwrap_or(false));
    if stored_rest != new_rest {
        return Ok(Difference::Other);
    }

    for (stored, new) in stored_secrets.iter().zip(&new_secrets).filter(|(stored, new)| stored != new) {
        let is_same = delegate().map_or(Ok(false), |delegate| delegate.is_same_secret(stored, new));
        if !is_same.map_err(|error| SqlError::catalog(format!("cannot compare secrets: {error}")))? {
            return Ok(Difference::Secrets);
        }
    }
    Ok(Difference::None)
}

/// Returns a statement with its secrets masked, and those secrets.
fn split_secrets(statement: &str, is_secret: SecretRule<'_>) -> (String, Vec<String>) {
    let secrets = RefCell::new(Vec::new());
    let rest = map_secrets(statement, is_secret, &|value| {
        secrets.borrow_mut().push(value.to_owned());
        Some(HIDDEN.to_owned())
    });
    (rest, secrets.into_inner())
}
