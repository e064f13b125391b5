//! Loads a cluster's catalog into a local session, and stores the session's changes, over the REST API.

use parking_lot::Mutex;
use streamkeeper_cluster::rest::bodies::catalog::{CatalogChanges, CatalogListing, CatalogNotices};
use streamkeeper_coordination::catalog::Change;
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_node::sql::catalog::{LoadedCatalog, define};
use streamkeeper_node::sql::delegation::delegate_to;
use streamkeeper_node::sql::job_files::set_script_directory;
use streamkeeper_sql::session::Session;

use super::client::Client;
use super::upgrade::print_warnings;
use crate::Failure;
use crate::rest_client::Response;

const CATALOG_PATH: &str = "/v1/streamkeeper/catalog";
pub(super) const INSPECT_PATH: &str = "/v1/streamkeeper/catalog/inspect";

/// Replaces the session's tables and views with the cluster's.
pub(super) fn load(client: &Client, session: &mut Session) -> Result<LoadedCatalog, Failure> {
    let response: CatalogListing = client.get_as(CATALOG_PATH)?.body;
    for (object, reason) in &response.problems {
        relay_warning!("catalog/{object} in ZooKeeper is ignored: {reason}");
    }

    let client = Mutex::new(client.clone());
    delegate_to(move |request| {
        let client = client.lock();
        client.post(INSPECT_PATH, request).map_err(|failure| failure.message.into())
    });

    let databases =
        response.databases.into_iter().map(|entry| (entry.database, entry.content, entry.version));
    let objects = response
        .objects
        .into_iter()
        .map(|entry| ((entry.database, entry.object), entry.content, entry.version));
    Ok(define(databases, objects, session))
}

/// Stores the session's catalog changes in one transaction.
pub(super) fn store(loaded: &LoadedCatalog, client: &Client, session: &Session) -> Result<(), Failure> {
    post_changes(loaded, client, session, false)
}

/// Fails as [`store`] would if a materialized table's change is refused, but changes nothing.
pub(super) fn preview(loaded: &LoadedCatalog, client: &Client, session: &Session) -> Result<(), Failure> {
    post_changes(loaded, client, session, true)
}

fn post_changes(
    loaded: &LoadedCatalog,
    client: &Client,
    session: &Session,
    dry_run: bool,
) -> Result<(), Failure> {
    let changes = loaded.prepared_changes_in(session, |spec| {
        set_script_directory(spec, session.script_directory());
        super::job_files::upload(client, spec)
    })?;
    if changes.is_empty() {
        return Ok(());
    }
    send(client, changes, dry_run)
}

/// Sends a list of changes, and prints the cluster's notices.
pub(super) fn send(client: &Client, changes: Vec<Change>, dry_run: bool) -> Result<(), Failure> {
    let response = client.post_once(CATALOG_PATH, &CatalogChanges { changes, dry_run })?;
    print_warnings(&Response::<CatalogNotices>::parse(response)?.notices);
    Ok(())
}
