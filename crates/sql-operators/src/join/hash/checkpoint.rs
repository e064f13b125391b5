//! The checkpoints of a hash join: the build rows with their match flags, and the probe rows that have not been
//! joined yet. A joined probe row is recorded only in the match flags.
//!
//! Both are keyed by the join key, unless the build input is broadcast. All subtasks then have the same build
//! rows at a barrier, so the first subtask writes them and all restore them. Any subtask can join a probe
//! row, so each subtask writes its probe rows under one of its key groups.
//!
//! The log has the [rows that were buffered](AppendedRows) since its base, and the
//! [new matches](super::match_log). Joining buffered probe rows forces a full checkpoint.
//!
//! Invariant: the layout depends neither on the parallelism nor on what was spilled.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::MIN_WATERMARK;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};

use super::joiner::{JoinInput, Joiner};
use super::match_log::{MATCHES_INPUT, MATCHES_STATE, RestoredMatches, log_new_matches};
use super::{BuildRows, JoinState};
use crate::keyed::{AppendedRows, BufferedState, Placement};
use crate::keys::HashKeys;
use crate::parts::{coalescing_reader, in_memory_reader};

/// The name of the state with the build rows. In a broadcast join, every subtask restores all of it.
pub const BUILD_STATE: &str = "hash-join-build";
const PROBE_STATE: &str = "hash-join-probe";

/// The position of a subtask among those that write the operator's state.
pub(super) struct StateOwner {
    pub(super) subtask: usize,
    first_key_group: u16,
    pub(super) parallelism: usize,
    max_parallelism: u16,
}

impl StateOwner {
    pub(super) fn new(context: &OperatorContext) -> Self {
        Self {
            subtask: context.subtask,
            first_key_group: context.key_groups.start,
            parallelism: context.parallelism,
            max_parallelism: context.max_parallelism,
        }
    }

    pub(super) fn writes_build_rows(&self, joiner: &Joiner) -> bool {
        !joiner.spec.is_broadcast || self.first_key_group == 0
    }

    /// Whether this subtask checkpoints the broadcast build rows for the other subtasks. If so, it must
    /// retain those rows after its own input has ended.
    pub(super) fn checkpoints_for_others(&self, joiner: &Joiner) -> bool {
        joiner.spec.is_broadcast && self.first_key_group == 0 && self.parallelism > 1
    }
}

/// Orders a value for each state by the index under which its rows are logged.
fn by_input<T>(joiner: &Joiner, build: T, probe: T, matches: T) -> Vec<T> {
    let mut inputs = vec![probe];
    inputs.insert(joiner.build.input, build);
    inputs.insert(MATCHES_INPUT, matches);
    inputs
}

fn buffered_states(joiner: &Joiner, owner: &StateOwner) -> Vec<BufferedState> {
    let state = |name, input: &JoinInput| {
        let placement = if joiner.spec.is_broadcast {
            Placement::KeyGroup(owner.first_key_group)
        } else {
            Placement::ByKey(HashKeys::new(input.keys.clone()))
        };
        BufferedState { name, fingerprint: input.fingerprint.clone(), placement }
    };
    by_input(
        joiner,
        state(BUILD_STATE, &joiner.build),
        state(PROBE_STATE, &joiner.probe),
        state(MATCHES_STATE, &joiner.build),
    )
}

pub(super) fn snapshot(joiner: &Joiner, state: &mut JoinState) -> OperatorResult<SnapshotFn> {
    if !state.appended.may_list_runs {
        replay(joiner, state)?;
    }

    let mut buffered_bytes = state.probe.data_bytes();
    match &mut state.build {
        BuildRows::Buffered(rows) => buffered_bytes += rows.data_bytes(),
        BuildRows::Indexed(table) => {
            buffered_bytes += table.data_bytes();
            log_new_matches(&joiner.build, table, &mut state.appended)?;
        }
    }

    let max_parallelism = state.owner.max_parallelism;
    let states = state.appended.capture(&state.share, buffered_bytes, || {
        let build_rows = match &state.build {
            _ if !state.owner.writes_build_rows(joiner) => in_memory_reader(Vec::new()),
            BuildRows::Buffered(rows) => rows.reader(),
            BuildRows::Indexed(table) => table.reader(joiner)?,
        };
        let rows = by_input(joiner, build_rows, state.probe.reader(), in_memory_reader(Vec::new()));
        let rows = rows.into_iter().map(|rows| coalescing_reader(vec![rows]));
        Ok(buffered_states(joiner, &state.owner).into_iter().zip(rows).collect())
    })?;
    Ok(Box::new(move |writer| states.into_iter().try_for_each(|write| write(writer, max_parallelism))))
}

pub(super) fn restore(
    joiner: &Joiner,
    context: &OperatorContext,
    state: &mut JoinState,
) -> OperatorResult<()> {
    let states = buffered_states(joiner, &state.owner);
    state.appended.open(context);
    if !state.appended.adopt(context, states.clone(), &state.share, MIN_WATERMARK)? {
        buffer_rows(joiner, state, |input, add| {
            let BufferedState { name, fingerprint, .. } = &states[input];
            AppendedRows::restore(&context.restored, name, fingerprint, |rows, _| add(rows))
        })?;
    }
    if state.owner.writes_build_rows(joiner) {
        return Ok(());
    }

    // The broadcast rows are not deferred, because the subtask that lists their files may replace them.
    let segments = context.segments.iter().filter(|segment| segment.uid == context.uid);
    let all_shares = RestoredState::share(segments, 0, 1, |_| true)?;
    buffer_rows(joiner, state, |input, add| {
        if input != joiner.build.input {
            return Ok(());
        }
        AppendedRows::restore(&all_shares, BUILD_STATE, &joiner.build.fingerprint, |rows, _| add(rows))
    })
}

/// Buffers the rows that the restore has deferred.
pub(super) fn replay(joiner: &Joiner, state: &mut JoinState) -> OperatorResult<()> {
    let Some(mut replay) = state.appended.begin_replay() else { return Ok(()) };
    buffer_rows(joiner, state, |input, add| replay.read(input, add))?;
    state.appended.end_replay(replay);
    Ok(())
}

/// Buffers the stored rows, which `read` provides for each input of the log.
fn buffer_rows(
    joiner: &Joiner,
    state: &mut JoinState,
    mut read: impl FnMut(usize, &mut dyn FnMut(RecordBatch) -> OperatorResult<()>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let BuildRows::Buffered(build) = &mut state.build else {
        unreachable!("rows are restored before they are indexed")
    };
    let mut matches = RestoredMatches::new(&joiner.build, state.share.beside());
    read(MATCHES_INPUT, &mut |rows| matches.add(&rows))?;
    read(joiner.build.input, &mut |rows| build.push(matches.flag_matched_rows(rows)?))?;
    matches.finish()?;
    read(joiner.probe.input, &mut |rows| state.probe.push(rows))
}
