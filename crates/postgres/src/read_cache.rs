//! Caches the descriptions and plans of a session's queries of one table, by their text. Named, unnamed and
//! unprepared statements share it.
//!
//! Invariant: all entries were made for the same tables and the same generation of the session.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use streamkeeper_pg_catalog::Type;
use streamkeeper_sql::session::PreparedRead;
use streamkeeper_types::schema::{DataType, TypeKind};

use crate::column::Column;
use crate::tables::Tables;
use crate::template::Template;
use crate::values::kind_of;

/// The cache is cleared once it has received this many bytes.
const MAX_BYTES: usize = 8 << 20;

/// The maximum number of plans of one query. The oldest is evicted first.
const MAX_PLANS_PER_QUERY: usize = 16;

/// A query whose literals are [replaced by parameters](crate::literals).
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct ReadKey {
    pub text: String,
    pub(crate) declared_types: Vec<Type>,
}

/// A statement's reference to the cache.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) key: Arc<ReadKey>,
    /// The values of the key's parameters, if the statement has none of its own.
    pub(crate) literals: Vec<Option<String>>,
}

impl Read {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.key.text.len()
            + size_of_val(&*self.literals)
            + self.literals.iter().flatten().map(String::len).sum::<usize>()
    }
}

/// The properties of parameter values that a plan depends on.
pub(crate) struct PlanVariant {
    pub(crate) types: Vec<DataType>,
    /// The values of [`CachedRead::row_count_parameters`].
    pub(crate) row_counts: Vec<Option<String>>,
}

pub(crate) struct ReadPlan {
    pub(crate) read: PreparedRead,
    /// The notice for each execution, if the query reads a stale materialized table.
    pub(crate) stale_notice: Option<String>,
}

pub(crate) struct CachedRead {
    pub(crate) key: Arc<ReadKey>,
    pub(crate) template: Template,
    pub(crate) parameter_kinds: Vec<TypeKind>,
    pub(crate) row_count_parameters: Vec<usize>,
    pub(crate) columns: Vec<Column>,
    /// `None` marks a variant that needs a job.
    plans: Vec<(PlanVariant, Option<Arc<ReadPlan>>)>,
}

impl CachedRead {
    /// Returns `None` if the type of a parameter is unsupported.
    pub(crate) fn new(key: Arc<ReadKey>, template: Template, columns: Vec<Column>) -> Option<Self> {
        let parameter_kinds = template.parameters.iter().copied().map(kind_of).collect::<Option<_>>()?;
        let row_count_parameters = template.row_count_parameters().ok()?;
        Some(Self { key, template, parameter_kinds, row_count_parameters, columns, plans: Vec::new() })
    }

    /// The outcome of planning the query for such values, if it has been planned.
    pub(crate) fn plan(
        &self,
        types: &[DataType],
        values: &[Option<String>],
    ) -> Option<&Option<Arc<ReadPlan>>> {
        let fits =
            |variant: &PlanVariant| variant.types == types && self.row_counts(values).eq(&variant.row_counts);
        self.plans.iter().find(|(variant, _)| fits(variant)).map(|(_, plan)| plan)
    }

    pub(crate) fn row_counts<'a>(
        &'a self,
        values: &'a [Option<String>],
    ) -> impl Iterator<Item = &'a Option<String>> {
        self.row_count_parameters.iter().map(|at| &values[*at])
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.key.text.len()
            + self.template.memory_bytes()
            + size_of_val(&*self.parameter_kinds)
            + self.columns.iter().map(|column| size_of_val(column) + column.name.len()).sum::<usize>()
    }
}

#[derive(Default)]
pub(crate) struct ReadCache {
    prepared_for: (Weak<Tables>, u64),
    reads: HashMap<Arc<ReadKey>, CachedRead>,
    received_bytes: usize,
}

impl ReadCache {
    /// Clears the cache if the tables or the session have changed.
    pub(crate) fn clear_if_outdated(&mut self, tables: &Arc<Tables>, generation: u64) {
        if !std::ptr::eq(self.prepared_for.0.as_ptr(), Arc::as_ptr(tables))
            || self.prepared_for.1 != generation
        {
            self.clear();
            self.prepared_for = (Arc::downgrade(tables), generation);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.reads.clear();
        self.received_bytes = 0;
    }

    pub(crate) fn get(&self, key: &ReadKey) -> Option<&CachedRead> {
        self.reads.get(key)
    }

    pub(crate) fn insert(&mut self, read: CachedRead) {
        if self.received_bytes > MAX_BYTES {
            self.clear();
        }
        self.received_bytes += read.memory_bytes();
        self.reads.insert(read.key.clone(), read);
    }

    pub(crate) fn insert_plan(&mut self, key: &ReadKey, variant: PlanVariant, plan: Option<Arc<ReadPlan>>) {
        self.received_bytes += size_of_val(&*variant.types)
            + variant.row_counts.iter().flatten().map(String::len).sum::<usize>()
            + plan.as_deref().map_or(0, |plan| plan.read.memory_bytes());
        if self.received_bytes > MAX_BYTES {
            return self.clear();
        }

        let Some(CachedRead { plans, .. }) = self.reads.get_mut(key) else { return };
        if plans.len() == MAX_PLANS_PER_QUERY {
            plans.remove(0);
        }
        plans.push((variant, plan));
    }
}
