//! Optimizes each [generation](Generations) of a job on its own, so that a backfill's shadow job and the job that
//! takes over have the same operators.

use std::collections::BTreeMap;

use streamkeeper_dataflow::snapshot::generations::{FIRST_GENERATION, Generations};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Column, Node, Plan, PlanRef};

use super::{OptimizedJob, Purpose, optimize};
use crate::analysis::readers::Readers;
use crate::analysis::subscriptions;
use crate::planner_config::PlannerConfig;

/// The generations of a job. There is at least one.
pub(crate) struct OptimizedGenerations {
    /// The queries of all `jobs` before optimization, in the same order.
    pub(crate) bound: Vec<SinkPlan>,
    /// The plans of each generation.
    pub(crate) jobs: Vec<OptimizedJob>,
    /// The settings of the whole job, with the plan record that reproduces all generations.
    pub(crate) config: PlannerConfig,
    /// The readers of databases, which all generations share.
    pub(crate) readers: Readers,
}

impl OptimizedGenerations {
    pub(crate) fn new(
        sinks: &[SinkPlan],
        mut config: PlannerConfig,
        purpose: Purpose,
    ) -> Result<Self, SqlError> {
        let mut generations = Generations::of(&config.plan_record);
        Generations::default().store(&mut config.plan_record);
        let mut readers = Readers::take_from(&mut config.plan_record);
        let has_subscribed = subscriptions::take_decision(&mut config.plan_record);
        config.pinned_columns.clone_from(&generations.pinned_columns);
        config.undo_targets.clone_from(&generations.undo_targets);

        let mut bound = Vec::new();
        let mut jobs = Vec::new();
        for (generation, sinks) in group(sinks, &generations) {
            bound.extend_from_slice(&sinks);
            if generation == FIRST_GENERATION {
                let job = optimize(sinks, config.clone(), purpose)?;
                config = job.config.clone();
                jobs.push(job);
                continue;
            }

            let mut own =
                PlannerConfig { generation: generation.clone(), resnapshot: false, ..config.clone() };
            own.backfill = generations.backfill.clone().filter(|backfill| backfill.generation == generation);
            own.plan_record.decisions = generations.decisions.remove(&generation).unwrap_or_default();
            let job = optimize(sinks, own, purpose)?;
            generations.decisions.insert(generation, job.config.plan_record.decisions.clone());
            jobs.push(job);
        }

        readers.subscribes = subscriptions::decide(&jobs[0].sinks, &readers, has_subscribed, &mut config)?;
        if !readers.subscribes {
            for job in &jobs {
                job.sinks.iter().for_each(|(sink, delivery)| readers.add(sink, delivery, &job.config));
            }
        }
        readers.choose_slots(&mut config.plan_record);
        generations.store(&mut config.plan_record);
        Ok(Self { bound, jobs, config, readers })
    }

    /// Concatenates the generations. Returns their bound and their optimized plans.
    pub(crate) fn flatten(mut self) -> (Vec<SinkPlan>, OptimizedJob) {
        let mut all = self.jobs.remove(0);
        for job in self.jobs {
            all.queries.extend(job.queries);
            all.sinks.extend(job.sinks);
            all.advice.extend(job.advice);
        }
        (self.bound, OptimizedJob { config: self.config, ..all })
    }
}

/// Groups the INSERTs that the job runs by their generation.
fn group(sinks: &[SinkPlan], generations: &Generations) -> BTreeMap<String, Vec<SinkPlan>> {
    let mut groups: BTreeMap<String, Vec<SinkPlan>> = BTreeMap::new();
    let mut positions: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for sink in sinks {
        let generation = generations.of_sink(&sink.table.name());
        let group = groups.entry(generation.to_owned()).or_default();
        // Only a single writer can replace a table's contents.
        let has_one_writer = generation != FIRST_GENERATION && !sink.table.primary_key.is_empty();
        let earlier = positions.entry(sink.table.name()).or_default();
        if has_one_writer && let Some(at) = earlier.iter().find(|at| can_combine(&group[**at], sink)) {
            combine(&mut group[*at], sink);
        } else {
            earlier.push(group.len());
            group.push(sink.clone());
        }
    }

    if let Some(backfill) = generations.backfill.as_ref().filter(|backfill| backfill.is_shadow) {
        groups.retain(|generation, _| *generation == backfill.generation);
    }
    if groups.is_empty() {
        groups.insert(FIRST_GENERATION.to_owned(), Vec::new());
    }
    groups
}

/// Whether two INSERTs can be replaced by one INSERT of their UNION ALL.
pub(crate) fn can_combine(one: &SinkPlan, other: &SinkPlan) -> bool {
    one.table.path == other.table.path
        && one.table.options == other.table.options
        && one.unnamed == other.unnamed
        && one.on_conflict == other.on_conflict
}

fn combine(sink: &mut SinkPlan, other: &SinkPlan) {
    let nullable = |column: &Column| Column::new(&column.name, column.data_type.clone().with_nullable(true));
    let schema = sink.plan.schema.iter().map(nullable).collect();
    let inputs = vec![PlanRef::new(sink.plan.clone()), PlanRef::new(other.plan.clone())];
    sink.plan = Plan { node: Node::Union { inputs }, schema };
    sink.may_be_null |= other.may_be_null;
}
