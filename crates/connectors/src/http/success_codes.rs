//! The option `http.sink.success-codes`: a list such as `2XX,409,!203`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// Parses a list of statuses and groups, from which `!` excludes. Returns `None` if it is malformed or empty.
pub(super) fn parse(list: &str) -> Option<BTreeSet<u16>> {
    let mut included = BTreeSet::new();
    let mut excluded = BTreeSet::new();
    for entry in list.split(',').map(str::trim) {
        match entry.strip_prefix('!') {
            Some(entry) => excluded.extend(statuses(entry)?),
            None => included.extend(statuses(entry)?),
        }
    }
    Some(&included - &excluded).filter(|codes| !codes.is_empty())
}

fn statuses(entry: &str) -> Option<RangeInclusive<u16>> {
    let entry = entry.to_ascii_uppercase();
    let range = match entry.strip_suffix("XX") {
        Some(group) => {
            let first = u16::from(group.parse::<u8>().ok()?) * 100;
            first..=first + 99
        }
        None => {
            let status = entry.parse().ok()?;
            status..=status
        }
    };
    (100..600).contains(range.start()).then_some(range)
}
