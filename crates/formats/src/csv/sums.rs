//! Detects an unlabelled totals row at the end of a CSV file: it is empty where the rows above have their
//! labels.

use streamkeeper_types::text::notation::number;
use streamkeeper_types::text::number::trim;

use super::{CsvOptions, Records};

/// Whether the last record of these is one: a number in it is the sum of those above, or it stands below an empty line.
pub(super) fn ends_with_totals(options: &CsvOptions, records: &[u8]) -> bool {
    let records = Records::read(options, records, true, usize::MAX);
    let has_name = |at: usize| records.field(at, 0).is_some_and(|text| !trim(text).is_empty());
    let is_empty = |at: usize| records.get(at).all(|text| trim(text).is_empty());
    let Some(last) = (0..records.len()).rev().find(|at| !is_empty(*at)) else { return false };
    let mut above = (0..last).rev().filter(|at| !is_empty(*at));
    let is_unnamed = !has_name(last) && above.by_ref().take(2).filter(|at| has_name(*at)).count() == 2;
    if !is_unnamed {
        return false;
    }
    let decimals = options.written.decimal.map_or(vec![b'.', b','], |decimal| vec![decimal]);
    let is_sum = |column: usize, decimal: u8| {
        let mut plain = Vec::new();
        let mut value = |at: usize| {
            plain.clear();
            number(records.field(at, column)?, decimal, &mut plain)?;
            std::str::from_utf8(&plain).ok()?.parse::<f64>().ok()
        };
        let Some(total) = value(last) else { return false };
        // What is no number, such as the column's name, stands above the rows.
        let rows = (0..last).rev().filter(|at| !is_empty(*at)).take_while(|at| has_name(*at));
        let sum: f64 = rows.map_while(&mut value).sum();
        (sum - total).abs() <= total.abs() * 1e-9
    };
    let is_apart = last > 0 && is_empty(last - 1);
    is_apart
        || (1..records.get(last).len()).any(|column| decimals.iter().any(|decimal| is_sum(column, *decimal)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_without_a_name_is_no_row() {
        let is_total = |text: &str| {
            let options = CsvOptions { delimiter: b';', ..CsvOptions::default() };
            ends_with_totals(&options, text.as_bytes())
        };
        assert!(is_total("month;fee\nJan;1.000,50\nFeb;2,25\n;1.002,75\n"));
        assert!(is_total("Jan;x;10\nFeb;y;20\n\n;;31\n"), "it stands apart");
        assert!(!is_total("Jan;10\nFeb;20\n;31\n"), "a row without its name");
        assert!(!is_total(";10\n;20\n;30\n") && !is_total("Jan;10\n;10\n"));
    }
}
