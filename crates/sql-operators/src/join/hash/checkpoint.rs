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
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::store::ChunkReader;

use super::buffer::RowBuffer;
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

pub(super) fn snapshot(joiner: &Joiner, state: &mut JoinState) -> OperatorResult<SnapshotFn> {
    let mut buffered_bytes = state.probe.data_bytes();
    match &mut state.build {
        BuildRows::Buffered(rows) => buffered_bytes += rows.data_bytes(),
        BuildRows::Indexed(table) => {
            buffered_bytes += table.data_bytes();
            log_new_matches(&joiner.build, table, &mut state.appended)?;
        }
    }

    let StateOwner { first_key_group, max_parallelism, .. } = state.owner;
    let with_state = |name, input: &JoinInput, rows: ChunkReader<RecordBatch>| {
        let placement = if joiner.spec.is_broadcast {
            Placement::KeyGroup(first_key_group)
        } else {
            Placement::ByKey(HashKeys::new(input.keys.clone()))
        };
        (
            BufferedState { name, fingerprint: input.fingerprint.clone(), placement },
            coalescing_reader(vec![rows]),
        )
    };

    let states = state.appended.capture(&state.share, buffered_bytes, || {
        let build_rows = match &state.build {
            _ if !state.owner.writes_build_rows(joiner) => in_memory_reader(Vec::new()),
            BuildRows::Buffered(rows) => rows.reader(),
            BuildRows::Indexed(table) => table.reader(joiner)?,
        };
        let mut inputs = vec![with_state(PROBE_STATE, &joiner.probe, state.probe.reader())];
        inputs.insert(joiner.build.input, with_state(BUILD_STATE, &joiner.build, build_rows));
        inputs.insert(MATCHES_INPUT, with_state(MATCHES_STATE, &joiner.build, in_memory_reader(Vec::new())));
        Ok(inputs)
    })?;
    Ok(Box::new(move |writer| states.into_iter().try_for_each(|write| write(writer, max_parallelism))))
}

pub(super) fn restore(
    joiner: &Joiner,
    context: &OperatorContext,
    share: &MemoryShare,
    build: &mut RowBuffer,
    probe: &mut RowBuffer,
) -> OperatorResult<()> {
    let fingerprint = &joiner.build.fingerprint;
    if joiner.spec.is_broadcast {
        // Request this subtask's share of the build state only to mark the state as used. A broadcast join
        // restores the shares of all subtasks.
        AppendedRows::claim(&context.restored, BUILD_STATE, fingerprint)?;
        let segments = context.segments.iter().filter(|segment| segment.uid == context.uid);
        let all_shares = RestoredState::share(segments, 0, 1, |_| true)?;
        AppendedRows::restore(&all_shares, BUILD_STATE, fingerprint, |batch, _| build.push(batch))?;
    } else {
        let mut matches = RestoredMatches::read(&joiner.build, &context.restored, share.beside())?;
        AppendedRows::restore(&context.restored, BUILD_STATE, fingerprint, |batch, _| {
            build.push(matches.flag_matched_rows(batch)?)
        })?;
        matches.finish()?;
    }

    AppendedRows::restore(&context.restored, PROBE_STATE, &joiner.probe.fingerprint, |batch, _| {
        probe.push(batch)
    })
}
