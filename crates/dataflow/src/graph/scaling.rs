//! Rescales an already planned job graph, for jobs that cannot be planned again.
//!
//! Invariant: the same graph and parallelism yield the same result in every process.

use crate::base::error::ConfigError;
use crate::graph::JobGraph;

/// How a vertex's parallelism responds when its job is rescaled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Scaling {
    /// The plan depends on the parallelism, so rescaling needs a new plan.
    #[default]
    Planned,
    /// The vertex has an explicit parallelism, which does not change.
    Own,
    /// The vertex follows the job's parallelism.
    WithJob,
}

impl JobGraph {
    /// Sets the parallelism of all vertices that follow the job's parallelism.
    ///
    /// # Errors
    /// When there is no such vertex, or a vertex was planned for a fixed parallelism.
    pub fn rescale(&mut self, parallelism: usize) -> Result<(), ConfigError> {
        let scalable_vertices = || self.vertices.iter().filter(|vertex| vertex.scaling == Scaling::WithJob);
        if scalable_vertices().all(|vertex| vertex.parallelism == parallelism)
            && scalable_vertices().next().is_some()
        {
            return Ok(());
        }
        if let Some(planned) = self.vertices.iter().find(|vertex| vertex.scaling == Scaling::Planned) {
            return Err(format!(
                "`{}` is a SQL operator, which is planned for a fixed parallelism: stop the job with \
                 a savepoint, and start the program from it with --parallelism {parallelism}",
                planned.name
            )
            .into());
        }
        if scalable_vertices().next().is_none() {
            return Err("all of its operators have an explicit parallelism (set_parallelism)".into());
        }
        for vertex in self.vertices.iter_mut().filter(|vertex| vertex.scaling == Scaling::WithJob) {
            vertex.parallelism = parallelism;
        }
        let subtasks: Vec<usize> = self.vertices.iter().map(|vertex| vertex.parallelism).collect();
        for edge in self.vertices.iter_mut().flat_map(|vertex| &mut vertex.inputs) {
            if edge.exchange == FORWARD && subtasks[edge.from] != subtasks[edge.to] {
                edge.exchange = REBALANCE;
            }
        }
        Ok(())
    }
}

/// Names of exchanges ([`crate::transport::exchange::Exchange::name`]).
const FORWARD: &str = "FORWARD";
const REBALANCE: &str = "REBALANCE";
