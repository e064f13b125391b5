//! Detects DDL while a stream is open: periodically, and before a table's first change after its Relation
//! message.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::OperatorResult;

use super::attempt::{Attempt, AttemptResult};
use super::catalog_query::literal_name;
use super::pgoutput::Relation;
use super::shared_progress::SharedProgress;
use super::stream::Stream;
use super::visibility::VisibleTransactions;

/// How often to check whether a transaction in the WAL has become visible.
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The stream runs at least this many times as long as a periodic check has interrupted it.
const MIN_INTERVAL_FACTOR: u32 = 4;

pub(super) struct CatalogWatch<'a> {
    attempt: &'a Attempt<'a>,
    /// The members' catalogs, which do not change while the stream is open.
    progress: SharedProgress,
    /// For each member, whether further tables can match it.
    can_grow: Vec<bool>,
    interval: Duration,
    /// The transactions whose DDL the latest check of all members has included.
    visible: VisibleTransactions,
    checked_at: Instant,
    full_check_duration: Duration,
    /// The time spent on checks of single members since then.
    partial_checks_duration: Duration,
    /// The tracked transactions that were in the stream before they were visible.
    invisible: Vec<u32>,
}

impl<'a> CatalogWatch<'a> {
    /// `visible` is the transaction snapshot in which the catalogs in `progress` were read.
    pub(super) fn new(
        attempt: &'a Attempt<'a>,
        progress: &SharedProgress,
        visible: VisibleTransactions,
    ) -> Self {
        let can_grow = attempt.members.iter().enumerate().map(|(member, settings)| {
            literal_name(&settings.schema).is_none()
                || literal_name(&settings.table).is_none()
                || progress.member(member).catalog.tables.iter().any(|table| table.is_partitioned)
        });
        let intervals = attempt.members.iter().map(|settings| settings.catalog_check_interval);
        Self {
            attempt,
            progress: progress.clone(),
            can_grow: can_grow.collect(),
            interval: intervals.min().unwrap_or_default(),
            visible,
            checked_at: Instant::now(),
            full_check_duration: Duration::ZERO,
            partial_checks_duration: Duration::ZERO,
            invisible: Vec::new(),
        }
    }

    /// Runs the periodic check if it is due. Returns whether a catalog may have changed.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        if now - self.checked_at <= self.interval.max(self.full_check_duration * MIN_INTERVAL_FACTOR) {
            return false;
        }

        match self.check_all() {
            Ok(visible) => return visible.is_none(),
            // No warning is needed, because the replication stream itself detects an unavailable server.
            Err(error) if error.is_recoverable() => tracing::debug!("{error}"),
            // The reader then queries the catalogs itself, and fails if the error persists.
            Err(error) => {
                tracing::info!("cannot check for DDL: {error}");
                return true;
            }
        }
        self.checked_at = Instant::now();
        false
    }

    /// Handles a Relation message, which the server resends after any DDL. Returns whether a catalog has
    /// changed by the end of `transaction`. Keeps `stream` alive until that transaction is visible.
    pub(super) fn check_relation(
        &mut self,
        relation: &Relation,
        transaction: u32,
        stream: &mut Stream<'_>,
    ) -> AttemptResult<bool> {
        if self.visible.contains(transaction) {
            return Ok(false);
        }
        let members: Vec<usize> =
            self.attempt.all_members().filter(|member| self.may_capture(*member, relation)).collect();
        if members.is_empty() {
            return Ok(false);
        }

        loop {
            // A full check costs more, but also covers the other tables of the transactions so far.
            let is_full = members.len() == self.attempt.members.len()
                || self.partial_checks_duration > self.full_check_duration;
            match if is_full { self.check_all()? } else { self.check(&members)? } {
                None => return Ok(true),
                Some(visible) if visible.contains(transaction) => return Ok(false),
                Some(_) => std::thread::sleep(VISIBILITY_POLL_INTERVAL),
            }
            self.attempt.check_open()?;
            stream.keep_alive()?;
        }
    }

    /// Records a transaction that the snapshot of a table that joins later must include.
    pub(super) fn track(&mut self, transaction: u32) {
        if !self.visible.contains(transaction) {
            self.invisible.push(transaction);
        }
    }

    /// Waits until the tracked transactions are visible.
    pub(super) fn await_tracked(&mut self) -> AttemptResult<()> {
        while !self.invisible.is_empty() {
            self.attempt.check_open()?;
            std::thread::sleep(VISIBILITY_POLL_INTERVAL);
            let database = self.attempt.database();
            let visible = database.query_visible(&mut database.open()?)?;
            self.invisible.retain(|transaction| !visible.contains(*transaction));
        }
        Ok(())
    }

    fn may_capture(&self, member: usize, relation: &Relation) -> bool {
        let mut projected = self.attempt.members[member].spec.projection.columns.iter();
        self.progress.member(member).catalog.table(relation.id).is_some()
            || (self.can_grow[member]
                && projected.all(|column| relation.columns.iter().any(|(name, _)| *name == column.name)))
    }

    fn check_all(&mut self) -> OperatorResult<Option<VisibleTransactions>> {
        let started = Instant::now();
        let visible = self.check(&Vec::from_iter(self.attempt.all_members()))?;
        self.checked_at = Instant::now();
        self.full_check_duration = self.checked_at - started;
        self.partial_checks_duration = Duration::ZERO;
        if let Some(visible) = &visible {
            self.visible.clone_from(visible);
        }
        Ok(visible)
    }

    /// Returns the transactions that have left these members' catalogs unchanged, or `None` after a change.
    fn check(&mut self, members: &[usize]) -> OperatorResult<Option<VisibleTransactions>> {
        let started = Instant::now();
        let mut connection = self.attempt.database().open()?;
        let catalogs =
            self.attempt.query_catalogs(&mut connection, members.iter().copied(), &self.progress)?;
        self.partial_checks_duration += started.elapsed();

        if members.iter().any(|member| catalogs.has_changed(*member, &self.progress)) {
            return Ok(None);
        }
        Ok(Some(catalogs.visible))
    }
}
