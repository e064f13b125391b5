//! Chooses a version of each table of a query so that the versions agree. Performs no I/O.
//!
//! Versions agree if they all reflect the same version of every shared table. A table is shared if more than
//! one of the query's tables is that table or is derived from it.

use std::collections::BTreeMap;

use streamkeeper_queryable::versions::{Provenance, ShardDetails, TableVersion};
use streamkeeper_queryable::{TableName, Version};

/// Maximum number of candidate versions that the search tries.
const MAX_STEPS: usize = 100_000;

/// The versions that are implied by choosing a table version: that version itself, and the versions of the
/// table's inputs.
type Constraints<'a> = BTreeMap<&'a TableName, (&'a str, Version)>;

/// The newest mutually consistent versions, in the order of `tables`. Returns `None` if there is no such
/// combination at present.
pub(super) fn choose_consistent_versions(tables: &[(TableName, ShardDetails)]) -> Option<Vec<TableVersion>> {
    let candidates = |at: usize| -> Vec<Constraints<'_>> {
        tables[at].1.versions.iter().filter_map(|version| constraints(tables, at, version)).collect()
    };
    let candidates: Vec<_> = (0..tables.len()).map(candidates).collect();
    let mut remaining_steps = MAX_STEPS;
    let chosen = search_consistent_versions(&candidates, &Constraints::new(), &mut remaining_steps)?;

    let chosen_version = |(name, _): &(TableName, ShardDetails)| {
        chosen
            .get(name)
            .map(|(chain_id, version)| TableVersion { chain_id: (*chain_id).to_owned(), version: *version })
    };
    tables.iter().map(chosen_version).collect()
}

/// The constraints that a version of `tables[at]` imposes. Returns `None` if that version reflects no single
/// version of an input that another table may share.
fn constraints<'a>(
    tables: &'a [(TableName, ShardDetails)],
    at: usize,
    provenance: &'a Provenance,
) -> Option<Constraints<'a>> {
    let is_shared = |input: &TableName| {
        let mut others = tables.iter().enumerate().filter(|(other, _)| *other != at);
        others.any(|(_, (name, details))| {
            name == input
                || details
                    .versions
                    .iter()
                    .flat_map(|version| &version.inputs)
                    .any(|(table, _)| table == input)
        })
    };

    // An input of unknown version hides its own inputs. The table's other versions may show that one of those is
    // shared. After a restore they do not, so any other table may be among them.
    let (name, details) = &tables[at];
    let may_share_input = |version: &Provenance| {
        let is_restored = version.version.checkpoint == 0 && tables.len() > 1;
        is_restored || version.inputs.iter().any(|(input, _)| is_shared(input))
    };

    let mut fixed = Constraints::from([(name, (details.chain_id.as_str(), provenance.version))]);
    for (input, version) in &provenance.inputs {
        match version {
            None if details.versions.iter().any(may_share_input) => return None,
            None => {}
            // Add no constraint if the table reads this input along two paths and mixes two of its versions.
            Some(_)
                if provenance
                    .inputs
                    .iter()
                    .any(|(other, other_version)| other == input && other_version != version) => {}
            Some(version) => drop(fixed.insert(input, (version.chain_id.as_str(), version.version))),
        }
    }
    Some(fixed)
}

/// Picks one candidate per table by backtracking, so that all agree with `fixed` and with each other. Returns
/// their merged constraints.
fn search_consistent_versions<'a>(
    candidates: &[Vec<Constraints<'a>>],
    fixed: &Constraints<'a>,
    remaining_steps: &mut usize,
) -> Option<Constraints<'a>> {
    let Some((first, rest)) = candidates.split_first() else { return Some(fixed.clone()) };
    first.iter().find_map(|candidate| {
        *remaining_steps = remaining_steps.checked_sub(1)?;
        let agrees = candidate
            .iter()
            .all(|(table, version)| fixed.get(table).is_none_or(|required| required == version));
        let merged = || fixed.iter().chain(candidate).map(|(table, version)| (*table, *version)).collect();
        search_consistent_versions(rest, &agrees.then(merged)?, remaining_steps)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    type Inputs<'a> = &'a [(&'a str, Option<u64>)];

    fn table(name: &str, versions: &[(u64, Inputs<'_>)]) -> (TableName, ShardDetails) {
        let named = |name: &str| TableName { database: "db".into(), name: name.into() };
        let version = |checkpoint| Version { attempt: 0, checkpoint };
        let input = |(name, at): &(&str, Option<u64>)| {
            (named(name), at.map(|at| TableVersion { chain_id: (*name).into(), version: version(at) }))
        };
        let provenance = |(at, inputs): &(u64, Inputs<'_>)| Provenance {
            version: version(*at),
            inputs: inputs.iter().map(input).collect(),
        };
        let versions = versions.iter().map(provenance).collect();
        (named(name), ShardDetails { chain_id: name.into(), is_caught_up: true, versions })
    }

    fn chosen_checkpoints(tables: &[(TableName, ShardDetails)]) -> Option<Vec<u64>> {
        choose_consistent_versions(tables)
            .map(|chosen| chosen.iter().map(|table| table.version.checkpoint).collect())
    }

    #[test]
    fn unknown_input_version_does_not_hide_a_shared_indirect_input() {
        let sibling = table("s", &[(5, &[("t", Some(9))]), (4, &[("t", Some(7))])]);
        let derived = table("g", &[(2, &[("a", None)]), (1, &[("t", Some(7)), ("a", Some(1))])]);
        assert_eq!(chosen_checkpoints(&[derived, sibling.clone()]), Some(vec![1, 4]));

        let restarted = table("g", &[(2, &[("a", None)]), (0, &[("a", None)])]);
        assert_eq!(chosen_checkpoints(&[restarted, sibling]), None);
    }

    #[test]
    fn newest_table_versions_with_consistent_input_versions_are_chosen() {
        let base = table("t", &[(9, &[]), (8, &[]), (7, &[])]);
        let a = table("a", &[(3, &[("t", Some(9))]), (2, &[("t", Some(7))])]);
        let b = table("b", &[(6, &[("t", None)]), (5, &[("t", Some(8))]), (4, &[("t", Some(7))])]);
        let unrelated = table("u", &[(2, &[("x", None)]), (1, &[("x", Some(1))])]);
        assert_eq!(chosen_checkpoints(&[base.clone(), b.clone()]), Some(vec![8, 5]));
        assert_eq!(
            chosen_checkpoints(&[a.clone(), b.clone()]),
            Some(vec![2, 4]),
            "tables must agree on a shared input that is not read"
        );
        assert_eq!(chosen_checkpoints(&[base.clone(), unrelated, a, b]), Some(vec![7, 2, 2, 4]));
        let diamond = table("d", &[(1, &[("t", Some(5)), ("t", Some(6))])]);
        assert_eq!(chosen_checkpoints(&[base.clone(), diamond]), Some(vec![9, 1]));
        for behind in [table("c", &[(1, &[("t", Some(6))])]), table("c", &[(0, &[("a", None)])])] {
            assert_eq!(chosen_checkpoints(&[base.clone(), behind]), None);
        }
    }
}
