//! A refused start of a job, and the options with which that start would pass.
//!
//! Invariant: a remedy is listed only if the check that has refused the start accepts it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An option that applies to one start of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum StartOption {
    /// Keeps the rows of the sinks.
    FromNow,
    /// Backfills the sinks, even if that loses rows.
    Reread,
    /// Replaces the contents of the sinks with a new snapshot. It applies only to a start without state.
    Resnapshot,
    /// Discards the state that does not fit.
    DiscardState,
    /// Names the state to restore. A remedy can only remove it.
    Restore,
}

impl StartOption {
    /// The options that are set by the value `true`.
    pub const SWITCHES: [Self; 4] = [Self::FromNow, Self::Reread, Self::Resnapshot, Self::DiscardState];

    /// The option's configuration key.
    pub const fn key(self) -> &'static str {
        match self {
            Self::FromNow => "execution.state-recovery.from-now",
            Self::Reread => "execution.state-recovery.reread",
            Self::Resnapshot => "execution.resnapshot",
            Self::DiscardState => "execution.state-recovery.ignore-unclaimed-state",
            Self::Restore => "execution.state-recovery.path",
        }
    }

    fn flag(self) -> &'static str {
        match self {
            Self::FromNow => "--from-now",
            Self::Reread => "--reread",
            Self::Resnapshot => "--resnapshot",
            Self::DiscardState => "--allow-non-restored-state",
            Self::Restore => "--from-savepoint",
        }
    }

    fn effect(self) -> &'static str {
        match self {
            Self::FromNow => "keep the existing rows, and change only future ones",
            Self::Reread => "backfill from what the inputs hold now",
            Self::Resnapshot => "replace all rows with a new snapshot",
            Self::DiscardState => "discard the state that does not fit",
            Self::Restore => "restore a savepoint",
        }
    }
}

/// How a command sets a [`StartOption`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax<'a> {
    /// With `SET` and `RESET` statements.
    Sql,
    /// With a flag.
    Flags,
    /// With a flag that takes this name of a project's object.
    Project(&'a str),
}

/// A change of options with which a refused start passes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remedy {
    /// The options to add.
    pub with: Vec<StartOption>,
    /// The options to remove.
    pub without: Vec<StartOption>,
    /// The sinks to which [`StartOption::Reread`] must be restricted. Only an upgrade can name them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sinks: Vec<String>,
}

impl Remedy {
    /// The remedy that replaces the options `current` with `next`.
    pub fn between(current: &[StartOption], next: &[StartOption]) -> Self {
        let difference = |one: &[StartOption], other: &[StartOption]| {
            one.iter().copied().filter(|option| !other.contains(option)).collect()
        };
        Self { with: difference(next, current), without: difference(current, next), sinks: Vec::new() }
    }

    fn describe(&self, syntax: Syntax<'_>) -> String {
        let spell = |option: StartOption, is_added: bool| match syntax {
            Syntax::Sql if is_added => format!("SET '{}' = 'true'", option.key()),
            Syntax::Sql => format!("RESET '{}'", option.key()),
            Syntax::Flags if option == StartOption::Reread && !self.sinks.is_empty() => {
                Vec::from_iter(self.sinks.iter().map(|sink| format!("{} {sink}", option.flag()))).join(" ")
            }
            Syntax::Flags => option.flag().to_owned(),
            Syntax::Project(name) => format!("{} {name}", option.flag()),
        };
        let added = Vec::from_iter(self.with.iter().map(|option| spell(*option, true)));
        let removed = Vec::from_iter(self.without.iter().map(|option| spell(*option, false)));
        let changes = match syntax {
            Syntax::Sql => format!("after {}", [removed, added].concat().join(" and ")),
            _ if removed.is_empty() => format!("with {}", added.join(" ")),
            _ if added.is_empty() => format!("without {}", removed.join(" ")),
            _ => format!("with {} instead of {}", added.join(" "), removed.join(" ")),
        };

        let mut effects = Vec::from_iter(self.with.iter().map(|option| option.effect()));
        if !self.without.is_empty() && self.with.iter().all(|option| *option == StartOption::DiscardState) {
            effects.insert(0, "backfill only the sinks that need it");
        }
        format!("{changes}, to {}", effects.join(", and "))
    }
}

/// Why a job has not started, and what the user can do about it. It is displayed in [`Syntax::Sql`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The cause.
    pub reason: String,
    /// The alternatives with which the same command passes.
    pub remedies: Vec<Remedy>,
    /// What the user can do if there are no `remedies`.
    pub last_resort: Option<String>,
}

impl Refusal {
    /// Lists the options that a start accepts in place of the `current` ones. `passes` must make all checks of the
    /// start with the given options, and change nothing.
    pub fn find_remedies(&mut self, current: &[StartOption], passes: &mut dyn FnMut(&[StartOption]) -> bool) {
        use StartOption::{DiscardState, FromNow, Reread, Resnapshot, Restore};

        self.remedies.clear();
        for choice in [None, Some(FromNow), Some(Reread), Some(Resnapshot)] {
            for discards_state in [current.contains(&DiscardState), true] {
                let mut options =
                    Vec::from_iter(choice.into_iter().chain(discards_state.then_some(DiscardState)));
                if current.contains(&Restore) && choice != Some(Resnapshot) {
                    options.push(Restore);
                }
                let remedy = Remedy::between(current, &options);
                // The user should not consent to more than a listed remedy needs.
                let is_excessive = choice.is_some_and(|choice| !current.contains(&choice))
                    && self.remedies.iter().any(|listed| {
                        listed.without == remedy.without
                            && listed.with.iter().all(|option| remedy.with.contains(option))
                    });
                if remedy != Remedy::default() && !is_excessive && passes(&options) {
                    self.remedies.push(remedy);
                    break;
                }
                if discards_state {
                    break;
                }
            }
        }
    }

    /// The message for a command with this `syntax`.
    pub fn describe(&self, syntax: Syntax<'_>) -> String {
        let is_expressible = |remedy: &&Remedy| remedy.sinks.is_empty() || syntax == Syntax::Flags;
        let remedies = self.remedies.iter().filter(is_expressible);
        let remedies = Vec::from_iter(remedies.map(|remedy| remedy.describe(syntax)));

        let advice = match (syntax, &self.last_resort) {
            (_, None) if remedies.is_empty() => return self.reason.clone(),
            (_, Some(last_resort)) if remedies.is_empty() => {
                format!("No option overcomes that: {last_resort}")
            }
            (Syntax::Sql, _) => format!("Repeat the statement {}", remedies.join("; or ")),
            (Syntax::Flags, _) => format!("Repeat the command:\n- {}", remedies.join("\n- ")),
            (Syntax::Project(_), _) => format!("Repeat the command {}", remedies.join("; or ")),
        };
        format!("{}. Nothing was changed. {advice}", self.reason)
    }
}

impl From<String> for Refusal {
    fn from(reason: String) -> Self {
        Self { reason, ..Self::default() }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(Syntax::Sql))
    }
}

#[cfg(test)]
mod tests {
    use super::StartOption::{DiscardState, FromNow, Reread};
    use super::*;

    #[test]
    fn refusal_lists_the_least_options_that_pass_in_the_syntax_of_the_command() {
        let mut refusal = Refusal::from("why".to_owned());
        refusal.find_remedies(&[FromNow], &mut |options| {
            options.contains(&Reread) || options == [FromNow, DiscardState]
        });

        let expected = [
            (Syntax::Flags, "\n- with --allow-non-restored-state, to discard"),
            (Syntax::Flags, "\n- with --reread instead of --from-now, to backfill"),
            (Syntax::Project("t"), "; or with --reread t instead of --from-now t, to backfill"),
            (
                Syntax::Sql,
                "after RESET 'execution.state-recovery.from-now' and SET 'execution.state-recovery.reread'",
            ),
        ];
        assert_eq!(refusal.remedies.len(), 2);
        for (syntax, part) in expected {
            assert!(refusal.describe(syntax).contains(part), "{}", refusal.describe(syntax));
        }
    }
}
