//! Key group reassignment of Top-N.

use streamkeeper_sql_operators::rank::Rank;
use streamkeeper_test_rounds::sample;

use super::{Case, Input, check};
use crate::join_support::Random;
use crate::rank::{columns, top_n_spec};

#[test]
fn top_n_state_survives_reassignment() {
    for changelog in [false, true] {
        for (newest_first, output_rank) in sample([(false, true), (true, false)], 2) {
            let spec = top_n_spec(1, 3, changelog, newest_first, output_rank);
            let row = |random: &mut Random, _| {
                format!("k{}|{}|{}", random.below(25), random.below(5), random.below(1000))
            };
            let inputs = vec![Input::new(columns(), changelog, &[0], row)];
            let case = Case { sequenced_state: Some("rank"), ..Case::new(inputs) };
            let name = format!("changelog {changelog}, newest first {newest_first}, ranks {output_rank}");
            check(&name, &case, || Rank::new(spec.clone()));
        }
    }
}
