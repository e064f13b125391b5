//! Tests that a table reads back every row that it writes as CSV.

use arrow::array::RecordBatch;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::CsvOptions;
use crate::documents::DocumentDecoder;
use crate::format::Format;
use crate::json::JsonOptions;

const TEXTS: &[&str] = &["", "a", " ", "#a", ";", "a;b", "a|", ",", "\t", "\"", "\\", "\\N", "\n", "\r", "é"];

/// A column's type, and a value of it as JSON.
fn cell() -> impl Strategy<Value = (DataType, Value)> {
    let text = || prop::option::of(select(TEXTS));
    let number = || prop::option::of(-1..2);
    let int = || DataType::from(TypeKind::Int);
    let array = |item: DataType| DataType::from(TypeKind::Array(item.into()));
    let row =
        DataType::from(TypeKind::Row(vec![Field::new("s", DataType::string()), Field::new("n", int())]));
    let texts = prop::option::of(prop::collection::vec(text(), 0..3));
    let numbers = prop::option::of(prop::collection::vec(number(), 0..3));
    let fields = prop::option::of((text(), number()).prop_map(|(s, n)| json!({"s": s, "n": n})));
    prop_oneof![
        text().prop_map(|value| (DataType::string(), json!(value))),
        number().prop_map(move |value| (int(), json!(value))),
        prop::option::of(select(&["", "AA=="][..]))
            .prop_map(|value| (TypeKind::Varbinary(9).into(), json!(value))),
        texts.prop_map(move |value| (array(DataType::string()), json!(value))),
        numbers.prop_map(move |value| (array(int()), json!(value))),
        fields.prop_map(move |value| (row.clone(), json!(value))),
    ]
}

fn options() -> impl Strategy<Value = CsvOptions> {
    let null_literal = prop::option::of(select(&["", "\\N", "a"][..]));
    let syntax = (select(&b",\t|"[..]), any::<bool>(), any::<bool>(), select(&[";", "||"][..]));
    (null_literal, syntax).prop_map(
        |(null_literal, (delimiter, escapes, allow_comments, array_delimiter))| CsvOptions {
            delimiter,
            escape: escapes.then_some(b'\\'),
            allow_comments,
            null_literal: null_literal.map(Into::into),
            array_delimiter: array_delimiter.into(),
            ..CsvOptions::default()
        },
    )
}

fn decode(format: &Format, columns: &[Field], text: &[u8]) -> Result<RecordBatch, String> {
    let mut decoder = format.decoder(columns, &Vec::from_iter(0..columns.len()));
    decoder.decode(text, true, usize::MAX, usize::MAX).map_err(|error| error.reason)?;
    Ok(decoder.finish().unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]

    #[test]
    fn written_row_is_read_back_equal_or_is_a_bad_row(cells in prop::collection::vec(cell(), 1..3), options in options()) {
        let name = |at: usize| format!("c{at}");
        let columns = Vec::from_iter(cells.iter().enumerate().map(|(at, cell)| Field::new(name(at), cell.0.clone())));
        let record = Value::from_iter(cells.iter().enumerate().map(|(at, cell)| (name(at), cell.1.clone())));
        // Enough rows for the fast path.
        let records = format!("{record}\n").repeat(40);
        let rows = decode(&Format::Json(JsonOptions::default()), &columns, records.as_bytes()).unwrap();

        let has_default_nulls = options.null_literal.is_none() && !options.allow_comments;
        let format = Format::Csv(options);
        let mut text = Vec::new();
        let mut ends = Vec::new();
        if let Err(error) = format.encoder(&columns).encode_rows(&rows, &mut text, &mut ends) {
            let is_flat = cells.iter().all(|(_, value)| !value.is_array() && !value.is_object());
            prop_assert!(error.is_bad_row() && !(is_flat && has_default_nulls), "{error}");
            return Ok(());
        }
        prop_assert_eq!(decode(&format, &columns, &text), Ok(rows.clone()), "{}", String::from_utf8_lossy(&text[..ends[0]]));

        let mut messages = DocumentDecoder::new(&format, &columns, &Vec::from_iter(0..columns.len()));
        messages.push(&text[..ends[0]]).unwrap();
        prop_assert_eq!(messages.finish().unwrap(), rows.slice(0, 1).columns().to_vec());
    }
}
