//! Declares what a restore must know about a plan: the semantics of the state that the planner adds to a query,
//! and the ways in which an old plan can lose rows.

use super::{Builder, meaning};
use crate::parser::OnConflict;
use crate::plan::sink::SinkPlan;

impl Builder<'_> {
    /// Reports that the plan can lose rows because its version lacks a feature. `cause` is a sentence that names
    /// the sink or operator. The job's warning and alert add the repair steps.
    pub(super) fn report_lossy_plan(&mut self, cause: String) {
        self.config.warnings.add(cause);
    }

    /// Declares the state of a sink's materializer. `match_columns` are the columns by which it matches a
    /// retraction to a stored row; `None` stands for all of them.
    pub(super) fn declare_materializer(
        &mut self,
        uid: &str,
        sink: &SinkPlan,
        on_conflict: OnConflict,
        primary_key: &[usize],
        match_columns: Option<&[usize]>,
    ) {
        let semantics = meaning::of_materializer(sink, on_conflict, primary_key, match_columns);
        self.graph.meanings.insert(uid.to_owned(), semantics);
    }
}
