//! Disasters in the simulation: ZooKeeper is restored from a backup, and the checkpoint storage is down or lost.
//!
//! Rollbacks, outages and failing marker writes are mixed with all other faults. A permanent loss is mixed only with
//! failovers and reconnects, because a task that fails before the next checkpoint has nothing to restore.

use streamkeeper_files::simulated::WriteFault;

use super::STEPS;
use super::maintenance::for_each_seed;
use super::world::Simulation;
use super::zookeeper::ZooKeeper;

/// A backup of ZooKeeper, with the parallelism upper bound that a client had requested at that time.
struct Backup {
    zookeeper: ZooKeeper,
    upper_bound: Option<usize>,
}

impl Simulation {
    fn back_up(&self) -> Backup {
        self.trace(|| "ZooKeeper is backed up".into());
        Backup { zookeeper: self.zookeeper.lock().clone(), upper_bound: self.upper_bound }
    }

    /// Kills all processes, restores ZooKeeper from `backup`, and starts new processes. Epochs and attempt
    /// numbers are rolled back too.
    fn restore(&mut self, backup: &Backup) {
        self.trace(|| {
            format!("ZooKeeper is rolled back to checkpoint {}", backup.zookeeper.latest_checkpoint())
        });
        self.wires.clear();
        self.dead_task_managers.extend(self.tms.iter().map(|tm| tm.me.id.clone()));
        self.jms = (0..self.jms.len()).map(|_| self.new_job_manager()).collect();
        self.tms = (0..self.tms.len()).map(|_| self.new_task_manager()).collect();
        *self.zookeeper.lock() = backup.zookeeper.clone();
        self.upper_bound = backup.upper_bound;
    }

    fn set_storage_down(&self, is_down: bool) {
        self.trace(|| format!("the checkpoint storage is down: {is_down}"));
        self.object_store.set_down(is_down);
    }

    fn set_marker_fault(&self, fault: Option<WriteFault>) {
        self.trace(|| format!("the fault of completion markers: {fault:?}"));
        self.object_store.set_write_fault("_completed", fault);
    }

    fn latest_checkpoint_has_marker(&self) -> bool {
        let zookeeper = self.zookeeper.lock();
        let storage = self.storages.of(&zookeeper.id.to_string());
        matches!(storage.read_marker(zookeeper.latest_checkpoint()), Ok(Some(_)))
    }

    /// Kills the leader, or breaks its connections, so that the job gets a new master.
    fn replace_master(&mut self) {
        let leader = self.zookeeper.lock().leader.leader.clone();
        match self.jms.iter().position(|jm| jm.id == leader) {
            Some(jm_index) if self.random.below(2) == 0 => {
                self.trace(|| format!("{leader} is dead"));
                self.jms[jm_index] = self.new_job_manager();
            }
            _ => self.wires.iter_mut().for_each(|wire| wire.broken = true),
        }
    }

    /// Restores the default setting, under which a single failed checkpoint restarts the job.
    fn tolerate_no_failed_checkpoint(&mut self) {
        // Slow down the clock, or checkpoints would time out.
        self.max_clock_step_ms = self.max_clock_step_ms.min(50);
        self.configure("execution.checkpointing.tolerable-failed-checkpoints", "0");
    }

    /// Sets a configuration option before the job starts.
    fn configure(&self, key: &str, value: &str) {
        let mut zookeeper = self.zookeeper.lock();
        let id = zookeeper.id;
        let spec = &mut zookeeper.live_job_mut(id).expect("live").spec.as_mut().expect("submitted").value;
        spec.configuration.insert(key.into(), value.into());
    }

    /// Runs without faults until another checkpoint is complete.
    fn complete_checkpoint(&mut self) {
        let before = self.zookeeper.lock().latest_checkpoint();
        for _ in 0..20 * STEPS {
            self.step(false);
            assert_eq!(self.restart_count(), 0, "healthy tasks are discarded");
            if self.zookeeper.lock().latest_checkpoint() > before {
                return;
            }
        }
        panic!("no checkpoint completes after {before}");
    }
}

fn simulate_rollbacks(world: Simulation) {
    simulate_rollbacks_with(world, None);
}

/// Rolls ZooKeeper back, while `marker_fault` hits the writes of completion markers from time to time.
fn simulate_rollbacks_with(mut world: Simulation, marker_fault: Option<WriteFault>) {
    if world.random.below(2) == 0 {
        world.tolerate_no_failed_checkpoint();
    }
    let mut backup = world.back_up();
    let mut committed = 0;
    for _ in 0..3 * STEPS {
        world.step(true);
        match world.random.below(STEPS) {
            // Back up only if the latest checkpoint has its completion marker. Without a marker for it or for
            // a later checkpoint, the restored job waits for the user.
            0 | 1 if marker_fault.is_none() || world.latest_checkpoint_has_marker() => {
                backup = world.back_up()
            }
            2 => world.restore(&backup),
            3..=7 => world.zookeeper.lock().loses_pointer_response = true,
            8 | 9 => world.set_storage_down(true),
            10..=25 => world.set_storage_down(false),
            26..=29 => world.set_marker_fault(marker_fault),
            30..=33 => world.set_marker_fault(None),
            _ => {}
        }

        // Roll back more often just after a commit, when a rollback is most dangerous.
        let before = std::mem::replace(&mut committed, world.job.ledger.lock().numbers.len());
        if committed > before && world.random.below(10) == 0 {
            world.restore(&backup);
        }
    }
    world.set_storage_down(false);
    world.set_marker_fault(None);
    world.settle();
}

fn simulate_storage_loss(mut world: Simulation) {
    world.tolerate_no_failed_checkpoint();
    // Give the job all slots, so that it never moves, which would replace its master.
    world.tms = (0..2).map(|_| world.new_task_manager()).collect();
    world.job.parallelism = 4;
    world.jms = (0..2).map(|_| world.new_job_manager()).collect();
    let backup = world.back_up();

    world.complete_checkpoint();
    for _ in 0..2 {
        (0..world.random.below(STEPS / 8)).for_each(|_| world.step(false));
        world.object_store.wipe();
        world.set_storage_down(true);
        (0..world.random.below(STEPS / 2)).for_each(|_| world.step(false));
        for _ in 0..world.random.below(3) {
            // Step until the TaskManagers have been notified of the latest checkpoint.
            (0..STEPS / 4).for_each(|_| world.step(false));
            world.replace_master();
        }
        world.set_storage_down(false);
        world.complete_checkpoint();
    }

    // After a ZooKeeper rollback, the job must recover from the checkpoint on the new disk alone.
    world.restore(&backup);
    world.settle();
}

/// Asserts that a scenario fails with the `expected` message for one of the first seeds.
fn assert_some_seed_fails_with(expected: &str, scenario: fn(Simulation)) {
    let is_found = (0..16).any(|seed| {
        let failure = std::panic::catch_unwind(|| scenario(Simulation::new(seed, false))).err();
        failure.is_some_and(|failure| {
            failure.downcast_ref::<String>().is_some_and(|text| text.contains(expected))
        })
    });
    assert!(is_found, "no seed fails with `{expected}`");
}

#[test]
fn zookeeper_rollbacks_and_storage_outages_lose_and_duplicate_no_rows() {
    for_each_seed(12, 1, simulate_rollbacks);
}

#[test]
fn zookeeper_rollbacks_duplicate_no_rows_when_marker_writes_fail() {
    for_each_seed(12, 1, |world| simulate_rollbacks_with(world, Some(WriteFault::Rejected)));
}

#[test]
fn rollback_misses_earlier_commits_if_a_failed_marker_write_is_ignored() {
    assert_some_seed_fails_with("has already committed", |world| {
        world.configure("execution.checkpointing.num-retained", "30");
        simulate_rollbacks_with(world, Some(WriteFault::Dropped));
    });
}

#[test]
fn healthy_tasks_keep_running_when_checkpoint_storage_is_lost() {
    for_each_seed(12, 2, simulate_storage_loss);
}

#[test]
fn rollback_duplicates_rows_if_the_checkpoint_pointer_is_not_checked_against_storage() {
    assert_some_seed_fails_with("is committed twice", |mut world| {
        world.job.trusts_pointer = true;
        world.configure("execution.checkpointing.num-retained", "30");
        simulate_rollbacks(world);
    });
}

#[test]
fn storage_loss_discards_tasks_if_the_restore_point_is_not_checked() {
    assert_some_seed_fails_with("healthy tasks are discarded", |world| {
        let chain_id = world.zookeeper.lock().id.to_string();
        world.storages.insert(&chain_id, &world.object_store, false);
        simulate_storage_loss(world);
    });
}
