//! `streamkeeper completion`: generates shell completion scripts.

use clap::{Args, ValueEnum};

use crate::Failure;
use crate::output::print;

/// The arguments of `streamkeeper completion`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  source <(streamkeeper completion bash)
  streamkeeper completion zsh > \"${fpath[1]}/_streamkeeper\"
  streamkeeper completion fish > ~/.config/fish/completions/streamkeeper.fish")]
pub(crate) struct CompletionArgs {
    /// The shell to generate the script for.
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(ValueEnum, Debug, Clone, Copy)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Prints the script for a shell.
pub(crate) fn run(args: &CompletionArgs, mut command: clap::Command) -> Result<(), Failure> {
    let shell = match args.shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Zsh => clap_complete::Shell::Zsh,
        Shell::Fish => clap_complete::Shell::Fish,
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "streamkeeper", &mut script);
    print(&String::from_utf8_lossy(&script))
}
