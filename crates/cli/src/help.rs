//! Lists the subcommands under headings in the top-level `--help`. clap has headings only for options.

use clap::Command;

/// The headings and their subcommands, in the order shown. Each visible subcommand is in exactly one group.
pub const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    ("Run SQL", &["sql", "mirror", "test", "example", "compare"]),
    ("Run a cluster", &["standalone", "jobmanager", "taskmanager"]),
    (
        "Manage jobs",
        &[
            "run",
            "apply",
            "list",
            "info",
            "cancel",
            "stop",
            "savepoint",
            "checkpoint",
            "rerun",
            "rescale",
            "upgrade",
            "verify",
        ],
    ),
    (
        "Manage a cluster",
        &["config", "user", "backup", "restore", "drain", "undrain", "accept-storage", "gc"],
    ),
    ("Diagnose", &["doctor", "events", "logs", "alerts"]),
    ("ZooKeeper", &["keeper", "zk"]),
    ("Benchmarks", &["bench", "model"]),
    ("Other", &["completion", "help"]),
];

/// Replaces the flat list of subcommands in `command`'s help with [`COMMAND_GROUPS`].
pub(crate) fn with_grouped_commands(command: Command) -> Command {
    let names = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter());
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut groups = String::new();
    for (heading, names) in COMMAND_GROUPS {
        groups += &format!("{heading}:\n");
        for name in *names {
            if let Some(summary) = command_summary(&command, name) {
                groups += &format!("  {name:width$}  {summary}\n");
            }
        }
        groups.push('\n');
    }
    let template =
        format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}{{after-help}}");
    command.help_template(template)
}

fn command_summary(command: &Command, name: &str) -> Option<String> {
    match name {
        // Hard-code this summary, because clap adds the subcommand only when it parses the arguments.
        "help" => Some("Show the help for a command".to_owned()),
        _ => command.find_subcommand(name)?.get_about().map(ToString::to_string),
    }
}
