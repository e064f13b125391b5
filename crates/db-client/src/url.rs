//! Parses the part of a JDBC URL after the subprotocol: `//HOST:PORT,HOST:PORT/DATABASE?NAME=VALUE&…`.

use streamkeeper_net::form;

/// A parsed JDBC URL. Absent parts are `None` or empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct JdbcUrl {
    pub(crate) hosts: Vec<(String, u16)>,
    pub(crate) database: String,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    /// All parameters except the user and the password.
    pub(crate) parameters: Vec<(String, String)>,
}

impl JdbcUrl {
    /// Parses the text after the subprotocol. `port` is the default port.
    ///
    /// # Errors
    /// If the URL is invalid. The message describes the expected form.
    pub(crate) fn parse(text: &str, port: u16) -> Result<Self, String> {
        let (location, parameters) = text.split_once('?').unwrap_or((text, ""));
        let (hosts, database) = match location.strip_prefix("//") {
            Some(location) => location.split_once('/').unwrap_or((location, "")),
            None => ("localhost", location),
        };
        // Accept `USER:PASSWORD@`, which is common elsewhere, although the JDBC drivers do not support it.
        let (credentials, hosts) =
            hosts.rsplit_once('@').map_or((None, hosts), |(credentials, hosts)| (Some(credentials), hosts));
        let hosts = hosts.split(',').map(|text| parse_host(text, port)).collect::<Result<_, _>>()?;
        let mut url = Self { hosts, database: percent_decode(database, "the database")?, ..Self::default() };
        if let Some(credentials) = credentials {
            let (name, password) = credentials
                .split_once(':')
                .map_or((credentials, None), |(name, secret)| (name, Some(secret)));
            url.user = Some(percent_decode(name, "the user")?);
            url.password = password.map(|password| percent_decode(password, "the password")).transpose()?;
        }
        for parameter in parameters.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let value = percent_decode(value, &format!("`{name}`"))?;
            match name {
                "user" => url.user = Some(value),
                "password" => url.password = Some(value),
                _ => url.parameters.push((name.to_owned(), value)),
            }
        }
        Ok(url)
    }
}

/// Whether a list has a parameter with this value, in any case.
pub(crate) fn is_listed(parameters: &[(&str, &str)], name: &str, value: &str) -> bool {
    parameters
        .iter()
        .any(|(listed_name, listed_value)| *listed_name == name && listed_value.eq_ignore_ascii_case(value))
}

fn parse_host(text: &str, default_port: u16) -> Result<(String, u16), String> {
    let (name, port) = match text.rsplit_once(':') {
        // A colon within brackets belongs to an IPv6 address, and does not start the port.
        Some((name, port)) if !port.contains(']') => {
            // Do not echo the port: it may be a password whose `@` is missing.
            (
                name,
                port.parse().map_err(|_| format!("valid: expected a port from 1 to 65535 after '{name}'"))?,
            )
        }
        _ => (text, default_port),
    };
    let name = name.trim_matches(['[', ']']);
    Ok((if name.is_empty() { "localhost" } else { name }.to_owned(), port))
}

/// Decodes a percent-encoded component. An error message contains `what` instead of the text, because the
/// text may be a password.
fn percent_decode(text: &str, what: &str) -> Result<String, String> {
    if !form::has_valid_escapes(text) {
        return Err(format!("valid: % must be encoded as %25 in {what}"));
    }
    String::from_utf8(form::decode_component(text)).map_err(|_| format!("valid: {what} must be UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_and_errors_hide_passwords() {
        let url = JdbcUrl::parse("//a,[::1]:7/shop?user=al&password=p%26%40&x=y", 5).expect("a valid URL");
        assert_eq!(url.hosts, [("a".to_owned(), 5), ("::1".to_owned(), 7)]);
        assert_eq!((url.database.as_str(), url.user.as_deref()), ("shop", Some("al")));
        assert_eq!((url.password.as_deref(), url.parameters.len()), (Some("p&@"), 1));
        let url = JdbcUrl::parse("//al:secret@h:1/db", 5).expect("a valid URL");
        assert_eq!((url.user.as_deref(), url.password.as_deref()), (Some("al"), Some("secret")));
        for invalid_url in ["//al:hunter2/db", "//al:hunter2%zz@h/db", "//h/db?password=hunter2%zz"] {
            let message = JdbcUrl::parse(invalid_url, 5).expect_err("the URL is invalid");
            assert!(!message.contains("hunter2"), "{message}");
        }
        let url = JdbcUrl::parse("shop", 5).expect("a valid URL");
        assert_eq!((url.hosts, url.database.as_str()), (vec![("localhost".to_owned(), 5)], "shop"));
    }
}
