//! The `streamkeeper` command.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: streamkeeper_cli::RemappingAllocator = streamkeeper_cli::RemappingAllocator;

fn main() -> ExitCode {
    streamkeeper_cli::main::<streamkeeper_bench::Commands>()
}
