//! Parses a fault plan: lines of `SECOND FAULT [SECONDS]`. Performs no I/O.
//!
//! Invariant: faults are in chronological order, and none kills a process that is still down from an earlier
//! line.

use std::fmt::Write;

use serde::{Deserialize, Serialize};

/// The default fault plan.
pub(super) const BUILT_IN: &str = include_str!("plan.txt");

/// Maximum size of a plan.
pub(super) const MAX_BYTES: u64 = 16 << 10;

/// Maximum number of faults in a plan.
const MAX_FAULTS: usize = 32;

/// The time by which the last fault must be over, so that the whole run takes at most five minutes.
const MAX_END_S: f64 = 120.0;

/// How long a killed process stays down, unless the line specifies it.
const DEFAULT_DOWNTIME_S: f64 = 3.0;

/// The kind of an injected fault.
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

    /// The fault's name in a plan.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::LeaderKill => "leader-kill",
            Self::WorkerKill => "worker-kill",
            Self::ZookeeperRestart => "zookeeper-restart",
        }
    }
}

/// A fault, with its start time and duration.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct ScheduledFault {
    /// Seconds after measuring begins.
    pub(super) at_s: f64,
    pub(super) fault: Fault,
    /// After how many seconds the process is started again.
    pub(super) away_s: f64,
}

/// Parses a plan. An error shows the line, the problem and the expected syntax.
pub(super) fn parse(text: &str) -> Result<Vec<ScheduledFault>, String> {
    let mut plan: Vec<ScheduledFault> = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let wrong = |column: usize, reason: String| Err(complaint(index + 1, column, line, &reason));
        let statement = line.split('#').next().unwrap_or_default();
        let words: Vec<(usize, &str)> = words(statement);
        let (at, fault, away) = match words.as_slice() {
            [] => continue,
            [(column, _)] => return wrong(*column, format!("expected {LINE_SYNTAX}")),
            [at, fault] => (at, fault, None),
            [at, fault, away] => (at, fault, Some(away)),
            [_, _, _, (column, word), ..] => {
                return wrong(*column, format!("unexpected `{word}`: expected {LINE_SYNTAX}"));
            }
        };
        let Some(at_s) = seconds(at.1) else {
            return wrong(at.0, format!("`{}` is not a number of seconds, such as 15 or 15.5", at.1));
        };
        let Some(fault_is) = Fault::ALL.into_iter().find(|known| known.name() == fault.1) else {
            let known = Fault::ALL.map(Fault::name).join(", ");
            return wrong(fault.0, format!("unknown fault `{}`; the faults are {known}", fault.1));
        };
        let away_s = match away {
            None => DEFAULT_DOWNTIME_S,
            Some((column, word)) => match seconds(word) {
                Some(away_s) if away_s > 0.0 => away_s,
                _ => return wrong(*column, format!("`{word}` is not a positive number of seconds")),
            },
        };
        if let Some(last) = plan.last().filter(|last| last.at_s > at_s) {
            return wrong(
                at.0,
                format!("faults must be in chronological order, and the previous one is at {} s", last.at_s),
            );
        }
        let before = plan.iter().rev().find(|before| before.fault == fault_is);
        if let Some(over) = before.map(|before| before.at_s + before.away_s).filter(|over| *over > at_s) {
            return wrong(at.0, format!("the previous {} lasts until {over} s", fault_is.name()));
        }
        if at_s + away_s > MAX_END_S {
            return wrong(
                at.0,
                format!(
                    "this fault lasts until {} s, but all faults must be over by {MAX_END_S} s",
                    at_s + away_s
                ),
            );
        }
        if plan.len() == MAX_FAULTS {
            return wrong(at.0, format!("a plan can have at most {MAX_FAULTS} faults"));
        }
        plan.push(ScheduledFault { at_s, fault: fault_is, away_s });
    }
    if plan.is_empty() {
        return Err(format!(
            "the plan has no fault: expected {LINE_SYNTAX}; use --no-faults to run without faults"
        ));
    }
    Ok(plan)
}

/// The measurement duration in seconds, which ends `margin_s` after the last fault.
pub(super) fn duration_s(plan: &[ScheduledFault], margin_s: f64) -> u64 {
    let end = plan.iter().map(|planned| planned.at_s + planned.away_s).fold(0.0, f64::max);
    (end + margin_s).ceil() as u64
}

const LINE_SYNTAX: &str = "SECOND FAULT [SECONDS], such as `15 leader-kill 3`";

/// Words with the columns where they begin, from 1.
fn words(line: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for word in line.split_whitespace() {
        // `word` is a subslice of `line`, so the pointer difference is its offset.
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
    // Truncate the line, because the file may not be a plan at all.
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
    fn plan_is_parsed_line_by_line() {
        let plan = parse("# nothing\n\n 10 leader-kill # first\n12.5s worker-kill 1\n").expect("valid");
        let expected = [(10.0, Fault::LeaderKill, DEFAULT_DOWNTIME_S), (12.5, Fault::WorkerKill, 1.0)];
        assert_eq!(plan.iter().map(|p| (p.at_s, p.fault, p.away_s)).collect::<Vec<_>>(), expected);
        assert_eq!(duration_s(&plan, 15.0), 29);
    }

    #[test]
    fn plan_errors_include_line_and_column() {
        let reason = |text: &str| parse(text).expect_err(text);
        assert_eq!(
            reason("5 leader-kill\n  7 leader-kil 2"),
            "line 2, column 5: unknown fault `leader-kil`; the faults are leader-kill, worker-kill, zookeeper-restart\n    7 leader-kil 2\n      ^"
        );
        for (text, place, word) in [
            ("soon leader-kill", "line 1, column 1:", "not a number of seconds"),
            ("-1 leader-kill", "line 1, column 1:", "not a number of seconds"),
            ("nan leader-kill", "line 1, column 1:", "not a number of seconds"),
            ("\n5", "line 2, column 1:", "expected SECOND"),
            ("5 leader-kill 1 2", "line 1, column 17:", "unexpected"),
            ("5 leader-kill 0", "line 1, column 15:", "positive number"),
            ("5 leader-kill\n4 worker-kill", "line 2, column 1:", "chronological order"),
            ("5 leader-kill 9\n8 leader-kill", "line 2, column 1:", "until 14 s"),
            ("119 leader-kill", "line 1, column 1:", "until 122 s"),
        ] {
            let told = reason(text);
            assert!(told.starts_with(place) && told.contains(word), "{text}: {told}");
        }
        assert!(reason("# only a remark").contains("no fault"));
        let many: String = (0..40).map(|i| format!("{i} worker-kill 1\n")).collect();
        assert!(reason(&many).starts_with("line 33, column 1: a plan can have at most"));
    }
}
