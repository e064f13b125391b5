//! Formats the result of a comparison for the terminal.

use streamkeeper_text::one_line;
use streamkeeper_types::schema::{Field, TypeKind};

use super::difference::{Difference, Row};
use crate::output::numbers::count;
use crate::output::results::grid;

/// Maximum number of differing rows that are shown per side.
const SHOWN_ROWS: usize = 5;

/// Reports columns whose types differ in Flink. If the types format differently, all rows will differ.
pub(super) fn tell_of_types(here: &[Field], there: &[Field]) {
    for (here, there) in here.iter().zip(there) {
        let (mine, theirs) = (&here.data_type.kind, &there.data_type.kind);
        let is_text = |kind: &TypeKind| matches!(kind, TypeKind::Char(_) | TypeKind::Varchar(_));
        // Types that JSON cannot represent arrive as text.
        if mine.to_string() != theirs.to_string() && !is_text(theirs) {
            crate::output::screen::tell(&format!(
                "column `{}` is {mine} in Streamkeeper, and {theirs} in Flink",
                here.name
            ));
        }
    }
}

/// Formats the report of one comparison.
pub(super) fn report(title: &str, columns: &[Field], difference: &Difference) -> String {
    let rows =
        |number: usize| format!("{} {}", count(number as u64), if number == 1 { "row" } else { "rows" });
    if difference.is_none() {
        let verb = if difference.equal == 1 { "is" } else { "are" };
        return format!("{title}: {} {verb} equal\n", rows(difference.equal));
    }
    if let Some(row) = difference.misplaced {
        return format!(
            "{title}: DIFFERENT: the same {}, in another order from row {} on\n",
            rows(difference.equal),
            row + 1
        );
    }
    let (here, there) = (&difference.only_here, &difference.only_there);
    let mut text = format!(
        "{title}: DIFFERENT: {} only here, {} only in Flink, {} equal\n",
        rows(here.len()),
        rows(there.len()),
        count(difference.equal as u64)
    );
    let names: Vec<String> =
        ["only".to_owned()].into_iter().chain(columns.iter().map(|column| column.name.clone())).collect();
    let sides = [("here", here), ("Flink", there)];
    let line = |side: &str, row: &Row| -> Vec<String> {
        let cells = row.iter().map(|cell| {
            cell.clone().map_or_else(|| "<NULL>".to_owned(), |text| one_line(&text).into_owned())
        });
        [side.to_owned()].into_iter().chain(cells).collect()
    };
    let lines: Vec<Vec<String>> = sides
        .iter()
        .flat_map(|(side, rows)| rows.iter().take(SHOWN_ROWS).map(|row| line(side, row)))
        .collect();
    let table = grid::table(&names, &lines);
    // Drop the row count footer, which covers only the rows shown.
    text.push_str(&table[..table.trim_end().rfind('\n').map_or(0, |end| end + 1)]);
    text
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::schema::DataType;

    use super::*;

    #[test]
    fn differing_rows_are_shown_as_tables() {
        let columns = [Field::new("a", DataType::string())];
        let row = |text: &str| vec![Some(text.to_owned())];
        let mut difference = Difference {
            equal: 1_234,
            only_here: vec![row("x"), vec![None]],
            only_there: vec![row("y")],
            misplaced: None,
        };
        let expected = "\
t: DIFFERENT: 2 rows only here, 1 row only in Flink, 1,234 equal
+-------+--------+
|  only |      a |
+-------+--------+
|  here |      x |
|  here | <NULL> |
| Flink |      y |
+-------+--------+
";
        assert_eq!(report("t", &columns, &difference), expected);
        difference = Difference { equal: 1, ..Difference::default() };
        assert_eq!(report("t", &columns, &difference), "t: 1 row is equal\n");
    }
}
