//! Watches a set of configuration documents for changes.
//!
//! Invariants: after [`Watcher::start`] and after each [`Watcher::changed`], a [`Watcher`] shows a consistent
//! snapshot of ZooKeeper. A session is notified of a change before it can read it, so a round of reads with
//! no notification in between is such a snapshot. No change is missed, because everything is read again after
//! each reconnect.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use streamkeeper_zookeeper::{Error as ZkError, Watch, WatchEvent, WatchMode};

use super::Scope;
use super::document::Document;
use super::follow::{UpdateOutcome, WatchedDocument};
use super::store::ConfigStore;
use crate::error::{Error, Result};

/// Maximum number of documents per watcher.
pub(crate) const MAX_DOCUMENTS: usize = 256;

/// Maximum number of read rounds that concurrent changes may interrupt. After that, the documents are
/// published as read, so that constant changes cannot starve the watcher.
const MAX_REREAD_ROUNDS: usize = 20;

/// Delay before a failed read is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Watches a set of configuration documents, and holds their current revisions.
pub struct Watcher {
    store: ConfigStore,
    watch: Watch,
    documents: BTreeMap<Scope, WatchedDocument>,
    /// The scope of each document's path.
    paths: BTreeMap<String, Scope>,
    dirty: BTreeSet<Scope>,
    /// Set after a reconnect: the new server may lag, so the next read must sync first.
    needs_sync: bool,
}

impl Watcher {
    /// Reads the documents of `scopes`, and starts watching them.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`] when the documents cannot be read, [`Error::InvalidDocument`] when there are more
    /// than [`MAX_DOCUMENTS`].
    pub async fn start(store: ConfigStore, scopes: BTreeSet<Scope>) -> Result<Self> {
        if scopes.len() > MAX_DOCUMENTS {
            let reason = format!("a job reads at most {MAX_DOCUMENTS} documents, not {}", scopes.len());
            return Err(Error::InvalidDocument { scope: "configuration".into(), reason });
        }

        let root = format!("{}/config", store.layout().base());
        let watch = store.zookeeper().watch(&root, WatchMode::Recursive)?;
        let paths = scopes.iter().map(|scope| (store.layout().config(scope), scope.clone())).collect();
        let mut watcher = Self {
            store,
            watch,
            documents: BTreeMap::new(),
            paths,
            dirty: BTreeSet::new(),
            needs_sync: false,
        };
        let first = watcher.watch.next().await;
        watcher.handle_event(first)?;

        watcher.store.sync().await?;
        for scope in scopes {
            let found = watcher.store.find(&scope).await?;
            watcher.documents.insert(scope, WatchedDocument::new(found.newest));
        }
        watcher.reread_changed().await?;
        Ok(watcher)
    }

    /// The revision in effect for each document.
    pub fn in_force(&self) -> impl Iterator<Item = (&Scope, &Document)> {
        self.documents.iter().filter_map(|(scope, watched)| Some((scope, watched.in_force()?)))
    }

    /// Lists the documents whose znode content is ignored, with the reason.
    pub fn problems(&self) -> impl Iterator<Item = (&Scope, &str)> {
        self.documents.iter().filter_map(|(scope, watched)| Some((scope, watched.problem()?)))
    }

    /// Waits until the revision or the problem of a document changes. Returns the outcome for each such
    /// document.
    ///
    /// # Errors
    /// If the watch cannot continue, because the session was closed or access is denied.
    pub async fn changed(&mut self) -> Result<Vec<(Scope, UpdateOutcome)>> {
        loop {
            if self.dirty.is_empty() {
                let event = self.watch.next().await;
                self.handle_event(event)?;
            }
            match self.reread_changed().await {
                Ok(outcomes) if outcomes.is_empty() => {}
                Ok(outcomes) => return Ok(outcomes),
                Err(Error::ZooKeeper(error)) if error.is_transient() => {
                    tracing::debug!("cannot read configuration documents: {error}");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Rereads changed documents until a round passes without a notification, for at most
    /// [`MAX_REREAD_ROUNDS`] rounds.
    async fn reread_changed(&mut self) -> Result<Vec<(Scope, UpdateOutcome)>> {
        let mut texts: BTreeMap<Scope, Option<Vec<u8>>> = BTreeMap::new();
        for _ in 0..MAX_REREAD_ROUNDS {
            if self.needs_sync {
                self.store.sync().await?;
                self.needs_sync = false;
            }

            for scope in self.dirty.clone() {
                let current = self.store.current(&scope).await?;
                texts.insert(scope, current.map(|(text, _)| text));
            }
            self.dirty.clear();

            while let Some(event) = poll_once(self.watch.next()) {
                self.handle_event(event)?;
            }
            if self.dirty.is_empty() {
                break;
            }
        }

        let mut outcomes = Vec::new();
        for (scope, text) in texts {
            let Some(watched) = self.documents.get_mut(&scope) else { continue };
            let previous_problem = watched.problem().map(str::to_owned);
            let outcome = watched.observe(text.as_deref());
            if outcome == UpdateOutcome::Changed || watched.problem() != previous_problem.as_deref() {
                outcomes.push((scope, outcome));
            }
        }
        Ok(outcomes)
    }

    fn handle_event(&mut self, event: Option<std::result::Result<WatchEvent, ZkError>>) -> Result<()> {
        match event {
            None => Err(ZkError::Closed.into()),
            Some(Err(error)) => Err(error.into()),
            Some(Ok(WatchEvent::Watching)) => {
                self.needs_sync = true;
                self.dirty.extend(self.paths.values().cloned());
                Ok(())
            }
            Some(Ok(WatchEvent::Changed { path, .. })) => {
                self.dirty.extend(self.paths.get(&path).cloned());
                Ok(())
            }
        }
    }
}

/// Returns the output of `future` if it is ready immediately.
fn poll_once<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
