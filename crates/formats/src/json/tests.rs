//! Tests JSON edge cases, reading and writing, against the results of real Flink.

use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::text::time::TimestampFormat;

use super::{JsonDecoder, JsonEncoder, JsonOptions, MapNullKey};
use crate::codec::{Decoder, Encoder};
use crate::print::print_batch;

fn field(name: &str, kind: TypeKind) -> Field {
    Field::new(name, kind.into())
}

fn string() -> TypeKind {
    DataType::string().kind
}

fn read_with(columns: &[Field], options: JsonOptions, text: &str) -> String {
    let all: Vec<usize> = (0..columns.len()).collect();
    let mut decoder = JsonDecoder::new(options, columns, &all);
    match decoder.decode(text.as_bytes(), true, usize::MAX, usize::MAX) {
        Err(error) => format!("ERROR {}", error.reason),
        Ok(used) => {
            assert_eq!(used, text.len());
            let mut out = Vec::new();
            print_batch(&decoder.finish().unwrap(), columns.len(), b"", &mut out).unwrap();
            String::from_utf8(out).unwrap().trim_end_matches('\n').replace("\n+I", " +I")
        }
    }
}

fn read(columns: &[Field], text: &str) -> String {
    read_with(columns, JsonOptions::default(), text)
}

#[test]
fn fields_are_found_by_name_and_read_by_type() {
    use TypeKind as T;
    let columns = [field("a", T::Int), field("b", string()), field("t", T::Timestamp(3))];
    assert_eq!(
        read(
            &columns,
            "{\"a\":1,\"b\":\"x\",\"t\":\"2013-01-02 03:04:05\"}\n\n{\"b\":null}\n{ \"z\":[1,{}], \"b\": 5 ,\"a\":\"7\"}"
        ),
        "+I[1, x, 2013-01-02T03:04:05] +I[null, null, null] +I[7, 5, null]"
    );

    assert_eq!(read(&columns[..1], "{\"a\":1.0}\n{\"a\":-1e2}\n"), "+I[1] +I[-100]");
    assert_eq!(read(&columns[..1], "{\"a\":1.5}\n"), "ERROR column `a`: 1.5 is not an INT");
    assert_eq!(read(&[field("A", T::Int)], "{\"a\":1}\n"), "+I[null]");
    assert_eq!(read(&columns[..1], "{\"a\":1,\"a\":2}\n"), "+I[1]");

    let texts = "{\"a\":{\"x\": 1, \"y\":[1, 2.50,null]}}\n{\"a\":true}\n{\"a\":1.50}\n{\"a\":1E2}\n{\"a\":[\"q\\u00e9\\n\"]}\n{\"a\":\"\\ud83d\\ude00\\/\"}\n";
    assert_eq!(
        read(&[field("a", string())], texts),
        "+I[{\"x\":1,\"y\":[1,2.5,null]}] +I[true] +I[1.50] +I[1E2] +I[[\"qé\\n\"]] +I[😀/]"
    );
    assert_eq!(read(&[field("a", string())], "{\"a\":\"\\ud83d\\u0041\"}"), "+I[\u{fffd}A]");

    assert_eq!(
        read(&[field("a", T::Boolean)], "{\"a\":\"true\"}\n{\"a\":1}\n{\"a\":\"no\"}\n"),
        "+I[true] +I[true] +I[false]"
    );

    let numbers = [field("a", T::Double), field("b", T::Decimal { precision: 5, scale: 2 })];
    assert_eq!(
        read(&numbers, "{\"a\":1,\"b\":1.005}\n{\"a\":\"2.5\",\"b\":\"3\"}\n{\"a\":\"Infinity\"}\n"),
        "+I[1.0, 1.01] +I[2.5, 3.00] +I[Infinity, null]"
    );
    assert_eq!(read(&[field("a", T::Varbinary(9))], "{\"a\":\"Zm9v\"}\n"), "+I[[102, 111, 111]]");

    let iso = JsonOptions { timestamps: TimestampFormat::Iso8601, ..JsonOptions::default() };
    assert_eq!(
        read_with(
            &[field("a", T::Timestamp(3))],
            iso,
            "{\"a\":\"2013-01-02T03:04:05.5\"}\n{\"a\":\"2013-01-02T03:04\"}\n"
        ),
        "+I[2013-01-02T03:04:05.500] +I[2013-01-02T03:04]"
    );
}

#[test]
fn decoding_a_record_does_not_depend_on_the_previous_one() {
    let columns = [field("a", TypeKind::BigInt), field("b", string()), field("c", TypeKind::BigInt)];
    // The same fields reordered, mixed with others, duplicated and with whitespace; also non-canonical
    // numbers and strings.
    let records = [
        r#"{"a":1,"b":"x","c":2}"#,
        r#"{"a":12345678901234567,"b":"","c":1234567890123456789}"#,
        r#"{"a":3,"z":{"a":7},"b":"a text that is longer than four words","c":4}"#,
        r#"{"a":-5,"b":"an \"escape\"","c":6.0}"#,
        r#"{"a": 7, "b": "y", "c": 8}"#,
        r#"{"a" : 9 , "b" : null , "c" : "10" }"#,
        r#"{"c":11,"b":12,"a":13}"#,
        r#"{"a":14,"a":15,"b":"twice"}"#,
        r#"{"ab":16,"b":"é","c":0}"#,
        r#"{"a":17}"#,
        r#"{}"#,
        r#"{"a":18,"b":"x","c":19,"d":20}"#,
    ];
    let alone = records.map(|record| read(&columns, record));
    assert_eq!(alone[3], "+I[-5, an \"escape\", 6]");
    assert_eq!(alone[7], "+I[15, twice, null]");
    assert_eq!(read(&columns, &records.join("\n")), alone.join(" "));
    // Decode every ordered pair.
    for (first, before) in records.iter().zip(&alone) {
        for (second, after) in records.iter().zip(&alone) {
            assert_eq!(read(&columns, &format!("{first}\n{second}")), format!("{before} {after}"));
        }
    }
    assert!(read(&columns, r#"{"a":01}"#).contains("leading zero"));
}

#[test]
fn escapes_round_trip_at_every_position() {
    for length in 0..40 {
        for (escaped, written) in
            [("\"", "\\\""), ("\\", "\\\\"), ("\n", "\\n"), ("\u{1}", "\\u0001"), ("é", "é")]
        {
            let before = "x".repeat(length);
            let after = "y".repeat(40 - length);
            let mut out = Vec::new();
            super::encode::write_string(format!("{before}{escaped}{after}{escaped}").as_bytes(), &mut out);
            let text = String::from_utf8(out).unwrap();
            assert_eq!(text, format!("\"{before}{written}{after}{written}\""));
            let expected = format!("+I[{before}{escaped}{after}{escaped}, 7]");
            let columns = [field("a", string()), field("b", TypeKind::BigInt)];
            assert_eq!(read(&columns, &format!("{{\"a\":{text},\"b\":7}}")), expected);
        }
    }
}

#[test]
fn nested_values_are_decoded_as_in_flink() {
    use TypeKind as T;
    let columns = [
        field("a", T::Array(Box::new(T::Int.into()))),
        field("m", T::Map(Box::new(DataType::string()), Box::new(T::Int.into()))),
        field("r", T::Row(vec![field("x", T::Int), field("y", T::Array(Box::new(DataType::string())))])),
    ];
    assert_eq!(
        read(
            &columns,
            "{\"a\":[1,null,3],\"m\":{\"k\":2,\"l\":null},\"r\":{\"y\":[\"a\"],\"x\":1}}\n{\"a\":null,\"m\":{},\"r\":{}}\n"
        ),
        "+I[[1, null, 3], {k=2, l=null}, +I[1, [a]]] +I[null, {}, +I[null, null]]"
    );

    let nested = |depth| format!("{{\"z\":{}{},\"a\":[7]}}", "[".repeat(depth), "]".repeat(depth));
    assert_eq!(read(&columns[..1], &nested(999)), "+I[[7]]");
    for depth in [1000, 100_000] {
        assert_eq!(read(&columns, &nested(depth)), "ERROR objects and arrays are nested deeper than 1000");
    }

    // For duplicate keys, the last entry wins.
    let map = &columns[1..2];
    assert_eq!(read(map, "{\"m\":{\"k\":1,\"l\":2,\"k\":3}}"), "+I[{k=3, l=2}]");
    let many: Vec<_> = (0..40).map(|i| format!("\"{}\":{i}", i % 20)).collect();
    let output = read(map, &format!("{{\"m\":{{{}}}}}", many.join(",")));
    assert!((0..20).all(|i| output.contains(&format!("{i}={}", i + 20))), "{output}");
    assert_eq!(output.matches('=').count(), 20);
}

#[test]
fn line_may_hold_one_record_several_or_an_array() {
    let int = [field("a", TypeKind::Int)];
    for (text, rows) in [
        ("{\"a\":1}{\"a\":2} {\"a\":3}\n{\"a\":4}", "1 2 3 4"),
        ("[{\"a\":1}, {\"a\":2}]", "1 2"),
        ("[]\n[{\"a\":1}][null,{\"a\":2}]\r\n", "1 2"),
        // Arrays with one record per line.
        ("[\n{\"a\":1},\n{\"a\":2}\n]\n", "1 2"),
        ("[{\"a\":1},\n{\"a\":2}]", "1 2"),
        ("[\n  {\"a\":1}\n  ,{\"a\":2}\n]", "1 2"),
    ] {
        let expected: Vec<_> = rows.split(' ').map(|row| format!("+I[{row}]")).collect();
        assert_eq!(read(&int, text), expected.join(" "), "{text}");

        // Decode in small chunks and batches, and restart at each batch boundary.
        let mut decoder = JsonDecoder::new(JsonOptions::default(), &int, &[0]);
        let mut at = 0;
        let mut end = 0;
        let mut found = 0;
        while at < text.len() {
            end = (end + 1).min(text.len());
            at += decoder.decode(&text.as_bytes()[at..end], end == text.len(), usize::MAX, 1).unwrap();
            if decoder.rows() == 1 {
                found += 1;
                decoder = JsonDecoder::new(JsonOptions::default(), &int, &[0]);
            }
        }
        assert_eq!(found, expected.len(), "{text}");
    }

    let ignore = JsonOptions { ignore_parse_errors: true, ..JsonOptions::default() };
    assert_eq!(read_with(&int, ignore, "{\"a\":1}}\n{\"a\":2} // two"), "+I[1] +I[2]");

    // A split has all records of the lines that begin in it.
    let text = b"{\"a\":1}{\"a\":2}\n{\"a\":3}\n";
    let mut decoder = JsonDecoder::new(JsonOptions::default(), &int, &[0]);
    let first = decoder.decode(text, true, 3, 1).unwrap();
    assert_eq!((first, decoder.at_line_start()), (7, false));
    assert_eq!(decoder.decode(&text[first..], true, 0, 9).unwrap(), 8);
    assert!(decoder.at_line_start() && decoder.rows() == 2);
}

#[test]
fn truncated_record_produces_no_row() {
    let int = [field("a", TypeKind::Int)];
    let ignore = JsonOptions { ignore_parse_errors: true, ..JsonOptions::default() };
    let nested = "{\"a\":12,\"b\":[\"x\\u00e9\",{\"c\":-1.5e+3,\"d\":null}]}";
    let flat = "{\"a\":12,\"b\":\"x}\",\"c\":\"}\",\"d\":true}";
    for (whole, length) in
        [nested, flat].into_iter().flat_map(|whole| (1..whole.len()).map(move |n| (whole, n)))
    {
        let cut = &whole[..length];
        let after_record = format!("{whole}{}", &whole[..length]);
        for text in [cut.to_owned(), format!("{cut}\n"), after_record.clone(), format!("[{whole},{cut}")] {
            let output = read(&int, &text);
            assert!(output.starts_with("ERROR") && output.contains("the line ends"), "{text}: {output}");
        }
        assert_eq!(read_with(&int, ignore.clone(), &format!("{cut}\n{whole}")), "+I[12]");
        assert_eq!(read_with(&int, ignore.clone(), &after_record), "+I[12]");
    }
    assert!(read(&int, "[{\"a\":1},").starts_with("ERROR the line ends within an array of records"));
}

#[test]
fn decoding_does_not_depend_on_buffer_boundaries() {
    let int = [field("a", TypeKind::Int)];
    let count_rows = |text: &str, split: usize| {
        let mut decoder = JsonDecoder::new(JsonOptions::default(), &int, &[0]);
        let used = decoder.decode(&text.as_bytes()[..split], false, usize::MAX, usize::MAX).ok()?;
        decoder.decode(&text.as_bytes()[used..], true, usize::MAX, usize::MAX).ok()?;
        Some(decoder.rows())
    };
    for rest in [r#""b":1"#, r#""b":x"#, r#""b"x"c":]"#, r#""b":"\q""#, r#""b":{x}"#] {
        for after in ["", "\n", r#"{"a":2}"#, "\n{\"a\":2}\n", "]", "}"] {
            let text = format!(r#"{{"a":1,{rest}}}{after}"#);
            for split in 1..=text.len() {
                assert_eq!(count_rows(&text, split), count_rows(&text, 0), "{text}, split at {split}");
            }
        }
    }
}

#[test]
fn errors_name_the_expected_input_and_the_cause() {
    use TypeKind as T;
    let columns = [
        field("a", T::Int),
        field("t", T::Timestamp(3)),
        field("l", T::Array(Box::new(T::Double.into()))),
        field("r", T::Row(vec![field("x", T::Date)])),
    ];
    for (text, message) in [
        ("{\"a\":\"x\"}", "column `a`: \"x\" is not an INT"),
        ("{\"a\":{\"x\": 1}}", "column `a`: {\"x\": 1} is not an INT"),
        ("{\"l\":5}", "column `l`: 5 is not an ARRAY"),
        ("{\"l\":[1,[2]]}", "column `l`: column `element`: [2] is not a DOUBLE"),
        ("{\"r\":{\"x\":1}}", "column `r`: column `x`: 1 is not a DATE (yyyy-MM-dd)"),
        (
            "{\"t\":\"2024-01-15T08:30:00\"}",
            "column `t`: \"2024-01-15T08:30:00\" is not a TIMESTAMP (yyyy-MM-dd HH:mm:ss[.fraction]); times with a T need 'json.timestamp-format.standard' = 'ISO-8601'",
        ),
        (
            "{\"t\":\"2024-01-15 08:30:00Z\"}",
            "column `t`: \"2024-01-15 08:30:00Z\" is not a TIMESTAMP (yyyy-MM-dd HH:mm:ss[.fraction]); a time that ends with Z is a TIMESTAMP_LTZ",
        ),
        (
            "{\"a\":1,}",
            "character 8: expected a name in double quotes, not '}'; JSON does not allow a trailing comma",
        ),
        (
            "{'a':1}",
            "character 2: expected a name in double quotes, not '''; JSON requires double quotes around names and strings",
        ),
        (
            "{a:1}",
            "character 2: expected a name in double quotes, not 'a'; JSON requires double quotes around names",
        ),
        ("{\"a\":1 /* one */}", "character 8: expected ',' or '}', not '/'; JSON has no comments"),
        (
            "{\"a\":NaN}",
            "column `a`: character 6: expected a value, not 'N'; JSON supports NaN only as the string \"NaN\"",
        ),
        (
            "{\"z\":-Infinity}",
            "character 6: expected a digit, not '-'; JSON supports Infinity only as the string \"Infinity\"",
        ),
        (
            "{\"z\":True}",
            "character 6: expected a value, not 'T'; JSON requires true, false and null in lower case",
        ),
        ("{\"z\":01}", "character 6: a JSON number must not have a leading zero"),
        ("{\"z\":1.}", "character 8: expected a digit, not '}'"),
        ("{\"a\":1", "the line ends within the record; the record is cut off"),
        (
            "{\n  \"a\": 1\n}",
            "the line ends within the record; a record must be on one line: set 'json.multi-line' = 'true' for records that span lines, or convert the file with `jq -c . FILE`",
        ),
        (
            "  \"a\": 1\n}",
            "character 3: expected a record, which is an object {…}, not '\"'; a record must be on one line: set 'json.multi-line' = 'true' for records that span lines, or convert the file with `jq -c . FILE`",
        ),
        (
            "{\"r\":null,\"l\":[],\"t\":null,\"a\":1,}",
            "character 33: expected a name in double quotes, not '}'; JSON does not allow a trailing comma",
        ),
        ("{\"a\":1};{\"a\":2}", "character 8: expected a record, which is an object {…}, not ';'"),
        ("null", "character 1: expected a record, which is an object {…}, not 'n'"),
    ] {
        assert_eq!(read(&columns, text), format!("ERROR {message}"), "{text}");
    }
}

#[test]
fn malformed_lines_are_errors_or_skipped() {
    use TypeKind as T;
    let int = [field("a", T::Int)];
    for bad in [
        "{\"a\":true}",
        "{\"a\":99999999999}",
        "{\"a\":\"\"}",
        "{\"a\":1,\"b\":{\"c\":12x}}",
        "{\"b\":\"\\u12\"}",
        "{\"b\":\"\\x\"}",
        "{",
        "5",
        "[5]",
    ] {
        assert!(read(&int, bad).starts_with("ERROR"), "{bad}");
    }

    // Unescaped control characters are preserved in strings.
    let raw = read(&[field("b", string())], "{\"\t\":\"\u{1}\",\"b\":\"x\ty\u{7}\"}");
    assert_eq!(raw, "+I[x\ty\u{7}]");

    let missing = JsonOptions { fail_on_missing_field: true, ..JsonOptions::default() };
    assert_eq!(read_with(&int, missing, "{\"b\":1}\n"), "ERROR could not find field with name 'a'");

    let ignore = JsonOptions { ignore_parse_errors: true, ..JsonOptions::default() };
    let two = [field("a", T::Int), field("b", string())];
    let text = "{\"a\":\"x\",\"b\":\"k\"}\nnot json\n{\"a\":1} trailing\n{\"a\":2,\"b\":\n[1]\n5\n\"s\"\nnull\n{\"a\":3}\n";
    assert_eq!(read_with(&two, ignore.clone(), text), "+I[null, k] +I[1, null] +I[3, null]");
    let array = "[{\"a\":1},5,{\"a\":[]},{\"a\":3},{\"a\":x},{\"a\":4}]\n{\"a\":5}";
    assert_eq!(read_with(&int, ignore.clone(), array), "+I[1] +I[null] +I[3] +I[5]");

    let columns = [field("a", T::Boolean), field("b", T::Decimal { precision: 3, scale: 1 })];
    assert_eq!(read(&columns, "{\"a\":\"maybe\"}"), "ERROR column `a`: \"maybe\" is not a BOOLEAN");
    assert_eq!(read(&columns, "{\"b\":123}"), "ERROR column `b`: 123 is not a DECIMAL(3, 1)");

    assert_eq!(read(&columns, "{\"b\":12} x\n{\"a\":1}"), "ERROR `x` after a record is not JSON");

    let mut decoder = JsonDecoder::new(ignore, &two, &[1, 0, 1]);
    decoder.decode(text.as_bytes(), true, usize::MAX, 99).unwrap();
    assert_eq!((decoder.rows(), decoder.take_skipped()), (3, 8));
    assert_eq!(decoder.finish().unwrap().num_columns(), 3);
}

fn write(columns: &[Field], options: JsonOptions, text: &str) -> String {
    let all: Vec<usize> = (0..columns.len()).collect();
    let mut decoder = JsonDecoder::new(JsonOptions::default(), columns, &all);
    decoder.decode(text.as_bytes(), true, usize::MAX, 99).unwrap();
    let mut out = Vec::new();
    JsonEncoder::new(options, columns).encode(&decoder.finish().unwrap(), &mut out).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn rows_are_written_as_flink_writes_them() {
    use TypeKind as T;
    let columns = [
        field("a", T::Decimal { precision: 23, scale: 3 }),
        field("b", T::Double),
        field("s", string()),
        field("t", T::Timestamp(3)),
        field("l", T::Array(Box::new(T::Int.into()))),
        field("m", T::Map(Box::new(DataType::string()), Box::new(T::Int.into()))),
        field("r", T::Row(vec![field("x", T::Int), field("y", string())])),
        field("n", T::Date),
    ];
    let row = "{\"a\":100,\"b\":1e10,\"s\":\"é\\\"\\\\/\\u0001\\n\",\"t\":\"2013-01-02 03:04:05.120\",\"l\":[1,2],\"m\":{\"a\":1},\"r\":{\"y\":\"x\"}}";
    assert_eq!(
        write(&columns, JsonOptions::default(), row),
        "{\"a\":1E+2,\"b\":1.0E10,\"s\":\"é\\\"\\\\/\\u0001\\n\",\"t\":\"2013-01-02 03:04:05.12\",\"l\":[1,2],\"m\":{\"a\":1},\"r\":{\"x\":null,\"y\":\"x\"},\"n\":null}\n"
    );
    let other = JsonOptions {
        timestamps: TimestampFormat::Iso8601,
        plain_decimals: true,
        ignore_null_fields: true,
        map_null_key: MapNullKey::Drop,
        ..JsonOptions::default()
    };
    assert_eq!(
        write(&columns, other, row),
        "{\"a\":100.000,\"b\":1.0E10,\"s\":\"é\\\"\\\\/\\u0001\\n\",\"t\":\"2013-01-02T03:04:05.12\",\"l\":[1,2],\"m\":{\"a\":1},\"r\":{\"y\":\"x\"}}\n"
    );
}
