//! MySQL connection settings, parsed from a JDBC URL with the parameter names of the MySQL and MariaDB JDBC
//! drivers.

use std::time::Duration;

use streamkeeper_tls::client_settings::{SslMode, TlsClientSettings};
use streamkeeper_tls::{Secret, Store};

use crate::JdbcUrl;
use crate::url::is_listed;

/// The default connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Parameters that are silently ignored: JDBC driver tuning, and behavior that is always enabled here.
const SILENTLY_IGNORED_PARAMETERS: &[&str] = &[
    "allowLoadLocalInfile",
    "allowLocalInfile",
    "allowMultiQueries",
    "allowUrlInLocalInfile",
    "alwaysSendSetIsolation",
    "autoDeserialize",
    "autoReconnect",
    "autoReconnectForPools",
    "cacheCallableStmts",
    "cachePrepStmts",
    "cacheResultSetMetadata",
    "cacheServerConfiguration",
    "callableStmtCacheSize",
    "characterEncoding",
    "characterSet",
    "characterSetResults",
    "charset",
    "connectionAttributes",
    "continueBatchOnError",
    "databaseTerm",
    "defaultFetchSize",
    "disableMariaDbDriver",
    "dontTrackOpenResources",
    "dumpQueriesOnException",
    "elideSetAutoCommits",
    "emulateUnsupportedPstmts",
    "enableQueryTimeouts",
    "initialTimeout",
    "logger",
    "maintainTimeStats",
    "maxAllowedPacket",
    "maxReconnects",
    "metadataCacheSize",
    "netTimeoutForStreamingResults",
    "noAccessToProcedureBodies",
    "nullCatalogMeansCurrent",
    "nullDatabaseMeansCurrent",
    "nullNamePatternMatchesAll",
    "permitMysqlScheme",
    "pinGlobalTxToPhysicalConnection",
    "prepStmtCacheSize",
    "prepStmtCacheSqlLimit",
    "remarks",
    "rewriteBatchedStatements",
    "tcpNoDelay",
    "tcpRcvBuf",
    "tcpSndBuf",
    "transformedBitIsBoolean",
    "useAffectedRows",
    "useBulkStmts",
    "useBulkStmtsForInserts",
    "useConfigs",
    "useCursorFetch",
    "useInformationSchema",
    "useJDBCCompliantTimezoneShift",
    "useLegacyDatetimeCode",
    "useLocalSessionState",
    "useLocalTransactionState",
    "useMysqlMetadata",
    "useOldAliasMetadataBehavior",
    "useReadAheadInput",
    "useServerPrepStmts",
    "useTimezone",
    "useUnbufferedInput",
    "useUnicode",
    "yearIsDateType",
];

/// Parameters that have no effect and cause a warning, because users may rely on them.
const INEFFECTIVE_PARAMETERS: &[&str] = &[
    "connectionCollation",
    "connectionTimeZone",
    "createDatabaseIfNotExist",
    "enabledTLSProtocols",
    "failOverReadOnly",
    "forceConnectionTimeZoneToSession",
    "interactiveClient",
    "jdbcCompliantTruncation",
    "logSlowQueries",
    "noDatetimeStringSync",
    "preserveInstants",
    "profileSQL",
    "queriesBeforeRetrySource",
    "retriesAllDown",
    "secondsBeforeRetrySource",
    "serverTimezone",
    "slowQueryThresholdMillis",
    "tcpKeepAlive",
    "timezone",
    "tinyInt1isBit",
    "tlsVersions",
    "useCompression",
];

/// Parameters with the value that asks for what happens anyway.
const DEFAULT_PARAMETERS: &[(&str, &str)] = &[
    ("autocommit", "true"),
    ("createDatabaseIfNotExist", "false"),
    ("emptyStringsConvertToZero", "false"),
    ("failOverReadOnly", "false"),
    ("forceConnectionTimeZoneToSession", "false"),
    ("jdbcCompliantTruncation", "true"),
    ("padCharsWithSpace", "false"),
    ("preserveInstants", "true"),
    ("sendFractionalSeconds", "true"),
    ("tinyInt1isBit", "false"),
    ("useCompression", "false"),
];

/// The hosts, credentials and connection settings of a database.
#[derive(Debug, Clone)]
pub struct Address {
    /// The hosts and ports, in the order in which they are tried.
    pub hosts: Vec<(String, u16)>,
    /// The user to authenticate as.
    pub user: String,
    /// The user's password.
    pub password: Option<String>,
    /// The default database.
    pub database: String,
    /// The TLS settings.
    pub trust: TlsClientSettings,
    /// The timeout for connecting to one host.
    pub connect_timeout: Duration,
    /// The timeout for a statement's response. `None` waits indefinitely.
    pub answer_timeout: Option<Duration>,
    /// Whether the password may be encrypted with a public key that the server sends without TLS
    /// (`allowPublicKeyRetrieval`).
    pub takes_key: bool,
    /// Whether the zero date `0000-00-00` is read as NULL (`zeroDateTimeBehavior`).
    pub zero_is_null: bool,
    /// The session variables to assign with `SET`.
    pub settings: Vec<String>,
    /// The URL parameters that have no effect. The caller warns about them.
    pub ignored: Vec<String>,
}

impl Address {
    /// The name and value of the parameter that sets the time zone, in a URL for [`Self::of_url`]. A connection
    /// does not apply it, so it is among the [ignored](Self::ignored) parameters.
    pub fn time_zone_parameter(rest: &str) -> Option<(String, String)> {
        let mut parameters = JdbcUrl::parse(rest, 0).ok()?.parameters.into_iter();
        parameters
            .rfind(|(name, _)| matches!(name.as_str(), "serverTimezone" | "connectionTimeZone" | "timezone"))
    }

    /// Parses the part of a URL after `jdbc:mysql:` or `jdbc:mariadb:`.
    ///
    /// # Errors
    /// If the URL is invalid. The message describes the expected form.
    pub fn of_url(rest: &str) -> Result<Self, String> {
        let form = "jdbc:mysql://HOST:PORT/DATABASE";
        if !rest.starts_with("//") {
            return Err(format!("{form}: other forms are not supported"));
        }
        let url = JdbcUrl::parse(rest, 3306)?;
        let mut address = Self {
            hosts: url.hosts,
            // Default to the operating system's user, as the `mysql` client does.
            user: url.user.or_else(|| std::env::var("USER").ok()).unwrap_or_default(),
            password: url.password,
            database: url.database,
            trust: TlsClientSettings::default(),
            connect_timeout: CONNECT_TIMEOUT,
            answer_timeout: None,
            takes_key: false,
            zero_is_null: false,
            settings: Vec::new(),
            ignored: Vec::new(),
        };

        let mut mode = None;
        let mut key_store = Store::default();
        // The legacy parameters that `sslMode` has replaced.
        let mut use_ssl = true;
        let mut require_ssl = false;
        let mut verify_certificate = false;
        for (name, value) in url.parameters {
            let is_true = value.eq_ignore_ascii_case("true");
            match name.as_str() {
                "sslMode" => mode = Some(parse_ssl_mode(&value)?),
                "useSSL" | "useSsl" => use_ssl = is_true,
                "requireSSL" => require_ssl = is_true,
                "verifyServerCertificate" => verify_certificate = is_true,
                "serverSslCert" | "trustCertificateKeyStoreUrl" | "trustStore" => {
                    address.trust.trusted = Some(value.trim_start_matches("file:").into());
                }
                "trustCertificateKeyStorePassword" | "trustStorePassword" => {
                    address.trust.trust_password = Some(Secret(value));
                }
                "clientCertificateKeyStoreUrl" | "keyStore" => {
                    key_store.location = value.trim_start_matches("file:").into();
                }
                "clientCertificateKeyStorePassword" | "keyStorePassword" => {
                    key_store.password = Some(Secret(value));
                }
                "keyPassword" => key_store.key_password = Some(Secret(value)),
                // The store type is only validated, because the format is detected from the file's first
                // bytes.
                "trustCertificateKeyStoreType"
                | "clientCertificateKeyStoreType"
                | "trustStoreType"
                | "keyStoreType" => {
                    if !["JKS", "PKCS12", "PEM"].iter().any(|kind| value.eq_ignore_ascii_case(kind)) {
                        return Err(format!("valid: {name} must be JKS, PKCS12 or PEM, not {value}"));
                    }
                }
                "allowPublicKeyRetrieval" => address.takes_key = is_true,
                "zeroDateTimeBehavior" => match value.to_ascii_uppercase().replace('_', "").as_str() {
                    "CONVERTTONULL" => address.zero_is_null = true,
                    "EXCEPTION" => {}
                    _ => {
                        return Err(format!(
                            "valid: {name} must be CONVERT_TO_NULL or EXCEPTION, not {value}"
                        ));
                    }
                },
                "sessionVariables" => address.settings.push(value),
                "connectTimeout" | "socketTimeout" => {
                    let millis = value
                        .parse()
                        .map_err(|_| format!("valid: {name} must be a number of milliseconds"))?;
                    let timeout = Duration::from_millis(millis);
                    match (millis, name.as_str()) {
                        // A timeout of 0 leaves the default unchanged.
                        (0, _) => {}
                        (_, "socketTimeout") => address.answer_timeout = Some(timeout),
                        _ => address.connect_timeout = timeout,
                    }
                }
                _ if SILENTLY_IGNORED_PARAMETERS.contains(&name.as_str()) => {}
                _ if is_listed(DEFAULT_PARAMETERS, &name, &value) => {}
                _ if INEFFECTIVE_PARAMETERS.contains(&name.as_str()) => address.ignored.push(name),
                _ => return Err(format!("{form}: the parameter '{name}' is not supported")),
            }
        }

        address.trust.key_store = Some(key_store).filter(|store| !store.location.as_os_str().is_empty());
        address.trust.mode = mode.unwrap_or(match (use_ssl, verify_certificate, require_ssl) {
            (false, ..) => SslMode::Disable,
            (true, true, _) => SslMode::VerifyCa,
            (true, false, true) => SslMode::Require,
            (true, false, false) => SslMode::Prefer,
        });
        Ok(address)
    }
}

/// Parses `sslMode`, with the values of both the MySQL and the MariaDB driver.
fn parse_ssl_mode(name: &str) -> Result<SslMode, String> {
    match name.to_ascii_uppercase().replace('-', "_").as_str() {
        "DISABLED" | "DISABLE" => Ok(SslMode::Disable),
        "PREFERRED" => Ok(SslMode::Prefer),
        "REQUIRED" | "TRUST" => Ok(SslMode::Require),
        "VERIFY_CA" => Ok(SslMode::VerifyCa),
        "VERIFY_IDENTITY" | "VERIFY_FULL" => Ok(SslMode::VerifyFull),
        _ => Err(format!(
            "valid: sslMode must be DISABLED, PREFERRED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY, not \
             '{name}'"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssl_modes_match_the_jdbc_drivers() {
        let mode = |parameters: &str| {
            Address::of_url(&format!("//h/d?{parameters}")).map(|address| address.trust.mode)
        };
        assert_eq!(mode("serverTimezone=UTC&useUnicode=true"), Ok(SslMode::Prefer));
        assert_eq!(mode("useSSL=false"), Ok(SslMode::Disable));
        assert_eq!(mode("useSSL=true&requireSSL=true"), Ok(SslMode::Require));
        assert_eq!(mode("verifyServerCertificate=true"), Ok(SslMode::VerifyCa));
        assert_eq!(mode("useSSL=false&sslMode=VERIFY_IDENTITY"), Ok(SslMode::VerifyFull));
        assert_eq!(mode("sslMode=verify-ca"), Ok(SslMode::VerifyCa));
    }

    #[test]
    fn invalid_url_error_explains_the_problem() {
        for (url, expected) in [
            ("loadbalance://a,b/d", "jdbc:mysql://HOST:PORT/DATABASE"),
            ("//h/d?sslMode=maybe", "VERIFY_IDENTITY"),
            ("//h/d?propertiesTransform=x", "'propertiesTransform' is not supported"),
            ("//h/d?zeroDateTimeBehavior=round", "CONVERT_TO_NULL"),
        ] {
            let error = Address::of_url(url).map(drop).expect_err(url);
            assert!(error.contains(expected), "{error}");
        }
    }
}
