//! Routes each change of the replication stream to the members that capture its table. Does no I/O.
//!
//! A member maps a relation's columns at the first change that it consumes, so a member that is ahead of the
//! stream never sees its table's earlier shapes.

use std::collections::BTreeMap;

use streamkeeper_dataflow::OperatorResult;

use super::attempt::{AttemptResult, Interruption};
use super::pgoutput::{Cell, Lsn, Relation, Tuple};
use super::progress::{Progress, Table};
use super::relations::{CapturedRelation, WalCaptureSpec};

pub(super) struct Router {
    pub(super) specs: Vec<WalCaptureSpec>,
    /// The members' progress. Their positions remain those at which the stream was opened.
    pub(super) members: Vec<Progress>,
    routes: foldhash::HashMap<u32, Route>,
    /// The OID under which each partition is published, if that is not its own.
    roots: BTreeMap<u32, u32>,
}

#[derive(Default)]
struct Route {
    /// The latest Relation message.
    relation: Option<Relation>,
    destinations: Vec<Destination>,
    /// The replica identity columns of the partitions that are published as this table, and lack REPLICA
    /// IDENTITY FULL.
    partial_identities: BTreeMap<u32, Vec<String>>,
}

struct Destination {
    member: usize,
    table: usize,
    captured: Option<CapturedRelation>,
}

/// A member that consumes the current change.
pub(super) struct Consumer<'a> {
    pub(super) member: usize,
    pub(super) spec: &'a WalCaptureSpec,
    /// The last change that the member had emitted when the stream was opened.
    pub(super) resumed_after: (Lsn, u64),
    pub(super) table: &'a mut Table,
    pub(super) captured: &'a mut CapturedRelation,
    relation: &'a Relation,
    partial_identities: &'a BTreeMap<u32, Vec<String>>,
}

impl Consumer<'_> {
    /// Whether an old row may lack projected values. With `publish_via_partition_root`, the server marks the
    /// row as complete by the root's replica identity, but fills it by the partition's, which the change does
    /// not name.
    pub(super) fn is_partial(&self, old: Tuple<'_>) -> bool {
        let has_only = |identity: &Vec<String>| {
            let mut lacks_projected = false;
            for (at, (cell, (name, _))) in old.cells().zip(&self.relation.columns).enumerate() {
                if identity.contains(name) {
                    continue;
                }
                if cell != Cell::Null {
                    return false;
                }
                lacks_projected |= self.captured.columns[at].is_some();
            }
            lacks_projected
        };
        old.is_key || self.partial_identities.values().any(has_only)
    }
}

impl Router {
    /// Routes the changes of the tables for which `is_routed` holds, given the member's index.
    pub(super) fn new(
        specs: Vec<WalCaptureSpec>,
        members: Vec<Progress>,
        is_routed: impl Fn(usize, &Table) -> bool,
    ) -> Self {
        let mut routes = foldhash::HashMap::<u32, Route>::default();
        let mut roots = BTreeMap::new();
        for (member, Progress { tables, catalog, .. }) in members.iter().enumerate() {
            for (at, table) in tables.iter().enumerate().filter(|(_, table)| is_routed(member, table)) {
                let destination = Destination { member, table: at, captured: None };
                routes.entry(table.oid).or_default().destinations.push(destination);
            }
            let published_as = catalog.leaves().map(|leaf| (leaf.oid, catalog.streamed_oid(leaf)));
            roots.extend(published_as.filter(|(leaf, root)| leaf != root));
        }
        Self { specs, members, routes, roots }
    }

    pub(super) fn is_described(&self, relation: u32) -> bool {
        self.routes.get(&relation).is_some_and(|route| route.relation.is_some())
    }

    /// Records a relation's columns for the messages that follow.
    pub(super) fn describe(&mut self, relation: Relation) {
        if let Some(root) = self.roots.get(&relation.id).and_then(|root| self.routes.get_mut(root)) {
            if relation.has_full_identity() {
                root.partial_identities.remove(&relation.id);
            } else {
                let identity = relation.columns.iter().filter(|(_, is_identity)| *is_identity);
                root.partial_identities.insert(relation.id, identity.map(|(name, _)| name.clone()).collect());
            }
        }

        let route = self.routes.entry(relation.id).or_default();
        route.relation = Some(relation);
        for destination in &mut route.destinations {
            destination.captured = None;
        }
    }

    /// Calls `consume` for each member that captures `relation`, and is not past the transaction that commits
    /// at `commit`.
    #[inline]
    pub(super) fn dispatch(
        &mut self,
        relation: u32,
        commit: Lsn,
        mut consume: impl FnMut(Consumer<'_>) -> OperatorResult<()>,
    ) -> AttemptResult<()> {
        let Some(Route { relation: Some(relation), destinations, partial_identities }) =
            self.routes.get_mut(&relation)
        else {
            return Ok(());
        };

        for destination in destinations {
            let member = destination.member;
            let progress = &mut self.members[member];
            if commit < progress.next {
                continue;
            }

            let failed = |error| Interruption::MemberFailed(member, error);
            let spec = &self.specs[member];
            let captured = match &mut destination.captured {
                Some(captured) => captured,
                unmapped => {
                    unmapped.insert(spec.map_relation(relation, destination.table, progress).map_err(failed)?)
                }
            };
            let resumed_after = progress.last_change();
            let table = &mut progress.tables[destination.table];
            consume(Consumer { member, spec, resumed_after, table, captured, relation, partial_identities })
                .map_err(failed)?;
        }
        Ok(())
    }
}
