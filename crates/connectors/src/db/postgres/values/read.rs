//! Converts PostgreSQL's text of a value to a SQL type.

use std::cell::Cell;

use streamkeeper_formats::column::Column;

use super::arrays::push_array;
use crate::db::values::{Fit, ReadRules};

/// The statements that make the text of values independent of the server's defaults. `scope` is `LOCAL` or
/// `SESSION`. PgBouncer would reject these settings as startup parameters.
///
/// `lc_monetary` stays, because it defines the unit of the stored amounts.
pub(crate) fn output_settings(scope: &str, rules: ReadRules) -> String {
    let bytes = format!("SET {scope} bytea_output = hex");
    if rules.is_legacy() {
        return bytes;
    }
    format!("{bytes}; SET {scope} extra_float_digits = 3; SET {scope} IntervalStyle = postgres")
}

/// Appends a value to the column `name`. If it does not fit, the caller must truncate the column.
#[inline(always)]
pub(crate) fn push(column: &mut Column, name: &str, text: &[u8], rules: ReadRules) -> Option<Fit> {
    match (&mut *column, text) {
        (Column::List { .. }, _) => push_elements(column, name, text, rules),
        (Column::Binary(column), [b'\\', b'x', digits @ ..]) => {
            let start = column.values.len();
            column.values.resize(start + digits.len() / 2, 0);
            hex::decode_to_slice(digits, &mut column.values[start..]).ok()?;
            column.close();
            Some(Fit::Exact)
        }
        (
            Column::Decimal { .. } | Column::Double(_),
            [b'$', .., b'.', _, _] | [b'-', b'$', .., b'.', _, _],
        ) => push_money(column, name, text, rules),
        _ => rules.push(column, name, text),
    }
}

fn push_elements(column: &mut Column, name: &str, text: &[u8], rules: ReadRules) -> Option<Fit> {
    let worst_fit = Cell::new(Fit::Exact);
    let push_element = |item: &mut Column, element: &[u8]| {
        let Some(fit) = push(item, name, element, rules) else { return false };
        worst_fit.set(worst_fit.get().max(fit));
        true
    };
    push_array(column, text, &push_element).then(|| worst_fit.get())
}

/// Appends an amount such as `-$1,234.50`.
fn push_money(column: &mut Column, name: &str, text: &[u8], rules: ReadRules) -> Option<Fit> {
    let mut number = [0; 32];
    let mut length = 0;
    for byte in text.iter().filter(|byte| !matches!(byte, b'$' | b',')) {
        *number.get_mut(length)? = *byte;
        length += 1;
    }
    rules.push(column, name, &number[..length])
}
