//! Infers the number and date notation of a CSV table.
//!
//! Unambiguous columns determine the notation of ambiguous columns. A column that clearly uses the other
//! decimal separator keeps that separator. Remaining ambiguity is reported.

use std::cmp::Ordering;

use streamkeeper_types::text::notation::{self, DateOrder, Notation};
use streamkeeper_types::text::number::trim;

use crate::csv::OTHER_DECIMAL_OPTION;
use crate::value_types::TypeCandidates;

const DECIMAL_COMMA: u8 = 1;
const DECIMAL_POINT: u8 = 2;
const YMD: u8 = 4;
const DMY: u8 = 8;
const MDY: u8 = 16;
const NUMBER_NOTATIONS: u8 = DECIMAL_COMMA | DECIMAL_POINT;
const DATE_NOTATIONS: u8 = YMD | DMY | MDY;

/// The bit set of notations in which a text parses as a number or a date.
fn matching_notations(text: &[u8], possible: u8, plain: &mut Vec<u8>) -> u8 {
    let mut candidates = 0;
    for (bit, decimal) in [(DECIMAL_COMMA, b','), (DECIMAL_POINT, b'.')] {
        plain.clear();
        if possible & bit != 0 && notation::number(text, decimal, plain).is_some() {
            candidates |= bit;
        }
    }
    for (bit, order) in [(YMD, DateOrder::Ymd), (DMY, DateOrder::Dmy), (MDY, DateOrder::Mdy)] {
        if possible & bit != 0 && notation::moment(text, order).is_some() {
            candidates |= bit;
        }
    }
    candidates
}

/// The notations that are consistent with all values of a column.
struct ColumnNotations {
    candidates: u8,
    /// A value that is valid in several notations.
    example: Vec<u8>,
    /// Whether the column's dates begin with the year.
    begins_with_year: bool,
    /// The minimum and maximum number of fractional digits, and whether a fraction ends with zero.
    fraction_digit_stats: (usize, usize, bool),
}

impl ColumnNotations {
    /// Whether the column may hold outline numbers, where 1.10 follows 1.9 and differs from 1.1.
    fn may_be_outline(&self) -> bool {
        let (min_digits, max_digits, ends_with_zero) = self.fraction_digit_stats;
        ends_with_zero && min_digits != max_digits
    }
}

/// The table option with which the user resolves an ambiguity.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ResolvingOption {
    DateOrder,
    DecimalSeparator,
    OtherDecimal,
}

/// The inferred notation of a table, with remarks for the user.
#[derive(Default)]
pub(super) struct InferredNotation {
    pub(super) notation: Notation,
    /// Human-readable remarks about ambiguous values, each with the option that it suggests.
    remarks: Vec<(ResolvingOption, String)>,
    /// Why the numbers cannot be read until the user chooses the decimal separator.
    pub(super) undecided_separator: Option<String>,
    /// The columns with an unambiguous decimal separator, and that separator.
    known_decimal_separators: Vec<(String, u8)>,
}

impl InferredNotation {
    /// The columns whose decimal separator is not the table's.
    pub(super) fn other_decimal_columns(&self) -> Vec<String> {
        let others = self
            .known_decimal_separators
            .iter()
            .filter(|(_, own)| self.notation.decimal.is_some_and(|table| table != *own));
        others.map(|(name, _)| name.clone()).collect()
    }

    /// Overrides the inferred notation with the user's options.
    pub(super) fn apply_user_options(&mut self, user_options: Notation) {
        let Notation { decimal, dates } = self.notation;
        self.notation =
            Notation { decimal: user_options.decimal.or(decimal), dates: user_options.dates.or(dates) };

        if user_options.dates.is_some() {
            self.drop_remarks(ResolvingOption::DateOrder);
        }
        if user_options.decimal.is_some() {
            self.drop_remarks(ResolvingOption::DecimalSeparator);
            self.undecided_separator = None;
        }
    }

    /// Drops the remarks that suggest an option which the user has set.
    pub(super) fn drop_remarks(&mut self, option: ResolvingOption) {
        self.remarks.retain(|(suggested, _)| *suggested != option);
    }

    /// The remarks about the ambiguities that remain.
    pub(super) fn remarks(&self) -> impl Iterator<Item = String> {
        self.remarks.iter().map(|(_, remark)| remark.clone())
    }
}

/// Infers the notation from all values of the non-empty columns. `seen` holds each column's type candidates
/// in the standard notation. `delimiter` hints at the locale, and is `None` for a spreadsheet. `values`
/// passes each value of a column to a callback, until the callback returns false.
pub(super) fn infer_notation(
    names: &[String],
    seen: &[TypeCandidates],
    delimiter: Option<u8>,
    values: impl Fn(usize, &mut dyn FnMut(&[u8]) -> bool),
) -> InferredNotation {
    let mut columns = Vec::new();
    for (at, seen) in seen.iter().enumerate().filter(|(_, seen)| seen.has_values()) {
        // Check typed columns too, but only as numbers: a point in them is evidence for a decimal point.
        let possible = if seen.is_typed() { NUMBER_NOTATIONS } else { NUMBER_NOTATIONS | DATE_NOTATIONS };
        let mut column = ColumnNotations {
            candidates: possible,
            example: Vec::new(),
            begins_with_year: true,
            fraction_digit_stats: (usize::MAX, 0, false),
        };
        let mut plain = Vec::new();

        let mut has_non_digit = false;
        values(at, &mut |text| {
            let text = trim(text);
            let is_plain = text.iter().all(u8::is_ascii_digit);
            if notation::is_dash(text) {
                has_non_digit = true;
                column.candidates &= NUMBER_NOTATIONS;
            } else if !is_plain {
                has_non_digit |=
                    text.strip_prefix(b"-").unwrap_or(text).iter().any(|byte| !byte.is_ascii_digit());
                column.candidates &= matching_notations(text, column.candidates, &mut plain);
                if column.example.is_empty()
                    || column.candidates & DATE_NOTATIONS != 0 && column.example.len() > text.len()
                {
                    column.example = text.to_vec();
                }
                if let Some(point) = text.iter().rposition(|byte| *byte == b'.') {
                    let digits = text.len() - point - 1;
                    let (min_digits, max_digits, ends_with_zero) = column.fraction_digit_stats;
                    column.fraction_digit_stats = (
                        min_digits.min(digits),
                        max_digits.max(digits),
                        ends_with_zero || text.ends_with(b"0"),
                    );
                }
                column.begins_with_year &= text.iter().take(4).all(u8::is_ascii_digit);
            } else {
                column.candidates &= NUMBER_NOTATIONS;
            }
            column.candidates != 0
        });
        if column.candidates & DATE_NOTATIONS != 0
            || (column.candidates & NUMBER_NOTATIONS != 0 && has_non_digit)
        {
            columns.push((at, column));
        }
    }

    let mut inferred = InferredNotation::default();
    infer_date_order(names, &columns, &mut inferred);
    infer_decimal_separator(names, seen, &columns, delimiter, &mut inferred);
    inferred
}

fn infer_date_order(names: &[String], columns: &[(usize, ColumnNotations)], inferred: &mut InferredNotation) {
    let dates = || columns.iter().filter(|(_, column)| column.candidates & DATE_NOTATIONS != 0);
    let has_unambiguous = |order: u8| {
        dates().any(|(_, column)| column.candidates & order != 0 && column.candidates & (DMY | MDY) == order)
    };
    let is_ambiguous = |column: &ColumnNotations| column.candidates & DATE_NOTATIONS == DMY | MDY;
    inferred.notation.dates = match (has_unambiguous(DMY), has_unambiguous(MDY)) {
        _ if dates().next().is_none() => None,
        (true, false) => Some(DateOrder::Dmy),
        (false, true) => Some(DateOrder::Mdy),
        // Choose YMD unless some column's dates, such as those with dots or month names, need a day-first
        // order.
        _ if dates().all(|(_, column)| column.begins_with_year || is_ambiguous(column)) => {
            Some(DateOrder::Ymd)
        }
        _ => Some(DateOrder::Dmy),
    };
    if has_unambiguous(DMY) != has_unambiguous(MDY) {
        return;
    }
    let ambiguous = dates().find(|(_, column)| is_ambiguous(column));
    if let Some((at, column)) = ambiguous {
        // If one column's date order cannot be guessed, no other ambiguous column's order is guessed either.
        inferred.notation.dates = dates().any(|(_, column)| !is_ambiguous(column)).then_some(DateOrder::Ymd);
        let example = String::from_utf8_lossy(&column.example).into_owned();
        let remark = format!(
            "`{}` stays text, since {example} may begin with a day or a month: choose with /*+ \
             OPTIONS('csv.date-order' = 'DMY') */ or 'MDY'",
            names[*at]
        );
        inferred.remarks.push((ResolvingOption::DateOrder, remark));
    }
}

fn infer_decimal_separator(
    names: &[String],
    seen: &[TypeCandidates],
    columns: &[(usize, ColumnNotations)],
    delimiter: Option<u8>,
    inferred: &mut InferredNotation,
) {
    let numbers = || {
        columns.iter().filter(|(_, column)| {
            column.candidates & NUMBER_NOTATIONS != 0 && column.candidates & DATE_NOTATIONS == 0
        })
    };
    let count_unambiguous = |notation: u8| {
        numbers().filter(|(_, column)| column.candidates & NUMBER_NOTATIONS == notation).count()
    };

    let needs_separator = numbers().any(|(at, _)| !seen[*at].is_typed());
    let comma = count_unambiguous(DECIMAL_COMMA);
    let point = count_unambiguous(DECIMAL_POINT);

    let has_days_first = inferred.notation.dates == Some(DateOrder::Dmy);
    // A decimal comma requires a delimiter other than a comma.
    let suits_comma = delimiter.is_some_and(|delimiter| delimiter != b',');
    let is_comma = match comma.cmp(&point) {
        Ordering::Greater => true,
        Ordering::Less => false,
        Ordering::Equal if comma > 0 => suits_comma,
        Ordering::Equal => has_days_first && delimiter != Some(b',') || needs_separator && suits_comma,
    };

    let (separator, other) = if is_comma { ("comma", DECIMAL_POINT) } else { ("point", DECIMAL_COMMA) };
    let is_ambiguous = |column: &ColumnNotations| {
        column.candidates & NUMBER_NOTATIONS == NUMBER_NOTATIONS
            && column.example.iter().any(|byte| b",.".contains(byte))
    };
    let ambiguous = numbers().find(|(_, column)| is_ambiguous(column));
    if let (0, 0, Some((at, column))) = (comma, point, ambiguous)
        && delimiter != Some(b',')
    {
        let example = String::from_utf8_lossy(&column.example).into_owned();
        let remark = format!(
            "{example} in `{}` is read with a decimal {separator}: /*+ OPTIONS('csv.decimal-separator' = \
             '{}') */ selects the other separator",
            names[*at],
            if is_comma { '.' } else { ',' }
        );
        inferred.remarks.push((ResolvingOption::DecimalSeparator, remark));
        // A wrong guess is off by a factor of 1,000. Only the standard reading needs no evidence.
        if is_comma || delimiter == Some(b';') {
            inferred.undecided_separator = Some(format!(
                "{example} in `{}` may have a decimal or a thousands separator; choose with /*+ \
                 OPTIONS('csv.decimal-separator' = ',') */ or '.'",
                names[*at]
            ));
        }
    }

    let has_comma = |column: &ColumnNotations| is_ambiguous(column) && column.example.contains(&b',');
    if let Some((at, column)) = numbers().find(|(_, column)| is_comma && comma > 0 && has_comma(column)) {
        let name = &names[*at];
        let example = String::from_utf8_lossy(&column.example);
        let remark = format!(
            "{example} in `{name}` is read with a decimal comma, as in other columns: /*+ \
             OPTIONS('{OTHER_DECIMAL_OPTION}' = '{name}') */ selects the other separator"
        );
        inferred.remarks.push((ResolvingOption::OtherDecimal, remark));
    }

    if !needs_separator && (!is_comma || numbers().next().is_none()) {
        return;
    }
    inferred.notation.decimal = Some(if is_comma { b',' } else { b'.' });
    for (at, column) in
        numbers().filter(|(_, column)| column.candidates & NUMBER_NOTATIONS != NUMBER_NOTATIONS)
    {
        let name = &names[*at];
        let notation = column.candidates & NUMBER_NOTATIONS;
        if !(name.contains(';') || notation == DECIMAL_POINT && column.may_be_outline()) {
            inferred
                .known_decimal_separators
                .push((name.clone(), if notation == DECIMAL_COMMA { b',' } else { b'.' }));
        } else if notation == other {
            let remark = format!(
                "`{name}` stays text, since the numbers of other columns have a decimal {separator}: /*+ OPTIONS('{OTHER_DECIMAL_OPTION}' = '{name}') */ reads it as numbers"
            );
            inferred.remarks.push((ResolvingOption::OtherDecimal, remark));
        }
    }
}
