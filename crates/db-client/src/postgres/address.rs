//! PostgreSQL connection settings, parsed from a JDBC URL with the parameter names of the PostgreSQL JDBC
//! driver.

use std::time::Duration;

use super::Tls;
use crate::url::is_listed;
use crate::{JdbcUrl, TargetServerType};

/// The default `application_name` of a session.
pub const APPLICATION_NAME: &str = "streamkeeper";

/// The length to which the server truncates `application_name`.
const MAX_APPLICATION_NAME_BYTES: usize = 63;

/// The default connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// JDBC driver tuning parameters, which are silently ignored.
const SILENTLY_IGNORED_PARAMETERS: &[&str] = &[
    "adaptiveFetch",
    "adaptiveFetchMaximum",
    "adaptiveFetchMinimum",
    "allowEncodingChanges",
    "allowMultiQueries",
    "assumeMinServerVersion",
    "autoReconnect",
    "binaryTransfer",
    "binaryTransferDisable",
    "binaryTransferEnable",
    "cancelSignalTimeout",
    "characterEncoding",
    "charSet",
    "cleanupSavepoints",
    "databaseMetadataCacheFields",
    "databaseMetadataCacheFieldsMiB",
    "defaultRowFetchSize",
    "disableColumnSanitiser",
    "escapeSyntaxCallMode",
    "groupStartupParameters",
    "hideUnprivilegedObjects",
    "hostRecheckSeconds",
    "loggerFile",
    "loggerLevel",
    "logServerErrorDetail",
    "logUnclosedConnections",
    "maxSendBufferSize",
    "preferQueryMode",
    "preparedStatementCacheQueries",
    "preparedStatementCacheSizeMiB",
    "prepareThreshold",
    "quoteReturningIdentifiers",
    "readOnlyMode",
    "receiveBufferSize",
    "reWriteBatchedInserts",
    "rewriteBatchedStatements",
    "sendBufferSize",
    "stringtype",
    "tcpNoDelay",
    "unknownLength",
    "useAffectedRows",
    "useUnicode",
];

/// Parameters that have no effect and cause a warning, because users may rely on them.
const INEFFECTIVE_PARAMETERS: &[&str] = &[
    "autosave",
    "loadBalanceHosts",
    "maxResultBuffer",
    "serverTimezone",
    "tcpKeepAlive",
    "TimeZone",
    "zeroDateTimeBehavior",
];

/// Parameters with the value that asks for what happens anyway.
const DEFAULT_PARAMETERS: &[(&str, &str)] = &[
    ("channelBinding", "disable"),
    ("channelBinding", "prefer"),
    ("gssEncMode", "allow"),
    ("gssEncMode", "disable"),
    ("gssEncMode", "prefer"),
    ("loadBalanceHosts", "false"),
    ("protocolVersion", "3"),
    ("readOnly", "false"),
    ("serverTimezone", "UTC"),
    ("TimeZone", "UTC"),
    ("useSSL", "false"),
];

/// The hosts, credentials and connection settings of a database.
#[derive(Clone)]
pub struct Address {
    /// The hosts and ports, in the order in which they are tried.
    pub hosts: Vec<(String, u16)>,
    /// The required server role.
    pub role: TargetServerType,
    /// The user to authenticate as.
    pub user: String,
    /// The user's password.
    pub password: Option<String>,
    /// The database to connect to.
    pub database: String,
    /// The TLS settings.
    pub tls: Tls,
    /// The timeout for connecting to one host.
    pub connect_timeout: Duration,
    /// The timeout for a statement's response. `None` waits indefinitely.
    pub answer_timeout: Option<Duration>,
    /// The start of the sessions' `application_name`.
    application: String,
    /// The end of the sessions' `application_name`, in ASCII.
    pub session_label: Option<String>,
    /// The session's other run-time parameters.
    pub settings: Vec<(&'static str, String)>,
    /// The URL parameters that have no effect. The caller warns about them.
    pub ignored: Vec<String>,
}

impl Address {
    /// Creates the address of one host, with default settings.
    pub fn new(host: &str, port: u16, database: &str) -> Self {
        Self {
            hosts: vec![(host.to_owned(), port)],
            role: TargetServerType::Any,
            user: "postgres".into(),
            password: None,
            database: database.to_owned(),
            tls: Tls::default(),
            connect_timeout: CONNECT_TIMEOUT,
            answer_timeout: None,
            application: APPLICATION_NAME.into(),
            session_label: None,
            settings: Vec::new(),
            ignored: Vec::new(),
        }
    }

    /// Parses `jdbc:postgresql://HOST:PORT,HOST:PORT/DATABASE?NAME=VALUE&…`.
    ///
    /// # Errors
    /// If the URL is invalid. The message describes the expected form.
    pub fn of_url(url: &str) -> Result<Self, String> {
        let form = "jdbc:postgresql://HOST:PORT/DATABASE";
        let rest = url.strip_prefix("jdbc:postgresql:");
        let rest = rest.ok_or_else(|| format!("{form}, or the same with mysql or mariadb"))?;
        let url = JdbcUrl::parse(rest, 5432)?;
        let mut address = Self::new("localhost", 5432, &url.database);
        (address.hosts, address.password) = (url.hosts, url.password);

        let mut tls = Vec::new();
        for (name, value) in url.parameters {
            match name.as_str() {
                "ApplicationName" | "application_name" => address.application = value,
                "currentSchema" => address.settings.push(("search_path", value)),
                "options" => address.settings.push(("options", value)),
                "connectTimeout" | "loginTimeout" | "connect_timeout" | "socketTimeout" => {
                    let seconds =
                        value.parse().map_err(|_| format!("valid: {name} must be a number of seconds"))?;
                    let timeout = Duration::from_secs(seconds);
                    match (seconds, name.as_str()) {
                        // A timeout of 0 leaves the default unchanged.
                        (0, _) => {}
                        (_, "socketTimeout") => address.answer_timeout = Some(timeout),
                        _ => address.connect_timeout = timeout,
                    }
                }
                "targetServerType" => address.role = TargetServerType::of(&value)?,
                _ if name.starts_with("ssl") => tls.push((name, value)),
                _ if SILENTLY_IGNORED_PARAMETERS.contains(&name.as_str()) => {}
                _ if is_listed(DEFAULT_PARAMETERS, &name, &value) => {}
                _ if INEFFECTIVE_PARAMETERS.contains(&name.as_str()) => address.ignored.push(name),
                _ => return Err(format!("{form}: the parameter '{name}' is not supported")),
            }
        }

        address.tls = Tls::new(tls.iter().map(|(name, value)| (name.as_str(), value.as_str())))?;

        // Default to the operating system's user, as libpq and the JDBC driver do.
        address.user = url.user.or_else(|| std::env::var("USER").ok()).unwrap_or(address.user);
        if address.database.is_empty() {
            address.database.clone_from(&address.user);
        }
        Ok(address)
    }

    /// The sessions' `application_name`. A long name is shortened, so that the server does not truncate the label.
    pub fn application_name(&self) -> String {
        let Some(label) = &self.session_label else { return self.application.clone() };
        // The server would escape other characters, which makes the name longer.
        let printable = self.application.chars().map(|c| if matches!(c, ' '..='~') { c } else { '?' });
        let max_length = MAX_APPLICATION_NAME_BYTES.saturating_sub(label.len() + 1);
        format!("{} {label}", String::from_iter(printable.take(max_length)))
    }

    /// The hosts and the database, formatted for messages.
    pub fn place(&self) -> String {
        let hosts: Vec<String> = self.hosts.iter().map(|(host, port)| format!("{host}:{port}")).collect();
        format!("{}/{}", hosts.join(","), self.database)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<(String, String, Option<String>), String> {
        Address::of_url(url).map(|address| (address.place(), address.user, address.password))
    }

    #[test]
    fn url_parsing_matches_the_jdbc_driver() {
        let url = "jdbc:postgresql://a,[::1]:5433/shop?user=al&password=p%26%40&reWriteBatchedInserts=true";
        assert_eq!(parse(url), Ok(("a:5432,::1:5433/shop".into(), "al".into(), Some("p&@".into()))));
        assert_eq!(
            parse("jdbc:postgresql://al:secret@h:1/db"),
            Ok(("h:1/db".into(), "al".into(), Some("secret".into())))
        );
        assert_eq!(
            parse("jdbc:postgresql:shop?user=al").map(|found| found.0),
            Ok("localhost:5432/shop".into())
        );
        let standby =
            Address::of_url("jdbc:postgresql://a,b/d?targetServerType=preferSecondary&autosave=never");
        let standby = standby.map(|address| (address.role, address.ignored));
        assert_eq!(standby, Ok((TargetServerType::PreferSecondary, vec!["autosave".to_owned()])));
        assert_eq!(parse("jdbc:postgresql://h/?user=al").map(|found| found.0), Ok("h:5432/al".into()));
    }

    #[test]
    fn invalid_url_error_explains_the_problem() {
        for (url, expected) in [
            ("jdbc:mysql://h/d", "jdbc:postgresql://"),
            ("jdbc:postgresql://h:x/d", "a port from 1 to 65535"),
            ("jdbc:postgresql://h/d?user=%zz", "% must be encoded as %25"),
            ("jdbc:postgresql://h/d?gssEncMode=require", "'gssEncMode' is not supported"),
            ("jdbc:postgresql://h/d?sslmode=maybe", "sslmode"),
        ] {
            let error = parse(url).expect_err(url);
            assert!(error.contains(expected), "{error}");
        }
    }
}
