//! Static descriptions of a job graph's vertices, which are deterministic for a given graph. Performs no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use streamkeeper_dataflow::config::secret::hidden;
use streamkeeper_dataflow::graph::{ChainedOperator, JobGraph, Vertex};

/// The static description of a job vertex.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VertexDescription {
    /// 32 hexadecimal digits: always the same for an operator with the same uid at its head.
    pub id: String,
    /// An id that is equal for all vertices that share slots.
    pub slot_sharing_group: String,
    /// Its name.
    pub name: String,
    /// How many subtasks it has.
    pub parallelism: usize,
    /// Whether the vertex contains a source.
    pub is_source: bool,
    /// Whether the source is unbounded.
    pub is_unbounded: bool,
    /// Whether the vertex contains a sink.
    pub is_sink: bool,
    /// Uids of its operators.
    pub operators: Vec<String>,
    /// The chained operators that appear in the vertex's name, in order.
    pub chain: Vec<OperatorDescription>,
    /// Its inputs: index of the vertex, name of the exchange.
    pub inputs: Vec<(usize, &'static str)>,
}

/// The static description of an operator in a vertex.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperatorDescription {
    /// 32 hexadecimal digits: always the same for an operator with the same uid.
    pub id: String,
    /// Its name; the second of a name in a vertex has its number behind it.
    pub name: String,
    /// Its keys, conditions and columns, for people; empty if nobody has said.
    pub does: String,
    /// The uids under which it keeps state: its own, and those of operators that are fused into it.
    pub uids: Vec<String>,
}

impl OperatorDescription {
    /// A short name for what is slow in the operator: the function that it calls, if there is only one.
    pub(crate) fn culprit(&self) -> String {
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

    /// What it does, or its name, cut to what a sentence can hold.
    pub fn in_short(&self) -> String {
        const MAX_CHARS: usize = 100;
        let text = if self.does.is_empty() { &self.name } else { &self.does };
        match text.char_indices().nth(MAX_CHARS) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text.clone(),
        }
    }
}

/// 32 hexadecimal digits for a text.
fn digits(text: &str) -> String {
    format!("{:032x}", xxhash_rust::xxh3::xxh3_128(text.as_bytes()))
}

/// What the vertices of a graph are.
pub(crate) fn shapes(graph: &JobGraph) -> Vec<Arc<VertexDescription>> {
    let shape = |vertex: &Vertex| VertexDescription {
        id: digits(&vertex.uid),
        slot_sharing_group: digits("default"),
        name: vertex.name.clone(),
        parallelism: vertex.parallelism,
        is_source: vertex.is_source(),
        is_unbounded: vertex.unbounded,
        is_sink: vertex.is_sink(),
        operators: vertex.operators.clone(),
        chain: chain(graph, vertex),
        inputs: vertex.inputs().iter().map(|edge| (edge.from, edge.exchange)).collect(),
    };
    graph.vertices.iter().map(shape).map(Arc::new).collect()
}

fn chain(graph: &JobGraph, vertex: &Vertex) -> Vec<OperatorDescription> {
    let operators = vertex.chain.iter().enumerate();
    let shape = |(index, operator): (usize, &ChainedOperator)| {
        let repeated = vertex.chain[..index].iter().any(|earlier| earlier.name == operator.name);
        let name = if repeated { format!("{}[{index}]", operator.name) } else { operator.name.clone() };
        let does = graph.descriptions.get(&operator.uid).map(|does| hidden(does).into_owned());
        let uids = vertex.uids_of(index).to_vec();
        OperatorDescription { id: digits(&operator.uid), name, does: does.unwrap_or_default(), uids }
    };
    operators.map(shape).collect()
}
