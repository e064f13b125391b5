//! Tests that a restore loses no state silently after the program has changed: renamed states, dropped
//! fields, aliases, and migrations that do not match.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::notice::{Notice, Notices};
use streamkeeper_dataflow::job::JobHandle;
use streamkeeper_datastream::state::{OperatorStateReader, OperatorStateWriter, StateDescriptor, ValueState};
use streamkeeper_datastream::{
    Collector, Data, DataStream, Error, HarnessSnapshot, KeyedContext, KeyedProcessFunction, OpenContext,
    OperatorHarness, ProcessContext, ProcessFunction, Records, Result, StreamExecutionEnvironment,
};

/// Stores the value of each key in a state, and emits the previous one.
#[derive(Clone)]
struct Swap(StateDescriptor);

impl<V: Data> KeyedProcessFunction<u64, (u64, V)> for Swap {
    type Out = Option<V>;
    type State = ValueState<V>;

    fn open(&mut self, context: &mut OpenContext<'_, u64>) -> Result<Self::State> {
        context.value_state(self.0.clone())
    }

    fn process_element(
        &mut self,
        (_, value): (u64, V),
        state: &mut Self::State,
        _: &mut KeyedContext<'_, u64>,
        out: &mut Collector<Option<V>>,
    ) -> Result {
        out.collect(state.value());
        state.update(value);
        Ok(())
    }
}

type Harness<V> = OperatorHarness<Records<(u64, V)>, Option<V>>;

fn swap_harness<V: Data + Sync>(state: impl Into<StateDescriptor>) -> Harness<V> {
    let job =
        |pairs: DataStream<(u64, V)>| pairs.key_by(|pair| pair.0).process(Swap(state.into())).uid("swap");
    OperatorHarness::new(job).expect("the harness opens")
}

fn snapshot_of<V: Data + Sync>(value: V) -> HarnessSnapshot {
    let mut task = swap_harness("state");
    task.push((1, value), 0).expect("the record is processed");
    task.snapshot().expect("a snapshot")
}

/// Restores the snapshot, replaces the value of key 1 with `next`, and returns the restored value.
fn restore<V: Data + Sync>(
    state: impl Into<StateDescriptor>,
    snapshot: &HarnessSnapshot,
    next: V,
) -> std::result::Result<Option<V>, String> {
    let mut task = swap_harness(state).restore(snapshot, 0, 1).map_err(|error| error.to_string())?;
    task.push((1, next), 0).expect("the record is processed");
    Ok(task.take_records().remove(0).0)
}

/// Starts collecting the notices of this thread. The returned function yields the notices since its previous
/// call.
fn capture_notices() -> impl Fn() -> String {
    let texts = Arc::new(Mutex::new(String::new()));
    let collected = texts.clone();
    let on_notice =
        move |notice: Notice| collected.lock().expect("not poisoned").push_str(&format!("{notice}\n"));
    Notices::new(None, Some(Box::new(on_notice))).enter();
    move || std::mem::take(&mut *texts.lock().expect("not poisoned"))
}

#[test]
fn renamed_state_is_reported_and_preserved_across_restores_and_rescales() {
    let notices = capture_notices();
    // The state is large enough to spill.
    let value = |key: u64| format!("{key:>5000}");
    let mut first = swap_harness("before");
    first.push_all((0..200).map(|key| ((key, value(key)), 0))).expect("the batch is processed");
    let snapshot = first.snapshot().expect("a snapshot");
    first.restore(&snapshot, 0, 1).expect("the state is restored");
    assert_eq!(notices(), "");

    let renamed = swap_harness::<String>("after");
    let mut tasks: Vec<_> = (0..3)
        .map(|subtask| renamed.restore(&snapshot, subtask, 3).expect("the state is restored"))
        .collect();
    let text = notices();
    assert!(text.contains("state `before`") && text.contains("--allow-non-restored-state"), "{text}");
    let snapshot_all = |tasks: &mut [Harness<String>]| {
        HarnessSnapshot::merge(tasks.iter_mut().map(|task| task.snapshot().expect("a snapshot")))
    };
    let carried = snapshot_all(&mut tasks);
    tasks.truncate(2);
    (0..)
        .zip(&mut tasks)
        .for_each(|(subtask, task)| task.reassign(&carried, subtask, 2).expect("the subtask is reassigned"));
    let carried = snapshot_all(&mut tasks);
    assert_eq!(carried.num_bytes(), snapshot.num_bytes(), "nothing is lost or duplicated");

    let mut rolled_back = first.restore(&carried, 0, 1).expect("the state is restored");
    rolled_back.push_all((0..200).map(|key| ((key, String::new()), 0))).expect("the batch is processed");
    assert!(rolled_back.take_records().into_iter().eq((0..200).map(|key| (Some(value(key)), 0))));
}

/// Emits the restored operator states named `read_state_name`, and stores its input under the name `written_state_name`.
#[derive(Clone)]
struct Lists {
    read_state_name: &'static str,
    written_state_name: &'static str,
    items: Vec<u64>,
}

impl ProcessFunction<u64> for Lists {
    type Out = Vec<u64>;

    fn initialize_state(&mut self, state: &OperatorStateReader<'_>) -> Result {
        let union = state.union_list_state::<u64>(&format!("all {}", self.read_state_name))?;
        self.items = [state.list_state::<u64>(self.read_state_name)?, union].concat();
        Ok(())
    }

    fn snapshot_state(&mut self, state: &mut OperatorStateWriter) -> Result {
        state.list_state(self.written_state_name, self.items.clone())?;
        state.union_list_state(&format!("all {}", self.written_state_name), self.items.clone())
    }

    fn process_element(
        &mut self,
        item: u64,
        _: &mut ProcessContext<'_>,
        out: &mut Collector<Vec<u64>>,
    ) -> Result {
        out.collect(std::mem::replace(&mut self.items, vec![item]));
        Ok(())
    }
}

#[test]
fn renamed_operator_state_is_preserved_without_duplicates_and_never_overwritten() {
    let lists = |reads, writes| {
        let job = |items: DataStream<u64>| {
            items
                .process(Lists { read_state_name: reads, written_state_name: writes, items: Vec::new() })
                .uid("lists")
        };
        OperatorHarness::new(job).expect("the harness opens")
    };
    let notices = capture_notices();
    let mut first = lists("a", "a");
    first.push(7, 0).expect("the record is processed");
    let snapshot = first.snapshot().expect("a snapshot");
    let restored =
        |writes, subtask| lists("b", writes).restore(&snapshot, subtask, 2).expect("the state is restored");

    let later =
        HarnessSnapshot::merge((0..2).map(|index| restored("b", index).snapshot().expect("a snapshot")));
    let mut rolled_back = first.restore(&later, 0, 1).expect("the state is restored");
    rolled_back.push(0, 0).expect("the record is processed");
    assert_eq!(rolled_back.take_records(), [(vec![7, 7], 0)]);
    assert!(notices().contains("state `all a`"));

    let error = restored("a", 0).snapshot().expect_err("the state was not read");
    assert!(error.to_string().contains("`a` would be overwritten"), "{error}");
    let allowed = lists("b", "a").allow_non_restored_state().restore(&snapshot, 0, 1);
    assert!(allowed.expect("the state is dropped").snapshot().is_ok());
}

/// Runs [`Swap`] for one record of key 1, and stops it. Returns the previous value and the savepoint.
fn run_job<V: Data + Sync>(
    directory: &Path,
    arguments: &[&str],
    state: &str,
    value: V,
) -> std::result::Result<(Option<V>, PathBuf), Error> {
    let (pairs, received) = mpsc::channel();
    let env = StreamExecutionEnvironment::new();
    let previous =
        env.from_channel(received).key_by(|pair: &(u64, V)| pair.0).process(Swap(state.into())).collect();
    env.configure(arguments.iter().map(|argument| (*argument).to_owned()))?;

    let job: JobHandle = env.execute_async("swap")?;
    pairs.send((1, value)).expect("the job runs");
    let savepoint = job.stop(directory).expect("a savepoint");
    job.wait().expect("the job ends");
    Ok((previous.take().remove(0), savepoint))
}

#[test]
fn renamed_state_stays_in_checkpoints_unless_dropping_is_allowed() {
    let directory = tempfile::tempdir().expect("a directory");
    let run = |arguments: &[&str], state, value: u64| {
        let (previous, savepoint) =
            run_job(directory.path(), arguments, state, value).expect("the job starts");
        (previous, savepoint.display().to_string())
    };
    let (_, first) = run(&[], "before", 1);
    for (flags, expected) in [(&[][..], Some(1)), (&["--allow-non-restored-state"][..], None)] {
        let (previous, second) =
            run(&[&["--from-checkpoint", first.as_str()][..], flags].concat(), "after", 2);
        assert_eq!(previous, None);
        assert_eq!(run(&["--from-checkpoint", &second], "before", 3).0, expected);
    }
}

#[test]
fn incompatible_state_fails_execute_async_with_the_cause() {
    let directory = tempfile::tempdir().expect("a directory");
    let (_, savepoint) = run_job(directory.path(), &[], "state", 7u64).expect("the job starts");
    let arguments = ["--from-checkpoint", &savepoint.display().to_string()];
    let error =
        run_job(directory.path(), &arguments, "state", String::new()).expect_err("the state is incompatible");
    let cause =
        "state `state` was written as `value by u64: u64`, and cannot be read as `value by u64: String`";
    assert!(error.to_string().contains(cause), "{error}");
}

macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        $item
    )*};
}

types! {
    struct Address {
        street: String,
    }

    struct Account {
        cents: i32,
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<String>,
        address: Address,
    }

    struct Balance {
        cents: i64,
    }
}

fn account(note: Option<&str>) -> Account {
    Account { cents: 7, note: note.map(str::to_owned), address: Address { street: "Main".into() } }
}

#[test]
fn dropping_a_field_needs_permission_in_both_formats() {
    for (note, dropped) in [(Some("n"), &["`note`", "`address`"][..]), (None, &["`address`"][..])] {
        let notices = capture_notices();
        let snapshot = snapshot_of(account(note));
        let error = restore("state", &snapshot, Balance { cents: 0 }).expect_err("a field would be lost");
        assert!(
            error.contains(&format!("field {}, which the current type does not read", dropped[0])),
            "{error}"
        );

        let allowed = swap_harness("state").allow_non_restored_state();
        let mut task = allowed.restore(&snapshot, 0, 1).expect("the state is restored");
        task.push((1, Balance { cents: 0 }), 0).expect("the record is processed");
        assert_eq!(task.take_records(), [(Some(Balance { cents: 7 }), 0)]);
        let text = notices();
        assert_eq!(text.lines().count(), dropped.len(), "{text}");
        assert!(dropped.iter().all(|field| text.contains(&format!("field {field} is dropped"))), "{text}");
    }
}

#[test]
fn job_with_a_renamed_optional_field_starts_only_with_an_alias_or_permission() {
    types! {
        struct Before {
            id: u32,
            note: Option<String>,
        }

        struct Renamed {
            id: u32,
            remark: Option<String>,
        }

        struct Aliased {
            id: u32,
            #[serde(alias = "note")]
            remark: Option<String>,
        }
    }
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    let (_, savepoint) =
        run_job(directory, &[], "state", Before { id: 1, note: Some("n".into()) }).expect("the job starts");
    let arguments = ["--from-checkpoint", &savepoint.display().to_string(), "--allow-non-restored-state"];

    let error = run_job(directory, &arguments[..2], "state", Renamed { id: 1, remark: None })
        .expect_err("a field is lost");
    assert!(error.to_string().contains(r#"#[serde(alias = "note")]"#), "{error}");
    let aliased = run_job(directory, &arguments[..2], "state", Aliased { id: 1, remark: None })
        .expect("the job starts");
    assert_eq!(aliased.0, Some(Aliased { id: 1, remark: Some("n".into()) }));
    let allowed =
        run_job(directory, &arguments, "state", Renamed { id: 1, remark: None }).expect("the job starts");
    assert_eq!(allowed.0, Some(Renamed { id: 1, remark: None }));
}

#[test]
fn timers_that_the_new_operator_cannot_fire_need_permission() {
    #[derive(Clone)]
    struct SetTimer;

    impl KeyedProcessFunction<u64, u64> for SetTimer {
        type Out = u64;
        type State = ();

        fn open(&mut self, _: &mut OpenContext<'_, u64>) -> Result {
            Ok(())
        }

        fn process_element(
            &mut self,
            _: u64,
            (): &mut (),
            context: &mut KeyedContext<'_, u64>,
            _: &mut Collector<u64>,
        ) -> Result {
            context.register_event_time_timer(10);
            Ok(())
        }
    }
    let old =
        OperatorHarness::new(|keys: DataStream<u64>| keys.key_by(|key| *key).process(SetTimer).uid("op"));
    let mut old = old.expect("the harness opens");
    old.push(1, 0).expect("the record is processed");
    let snapshot = old.snapshot().expect("a snapshot");

    let new = OperatorHarness::new(|keys: DataStream<u64>| keys.map(|key| key).uid("op"))
        .expect("the harness opens");
    let error = new.restore(&snapshot, 0, 1).expect_err("the timer would be lost");
    assert!(error.to_string().contains("has no timers"), "{error}");
    assert!(new.allow_non_restored_state().restore(&snapshot, 0, 1).is_ok());
}

#[test]
fn enum_state_with_variant_aliases_is_restored_across_two_type_changes() {
    types! {
        enum First {
            Open,
            Paid(u32),
            Closed,
        }

        /// A version of the enum whose aliases sort before and after the variant's own name.
        enum Second {
            Open,
            #[serde(alias = "Paid", alias = "Transferred")]
            Settled(u32),
            Closed,
        }

        /// A version of the enum in which an old alias is the name of another variant.
        enum Third {
            Paid,
            Closed,
            Settled(u64),
            Open,
        }
    }
    let first = snapshot_of(vec![First::Closed, First::Paid(5), First::Open]);
    let second =
        restore("state", &first, Vec::<Second>::new()).expect("the state is restored").expect("has a value");
    let third = restore("state", &snapshot_of(second), Vec::new());
    assert_eq!(third, Ok(Some(vec![Third::Closed, Third::Settled(5), Third::Open])));
}

#[test]
fn a_tagged_enum_evolves_by_name_or_by_a_migration() {
    types! {
        #[serde(tag = "type")]
        enum First {
            Paid { cents: u32 },
        }

        #[serde(tag = "type")]
        enum Second {
            Open,
            Paid { cents: u64, note: Option<String> },
        }
    }
    let snapshot = snapshot_of(First::Paid { cents: 5 });
    assert_eq!(restore("state", &snapshot, Second::Open), Ok(Some(Second::Paid { cents: 5, note: None })));
    let migrated = StateDescriptor::new("state").migrate(|First::Paid { cents }| u64::from(cents));
    assert_eq!(restore(migrated, &snapshot, 0u64), Ok(Some(5)));
    let ambiguous = StateDescriptor::new("state").migrate(|old: First| old);
    let error =
        restore(ambiguous, &snapshot, First::Paid { cents: 0 }).expect_err("the migration would run twice");
    assert!(error.contains("give the new type another name"), "{error}");
}

#[test]
fn mismatched_migration_is_rejected_with_the_reason() {
    types! {
        struct OldBalance {
            cents: i64,
        }
    }
    let expected_reason = "the migration of state `state` does not apply: the checkpoint has `value by u64: Balance{cents: i64}`, but it \
               expects `value by u64: OldBalance{cents: i64}`";
    let notices = capture_notices();
    let snapshot = snapshot_of(Balance { cents: 7 });
    let text = StateDescriptor::new("state").migrate(|old: OldBalance| old.cents.to_string());
    let error = restore(text, &snapshot, String::new()).expect_err("the state is incompatible");
    assert!(error.contains(expected_reason), "{error}");

    // The state could be read by field names, but would miss its conversion.
    let doubled =
        StateDescriptor::new("state").migrate(|old: OldBalance| OldBalance { cents: old.cents * 2 });
    let error =
        restore(doubled, &snapshot, OldBalance { cents: 0 }).expect_err("the migration would not run");
    assert!(error.contains(expected_reason), "{error}");

    let current = StateDescriptor::new("state").migrate(|old: OldBalance| Balance { cents: old.cents });
    assert_eq!(restore(current, &snapshot, Balance { cents: 0 }), Ok(Some(Balance { cents: 7 })));
    assert_eq!(notices(), "", "state of the current type needs no migration");
}
