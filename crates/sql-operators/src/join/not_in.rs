//! An index for `a NOT IN (SELECT b …)` on nullable values. NULL matches every row, so this anti join has no
//! key; but any other value matches only equal values and NULLs.
//!
//! The index is a cache. It only narrows the candidates that the join's condition tests, it is not
//! checkpointed, and it is rebuilt from the stored rows whenever they change other than by an input batch.

use arrow::array::{Array, ArrayRef};
use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::memory::vector_bytes;

use super::keyed_rows::KeyedRows;
use super::output::OUTPUT_ROWS;
use super::row_store::NO_ROW;
use crate::keys::hash_columns;

/// The hash of a value. NULL has none.
pub(super) type ValueHash = Option<u64>;

/// The hashes of a column. Equal integers of any width, and equal values of one type, have equal hashes.
pub(super) fn value_hashes(column: &ArrayRef) -> OperatorResult<Vec<ValueHash>> {
    let mut hashes = Vec::new();
    hash_columns(std::slice::from_ref(column), column.len(), &mut hashes)?;
    Ok(hashes.into_iter().enumerate().map(|(row, hash)| column.is_valid(row).then_some(hash)).collect())
}

/// The id of the list of rows whose value is NULL. All other list ids are odd.
const NULL_LIST: u64 = 0;

fn list_id(hash: ValueHash) -> u64 {
    hash.map_or(NULL_LIST, |hash| hash | 1)
}

/// A row's entry in the doubly linked list of the rows with its hash.
#[derive(Clone, Copy, Default)]
struct Link {
    list: u64,
    arrival: u64,
    older: u32,
    newer: u32,
}

/// The rows of one side, by value.
#[derive(Default)]
pub(super) struct NotInIndex {
    /// The slot of the newest row of each list.
    newest_slots: HashMap<u64, u32>,
    /// The list entry of each row, indexed by slot.
    links: Vec<Link>,
    arrival_count: u64,
}

impl NotInIndex {
    /// Indexes the rows of `key` by `column`.
    pub(super) fn build(side: &KeyedRows, key: u32, column: usize) -> OperatorResult<Self> {
        let mut index = Self::default();
        for slots in side.slots_of_key(key).collect::<Vec<_>>().chunks(OUTPUT_ROWS) {
            for (slot, hash) in slots.iter().zip(value_hashes(&side.rows.column(column, slots)?)?) {
                index.insert(*slot, hash);
            }
        }
        Ok(index)
    }

    pub(super) fn insert(&mut self, slot: u32, hash: ValueHash) {
        self.arrival_count += 1;
        let list = list_id(hash);
        let older = self.newest_slots.insert(list, slot).unwrap_or(NO_ROW);
        self.links.resize(self.links.len().max(slot as usize + 1), Link::default());
        self.links[slot as usize] = Link { list, arrival: self.arrival_count, older, newer: NO_ROW };
        if older != NO_ROW {
            self.links[older as usize].newer = slot;
        }
    }

    pub(super) fn remove(&mut self, slot: u32) {
        let Link { list, older, newer, .. } = self.links[slot as usize];
        if older != NO_ROW {
            self.links[older as usize].newer = newer;
        }
        if newer != NO_ROW {
            self.links[newer as usize].older = older;
        } else if older != NO_ROW {
            self.newest_slots.insert(list, older);
        } else {
            self.newest_slots.remove(&list);
        }
    }

    /// Appends the slots of the rows that may match a value that is not NULL, in arrival order.
    pub(super) fn candidates(&self, hash: u64, slots: &mut Vec<u32>) {
        let start = slots.len();
        for list in [NULL_LIST, list_id(Some(hash))] {
            let older = |slot: &u32| Some(self.links[*slot as usize].older).filter(|older| *older != NO_ROW);
            slots.extend(std::iter::successors(self.newest_slots.get(&list).copied(), older));
        }
        streamkeeper_sql_expr::work::count(slots.len() - start);
        slots[start..].sort_by_key(|slot| self.links[*slot as usize].arrival);
    }

    /// The approximate memory of the index, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.newest_slots.capacity() * size_of::<(u64, u32)>() + vector_bytes(&self.links, self.links.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, call, compile};
    use streamkeeper_sql_expr::spec::{JoinKind, JoinSpec, RegularJoinSpec};
    use streamkeeper_types::schema::{Field, TypeKind};

    use crate::harness::{Harness, batch};
    use crate::join::RegularJoin;

    /// A test step: the input index, the rows, and whether a checkpoint is restored afterwards. Each row is a
    /// value, and whether to retract an earlier row instead of inserting the value.
    type Step = (usize, Vec<(Option<u8>, bool)>, bool);

    fn run_join(steps: &[Step], columns: Option<[usize; 2]>) -> Vec<String> {
        let sides = [TypeKind::Int, TypeKind::BigInt].map(|kind| vec![Field::new("v", kind.into())]);
        let operands = (0..2).map(|index| {
            let Field { name, data_type, .. } = sides[index][0].clone();
            ScalarExpr::Column { index, name, data_type }
        });
        let condition = call("IS NOT FALSE", vec![call("=", operands.collect()).unwrap()]).unwrap();

        let join = JoinSpec {
            kind: JoinKind::Anti,
            left: sides[0].clone(),
            right: sides[1].clone(),
            left_keys: Vec::new(),
            right_keys: Vec::new(),
            condition: Some(compile(&condition, &EvalContext::default()).unwrap()),
            output: sides[0].clone(),
        };
        let spec =
            RegularJoinSpec { join, left_changelog: true, right_changelog: true, output_changelog: true };
        let new_join = || RegularJoin::new(spec.clone()).with_not_in_columns(columns);

        let mut join = Harness::open(new_join()).unwrap();
        let mut live = [vec![], vec![]];
        let mut output = Vec::new();
        for (input, rows, restores) in steps {
            let live: &mut Vec<String> = &mut live[*input];
            let mut lines = Vec::new();
            for (value, retracts) in rows {
                if *retracts && !live.is_empty() {
                    lines.push(format!("-D|{}", live.remove(usize::from(value.unwrap_or(0)) % live.len())));
                    continue;
                }
                let value = value.map_or("null".to_owned(), |value| value.to_string());
                lines.push(format!("+I|{value}"));
                live.push(value);
            }

            let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
            join.push(*input, batch(&sides[*input], true, &lines).unwrap()).unwrap();
            output.extend(join.take());
            if *restores {
                join = Harness::restore(new_join(), &join.snapshot().unwrap(), 0, 1).unwrap();
            }
        }
        output
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let row = (prop::option::weighted(0.9, 0..8u8), prop::bool::weighted(0.45));
        prop::collection::vec((0..2usize, prop::collection::vec(row, 1..8), prop::bool::weighted(0.1)), 1..24)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn index_emits_the_same_changelog_as_a_nested_loop(steps in steps()) {
            prop_assert_eq!(run_join(&steps, Some([0, 0])), run_join(&steps, None));
        }
    }
}
