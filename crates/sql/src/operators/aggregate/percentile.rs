//! The accumulator for PERCENTILE, which stores sorted values with their counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Float64Array, Int64Array};
use arrow::datatypes::{DataType as ArrowType, Float64Type, Int64Type};
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::rows::{list, list_or_null, list_type, unlist};
use super::{Accumulator, TREE_ENTRY_BYTES};

/// The values of each group, encoded as order-preserving integers. A negative count records a retraction that
/// arrived before its insert.
pub(super) struct Percentile {
    groups: Vec<BTreeMap<i64, i64>>,
    /// How many values all groups have.
    entries: usize,
    /// Literals of the plan; but restored groups may be asked for before a row brings them.
    shares: Vec<f64>,
    several: bool,
}

/// An integer that compares as `f64::total_cmp` does, and back.
fn ordered(bits: i64) -> i64 {
    bits ^ (((bits >> 63).cast_unsigned() >> 1).cast_signed())
}

impl Percentile {
    pub(super) fn new(result: &ArrowType) -> OperatorResult<Self> {
        let several = matches!(result, ArrowType::List(_));
        Ok(Self { groups: Vec::new(), entries: 0, shares: Vec::new(), several })
    }

    fn learn_shares(&mut self, shares: &ArrayRef) -> OperatorResult<()> {
        if !self.shares.is_empty() || shares.is_empty() {
            return Ok(());
        }
        let first = if self.several { shares.as_list::<i32>().value(0) } else { shares.slice(0, 1) };
        let first: Vec<f64> = first.as_primitive::<Float64Type>().iter().flatten().collect();
        if let Some(wrong) = first.iter().find(|share| !(0.0..=1.0).contains(*share)) {
            return Err(OperatorError::fatal(format!(
                "the percentage {wrong} of PERCENTILE is not between 0 and 1"
            )));
        }
        self.shares = first;
        Ok(())
    }

    fn add(&mut self, groups: &[u32], args: &[ArrayRef], sign: i64) -> OperatorResult<()> {
        self.learn_shares(&args[1])?;
        let values = args[0].as_primitive::<Float64Type>();
        let frequencies = args.get(2).map(|frequencies| frequencies.as_primitive::<Int64Type>());
        for (row, group) in groups.iter().enumerate() {
            let frequency = frequencies.map_or(1, |all| if all.is_valid(row) { all.value(row) } else { 0 });
            if values.is_valid(row) && frequency > 0 {
                self.count(*group, ordered(values.value(row).to_bits().cast_signed()), sign * frequency);
            }
        }
        Ok(())
    }

    fn count(&mut self, group: u32, value: i64, count: i64) {
        let held = &mut self.groups[group as usize];
        self.entries -= held.len();
        let total = held.entry(value).or_default();
        *total += count;
        if *total == 0 {
            held.remove(&value);
        }
        self.entries += held.len();
    }

    /// The value with this share of all others before it; between two, in proportion.
    fn at(&self, group: u32, share: f64) -> Option<f64> {
        let held = &self.groups[group as usize];
        let total: i64 = held.values().sum();
        if total <= 0 {
            return None;
        }
        let position = share * (total - 1) as f64 + 1.0;
        let (lower, higher) = (position.floor(), position.ceil());
        let mut before = 0;
        let mut values = held.iter().map(|(value, count)| {
            before += count;
            (f64::from_bits(ordered(*value).cast_unsigned()), before as f64)
        });
        let (value, reaches) = values.find(|(_, reaches)| *reaches >= lower)?;
        if reaches >= higher {
            return Some(value);
        }
        let (next, _) = values.next()?;
        Some((higher - position) * value + (position - lower) * next)
    }
}

impl Accumulator for Percentile {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize_with(groups, BTreeMap::new);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, args, 1)
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, args, -1)
    }

    fn reset(&mut self, group: u32) {
        self.entries -= std::mem::take(&mut self.groups[group as usize]).len();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.entries = self.groups.iter().map(BTreeMap::len).sum();
        Ok(())
    }

    fn bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.entries * TREE_ENTRY_BYTES
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        if !self.several {
            let share = self.shares.first().copied().unwrap_or_default();
            return Ok(Arc::new(groups.iter().map(|group| self.at(*group, share)).collect::<Float64Array>()));
        }
        let of =
            |group: &u32| self.shares.iter().filter_map(|share| self.at(*group, *share)).collect::<Vec<_>>();
        let results: Vec<Vec<f64>> = groups.iter().map(of).collect();
        let values = Float64Array::from_iter_values(results.iter().flatten().copied());
        list_or_null(Arc::new(values), results.iter().map(Vec::len))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![list_type(&ArrowType::Float64), list_type(&ArrowType::Int64), list_type(&ArrowType::Float64)]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let lengths = || groups.iter().map(|group| self.groups[*group as usize].len());
        let entries = || groups.iter().flat_map(|group| &self.groups[*group as usize]);
        let values = entries().map(|entry| f64::from_bits(ordered(*entry.0).cast_unsigned()));
        let counts = Int64Array::from_iter_values(entries().map(|entry| *entry.1));
        let shares = groups.iter().flat_map(|_| self.shares.iter().copied());
        Ok(vec![
            list(Arc::new(Float64Array::from_iter_values(values)), lengths())?,
            list(Arc::new(counts), lengths())?,
            list(Arc::new(Float64Array::from_iter_values(shares)), groups.iter().map(|_| self.shares.len()))?,
        ])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let (values, owners) = unlist(&state[0], groups)?;
        let (counts, _) = unlist(&state[1], groups)?;
        let (shares, _) = unlist(&state[2], groups)?;
        if self.shares.is_empty() && !groups.is_empty() {
            let count = shares.len() / groups.len();
            self.shares = shares.as_primitive::<Float64Type>().values()[..count].to_vec();
        }
        let (values, counts) = (values.as_primitive::<Float64Type>(), counts.as_primitive::<Int64Type>());
        for ((group, value), count) in owners.iter().zip(values.values()).zip(counts.values()) {
            self.count(*group, ordered(value.to_bits().cast_signed()), *count);
        }
        Ok(())
    }
}
