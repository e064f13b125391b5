//! `streamkeeper zk`: a ZooKeeper shell. It accepts zkCli's single-dash options, so the shell parses them
//! itself.

use std::process::ExitCode;

use clap::Args;
use streamkeeper_dataflow::config::ZOOKEEPER_QUORUM;
use streamkeeper_keeper::shell::{Options, Shell};
use streamkeeper_zk_client::client::Servers;

use crate::Failure;
use crate::commands::cluster;
use crate::output::screen;

/// The arguments of `streamkeeper zk`.
#[derive(Args, Debug)]
#[command(
    override_usage = Options::USAGE,
    after_help = "\
Options:
  -server HOSTS        Connect to host:port[,host:port…][/chroot]. Defaults to the ensemble of the
                       configured or local cluster, else localhost:2181
  -client-configuration FILE
                       Read client settings: zookeeper.client.secure=true and zookeeper.ssl.* for
                       TLS, java.security.auth.login.config for SASL. The cluster's own settings
                       apply to its ensemble
  -Dzookeeper.KEY=VALUE
                       Set one client setting. Also read from $CLIENT_JVMFLAGS, as in zkCli
  -timeout MS          The session timeout to request (30000)
  -r                   Allow connecting to a read-only server
  -waitforconnection   Retry connecting until the timeout expires

Without a command, reads commands from the terminal or a pipe; `help` lists them.

Examples:
  streamkeeper zk ls -R /
  streamkeeper zk -server zk1:2181,zk2:2181/app get -s /config
  streamkeeper zk watch /config
  streamkeeper zk -server zk1:2182 -client-configuration client.properties ls /
  streamkeeper zk backup --data-dir /var/lib/zookeeper /backups/monday
  streamkeeper zk -client-configuration client.properties backup --admin https://zk1:8080 /backups/tuesday

Exit codes: 0 success, 1 the (last) command failed, 2 invalid options."
)]
pub(crate) struct ZkArgs {
    /// The options and the command.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    words: Vec<String>,
}

/// Fills in unspecified servers and connection settings from the configured or local cluster.
fn apply_cluster_defaults(options: &mut Options) -> Result<(), Failure> {
    let config = if options.servers.is_empty() {
        let config = cluster::configuration(&[])?;
        cluster::zookeeper_with_credentials_source(config, None, None).ok().map(|(config, _)| config)
    } else {
        // Ignore an invalid configuration, because the user has named the servers explicitly.
        cluster::configuration(&[]).ok()
    };

    let quorum = config.as_ref().and_then(|config| config.get(ZOOKEEPER_QUORUM));
    if options.servers.is_empty() {
        // Without a cluster, use zkCli's default.
        options.servers = quorum.unwrap_or("localhost:2181").to_owned();
    }

    // The cluster's connection settings apply only to its own ZooKeeper servers.
    if let Some((config, quorum)) = config.as_ref().zip(quorum)
        && all_in_quorum(&options.servers, quorum)
    {
        let settings = config.zookeeper_client_entries();
        options.defaults = settings.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        options.login = streamkeeper_cluster::config::sasl(config).map_err(Failure::usage)?;
    }
    Ok(())
}

/// Whether all `servers` belong to the quorum.
fn all_in_quorum(servers: &str, quorum: &str) -> bool {
    let (Ok(servers), Ok(quorum)) = (servers.parse::<Servers>(), quorum.parse::<Servers>()) else {
        return false;
    };
    servers.hosts().iter().all(|server| quorum.hosts().contains(server))
}

pub(crate) fn run(args: &ZkArgs) -> ExitCode {
    match Options::parse(&args.words) {
        Ok(mut options) => {
            if let Err(failure) = apply_cluster_defaults(&mut options) {
                screen::print_message(&failure.message);
                return ExitCode::from(failure.code);
            }
            match Shell::run(options) {
                true => ExitCode::SUCCESS,
                false => ExitCode::from(1),
            }
        }
        Err(problem) => {
            eprintln!("error: {problem}\nusage: {}", Options::USAGE);
            ExitCode::from(2)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_settings_apply_only_to_the_configured_quorum() {
        assert!(all_in_quorum("b:2181/x", "a,b,c/app") && all_in_quorum("a,c", "a:2181,b,c"));
        assert!(!all_in_quorum("a:2182", "a") && !all_in_quorum("a,d", "a,b") && !all_in_quorum("", "a"));
    }
}
