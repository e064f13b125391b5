//! What is to fail, and when: pure. A plan is a text of lines `SECOND FAULT [SECONDS]`.
//!
//! Invariant: faults are in order of time, and nothing is killed that an earlier line has down.

use std::fmt::Write;

use serde::{Deserialize, Serialize};

/// The plan that is used unless another is given.
pub(super) const BUILT_IN: &str = include_str!("plan.txt");

/// Plans are no larger, bytes.
pub(super) const MAX_BYTES: u64 = 16 << 10;

/// A plan has no more faults.
const MAX_FAULTS: usize = 32;

/// When the last fault is over, at the latest, seconds: the whole run is to take no more than five minutes.
const MAX_END_S: f64 = 120.0;

/// How long a process stays away unless the line says so, seconds.
const AWAY_S: f64 = 3.0;

/// What fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    /// SIGKILL of the JobManager that leads.
    LeaderKill,
    /// SIGKILL of a TaskManager.
    WorkerKill,
    /// SIGKILL of the ZooKeeper server.
    ZookeeperRestart,
}

impl Fault {
    const ALL: [Self; 3] = [Self::LeaderKill, Self::WorkerKill, Self::ZookeeperRestart];

    /// As a plan names it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::LeaderKill => "leader-kill",
            Self::WorkerKill => "worker-kill",
            Self::ZookeeperRestart => "zookeeper-restart",
        }
    }
}

/// A fault at its time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Planned {
    /// Seconds after measuring begins.
    pub(super) at_s: f64,
    pub(super) fault: Fault,
    /// After how many seconds the process is started again.
    pub(super) away_s: f64,
}

/// Reads a plan. An error has the line, what is wrong in it, and what would be right.
pub(super) fn parse(text: &str) -> Result<Vec<Planned>, String> {
    let mut plan: Vec<Planned> = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let wrong = |column: usize, reason: String| Err(complaint(index + 1, column, line, &reason));
        let statement = line.split('#').next().unwrap_or_default();
        let words: Vec<(usize, &str)> = words(statement);
        let (at, fault, away) = match words.as_slice() {
            [] => continue,
            [(column, _)] => return wrong(*column, format!("a line is {FORM}")),
            [at, fault] => (at, fault, None),
            [at, fault, away] => (at, fault, Some(away)),
            [_, _, _, (column, word), ..] => {
                return wrong(*column, format!("`{word}` is too much: a line is {FORM}"));
            }
        };
        let Some(at_s) = seconds(at.1) else {
            return wrong(at.0, format!("`{}` is no number of seconds: write it as 15 or 15.5", at.1));
        };
        let Some(fault_is) = Fault::ALL.into_iter().find(|known| known.name() == fault.1) else {
            let known = Fault::ALL.map(Fault::name).join(", ");
            return wrong(fault.0, format!("there is no fault `{}`; there are {known}", fault.1));
        };
        let away_s = match away {
            None => AWAY_S,
            Some((column, word)) => match seconds(word) {
                Some(away_s) if away_s > 0.0 => away_s,
                _ => return wrong(*column, format!("`{word}` is no number of seconds above 0")),
            },
        };
        if let Some(last) = plan.last().filter(|last| last.at_s > at_s) {
            return wrong(
                at.0,
                format!("faults are in order of time, and the one before is at {} s", last.at_s),
            );
        }
        let before = plan.iter().rev().find(|before| before.fault == fault_is);
        if let Some(over) = before.map(|before| before.at_s + before.away_s).filter(|over| *over > at_s) {
            return wrong(at.0, format!("the {} before is over at {over} s only", fault_is.name()));
        }
        if at_s + away_s > MAX_END_S {
            return wrong(
                at.0,
                format!("it is over at {} s, and the last fault has to be at {MAX_END_S} s", at_s + away_s),
            );
        }
        if plan.len() == MAX_FAULTS {
            return wrong(at.0, format!("a plan has no more than {MAX_FAULTS} faults"));
        }
        plan.push(Planned { at_s, fault: fault_is, away_s });
    }
    if plan.is_empty() {
        return Err(format!("the plan has no fault: a line is {FORM}; --no-faults goes without"));
    }
    Ok(plan)
}

/// How long is measured with this plan, seconds: up to `margin_s` after the last fault is over.
pub(super) fn duration_s(plan: &[Planned], margin_s: f64) -> u64 {
    let end = plan.iter().map(|planned| planned.at_s + planned.away_s).fold(0.0, f64::max);
    (end + margin_s).ceil() as u64
}

const FORM: &str = "SECOND FAULT [SECONDS], as `15 leader-kill 3`";

/// Words with the columns where they begin, from 1.
fn words(line: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for word in line.split_whitespace() {
        // A word is a part of its line.
        let at = word.as_ptr() as usize - line.as_ptr() as usize;
        found.push((line[..at].chars().count() + 1, word));
    }
    found
}

fn seconds(word: &str) -> Option<f64> {
    let value: f64 = word.strip_suffix('s').unwrap_or(word).parse().ok()?;
    (0.0..=1e6).contains(&value).then_some(value)
}

fn complaint(number: usize, column: usize, line: &str, reason: &str) -> String {
    // A line of another file is not shown whole.
    let shown: String = line.chars().take(120).collect();
    let mut text = format!("line {number}, column {column}: {reason}");
    if column <= 120 {
        let _ = write!(text, "\n  {shown}\n  {}^", " ".repeat(column - 1));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_built_in_plan_has_each_fault() {
        let plan = parse(BUILT_IN).expect("valid");
        assert!(Fault::ALL.iter().all(|fault| plan.iter().any(|planned| planned.fault == *fault)));
        assert!(plan[0].at_s >= 5.0, "there is something to compare with before the first fault");
        assert!(duration_s(&plan, 15.0) <= 90);
    }

    #[test]
    fn a_plan_is_lines() {
        let plan = parse("# nothing\n\n 10 leader-kill # first\n12.5s worker-kill 1\n").expect("valid");
        let expected = [(10.0, Fault::LeaderKill, AWAY_S), (12.5, Fault::WorkerKill, 1.0)];
        assert_eq!(plan.iter().map(|p| (p.at_s, p.fault, p.away_s)).collect::<Vec<_>>(), expected);
        assert_eq!(duration_s(&plan, 15.0), 29);
    }

    #[test]
    fn what_is_wrong_is_told_with_its_place() {
        let reason = |text: &str| parse(text).expect_err(text);
        assert_eq!(
            reason("5 leader-kill\n  7 leader-kil 2"),
            "line 2, column 5: there is no fault `leader-kil`; there are leader-kill, worker-kill, zookeeper-restart\n    7 leader-kil 2\n      ^"
        );
        for (text, place, word) in [
            ("soon leader-kill", "line 1, column 1:", "no number of seconds"),
            ("-1 leader-kill", "line 1, column 1:", "no number of seconds"),
            ("nan leader-kill", "line 1, column 1:", "no number of seconds"),
            ("\n5", "line 2, column 1:", "a line is"),
            ("5 leader-kill 1 2", "line 1, column 17:", "too much"),
            ("5 leader-kill 0", "line 1, column 15:", "above 0"),
            ("5 leader-kill\n4 worker-kill", "line 2, column 1:", "order of time"),
            ("5 leader-kill 9\n8 leader-kill", "line 2, column 1:", "over at 14 s"),
            ("119 leader-kill", "line 1, column 1:", "over at 122 s"),
        ] {
            let told = reason(text);
            assert!(told.starts_with(place) && told.contains(word), "{text}: {told}");
        }
        assert!(reason("# only a remark").contains("no fault"));
        let many: String = (0..40).map(|i| format!("{i} worker-kill 1\n")).collect();
        assert!(reason(&many).starts_with("line 33, column 1: a plan has no more"));
    }
}
