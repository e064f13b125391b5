//! Caches the snapshots of the cluster's tables that PostgreSQL clients share.
//!
//! Invariant: the same snapshot is returned until the catalog or the user's view of it changes. Prepared statements
//! and cached plans are valid only for one snapshot, so a `REVOKE` or a demotion invalidates them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_coordination::catalog::Catalog;
use streamkeeper_dataflow::config::Config;
use streamkeeper_postgres::{RelationCache, Tables};
use streamkeeper_sql::session::Session;

use crate::sql::catalog::{Disclosure, load_with};

pub(super) struct TableCache {
    config: Config,
    relations: Arc<RelationCache>,
    latest: Mutex<Snapshots>,
}

/// The snapshots of one version of the catalog.
#[derive(Default)]
struct Snapshots {
    catalog: Arc<Catalog>,
    complete: Option<Arc<Tables>>,
    by_grantee: BTreeMap<String, Arc<Tables>>,
}

impl TableCache {
    pub(super) fn new(config: Config) -> Self {
        Self { config, relations: Arc::default(), latest: Mutex::default() }
    }

    /// The tables of a committed catalog: all of them, or those on which `grantee` has a grant.
    pub(super) fn get(&self, catalog: Arc<Catalog>, grantee: Option<&str>) -> Arc<Tables> {
        let mut latest = self.latest.lock();
        if !Arc::ptr_eq(&latest.catalog, &catalog) {
            *latest = Snapshots { catalog: catalog.clone(), ..Snapshots::default() };
        }

        let Some(user) = grantee else {
            return latest
                .complete
                .get_or_insert_with(|| Arc::new(self.build(&catalog, Disclosure::Failures)))
                .clone();
        };
        if let Some(tables) = latest.by_grantee.get(user) {
            return tables.clone();
        }
        let tables = Arc::new(self.build(&catalog, Disclosure::None).granted_to(user));
        latest.by_grantee.insert(user.to_owned(), tables.clone());
        tables
    }

    /// Builds a snapshot without caching it.
    pub(super) fn build(&self, catalog: &Catalog, disclosure: Disclosure) -> Tables {
        let mut session = Session::new(self.config.clone());
        load_with(disclosure, catalog, &mut session);
        Tables::with_cache(&session, self.relations.clone())
    }
}
