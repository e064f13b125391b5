use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateKind, StateWriter};

use super::{Layout, Schema};
use crate::Data;

/// A single-variant enum, whose fingerprint is indistinguishable from a nested struct's.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Event {
    Moved { by: i32 },
}

/// A struct whose fingerprint is truncated.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
struct Wide {
    a_rather_long_name_of_a_field: Vec<String>,
    another_rather_long_name_of_a_field: Vec<String>,
    a_third_rather_long_name_of_a_field: Vec<String>,
    a_fourth_rather_long_name_of_a_field: Vec<String>,
    a_fifth_rather_long_name_of_a_field: Vec<String>,
    a_sixth_rather_long_name_of_a_field: u16,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Later {
    a_sixth_rather_long_name_of_a_field: u64,
    new: Option<String>,
}

fn layout<A: Data, B: Data>() -> Layout {
    Layout::default().literal("pair of ").of::<A>().literal(" and ").of::<B>()
}

fn write_and_restore(layout: &Layout, value: &impl Serialize) -> RestoredState {
    let mut writer = StateWriter::new("op");
    layout.write_types(&mut writer).expect("the values are serializable");
    writer.list("pairs", layout.text(), postcard::to_vec(value).expect("the values are serializable"));
    RestoredState::share(&writer.into_segments(), 0, 1, |_| true).expect("the fingerprints match")
}

#[test]
fn types_with_truncated_or_ambiguous_fingerprints_can_evolve() {
    let wide = Wide { a_sixth_rather_long_name_of_a_field: 6, ..Wide::default() };
    let mut restored = write_and_restore(&layout::<Event, Wide>(), &(Event::Moved { by: 3 }, wide));
    restored.allows_non_restored_state = true;
    let current_layout = layout::<Event, Later>();
    let decoder = current_layout
        .decoder(&restored, ("pairs", StateKind::List), Schema::tuple::<2>)
        .expect("the layout is compatible");
    let items: Vec<&[u8]> =
        restored.list("pairs", decoder.stored_layout()).expect("the layout text matches").collect();
    let (event, later) = decoder.read::<(Event, Later)>("pairs", items[0]).expect("the data is readable");
    assert_eq!(event, Event::Moved { by: 3 });
    assert_eq!(later, Later { a_sixth_rather_long_name_of_a_field: 6, new: None });
}

#[test]
fn unrelated_stored_layout_falls_back_to_the_current_layout() {
    let restored = write_and_restore(&Layout::default().literal("list of ").of::<u64>(), &1u64);
    let current_layout = layout::<u64, u64>();
    let decoder = current_layout
        .decoder(&restored, ("pairs", StateKind::List), Schema::tuple::<2>)
        .expect("the layout is compatible");
    assert_eq!(decoder.stored_layout(), "pair of u64 and u64");
    assert!(restored.list("pairs", decoder.stored_layout()).map(|_| ()).is_err());
}
