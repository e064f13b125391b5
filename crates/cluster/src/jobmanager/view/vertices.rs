//! Static descriptions of a job graph's vertices, which are deterministic for a given graph. Performs no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use streamkeeper_dataflow::graph::{ChainedOperator, JobGraph, Vertex};
use streamkeeper_diagnostics::secret::hidden;

/// The static description of a job vertex.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VertexDescription {
    /// The vertex's id, as 32 hexadecimal digits. It depends only on the head operator's uid.
    pub id: String,
    /// An id that is equal for all vertices that share slots.
    pub slot_sharing_group: String,
    /// The vertex's name.
    pub name: String,
    /// The vertex's number of subtasks.
    pub parallelism: usize,
    /// Whether the vertex contains a source.
    pub is_source: bool,
    /// Whether the source is unbounded.
    pub is_unbounded: bool,
    /// Whether the vertex contains a sink.
    pub is_sink: bool,
    /// The uids of the vertex's operators.
    pub operators: Vec<String>,
    /// The chained operators that appear in the vertex's name, in order.
    pub chain: Vec<OperatorDescription>,
    /// The vertex's inputs: the index of each upstream vertex, with the name of the exchange.
    pub inputs: Vec<(usize, &'static str)>,
}

/// The static description of an operator in a vertex.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperatorDescription {
    /// The operator's id, as 32 hexadecimal digits. It depends only on the uid.
    pub id: String,
    /// The operator's name. Duplicates within a vertex have a numeric suffix.
    pub name: String,
    /// A human-readable description of the operator's keys, conditions and columns; empty if there is none.
    pub does: String,
    /// The uids under which the operator stores state: its own uid, and those of operators fused into it.
    pub uids: Vec<String>,
}

impl OperatorDescription {
    /// A short name for a slow operator in alerts: the function that it calls, if it calls only one.
    pub(crate) fn alert_label(&self) -> String {
        let code: String = self.does.split('\'').step_by(2).collect();
        let calls =
            code.strip_prefix("Calc(").unwrap_or_default().match_indices('(').filter_map(|(end, _)| {
                let name =
                    code["Calc(".len()..][..end].rsplit(|c: char| !c.is_alphanumeric() && c != '_').next()?;
                (!name.is_empty() && name != "CAST").then_some(name)
            });
        match calls.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().as_slice() {
            [function] => format!("{function}()"),
            _ => self.name.replace("[Sink]", "").replace("[Source]", ""),
        }
    }

    /// The operator's description, or else its name, truncated to fit in a sentence.
    pub(crate) fn in_short(&self) -> String {
        const MAX_CHARS: usize = 100;
        let text = if self.does.is_empty() { &self.name } else { &self.does };
        match text.char_indices().nth(MAX_CHARS) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text.clone(),
        }
    }
}

/// Hashes a text to 32 hexadecimal digits.
fn hex_id(text: &str) -> String {
    format!("{:032x}", xxhash_rust::xxh3::xxh3_128(text.as_bytes()))
}

/// Describes the vertices of a graph.
pub(crate) fn describe_vertices(graph: &JobGraph) -> Vec<Arc<VertexDescription>> {
    graph.vertices.iter().map(|vertex| Arc::new(describe_vertex(graph, vertex))).collect()
}

fn describe_vertex(graph: &JobGraph, vertex: &Vertex) -> VertexDescription {
    VertexDescription {
        id: hex_id(&vertex.uid),
        slot_sharing_group: hex_id("default"),
        name: vertex.name.clone(),
        parallelism: vertex.parallelism,
        is_source: vertex.is_source(),
        is_unbounded: vertex.unbounded,
        is_sink: vertex.is_sink(),
        operators: vertex.operators.clone(),
        chain: describe_chain(graph, vertex),
        inputs: vertex.inputs().iter().map(|edge| (edge.from, edge.exchange)).collect(),
    }
}

fn describe_chain(graph: &JobGraph, vertex: &Vertex) -> Vec<OperatorDescription> {
    let operators = vertex.chain.iter().enumerate();
    let mut names = BTreeSet::new();
    let chained_uids = vertex.chained_uids();
    let describe = |(index, operator): (usize, &ChainedOperator)| {
        let repeated = !names.insert(operator.name.clone());
        let name = if repeated { format!("{}[{index}]", operator.name) } else { operator.name.clone() };
        let does = graph.descriptions.get(&operator.uid).map(|does| hidden(does).into_owned());
        let uids = chained_uids[index].to_vec();
        OperatorDescription { id: hex_id(&operator.uid), name, does: does.unwrap_or_default(), uids }
    };
    operators.map(describe).collect()
}
