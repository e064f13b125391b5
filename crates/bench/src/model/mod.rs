//! `streamkeeper model`: commonly quoted formulas about ZooKeeper, their corrected versions, and measurements
//! of a real server.
//!
//! - `zab`, `election`, `znode`: the models (no I/O); `sheet`: their output; `measure`: measurements of a
//!   server

mod election;
mod measure;
mod sheet;
mod zab;
mod znode;

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use streamkeeper_cli::Failure;
use streamkeeper_cli::output::print;
use streamkeeper_dataflow::config::ZOOKEEPER_QUORUM;
use streamkeeper_diagnostics::warn;

use self::election::Vote;
use self::sheet::ModelSheet;
use self::zab::Ensemble;

/// The highest server id.
const MAX_SERVERS: usize = 255;

/// The arguments of `streamkeeper model`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  streamkeeper model zab --servers 5 --rtt 1 --fsync 2
  streamkeeper model zab --servers 3 --rtt 0.5,40 --fsync 2 --zookeeper localhost:2181
  streamkeeper model election --servers 3 --votes 1:0x100000007:1,1:0x100000005:3
  streamkeeper model znode --name /app/latch- --data-bytes 100

Measuring a server creates a few ephemeral znodes under its root, and then deletes them.")]
pub(crate) struct ModelArgs {
    #[command(subcommand)]
    model: Model,
    /// Also measure this ZooKeeper server [default: high-availability.zookeeper.quorum, if reachable].
    #[arg(long, value_name = "HOST:PORT", global = true)]
    zookeeper: Option<String>,
    /// Print the output as JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand, Debug)]
enum Model {
    /// Estimate an ensemble's write latency.
    Zab(EnsembleArgs),
    /// Predict the elected leader and the failover time.
    Election(ElectionArgs),
    /// Show a znode's structure and size.
    Znode(ZnodeArgs),
}

#[derive(Args, Debug)]
struct EnsembleArgs {
    /// The number of ensemble members or election candidates.
    #[arg(long, value_name = "N", default_value_t = 3)]
    servers: usize,
    /// The round-trip time in milliseconds: one value for all followers, or one for each.
    #[arg(long, value_name = "MS", value_delimiter = ',', value_parser = parse_milliseconds, default_value = "0.5")]
    rtt: Vec<f64>,
    /// The fsync time in milliseconds: one value for all servers, or one for each, leader first.
    #[arg(long, value_name = "MS", value_delimiter = ',', value_parser = parse_milliseconds, default_value = "2")]
    fsync: Vec<f64>,
}

#[derive(Args, Debug)]
struct ElectionArgs {
    #[command(flatten)]
    ensemble: EnsembleArgs,
    /// The number of elections or leader failures.
    #[arg(long, value_name = "K", default_value_t = 1)]
    rounds: u32,
    /// The requested session timeout in milliseconds.
    #[arg(long, value_name = "MS", default_value = "60000", value_parser = parse_milliseconds)]
    session_timeout: f64,
    /// The servers' tickTime in milliseconds.
    #[arg(long, value_name = "MS", default_value = "2000", value_parser = parse_milliseconds)]
    tick_time: f64,
    /// The participants' votes, as epoch:zxid:id [default: all servers, with equal epoch and zxid].
    #[arg(long, value_name = "VOTE", value_delimiter = ',')]
    votes: Vec<Vote>,
}

#[derive(Args, Debug)]
struct ZnodeArgs {
    /// The znode's path.
    #[arg(long, value_name = "PATH", default_value = "/app/latch-")]
    name: String,
    /// The size of the znode's data in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    data_bytes: usize,
}

/// Parses a duration in milliseconds, up to one day.
fn parse_milliseconds(text: &str) -> Result<f64, String> {
    let value: Option<f64> = text.parse().ok();
    let value = value.filter(|value| (0.0..=86_400_000.0).contains(value));
    value.ok_or_else(|| "expected milliseconds, from 0 to 86400000".to_owned())
}

impl EnsembleArgs {
    fn ensemble(&self) -> Result<Ensemble, Failure> {
        if !(1..=MAX_SERVERS).contains(&self.servers) {
            return Err(Failure::usage(format!("--servers must be between 1 and {MAX_SERVERS}")));
        }
        Ensemble::new(self.servers, &self.rtt, &self.fsync).map_err(Failure::usage)
    }

    /// The mean round-trip time in milliseconds.
    fn rtt(&self) -> f64 {
        self.rtt.iter().sum::<f64>() / (self.rtt.len() as f64).max(1.0)
    }
}

/// Prints a model.
pub(crate) fn run(args: &ModelArgs) -> Result<(), Failure> {
    let mut sheet = match &args.model {
        Model::Zab(args) => zab_sheet(args)?,
        Model::Election(args) => election_sheet(args)?,
        Model::Znode(args) => znode_sheet(args)?,
    };

    let is_explicit = args.zookeeper.is_some();
    let server = args.zookeeper.clone().map_or_else(configured_quorum, |server| Ok(Some(server)))?;
    let measured = server.map(|server| {
        let lines = match &args.model {
            Model::Zab(_) => measure::measure_zab(&server),
            Model::Election(_) => measure::measure_election(&server),
            Model::Znode(_) => measure::measure_znode(&server),
        };
        lines
            .map(|lines| (server.clone(), lines))
            .map_err(|error| format!("cannot measure {server}: {error}"))
    });
    let (measured, measurement_error) = match measured {
        Some(Ok(lines)) => (Some(lines), None),
        Some(Err(error)) => (None, Some(error)),
        None => (None, None),
    };

    sheet.measured = measured;
    print(&if args.json { format!("{}\n", sheet.json()) } else { sheet.text() })?;
    match measurement_error {
        Some(error) if is_explicit => Err(Failure::job(error)),
        // Only warn, because the user did not request the measurement.
        Some(error) => {
            warn!(NoEffect, "{error}");
            Ok(())
        }
        None => Ok(()),
    }
}

/// The ZooKeeper connect string in the configuration, if any.
fn configured_quorum() -> Result<Option<String>, Failure> {
    let keys = streamkeeper_sql::config::new().and_keys(streamkeeper_cluster::config::KEYS);
    let config = streamkeeper_cli::configuration::load_configuration_into(keys, &[])?;
    Ok(config.get(ZOOKEEPER_QUORUM).map(str::to_owned))
}

fn zab_sheet(args: &EnsembleArgs) -> Result<ModelSheet, Failure> {
    let ensemble = args.ensemble()?;
    Ok(ModelSheet {
        model: "zab",
        inputs: json!({ "servers": args.servers, "rtt_ms": args.rtt, "fsync_ms": args.fsync }),
        quoted_formulas: zab::quoted_formula_lines(&ensemble, args.rtt()),
        corrected_formulas: zab::corrected_lines(&ensemble),
        measured: None,
    })
}

fn election_sheet(args: &ElectionArgs) -> Result<ModelSheet, Failure> {
    let ensemble = args.ensemble.ensemble()?;
    let servers = args.ensemble.servers;
    let votes = match args.votes.is_empty() {
        // The cast is lossless, because `MAX_SERVERS` fits in a `u8`.
        true => (1..=servers as u8).map(|id| Vote { epoch: 1, zxid: 1 << 32, id }).collect(),
        false => args.votes.clone(),
    };
    let mut ids: Vec<u8> = votes.iter().map(|vote| vote.id).collect();
    ids.sort_unstable();
    ids.dedup();
    if ids.len() < votes.len() || votes.len() > servers {
        return Err(Failure::usage(format!("--votes: at most one vote for each of the {servers} servers")));
    }

    let duration = |ms: f64| Duration::from_secs_f64(ms / 1000.0);
    let inputs = election::ElectionInputs {
        rtt: args.ensemble.rtt(),
        rounds: args.rounds,
        session_timeout: duration(args.session_timeout),
        tick: duration(args.tick_time),
        votes,
    };
    Ok(ModelSheet {
        model: "election",
        inputs: json!({
            "servers": servers, "rtt_ms": args.ensemble.rtt, "fsync_ms": args.ensemble.fsync, "rounds": args.rounds,
            "session_timeout_ms": args.session_timeout, "tick_time_ms": args.tick_time,
        }),
        quoted_formulas: election::quoted_formula_lines(servers, args.rounds),
        corrected_formulas: election::corrected_lines(&ensemble, &inputs),
        measured: None,
    })
}

fn znode_sheet(args: &ZnodeArgs) -> Result<ModelSheet, Failure> {
    if !streamkeeper_zk_client::path::is_valid(&args.name) {
        return Err(Failure::usage(format!("--name: {:?} is not a valid znode path", args.name)));
    }
    Ok(ModelSheet {
        model: "znode",
        inputs: json!({ "name": args.name, "data_bytes": args.data_bytes }),
        quoted_formulas: znode::quoted_formula_lines(),
        corrected_formulas: znode::corrected_lines(&args.name, args.data_bytes),
        measured: None,
    })
}
