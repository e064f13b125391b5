//! Delegates the planning steps that need a secret's value to a cluster's JobManager.
//!
//! A cluster's sessions see stored secrets only as ciphertext, and its secret references name files and variables
//! of the cluster's hosts. Invariant: no response contains a plaintext secret.

use std::sync::Arc;

use parking_lot::RwLock;
use streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX;
use streamkeeper_diagnostics::secret_reference::has_references;
use streamkeeper_types::ConnectorError;

use crate::catalog::ExternalTable;
use crate::connector::OptionMap;

/// A request for metadata of an external system.
#[derive(Debug, Clone, Copy)]
pub enum SchemaRequest<'a> {
    /// The schema of the source that a table's options describe. The other requests take a catalog's options.
    Infer,
    DefaultDatabase,
    Databases,
    Tables {
        database: &'a str,
    },
    Table {
        database: &'a str,
        name: &'a str,
    },
}

/// The result of a [`SchemaRequest`].
#[derive(Debug, Default)]
pub struct SchemaResponse {
    /// The names of databases or tables.
    pub names: Vec<String>,
    /// The definition of a table, if it exists.
    pub table: Option<ExternalTable>,
}

/// A process that has the cluster's secrets.
#[allow(clippy::missing_errors_doc, reason = "each fails if the process or the external system does")]
pub trait Delegate: Send + Sync {
    /// Reads metadata from the system that `options` describe.
    fn read_schema(
        &self,
        options: &OptionMap,
        request: SchemaRequest<'_>,
    ) -> Result<SchemaResponse, ConnectorError>;

    /// Whether two secrets are equal after decryption.
    fn is_same_secret(&self, one: &str, other: &str) -> Result<bool, ConnectorError>;
}

static DELEGATE: RwLock<Option<Arc<dyn Delegate>>> = RwLock::new(None);

/// Sets the delegate of this process's sessions.
pub fn set_delegate(delegate: Arc<dyn Delegate>) {
    *DELEGATE.write() = Some(delegate);
}

/// The delegate of this process's sessions, if they belong to a cluster.
pub fn delegate() -> Option<Arc<dyn Delegate>> {
    DELEGATE.read().clone()
}

/// The [`delegate`], if only it can connect with these options.
pub fn delegate_for(options: &OptionMap) -> Option<Arc<dyn Delegate>> {
    let is_needed = options.values().any(|value| value.contains(CIPHERTEXT_PREFIX) || has_references(value));
    delegate().filter(|_| is_needed)
}
