//! Tests of `postgres/src/copy/decode.rs`.

use arrow::array::{ArrayRef, AsArray};
use streamkeeper_pg_catalog::Type;
use streamkeeper_postgres::column::Column;
use streamkeeper_postgres::copy::decode::{CopyDecoder, DecodedBatch};
use streamkeeper_postgres::copy::{CopyCommand, parse};
use streamkeeper_postgres::error::Result;
use streamkeeper_postgres::lexer::{self, Cursor};

type Row = Vec<Option<String>>;

fn command(text: &str) -> CopyCommand {
    let tokens: Vec<_> = lexer::tokens(text).collect();
    parse(text, &mut Cursor(&tokens)).expect("command should parse")
}

fn decode(options: &str, data: &[u8], chunk: usize) -> Result<Vec<Row>> {
    let format = command(&format!("t FROM STDIN {options}")).format()?;
    let mut decoder = CopyDecoder::new(format, vec![("a".into(), Type::TEXT), ("b".into(), Type::TEXT)]);
    let mut batches = Vec::new();
    for chunk in data.chunks(chunk) {
        batches.extend(decoder.push(chunk)?);
    }
    batches.extend(decoder.finish()?);

    let mut rows = Vec::new();
    for DecodedBatch { texts, .. } in batches {
        let value =
            |column: &ArrayRef, row| column.as_string::<i32>().iter().nth(row).flatten().map(str::to_owned);
        rows.extend(
            (0..texts.num_rows())
                .map(|row| texts.columns().iter().map(|column| value(column, row)).collect()),
        );
    }
    Ok(rows)
}

#[test]
fn copy_output_round_trips_at_any_chunk_size() {
    let values = [
        None,
        Some(""),
        Some("a,b"),
        Some("\\N"),
        Some("\"é\""),
        Some("x\r\ny\t\\"),
        Some("\\."),
        Some("'|"),
    ];
    let pairs = values.iter().flat_map(|a| values.iter().map(move |b| [a, b]));
    let rows: Vec<Row> = pairs.map(|pair| pair.map(|value| value.map(str::to_owned)).to_vec()).collect();
    let columns = [Column::new("a", Type::TEXT), Column::new("b", Type::TEXT)];

    for options in [
        "",
        "CSV",
        "CSV HEADER",
        "BINARY",
        "(DELIMITER '|', NULL 'nil')",
        r"(FORMAT csv, QUOTE '''', ESCAPE '\')",
    ] {
        let encoder =
            command(&format!("t TO STDOUT {options}")).encoder(&columns).expect("options should be valid");
        let mut data = encoder.header_line(&columns).unwrap_or_default();
        for (at, row) in rows.iter().enumerate() {
            let mut fields = Vec::new();
            for value in row {
                fields.extend(value.as_ref().map_or(-1, |text| text.len() as i32).to_be_bytes());
                fields.extend(value.iter().flat_map(|text| text.bytes()));
            }
            encoder.write_row(&fields, at == 0, &mut data);
        }
        data.extend(encoder.trailer(true).unwrap_or_default());

        for chunk in [1, 2, 7, data.len()] {
            assert_eq!(decode(options, &data, chunk).as_ref(), Ok(&rows), "{options} in chunks of {chunk}");
        }
    }
}

#[test]
fn line_endings_and_a_byte_order_mark_do_not_change_the_rows() {
    let expected = decode("CSV", b"1,a\n2,b\n", 1);
    assert_eq!(expected.as_ref().map(Vec::len), Ok(2));
    for data in ["\u{feff}1,a\r\n2,b\r\n", "1,a\r2,b", "1,a\n2,b\n\\.\nignored"] {
        assert_eq!(decode("CSV", data.as_bytes(), 1), expected, "{data:?}");
    }
    assert_eq!(decode("", b"\\061\t\\x61\n2\t\\142", 3), expected);
}

#[test]
fn malformed_data_is_reported_with_its_line() {
    for (options, data, message) in [
        ("CSV", &b"1,\"a\nb\"\n2\n"[..], "COPY, line 3: missing data for column \"b\""),
        ("CSV", b"1,a,b", "COPY, line 1: extra data after last expected column"),
        ("CSV", b"1,a\n2,\"b\n", "COPY, line 2: unterminated CSV quoted field"),
        ("", b"1\t\xff\n", "COPY, line 1: invalid byte sequence for encoding \"UTF8\""),
        ("BINARY", b"PGCOPY", "COPY, line 1: unexpected end of the data"),
    ] {
        assert_eq!(decode(options, data, 2).map_err(|cause| cause.message), Err(message.to_owned()));
    }
}
