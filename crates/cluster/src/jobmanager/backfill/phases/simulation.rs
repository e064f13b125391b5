//! Runs the phases against a model of the two jobs. The leader acts on stale observations, and dies between any
//! two of its writes. Meanwhile the jobs fail, and the user cancels them or the backfill. The gate disputes some
//! results, which the user then confirms.

use super::{Outcome, Phase, Shadow, Step, Takeover, Target, next_step};

const FAULTY_STEPS: usize = 60;

struct World {
    phase: Phase,
    shadow: Shadow,
    has_caught_up: bool,
    /// Whether the gate objects to the result, and the user has not confirmed it.
    is_disputed: bool,
    takeover: Target,
    finish: Target,
    /// Set once the job has ended: whether it has failed.
    has_failed: Option<bool>,
    is_new_version: bool,
    has_old_slots: bool,
    has_new_slots: bool,
}

impl World {
    fn target(&self) -> Target {
        match self.has_failed {
            Some(_) if self.is_new_version => Target::Ended(Outcome::Interrupted(String::new())),
            Some(true) => Target::Resumable,
            Some(false) => Target::Ended(Outcome::Abandoned(String::new())),
            None if self.phase == Phase::Finishing => self.finish.clone(),
            None => self.takeover.clone(),
        }
    }

    /// The shadow job's state after the gate.
    fn gated_shadow(&self) -> Shadow {
        match &self.shadow {
            Shadow::CaughtUp if self.is_disputed && self.phase.is_before_gate() => Shadow::Disputed,
            shadow => shadow.clone(),
        }
    }

    fn is_shadow_live(&self) -> bool {
        !matches!(self.shadow, Shadow::Missing | Shadow::Ended(_))
    }

    fn is_taking_over(&self) -> bool {
        self.has_failed.is_none() && self.takeover == Target::Upgrading
    }

    fn make_progress(&mut self) {
        if self.shadow == Shadow::Filling {
            self.shadow = Shadow::CaughtUp;
            self.has_caught_up = true;
        } else if self.phase == Phase::Waiting && self.is_disputed {
            self.is_disputed = false;
        } else if self.is_taking_over() && !self.is_new_version {
            self.is_new_version = true;
        } else if self.is_taking_over() {
            self.takeover = Target::Upgraded(Outcome::Completed);
        } else if self.finish == Target::Upgrading {
            self.finish = Target::Upgraded(Outcome::Completed);
        }
    }

    fn inject(&mut self, fault: u64) {
        match fault {
            0 if self.is_shadow_live() => self.shadow = Shadow::Ended(String::new()),
            1 if self.is_shadow_live() => self.shadow = Shadow::Failing(String::new()),
            2 if self.phase.can_abandon() => {
                self.phase = Phase::CleaningUp(Outcome::Abandoned(String::new()))
            }
            3 | 4 if self.has_failed.is_none() => self.has_failed = Some(fault == 3),
            5..10 if self.is_taking_over() => {
                self.is_new_version = false;
                self.takeover = Target::Upgraded(Outcome::RolledBack(String::new()));
            }
            10..30 => self.make_progress(),
            30..33 if self.phase == Phase::Waiting && self.shadow == Shadow::CaughtUp => {
                self.shadow = Shadow::Filling
            }
            _ => {}
        }
    }

    /// Executes a step. `may_store` is false if the leader dies before it writes the phase, or loses that race.
    fn execute(&mut self, step: Step, may_store: bool) {
        match step {
            Step::Enter(phase) if may_store => self.phase = phase,
            Step::Wait | Step::Enter(_) => {}
            Step::SubmitShadow => {
                self.shadow = Shadow::Filling;
                self.has_new_slots = true;
            }
            Step::CancelShadow => self.shadow = Shadow::Ended(String::new()),
            Step::RequestTakeover => self.takeover = Target::Upgrading,
            Step::SubmitSuccessor => {
                self.has_failed = None;
                self.is_new_version = true;
                self.takeover = Target::Upgrading;
            }
            Step::RequestFinish => self.finish = Target::Upgrading,
            Step::CleanUp(outcome) => {
                match outcome {
                    Outcome::Completed | Outcome::Interrupted(_) => self.has_old_slots = false,
                    _ => self.has_new_slots = false,
                }
                if may_store {
                    self.phase = Phase::Done(outcome);
                }
            }
        }
    }
}

#[test]
fn backfill_ends_with_one_version_and_only_its_slots() {
    for seed in streamkeeper_test_rounds::seeds(2_000, 200_000) {
        let mut random = streamkeeper_test_rounds::Random64(seed);
        let mut world = World {
            phase: Phase::Filling,
            shadow: Shadow::Missing,
            has_caught_up: false,
            is_disputed: random.below(2) == 0,
            takeover: Target::Live,
            finish: Target::Live,
            has_failed: None,
            is_new_version: false,
            has_old_slots: true,
            has_new_slots: false,
        };

        for round in 0..2 * FAULTY_STEPS {
            let observed = world.phase.clone();
            let step = next_step(&observed, Takeover::Graft, world.gated_shadow(), world.target());
            let is_faulty = round < FAULTY_STEPS;
            if is_faulty {
                world.inject(random.below(60))
            } else {
                world.make_progress()
            }
            let dies = is_faulty && random.below(3) == 0;
            world.execute(step, !dies && world.phase == observed);

            if world.is_new_version {
                assert!(world.has_caught_up && world.has_new_slots && !world.is_shadow_live(), "seed {seed}");
                assert!(!world.is_disputed, "seed {seed}");
            } else {
                assert!(world.has_old_slots, "seed {seed}");
            }
        }

        assert!(matches!(world.phase, Phase::Done(_)) && !world.is_shadow_live(), "seed {seed}");
        assert_ne!(world.has_old_slots, world.has_new_slots, "seed {seed}");
        if world.phase == Phase::Done(Outcome::Completed) {
            assert!(world.is_new_version, "seed {seed}");
        }
    }
}
