//! Compiles patterns to an NFA and runs it, as Flink's CEP library does. A transition either consumes a row
//! or proceeds without one.
//!
//! The module performs no I/O: the caller that drives an [`Nfa`] reports which rows satisfy each variable.
//! The rows of a match are contiguous and the variables occur in order, so a [`PartialMatch`] consists of its
//! first row and a row count per variable.
//!
//! Invariant: among several matches, the one that started first is emitted first, and only after all partial
//! matches that started earlier have failed.

use std::ops::Range;

use streamkeeper_sql_expr::pattern::{PatternElement, SkipStrategy};

use super::attempts::PartialMatchQueue;
use super::running::RunningAggregates;
use super::snapshots::Snapshots;

/// A partial or complete match.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartialMatch {
    /// The index of the current NFA state.
    pub state: usize,
    /// The sequence number of the match's first row in the partition.
    pub start: u64,
    /// The number of rows that each variable has matched.
    pub rows: Vec<u32>,
    pub aggregates: RunningAggregates,
    pub snapshots: Snapshots,
}

impl PartialMatch {
    pub(super) fn new(state: usize, start: u64, rows: Vec<u32>) -> Self {
        Self { state, start, rows, ..Self::default() }
    }

    /// The row numbers that a variable has matched or, for `None`, those of the whole match.
    pub(crate) fn rows_of(&self, variable: Option<usize>) -> Range<u64> {
        let sum = |rows: &[u32]| rows.iter().map(|rows| u64::from(*rows)).sum::<u64>();
        match variable {
            None => self.start..self.start + sum(&self.rows),
            Some(variable) => {
                let first = self.start + sum(&self.rows[..variable]);
                first..first + u64::from(self.rows[variable])
            }
        }
    }

    /// Adds a row to `variable`, and moves to `state`.
    fn with_row(mut self, variable: usize, state: usize) -> Self {
        self.rows[variable] += 1;
        Self { state, ..self }
    }
}

#[derive(Debug, Clone)]
struct Edge {
    /// The variable that consumes the row, or `None` for an epsilon transition.
    consuming_variable: Option<usize>,
    target_state: usize,
    /// The guard: each variable must accept (`true`) or reject (`false`) the row.
    guard: Vec<(usize, bool)>,
}

const FINAL: usize = 0;

/// The NFA of a pattern.
#[derive(Debug, Clone)]
pub(crate) struct Nfa {
    states: Vec<Vec<Edge>>,
    start: usize,
    element_count: usize,
}

impl Nfa {
    /// Compiles a pattern.
    pub(crate) fn new(elements: &[PatternElement]) -> Self {
        let mut graph = Self { states: vec![Vec::new()], start: FINAL, element_count: elements.len() };
        for (variable, element) in elements.iter().enumerate().rev() {
            graph.start = graph.add(variable, element, graph.start);
        }
        graph
    }

    /// Adds the states of one pattern element, which lead to the state `sink`. Returns the element's entry
    /// state.
    fn add(&mut self, variable: usize, element: &PatternElement, sink: usize) -> usize {
        let optional = element.least == 0;
        let least = element.least.max(1);
        let Some(most) = element.most else {
            let looping = self.states.len();
            self.states.push(vec![self.epsilon_edge(sink), self.take_edge(variable, looping)]);
            if element.greedy {
                self.make_greedy(variable, sink);
            }
            return self.add_repetitions(variable, looping, sink, (least, least), optional);
        };

        if element.greedy && most > least {
            self.make_greedy(variable, sink);
        }
        self.add_repetitions(variable, sink, sink, (least, most.max(least)), optional)
    }

    /// Adds a chain of `most` states that each consume a row and that ends in `sink`, and returns its first
    /// state. The chain can exit to `proceed` after `least` rows, and before the first row if it is
    /// `optional`.
    fn add_repetitions(
        &mut self,
        variable: usize,
        sink: usize,
        proceed: usize,
        (least, most): (u32, u32),
        optional: bool,
    ) -> usize {
        let mut next = sink;
        for number in (0..most).rev() {
            let may_end = if number == 0 { optional } else { number >= least };
            let mut edges = vec![self.take_edge(variable, next)];
            edges.extend(may_end.then(|| self.epsilon_edge(proceed)));
            next = self.states.len();
            self.states.push(edges);
        }
        next
    }

    fn take_edge(&self, variable: usize, to: usize) -> Edge {
        Edge { consuming_variable: Some(variable), target_state: to, guard: vec![(variable, true)] }
    }

    fn epsilon_edge(&self, to: usize) -> Edge {
        Edge { consuming_variable: None, target_state: to, guard: Vec::new() }
    }

    /// Makes a variable greedy: the edges out of `sink` apply only to rows that the variable rejects.
    fn make_greedy(&mut self, variable: usize, sink: usize) {
        self.states[sink].iter_mut().for_each(|edge| edge.guard.push((variable, false)));
    }

    /// Computes the successors of a partial match for the next row, and passes the variable and the state of
    /// each to `emit`. `accepts` tests whether a variable accepts the last row of a partial match.
    fn for_each_successor<E>(
        &self,
        partial: &mut PartialMatch,
        accepts: &mut impl FnMut(&PartialMatch, usize) -> Result<bool, E>,
        mut emit: impl FnMut(&PartialMatch, (usize, usize)),
    ) -> Result<(), E> {
        // Follow a single chain of states, because a state has at most one epsilon transition.
        let mut next_state = Some(partial.state);
        while let Some(state) = next_state.take() {
            for edge in &self.states[state] {
                if !guard_holds(edge, partial, accepts)? {
                    continue;
                }
                let Some(variable) = edge.consuming_variable else {
                    next_state = Some(edge.target_state);
                    continue;
                };
                let reaches_final =
                    edge.target_state != FINAL && self.reaches_final(edge.target_state, partial, accepts)?;
                emit(partial, (variable, edge.target_state));
                if reaches_final {
                    emit(partial, (variable, FINAL));
                }
            }
        }
        Ok(())
    }

    /// Whether epsilon transitions lead from `state` to the final state.
    fn reaches_final<E>(
        &self,
        mut state: usize,
        partial: &mut PartialMatch,
        accepts: &mut impl FnMut(&PartialMatch, usize) -> Result<bool, E>,
    ) -> Result<bool, E> {
        while state != FINAL {
            match self.states[state].iter().find(|edge| edge.consuming_variable.is_none()) {
                Some(edge) if guard_holds(edge, partial, accepts)? => state = edge.target_state,
                _ => return Ok(false),
            }
        }
        Ok(true)
    }
}

/// Whether the next row satisfies the conditions of an edge. `partial` is changed only temporarily.
fn guard_holds<E>(
    edge: &Edge,
    partial: &mut PartialMatch,
    accepts: &mut impl FnMut(&PartialMatch, usize) -> Result<bool, E>,
) -> Result<bool, E> {
    for (variable, expected) in &edge.guard {
        streamkeeper_sql_expr::work::count(1);
        partial.rows[*variable] += 1;
        let accepted = accepts(partial, *variable);
        partial.rows[*variable] -= 1;
        if accepted? != *expected {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The first-row number of a partial match that has no rows yet.
pub(crate) const NO_ROW: u64 = u64::MAX;

/// Maximum number of allocations that [`StepBuffers`] retains for new partial matches.
const MAX_SPARE_MATCHES: usize = 256;

/// Buffers that the NFA steps of all partitions reuse. Unlike new allocations, they stay in the CPU caches.
#[derive(Default)]
pub(super) struct StepBuffers {
    /// The partial matches before the step.
    previous_partials: Vec<PartialMatch>,
    /// The matches that the step has completed.
    completed: PartialMatchQueue,
    /// Failed partial matches, retained to reuse their allocations.
    spares: Vec<PartialMatch>,
}

/// Clones a partial match into the allocations of a spare one, if there is one.
fn clone_into_spare(partial: &PartialMatch, spares: &mut Vec<PartialMatch>) -> PartialMatch {
    let mut spare = spares.pop().unwrap_or_default();
    spare.rows.clone_from(&partial.rows);
    spare.aggregates.copy_from(&partial.aggregates);
    spare.snapshots.clone_from(&partial.snapshots);
    PartialMatch { state: partial.state, start: partial.start, ..spare }
}

/// The partial and complete matches of one partition.
#[derive(Debug, Clone)]
pub(crate) struct NfaState {
    /// The partial matches, including an empty one from which new matches start.
    partial: PartialMatchQueue,
    /// Complete matches that wait for partial matches which started earlier.
    waiting_matches: PartialMatchQueue,
}

impl NfaState {
    /// Creates the state of a partition without rows.
    pub(crate) fn new(nfa: &Nfa) -> Self {
        let fresh = PartialMatch::new(nfa.start, NO_ROW, vec![0; nfa.element_count]);
        Self { partial: PartialMatchQueue::from_iter([fresh]), waiting_matches: PartialMatchQueue::default() }
    }

    /// Restores the state from the output of [`NfaState::all`]. Older checkpoints lack the empty partial
    /// match.
    pub(crate) fn restored(nfa: &Nfa, all: impl Iterator<Item = PartialMatch> + Clone) -> Self {
        let has_fresh = all.clone().any(|partial| partial.start == NO_ROW);
        let mut restored = Self::new(nfa);
        if has_fresh {
            restored.partial = PartialMatchQueue::default();
        }

        for partial in all {
            if partial.state == FINAL { &mut restored.waiting_matches } else { &mut restored.partial }
                .push(partial);
        }
        restored
    }

    /// All partial and complete matches in queue order, including the empty partial match.
    pub(crate) fn all(&self) -> impl Iterator<Item = &PartialMatch> {
        self.partial.iter().chain(self.waiting_matches.iter())
    }

    /// The number of partial and complete matches.
    pub(crate) fn size(&self) -> usize {
        self.partial.len() + self.waiting_matches.len()
    }

    /// All partial and complete matches that have rows.
    pub(crate) fn attempts(&self) -> impl Iterator<Item = &PartialMatch> {
        self.all().filter(|partial| partial.start != NO_ROW)
    }

    /// Advances by row `number`, dropping the partial matches that cannot consume it. Returns the matches
    /// that are ready to emit.
    ///
    /// # Errors
    /// Returns the first error from `accepts`.
    #[cfg(test)]
    pub(crate) fn step<E>(
        &mut self,
        nfa: &Nfa,
        skip: SkipStrategy,
        number: u64,
        accepts: impl FnMut(&PartialMatch, usize) -> Result<bool, E>,
    ) -> Result<Vec<PartialMatch>, E> {
        self.step_with(&mut StepBuffers::default(), nfa, skip, number, accepts)
    }

    /// Like [`NfaState::step`], but usually without allocating.
    pub(super) fn step_with<E>(
        &mut self,
        buffers: &mut StepBuffers,
        nfa: &Nfa,
        skip: SkipStrategy,
        number: u64,
        mut accepts: impl FnMut(&PartialMatch, usize) -> Result<bool, E>,
    ) -> Result<Vec<PartialMatch>, E> {
        let StepBuffers { previous_partials: previous, completed, spares } = buffers;
        previous.extend(self.partial.drain());
        for mut attempt in previous.drain(..) {
            let is_fresh = attempt.start == NO_ROW;
            if is_fresh {
                attempt.start = number;
            }

            let mut push = |attempt: PartialMatch, (variable, state)| {
                let queue = if state == FINAL { &mut *completed } else { &mut self.partial };
                queue.push(attempt.with_row(variable, state));
            };
            // The last successor, which is usually the only one, reuses the attempt's allocation.
            let mut last = None;
            nfa.for_each_successor(&mut attempt, &mut accepts, |attempt, successor| {
                if let Some(earlier) = last.replace(successor) {
                    push(clone_into_spare(attempt, spares), earlier);
                }
            })?;
            if is_fresh {
                if let Some(last) = last {
                    push(clone_into_spare(&attempt, spares), last);
                }
                self.partial.push(PartialMatch { start: NO_ROW, ..attempt });
            } else if let Some(last) = last {
                push(attempt, last);
            } else if spares.len() < MAX_SPARE_MATCHES {
                spares.push(attempt);
            }
        }

        completed.drain().for_each(|complete| self.waiting_matches.push(complete));
        Ok(self.take_ready(skip))
    }

    /// Drops the partial matches that started before row `first`, and returns the complete matches that
    /// waited for them.
    pub(crate) fn give_up(&mut self, skip: SkipStrategy, first: u64) -> Vec<PartialMatch> {
        self.partial = self.partial.iter().filter(|partial| partial.start >= first).cloned().collect();
        self.take_ready(skip)
    }

    /// The first row of the oldest partial match, if any has started.
    pub(crate) fn first_attempt(&self) -> Option<u64> {
        self.partial.first().map(|partial| partial.start).filter(|start| *start != NO_ROW)
    }

    /// The first row that is still needed, if any.
    pub(crate) fn first_row(&self) -> Option<u64> {
        let complete = self.waiting_matches.first().map(|complete| complete.start);
        self.first_attempt().into_iter().chain(complete).min()
    }

    /// Removes and returns the complete matches that no earlier partial match precedes. After each one, drops
    /// the matches that `skip` excludes.
    fn take_ready(&mut self, skip: SkipStrategy) -> Vec<PartialMatch> {
        let mut found = Vec::new();
        while let Some(first) = self.waiting_matches.first()
            && self.partial.first().is_none_or(|partial| first.start <= partial.start)
            && let Some(complete) = self.waiting_matches.pop()
        {
            // Matching resumes at this row. SKIP TO NEXT ROW drops only the other matches with the same first
            // row.
            let next = match skip {
                SkipStrategy::PastLastRow => complete.rows_of(None).end,
                SkipStrategy::ToNextRow => complete.start + 1,
                SkipStrategy::ToFirst(variable) => complete.rows_of(Some(variable)).start,
                SkipStrategy::ToLast(variable) => complete.rows_of(Some(variable)).end.saturating_sub(1),
            };

            let survives = |other: &PartialMatch| match skip {
                SkipStrategy::ToNextRow => other.start != complete.start,
                _ => other.start >= next,
            };
            self.partial.retain(survives);
            self.waiting_matches.retain(survives);
            found.push(complete);
        }
        self.partial.shrink();
        found
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// Matches a pattern such as `a+ b*? c`. Each letter of `rows` names the variable that accepts the row,
    /// and all variables accept an uppercase letter.
    fn run(pattern: &str, skip: SkipStrategy, rows: &str) -> Vec<String> {
        let element = |text: &str| {
            let (quantifier, greedy) = match text[1..].strip_suffix('?') {
                Some(rest) if !rest.is_empty() => (rest, false),
                _ => (&text[1..], true),
            };
            let (least, most) = match quantifier {
                "" => (1, Some(1)),
                "*" => (0, None),
                "+" => (1, None),
                "?" => (0, Some(1)),
                other => {
                    let (least, most) = other.trim_matches(['{', '}']).split_once(',').unwrap();
                    (least.parse().unwrap(), most.parse().ok())
                }
            };
            PatternElement { name: text[..1].to_owned(), least, most, greedy: greedy && most != Some(1) }
        };
        let elements: Vec<PatternElement> = pattern.split(' ').map(element).collect();
        let nfa = Nfa::new(&elements);
        let mut nfa_state = NfaState::new(&nfa);
        let mut found = Vec::new();
        for (number, row) in rows.chars().enumerate() {
            let accepts = |_: &PartialMatch, variable: usize| {
                Ok::<_, Infallible>(row.is_uppercase() || elements[variable].name.starts_with(row))
            };
            let Ok(complete) = nfa_state.step(&nfa, skip, number as u64, accepts);
            found.extend(complete.iter().map(|complete| format!("{}:{:?}", complete.start, complete.rows)));
        }
        found
    }

    #[test]
    fn quantifiers_match_the_same_rows_as_in_flink() {
        let past = SkipStrategy::PastLastRow;
        assert_eq!(run("a b+ c", past, "abbbcab"), ["0:[1, 3, 1]"]);
        // A greedy variable never backtracks, and a reluctant one consumes as few rows as possible.
        assert_eq!(run("a b* c", past, "aXc"), ["0:[1, 1, 1]"]);
        assert_eq!(run("a b* c", past, "aX"), Vec::<String>::new());
        assert_eq!(run("a b*? c", past, "aXXc"), ["0:[1, 0, 1]", "2:[1, 0, 1]"]);
        assert_eq!(run("a b? c", past, "acabc"), ["0:[1, 0, 1]", "2:[1, 1, 1]"]);
        assert_eq!(run("a{2,3} b", past, "aaaab"), ["1:[3, 1]"]);
        assert_eq!(run("a+?", past, "aa"), ["0:[1]", "1:[1]"]);
    }

    #[test]
    fn complete_match_waits_for_partial_matches_that_started_earlier() {
        assert_eq!(run("a b", SkipStrategy::ToNextRow, "XXX"), ["0:[1, 1]", "1:[1, 1]"]);
        assert_eq!(run("a b", SkipStrategy::PastLastRow, "XXXX"), ["0:[1, 1]", "2:[1, 1]"]);
        assert_eq!(run("a b+ c", SkipStrategy::ToLast(1), "abbcaXbc"), ["0:[1, 2, 1]", "4:[1, 2, 1]"]);
        // The second attempt is complete at the fourth row, when the first has failed.
        assert_eq!(run("a a{1,9} b", SkipStrategy::PastLastRow, "aab"), ["0:[1, 1, 1]"]);
    }
}
