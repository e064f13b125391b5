//! The physical planner. It [lowers](mod@lower) optimized logical plans to a [DAG](dag) of typed [nodes](node).
//! EXPLAIN prints that DAG, and [`instantiate`] adds it to a job graph.
//!
//! A new operator starts as an [`OperatorKind`](kind::OperatorKind), for which the compiler then asks for its
//! traits and its [`pacing`]. The passes [`in_order`] and [`hazards`] run on the finished plan.
//!
//! Invariants: an operator's uid depends on its logic and its inputs, never on the parallelism. If the uid
//! has changed, a stateful operator finds its state by its [semantics](meaning). Identical subplans within a
//! job are computed once, so each table is read once.

mod added_columns;
pub(crate) mod dag;
mod derivation;
pub(crate) mod distribution;
mod future_drift;
mod hazards;
mod in_order;
mod instantiate;
pub(crate) mod kind;
pub(crate) mod latency;
pub(crate) mod lower;
mod meaning;
pub mod named_keys;
mod narrower_layout;
pub(crate) mod node;
mod pacing;
pub(crate) mod probes;
mod provenance;
mod reproducibility;
mod row_fingerprints;
mod sink_audit;
pub(crate) mod sink_results;
pub mod watermark;
