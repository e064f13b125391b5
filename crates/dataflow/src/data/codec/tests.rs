use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::net::IpAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Codec, DroppedFields, MAGIC, Strategy, TupleReader, decode, is_tagged};
use crate::data::batch::{Batch, Records};

macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        $item
    )*};
}

types! {
    enum Payment {
        Cash,
        #[serde(alias = "Bank", alias = "Visa")]
        Card(String),
        Pair(u8, i128),
        Split { parts: Vec<Payment>, last: Option<Box<Payment>> },
    }

    struct Order {
        id: u64,
        address: IpAddr,
        paid: Payment,
        prices: HashMap<String, f32>,
        letter: (char, (), [i16; 2]),
        #[serde(skip)]
        cache: u8,
    }

    struct Sparse {
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<u8>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
        count: u8,
    }

    struct SparseTuple(u8, #[serde(default, skip_serializing_if = "Option::is_none")] Option<u8>);

    #[serde(tag = "type")]
    enum Internal {
        Empty,
        Full { address: IpAddr, paid: Payment, nested: Option<Option<u8>> },
        Wrapped(Sparse),
    }

    #[serde(tag = "t", content = "c")]
    enum Adjacent {
        Empty,
        One(u8),
        Two(u8, String),
        Named { count: i64 },
    }

    #[serde(untagged)]
    enum Untagged {
        Number(i64),
        Text(String),
        List(Vec<Untagged>),
    }

    struct Flat {
        id: u8,
        #[serde(flatten)]
        sparse: Sparse,
        #[serde(flatten)]
        rest: BTreeMap<String, Value>,
    }

    #[serde(tag = "type")]
    struct TaggedStruct {
        count: u8,
    }

    struct NotWritten {
        #[serde(default, skip_serializing)]
        secret: u8,
        count: u8,
    }

    struct NotRead {
        #[serde(skip_deserializing)]
        derived: Vec<u8>,
        count: u8,
    }

    enum SkippedVariant {
        First,
        #[serde(skip)]
        Skipped,
        Third,
        Fourth,
    }

    /// Rejects all synthetic values, so that the survey cannot explore the fields after it.
    #[serde(try_from = "String")]
    struct Weekday(String);

    struct Hidden {
        day: Weekday,
        value: Option<Value>,
    }
}

impl TryFrom<String> for Weekday {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.ends_with("day") { Ok(Self(text)) } else { Err("not a weekday") }
    }
}

fn encode<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let result = Codec::of::<T>().encode(value, &mut bytes).map_err(|error| error.to_string());
    assert!(result.is_ok() || bytes.is_empty(), "a failure leaves the buffer unchanged");
    result.map(|()| bytes)
}

/// Asserts that the values round-trip, both individually between other bytes and as a network batch.
fn assert_round_trip<T>(values: &[T])
where
    T: Debug + Clone + PartialEq + Send + Serialize + DeserializeOwned + 'static,
{
    for value in values {
        let bytes = [encode(value).expect("the type is supported"), vec![1, 1, 7]].concat();
        assert_eq!(decode::<T>(&bytes).expect("the bytes are decoded"), (value.clone(), &[1, 1, 7][..]));
    }
    let batch = Records::new(values.to_vec(), vec![5; values.len()]);
    let mut bytes = Vec::new();
    batch.encode(&mut bytes).expect("the type is supported");
    assert_eq!(Records::decode(&bytes), Ok(batch));
}

fn sparse(note: Option<u8>, tags: &[u8]) -> Sparse {
    Sparse { note, tags: tags.to_vec(), count: 1 }
}

fn payment() -> Payment {
    let parts = vec![Payment::Cash, Payment::Card("1".into())];
    Payment::Split { parts, last: Some(Box::new(Payment::Cash)) }
}

#[test]
fn postcard_compatible_types_use_its_encoding_without_verification() {
    let order = Order {
        id: 1 << 40,
        address: [10, 0, 0, 1].into(),
        paid: Payment::Split { parts: vec![payment(), Payment::Pair(3, -1 << 100)], last: None },
        prices: (0..20).map(|n| (n.to_string(), 0.5)).collect(),
        letter: ('ä', (), [-300, 2]),
        cache: 0,
    };
    assert_eq!(encode(&order), Ok(postcard::to_vec(&order).expect("the values are serializable")));
    assert_eq!(Codec::of::<Order>().strategy, Strategy::Trusted);
    assert_eq!(Codec::of::<Records<Order>>().strategy, Strategy::Trusted);
    assert_round_trip(&[order]);

    let full = sparse(Some(1), &[2]);
    assert_eq!(encode(&full), Ok(postcard::to_vec(&full).expect("the values are serializable")));
    let hidden = Hidden { day: Weekday("Monday".into()), value: None };
    assert_eq!(encode(&hidden), Ok(postcard::to_vec(&hidden).expect("the values are serializable")));
}

#[test]
fn types_that_postcard_cannot_read_round_trip() {
    assert_round_trip(&[sparse(None, &[]), sparse(Some(1), &[]), sparse(None, &[1]), sparse(Some(1), &[1])]);
    assert_round_trip(&[SparseTuple(1, None), SparseTuple(1, Some(2))]);

    assert_round_trip(&[
        Internal::Empty,
        Internal::Full { address: [10, 0, 0, 1].into(), paid: payment(), nested: Some(None) },
        Internal::Wrapped(sparse(None, &[3])),
    ]);
    assert_round_trip(&[
        Adjacent::Empty,
        Adjacent::One(1),
        Adjacent::Two(1, "a".into()),
        Adjacent::Named { count: -1 },
    ]);
    assert_round_trip(&[Untagged::List(vec![Untagged::Number(-1), Untagged::Text("1".into())])]);

    let value = json!({ "a": [null, true, -1, u64::MAX, 0.5, "b", {}] });
    assert_round_trip(&[Flat {
        id: 1,
        sparse: sparse(None, &[2]),
        rest: [("x".into(), value.clone())].into(),
    }]);
    assert_round_trip(&[Hidden { day: Weekday("Monday".into()), value: Some(value.clone()) }]);
    assert_round_trip(&[None, Some(Value::Null), Some(value)]);

    assert_round_trip(&[TaggedStruct { count: 1 }]);
    assert_round_trip(&[NotWritten { secret: 0, count: 1 }]);
    assert_round_trip(&[SkippedVariant::First, SkippedVariant::Third, SkippedVariant::Fourth]);
    // This value's positional encoding could be mistaken for the start of a tagged value.
    assert_round_trip(&[MAGIC]);

    let bytes = encode(&NotRead { derived: vec![4], count: 1 }).expect("the type is supported");
    assert_eq!(
        decode::<NotRead>(&bytes).expect("the bytes are decoded").0,
        NotRead { derived: Vec::new(), count: 1 }
    );
}

#[test]
fn unreadable_value_is_rejected_with_the_name_of_its_serde_attribute() {
    types! {
        struct NoDefault {
            #[serde(skip_serializing_if = "Vec::is_empty")]
            tags: Vec<u8>,
        }

        #[serde(untagged)]
        enum Overlapping {
            Short { id: u8 },
            Long { id: u8, count: u8 },
        }

        enum WriteOnly {
            Read,
            #[serde(skip_deserializing)]
            NotRead,
        }

        struct Misnamed {
            #[serde(rename(serialize = "Note"))]
            note: Option<u8>,
            value: Value,
        }

        #[serde(tag = "type")]
        enum TaggedNumber {
            Number(u8),
        }
    }
    let deep = (0..300).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
    for (result, cause, attribute) in [
        (encode(&NoDefault { tags: Vec::new() }), "missing field `tags`", "#[serde(skip_serializing_if)]"),
        (encode(&Overlapping::Long { id: 1, count: 2 }), "a different value", "#[serde(untagged)]"),
        (encode(&WriteOnly::NotRead), "unknown variant `NotRead`", "#[serde(skip_deserializing)]"),
        (encode(&Misnamed { note: Some(1), value: Value::Null }), "a different value", "rename(serialize)"),
        (encode(&SkippedVariant::Skipped), "SkippedVariant::Skipped", "#[serde(skip)]"),
        (encode(&TaggedNumber::Number(1)), "TaggedNumber::Number", "#[serde(tag)]"),
        (encode(&deep), "more than 256 levels", "Value"),
    ] {
        let error = result.expect_err(cause);
        assert!(error.contains(cause) && error.contains(attribute), "{error}");
    }
    assert_round_trip(&[WriteOnly::Read]);
    assert_round_trip(&[Overlapping::Short { id: 1 }]);
}

#[test]
fn tagged_values_are_read_by_name_as_a_changed_type() {
    types! {
        struct Later {
            count: Option<i64>,
            #[serde(default)]
            new: bool,
        }
    }
    let bytes = encode(&(7u32, sparse(None, &[1]))).expect("the type is supported");
    assert!(is_tagged(&bytes));
    let (entry, _) = decode::<(u64, Later)>(&bytes).expect("the bytes are decoded");
    assert_eq!(entry, (7, Later { count: Some(1), new: false }));
    assert!(decode::<(f32, Sparse)>(&bytes).is_err(), "a u32 would be rounded");

    let mut tuple = TupleReader::new(&bytes).expect("a tuple");
    assert_eq!(tuple.element::<u32>().expect("the key is decoded"), 7);
    assert_eq!(tuple.element::<Sparse>().expect("the value is decoded"), sparse(None, &[1]));
    assert!(tuple.finish().expect("the tuple ends").is_empty());
}

#[test]
fn dropped_fields_of_a_tagged_enum_are_reported_but_aliased_fields_are_not() {
    types! {
        #[serde(tag = "type")]
        enum Before {
            Paid { id: u8, owner: String, extra: Value, inner: Sparse },
        }

        struct Inner {
            count: u8,
        }

        #[serde(tag = "type")]
        enum After {
            Paid {
                #[serde(alias = "owner")]
                holder: String,
                id: u8,
                inner: Inner,
            },
        }
    }
    let before =
        Before::Paid { id: 1, owner: "ann".into(), extra: json!({ "key": 1 }), inner: sparse(Some(1), &[]) };
    let bytes = encode(&before).expect("the type is supported");
    let mut dropped = DroppedFields::default();
    dropped.compare(&bytes, &before).expect("the type is supported");
    assert_eq!(dropped.names, [""; 0]);
    for _ in 0..2 {
        dropped
            .compare(&bytes, &decode::<After>(&bytes).expect("the bytes are decoded").0)
            .expect("the type is supported");
        assert_eq!(dropped.names, ["extra", "note"]);
    }
}

#[test]
fn corrupt_tagged_values_are_errors() {
    let bytes = encode(&json!({ "a": [1, "b", null] })).expect("the type is supported");
    for length in MAGIC.len()..bytes.len() {
        assert!(decode::<Value>(&bytes[..length]).is_err(), "truncated to {length} bytes");
    }
    for tag in [3, 4, 5, 200] {
        assert!(decode::<Value>(&[&MAGIC[..], &vec![tag; 1 << 20]].concat()).is_err(), "{tag}");
    }
}

/// Existing checkpoints contain these bytes, so the encoding must not change.
#[test]
fn the_tagged_format_is_stable() {
    let bytes =
        encode(&(Adjacent::One(9), Some(-1i32), Payment::Card("x".into()))).expect("the type is supported");
    let expected =
        b"\x04\x05\x06\x01t\x06\x03One\x06\x01c\x0f\x09\x00\x03\x0c\x01\x05\x06\x04Card\x06\x01x\x00\x00";
    assert_eq!(bytes, [b"\xf7\x9d\xc1\xb5\xe8\x8a\xd3\x01", &expected[..]].concat());
}
