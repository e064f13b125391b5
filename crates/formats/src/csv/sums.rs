//! Verifies that a row at the end of a CSV file is the sum of the rows above it.
//!
//! Invariant: if all rows are available, only an actual sum passes. Otherwise a row passes unless the
//! available rows already exceed it.

use std::ops::Range;

use streamkeeper_types::text::notation::number;

use super::Records;

/// The relative error that adding doubles may introduce.
const EPSILON: f64 = 1e-9;

/// A number with fewer significant digits equals the sum of its column by chance too often.
const MIN_DISTINCTIVE_DIGITS: usize = 4;

/// Parses a field with the decimal separator `decimal`, and returns its value and its number of fractional
/// digits. `plain` is a scratch buffer.
fn parse_number(field: &[u8], decimal: u8, plain: &mut Vec<u8>) -> Option<(f64, usize)> {
    plain.clear();
    number(field, decimal, plain)?;
    let scale = plain.iter().position(|byte| *byte == b'.').map_or(0, |point| plain.len() - point - 1);
    Some((std::str::from_utf8(plain).ok()?.parse().ok()?, scale))
}

/// Whether `total`, which has `scale` fractional digits, is the sum of the values.
fn adds_up(total: f64, scale: usize, values: &[f64]) -> bool {
    let rounding = if scale == 0 { 0.0 } else { values.len() as f64 * 0.5 / 10f64.powi(scale as i32) };
    let tolerance = rounding.min(total.abs() * 1e-3) + total.abs() * EPSILON;
    (values.iter().sum::<f64>() - total).abs() <= tolerance
}

/// A candidate totals row, with the rows that it may add up.
pub(super) struct TotalsCandidate<'a> {
    pub(super) records: &'a Records,
    pub(super) row: usize,
    pub(super) addends: Range<usize>,
    /// Whether a row in `addends` counts toward the sum. A subtotal does not.
    pub(super) is_addend: &'a dyn Fn(usize) -> bool,
}

impl TotalsCandidate<'_> {
    /// Whether one of the row's numbers is the sum of its column. Fractions may have been rounded.
    pub(super) fn is_sum(&self) -> bool {
        self.any_column_matches(adds_up)
    }

    /// Like [`Self::is_sum`], for a sum with so many significant digits that it is no coincidence.
    pub(super) fn is_distinctive_sum(&self) -> bool {
        self.any_column_matches(|total, scale, values| {
            let digits = format!("{:.scale$}", total.abs()).replace('.', "");
            digits.trim_matches('0').len() >= MIN_DISTINCTIVE_DIGITS && adds_up(total, scale, values)
        })
    }

    /// Whether one of the row's numbers may be the sum of its column. Used when only the last rows of the
    /// column are available.
    pub(super) fn may_be_sum(&self) -> bool {
        self.any_column_matches(|total, _, values| {
            values.iter().any(|value| *value < 0.0) || values.iter().sum::<f64>() <= total * (1.0 + EPSILON)
        })
    }

    /// Tests each number of the row, in both decimal notations, against the numbers above it. Zeros are
    /// skipped, because they match too easily.
    fn any_column_matches(&self, test: impl Fn(f64, usize, &[f64]) -> bool) -> bool {
        let mut plain = Vec::new();
        let mut passes = |column: usize, decimal: u8| {
            let mut value = |row: usize| parse_number(self.records.field(row, column)?, decimal, &mut plain);
            let Some((total, scale)) = value(self.row).filter(|(total, _)| *total != 0.0) else {
                return false;
            };
            let rows = self.addends.clone().filter(|row| (self.is_addend)(*row));
            let values: Vec<f64> = rows.filter_map(value).map(|(value, _)| value).collect();
            !values.is_empty() && test(total, scale, &values)
        };
        (1..self.records.get(self.row).len()).any(|column| passes(column, b'.') || passes(column, b','))
    }
}
