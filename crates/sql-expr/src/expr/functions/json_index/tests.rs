//! Compares each function on a column, which is indexed, with the same call on a constant, which is not.

use arrow::array::RecordBatch;
use proptest::prelude::*;
use streamkeeper_types::schema::DataType;

use super::*;
use crate::expr::literal::{literal, literal_boolean, literal_int, literal_string};
use crate::expr::{EvalContext, ScalarExpr, call, compile};

const PATHS: &[&str] = &[
    "$",
    "$.a",
    "$[0]",
    "$[1]",
    "$[-2]",
    "$[-1][*]",
    "$.a.b",
    "$.a[0]",
    "$[0].a",
    "$[*]",
    "$.*.a",
    "$.a[*]",
    "$[1].*",
    "$[0].a[*].b",
    "$..a",
    "$..*",
    "$..[0]",
    "$.a..b",
    "$..a[*]",
];

const SCALARS: &[&str] = &[
    "0",
    "-0",
    "7",
    "-12.50",
    "0.5",
    "0.0",
    "100",
    "0.050",
    "0.000001",
    "0.0000001",
    "123456789012345678901234567890123456789",
    "-0.0",
    "1e3",
    "1E+400",
    "01",
    "1.",
    "-",
    "true",
    "false",
    "null",
    "nullx",
    r#""""#,
    r#""é b""#,
    r#""\n\"""#,
    r#""\u00e9""#,
    r#""\ud83d""#,
    r#""\ud83d\ude00\/""#,
    r#""\ude00""#,
    r#""a,""#,
    r#""\x""#,
    "\"\t\"",
];

fn document() -> impl Strategy<Value = String> {
    let name = || {
        prop::sample::select(vec![
            r#""a""#,
            r#""a""#,
            r#""b""#,
            r#" "b" "#,
            r#""a!""#,
            r#""😀""#,
            r#""ｚ""#,
            r#""\u0061""#,
        ])
    };
    prop::sample::select(SCALARS).prop_map(str::to_owned).prop_recursive(3, 12, 3, move |value| {
        let field = (name(), value.clone()).prop_map(|(name, value)| format!("{name}:{value}"));
        prop_oneof![
            prop::collection::vec(value, 0..3).prop_map(|items| format!("[{}]", items.join(", "))),
            prop::collection::vec(field, 0..3).prop_map(|fields| format!("{{{}}}", fields.join(","))),
        ]
    })
}

/// The calls to compare, on a document.
fn calls(document: &ScalarExpr, path: &str, behaviour: &str, wrapper: &str) -> Vec<ScalarExpr> {
    let with_texts = |name: &str, texts: &[&str]| {
        let args = std::iter::once(document.clone()).chain(texts.iter().map(|text| literal_string(text)));
        call(name, args.collect()).unwrap()
    };
    let variant = call("TRY_PARSE_JSON", vec![document.clone(), literal_boolean(true)]).unwrap();
    vec![
        with_texts("IS JSON", &["VALUE"]),
        with_texts("IS JSON", &["ARRAY"]),
        with_texts("JSON", &[]),
        with_texts("JSON_ELEMENTS", &[]),
        with_texts("PARSE_JSON", &[]),
        with_texts("JSON_EXISTS", &[path, if behaviour == "ERROR" { "ERROR" } else { "FALSE" }]),
        with_texts("JSON_VALUE", &[path, "DEFAULT", "empty", behaviour, "error"]),
        with_texts("JSON_QUERY", &[path, wrapper, "EMPTY OBJECT", behaviour, "STRING"]),
        with_texts("JSON_QUERY", &[path, wrapper, behaviour, "EMPTY ARRAY", "ARRAY"]),
        call("ITEM", vec![variant.clone(), literal_string("a")]).unwrap(),
        call("ITEM", vec![variant, literal_int(2)]).unwrap(),
    ]
}

proptest! {
    #[test]
    fn indexed_calls_agree_with_the_full_parser(
        whole in document(),
        cut in any::<prop::sample::Index>(),
        mode in prop::sample::select(vec!["lax", "strict"]),
        path in prop::sample::select(PATHS),
        behaviour in prop::sample::select(vec!["NULL", "ERROR"]),
        wrapper in prop::sample::select(vec!["WITHOUT", "CONDITIONAL", "UNCONDITIONAL"]),
    ) {
        let path = format!("{mode} {path}");
        let without_one_char = whole.chars().enumerate().filter(|(at, _)| *at != cut.index(whole.len()));
        for text in [without_one_char.map(|(_, c)| c).collect(), format!(" {whole} x"), whole] {
            let texts: ArrayRef = Arc::new(StringArray::from(vec![text.as_str()]));
            let batch = RecordBatch::try_from_iter([("text", texts.clone())]).unwrap();
            let results = |document: ScalarExpr| -> Vec<Result<ArrayRef, String>> {
                let eval = |call: &ScalarExpr| compile(call, &EvalContext::default()).unwrap().eval(&batch);
                let calls = calls(&document, &path, behaviour, wrapper);
                let values = calls.iter().map(|call| eval(call).map_err(|error| error.to_string()));
                values.map(|value| Ok(value?.array().clone())).collect()
            };
            let column = ScalarExpr::Column { index: 0, name: "text".into(), data_type: DataType::string() };
            let expected = results(literal(texts, DataType::string()));
            prop_assert_eq!(results(column), expected, "{} in {}", path, text);
        }
    }
}

#[test]
fn ordinary_documents_need_no_full_parser() {
    let text = r#"{"s":"\"\u00e9\ud83d\ude00","id": [0.05, 1e2, {}]}"#;
    let column: ArrayRef = Arc::new(StringArray::from(vec![text]));
    let indexed = IndexedColumn::of(&column).unwrap();
    let mut written = String::new();
    NodeWriter::default().write(indexed.root(0).unwrap(), &mut written).unwrap();
    assert_eq!(written, r#"{"id":[0.05,1E+2,{}],"s":"\"é😀"}"#);
}
