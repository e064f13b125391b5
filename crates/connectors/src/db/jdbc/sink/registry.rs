//! Tracks the subtasks that write to one database for one job in this process, and finds the related ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::ids::CheckpointId;

use super::super::target::ForeignKey;
use super::relations::{TableGraph, TableList};
use super::table_writer::TableWriter;

/// The registries by checkpoint chain and connection settings.
static REGISTRIES: Mutex<BTreeMap<[String; 2], Weak<Registry>>> = Mutex::new(BTreeMap::new());

/// A position in the input at which the subtasks settle their waiting changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Boundary {
    Barrier(CheckpointId),
    EndOfInput,
}

/// A subtask of a sink.
pub(super) struct Member {
    pub(super) uid: String,
    pub(super) subtask: usize,
    pub(super) parallelism: usize,
    /// The name of the table, as foreign keys spell it.
    pub(super) table: String,
    pub(super) foreign_keys: Vec<ForeignKey>,
    /// Identifies the task by the address of its waker.
    task: Arc<dyn Send + Sync>,
    state: Mutex<MemberState>,
}

pub(super) struct MemberState {
    pub(super) writer: TableWriter,
    /// The latest barrier that the subtask has received.
    pub(super) barrier: Option<CheckpointId>,
    pub(super) has_input_ended: bool,
    /// When the subtask last passed a barrier with waiting changes.
    pub(super) declined_at: Option<Instant>,
    /// When it first did so after the latest completed checkpoint.
    pub(super) declining_since: Option<Instant>,
    /// When the subtask last processed input.
    pub(super) active_at: Instant,
    /// When the latest retry has ended.
    pub(super) retried_at: Instant,
    /// The latest boundary at which the group has retried with all members present.
    pub(super) retried_boundary: Option<Boundary>,
    /// Retries back off until this time, while input arrives.
    pub(super) next_retry_at: Instant,
    pub(super) next_release_at: Instant,
}

impl MemberState {
    pub(super) fn has_received(&self, boundary: Boundary) -> bool {
        match boundary {
            Boundary::Barrier(checkpoint) => self.barrier >= Some(checkpoint),
            Boundary::EndOfInput => self.has_input_ended,
        }
    }

    /// Whether the subtask may still write changes that precede the boundary.
    pub(super) fn lags_behind(&self, boundary: Boundary) -> bool {
        self.writer.staging.is_some() || !(self.has_input_ended || self.has_received(boundary))
    }
}

impl Member {
    pub(super) fn new(writer: TableWriter, context: &OperatorContext) -> Self {
        let table = writer.checked.as_ref().map(|checked| &checked.table);
        let now = Instant::now();
        Self {
            uid: context.uid.clone(),
            subtask: context.subtask,
            parallelism: context.parallelism,
            table: writer.name.clone(),
            foreign_keys: table.map(|table| table.foreign_keys.clone()).unwrap_or_default(),
            task: context.waker.clone(),
            state: Mutex::new(MemberState {
                writer,
                barrier: None,
                has_input_ended: false,
                declined_at: None,
                declining_since: None,
                active_at: now,
                retried_at: now,
                retried_boundary: None,
                next_retry_at: now,
                next_release_at: now,
            }),
        }
    }

    /// A thread that locks several members must do so in the order of [`Registry::related`].
    pub(super) fn lock(&self) -> MutexGuard<'_, MemberState> {
        self.state.lock()
    }

    pub(super) fn shares_task_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.task, &other.task)
    }
}

#[derive(Default)]
pub(super) struct Registry {
    tables: Mutex<Tables>,
    graphs: Mutex<BTreeMap<TableList, Arc<TableGraph>>>,
}

/// Tables and links are never removed, so related members stay related.
#[derive(Default)]
struct Tables {
    members: BTreeMap<String, Vec<Arc<Member>>>,
    /// The tables that a foreign key links with each table, in either direction.
    links: BTreeMap<String, BTreeSet<String>>,
}

impl Registry {
    pub(super) fn of_job(chain_id: &str, connection_settings: &str) -> Arc<Self> {
        let mut registries = REGISTRIES.lock();
        registries.retain(|_, registry| registry.strong_count() > 0);

        let entry = registries.entry([chain_id.to_owned(), connection_settings.to_owned()]).or_default();
        let registry = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&registry);
        registry
    }

    /// Returns the graph of a list. Only the first of the job's sinks calls `query`.
    pub(super) fn table_graph(
        &self,
        list: &TableList,
        query: impl FnOnce() -> OperatorResult<TableGraph>,
    ) -> OperatorResult<Arc<TableGraph>> {
        let mut graphs = self.graphs.lock();
        if !graphs.contains_key(list) {
            graphs.insert(list.clone(), Arc::new(query()?));
        }
        Ok(Arc::clone(&graphs[list]))
    }

    pub(super) fn add(&self, member: &Arc<Member>) {
        let mut linked = Vec::from_iter(member.foreign_keys.iter().map(|key| key.parent.clone()));
        linked.extend(member.lock().writer.relations.neighbors.keys().cloned());

        let mut tables = self.tables.lock();
        tables.members.entry(member.table.clone()).or_default().push(Arc::clone(member));
        for other in linked {
            tables.links.entry(member.table.clone()).or_default().insert(other.clone());
            tables.links.entry(other).or_default().insert(member.table.clone());
        }
    }

    pub(super) fn remove(&self, member: &Arc<Member>) {
        if let Some(members) = self.tables.lock().members.get_mut(&member.table) {
            members.retain(|other| !Arc::ptr_eq(other, member));
        }
    }

    /// The members that write `table`, or a table that the foreign keys between the job's tables link with it.
    pub(super) fn related(&self, table: &str) -> Vec<Arc<Member>> {
        let tables = self.tables.lock();
        let mut related = BTreeMap::new();
        let mut unvisited = vec![table];
        while let Some(table) = unvisited.pop() {
            if let Some(members) = tables.members.get(table)
                && related.insert(table, members).is_none()
            {
                unvisited.extend(tables.links.get(table).into_iter().flatten().map(String::as_str));
            }
        }
        related.into_values().flatten().cloned().collect()
    }
}
