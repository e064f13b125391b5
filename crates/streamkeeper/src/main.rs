//! The `streamkeeper` command.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: streamkeeper_cli::Allocator = streamkeeper_cli::Allocator;

fn main() -> ExitCode {
    streamkeeper_cli::main::<streamkeeper_bench::Commands>()
}
