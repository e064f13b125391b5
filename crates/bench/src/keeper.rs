//! `streamkeeper bench keeper`: benchmarks the built-in ZooKeeper server against another one in the same run.

use std::path::PathBuf;

use clap::Args;
use streamkeeper_cli::Failure;
use streamkeeper_keeper::bench::{Case, Options};

/// The arguments of `streamkeeper bench keeper`.
#[derive(Args, Debug)]
#[command(after_help = "\
Each server runs in its own process on an empty directory, and the servers alternate for each case. CPU is \
the server's user and system time. COMMAND runs in a shell, with {port} and {data} substituted. To compare \
with Apache ZooKeeper:
  streamkeeper bench keeper --against 'crates/keeper/tests/foreign/bench_apache.sh {port} {data}'

Cases:
  create     create persistent 100-byte znodes
  set, get   write or read one of 1000 znodes
  children   call getChildren2 on a znode with 20 children
  multi      create a znode, set another and delete the first, in one transaction
  ephemeral  create and delete an ephemeral sequential znode
  watch      set a znode that all connections watch; each notification counts as an operation
  connect    open and close a session")]
pub(crate) struct KeeperBenchArgs {
    /// The command that starts a server to compare with.
    #[arg(long, value_name = "COMMAND")]
    against: Option<String>,
    /// The command that starts the server to benchmark [default: the built-in server].
    #[arg(long, value_name = "COMMAND")]
    server: Option<String>,
    /// The first server's port. The second server uses the next port.
    #[arg(long, default_value_t = 22181)]
    port: u16,
    /// The directory for the servers' data. Its subdirectories `server-a` and `server-b` are deleted first.
    /// Avoid tmpfs, where fsync has no effect.
    #[arg(long, default_value = "target/bench-keeper")]
    data: PathBuf,
    /// The cases to run.
    #[arg(long, value_delimiter = ',', value_parser = parse_case, default_values = Case::ALL.map(Case::name))]
    cases: Vec<Case>,
    /// The connection counts to test.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16, 128])]
    connections: Vec<u16>,
    /// The numbers of in-flight requests per connection to test.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16])]
    depth: Vec<u16>,
    /// The duration of each case in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Also measure the memory used by this many 100-byte znodes.
    #[arg(long, value_name = "N")]
    znodes: Option<usize>,
}

fn parse_case(name: &str) -> Result<Case, String> {
    Case::from_name(name)
        .ok_or_else(|| format!("unknown case; the cases are {}", Case::ALL.map(Case::name).join(", ")))
}

pub(crate) fn run(args: &KeeperBenchArgs) -> Result<(), Failure> {
    let positive = |numbers: &[u16]| numbers.iter().all(|number| *number > 0);
    if !positive(&args.connections) || !positive(&args.depth) {
        return Err(Failure::usage("--connections and --depth must be at least 1"));
    }
    if !(args.seconds > 0.0 && args.seconds.is_finite()) {
        return Err(Failure::usage("--seconds must be greater than 0"));
    }
    if args.port == 0 || args.port == u16::MAX {
        return Err(Failure::usage("--port must be between 1 and 65534"));
    }

    let server = match &args.server {
        Some(command) => command.clone(),
        None => {
            let program = std::env::current_exe().map_err(Failure::job)?;
            let program = program.to_string_lossy().replace('\'', r"'\''");
            format!("'{program}' keeper --data-dir {{data}} --client-port {{port}} --set maxClientCnxns=0")
        }
    };

    // Use an absolute path, because the servers may run in another working directory.
    let data = std::path::absolute(&args.data).map_err(Failure::job)?;
    let numbers = |numbers: &[u16]| numbers.iter().copied().map(usize::from).collect();
    let options = Options {
        server,
        against: args.against.clone(),
        port: args.port,
        data,
        cases: args.cases.clone(),
        connections: numbers(&args.connections),
        depths: numbers(&args.depth),
        seconds: args.seconds,
        znodes: args.znodes,
    };
    streamkeeper_keeper::bench::run(&options, &mut std::io::stdout().lock()).map_err(Failure::job)
}
