//! Compares a planned project with the cluster, and builds the plan of its apply.
//!
//! Invariant: an unchanged object costs no request of its own.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Value, json};
use streamkeeper_cluster::projects::{Comparison, DesiredObject};
use streamkeeper_cluster::rest::bodies::projects::{CompareRequest, Comparisons};
use streamkeeper_coordination::config::Scope;
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_sql_planner::catalog::ExternalChanges;

use super::Apply;
use super::desired::{Desired, Planned, PlannedProject};
use super::plan::{Action, Entry, Plan};
use super::record::{Owned, key};
use crate::Failure;
use crate::project::{Content, Kind, Object};

/// Maximum size of the objects in one comparison. It leaves room below the limit of a request.
const MAX_COMPARISON_BYTES: usize = 2 << 20;

const CHANGED_DEFINITION: &str = "its definition has changed";

impl<'a> Apply<'a> {
    /// Decides on each object. With `ExternalChanges::Made`, this creates the objects of external catalogs.
    pub(super) fn diff(&self, external: ExternalChanges) -> Result<Plan<'a>, Failure> {
        let removed = self.removed_objects();
        let pruned = if self.args.prune { &removed[..] } else { &[] };
        let mut planned = self.plan_objects(pruned, external)?;
        let mut comparisons = self.compare(&planned, &removed)?;
        let removed_comparisons = comparisons.split_off(planned.objects.len());

        let mut plan = Plan::default();
        plan.record.jobs.clone_from(&self.records.own.jobs);
        for ((object, planned), comparison) in
            self.project.objects.iter().zip(&planned.objects).zip(&comparisons)
        {
            self.add_object(&mut plan, object, planned, comparison.as_ref());
        }
        for (object, comparison) in removed.iter().zip(removed_comparisons) {
            self.add_removed_object(&mut plan, object, comparison)?;
        }

        let replaced_jobs = self.decide_jobs(&mut plan, &planned.objects, &comparisons)?;
        self.decide_catalog(&mut plan, &mut planned, &comparisons, &removed, &replaced_jobs)?;

        for ((object, planned), entry) in self.project.objects.iter().zip(&planned.objects).zip(&plan.entries)
        {
            for warning in planned.warnings.iter().filter(|_| entry.changes) {
                relay_warning!("{}:{}: {warning}", object.file, object.line);
            }
        }
        Ok(plan)
    }

    /// The project's objects that its files no longer define, and that no other project has claimed.
    fn removed_objects(&self) -> Vec<&Owned> {
        let defined =
            BTreeSet::from_iter(self.project.objects.iter().map(|object| key(object.kind, &object.name)));
        let is_removed =
            |key: &String| !defined.contains(key) && !self.records.other_owners.contains_key(key);
        self.records.own.objects.iter().filter(|(key, _)| is_removed(key)).map(|(_, object)| object).collect()
    }

    /// Compares the objects that may differ, and looks up the removed jobs and documents.
    fn compare(
        &self,
        planned: &PlannedProject,
        removed: &[&Owned],
    ) -> Result<Vec<Option<Comparison>>, Failure> {
        let objects = self.project.objects.iter().zip(&planned.objects);
        let defined = objects.map(|(object, Planned { desired, .. })| match (desired, &object.content) {
            (Desired::Stored(name), _) => planned.changes.get(name).cloned().map(DesiredObject::Definition),
            (Desired::Job { spec, .. }, _) => Some(DesiredObject::Job(spec.clone())),
            (_, Content::Mirror(pipeline)) => Some(DesiredObject::Mirror {
                name: object.name.clone(),
                definition: json!(pipeline.definition),
            }),
            (_, Content::Document(document)) => Some(DesiredObject::Document {
                scope: document.scope.to_string(),
                data: document.data.clone(),
                schema: document.schema.clone(),
            }),
            _ => None,
        });
        let lookups = removed.iter().map(|Owned { kind, name, .. }| match kind {
            Kind::Job | Kind::Mirror => {
                Some(DesiredObject::Mirror { name: name.clone(), definition: json!({}) })
            }
            Kind::Document => {
                Some(DesiredObject::Document { scope: name.clone(), data: Value::Null, schema: None })
            }
            _ => None,
        });
        let requests = Vec::from_iter(defined.chain(lookups));

        let mut responses = Vec::new();
        for objects in batches(requests.iter().flatten().cloned(), MAX_COMPARISON_BYTES, usize::MAX) {
            let response = self
                .client
                .post_as::<Comparisons>(&self.project_path("compare"), &CompareRequest { objects })?;
            responses.extend(response.body.comparisons);
        }

        let mut responses = responses.into_iter();
        Ok(requests.iter().map(|request| request.as_ref().and_then(|_| responses.next())).collect())
    }

    /// Adds an object's entry, and records it. The entries of jobs and materialized tables are completed later.
    fn add_object(
        &self,
        plan: &mut Plan<'a>,
        object: &'a Object,
        planned: &Planned,
        comparison: Option<&Comparison>,
    ) {
        let key = key(object.kind, &object.name);
        let recorded = self.records.own.objects.get(&key);
        let mut owned = Owned {
            kind: object.kind,
            name: object.name.clone(),
            path: None,
            digest: None,
            member: None,
            is_removed: false,
        };
        let mut entry = Entry {
            file: Some(object.file.clone()),
            line: Some(object.line),
            ..Entry::unchanged(object.kind, object.name.clone())
        };

        // An object without a comparison equals the catalog's.
        let (mut exists, mut is_same) =
            comparison.map_or((true, true), |found| (found.exists, found.is_same));
        let mut reason = CHANGED_DEFINITION.to_owned();
        if recorded.is_some_and(|old| old.kind == Kind::MaterializedTable && old.kind != object.kind) {
            reason += ", and the rows of the materialized table are dropped";
        }
        match &planned.desired {
            Desired::Local(digest) => {
                let old = recorded.and_then(|old| old.digest.as_ref()).filter(|old| !old.is_empty());
                (exists, is_same) = (old.is_some(), old == Some(digest));
                owned.digest = Some(digest.clone());
            }
            Desired::Stored(name) => owned.path = Some(name.clone()),
            Desired::Member(compared) => {
                (exists, is_same) = (compared.exists, compared.is_same);
                owned.member = Some(compared.member.clone());
            }
            Desired::External { exists: found } => {
                exists = *found;
                entry.is_external = true;
                plan.creates_external_objects |= !found;
                // A project never drops these, so several can declare the same one.
                owned.digest = Some(String::new());
            }
            Desired::Deferred(name) => {
                (exists, is_same) = (recorded.is_some(), false);
                reason = format!("it is decided once {name} exists");
                owned = recorded.cloned().unwrap_or(owned);
            }
            Desired::Job { .. } | Desired::File => {}
        }

        let is_shared = object.kind == Kind::Database || owned.digest.is_some();
        let owner = self.records.other_owners.get(&key).filter(|_| !is_shared);
        let foreign = owner.map(|owner| {
            format!(
                "it belongs to the project `{owner}`: remove it there, and apply that project without --prune"
            )
        });
        if let Some(refusal) =
            foreign.or(planned.refusal.clone()).or(comparison.and_then(|found| found.refusal.clone()))
        {
            entry.decide(Action::Refuse, refusal);
        } else if !exists {
            entry.decide(Action::Create, "");
        } else if !is_same {
            entry.decide(Action::FromNow, reason);
        }

        if let Content::Document(document) = &object.content
            && entry.changes
        {
            plan.documents.push(document);
        }
        plan.entries.push(entry);
        plan.record.objects.insert(key, owned);
    }

    /// Adds the entry of an object that the files no longer define. Those of the catalog are completed later.
    fn add_removed_object(
        &self,
        plan: &mut Plan<'a>,
        object: &Owned,
        comparison: Option<Comparison>,
    ) -> Result<(), Failure> {
        let mut entry = Entry::unchanged(object.kind, object.name.clone());
        let comparison = comparison.unwrap_or_default();
        if comparison.job.is_some() {
            plan.record.jobs.entry(object.name.clone()).or_default().has_started = true;
        }

        if object.digest.is_some() {
            // The cluster has no copy of it.
            entry.decide(Action::Drop, "it is no longer a part of the project");
        } else if !self.args.prune {
            "the files no longer define it; --prune drops it".clone_into(&mut entry.reason);
            let owned = Owned { is_removed: true, ..object.clone() };
            plan.record.objects.insert(key(object.kind, &object.name), owned);
        } else {
            entry.decide(Action::Drop, "");
            plan.cancelled_jobs.extend(comparison.job.filter(super::jobs::is_live).map(|job| job.id));
            if object.kind == Kind::Document && comparison.exists {
                plan.deleted_documents.push(Scope::parse(&object.name).map_err(Failure::coordination)?);
            }
        }
        plan.entries.push(entry);
        Ok(())
    }
}

/// Splits items into batches of at most `max_items`, and of about `max_bytes` as JSON.
pub(super) fn batches<T: Serialize>(
    items: impl IntoIterator<Item = T>,
    max_bytes: usize,
    max_items: usize,
) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut batch_bytes = 0;
    for item in items {
        let bytes = json!(item).to_string().len();
        batch_bytes += bytes;
        match batches.last_mut() {
            Some(batch) if batch_bytes <= max_bytes && batch.len() < max_items => batch.push(item),
            _ => {
                batches.push(vec![item]);
                batch_bytes = bytes;
            }
        }
    }
    batches
}
