//! Tests of `postgres/src/explain.rs`.

use streamkeeper_postgres::explain::{ExplainOptions, Format, PLAN_SECTION_HEADING};

#[test]
fn json_plan_nesting_follows_the_indentation() {
    let plan =
        [PLAN_SECTION_HEADING, "Join(on=[\"a\"])", ":- Calc()", ":  +- Scan(a)", "+- Scan(b)", "", "Other()"];
    let node = |kind: &str, details: &str, inputs: &[String]| {
        format!(r#"{{"Node Type": "{kind}", "Details": "{details}", "Plans": [{}]}}"#, inputs.join(", "))
    };
    let tree =
        node("Join", r#"on=[\"a\"]"#, &[node("Calc", "", &[node("Scan", "a", &[])]), node("Scan", "b", &[])]);
    let json = ExplainOptions { format: Format::Json, is_analyze: false }.render(plan.into_iter());
    assert_eq!(json, [format!(r#"[{{"Plan": {tree}}}]"#)]);
}
