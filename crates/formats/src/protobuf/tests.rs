//! Tests unusual and malformed protobuf input that no library produces.
//! `tests/connectors/test_kafka_protobuf.py` compares all types with Google's library.

use std::collections::BTreeMap;

use proptest::prelude::*;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::*;
use crate::codec::{Decoder, Encoder};
use crate::json::{JsonDecoder, JsonEncoder, JsonOptions};

const SCHEMA: &str = r#"
    syntax = "proto3"; package shop; option java_package = "com.acme"; // {{{
    message Order {
        message Line { int32 a = 1; int32 b = 2; }
        int32 id = 1; repeated sint32 steps = 2; Line line = 3; map<string, int32> tags = 4;
        oneof who { string name = 5; int32 code = 6; }
    }
    message Line { int32 id = 1; }"#;

fn options(pairs: &[(&str, &str)]) -> Result<ProtobufOptions, String> {
    let pairs: BTreeMap<String, String> =
        pairs.iter().map(|(name, value)| (format!("protobuf.{name}"), (*value).to_owned())).collect();
    ProtobufOptions::from_options(&Options::new("t", "kafka", &pairs)).map_err(|e| e.to_string())
}

fn order_options() -> ProtobufOptions {
    options(&[("schema", SCHEMA), ("message-class-name", "shop.Order")]).expect("the schema is valid")
}

fn columns() -> Vec<Field> {
    let int = || DataType::from(TypeKind::Int);
    let types = [
        ("id", int()),
        ("steps", TypeKind::Array(int().into()).into()),
        ("line", TypeKind::Row(vec![Field::new("a", int()), Field::new("b", int())]).into()),
        ("tags", TypeKind::Map(DataType::string().into(), int().into()).into()),
        ("name", DataType::string()),
    ];
    types.map(|(name, data_type)| Field::new(name, data_type)).to_vec()
}

fn decoder() -> ProtobufDecoder {
    ProtobufDecoder::new(&order_options(), &columns(), &[0, 1, 2, 3, 4])
}

#[test]
fn repeated_occurrences_of_a_field_are_merged() {
    let message: &[&[u8]] = &[
        b"\x08\x01\x10\x01\x1a\x02\x08\x07\x2a\x01x\x22\x05\x0a\x01k\x10\x01",
        // An unknown group, an unknown field, and an id with the wrong wire type.
        b"\x3b\x08\x09\x3c\x40\x01",
        b"\x08\x02\x12\x02\x02\x03\x1a\x02\x10\x08\x30\x01\x22\x05\x0a\x01k\x10\x02\x0a\x00",
    ];
    let mut decoder = decoder();
    let mut text = Vec::new();
    for message in [&message.concat()[..], b""] {
        decoder.decode(message, true, message.len(), usize::MAX).expect("the message is valid");
    }
    JsonEncoder::new(JsonOptions::default(), &columns())
        .encode(&decoder.finish().expect("rows"), &mut text)
        .expect("JSON");
    let expected = "{\"id\":2,\"steps\":[-1,1,-2],\"line\":{\"a\":7,\"b\":8},\"tags\":{\"k\":2},\"name\":\"\"}\n\
                    {\"id\":0,\"steps\":null,\"line\":null,\"tags\":null,\"name\":\"\"}\n";
    assert_eq!(String::from_utf8_lossy(&text), expected);
}

#[test]
fn proto3_defaults_apply_to_nested_proto2_messages() {
    let schema = r#"syntax = "proto3"; import "google/protobuf/descriptor.proto";
        message Outer { google.protobuf.DescriptorProto.ReservedRange range = 1; }"#;
    let options =
        options(&[("schema", schema), ("message-class-name", "Outer")]).expect("the schema is valid");
    let range = TypeKind::Row(vec![Field::new("start", TypeKind::Int.into())]);
    let columns = [Field::new("range", range.into())];
    let mut decoder = ProtobufDecoder::new(&options, &columns, &[0]);
    let mut text = Vec::new();
    decoder.decode(b"\x0a\x00", true, 2, usize::MAX).expect("the message is valid");
    let mut encoder = JsonEncoder::new(JsonOptions::default(), &columns);
    encoder.encode(&decoder.finish().expect("rows"), &mut text).expect("JSON");
    assert_eq!(String::from_utf8_lossy(&text), "{\"range\":{\"start\":0}}\n");
}

/// The format of a message whose only field `v` has this type, and its column.
fn single_field(syntax: &str, field: &str, data_type: DataType) -> (ProtobufOptions, [Field; 1]) {
    let schema = format!("syntax = \"{syntax}\"; enum E {{ A = 0; }} message M {{ {field} v = 1; }}");
    let options = options(&[("schema", &schema)]).expect("the schema is valid");
    let columns = [Field::new("v", data_type)];
    options.check(&columns).expect("the column fits");
    (options, columns)
}

#[test]
fn value_that_its_column_cannot_hold_is_rejected_and_round_trips_in_a_wider_one() {
    let unsigned_long = TypeKind::Decimal { precision: 20, scale: 0 };
    let text = || DataType::string().kind;
    let cases: [(&str, &str, &[u8], TypeKind, TypeKind); 5] = [
        ("proto3", "uint32", b"\x08\xff\xff\xff\xff\x0f", TypeKind::Int, TypeKind::BigInt),
        (
            "proto3",
            "uint64",
            b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
            TypeKind::BigInt,
            unsigned_long.clone(),
        ),
        ("proto3", "fixed64", b"\x09\0\0\0\0\0\0\0\x80", TypeKind::BigInt, unsigned_long),
        ("proto3", "E", b"\x08\x07", text(), TypeKind::Int),
        ("proto2", "optional string", b"\x0a\x01\xff", text(), TypeKind::Varbinary(9)),
    ];
    for (syntax, field, message, narrow, wide) in cases {
        let (options, columns) = single_field(syntax, field, narrow.into());
        let error =
            ProtobufDecoder::new(&options, &columns, &[0]).decode(message, true, 0, 1).expect_err(field);
        assert!(error.reason.contains("declare"), "{}", error.reason);

        let (options, columns) = single_field(syntax, field, wide.into());
        let mut decoder = ProtobufDecoder::new(&options, &columns, &[0]);
        decoder.decode(message, true, 0, 1).expect(field);
        let mut written = Vec::new();
        ProtobufEncoder::new(&options, &columns)
            .encode(&decoder.finish().expect("rows"), &mut written)
            .expect(field);
        assert_eq!(written, [message, b"\n"].concat(), "{field}");
    }
}

fn encode_json(options: &ProtobufOptions, columns: &[Field], record: &str) -> OperatorResult<Vec<u8>> {
    let mut decoder = JsonDecoder::new(JsonOptions::default(), columns, &Vec::from_iter(0..columns.len()));
    decoder.decode(record.as_bytes(), true, usize::MAX, 1).expect("the record is valid");
    let mut written = Vec::new();
    ProtobufEncoder::new(options, columns).encode(&decoder.finish()?, &mut written)?;
    Ok(written)
}

#[test]
fn value_that_its_field_cannot_hold_is_a_bad_row() {
    let int = || DataType::from(TypeKind::Int);
    for (syntax, field, data_type, value) in [
        ("proto3", "uint32", int(), "-1"),
        ("proto3", "uint64", TypeKind::BigInt.into(), "-1"),
        ("proto3", "E", DataType::string(), "\"B\""),
        ("proto2", "optional E", int(), "7"),
        ("proto3", "repeated int32", TypeKind::Array(int().into()).into(), "[1, null]"),
    ] {
        let (options, columns) = single_field(syntax, field, data_type);
        assert!(
            encode_json(&options, &columns, &format!("{{\"v\": {value}}}")).expect_err(field).is_bad_row()
        );
    }
}

#[test]
fn oneof_takes_its_only_value_that_is_not_a_default() {
    let columns = [Field::new("name", DataType::string()), Field::new("code", TypeKind::Int.into())];
    let encode = |record| encode_json(&order_options(), &columns, record);
    assert_eq!(encode(r#"{"name": "x", "code": 0}"#).expect("one value"), b"\x2a\x01x\n");
    assert_eq!(encode(r#"{"code": 0}"#).expect("one value"), b"\x30\x00\n");
    assert!(encode(r#"{"name": "x", "code": 1}"#).expect_err("two values").is_bad_row());
}

#[test]
fn message_type_is_found_by_its_java_class_name() {
    for (class, expected) in [
        ("com.acme.Order", "shop.Order"),
        ("com.acme.ShopProto$Order", "shop.Order"),
        ("com.acme.Order$Line", "shop.Order.Line"),
        ("com.acme.ShopProto.Line", "shop.Line"),
    ] {
        let found = options(&[("schema", SCHEMA), ("message-class-name", class)]).expect(class);
        assert_eq!(found.message.full_name(), expected);
    }
}

#[test]
fn missing_or_invalid_definitions_are_reported() {
    let deep = "message A {".repeat(100_000);
    let cases: [(&[(&str, &str)], &str); 6] = [
        (
            &[("message-class-name", "com.acme.Order")],
            "cannot load the Java class com.acme.Order, and needs the definition that it was generated from. Add 'protobuf.schema-file'",
        ),
        (&[("schema", SCHEMA)], "one of the definition's messages: shop.Order, "),
        (&[("schema", "message A {\n int32 = 1; }")], "schema.proto:2:"),
        (&[("schema", "import \"other.proto\";")], "'other.proto' not found"),
        (&[("schema", &deep)], "nested more than 32 deep"),
        (&[("schema-file", "Cargo.toml")], "not a complete descriptor set"),
    ];
    for (pairs, expected) in cases {
        let error = options(pairs).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
    for (name, expected) in [
        ("ID", "has no field `ID`; its fields are id, steps"),
        ("id", "shop.Order.id is read as INT, and not as STRING"),
    ] {
        let error =
            order_options().check(&[Field::new(name, DataType::string())]).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_yield_a_complete_row_or_none(messages in prop::collection::vec(prop::collection::vec(prop::sample::select(&b"\0\x01\x02\x04\x08\x0a\x10\x12\x1a\x22\x2a\x30\xff"[..]), 0..12), 40)) {
        let mut decoder = decoder();
        let rows = messages.iter().filter(|message| decoder.decode(message, true, message.len(), usize::MAX).is_ok()).count();
        let batch = decoder.finish().expect("all columns have the same length");
        prop_assert_eq!(batch.num_rows(), rows);

        // Runs give the same rows, and stop only at malformed messages.
        let bytes = messages.concat();
        let ranges = messages.iter().scan(0, |end, message| Some(std::mem::replace(end, *end + message.len())..*end));
        let ranges: Vec<_> = ranges.collect();
        let mut next = 0;
        while next < ranges.len() {
            next += decoder.decode_document_run(&bytes, &ranges[next..]) + 1;
        }
        prop_assert_eq!(decoder.finish().unwrap(), batch);
    }
}
