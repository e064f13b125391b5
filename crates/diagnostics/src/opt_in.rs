//! The options and flags with which a user accepts a wrong result, a loss or a leak.
//!
//! Invariant: each one is declared, and nothing is at risk while it has its default. A clause of SQL is no opt-in,
//! and neither is an option that ordinary use requires.

macro_rules! opt_ins {
    ($($variant:ident = $name:literal $(, default $default:literal)?;)+) => {
        /// An option or a flag whose default is safe, so that setting it is consent.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum OptIn {
            $(#[doc = concat!("`", $name, "`")] $variant,)+
        }

        impl OptIn {
            /// The name that the user writes.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }

        /// Each opt-in with its safe default. A flag has none.
        #[cfg(test)]
        const SAFE_DEFAULTS: &[(OptIn, &[&str])] = &[$((OptIn::$variant, &[$($default)?]),)+];
    };
}

opt_ins! {
    AllowNonRestoredState = "--allow-non-restored-state";
    FromCheckpoint = "--from-checkpoint";
    ResetEventTime = "--reset-event-time";
    Stdout = "--stdout";

    DeadLetterTable = "table.exec.dead-letter-table", default "none";
    StateTtl = "table.exec.state.ttl", default "0 ms";
    TrustedNetwork = "security.trusted-network", default "false";
    UpsertMaterialize = "table.exec.sink.upsert-materialize", default "AUTO";
    ZnodeAcl = "high-availability.zookeeper.client.acl", default "none";

    Cascades = "scan.cascades.enabled", default "true";
    CommitInParts = "sink.resnapshot.commit-in-parts", default "false";
    DivergenceMode = "scan.divergence.mode", default "fail";
    ErrorHandlingStrategy = "error-handling-strategy", default "RETRY";
    FailureHandler = "failure-handler", default "fail";
    HostnameVerification = "ssl.endpoint.identification.algorithm", default "https";
    IdenticalCopies = "scan.table-swap.identical-copies", default "none";
    IgnoreParseErrors = "ignore-parse-errors", default "false";
    InfinityMode = "scan.infinity.mode", default "FAIL";
    MaxCheckpointDelay = "scan.transaction.max-checkpoint-delay", default "unlimited";
    PartitionColumn = "scan.partition.column", default "none";
    PartitionDiscovery = "scan.topic-partition-discovery.interval", default "5 min";
    Partitioner = "sink.partitioner", default "default";
    StartSnapshot = "start-snapshot-id", default "none";
    StartupMode = "scan.startup.mode", default "initial";

    AdminServerAddress = "admin.serverAddress", default "127.0.0.1";
    Digest = "digest.enabled", default "true";
    ForceSync = "forceSync", default "yes";
    MetricsProvider = "metricsProvider.className", default "none";
    Oracle = "oraclePath", default "none";
    SkipAcl = "skipACL", default "no";
    TrustEmptySnapshot = "snapshot.trust.empty", default "false";
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// The manual's pages of options and commands. Other tests compare them with the declarations.
    fn reference_pages() -> String {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        let directories = ["connectors", "keeper", "reference", "sql"];
        let entries = directories.iter().flat_map(|directory| fs::read_dir(docs.join(directory)).unwrap());
        let pages = entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
        pages.map(|path| fs::read_to_string(path).unwrap()).collect()
    }

    /// Whether a line is the help of a flag, or the table row of an option with this default. The name of a
    /// format's option has a prefix.
    fn declares(line: &str, name: &str, default: Option<&str>) -> bool {
        let Some(default) = default else {
            return name.starts_with("--") && line.trim_start().split([' ', '[']).next() == Some(name);
        };
        let line = line.replace('`', "");
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let ["", key, declared, ..] = cells[..] else { return false };
        (key == name || key.ends_with(&format!(".{name}"))) && declared.starts_with(default)
    }

    #[test]
    fn each_opt_in_is_declared_with_its_safe_default() {
        let pages = reference_pages();
        let is_declared = |name: &str, default: Option<&str>| {
            pages.lines().filter(|line| line.contains(name)).any(|line| declares(line, name, default))
        };

        for (opt_in, default) in SAFE_DEFAULTS {
            assert!(is_declared(opt_in.name(), default.first().copied()), "{opt_in:?} {default:?}");
        }
        assert!(!is_declared("WATERMARK", None) && !is_declared("CONFIG", Some("none")));
        assert!(!is_declared("forceSync", Some("no")));
    }
}
