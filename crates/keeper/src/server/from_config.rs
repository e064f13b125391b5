//! Starts a server from a configuration.

use std::io::Read;
use std::sync::Arc;

use streamkeeper_keeper_database::storage::{LogOptions, RecoverOptions};

use super::ensemble::{NetworkOptions, Security};
use super::{EnsembleOptions, Keeper, ServerError, ServerOptions, StorageOptions};
use crate::admin::{AdminOptions, MetricsOptions};
use crate::config::{Config, Ensemble, FourLetterWords, ListenAddress};
use crate::ensemble::Settings;
use crate::tls::ServerTls;
use crate::tls::peers::PeerTls;

impl Keeper {
    /// Starts a server from a configuration. `text` is the configuration file's text, which the admin server
    /// shows.
    ///
    /// # Errors
    /// See [`Keeper::start`]; or an address cannot be resolved.
    pub fn from_config(config: &Config, text: &str) -> Result<Keeper, ServerError> {
        Keeper::start(server_options(config, text)?)
    }
}

/// Converts a configuration to server options.
fn server_options(config: &Config, text: &str) -> Result<ServerOptions, ServerError> {
    let mut core = config.core_options();
    core.authentication.nonce_seed = random_bytes()?;
    let addresses = |listen: &Option<ListenAddress>| match listen {
        Some(listen) => resolve(listen),
        None => Ok(Vec::new()),
    };

    let admin = config.admin.as_ref().map(|admin| -> Result<_, ServerError> {
        Ok(AdminOptions {
            addresses: resolve(&admin.listen)?,
            command_url: admin.command_url.clone(),
            snapshot: admin.snapshot,
            restore: admin.restore,
            restore_interval: admin.rate_limit_interval,
            max_restore_bytes: AdminOptions::MAX_RESTORE_BYTES,
            compression: config.storage.compression,
            secured: match &admin.https {
                Some(https) => Some(ServerTls::of_admin(&https.tls)?.secured(https.takes_plain)),
                None => None,
            },
        })
    });

    let metrics = config.metrics.as_ref().and_then(|metrics| metrics.listen.as_ref()).map(|listen| {
        let addresses = resolve(listen)?;
        Ok::<_, ServerError>(MetricsOptions { addresses, secured: None })
    });
    let secure_metrics = config.metrics.as_ref().and_then(|metrics| metrics.https.as_ref());
    let secure_metrics = secure_metrics.map(|(listen, tls)| {
        let secured = Some(ServerTls::of_metrics(tls)?.secured(false));
        Ok::<_, ServerError>(MetricsOptions { addresses: resolve(listen)?, secured })
    });

    let needs_tls = config.secure_client.is_some() || config.port_unification;
    let tls = needs_tls.then(|| ServerTls::of_clients(&config.tls)).transpose()?;
    let ensemble = config.ensemble.as_ref().map(|ensemble| ensemble_options(config, ensemble));

    Ok(ServerOptions {
        ensemble: ensemble.transpose()?,
        client_addresses: addresses(&config.client)?,
        secure_client_addresses: addresses(&config.secure_client)?,
        listen_backlog: config.listen_backlog,
        tcp_keep_alive: config.client_tcp_keep_alive,
        tls,
        port_unification: config.port_unification,
        x509_super_user: config.security.x509_super_user.clone(),
        max_packet_bytes: config.limits.max_packet_bytes as usize,
        max_connections_per_address: config.limits.max_client_cnxns.unwrap_or(0) as usize,
        max_connections: config.limits.max_cnxns.unwrap_or(0) as usize,
        sessionless_timeout: config.limits.sessionless_timeout,
        commands: allowed_commands(&config.four_letter_words),
        storage: Some(storage_options(config)),
        admin: admin.transpose()?,
        metrics: metrics.transpose()?,
        secure_metrics: secure_metrics.transpose()?,
        settings: config.written.clone(),
        initial_configuration: crate::config::redact(text),
        core,
    })
}

fn ensemble_options(config: &Config, ensemble: &Ensemble) -> Result<EnsembleOptions, ServerError> {
    let hosts = ensemble.members.iter().flat_map(|(_, member)| &member.addresses);
    let hosts = hosts.map(|address| address.host.clone()).collect();
    let tls = ensemble.tls.as_ref().map(|tls| PeerTls::new(tls, hosts)).transpose()?;
    let clients = ensemble.members.get(ensemble.id).map(|own| own.client.clone()).unwrap_or_default();
    Ok(EnsembleOptions {
        network: NetworkOptions {
            id: ensemble.id,
            members: ensemble.members.clone(),
            proposed: ensemble.proposed.clone(),
            files: ensemble.files.clone(),
            observer_port: ensemble.observer_port,
            listen_on_all: ensemble.listen_on_all,
            multi_address: ensemble.multi_address,
            security: Security {
                tls: tls.map(Arc::new),
                sasl: ensemble.sasl.clone().map(Arc::new),
                election_connect_timeout: ensemble.connect_time,
                greeting_timeout: ensemble.greeting_time,
                keep_alive: ensemble.tcp_keep_alive,
            },
            bind_tries: ensemble.bind_tries,
            max_syncs: ensemble.max_syncs.map(|max| max as usize),
            connect_timeout: config.tick * ensemble.connect_limit,
            extended_types: config.containers.extended_types,
        },
        settings: Settings {
            tick_ms: config.core_options().tick_ms.into(),
            init_limit: ensemble.init_limit.into(),
            sync_limit: ensemble.sync_limit.into(),
            reconfig: config.reconfig_enabled,
            relays: ensemble.observer_port.is_some(),
            observers_store: ensemble.observers_store,
            observer_delay_ms: ensemble.observer_delay.as_millis() as i64,
            oracle: ensemble.oracle.is_some(),
        },
        oracle: ensemble.oracle.clone(),
        clients: clients.map(|client| client.as_deref().map(ListenAddress::parse)),
    })
}

fn storage_options(config: &Config) -> StorageOptions {
    let storage = &config.storage;
    StorageOptions {
        data_dir: config.data_dir.clone(),
        data_log_dir: Some(config.data_log_dir.clone()),
        recover: RecoverOptions {
            extended_types: config.containers.extended_types,
            trust_empty_snapshot: storage.trust_empty,
            autocreate: config.create_database,
            check_digest: storage.digest,
            compression: config.storage.compression,
            log: LogOptions {
                preallocate_bytes: storage.pre_alloc_bytes,
                size_limit_bytes: storage.txn_log_size_limit_bytes,
                force_sync: storage.force_sync,
            },
        },
        create_dirs: config.create_dirs,
        snapshot_transactions: storage.snap_count.into(),
        snapshot_log_bytes: storage.snap_size_limit_bytes.unwrap_or(0),
        compression: config.storage.compression,
        purge: storage.purge_interval.map(|interval| (storage.snap_retain_count as usize, interval)),
        slow_sync: storage.fsync_warning,
        ..StorageOptions::new(&config.data_dir)
    }
}

fn allowed_commands(words: &FourLetterWords) -> Vec<String> {
    FourLetterWords::KNOWN.iter().filter(|word| words.allows(word)).map(|word| (*word).to_owned()).collect()
}

fn resolve(listen: &ListenAddress) -> Result<Vec<std::net::SocketAddr>, ServerError> {
    listen
        .resolve()
        .map_err(|source| ServerError::Resolve { host: listen.host.clone().unwrap_or_default(), source })
}

/// Cryptographically secure random bytes.
fn random_bytes() -> Result<[u8; 32], ServerError> {
    let mut bytes = [0; 32];
    let read = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    read.map_err(|source| ServerError::System { doing: "read random bytes", source })?;
    Ok(bytes)
}
