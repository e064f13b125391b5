//! Selects the seeds and cases of randomized tests: a quick round by default, and a long round on request.
//!
//! - `STREAMKEEPER_SEEDS=1000` is the long round, which `.ci/nightly` runs. Other numbers scale it.
//! - `STREAMKEEPER_SEEDS=500..900` selects exactly these seeds.
//! - `STREAMKEEPER_SEED=7` repeats one seed.
//!
//! Invariant: a scaled round includes everything that the quick round runs.

mod random;

use std::ops::Range;

pub use self::random::{Random, Random64, Xorshift, mix};

/// The value of `STREAMKEEPER_SEEDS` at which each test runs its `long` count.
const LONG_ROUND: u64 = 1000;

enum Round {
    /// Runs this many thousandths of each test's long count, and at least its quick count.
    Scaled(u64),
    Exactly(Range<u64>),
}

impl Round {
    fn from_environment() -> Self {
        match single_seed() {
            Some(seed) => Self::Exactly(seed..seed + 1),
            None => std::env::var("STREAMKEEPER_SEEDS").map_or(Self::Scaled(0), |text| Self::parse(&text)),
        }
    }

    fn parse(text: &str) -> Self {
        match text.split_once("..") {
            Some((first, end)) => Self::Exactly(parse_number(first)..parse_number(end)),
            None => Self::Scaled(parse_number(text)),
        }
    }

    fn count(&self, quick: u64, long: u64) -> u64 {
        match self {
            Self::Scaled(scale) => quick.max(long * scale / LONG_ROUND),
            Self::Exactly(_) => quick,
        }
    }

    fn seeds(self, quick: u64, long: u64) -> Range<u64> {
        match self {
            Self::Scaled(_) => 0..self.count(quick, long),
            Self::Exactly(seeds) => seeds,
        }
    }

    /// Whether to run the full test matrix. Explicit seeds run it too, so that they reproduce a failure in
    /// any of its cases.
    fn is_long(&self) -> bool {
        !matches!(self, Self::Scaled(..LONG_ROUND))
    }

    fn pairs<A: Clone, B: Clone>(&self, left: &[A], right: &[B]) -> Vec<(A, B)> {
        let pair = |i: usize, j: usize| (left[i % left.len()].clone(), right[j % right.len()].clone());
        if self.is_long() {
            (0..left.len() * right.len()).map(|i| pair(i / right.len(), i)).collect()
        } else {
            (0..left.len().max(right.len())).map(|i| pair(i, i)).collect()
        }
    }
}

fn parse_number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("invalid seed or number of seeds: '{text}'"))
}

/// Returns the seed in `STREAMKEEPER_SEED`, if that variable is set. A test may then print a trace.
pub fn single_seed() -> Option<u64> {
    std::env::var("STREAMKEEPER_SEED").ok().map(|text| parse_number(&text))
}

/// The seeds of a test that runs `quick` seeds by default, and `long` seeds in the long round.
pub fn seeds(quick: u64, long: u64) -> Range<u64> {
    Round::from_environment().seeds(quick, long)
}

/// A number of repetitions that scales like [`seeds`], for a test that draws its own seeds.
pub fn count(quick: u64, long: u64) -> u64 {
    Round::from_environment().count(quick, long)
}

/// Whether to run the full test matrix: `STREAMKEEPER_SEEDS` is at least 1000, or explicit seeds are set.
pub fn is_long() -> bool {
    Round::from_environment().is_long()
}

/// The cases of a test matrix: all combinations in the long round, and otherwise enough to use each value once.
pub fn pairs<A: Clone, B: Clone>(left: &[A], right: &[B]) -> Vec<(A, B)> {
    Round::from_environment().pairs(left, right)
}

/// All cases in the long round, and otherwise the first of every `step`.
pub fn sample<T>(cases: impl IntoIterator<Item = T>, step: usize) -> Vec<T> {
    cases.into_iter().step_by(if is_long() { 1 } else { step }).collect()
}

#[cfg(test)]
mod tests {
    use super::Round;

    #[test]
    fn seeds_scale_with_the_round_and_never_fall_below_the_quick_count() {
        let seeds = ["0", "20", "1000", "3000", "500..900"].map(|text| Round::parse(text).seeds(2, 20));
        assert_eq!(seeds, [0..2, 0..2, 0..20, 0..60, 500..900]);
    }

    #[test]
    fn pairs_cover_each_value_in_quick_rounds_and_all_combinations_in_long_rounds() {
        let pairs = |text| Round::parse(text).pairs(&[1, 2, 3], &['a', 'b']);
        assert_eq!(pairs("999"), [(1, 'a'), (2, 'b'), (3, 'a')]);
        assert_eq!(pairs("1000"), [(1, 'a'), (1, 'b'), (2, 'a'), (2, 'b'), (3, 'a'), (3, 'b')]);
        assert_eq!(pairs("7..8"), pairs("1000"));
    }
}
