use std::sync::Arc;

use arrow::array::{ArrayRef, Int8Array, Int64Array, StringArray};
use parking_lot::Mutex;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::*;

#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A changelog row: its row kind and its two column values.
type Change<'a> = (i8, Option<i64>, Option<&'a str>);

/// Returns the output for these changes, followed by any error.
fn render(
    changes: &[Change<'_>],
    bounded: bool,
    format: Format,
    configure: impl Fn(&mut Settings),
) -> String {
    let kinds = Int8Array::from_iter_values(changes.iter().map(|row| row.0));
    let numbers: Int64Array = changes.iter().map(|row| row.1).collect();
    let texts: StringArray = changes.iter().map(|row| row.2).collect();
    let changelog = changes.iter().any(|row| row.0 != 0);
    let mut columns: Vec<(&str, ArrayRef)> = vec![("n", Arc::new(numbers)), ("text", Arc::new(texts))];
    if changelog {
        columns.push((ROW_KIND_COLUMN, Arc::new(kinds)));
    }

    let query = QueryRows {
        columns: vec![Field::new("n", TypeKind::BigInt.into()), Field::new("text", DataType::string())],
        changelog,
        bounded,
        limit: None,
    };

    let mut settings = Settings::new(format, None, &config::new());
    configure(&mut settings);
    let results = Results::default();
    let out = SharedBuffer::default();
    let begin_result = results.begin(&query, &settings, Box::new(out.clone()));

    let push_rows = || {
        results.rows(
            RecordBatch::try_from_iter_with_nullable(columns.iter().map(|(n, c)| (*n, c.clone(), true)))
                .unwrap(),
        )
    };
    let outcome =
        begin_result.and_then(|()| push_rows().and_then(|()| results.finish()).map_err(|e| e.to_string()));
    let text = String::from_utf8(out.0.lock().clone()).unwrap();
    text + &outcome.err().unwrap_or_default()
}

const ROWS: &[Change<'static>] =
    &[(0, Some(1), Some("x, y")), (0, None, Some("")), (0, Some(100), None), (0, Some(7), Some("日本\n"))];
const CHANGES: &[Change<'static>] =
    &[(0, Some(1), Some("a")), (0, Some(1), Some("b")), (1, Some(1), Some("a")), (2, Some(2), Some("a"))];

#[test]
fn table_distinguishes_null_from_an_empty_string() {
    let expected = "\
+--------+--------+
|      n | text   |
+--------+--------+
|      1 | x, y   |
| <NULL> |        |
|    100 | <NULL> |
|      7 | 日本\\n |
+--------+--------+
4 rows in set
";
    assert_eq!(render(ROWS, true, Format::Table, |_| ()), expected);
    assert_eq!(render(&[], true, Format::Table, |_| ()), "Empty set\n");
}

#[test]
fn bounded_input_shows_final_rows_and_unbounded_input_a_changelog() {
    let expected = "\
+---+------+
| n | text |
+---+------+
| 2 | a    |
| 1 | b    |
+---+------+
2 rows in set
";
    assert_eq!(render(CHANGES, true, Format::Table, |_| ()), expected);
    assert_eq!(render(CHANGES, true, Format::Csv, |_| ()), "n,text\n2,a\n1,b\n");
    assert_eq!(
        render(CHANGES, true, Format::Json, |_| ()),
        "{\"n\":2,\"text\":\"a\"}\n{\"n\":1,\"text\":\"b\"}\n"
    );
    assert_eq!(render(CHANGES, true, Format::Changelog, |_| ()), "+I[1, a]\n+I[1, b]\n-U[1, a]\n+U[2, a]\n");

    let expected = "\
+----+----------------------+--------------------------------+
| op |                    n | text                           |
+----+----------------------+--------------------------------+
| +I |                    1 | a                              |
| +I |                    1 | b                              |
| -U |                    1 | a                              |
| +U |                    2 | a                              |
+----+----------------------+--------------------------------+
Received a total of 4 rows
";
    assert_eq!(render(CHANGES, false, Format::Table, |_| ()), expected);
    assert_eq!(render(CHANGES, true, Format::Table, |settings| settings.shows_changelog = true), expected);
    assert!(render(CHANGES, false, Format::Csv, |_| ()).contains("use --format changelog"));
    assert_eq!(render(ROWS, false, Format::Csv, |_| ()), "n,text\n1,\"x, y\"\n,\"\"\n100,\n7,\"日本\n\"\n");
}

#[test]
fn oversized_result_fails_and_names_the_row_limit() {
    let text = render(CHANGES, true, Format::Csv, |settings| settings.max_rows = 1);
    assert!(
        text.contains("more than 1 rows") && text.contains("sql-client.execution.max-table-result.rows"),
        "{text}"
    );
    assert!(!render(ROWS, true, Format::Csv, |settings| settings.max_rows = 1).contains("more than"));
}

#[test]
fn table_that_is_too_wide_is_shown_vertically() {
    let text = render(&ROWS[..1], true, Format::Table, |settings| settings.width = Some(10));
    let stars = "*".repeat(27);
    assert_eq!(text, format!("{stars} 1. row {stars}\n   n: 1\ntext: x, y\n1 row in set\n"));
    assert_eq!(render(&ROWS[..1], true, Format::Vertical, |_| ()), text);
}

#[test]
fn listings_use_the_same_format_as_query_rows() {
    let names = ["name".to_owned(), "key".to_owned()];
    let rows = [vec!["DECIMAL(10, 2)".to_owned(), "<NULL>".to_owned()]];
    assert_eq!(format_listing(&names, &rows, Some(Format::Csv)), "name,key\n\"DECIMAL(10, 2)\",\n");
    assert_eq!(
        format_listing(&names, &rows, Some(Format::Json)),
        "{\"name\":\"DECIMAL(10, 2)\",\"key\":null}\n"
    );
    assert!(format_listing(&names, &rows, None).contains("1 row in set"));
}
