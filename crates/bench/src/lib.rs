//! The `bench` and `model` subcommands of `streamkeeper`. This crate is internal: its API is not stable.
//!
//! - `nexmark`: the Nexmark queries, optionally against Flink
//! - `keeper`: ZooKeeper throughput and latency, optionally against another server
//! - `cluster`: a cluster's throughput, latency and failover
//! - `model`: analytical models of ZooKeeper, next to measurements

mod cluster;
mod keeper;
mod model;
mod nexmark;

use clap::{Args, Subcommand};
use streamkeeper_cli::{ExtraCommands, Failure};

/// The subcommands that this crate adds to the command line.
#[derive(Subcommand)]
#[expect(private_interfaces, reason = "only clap constructs the arguments")]
pub enum Commands {
    /// Benchmark the engine, the ZooKeeper server or a cluster.
    Bench(Box<BenchCommandArgs>),
    /// Estimate ZooKeeper's write latency, failover time and znode size.
    Model(model::ModelArgs),
}

/// The arguments of `streamkeeper bench`. Without a subcommand, it runs Nexmark.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
struct BenchCommandArgs {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    #[command(flatten)]
    nexmark: nexmark::BenchArgs,
}

#[derive(Subcommand, Debug)]
enum BenchCommand {
    /// Benchmark the engine with the Nexmark queries.
    Nexmark(nexmark::BenchArgs),
    /// Benchmark the ZooKeeper server, optionally against another one.
    Keeper(keeper::KeeperBenchArgs),
    /// Benchmark a cluster's throughput, latency and failover.
    Cluster(cluster::ClusterBenchArgs),
}

impl ExtraCommands for Commands {
    fn run(self) -> Result<(), Failure> {
        match self {
            Self::Bench(args) => match args.command {
                None => nexmark::run(&args.nexmark),
                Some(BenchCommand::Nexmark(args)) => nexmark::run(&args),
                Some(BenchCommand::Keeper(args)) => keeper::run(&args),
                Some(BenchCommand::Cluster(args)) => cluster::run(&args),
            },
            Self::Model(args) => model::run(&args),
        }
    }
}
