//! The shell's command-line options, which match zkCli's.

use std::path::PathBuf;
use std::time::Duration;

use streamkeeper_zk_client::client::Login;
use streamkeeper_zk_client::config::ClientSettings;

/// The shell's command-line options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The connect string, `host:port,…/chroot`, or empty if none was given.
    pub servers: String,
    /// ZooKeeper client settings with the lowest precedence.
    pub defaults: Vec<(String, String)>,
    /// The SASL credentials to use if the settings have none.
    pub login: Option<Login>,
    /// A file with ZooKeeper client settings.
    pub client_configuration: Option<PathBuf>,
    /// Client settings from `-Dkey=value`, which have the highest precedence.
    pub settings: Vec<(String, String)>,
    /// The requested session timeout.
    pub timeout: Duration,
    /// Whether a read-only server is acceptable.
    pub read_only: bool,
    /// Whether to retry connecting until the timeout.
    pub wait_for_connection: bool,
    /// A command to run; empty for an interactive shell.
    pub command: Vec<String>,
}

impl Options {
    /// The usage line of the shell.
    pub const USAGE: &str = "streamkeeper zk [-server host:port[,host:port…][/chroot]] [-client-configuration file] [-Dkey=value…] [-timeout ms] [-r] [-waitforconnection] [COMMAND…]";

    /// Parses the options, with one or two dashes, and the command after them.
    pub fn parse(words: &[String]) -> Result<Options, String> {
        let mut options = Options {
            servers: String::new(),
            defaults: Vec::new(),
            login: None,
            client_configuration: None,
            settings: Vec::new(),
            timeout: Duration::from_secs(30),
            read_only: false,
            wait_for_connection: false,
            command: Vec::new(),
        };

        let mut words = words.iter();
        while let Some(word) = words.next() {
            let Some(name) = word.strip_prefix('-') else {
                options.command.push(word.clone());
                options.command.extend(words.by_ref().cloned());
                break;
            };
            let name = name.strip_prefix('-').unwrap_or(name);
            if let Some(setting) = parse_property(word) {
                options.settings.push(setting);
                continue;
            }
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
            match name {
                "server" => options.servers = value()?.clone(),
                "client-configuration" => options.client_configuration = Some(value()?.into()),
                "timeout" => {
                    let text = value()?;
                    let ms = text.parse().ok().filter(|ms| *ms > 0 && *ms <= i32::MAX as u64);
                    options.timeout = ms
                        .map(Duration::from_millis)
                        .ok_or_else(|| format!("{word} needs a number of ms, not `{text}`"))?;
                }
                "r" => options.read_only = true,
                "waitforconnection" => options.wait_for_connection = true,
                "" => {
                    options.command.extend(words.by_ref().cloned());
                    break;
                }
                _ => return Err(format!("unknown option {word}")),
            }
        }
        Ok(options)
    }

    /// Merges the client settings from all sources. `flags` are zkCli's JVM flags, which can also contain
    /// settings.
    pub(super) fn client_settings(
        &self,
        flags: &str,
    ) -> streamkeeper_zk_client::config::Result<ClientSettings> {
        let flags: Vec<_> = flags.split_whitespace().filter_map(parse_property).collect();
        let pairs = |list: &[(String, String)]| {
            list.iter().map(|(key, value)| (key.clone(), value.clone())).collect::<Vec<_>>()
        };
        // The configuration file overrides `below_file`, and `above_file` overrides the file.
        let below_file = [pairs(&self.defaults), flags].concat();
        let above_file = pairs(&self.settings);
        let settings = ClientSettings::read(
            below_file.iter().map(|(key, value)| (key.as_str(), value.as_str())),
            self.client_configuration.as_deref(),
            above_file.iter().map(|(key, value)| (key.as_str(), value.as_str())),
        )?;
        let login = self.login.as_ref().map(|login| (login.user.clone(), login.password.clone()));
        Ok(ClientSettings { login: settings.login.or(login), ..settings })
    }
}

/// Parses a Java system property, `-Dkey=value`.
fn parse_property(word: &str) -> Option<(String, String)> {
    let (key, value) = word.strip_prefix("-D")?.split_once('=')?;
    Some((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Options, String> {
        Options::parse(&text.split_whitespace().map(String::from).collect::<Vec<_>>())
    }

    #[test]
    fn options_are_parsed_up_to_the_command() {
        let options = parse(
            "-server a:1/x -client-configuration c.properties --timeout 5000 -r -waitforconnection ls -R /",
        )
        .unwrap();
        assert_eq!(options.servers, "a:1/x");
        assert_eq!(options.client_configuration, Some("c.properties".into()));
        assert_eq!(options.timeout, Duration::from_secs(5));
        assert!(options.read_only && options.wait_for_connection);
        assert_eq!(options.command, ["ls", "-R", "/"]);
        let none = parse("").unwrap();
        assert!(none.servers.is_empty() && none.command.is_empty());
        for wrong in ["-server", "-timeout x", "-timeout 0", "-x ls", "-D", "-Dx ls"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn command_line_settings_override_jvm_flags() {
        let mut options = parse("-Dzookeeper.client.secure=true -server a ls /").unwrap();
        assert_eq!((options.servers.as_str(), options.command.len()), ("a", 2));
        let flags = "-Xmx1g -Dzookeeper.client.secure=false -Dzookeeper.ssl.protocol=TLSv1.2";
        let settings = options.client_settings(flags).unwrap();
        assert!(settings.secure && settings.tls.protocols == ["TLSv1.2"] && settings.login.is_none());
        options.login = Some(Login { user: "ann".into(), password: streamkeeper_tls::Secret("x".into()) });
        assert_eq!(options.client_settings("").unwrap().login.unwrap().0, "ann");
    }
}
