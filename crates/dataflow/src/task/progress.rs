//! Attributes what a task has dropped, and how far it has read, to the sinks that it feeds.
//!
//! Invariant: a task reports only what happened since it was opened. One task of each sink adds the progress of the
//! restored checkpoint, and restarts together with the sink's other tasks.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::api::bad_rows::monitor::ErrorMonitor;
use crate::base::ids::VertexId;
use crate::monitoring::metrics::TaskMetrics;
use crate::snapshot::event_time::EventTimeReset;
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::{Manifest, StoredPlan};
use crate::snapshot::plan::PlanInfo;
use crate::snapshot::sink_progress::{InputTime, ProgressByGeneration, SinkProgress};
use crate::snapshot::sink_results::SinkResult;

/// A sink whose query has operators in a task.
#[derive(Clone)]
struct FedSink {
    name: String,
    generation: String,
    /// The uids of the task's operators that belong to the query.
    operators: Vec<String>,
    /// The table that the task's source reads for the query.
    input: Option<String>,
    restored: SinkProgress,
}

/// The sinks that the tasks of each vertex feed.
#[derive(Default)]
pub(crate) struct FedSinks(HashMap<VertexId, Vec<FedSink>>);

impl FedSinks {
    /// `vertices` has the uids of the operators of each vertex.
    pub(crate) fn new<'a>(
        info: Option<&PlanInfo>,
        vertices: impl Iterator<Item = &'a [String]>,
        manifest: Option<&Manifest>,
    ) -> Self {
        let Some(info) = info else { return Self::default() };
        let generations = Generations::of(&info.record);
        let mut restored = match manifest {
            Some(manifest) => restored_progress(&info.results, &generations, manifest),
            None => HashMap::new(),
        };

        let mut vertex_ids = HashMap::new();
        for (id, operators) in vertices.enumerate() {
            vertex_ids.extend(operators.iter().map(|uid| (uid, id)));
        }

        let mut fed_sinks = Self::default();
        for sink in &info.results {
            let mut operators_by_vertex: BTreeMap<VertexId, Vec<String>> = BTreeMap::new();
            for uid in &sink.operators {
                if let Some(id) = vertex_ids.get(uid) {
                    operators_by_vertex.entry(*id).or_default().push(uid.clone());
                }
            }

            for (id, operators) in operators_by_vertex {
                fed_sinks.0.entry(id).or_default().push(FedSink {
                    name: sink.name.clone(),
                    generation: generations.of_sink(&sink.name).to_owned(),
                    input: operators.iter().find_map(|uid| info.source_tables.get(uid)).cloned(),
                    operators,
                    restored: restored.remove(&sink.name).unwrap_or_default(),
                });
            }
        }
        fed_sinks
    }

    pub(crate) fn reporter(&self, vertex: VertexId, subtask: usize) -> ProgressReporter {
        let mut sinks = self.0.get(&vertex).cloned().unwrap_or_default();
        if subtask > 0 {
            sinks.iter_mut().for_each(|sink| sink.restored = SinkProgress::default());
        }
        ProgressReporter { sinks, ..ProgressReporter::default() }
    }
}

/// The progress with which each sink resumes from a checkpoint, by name. A renamed sink is found by its target.
fn restored_progress(
    sinks: &[SinkResult],
    generations: &Generations,
    manifest: &Manifest,
) -> HashMap<String, SinkProgress> {
    let stored = ProgressByGeneration::of(manifest);
    if stored == ProgressByGeneration::default() {
        return HashMap::new();
    }

    let names = BTreeSet::from_iter(sinks.iter().map(|sink| &sink.name));
    let mut former_sinks = StoredPlan::from_manifest(manifest).map(|plan| plan.results).unwrap_or_default();
    former_sinks.retain(|former| !names.contains(&former.name));

    let mut restored = HashMap::new();
    for sink in sinks {
        let generation = generations.of_sink(&sink.name);
        let former = former_sinks.iter().find(|former| former.target == sink.target);
        let of_former = former.and_then(|former| stored.get(generation, &former.name));
        if let Some(progress) = stored.get(generation, &sink.name).or(of_former) {
            let mut progress = progress.clone().resumed(EventTimeReset::of(manifest));
            progress.inputs.retain(|table, _| sink.inputs.contains(table));
            restored.insert(sink.name.clone(), progress);
        }
    }
    restored
}

/// Computes one task's share of its sinks' progress.
#[derive(Default)]
pub(crate) struct ProgressReporter {
    sinks: Vec<FedSink>,
    /// The subtask's counters include its earlier attempts, so these are their values when the task was opened.
    earlier_late_rows: u64,
    earlier_diverted_records: u64,
    /// The event time of the task's source at the current barrier, if any operator waits for it.
    pub(super) input_time: Option<InputTime>,
}

impl ProgressReporter {
    pub(super) fn opened(self, metrics: &TaskMetrics) -> Self {
        Self {
            earlier_late_rows: metrics.num_late_records_dropped.get(),
            earlier_diverted_records: metrics.num_records_diverted.get(),
            ..self
        }
    }

    pub(super) fn report(&self, metrics: &TaskMetrics, errors: &ErrorMonitor) -> ProgressByGeneration {
        // Only a chain without watermarks and without a dead-letter queue branches, so these concern all its sinks.
        let late_rows = metrics.num_late_records_dropped.get() - self.earlier_late_rows;
        let diverted_records = metrics.num_records_diverted.get() - self.earlier_diverted_records;
        let letter_counts = errors.letter_counts();

        let mut progress = ProgressByGeneration::default();
        for sink in &self.sinks {
            let letters: u64 = sink.operators.iter().filter_map(|uid| letter_counts.get(uid.as_str())).sum();
            let mut share = sink.restored.clone();
            share.merge(SinkProgress {
                late_rows,
                dead_letters: letters + diverted_records,
                inputs: BTreeMap::from_iter(sink.input.clone().zip(self.input_time)),
            });
            progress.add(&sink.generation, &sink.name, share);
        }
        progress
    }
}
