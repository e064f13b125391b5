//! `Debug` texts that are part of stored state fingerprints and operator uids.
//!
//! If one of them changes, released checkpoints no longer restore. A rename can change them, and so can an
//! upgrade of Arrow or Rust. Never update an expected text: write the old one explicitly where it is stored.

use std::sync::Arc;
use std::time::Duration;

use arrow::datatypes::{DataType, Field, TimeUnit};
use streamkeeper_sql_expr::spec::{WindowInput, WindowKind};
use streamkeeper_sql_parser::parser::OnConflict;

/// Asserts the text of each expression. The texts are literals, so that renaming a variant leaves them unchanged.
macro_rules! assert_texts {
    ($($value:expr => $text:literal),+ $(,)?) => {
        $(assert_eq!(format!("{:?}", $value), $text);)+
    };
}

#[test]
fn windows_have_their_stored_texts() {
    let session = WindowKind::Session { gap_ms: 1 };
    assert_texts! {
        WindowKind::Tumble { size_ms: 1, offset_ms: 2 } => "Tumble { size_ms: 1, offset_ms: 2 }",
        WindowKind::Hop { slide_ms: 1, size_ms: 2, offset_ms: 3 } => "Hop { slide_ms: 1, size_ms: 2, offset_ms: 3 }",
        WindowKind::Cumulate { step_ms: 1, max_size_ms: 2, offset_ms: 3 } =>
            "Cumulate { step_ms: 1, max_size_ms: 2, offset_ms: 3 }",
        WindowInput::TimeColumn { column: 2, time_zone: Some("UTC".into()), kind: session } =>
            r#"TimeColumn { column: 2, time_zone: Some("UTC"), kind: Session { gap_ms: 1 } }"#,
        WindowInput::Attached { start: 1, end: 2 } => "Attached { start: 1, end: 2 }",
    }
}

#[test]
fn conflict_strategies_have_their_stored_texts() {
    assert_texts! {
        OnConflict::Deduplicate => "Deduplicate",
        OnConflict::Error => "Error",
        OnConflict::Nothing => "Nothing",
    }
}

#[test]
fn arrow_types_have_their_stored_texts() {
    let item = Arc::new(Field::new("item", DataType::Int32, true));
    let required = Arc::new(Field::new("a", DataType::Utf8, false));
    assert_texts! {
        [DataType::Boolean, DataType::Int8, DataType::Int16, DataType::Int64] => "[Boolean, Int8, Int16, Int64]",
        [DataType::Float32, DataType::Float64, DataType::Decimal128(10, 2)] => "[Float32, Float64, Decimal128(10, 2)]",
        [DataType::Null, DataType::Binary, DataType::Date32] => "[Null, Binary, Date32]",
        DataType::Time32(TimeUnit::Millisecond) => "Time32(Millisecond)",
        DataType::Timestamp(TimeUnit::Microsecond, None) => "Timestamp(Microsecond, None)",
        DataType::Timestamp(TimeUnit::Nanosecond, Some("UTC".into())) => r#"Timestamp(Nanosecond, Some("UTC"))"#,
        DataType::List(item) => "List(Field { data_type: Int32, nullable: true })",
        DataType::Struct(vec![required.clone()].into()) => r#"Struct([Field { name: "a", data_type: Utf8 }])"#,
        DataType::Map(required, false) => r#"Map(Field { name: "a", data_type: Utf8 }, false)"#,
    }
}

#[test]
fn state_ttls_have_their_stored_texts() {
    assert_texts! {
        [Some(Duration::from_secs(3600)), Some(Duration::from_millis(1500)), None] => "[Some(3600s), Some(1.5s), None]",
        Duration::from_millis(250) => "250ms",
    }
}
