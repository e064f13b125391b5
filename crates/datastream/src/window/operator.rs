//! The window operator's stage, and the code that its aligned and general implementations share.
//!
//! Invariant: the watermark is checkpointed with each key group, so a restore neither accepts records that
//! were late nor fires a window again.

use std::marker::PhantomData;
use std::sync::Arc;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::{CapturedState, KeyedShare, KeyedStore};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::processing::pacing;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::aligned::AlignedWindows;
use super::general::GeneralWindows;
use super::state::{DeclaredStates, FunctionState, Lifetime};
use super::store::Store;
use super::{Trigger, Window, WindowAssigner, WindowContext, WindowFold};
use crate::Data;
use crate::chain::{Logic, Push, Stage};
use crate::collector::Collector;
use crate::error::operator_error;
use crate::key::{Key, KeyHash, KeySelector};
use crate::process::{Runtime, TaskInfo};
use crate::side_output::OutputTag;
use crate::state::TimeDomain;
use crate::state::spill::{KeyedRestore, Spiller};

/// The name of the state that holds the windows.
pub(crate) const CONTENTS_STATE: &str = "window-contents";

/// The runtime services, output and window function state that the windows of a subtask share. `T` is the
/// input type and `O` the output type.
pub(crate) struct WindowRuntime<K, W, T, O> {
    pub(crate) runtime: Runtime,
    pub(crate) out: Collector<O>,
    late_output: Option<OutputTag<T>>,
    metrics: Arc<TaskMetrics>,
    /// The window function's state, if it declares any.
    states: Option<FunctionState<K, W>>,
}

impl<K: Key + Sync, W: Window, T: Data, O: Data> WindowRuntime<K, W, T, O> {
    /// Fires a key's window, unless it is empty. The contents are cleared unless `keep` is set.
    #[inline]
    pub(crate) fn fire<F: WindowFold<K, W, T, Out = O>>(
        &mut self,
        fold: &mut F,
        key: &K,
        window: &W,
        contents: &mut Option<F::Contents>,
        keep: bool,
    ) -> OperatorResult<()> {
        if contents.is_none() {
            return Ok(());
        }

        let timestamp = window.max_timestamp();
        self.out.set_timestamp(timestamp);
        let process = self.runtime.context(timestamp);
        let out = &mut self.out;

        let call = |states: Option<&DeclaredStates<W>>| {
            let mut context = WindowContext { window, process, states };
            fold.fire(key, &mut context, contents, keep, out).map_err(operator_error)
        };
        match &mut self.states {
            None => call(None),
            Some(states) => states.with_key(key, window, |declared| call(Some(declared))),
        }
    }

    /// Handles a record that was added to no window. If it is late, it goes to the side output, or is dropped
    /// and counted.
    #[cold]
    pub(crate) fn handle_unassigned(
        &mut self,
        value: T,
        timestamp: Timestamp,
        is_event_time: bool,
        lateness: i64,
    ) -> OperatorResult<()> {
        if is_event_time && timestamp.saturating_add(lateness) <= self.runtime.watermark {
            match &self.late_output {
                Some(tag) => self.runtime.sides.output(tag, value, timestamp),
                None => self.metrics.num_late_records_dropped.add(1),
            }
        }
        Ok(())
    }
}

/// The stage of the window operator.
pub struct Windows<T, S, A, G, F> {
    pub(crate) selector: S,
    pub(crate) assigner: A,
    pub(crate) trigger: G,
    pub(crate) fold: F,
    /// The allowed lateness, in milliseconds.
    pub(crate) lateness: i64,
    pub(crate) late_output: Option<OutputTag<T>>,
}

impl<T, S: Clone, A: Clone, G: Clone, F: Clone> Clone for Windows<T, S, A, G, F> {
    fn clone(&self) -> Self {
        Self {
            selector: self.selector.clone(),
            assigner: self.assigner.clone(),
            trigger: self.trigger.clone(),
            fold: self.fold.clone(),
            lateness: self.lateness,
            late_output: self.late_output.clone(),
        }
    }
}

impl<T, S, A, G, F> Stage<T> for Windows<T, S, A, G, F>
where
    T: Data,
    S: KeySelector<T>,
    S::Key: Sync,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    F: WindowFold<S::Key, A::Window, T>,
{
    type Out = F::Out;
    type Logic = WindowLogic<T, S, A, G, F>;

    fn logic(&self) -> Self::Logic {
        WindowLogic { stage: self.clone(), running: None }
    }
}

/// The instance of the window operator in one subtask.
pub struct WindowLogic<T, S, A, G, F>
where
    S: KeySelector<T>,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    F: WindowFold<S::Key, A::Window, T>,
{
    stage: Windows<T, S, A, G, F>,
    running: Option<Running<T, S, A, G, F>>,
}

/// The window fold, services and windows of an operator that has been opened.
struct Running<T, S, A, G, F>
where
    S: KeySelector<T>,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    F: WindowFold<S::Key, A::Window, T>,
{
    fold: F,
    services: WindowRuntime<S::Key, A::Window, T, F::Out>,
    windows: WindowOperator<T, S, A, G, F>,
    /// The key groups that this subtask owns, and their restored watermarks.
    share: KeyedShare,
    /// The state to restore, until the operator is open.
    restore: Option<KeyedRestore>,
}

impl<T, S, A, G, F> Running<T, S, A, G, F>
where
    S: KeySelector<T>,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    F: WindowFold<S::Key, A::Window, T>,
{
    /// Drops the function, and returns the state that a reassigned subtask can inherit: the windows, their
    /// key groups, the watermark and the function's state.
    #[expect(clippy::type_complexity, reason = "it is taken apart at once")]
    fn into_retained(
        self,
    ) -> ((WindowOperator<T, S, A, G, F>, KeyedShare, Timestamp), Option<FunctionState<S::Key, A::Window>>)
    {
        ((self.windows, self.share, self.services.runtime.watermark), self.services.states)
    }
}

/// The window implementation in use. The implementations give the same results for any job that both support.
#[expect(clippy::large_enum_variant, reason = "a subtask has one")]
enum WindowOperator<T, S, A, G, F>
where
    S: KeySelector<T>,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    F: WindowFold<S::Key, A::Window, T>,
{
    Aligned(AlignedWindows<S::Key, A::Window, F::Contents>),
    General(GeneralWindows<T, S::Key, A, G, F::Contents>, PhantomData<S>),
}

impl<T, S, A, G, F> WindowOperator<T, S, A, G, F>
where
    T: Data,
    S: KeySelector<T>,
    S::Key: Sync,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    F: WindowFold<S::Key, A::Window, T>,
{
    /// Inherits the windows of `before`.
    fn take_from(&mut self, before: Self, context: &OperatorContext) -> OperatorResult<()> {
        match (self, before) {
            (Self::Aligned(windows), Self::Aligned(before)) => windows.take_from(before),
            (Self::General(windows, _), Self::General(before, _)) => {
                windows.store = before.store;
                windows.spiller = before.spiller;
                windows.spiller.reassign(context);
            }
            (Self::Aligned(_), Self::General(..)) | (Self::General(..), Self::Aligned(_)) => {
                return Err(OperatorError::recoverable(
                    "internal error: the window operator changed its implementation during rescaling",
                ));
            }
        }
        Ok(())
    }
}

impl<T, S, A, G, F> KeyedStore for Running<T, S, A, G, F>
where
    T: Data,
    S: KeySelector<T>,
    S::Key: Sync,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    F: WindowFold<S::Key, A::Window, T>,
{
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, _: &RestoredState) -> OperatorResult<()> {
        let Some(restore) = self.restore.take() else { return Ok(()) };
        match &mut self.windows {
            WindowOperator::Aligned(windows) => windows.restore(&restore),
            WindowOperator::General(windows, _) => windows.store.restore(&restore, &mut windows.spiller),
        }
    }

    fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        match &mut self.windows {
            WindowOperator::Aligned(windows) => windows.retain(kept),
            WindowOperator::General(windows, _) => {
                windows.spiller.disk.retain(&mut windows.store, kept.groups())
            }
        }
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        let mut snapshots = match &mut self.windows {
            WindowOperator::Aligned(windows) => windows.snapshot()?,
            WindowOperator::General(GeneralWindows { store, spiller, .. }, _) => {
                vec![store.snapshot(spiller)?]
            }
        };
        if let Some(states) = &mut self.services.states {
            snapshots.push(states.backend.spill_and_snapshot()?);
        }
        Ok(vec![Box::new(move |writer, _| snapshots.into_iter().try_for_each(|write| write(writer)))])
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.services.runtime.watermark)
    }

    fn uses_restored_watermarks(&self) -> bool {
        true
    }
}

impl<T, S, A, G, F> Windows<T, S, A, G, F>
where
    T: Data,
    S: KeySelector<T>,
    S::Key: Sync,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    F: WindowFold<S::Key, A::Window, T>,
{
    /// Opens the operator, and restores the windows in the checkpoint. After in-place rescaling, `before` is
    /// the previous instance, whose windows in the retained key groups are reused.
    fn start(
        &self,
        before: Option<Running<T, S, A, G, F>>,
        context: &OperatorContext,
    ) -> OperatorResult<Running<T, S, A, G, F>> {
        let fatal = |error| OperatorError::fatal(operator_error(error));
        self.assigner.check().map_err(fatal)?;
        if self.assigner.is_merging() && !self.trigger.can_merge() {
            return Err(OperatorError::fatal(
                "a merging window assigner cannot be used with a trigger that does not support merging: use a trigger whose `can_merge` \
                 returns true, or a non-merging assigner",
            ));
        }

        let (before, states) = before.map(Running::into_retained).unzip();
        let mut fold = self.fold.clone();
        fold.open(&TaskInfo::new(context)).map_err(operator_error)?;
        let domain =
            if self.assigner.is_event_time() { TimeDomain::EventTime } else { TimeDomain::ProcessingTime };
        let lifetime = Lifetime { domain, lateness: self.lateness, is_merging: self.assigner.is_merging() };
        let states =
            FunctionState::open(states.flatten(), context, lifetime, |states| fold.declare_state(states))?;
        let windows = match self.assigner.aligned() {
            Some(aligned) if self.trigger.is_event_time_trigger() => {
                WindowOperator::Aligned(AlignedWindows::new(aligned, self.lateness, context))
            }
            _ => WindowOperator::General(
                GeneralWindows {
                    assigner: self.assigner.clone(),
                    trigger: self.trigger.clone(),
                    lateness: self.lateness,
                    store: Store::default(),
                    spiller: Spiller::new(context),
                    windows: Vec::new(),
                    merged_indexes: Vec::new(),
                    existing_windows: Vec::new(),
                },
                PhantomData,
            ),
        };

        let services = WindowRuntime {
            runtime: Runtime::new(context),
            out: Collector::default(),
            late_output: self.late_output.clone(),
            metrics: context.metrics.clone(),
            states,
        };

        let mut running = Running {
            fold,
            services,
            windows,
            share: KeyedShare::default(),
            restore: Some(KeyedRestore::new(context)),
        };
        if let Some((before, share, watermark)) = before {
            running.windows.take_from(before, context)?;
            (running.share, running.services.runtime.watermark) = (share, watermark);
        }

        // Restore the checkpointed windows. Without retained state, `reassign` restores all key groups, so it
        // also serves the first open.
        KeyedShare::reassign(&mut running, context)?;
        Ok(running)
    }
}

impl<T, S, A, G, F> Logic<T> for WindowLogic<T, S, A, G, F>
where
    T: Data,
    S: KeySelector<T>,
    S::Key: Sync,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    F: WindowFold<S::Key, A::Window, T>,
{
    type Out = F::Out;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.running = Some(self.stage.start(None, context)?);
        Ok(())
    }

    fn reassign(&mut self, before: Self, context: &OperatorContext) -> OperatorResult<()> {
        self.running = Some(self.stage.start(before.running, context)?);
        Ok(())
    }

    fn element<N: Push<F::Out>>(
        &mut self,
        value: T,
        timestamp: Timestamp,
        next: &mut N,
    ) -> OperatorResult<()> {
        self.elements(std::iter::once(value), vec![timestamp], next)
    }

    fn elements<N: Push<F::Out>>(
        &mut self,
        values: impl Iterator<Item = T>,
        timestamps: Vec<Timestamp>,
        next: &mut N,
    ) -> OperatorResult<()> {
        let Some(Running { fold, services, windows, share, .. }) = &mut self.running else { return Ok(()) };
        let selector = &self.stage.selector;
        let values = values.collect::<Vec<T>>();

        // Use the restored watermark of the record's key group if it is ahead, so that the record cannot
        // reopen a window that the key's previous subtask has closed.
        let watermark = services.runtime.watermark;
        let watermark_of = |value: &T| {
            if !share.has_watermarks_ahead() {
                return watermark;
            }
            let restored = share.restored_watermark(selector.with(value, KeyHash::key_hash));
            restored.map_or(watermark, |restored| restored.max(watermark))
        };

        match windows {
            WindowOperator::Aligned(windows) => {
                windows.prepare(&values, &timestamps, selector)?;
                for (value, time) in values.into_iter().zip(timestamps) {
                    services.runtime.watermark = watermark_of(&value);
                    windows.element(value, time, selector, fold, services, next)?;
                }
            }
            WindowOperator::General(windows, _) => {
                windows.prepare(&values, selector)?;
                for (value, time) in values.into_iter().zip(timestamps) {
                    services.runtime.watermark = watermark_of(&value);
                    windows.element(value, time, selector, fold, services, next)?;
                }
            }
        }
        services.runtime.watermark = watermark;
        Ok(())
    }

    fn watermark<N: Push<F::Out>>(
        &mut self,
        watermark: Timestamp,
        next: &mut N,
    ) -> OperatorResult<Timestamp> {
        let Some(Running { fold, services, windows, share, .. }) = &mut self.running else {
            return Ok(watermark);
        };
        let previous_watermark = services.runtime.watermark;

        // Fire only if the watermark advances: after a restore, the first watermarks may be behind the
        // restored one.
        if watermark > previous_watermark {
            services.runtime.watermark = watermark;
            match windows {
                WindowOperator::Aligned(windows) => {
                    windows.watermark(previous_watermark, share, fold, services, next)?
                }
                WindowOperator::General(windows, _) => {
                    windows.fire_timers(true, watermark, fold, services, next)?
                }
            }
            if pacing::has_yielded() {
                // Firing was interrupted, so keep the old watermark. The task delivers the new one again,
                // also after a restore.
                services.runtime.watermark = previous_watermark;
                return Ok(previous_watermark);
            }
            if let Some(states) = &mut services.states {
                states.clear_expired(TimeDomain::EventTime, watermark)?;
            }
        }
        Ok(watermark)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let Running { windows, services, .. } = self.running.as_ref()?;
        let backend = services.states.as_ref().map(|states| &states.backend);
        let state_maintenance = backend.and_then(|backend| backend.next_maintenance());
        let windows = match windows {
            WindowOperator::Aligned(windows) => {
                return windows.next_maintenance().into_iter().chain(state_maintenance).min();
            }
            WindowOperator::General(windows, _) => windows,
        };

        let domain = TimeDomain::ProcessingTime;
        let state_timer = backend.and_then(|backend| backend.next_timer(domain));
        let times =
            [windows.spiller.next_maintenance(), state_maintenance, windows.next_timer(domain), state_timer];
        times.into_iter().flatten().min()
    }

    fn processing_time<N: Push<F::Out>>(&mut self, now_ms: Timestamp, next: &mut N) -> OperatorResult<()> {
        let Some(Running { fold, services, windows, .. }) = &mut self.running else { return Ok(()) };
        if let Some(states) = &mut services.states {
            states.backend.continue_maintenance(now_ms)?;
        }
        let windows = match windows {
            WindowOperator::Aligned(windows) => return windows.continue_maintenance(now_ms),
            WindowOperator::General(windows, _) => windows,
        };

        windows.spiller.continue_maintenance(&mut windows.store, now_ms)?;
        windows.fire_timers(false, now_ms, fold, services, next)?;
        if pacing::has_yielded() {
            return Ok(());
        }
        if let Some(states) = &mut services.states {
            states.clear_expired(TimeDomain::ProcessingTime, now_ms)?;
        }
        Ok(())
    }

    fn end_step<N: Push<F::Out>>(&mut self, _: &mut N) -> OperatorResult<()> {
        if let Some(running) = &mut self.running {
            running.services.runtime.sides.flush();
        }
        Ok(())
    }

    fn config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        if let Some(running) = &mut self.running {
            running.services.runtime.config.set(config);
        }
        Ok(())
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.running.as_mut().map_or(Ok(None), |running| KeyedShare::snapshot(running))
    }
}
