//! Decides which tasks may read one input to its end before the others, as a hash join reads its build input.
//!
//! Such a task backpressures everything upstream of its other inputs. If one of those vertices also feeds the
//! first input of a second such task, the second task depends on the first. A cycle of dependencies would be
//! a deadlock; the shortest is a self-join over one scan.
//!
//! Invariant: the dependencies have no cycle. A task whose request would close a cycle reads all inputs as
//! usual, so its operator must accept any input order. It must also accept any order during [barrier
//! alignment](crate::processing::gate).

use std::collections::BTreeSet;

use crate::base::ids::VertexId;
use crate::graph::JobGraph;

/// The upstream vertices of a task that reads one input to its end before the others.
struct OrderedReader {
    /// The vertices that must finish before the task reads its other inputs.
    awaited: BTreeSet<VertexId>,
    /// The vertices that the task backpressures until the awaited vertices have finished.
    blocked: BTreeSet<VertexId>,
}

impl OrderedReader {
    fn depends_on(&self, other: &Self) -> bool {
        !self.awaited.is_disjoint(&other.blocked)
    }

    fn would_close_cycle(&self, granted: &[Self]) -> bool {
        let mut unvisited: Vec<&Self> = granted.iter().collect();
        let mut reached = vec![self];
        while let Some(reader) = reached.pop() {
            if reader.depends_on(self) {
                return true;
            }
            reached.extend(unvisited.extract_if(.., |other| reader.depends_on(other)));
        }
        false
    }
}

impl JobGraph {
    /// Lets each vertex of `requests` read the given input first, where that cannot deadlock. Such a vertex has
    /// one edge per input, in order. Its upstream vertices must get no further consumers afterwards.
    pub fn read_inputs_first(&mut self, requests: &[(VertexId, usize)]) {
        // Grant nothing if watermark-ordered reads or watermark alignment add waits that the cycle check does
        // not model.
        if self.vertices.iter().any(|vertex| vertex.reads_in_order || vertex.alignment.is_some()) {
            return;
        }

        let mut granted = Vec::new();
        for &(vertex, first) in requests {
            let mut producers: Vec<VertexId> =
                self.vertices[vertex].inputs.iter().map(|edge| edge.from).collect();
            let awaited = self.with_upstream(vec![producers.remove(first)]);
            let reader = OrderedReader { awaited, blocked: self.with_upstream(producers) };
            if !reader.would_close_cycle(&granted) {
                self.vertices[vertex].first_input = Some(first);
                granted.push(reader);
            }
        }
    }

    pub(super) fn with_upstream(&self, mut vertices: Vec<VertexId>) -> BTreeSet<VertexId> {
        let mut found = BTreeSet::new();
        while let Some(vertex) = vertices.pop() {
            if found.insert(vertex) {
                vertices.extend(self.vertices[vertex].inputs.iter().map(|edge| edge.from));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::graph::{Edge, Vertex};

    /// Builds a graph with these producers per vertex. Returns the vertices that may read their first input
    /// first.
    fn vertices_with_input_priority(producers: &[&[VertexId]]) -> Vec<VertexId> {
        let mut graph = JobGraph::new(1);
        for (to, producers) in producers.iter().enumerate() {
            let mut vertex = Vertex::new(to.to_string(), String::new(), 1);
            vertex.inputs = producers.iter().map(|from| Edge { from: *from, to, exchange: "" }).collect();
            graph.vertices.push(vertex);
        }

        let joins = (0..producers.len()).filter(|vertex| producers[*vertex].len() == 2);
        graph.read_inputs_first(&joins.map(|vertex| (vertex, 0)).collect::<Vec<_>>());
        (0..producers.len()).filter(|vertex| graph.vertices[*vertex].first_input.is_some()).collect()
    }

    #[test]
    fn input_order_request_that_could_deadlock_is_rejected() {
        assert_eq!(vertices_with_input_priority(&[&[], &[], &[], &[0, 1], &[2, 3]]), [3, 4], "a tree");
        assert_eq!(
            vertices_with_input_priority(&[&[], &[], &[0, 1], &[0, 2]]),
            [2],
            "a table on both sides of a join"
        );
        assert_eq!(vertices_with_input_priority(&[&[], &[0], &[1, 0]]), [0; 0], "a diamond");
        assert_eq!(
            vertices_with_input_priority(&[&[], &[], &[0, 1], &[0, 1]]),
            [2, 3],
            "two joins with the same input order"
        );
        assert_eq!(
            vertices_with_input_priority(&[&[], &[], &[], &[0, 1], &[1, 2], &[2, 0]]),
            [3, 4],
            "a cycle of three joins"
        );
    }
}
