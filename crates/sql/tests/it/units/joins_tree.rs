//! Tests of `sql-planner/src/optimizer/joins/tree.rs`.

use streamkeeper_sql_planner::optimizer::joins::tree::JoinTree;

#[test]
fn stored_order_is_read_back_and_corrupt_text_is_rejected() {
    let tree = JoinTree::parse("0 2 * 1 3 * *").unwrap();
    assert_eq!(tree.joins(), [(0b1, 0b100), (0b10, 0b1000), (0b101, 0b1010)]);
    assert_eq!(tree.to_string(), "0 2 * 1 3 * *");

    for corrupt in ["", "0 1", "0 *", "0 64 *", "0 x *"] {
        assert_eq!(JoinTree::parse(corrupt), None, "{corrupt}");
    }
}
