//! `GET …/flamegraph`: a vertex's time per operator, in the format of Flink's flame graphs.
//!
//! Flink samples thread stacks. Here, the operators of a chain are stacked in call order, each with its
//! measured time. Functions inside an operator are not distinguished.

use serde_json::{Value, json};
use streamkeeper_cluster_common::time::now_ms;

use super::api::{ApiState, Reply, RestError, RestRequest, invalid_parameter};
use super::vertices::{requested_vertex, subtask_by_index};
use crate::jobmanager::view::VertexView;

/// The value that Flink returns instead of a timestamp when the job has ended.
const TIMESTAMP_JOB_ENDED: i64 = -1;
const TIMESTAMP_NO_DATA_YET: i64 = -3;

/// `GET /jobs/:jobid/vertices/:vertexid/flamegraph`.
///
/// `type` is `FULL`, `ON_CPU` (busy) or `OFF_CPU` (waiting); `subtaskindex` chooses a subtask.
pub(super) fn vertex_flame_graph(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let (_, vertex) = requested_vertex(&job, request)?;
    let kind = request.query("type").unwrap_or("FULL").to_ascii_uppercase();
    let (includes_busy, includes_waiting) = match kind.as_str() {
        "FULL" => (true, true),
        "ON_CPU" => (true, false),
        "OFF_CPU" => (false, true),
        _ => return Err(invalid_parameter("query", "type", &kind)),
    };
    let vertex = match request.parse_query("subtaskindex")? {
        None => vertex.clone(),
        Some(index) => {
            let subtask = subtask_by_index(vertex, index)?;
            VertexView { shape: vertex.shape.clone(), subtasks: vec![subtask.clone()] }
        }
    };

    if job.state.is_terminal() {
        return Ok(json!({ "endTimestamp": TIMESTAMP_JOB_ENDED }).into());
    }
    if vertex.subtasks.iter().all(|subtask| subtask.metrics.is_empty()) {
        return Ok(json!({ "endTimestamp": TIMESTAMP_NO_DATA_YET }).into());
    }

    let mut children = Vec::new();
    if includes_busy {
        children.extend(operator_chain_node(&vertex));
    }
    if includes_waiting {
        children.extend(waiting_nodes(&vertex));
    }
    Ok(json!({ "endTimestamp": now_ms(), "data": node("root", total_value(&children), children) }).into())
}

fn node(name: &str, value: u64, children: Vec<Value>) -> Value {
    json!({ "name": name, "value": value, "children": children })
}

fn total_value(nodes: &[Value]) -> u64 {
    nodes.iter().filter_map(|node| node["value"].as_u64()).sum()
}

/// Converts a rate to whole milliseconds per second.
fn round_ms(rate: f64) -> u64 {
    rate.max(0.0).round() as u64
}

/// The flame graph node of the first operator, with the operators that it calls stacked on top.
fn operator_chain_node(vertex: &VertexView) -> Option<Value> {
    let subtasks = vertex.subtasks.len() as f64;
    let operators = vertex.shape.chain.iter().zip(vertex.operators()).rev();
    operators.fold(None, |downstream: Option<Value>, (shape, totals)| {
        let children: Vec<Value> = downstream.into_iter().collect();
        let self_ms = round_ms(totals.busy_percent * 10.0 * subtasks);
        Some(node(&shape.in_short(), self_ms + total_value(&children), children))
    })
}

fn waiting_nodes(vertex: &VertexView) -> Vec<Value> {
    let waiting_node = |name, rate| {
        let total: f64 = vertex.subtasks.iter().filter_map(|subtask| subtask.rate(rate)).sum();
        (round_ms(total) > 0).then(|| node(name, round_ms(total), Vec::new()))
    };
    let idle = waiting_node("(waiting for input)", "idleTimeMsPerSecond");
    let backpressured =
        waiting_node("(back pressure: waiting for downstream tasks)", "backPressuredTimeMsPerSecond");
    idle.into_iter().chain(backpressured).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::jobmanager::view::lag::tests::job_of;
    use crate::jobmanager::view::{OperatorDescription, OperatorView};

    #[test]
    fn flame_graph_nests_each_chained_operator_under_its_predecessor() {
        let mut vertex = job_of(&[(&[], &[&[]])]).vertices.remove(0);
        let operator =
            |name: &str| OperatorDescription { name: name.into(), ..OperatorDescription::default() };
        Arc::make_mut(&mut vertex.shape).chain =
            ["clicks[Source]", "Calc", "totals[Sink]"].map(operator).into();
        let busy = |ms| OperatorView { metrics: Vec::new(), rates: vec![("busyTimeMsPerSecond", ms)] };
        vertex.subtasks[0].operators = [100.0, 650.0, 50.0].map(busy).into();
        vertex.subtasks[0].rates = vec![("idleTimeMsPerSecond", 200.0)];
        let sink = node("totals[Sink]", 50, Vec::new());
        let calc = node("Calc", 700, vec![sink]);
        assert_eq!(operator_chain_node(&vertex), Some(node("clicks[Source]", 800, vec![calc])));
        assert_eq!(waiting_nodes(&vertex), [node("(waiting for input)", 200, Vec::new())]);
    }
}
