//! Tests of `sql/src/analysis/event_time.rs`.

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_sql::analysis::event_time::{EventTimeUse, LateRows};
use streamkeeper_sql_expr::spec::WindowKind;

#[test]
fn combined_window_step_is_the_greatest_common_divisor() {
    let tumble = |size_ms, offset_ms| WindowKind::Tumble { size_ms, offset_ms };
    let late = |step_ms| EventTimeUse::Late { step_ms, rows: LateRows::UpToWatermark };
    let hour = EventTimeUse::of_windows(tumble(3_600_000, 0), false);
    assert_eq!(hour, late(3_600_000));
    assert_eq!(EventTimeUse::of_windows(tumble(3_600_000, -600_000), false), late(600_000));
    assert_eq!(EventTimeUse::of_windows(tumble(3_600_000, 0), true), late(900_000));
    assert_eq!(EventTimeUse::of_windows(tumble(10_000, 0), true), late(10_000));
    let hop = WindowKind::Hop { slide_ms: 2_000, size_ms: 10_000, offset_ms: 0 };
    assert_eq!(hour.and(EventTimeUse::of_windows(hop, false)), late(2_000));
    assert_eq!(
        hour.and(EventTimeUse::None).and(EventTimeUse::CurrentWatermark),
        EventTimeUse::CurrentWatermark
    );
    let now = 20_000 * 86_400_000;
    assert_eq!(
        (hour.next_significant_watermark(now), hour.next_significant_watermark(now - 1)),
        (now + 3_599_999, now + 3_599_999)
    );
    assert_eq!(hour.next_significant_watermark(now - 2), now - 1);
    assert_eq!(hour.next_significant_watermark(Timestamp::MIN), Timestamp::MIN + 1);
}
