//! State in a checkpoint that its operator no longer declares, for example after a rename.
//!
//! Invariant: such state is reported by name, and copied unchanged into every later checkpoint, unless the
//! user passes `--allow-non-restored-state`. Without that flag, a job fails where it would lose the state. The
//! state is read when the operator opens, because the restored checkpoint may be deleted later.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::snapshot::state::{SnapshotFn, StateKind, StateWriter};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind};

use super::spill::KeyedRestore;
use super::{Layout, TimeDomain};

/// How much unclaimed state one subtask of an operator holds in memory. The rest is spilled.
const MAX_BYTES_IN_MEMORY: usize = 256 << 10;

/// The checkpoint writer is flushed after this many bytes of unclaimed keyed state.
const FLUSH_BYTES: usize = 4 << 20;

/// Whether a job drops unclaimed state. The flag is shared with operators when they are defined, and set when
/// the job starts.
#[derive(Debug, Clone, Default)]
pub(crate) struct UnclaimedPolicy(Arc<AtomicBool>);

impl UnclaimedPolicy {
    pub(crate) fn set_drop(&self, drop: bool) {
        self.0.store(drop, Ordering::Relaxed);
    }

    fn should_drop(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The unclaimed states of one subtask of an operator.
pub(crate) struct UnclaimedStates {
    policy: UnclaimedPolicy,
    states: Arc<Vec<CarriedState>>,
}

/// An unclaimed state that is copied unchanged into later checkpoints.
#[derive(Clone)]
struct CarriedState {
    name: String,
    kind: StateKind,
    layout: Layout,
    frames: Vec<(u16, Payload)>,
}

#[derive(Clone)]
enum Payload {
    InMemory(Vec<u8>),
    Spilled { file: Arc<File>, offset: u64, length: usize },
}

impl UnclaimedStates {
    pub(crate) fn new(policy: UnclaimedPolicy) -> Self {
        Self { policy, states: Arc::default() }
    }

    /// Passes the job's policy to the context with which the operator is opened or reassigned.
    pub(crate) fn apply_policy(&self, mut context: OperatorContext) -> OperatorContext {
        context.restored.allows_non_restored_state |= self.policy.should_drop();
        context
    }

    /// Collects the states that the operator has not read when it was opened or reassigned with `context`.
    pub(crate) fn collect(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let mut states: Vec<_> =
            self.states.iter().filter_map(|state| state.restrict_to_key_groups(&context.kept)).collect();
        let restored = &context.restored;
        let mut spool = Spool::new(context.memory.directory());
        for (name, kind, fingerprint) in restored.unclaimed() {
            if !Self::check_carry_over(name, context)? || (kind == StateKind::Union && context.subtask != 0) {
                continue;
            }
            let mut store = |key_group: u16, bytes: &[u8]| match spool.store(bytes) {
                Ok(payload) => Ok((key_group, payload)),
                Err(error) => {
                    Err(OperatorError::io(format_args!("cannot spill unclaimed state `{name}`"), &error))
                }
            };
            let frames: OperatorResult<Vec<_>> = match kind {
                StateKind::Keyed => KeyedRestore::new(context)
                    .frames(name, fingerprint)?
                    .map(|frame| frame.and_then(|(key_group, bytes)| store(key_group, &bytes)))
                    .collect(),
                StateKind::List => restored.list(name, fingerprint)?.map(|item| store(0, item)).collect(),
                StateKind::Union => restored.union(name, fingerprint)?.map(|item| store(0, item)).collect(),
            };
            let layout = Layout::from_restored(restored, fingerprint)?;
            let name = name.to_owned();
            states.push(CarriedState { name, kind, layout, frames: frames? });
        }
        self.states = Arc::new(states);
        Ok(())
    }

    /// Reports an unclaimed state. Returns whether the state is carried over into later checkpoints.
    fn check_carry_over(name: &str, context: &OperatorContext) -> OperatorResult<bool> {
        let is_pending_work = name == crate::async_io::STATE_NAME
            || TimeDomain::BOTH.iter().any(|domain| domain.state_name() == name);
        // Drop watermarks and type schemas without a warning: they are not user data.
        if name.starts_with('$') && !is_pending_work {
            return Ok(false);
        }

        let finding =
            format!("the checkpoint has state `{name}` that operator `{}` does not declare", context.name);
        if context.restored.allows_non_restored_state {
            let kind = WarningKind::Chosen(OptIn::AllowNonRestoredState);
            notice::warn(kind, format_args!("{finding}. It is dropped (--allow-non-restored-state)"));
            return Ok(false);
        }
        if is_pending_work {
            return Err(OperatorError::fatal(format!(
                "{finding}: this kind of operator has no timers or asynchronous calls. To drop the pending ones, start \
                 the program with --allow-non-restored-state"
            )));
        }
        notice::warn(
            WarningKind::Growth,
            format_args!(
                "{finding}. It stays in later checkpoints: declare it under this name to use it, or start with \
                 --allow-non-restored-state to drop it"
            ),
        );
        Ok(true)
    }

    /// Adds the unclaimed states to the operator's own snapshot.
    pub(crate) fn add_to(&self, operator_snapshot: Option<SnapshotFn>) -> Option<SnapshotFn> {
        if self.states.is_empty() {
            return operator_snapshot;
        }
        let states = self.states.clone();
        Some(Box::new(move |writer| {
            if let Some(write) = operator_snapshot {
                write(writer)?;
            }
            states.iter().try_for_each(|state| state.write(writer))
        }))
    }
}

impl CarriedState {
    /// Returns the part of a keyed state that is in `key_groups`, or `None` if that is empty or the state is
    /// not keyed.
    fn restrict_to_key_groups(&self, key_groups: &Range<u16>) -> Option<Self> {
        if self.kind != StateKind::Keyed {
            return None;
        }
        let mut restricted = self.clone();
        restricted.frames.retain(|(key_group, _)| key_groups.contains(key_group));
        (!restricted.frames.is_empty()).then_some(restricted)
    }

    fn write(&self, writer: &mut StateWriter<'_>) -> OperatorResult<()> {
        let name = self.name.as_str();
        let fingerprint = self.layout.text();
        // Only operator state can be written without having been read, because declaring keyed state also claims it.
        if self.kind != StateKind::Keyed && writer.is_declared(name, self.kind) {
            return Err(OperatorError::fatal(format!(
                "state `{name}` would be overwritten without having been read. Read it in initialize_state; to drop it, \
                 start the program with --allow-non-restored-state"
            )));
        }
        if self.kind == StateKind::Keyed && !writer.takes_keyed() {
            return Ok(());
        }

        self.layout.write_types(writer)?;
        let mut unflushed = 0;
        for (key_group, payload) in &self.frames {
            let bytes = payload.read();
            let bytes = bytes
                .map_err(|e| OperatorError::io(format_args!("cannot read unclaimed state `{name}`"), &e))?;
            unflushed += bytes.len();
            match self.kind {
                StateKind::Keyed => writer.keyed_rows(name, fingerprint, *key_group, 0, bytes),
                StateKind::List => writer.list(name, fingerprint, bytes),
                StateKind::Union => writer.union(name, fingerprint, bytes),
            }
            if self.kind == StateKind::Keyed && unflushed >= FLUSH_BYTES {
                unflushed = 0;
                writer.complete(name)?;
            }
        }
        Ok(())
    }
}

impl Payload {
    fn read(&self) -> io::Result<Vec<u8>> {
        match self {
            Self::InMemory(bytes) => Ok(bytes.clone()),
            Self::Spilled { file, offset, length } => {
                let mut bytes = vec![0; *length];
                file.read_exact_at(&mut bytes, *offset).map(|()| bytes)
            }
        }
    }
}

/// Stores the first frames in memory, and the rest in one anonymous file.
struct Spool<'a> {
    directory: &'a Path,
    in_memory_bytes: usize,
    file: Option<Arc<File>>,
    file_length: u64,
}

impl<'a> Spool<'a> {
    fn new(directory: &'a Path) -> Self {
        Self { directory, in_memory_bytes: 0, file: None, file_length: 0 }
    }

    fn store(&mut self, bytes: &[u8]) -> io::Result<Payload> {
        if self.in_memory_bytes + bytes.len() <= MAX_BYTES_IN_MEMORY {
            self.in_memory_bytes += bytes.len();
            return Ok(Payload::InMemory(bytes.to_vec()));
        }

        let file = match &self.file {
            Some(file) => file.clone(),
            None => {
                std::fs::create_dir_all(self.directory)?;
                self.file.insert(Arc::new(tempfile::tempfile_in(self.directory)?)).clone()
            }
        };

        let offset = self.file_length;
        file.write_all_at(bytes, offset)?;
        self.file_length += bytes.len() as u64;
        Ok(Payload::Spilled { file, offset, length: bytes.len() })
    }
}
