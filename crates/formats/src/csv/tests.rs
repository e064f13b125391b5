//! Tests CSV edge cases, reading and writing, against the results of real Flink.

use arrow::array::RecordBatch;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::{CsvDecoder, CsvEncoder, CsvOptions};
use crate::codec::{Decoder, Encoder};
use crate::print::print_batch;

fn columns(types: &[TypeKind]) -> Vec<Field> {
    types.iter().zip("abcdefghij".chars()).map(|(t, n)| Field::new(n, t.clone().into())).collect()
}

fn string_columns(n: usize) -> Vec<Field> {
    columns(&vec![DataType::string().kind; n])
}

/// Decodes `text`, and returns the rows as Flink prints them, joined by spaces, or the error's reason.
fn read_with(columns: &[Field], options: CsvOptions, text: &str) -> String {
    let all: Vec<usize> = (0..columns.len()).collect();
    let mut decoder = CsvDecoder::new(options, columns, &all);
    match decoder.decode(text.as_bytes(), true, usize::MAX, usize::MAX) {
        Err(error) => format!("ERROR {}", error.reason),
        Ok(used) => {
            assert_eq!(used, text.len());
            print(&decoder.finish().unwrap(), columns.len())
        }
    }
}

fn print(batch: &RecordBatch, columns: usize) -> String {
    let mut out = Vec::new();
    print_batch(batch, columns, b"", &mut out).unwrap();
    String::from_utf8(out).unwrap().trim_end_matches('\n').replace("\n+I", " +I")
}

fn read(types: &[TypeKind], text: &str) -> String {
    read_with(&columns(types), CsvOptions::default(), text)
}

fn read_string_pairs(options: CsvOptions, text: &str) -> String {
    read_with(&string_columns(2), options, text)
}

#[test]
fn quotes_spaces_and_line_ends_are_parsed_as_in_flink() {
    let plain = CsvOptions::default;
    assert_eq!(
        read_string_pairs(plain(), "\"a\"\"b\",\"c\nd\"\n\"x,y\",\" z \"\n"),
        "+I[a\"b, c\nd] +I[x,y,  z ]"
    );
    assert_eq!(read_string_pairs(plain(), "a\"b,c \"d\"\n x, y \n"), "+I[a\"b, c \"d\"] +I[ x,  y ]");
    assert_eq!(read_string_pairs(plain(), "\"a\" ,b\n \"c\",d"), "+I[a, b] +I[ \"c\", d]");
    assert_eq!(read_string_pairs(plain(), "a,b\r\nc,d\re,f"), "+I[a, b] +I[c, d] +I[e, f]");

    assert!(
        read_string_pairs(plain(), "\"a\"x,b\n").starts_with("ERROR column `a`: expected the delimiter ','")
    );
    assert!(
        read_string_pairs(plain(), "\"a,b\n").starts_with("ERROR column `a`: a quoted value is never closed")
    );
    let unquoted = CsvOptions { quote: None, ..plain() };
    assert_eq!(read_string_pairs(unquoted, "\"a\",b\"\n"), "+I[\"a\", b\"]");
    let bars = CsvOptions { delimiter: b'|', quote: Some(b'\''), ..plain() };
    assert_eq!(read_string_pairs(bars, "'a|b'|c\n"), "+I[a|b, c]");
}

#[test]
fn escapes_comments_and_null_literals_are_parsed_as_in_flink() {
    let plain = CsvOptions::default;
    let escape = CsvOptions { escape: Some(b'\\'), ..plain() };
    assert_eq!(
        read_string_pairs(escape.clone(), "a\\,b,c\\\\d\n\"q\\\"r\",\\n\nx\\\"y,z\n"),
        "+I[a,b, c\\d] +I[q\"r, \n] +I[x\"y, z]"
    );
    assert_eq!(read_string_pairs(escape, "\"a\"\"b\",x\n"), "+I[a\"b, x]");

    let comments = CsvOptions { allow_comments: true, ..plain() };
    assert_eq!(
        read_string_pairs(comments.clone(), "#c,d\na,b\n #x,y\n\"#q\",r\n  \n\r\n\n  c, d\n\n "),
        "+I[a, b] +I[#q, r] +I[c,  d]"
    );
    assert_eq!(read_string_pairs(comments, "\n#c"), "");

    let empty = CsvOptions { null_literal: Some(Vec::new()), ..plain() };
    assert_eq!(read_string_pairs(empty.clone(), "\"\",x\n,\"\"\n"), "+I[, x] +I[null, ]");
    assert_eq!(
        read_with(&columns(&[TypeKind::Int, TypeKind::Double]), empty, ",\n1,2\n"),
        "+I[null, null] +I[1, 2.0]"
    );

    let null = CsvOptions { null_literal: Some(b"NULL".to_vec()), ..plain() };
    assert_eq!(read_string_pairs(null, "\"NULL\",x\nNULL,\n"), "+I[null, x] +I[null, ]");
    let number = CsvOptions { null_literal: Some(b"-1".to_vec()), ..plain() };
    assert_eq!(read_with(&columns(&[TypeKind::BigInt]), number, "-1\n-12\n"), "+I[null] +I[-12]");
}

#[test]
fn wrong_field_counts_are_handled_as_in_flink() {
    let types = [TypeKind::Int, DataType::string().kind];
    assert!(read(&types, "1,x\n\n").starts_with("ERROR"));
    assert_eq!(read(&types, "1\n"), "ERROR row length mismatch: 2 fields expected but was 1");
    assert_eq!(read(&types, "1,x,\n2,y"), "+I[1, x] +I[2, y]");
    assert_eq!(read(&types, "1,x,z\n"), "ERROR too many fields: expected at most 2");
    assert_eq!(read(&types, "1,x,,\n"), "ERROR too many fields: expected at most 2");
    assert_eq!(read(&types[1..], "x\n\n  \ny"), "+I[x] +I[null] +I[  ] +I[y]");
}

#[test]
fn ignored_parse_error_yields_a_null_field_or_a_skipped_record() {
    let types = columns(&[TypeKind::Int, DataType::string().kind]);
    let ignore = CsvOptions { ignore_parse_errors: true, ..CsvOptions::default() };
    let read = |text| read_with(&types, ignore.clone(), text);
    assert_eq!(read("1\n2,y\n,z\nq,w\n"), "+I[1, null] +I[2, y] +I[null, z] +I[null, w]");
    assert_eq!(read("1,x,z\n2,y\n3,w,\n"), "+I[2, y] +I[3, w]");
    assert_eq!(read("\"1\"x,y\n2,z\n\"3,open\n4,w\n"), "+I[2, z]");
    let mut decoder = CsvDecoder::new(ignore.clone(), &types, &[0]);
    decoder.decode(b"1\nq,w\n1,x,z\n", true, usize::MAX, 10).unwrap();
    assert_eq!((decoder.rows(), decoder.take_skipped()), (2, 3));
}

#[test]
fn numbers_and_times_are_parsed_or_rejected() {
    use TypeKind as T;
    assert_eq!(
        read(&[T::Int, T::BigInt], " 1 ,+2\n-3,-9223372036854775808\n"),
        "+I[1, 2] +I[-3, -9223372036854775808]"
    );
    assert_eq!(read(&[T::BigInt], "9223372036854775807\n"), "+I[9223372036854775807]");

    for (kind, bad) in [
        (T::Int, "1.0"),
        (T::Int, "2147483648"),
        (T::Double, "1e400"),
        (T::Float, "1e39"),
        (T::TinyInt, "128"),
        (T::SmallInt, "40000"),
        (T::BigInt, "9223372036854775808"),
        (T::Boolean, "maybe"),
        (T::Date, " 2013-01-02"),
        (T::Date, "2013-02-30"),
        (T::Timestamp(3), "2013-02-30 01:02:03"),
        (T::Decimal { precision: 5, scale: 2 }, "123456"),
        (T::Time(0), "24:00:00"),
        (T::Timestamp(3), "2013-02-03T01:02:03"),
        (T::Timestamp(3), "2013-02-03 01:02"),
        (T::TimestampLtz(3), "2013-02-03 01:02:03"),
        (T::Decimal { precision: 5, scale: 2 }, " 7 "),
        (T::Binary(3), "!!!"),
    ] {
        let output = read(&[kind], &format!("{bad}\n"));
        assert!(output.starts_with(&format!("ERROR column `a`: '{bad}' is not ")), "{output}");
    }

    assert_eq!(read(&[T::Boolean], "true\nTRUE\n1\nno\n"), "+I[true] +I[true] +I[true] +I[false]");
    assert_eq!(read(&[T::Date], "2013-01-02\n"), "+I[2013-01-02]");
    assert_eq!(read(&[T::Time(3)], "10:11:12.5\n10:11\n"), "+I[10:11:12.500] +I[10:11]");
    assert_eq!(
        read(
            &[T::Timestamp(3)],
            "2013-02-28 24:00:00\n2013-02-03 01:02:03.\n 2013-02-03 01:02:03.123456789 \n"
        ),
        "+I[2013-03-01T00:00] +I[2013-02-03T01:02:03] +I[2013-02-03T01:02:03.123]"
    );
    assert_eq!(
        read(&[T::Timestamp(9)], "2013-02-03 01:02:03.123456789\n1969-12-31 23:59:59.5\n"),
        "+I[2013-02-03T01:02:03.123456789] +I[1969-12-31T23:59:59.500]"
    );
    assert_eq!(read(&[T::TimestampLtz(3)], "2013-02-03 01:02:03.5Z\n"), "+I[2013-02-03T01:02:03.500Z]");

    assert_eq!(
        read(&[T::Decimal { precision: 5, scale: 2 }], "1.005\n1e2\n-0.005\n"),
        "+I[1.01] +I[100.00] +I[-0.01]"
    );
    assert_eq!(
        read(&[T::Double, T::Float], "1.5,1.1\nNaN,Infinity\n-Infinity,1d\n"),
        "+I[1.5, 1.1] +I[NaN, Infinity] +I[-Infinity, 1.0]"
    );

    assert_eq!(read(&[T::Varbinary(9)], "Zm9v\n"), "+I[[102, 111, 111]]");
    let arrays = [T::Array(Box::new(T::Int.into())), T::Array(Box::new(DataType::string()))];
    assert_eq!(read(&arrays, "1;2;3,a;b\n\"\",\n4,p\n"), "+I[[1, 2, 3], [a, b]] +I[[], null] +I[[4], [p]]");
    let row = T::Row(vec![Field::new("a", T::Int.into()), Field::new("b", DataType::string())]);
    assert_eq!(
        read(&[row.clone(), T::Int], "1;x,2\n3;,4\n,5\n"),
        "+I[+I[1, x], 2] +I[+I[3, ], 4] +I[null, 5]"
    );
    assert!(read(&[row], "6;y;z\n").starts_with("ERROR column `a`: '6;y;z' is not a ROW"));
}

#[test]
fn empty_field_is_null_unless_it_is_quoted_or_its_column_is_not_null() {
    let text = ",\"\"\n".repeat(50);
    let read = |columns: &[Field], options| read_with(columns, options, &text);
    assert_eq!(read(&string_columns(2), CsvOptions::default()), ["+I[null, ]"; 50].join(" "));
    assert_eq!(
        read(&columns(&[TypeKind::Int, TypeKind::Date]), CsvOptions::default()),
        ["+I[null, null]"; 50].join(" ")
    );

    let marked = CsvOptions { null_literal: Some(b"\\N".to_vec()), ..CsvOptions::default() };
    assert_eq!(read(&string_columns(2), marked), ["+I[, ]"; 50].join(" "));
    let required = ["a", "b"].map(|name| Field::new(name, DataType::string().not_null()));
    assert_eq!(read(&required, CsvOptions::default()), ["+I[, ]"; 50].join(" "));
}

/// Ignored input causes one warning per kind, with its location.
#[test]
fn each_kind_of_parse_warning_is_recorded_once() {
    use crate::codec::ParseWarning;

    let types = columns(&[TypeKind::Boolean, TypeKind::Decimal { precision: 3, scale: 1 }]);
    let parse_warnings = |options: CsvOptions, projection: &[usize], text: &str| {
        let mut decoder = CsvDecoder::new(options, &types, projection);
        decoder.start_file();
        decoder.decode(text.as_bytes(), true, usize::MAX, 99).unwrap();
        let found = decoder.take_doubts().into_iter();
        found.map(|(warning, about)| (warning, about.offset, about.reason)).collect::<Vec<_>>()
    };

    let plain = CsvOptions::default;
    assert_eq!(parse_warnings(plain(), &[0, 1], "true,1\nFALSE,2\n"), []);

    let ignore = CsvOptions { ignore_parse_errors: true, ..plain() };
    let header = parse_warnings(ignore.clone(), &[], "is it,how much\ntrue,1\n");
    assert!(
        matches!(&header[..], [(ParseWarning::Header, 0, reason)] if reason.contains("'csv.ignore-first-line'")),
        "{header:?}"
    );

    let ignored = parse_warnings(ignore, &[1], "true;1\ntrue,x\n");
    assert!(
        matches!(&ignored[..], [(ParseWarning::Ignored, 0, reason)] if reason.contains("separated by ';'")),
        "{ignored:?}"
    );
}

/// The rows depend neither on how the input is chunked nor on the projection.
#[test]
fn rows_do_not_depend_on_input_chunking() {
    let types = columns(&[
        TypeKind::BigInt,
        DataType::string().kind,
        TypeKind::Timestamp(3),
        DataType::string().kind,
    ]);
    let input = "1,\"a \"\"q\"\" \n b\",2013-02-03 01:02:03.5,x\r\n-22,,2013-02-03 01:02:03, y\n3,zz,2013-02-04 01:02:03.25,\"l\"\n4,p,2013-02-04 01:02:03,";
    for projection in [vec![0, 1, 2, 3], vec![3, 0], vec![2], vec![]] {
        let mut whole = CsvDecoder::new(CsvOptions::default(), &types, &projection);
        assert_eq!(whole.decode(input.as_bytes(), true, usize::MAX, 99).unwrap(), input.len());
        let whole = whole.finish().unwrap();
        assert_eq!(whole.num_rows(), 4);
        for chunk_bytes in 1..input.len() {
            let mut decoder = CsvDecoder::new(CsvOptions::default(), &types, &projection);
            let mut at = 0;
            let mut filled = 0;
            while at < input.len() {
                filled = (filled + chunk_bytes).min(input.len());
                let bytes = &input.as_bytes()[at..filled];
                at += decoder.decode(bytes, filled == input.len(), usize::MAX, 99).unwrap();
            }
            assert_eq!(decoder.finish().unwrap(), whole, "chunk size {chunk_bytes}");
        }
    }
}

fn write_with(columns: &[Field], options: CsvOptions, input: &str) -> String {
    let all: Vec<usize> = (0..columns.len()).collect();
    let mut decoder = CsvDecoder::new(
        CsvOptions { null_literal: Some(b"NULL".to_vec()), ..CsvOptions::default() },
        columns,
        &all,
    );
    decoder.decode(input.as_bytes(), true, usize::MAX, 99).unwrap();
    let mut out = Vec::new();
    CsvEncoder::new(options, columns).encode(&decoder.finish().unwrap(), &mut out).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn strings_are_quoted_where_jackson_quotes() {
    let values =
        "p q,,NULL,aaaaaaaaaaaaaaaaaaaaaaaa,aaaaaaaaaaaaaaaaaaaaaaaaa,\"a\"\"b\",\"a,b\",a+b,a-b,é€\n";
    let write = |options| write_with(&string_columns(10), options, values);
    let plain = CsvOptions::default;

    let usual = "\"p q\",\"\",,aaaaaaaaaaaaaaaaaaaaaaaa,\"aaaaaaaaaaaaaaaaaaaaaaaaa\",\"a\"\"b\",\"a,b\",\"a+b\",a-b,é€\n";
    assert_eq!(write(plain()), usual);
    assert_eq!(write(CsvOptions { escape: Some(b'\\'), ..plain() }), usual);
    assert_eq!(
        write(CsvOptions { quote: None, escape: Some(b'\\'), ..plain() }),
        "p q,,,aaaaaaaaaaaaaaaaaaaaaaaa,aaaaaaaaaaaaaaaaaaaaaaaaa,a\"b,a\\,b,a+b,a-b,é€\n"
    );
    assert_eq!(
        write(CsvOptions { null_literal: Some(b"n a".to_vec()), ..plain() }),
        usual.replacen(",,", ",n a,", 1)
    );
    assert_eq!(
        write(CsvOptions { delimiter: b'|', ..plain() }),
        "\"p q\"|\"\"||\"aaaaaaaaaaaaaaaaaaaaaaaa\"|\"aaaaaaaaaaaaaaaaaaaaaaaaa\"|\"a\"\"b\"|\"a,b\"|\"a+b\"|\"a-b\"|é€\n"
    );

    let escaped = CsvOptions { escape: Some(b'\\'), ..plain() };
    assert_eq!(write_with(&string_columns(1), escaped, "\"a\\b\"\"c\"\n"), "\"a\\\\b\"\"c\"\n");
}

#[test]
fn numbers_and_times_are_written_as_flink_writes_them() {
    use TypeKind as T;
    let decimal = |precision, scale| T::Decimal { precision, scale };
    let types = columns(&[
        decimal(23, 3),
        decimal(10, 5),
        decimal(20, 10),
        decimal(38, 2),
        T::Double,
        T::Float,
        T::Boolean,
    ]);
    let values = "100,0,0.00000001,123456789012345678901234567.89,1e10,1.1,true\n";
    assert_eq!(
        write_with(&types, CsvOptions::default(), values),
        "1E+2,0,1E-8,123456789012345678901234567.89,1.0E10,1.1,true\n"
    );
    assert_eq!(
        write_with(&types, CsvOptions { scientific: false, ..CsvOptions::default() }, values),
        "100,0,0.00000001,123456789012345678901234567.89,1.0E10,1.1,true\n"
    );

    let list = |t: T| T::Array(Box::new(t.into()));
    let types = columns(&[
        T::Date,
        T::Time(0),
        T::Timestamp(3),
        list(T::Int),
        list(decimal(6, 2)),
        list(T::Varchar(9)),
    ]);
    assert_eq!(
        write_with(
            &types,
            CsvOptions::default(),
            "2013-01-02,03:04:05,2013-01-02 03:04:05.120,1;2;3,100,a b;c\n"
        ),
        "2013-01-02,03:04:05,\"2013-01-02 03:04:05.12\",1;2;3,\"1E+2\",\"a b;c\"\n"
    );
}
