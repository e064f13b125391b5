//! Computes the difference between two query results.
//!
//! Invariant: rows are matched one to one. FLOAT and DOUBLE values are compared with a tolerance, because
//! their sums depend on row order. MAP entries are compared regardless of order.

use std::cmp::Ordering;
use std::collections::HashMap;

use streamkeeper_types::schema::{Field, TypeKind};

/// The relative tolerance for DOUBLE values, as a fraction of the larger one.
const DOUBLE_TOLERANCE: f64 = 1e-9;
const FLOAT_TOLERANCE: f64 = 1e-4;

/// A row's values as text. `None` is NULL.
pub(super) type Row = Vec<Option<String>>;

/// How the values of a column are compared.
#[derive(Debug, Clone, Copy, PartialEq)]
enum ColumnComparison {
    Exactly,
    /// Numerically, with this relative tolerance.
    Nearly(f64),
    /// Exactly, after sorting map entries.
    Entries,
}

impl ColumnComparison {
    fn of(column: &Field) -> Self {
        fn has_entries(kind: &TypeKind) -> bool {
            match kind {
                TypeKind::Map(..) | TypeKind::Multiset(_) => true,
                TypeKind::Array(item) => has_entries(&item.kind),
                TypeKind::Row(fields) => fields.iter().any(|field| has_entries(&field.data_type.kind)),
                _ => false,
            }
        }
        match &column.data_type.kind {
            TypeKind::Double => Self::Nearly(DOUBLE_TOLERANCE),
            TypeKind::Float => Self::Nearly(FLOAT_TOLERANCE),
            kind if has_entries(kind) => Self::Entries,
            _ => Self::Exactly,
        }
    }
}

/// The result of comparing two query results.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Difference {
    pub(super) equal: usize,
    /// The rows that only one engine returned, in their original order.
    pub(super) only_here: Vec<Row>,
    pub(super) only_there: Vec<Row>,
    /// The index of the first row at which the sort orders differ.
    pub(super) misplaced: Option<usize>,
}

impl Difference {
    pub(super) fn is_none(&self) -> bool {
        self.only_here.is_empty() && self.only_there.is_empty() && self.misplaced.is_none()
    }
}

/// Compares two final results. `order` lists their sort columns, and is empty if they are unordered.
pub(super) fn compare(columns: &[Field], here: Vec<Row>, there: Vec<Row>, order: &[usize]) -> Difference {
    let compared: Vec<ColumnComparison> = columns.iter().map(ColumnComparison::of).collect();
    let [here, there] = [here, there].map(|mut rows| {
        for row in &mut rows {
            let maps =
                compared.iter().zip(row).filter(|(compared, _)| **compared == ColumnComparison::Entries);
            maps.for_each(|(_, value)| *value = value.as_deref().map(in_order));
        }
        rows
    });
    let misplaced = here.iter().zip(&there).position(|(here, there)| {
        !order.iter().all(|column| are_equal(compared[*column], &here[*column], &there[*column]))
    });
    let total = here.len();
    let (here, there) = without_equal(here, there);
    let (only_here, only_there) = without_near(&compared, here, there);
    let equal = total - only_here.len();
    // Order is comparable only if both results have the same rows.
    let misplaced = misplaced.filter(|_| only_here.is_empty() && only_there.is_empty());
    Difference { equal, only_here, only_there, misplaced }
}

fn are_equal(compared: ColumnComparison, a: &Option<String>, b: &Option<String>) -> bool {
    match (compared, a, b) {
        (ColumnComparison::Nearly(tolerance), Some(a), Some(b)) => {
            a == b || are_near(tolerance, number(a), number(b))
        }
        _ => a == b,
    }
}

fn are_near(tolerance: f64, a: f64, b: f64) -> bool {
    (a - b).abs() <= tolerance * a.abs().max(b.abs())
}

fn number(text: &str) -> f64 {
    text.parse().unwrap_or(f64::NAN)
}

/// Removes the rows that both results contain.
fn without_equal(here: Vec<Row>, there: Vec<Row>) -> (Vec<Row>, Vec<Row>) {
    let count = |rows: &[Row]| {
        let mut counts: HashMap<Row, usize> = HashMap::new();
        rows.iter().for_each(|row| *counts.entry(row.clone()).or_default() += 1);
        counts
    };
    let (mut of_here, mut of_there) = (count(&here), count(&there));
    let rest = |rows: Vec<Row>, other: &mut HashMap<Row, usize>| {
        let is_alone = |row: &Row| match other.get_mut(row) {
            Some(left) if *left > 0 => {
                *left -= 1;
                false
            }
            _ => true,
        };
        rows.into_iter().filter(is_alone).collect()
    };
    (rest(here, &mut of_there), rest(there, &mut of_here))
}

/// Removes the rows that match within the floating-point tolerance.
fn without_near(compared: &[ColumnComparison], here: Vec<Row>, there: Vec<Row>) -> (Vec<Row>, Vec<Row>) {
    let near: Vec<(usize, f64)> = compared
        .iter()
        .enumerate()
        .filter_map(|(at, compared)| {
            if let ColumnComparison::Nearly(tolerance) = compared { Some((at, *tolerance)) } else { None }
        })
        .collect();
    if near.is_empty() || here.is_empty() || there.is_empty() {
        return (here, there);
    }
    // Group rows that are equal in all other columns and have NULLs in the same columns.
    let mut groups: HashMap<Vec<Option<&str>>, [Vec<usize>; 2]> = HashMap::new();
    for (side, rows) in [&here, &there].into_iter().enumerate() {
        for (at, row) in rows.iter().enumerate() {
            let value = |(compared, value): (&ColumnComparison, &'_ Option<String>)| match compared {
                ColumnComparison::Nearly(_) => value.as_ref().map(|_| ""),
                _ => None,
            };
            let mut key: Vec<Option<&str>> = compared.iter().zip(row).map(value).collect();
            let exact = compared
                .iter()
                .zip(row)
                .filter(|(compared, _)| !matches!(compared, ColumnComparison::Nearly(_)));
            key.extend(exact.map(|(_, value)| value.as_deref()));
            groups.entry(key).or_default()[side].push(at);
        }
    }
    let numbers = |row: &Row| -> Vec<f64> {
        near.iter().map(|(at, _)| row[*at].as_deref().map_or(0.0, number)).collect()
    };
    let by_numbers = |a: &Vec<f64>, b: &Vec<f64>| {
        a.iter().zip(b).map(|(a, b)| a.total_cmp(b)).find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
    };
    let (mut same_here, mut same_there) = (vec![false; here.len()], vec![false; there.len()]);
    for [mine, theirs] in groups.into_values() {
        let sorted = |rows: &[Row], which: Vec<usize>| {
            let mut sorted: Vec<(Vec<f64>, usize)> =
                which.into_iter().map(|at| (numbers(&rows[at]), at)).collect();
            sorted.sort_by(|a, b| by_numbers(&a.0, &b.0));
            sorted
        };
        let (mine, theirs) = (sorted(&here, mine), sorted(&there, theirs));
        let (mut i, mut j) = (0, 0);
        while let (Some((a, at)), Some((b, other))) = (mine.get(i), theirs.get(j)) {
            if near
                .iter()
                .zip(a.iter().zip(b))
                .all(|((_, tolerance), (a, b))| a == b || are_near(*tolerance, *a, *b))
            {
                (same_here[*at], same_there[*other]) = (true, true);
                (i, j) = (i + 1, j + 1);
            } else if by_numbers(a, b).is_lt() {
                i += 1;
            } else {
                j += 1;
            }
        }
    }
    let rest = |rows: Vec<Row>, same: Vec<bool>| {
        rows.into_iter().zip(same).filter(|(_, same)| !same).map(|(row, _)| row).collect()
    };
    (rest(here, same_here), rest(there, same_there))
}

/// The text of a value with the entries of each `{…}` sorted.
fn in_order(text: &str) -> String {
    let (mut open, mut levels): (Vec<char>, Vec<Vec<String>>) = (Vec::new(), vec![vec![String::new()]]);
    for character in text.chars() {
        match character {
            '{' | '[' | '(' => {
                open.push(character);
                levels.push(vec![String::new()]);
            }
            '}' | ']' | ')' if levels.len() > 1 => {
                let (begin, mut parts) = (open.pop().unwrap_or('('), levels.pop().unwrap_or_default());
                if begin == '{' {
                    parts.iter_mut().for_each(|part| *part = part.trim().to_owned());
                    parts.sort_unstable();
                }
                let whole = format!("{begin}{}{character}", parts.join(","));
                levels
                    .last_mut()
                    .and_then(|parts| parts.last_mut())
                    .into_iter()
                    .for_each(|part| part.push_str(&whole));
            }
            ',' => levels.last_mut().into_iter().for_each(|parts| parts.push(String::new())),
            _ => levels
                .last_mut()
                .and_then(|parts| parts.last_mut())
                .into_iter()
                .for_each(|part| part.push(character)),
        }
    }
    levels.into_iter().map(|parts| parts.join(",")).collect()
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::schema::DataType;

    use super::*;

    fn rows(rows: &[[&str; 2]]) -> Vec<Row> {
        let value = |text: &&str| (*text != "-").then(|| (*text).to_owned());
        rows.iter().map(|row| row.iter().map(value).collect()).collect()
    }

    fn columns(second: TypeKind) -> [Field; 2] {
        [Field::new("k", DataType::string()), Field::new("n", second.into())]
    }

    #[test]
    fn equal_rows_are_counted_and_null_differs_from_any_string() {
        let columns = columns(TypeKind::Int);
        let here = [["a", "1"], ["a", "1"], ["b", "-"], ["c", "3"]];
        let found = compare(&columns, rows(&here), rows(&[["c", "3"], ["b", "NULL"], ["a", "1"]]), &[]);
        let expected = Difference {
            equal: 2,
            only_here: rows(&[["a", "1"], ["b", "-"]]),
            only_there: rows(&[["b", "NULL"]]),
            misplaced: None,
        };
        assert_eq!(found, expected);
        let reversed: Vec<_> = here.iter().rev().copied().collect();
        assert!(compare(&columns, rows(&here), rows(&reversed), &[]).is_none());
    }

    #[test]
    fn sums_may_differ_in_their_last_digits() {
        let columns = columns(TypeKind::Double);
        let here = [["a", "0.30000000000000004"], ["a", "5.0"], ["b", "1.0"], ["b", "-"]];
        let there = [["a", "4.999999999999999"], ["a", "0.3"], ["b", "1.0001"], ["b", "-"]];
        let found = compare(&columns, rows(&here), rows(&there), &[]);
        assert_eq!(
            (found.equal, &found.only_here, &found.only_there),
            (3, &rows(&[["b", "1.0"]]), &rows(&[["b", "1.0001"]]))
        );
    }

    #[test]
    fn rows_with_equal_sort_keys_may_be_in_any_order() {
        let columns = columns(TypeKind::Int);
        let here = [["a", "1"], ["b", "1"], ["c", "2"]];
        assert!(compare(&columns, rows(&here), rows(&[["b", "1"], ["a", "1"], ["c", "2"]]), &[1]).is_none());
        let found = compare(&columns, rows(&here), rows(&[["a", "1"], ["c", "2"], ["b", "1"]]), &[1]);
        assert_eq!((found.equal, found.misplaced), (3, Some(1)));
    }

    #[test]
    fn map_entry_order_is_ignored() {
        assert_eq!(in_order("[{b=2, a={d=1, c=(2, 1)}}, x]"), in_order("[{a={c=(2, 1), d=1}, b=2}, x]"));
        assert_ne!(in_order("{a=1, b=2}"), in_order("{a=2, b=1}"));
        assert_ne!(in_order("[1, 2]"), in_order("[2, 1]"));
        assert_eq!(in_order("}{"), in_order("}{"));
        let columns = columns(TypeKind::Multiset(Box::new(DataType::string())));
        assert!(compare(&columns, rows(&[["a", "{x=1, y=2}"]]), rows(&[["a", "{y=2, x=1}"]]), &[]).is_none());
    }
}
