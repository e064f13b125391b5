//! Retractions that match no stored row are counted, and reported unless a TTL explains them.

use std::sync::mpsc;
use std::time::Duration;

use streamkeeper_dataflow::base::notice::Notices;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_operators::harness::Harness;

use super::TTL;
use super::entries::{aggregate, changes, join, lag, materializer, top_3};

#[test]
fn unmatched_retractions_are_counted_and_warn_only_without_a_ttl() {
    for ttl in [Duration::ZERO, TTL] {
        let count = || aggregate(&[AggregateFunction::Count], true, ttl);
        let tasks = [
            ("join", Harness::open(join(JoinKind::Inner, true, ttl))),
            ("semi join", Harness::open(join(JoinKind::Semi, true, ttl))),
            ("Top-N", Harness::open(top_3(true, true, ttl))),
            ("OVER", Harness::open(lag(ttl))),
            ("materializer", Harness::open(materializer(ttl))),
            ("aggregation", Harness::open(count())),
            ("mini-batch", Harness::open(count().with_mini_batch(true))),
        ];
        for (name, task) in tasks {
            let mut task = task.unwrap();
            let (sender, warnings) = mpsc::channel();
            Notices::new(None, Some(Box::new(move |notice| drop(sender.send(notice))))).enter();

            task.push(0, changes(&["+I|1|1", "-U|1|1", "+U|1|2", "-D|1|2"])).unwrap();
            assert!(task.metrics.own.snapshot().is_empty(), "{name}");

            task.push(0, changes(&["-D|1|2", "-U|2|1", "+U|2|2"])).unwrap();
            assert_eq!(task.metrics.own.counter("numUnmatchedRetractions").get(), 2, "{name}");
            assert_eq!(warnings.try_iter().count(), usize::from(ttl.is_zero()), "{name}");
        }
    }
}
