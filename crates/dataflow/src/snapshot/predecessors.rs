//! Matches the sinks of a job's version with those of the previous one, in time that is linear in their number.

use std::collections::{BTreeMap, HashMap, VecDeque};

use super::sink_results::SinkResult;
use super::table_identity::{KnownSinks, TableIdentity};

/// The sinks of a version that has run.
#[derive(Debug, Clone, Copy)]
pub struct Version<'a> {
    /// What the version has written.
    pub sinks: &'a [SinkResult],
    /// What the decision to start it has found.
    pub known: &'a KnownSinks,
}

/// A sink, and the identity of its table if that is known.
pub type IdentifiedSink<'a> = (&'a SinkResult, Option<&'a TableIdentity>);

/// Whether two sinks write one table. Without both identities, their spelling decides, apart from the host.
pub fn is_same_table(one: IdentifiedSink<'_>, other: IdentifiedSink<'_>) -> bool {
    match (one.1, other.1) {
        (Some(one), Some(other)) => one.is_same(other),
        _ => one.0.target == other.0.target,
    }
}

/// What a sink has in common with its predecessor.
#[derive(Clone, Copy)]
enum Criterion {
    NameAndTable,
    LocationAndRows,
    Location,
    Address,
    Name,
}

impl Criterion {
    const STRONGEST_FIRST: [Self; 5] =
        [Self::NameAndTable, Self::LocationAndRows, Self::Location, Self::Address, Self::Name];

    /// A text that matching sinks share.
    fn key<'a>(self, (sink, identity): IdentifiedSink<'a>) -> &'a str {
        #[cfg(test)]
        tests::STEPS.set(tests::STEPS.get() + 1);
        match self {
            Self::NameAndTable | Self::Name => &sink.name,
            Self::LocationAndRows | Self::Location => {
                identity.map_or(&sink.address, |identity| identity.id.as_ref().unwrap_or(&identity.name))
            }
            Self::Address => &sink.address,
        }
    }

    fn matches(self, old: IdentifiedSink<'_>, new: IdentifiedSink<'_>) -> bool {
        match self {
            Self::NameAndTable | Self::Location => is_same_table(old, new),
            Self::LocationAndRows => is_same_table(old, new) && old.0.has_same_rows(new.0),
            Self::Address | Self::Name => true,
        }
    }
}

/// Returns the predecessor of each `new` sink, and the previous sinks that have no successor.
pub fn find_predecessors<'a>(
    previous: Option<Version<'a>>,
    new: &[SinkResult],
    identities: &[Option<&TableIdentity>],
) -> (Vec<Option<&'a SinkResult>>, Vec<&'a SinkResult>) {
    let mut predecessors = vec![None; new.len()];
    let Some(Version { sinks, known }) = previous else { return (predecessors, Vec::new()) };
    let identify =
        |sink: &'a SinkResult| (sink, known.get(&sink.name).and_then(|known| known.table.as_ref()));
    let mut unmatched = BTreeMap::from_iter(sinks.iter().map(identify).enumerate());

    for criterion in Criterion::STRONGEST_FIRST {
        let mut positions: HashMap<&str, VecDeque<usize>> = HashMap::new();
        for (&position, &old) in &unmatched {
            positions.entry(criterion.key(old)).or_default().push_back(position);
        }

        for (sink, predecessor) in new.iter().zip(identities.iter().copied()).zip(&mut predecessors) {
            if predecessor.is_none()
                && let Some(candidates) = positions.get_mut(criterion.key(sink))
                && let Some(at) = candidates.iter().position(|old| criterion.matches(unmatched[old], sink))
            {
                let old = candidates.remove(at).and_then(|position| unmatched.remove(&position));
                *predecessor = old.map(|(old, _)| old);
            }
        }
    }
    (predecessors, unmatched.into_values().map(|(old, _)| old).collect())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use super::*;

    thread_local! {
        /// How often a criterion has inspected a sink.
        pub(super) static STEPS: Cell<usize> = const { Cell::new(0) };
    }

    const SINK_COUNT: usize = 1_000;

    fn sinks(name: &str, table: &str, query: &str) -> Vec<SinkResult> {
        let sink = |number| SinkResult {
            name: format!("{name}{number}"),
            target: format!("{table}{number}"),
            address: format!("{table}{number}"),
            fingerprints: BTreeSet::from([query.to_owned()]),
            ..SinkResult::default()
        };
        (0..SINK_COUNT).map(sink).collect()
    }

    #[test]
    fn matching_takes_a_constant_number_of_steps_per_sink() {
        let mut old = sinks("a", "t", "q");
        old.reverse();
        let previous = Version { sinks: &old, known: &KnownSinks::new() };
        for (new, predecessor) in [
            (sinks("a", "t", "q"), Some("a7")),
            (sinks("b", "t", "q"), Some("a7")),
            (sinks("b", "t", "r"), Some("a7")),
            (sinks("a", "u", "q"), Some("a7")),
            (sinks("b", "u", "q"), None),
        ] {
            STEPS.set(0);
            let (predecessors, _) = find_predecessors(Some(previous), &new, &[None; SINK_COUNT]);
            assert_eq!(predecessors[7].map(|old| &*old.name), predecessor);
            assert!(STEPS.get() <= 16 * SINK_COUNT, "{} steps", STEPS.get());
        }
    }
}
