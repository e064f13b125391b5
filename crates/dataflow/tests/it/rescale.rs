//! Rescaling and slot migration of a running job: nothing is recomputed, tasks retain the state that they
//! still own, and each number is committed exactly once if workers or masters die meanwhile.

use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::fencing::Writer;
use streamkeeper_dataflow::data::element::{Barrier, BarrierKind};
use streamkeeper_dataflow::executor::TaskExecutor;
use streamkeeper_dataflow::executor::order::{Deployment, Inventory, Order, Report};
use streamkeeper_dataflow::job::trigger::{Reply, Trigger};
use streamkeeper_dataflow::job::workers::Adoption;
use streamkeeper_dataflow::job::{JobHandle, JobStatus, StartMode};
use streamkeeper_test_rounds::Xorshift;

use crate::exactly_once::{Committed, ROWS_PER_SPLIT, SPLITS, Setup, check, graph};
use crate::workers::{Cluster, RESTART_STRATEGY, ReportEnvelope, start_single_worker};

/// A job run under test, together with its simulated cluster.
struct Run {
    random: Xorshift,
    cluster: Cluster,
    inbox: mpsc::Receiver<ReportEnvelope>,
    committed: Committed,
    setup: Setup,
    /// Whether rescaling only moves slots, without changing the parallelism.
    moves_only: bool,
    /// The job's handle. `None` only while the master is being replaced.
    job: Option<JobHandle>,
}

fn setup(counters: usize) -> Setup {
    let pause = Duration::from_micros(500);
    Setup { parallelism: (2, counters, 2), fuse: u64::MAX, panics: false, pause, restart: RESTART_STRATEGY }
}

impl Run {
    fn start(seed: u64) -> Self {
        let committed = Committed::default();
        let setup = setup(3);
        let (reports, inbox) = mpsc::channel();
        let cluster = Cluster::start(graph(&setup, &committed), reports);
        let job = Some(cluster.start_leader(StartMode::Fresh, &committed, &setup));
        let random = Xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        Self { random, cluster, inbox, committed, setup, moves_only: false, job }
    }

    /// Forwards worker reports until `time` has passed, the job is done, or `until` returns true.
    fn forward_reports(&self, time: Duration, mut until: impl FnMut() -> bool) {
        let deadline = Instant::now() + time;
        while Instant::now() < deadline && !self.is_done() && !until() {
            if let Ok((worker, term, report)) = self.inbox.recv_timeout(Duration::from_millis(1))
                && term == self.cluster.term
            {
                assert!(
                    !matches!(report, Report::Exited(_, Some(ref error)) if !error.is_recoverable()),
                    "{report:?}"
                );
                self.job().report(&worker, report);
            }
        }
    }

    /// Replaces the master. Returns false if the job has already finished.
    fn adopt_after(&mut self, change: impl FnOnce(&mut Self, &mut Adoption)) -> bool {
        let previous_job = self.job.take().expect("a master is running");
        previous_job.abandon();
        match previous_job.wait().expect("the job does not fail") {
            JobStatus::Suspended => {}
            JobStatus::Finished => return false,
            other => panic!("{other:?}"),
        }

        let next = self.cluster.adoption();
        let StartMode::Adopt { retained, mut adoption } = next else {
            unreachable!("the master adopts the tasks")
        };
        let checkpoint = retained.last().copied();
        change(self, &mut adoption);

        let fingerprint = self.cluster.graph.fingerprint();
        for (worker, inventory) in &mut adoption.inventories {
            if inventory.fingerprint == fingerprint {
                continue;
            }
            // Like a cluster leader, close the workers whose tasks are not paused at this checkpoint.
            if !inventory.tasks.iter().all(|task| task.standing.is_some() && task.standing == checkpoint) {
                let executors = self.cluster.shared.executors.lock().expect("not poisoned");
                executors[worker].switch_plan(&self.cluster.graph);
            }
            inventory.fingerprint = fingerprint;
            inventory.tasks.clear();
            let latest = adoption.attempts.values().copied().max().unwrap_or(0);
            adoption.attempts = (0..3).map(|vertex| (vertex, latest)).collect();
        }

        let start_mode = StartMode::Adopt { retained, adoption };
        self.job = Some(self.cluster.start_leader(start_mode, &self.committed, &self.setup));
        true
    }

    /// Changes the parallelism or the slot assignment at a barrier, unless the job ends first.
    fn rescale(&mut self) {
        let (sender, receiver) = mpsc::channel();
        self.job().trigger(Trigger::Rescale, Reply::new(move |outcome| drop(sender.send(outcome))));
        let mut outcome = None;
        self.forward_reports(Duration::from_secs(30), || {
            outcome = receiver.try_recv().ok();
            outcome.is_some()
        });
        let Some(Ok(_)) = outcome else { return };
        let change_kind = if self.moves_only { 1 } else { self.random.below(4) };
        self.adopt_after(|run, adoption| match change_kind {
            // The rescale was abandoned.
            0 => {}
            1 if adoption.slots.len() > 1 => adoption.slots.swap(0, 1),
            1 => {}
            _ => {
                run.setup = setup(1 + run.random.below(5) as usize);
                run.cluster.graph = Arc::new(graph(&run.setup, &run.committed));
            }
        });
    }

    fn job(&self) -> &JobHandle {
        self.job.as_ref().expect("a master is running")
    }

    fn is_done(&self) -> bool {
        self.job.as_ref().is_none_or(JobHandle::is_done)
    }

    fn finish(self, seed: u64) -> Committed {
        if let Some(job) = self.job {
            assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Finished, "seed {seed}");
        }
        check(&self.committed);
        self.committed
    }
}

#[test]
fn rescaling_reassigns_key_groups_without_reprocessing_rows() {
    let mut reassigned = 0;
    let mut restored = 0;
    for seed in 0..12 {
        let mut run = Run::start(seed);
        run.moves_only = seed % 3 == 0;
        let before = reassigned;
        while !run.is_done() {
            let pause = run.random.below(20);
            run.forward_reports(Duration::from_millis(pause), || false);
            if run.committed.1.counted_rows.load(Ordering::SeqCst) > SPLITS * ROWS_PER_SPLIT / 2 {
                run.forward_reports(Duration::from_secs(30), || false);
            } else {
                run.rescale();
            }
        }
        let work = run.finish(seed).1.clone();
        let done = [&work.read_rows, &work.counted_rows].map(|count| count.load(Ordering::SeqCst));
        assert_eq!(done, [SPLITS * ROWS_PER_SPLIT; 2], "seed {seed}: each row is read and counted once");
        reassigned += work.reassignment_count.load(Ordering::SeqCst);
        assert!(reassigned > before, "seed {seed}: no task was reassigned");
        restored += work.restored.load(Ordering::SeqCst);
        if seed > 0 && reassigned > 20 && restored > 20 && !streamkeeper_test_rounds::is_long() {
            break;
        }
    }
    assert!(reassigned > 20 && restored > 20, "{reassigned} reassigned, {restored} restored");
}

/// Rescales while workers die and masters are replaced at random times, sometimes without a change of plan.
fn run_under_faults(seed: u64) -> Committed {
    let mut run = Run::start(seed);
    let deadline = Instant::now() + Duration::from_secs(60);
    while !run.is_done() {
        assert!(Instant::now() < deadline, "seed {seed}: the job does not end");
        let pause = run.random.below(15);
        run.forward_reports(Duration::from_millis(pause), || false);
        match run.random.below(4) {
            0 => {
                // Vary how far the rescale progresses before the fault.
                run.job().trigger(Trigger::Rescale, Reply::new(|_| ()));
                let pause = run.random.below(4);
                run.forward_reports(Duration::from_millis(pause), || false);
                if run.random.below(2) == 0 {
                    run.kill();
                    let pause = run.random.below(10);
                    run.forward_reports(Duration::from_millis(pause), || false);
                }
                // Replace the master, because tasks that reach a rescale barrier stay paused until adopted.
                if !run.lose_leader() {
                    break;
                }
            }
            1 => run.kill(),
            _ => run.rescale(),
        }
    }
    run.finish(seed)
}

impl Run {
    fn kill(&mut self) {
        let at = self.random.below(3) as usize;
        let victim = {
            let mut executors = self.cluster.shared.executors.lock().expect("not poisoned");
            let id = executors.keys().nth(at).cloned().expect("there are three workers");
            executors.remove(&id).map(|running| (id, running.executor))
        };
        let (id, executor) = victim.expect("the worker exists");
        self.job().worker_lost(&id);
        executor.close();
        self.cluster.start_worker();
        self.job().resources_changed();
    }

    fn lose_leader(&mut self) -> bool {
        let notifies_all = self.random.below(2) == 0;
        for (at, running) in self.cluster.shared.executors.lock().expect("not poisoned").values().enumerate()
        {
            // The next leader reaches some workers before they notice the leader change.
            if notifies_all || at == 0 {
                running.executor.leader_lost();
            }
        }
        self.adopt_after(|_, _| ())
    }
}

#[test]
fn rescaling_is_exactly_once_when_workers_and_masters_die() {
    let reassigned = |seed| run_under_faults(seed).1.reassignment_count.load(Ordering::SeqCst);
    let reassigned: u64 = (100..116).map(reassigned).sum();
    assert!(reassigned > 10, "only {reassigned} tasks were reassigned");
}

/// Starts one worker with all tasks, and returns it with its report channel.
fn one_worker() -> (TaskExecutor, mpsc::Receiver<Report>) {
    let committed = Committed::default();
    let setup = setup(2);
    let graph = Arc::new(graph(&setup, &committed));
    let (executor, inbox, worker) = start_single_worker(&graph);
    executor.order(Order::Deploy(Deployment {
        vertices: (0..3).map(|vertex| (vertex, 0)).collect(),
        writer: Writer::default(),
        oldest_attempt: 0,
        follows_lost_tasks: false,
        slots: vec![worker.clone(), worker],
        restore: None,
        config: Arc::default(),
        splits: Vec::new(),
        limits: Vec::new(),
    }));
    (executor, inbox)
}

fn inventory(executor: &TaskExecutor) -> Inventory {
    let (sender, inventory) = mpsc::channel();
    executor.with_inventory(move |inventory| drop(sender.send(inventory)));
    inventory.recv_timeout(Duration::from_secs(30)).expect("a message arrives")
}

/// Sends a barrier, and waits until all tasks have passed it.
fn pass_barrier(executor: &TaskExecutor, inbox: &mpsc::Receiver<Report>, checkpoint: u64, kind: BarrierKind) {
    executor.order(Order::Trigger(Barrier {
        checkpoint,
        kind,
        config: Arc::default(),
        savepoint: None,
        builds_on: None,
    }));
    let passed =
        |report: Report| matches!(report, Report::Snapshot { checkpoint: id, .. } if id == checkpoint);
    while !passed(inbox.recv_timeout(Duration::from_secs(30)).expect("all tasks pass the barrier")) {}
}

#[test]
fn tasks_do_not_stay_paused_after_checkpoint_abort_or_leader_loss() {
    let (executor, inbox) = one_worker();
    pass_barrier(&executor, &inbox, 1, BarrierKind::Rescale);
    executor.order(Order::Aborted(1));

    pass_barrier(&executor, &inbox, 2, BarrierKind::Rescale);
    executor.order(Order::Completed(2));
    executor.leader_lost();
    // Other workers may have seen checkpoint 3. Its barrier pauses no task here, and its id is not reused.
    assert_eq!(inventory(&executor).highest_checkpoint, 3);
    // The paused tasks may have had a successor, so their sink waits until a master adopts them.
    executor.order(Order::Adopt((0..3).collect()));

    pass_barrier(&executor, &inbox, 4, BarrierKind::Rescale);
    executor.order(Order::Completed(4));
    // Aborting a later checkpoint does not affect the completed one.
    executor.order(Order::Aborted(5));
    let inventory = inventory(&executor);
    assert!(inventory.tasks.iter().all(|task| task.standing == Some(4)), "{inventory:?}");

    executor.order(Order::Resume((0..3).collect()));
    pass_barrier(&executor, &inbox, 6, BarrierKind::Checkpoint);
    executor.close();
}
