//! Loads a command's configuration from `streamkeeper.yaml` and `--set`.

use streamkeeper_cluster::config::{check_security_keys, is_of_processes};
use streamkeeper_dataflow::config::{Config, file};
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_kerberos::settings::Settings as KerberosSettings;
use streamkeeper_sql::config;

use crate::{Failure, krb5_conf};

/// Loads the configuration file, then applies the KEY=VALUE pairs of `--set`.
pub(crate) fn load_configuration(pairs: &[String]) -> Result<Config, Failure> {
    load_configuration_into(config::new(), pairs)
}

/// Like [`load_configuration`], but loads into `config`, which determines the known keys.
pub fn load_configuration_into(mut config: Config, pairs: &[String]) -> Result<Config, Failure> {
    if let Some(path) = file::path() {
        for (key, value) in file::read(&path).map_err(Failure::usage)? {
            set(&mut config, &key, &value)?;
        }
    }
    for entry in pairs {
        let (key, value) = entry
            .split_once('=')
            .ok_or_else(|| Failure::usage(format!("--set {entry}: expected --set key=value")))?;
        set(&mut config, key.trim(), value.trim())?;
    }
    check_security_keys(&config).map_err(Failure::usage)?;
    streamkeeper_files::settings::configure(config.entries());
    if let Some(path) = KerberosSettings::current().krb5_conf() {
        krb5_conf::apply(path)?;
    }
    Ok(config)
}

pub(crate) fn set(config: &mut Config, key: &str, value: &str) -> Result<(), Failure> {
    let warning = config.set(key, value).map_err(Failure::usage)?;
    // Do not warn about cluster process keys, because clients and servers may share a file.
    if let Some(warning) = warning
        && !is_of_processes(key)
    {
        relay_warning!("{warning}");
    }
    Ok(())
}
