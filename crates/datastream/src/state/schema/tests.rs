use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::{Primitive, Schema, parse};
use crate::state::fingerprint::{fingerprint, schema};

fn read<T: serde::de::DeserializeOwned>(schema: &Schema, bytes: &[u8]) -> Result<T, String> {
    super::read(schema, bytes, &mut Vec::new()).map(|(value, _)| value)
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Payment {
    Cash,
    Card(String),
    Split { parts: Vec<(u8, i32)>, last: Option<Box<Payment>> },
    Pair(u16, char),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Meters(f32);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u32,
    gone: (Meters, BTreeMap<String, Vec<i64>>, Payment, [u8; 20]),
    paid: Payment,
    way: Meters,
    next: Option<Box<Order>>,
}

fn order(id: u32, next: Option<Order>) -> Order {
    let last = Some(Box::new(Payment::Pair(300, 'ä')));
    Order {
        id,
        gone: (Meters(1.5), BTreeMap::from([("a".into(), vec![-1, 1 << 40])]), Payment::Cash, [7; 20]),
        paid: Payment::Split { parts: vec![(1, -2), (3, 4)], last },
        way: Meters(0.25),
        next: next.map(Box::new),
    }
}

/// The schema parsed from a fingerprint equals the type's own, unless the fingerprint is ambiguous.
#[test]
fn fingerprint_parses_to_the_schema_of_its_type() {
    fn parsed_and_traced<T: crate::Data>() -> (Schema, Schema) {
        let text = fingerprint::<T>();
        let (parsed, rest) = parse(&text).unwrap_or_else(|| panic!("{text}"));
        assert_eq!(rest, "", "{text}");
        (parsed, schema::<T>().expect("the schema is known"))
    }
    macro_rules! assert_parses {
        ($($type:ty),*) => {$({
            let (parsed, expected) = parsed_and_traced::<$type>();
            assert_eq!(parsed, expected, "{}", fingerprint::<$type>());
        })*};
    }
    assert_parses!(u64, (String, Vec<u8>), HashMap<String, Vec<i8>>, (), [f32; 3], [u8; 32]);
    assert_parses!(Option<Meters>, Payment);
    assert_parses!(Result<u16, char>, std::time::Duration, (bool, (i128, ((),))));
    assert_eq!(
        parse("Order{id: u64, …#0123456789abcdef").map(|(schema, _)| schema),
        None,
        "the fingerprint is truncated"
    );
    assert_eq!(parse("Shift{nth: u32, day: ?} of Shift").map(|(schema, _)| schema), None);
}

#[derive(Debug, PartialEq, Deserialize)]
enum EvolvedPayment {
    New,
    Card(String),
    Pair(i64, char),
    Cash,
    Split {
        #[serde(default)]
        by: String,
        last: Option<Box<EvolvedPayment>>,
        parts: Vec<(u16, f64)>,
    },
}

#[derive(Debug, PartialEq, Deserialize)]
struct EvolvedOrder {
    way: Option<f64>,
    #[serde(alias = "paid")]
    payment: EvolvedPayment,
    #[serde(default)]
    count: u64,
    id: i64,
    next: Option<Box<EvolvedOrder>>,
}

#[test]
fn fields_are_matched_by_name_and_numbers_can_be_widened() {
    let bytes = postcard::to_vec(&order(7, Some(order(8, None)))).expect("the values are serializable");
    let expected = |id, next| EvolvedOrder {
        way: Some(0.25),
        payment: EvolvedPayment::Split {
            by: String::new(),
            last: Some(Box::new(EvolvedPayment::Pair(300, 'ä'))),
            parts: vec![(1, -2.0), (3, 4.0)],
        },
        count: 0,
        id,
        next,
    };
    let schema = schema::<Order>().expect("the schema is known");
    assert_eq!(read::<EvolvedOrder>(&schema, &bytes), Ok(expected(7, Some(Box::new(expected(8, None))))));
    assert_eq!(read::<Order>(&schema, &bytes), Ok(order(7, Some(order(8, None)))));
}

#[test]
fn incompatible_changes_are_rejected_with_errors_that_name_the_field_or_type() {
    #[derive(Debug, Deserialize)]
    #[expect(dead_code, reason = "it is never made")]
    struct NewField {
        id: i64,
        count: u64,
    }

    #[derive(Debug, Deserialize)]
    #[expect(dead_code, reason = "it is never made")]
    struct WithStringId {
        id: String,
    }

    #[derive(Debug, Deserialize)]
    #[expect(dead_code, reason = "it is never made")]
    struct Other {
        #[serde(default)]
        count: u64,
    }

    #[derive(Debug, Deserialize)]
    #[expect(dead_code, reason = "it is never made")]
    struct Narrow {
        id: u8,
    }

    let bytes = postcard::to_vec(&(700u32, 0.1f64)).expect("the values are serializable");
    let schema = Schema::Struct(
        "Old".into(),
        vec![
            ("id".into(), Schema::Primitive(Primitive::U32)),
            ("share".into(), Schema::Primitive(Primitive::F64)),
        ],
    );

    assert_eq!(read::<NewField>(&schema, &bytes).expect_err("the call is rejected"), "missing field `count`");
    let text = read::<WithStringId>(&schema, &bytes).expect_err("the call is rejected");
    assert_eq!(text, "`id`: invalid type: integer `700`, expected a string");
    let other = read::<Other>(&schema, &bytes).expect_err("the call is rejected");
    assert_eq!(other, "`Other` has none of the fields of the stored type `Old`");
    assert!(
        read::<Narrow>(&schema, &bytes).expect_err("the call is rejected").starts_with("`id`: invalid value")
    );

    #[derive(Debug, Deserialize)]
    #[expect(dead_code, reason = "it is never made")]
    struct Rounded {
        share: f32,
    }
    let rounded = read::<Rounded>(&schema, &bytes).expect_err("the call is rejected");
    assert_eq!(rounded, "`share`: the stored type is f64, which does not fit into f32");
    assert!(read::<(u32, f64)>(&schema, &bytes[..3]).is_err(), "the value is truncated");
}

#[derive(Clone, Serialize, Deserialize)]
struct Renamed {
    #[serde(alias = "a", alias = "first")]
    number: i64,
    text: String,
    #[serde(alias = "z")]
    last: bool,
}

#[test]
fn aliased_field_has_its_primary_name_in_the_schema() {
    let Some(Schema::Struct(_, fields)) = schema::<(Renamed,)>().map(|schema| match schema {
        Schema::Tuple(_, mut parts) => parts.remove(0),
        other => other,
    }) else {
        panic!("the type is a struct")
    };
    let names: Vec<&str> = fields.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["number", "text", "last"]);
    assert_eq!(fields[1].1, Schema::Primitive(Primitive::Text));
}

#[test]
fn a_corrupt_fingerprint_does_not_overflow_the_stack() {
    assert!(super::parse::parse(&"[".repeat(1 << 20)).is_none());
    assert!(super::parse::parse(&"Option<".repeat(1 << 20)).is_none());
}
