//! Redacts secrets from configurations, table definitions, and messages that quote them.
//!
//! Invariant: all output that quotes user text (errors, events, logs, job names) passes through [`hidden`],
//! or through [`secrets`] where text positions matter.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

use parking_lot::RwLock;

/// The replacement for a redacted value, as in Flink.
pub const HIDDEN: &str = "******";

/// The prefix of a secret that a cluster has encrypted.
pub const CIPHERTEXT_PREFIX: &str = "streamkeeper-sealed:";

/// A key that contains one of these substrings is a [credential](is_credential). Never change this list.
const CREDENTIAL_PARTS: &[&str] = &[
    "password",
    "secret",
    "fs.azure.account.key",
    "encryption.key",
    "apikey",
    "api-key",
    "auth-params",
    "basic-auth",
    "jaas.config",
    "token",
    "credential",
    "header.authorization",
];
/// A key that contains one of these substrings has a secret value too.
const SECRET_PARTS: &[&str] = &[
    "passwd",
    "passphrase",
    "api_key",
    "api.key",
    "account-key",
    "private-key",
    "private_key",
    "private.key",
    "privatekey",
    "keystore.key",
    "sse.key",
    "header.",
    "headers.",
];
/// Additional suffixes of secret option names: ZooKeeper's credentials are named after their schemes.
const OPTION_SUFFIXES: &[&str] = &["digest", "zookeeper.sasl"];
/// Additional suffixes that mark a URL query parameter as secret.
const URL_SUFFIXES: &[&str] = &["signature"];
const URL_NAMES: &[&str] = &["sig", "pwd", "key"];
/// The public query parameters of a URL, in lower case and separated by spaces. With [`PUBLIC_URL_SUFFIXES`], they
/// must cover what the database clients accept, because a cluster's clients plan with encrypted secrets.
const PUBLIC_URL_NAMES: &str = "\
    adaptivefetchmaximum adaptivefetchminimum application-name applicationname appname authmechanism \
    authsource autosave binarytransferdisable binarytransferenable channelbinding characterset \
    charactersetresults charset clientcertificatekeystoreurl connectionattributes connectioncollation \
    currentschema database databasemetadatacachefields databasemetadatacachefieldsmib databaseterm \
    enabledtlsprotocols hostrecheckseconds keystore logger loggerfile loggerlevel maxallowedpacket \
    maxreconnects maxresultbuffer nettimeoutforstreamingresults options preparedstatementcachequeries \
    preparedstatementcachesizemib preparethreshold prepstmtcachesqllimit queriesbeforeretrysource replicaset \
    retriesalldown secondsbeforeretrysource serversslcert sessionvariables slowquerythresholdmillis ssl \
    sslcert sslfactory sslkey sslrootcert tcprcvbuf tcpsndbuf tlsversions trustcertificatekeystoreurl \
    truststore unknownlength useconfigs user zerodatetimebehavior";
const PUBLIC_URL_SUFFIXES: &[&str] = &["encoding", "mode", "size", "timeout", "timezone", "type", "version"];
/// Additional substrings that mark an entry of a parameter list as secret.
const PARAMETER_PARTS: &[&str] = &["pwd"];
const PARAMETER_SUFFIXES: &[&str] = &["key"];
const PARAMETER_LAST_WORDS: &[&str] = &["auth", "authorization", "pass", "pw"];

/// Redacts a value for display: entirely if its key marks a secret, and otherwise its embedded secrets, such
/// as URL passwords.
pub fn shown(key: &str, value: &str) -> String {
    if is_secret(key) {
        HIDDEN.to_owned()
    } else {
        with_secret_parts(key, value, &|_| Some(HIDDEN.to_owned()))
    }
}

/// Replaces the secrets within the value of a key that is not itself secret: URL passwords, and the secret
/// entries of a parameter list. `change` computes each replacement, as in [`with_passwords`]. In addition, a
/// replacement must not contain commas, quotes or spaces.
pub fn with_secret_parts(key: &str, value: &str, change: &dyn Fn(&str) -> Option<String>) -> String {
    with_passwords(&replace_ranges(value, secret_parameters(key, value), change), change)
}

/// Whether the value of a key is a list of named parameters, some of which may be secrets.
pub fn is_parameter_list(key: &str) -> bool {
    parameter_separators(key).is_some()
}

/// The separators between the entries of a key's value, and between their names and values, if the value is
/// a list of named parameters.
fn parameter_separators(key: &str) -> Option<(char, char)> {
    match key {
        "pipeline.global-job-parameters" => Some((',', ':')),
        _ if key == "java.options" || key.starts_with("env.java.opts") => Some((' ', '=')),
        _ => None,
    }
}

/// The positions of the secret values in a parameter list, such as `db.password:a,mode:b`. Quotes protect
/// separators, around a value or around a whole entry.
fn secret_parameters(key: &str, list: &str) -> Vec<Range<usize>> {
    let Some((entry_separator, value_separator)) = parameter_separators(key) else { return Vec::new() };
    let mut found = Vec::new();
    let mut entry_start = 0;
    let mut quote = None;
    // The start of the current entry's value, and whether a quote was open there.
    let mut value: Option<(usize, bool)> = None;
    for (at, c) in list.char_indices().chain([(list.len(), entry_separator)]) {
        let is_separator = c == entry_separator || entry_separator == ' ' && c.is_whitespace();
        if is_separator && (quote.is_none() || at == list.len()) {
            if let Some((start, is_quoted)) =
                value.take().filter(|(start, _)| is_secret_entry_name(&list[entry_start..*start]))
            {
                let text = list[start..at].trim_end();
                let end = start + text.len() - usize::from(is_quoted && text.ends_with(['\'', '"']));
                found.extend((start < end).then_some(start..end));
            }
            entry_start = at + c.len_utf8();
        } else if c == value_separator && value.is_none() {
            value = Some((at + 1, quote.is_some()));
        } else if matches!(c, '\'' | '"') && quote.is_none_or(|open| open == c) {
            quote = quote.xor(Some(c));
        }
    }
    found
}

/// Whether a parameter's name marks a secret. Users choose these names freely, so more spellings match than
/// for options.
fn is_secret_entry_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let words: Vec<&str> =
        name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let is_secret_last_word = |word: &&str| {
        PARAMETER_SUFFIXES.iter().any(|end| word.ends_with(end)) || PARAMETER_LAST_WORDS.contains(word)
    };
    is_secret(&name)
        || PARAMETER_PARTS.iter().any(|part| name.contains(part))
        || words.last().is_some_and(is_secret_last_word)
}

/// Replaces the password in `http://user:PASSWORD@host`, and the values of all query parameters that are not
/// public, with the result of `change`, unless that is `None`. To be found again, a replacement must not contain
/// `@`, `/`, `?`, `#` or `&`.
pub fn with_passwords(value: &str, change: &dyn Fn(&str) -> Option<String>) -> String {
    replace_ranges(value, url_password_ranges(value, UrlUse::Address), change)
}

fn replace_ranges(
    value: &str,
    secrets: Vec<Range<usize>>,
    change: &dyn Fn(&str) -> Option<String>,
) -> String {
    let mut out = String::with_capacity(value.len());
    let mut copied_end = 0;
    for Range { start, end } in secrets {
        // Skip a match that overlaps the previous one.
        let new = if start < copied_end { None } else { change(&value[start..end]) };
        if let Some(new) = new {
            out.push_str(&value[copied_end..start]);
            out.push_str(&new);
            copied_end = end;
        }
    }
    out + &value[copied_end..]
}

/// Redacts the secrets in a text.
pub fn hidden(text: &str) -> Cow<'_, str> {
    let secrets = secrets(text);
    if secrets.is_empty() {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    let mut copied_end = 0;
    for Range { start, end } in secrets {
        out.push_str(&text[copied_end..start]);
        out.push_str(HIDDEN);
        copied_end = end;
    }
    Cow::Owned(out + &text[copied_end..])
}

/// Returns the sorted, disjoint ranges of the secrets in any text, such as truncated SQL. Secrets follow
/// `'password' =`, `password=`, `"password":` and the like, or are in URLs. Redacted values are skipped.
pub fn secrets(text: &str) -> Vec<Range<usize>> {
    let mut found = secret_value_ranges(text);
    found.extend(crate::sql_options::declared_secret_ranges(text));
    let mut begin = 0;
    for word in text.split_inclusive(char::is_whitespace) {
        if word.contains("://") || word.contains('?') {
            // Quotes and brackets end a URL in a text.
            for part in word.split_inclusive(['\'', '"', '`', '<', '>', ')', ';']) {
                let url = part.trim_end_matches(|c: char| c.is_whitespace() || "'\"`<>);".contains(c));
                let ranges = url_password_ranges(url, UrlUse::after(&text[..begin]));
                found.extend(ranges.into_iter().map(|at| begin + at.start..begin + at.end));
                begin += part.len();
            }
        } else {
            begin += word.len();
        }
    }
    found.sort_by_key(|secret| secret.start);
    let mut merged: Vec<Range<usize>> = Vec::new();
    for secret in found {
        match merged.last_mut().filter(|last| secret.start < last.end) {
            Some(last) => last.end = last.end.max(secret.end),
            None => merged.push(secret),
        }
    }
    merged.retain(|secret| !text[secret.clone()].starts_with(HIDDEN));
    merged
}

/// Returns the value ranges of the options and parameters whose names mark secrets.
fn secret_value_ranges(text: &str) -> Vec<Range<usize>> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(begin) = text[at..].find(is_name_char).map(|begin| at + begin) {
        let end = text[begin..].find(|c| !is_name_char(c)).map_or(text.len(), |end| begin + end);
        at = end;
        let name = &text[begin..end];
        let is_list = is_parameter_list(name);
        if !is_list && !names_secret(name) {
            continue;
        }
        // Redact a parameter list with secrets as a whole, because its quotes may be escaped in this text.
        let is_hidden = |value: &Range<usize>| {
            !is_list || !secret_parameters(name, &text[value.clone()].replace("''", "'")).is_empty()
        };
        let quote = text[end..].chars().next().filter(|c| matches!(c, '\'' | '"' | '`'));
        let after_name = &text[end + quote.map_or(0, char::len_utf8)..];
        let value = after_name.trim_start();
        let is_assigned = value.starts_with('=') || quote.is_some() && value.starts_with(':');
        let value = if is_assigned {
            value.trim_start_matches([':', '=', '>', ' ', '\t', '\r', '\n'])
        } else {
            value
        };
        let start = text.len() - value.len();
        let length = match value.chars().next() {
            // A quoted value after a single-quoted key is secret even without `=`, which the user may have
            // forgotten.
            Some(open @ ('\'' | '"')) if is_assigned || quote == Some('\'') => {
                found.extend(Some(start + 1..start + 1 + quoted_length(&value[1..], open)).filter(is_hidden));
                continue;
            }
            _ if !is_assigned => continue,
            _ if is_list => value.find(char::is_whitespace).unwrap_or(value.len()),
            _ => value.find([' ', '\t', '\r', '\n', ',', ';', ')', '&', '\'', '"']).unwrap_or(value.len()),
        };
        found.extend(Some(start..start + length).filter(is_hidden));
    }
    found.retain(|secret| !secret.is_empty());
    found
}

/// Returns the length of a quoted string, which may be unterminated. A quote is escaped by doubling or by a
/// backslash.
fn quoted_length(text: &str, quote: char) -> usize {
    let mut characters = text.char_indices().peekable();
    while let Some((at, character)) = characters.next() {
        if character == '\\' && quote == '"'
            || character == quote && characters.peek().is_some_and(|(_, c)| *c == quote)
        {
            characters.next();
        } else if character == quote {
            return at;
        }
    }
    text.len()
}

/// Secret options that cannot be recognized by their names. A program's custom connectors declare them.
static DECLARED_SECRET_OPTIONS: RwLock<BTreeSet<String>> = RwLock::new(BTreeSet::new());

/// Declares an option as secret, so that its value is redacted everywhere.
pub fn declare(option: &str) {
    DECLARED_SECRET_OPTIONS.write().insert(option.to_ascii_lowercase());
}

/// Whether the value of a table or job option is a secret. ZooKeeper credentials are named after their
/// schemes.
pub fn names_secret(option: &str) -> bool {
    is_secret(option) || is_credential(option)
}

/// Whether an option is known to grant access without selecting rows, so that a job keeps its state when the value
/// changes. Stored fingerprints depend on this set. It omits most secrets that [`names_secret`] finds.
pub fn is_credential(option: &str) -> bool {
    let is_declared = || {
        let declared = DECLARED_SECRET_OPTIONS.read();
        !declared.is_empty() && declared.contains(&option.to_ascii_lowercase())
    };
    contains_any(option, CREDENTIAL_PARTS)
        || OPTION_SUFFIXES.iter().any(|end| option.ends_with(end))
        || is_declared()
}

/// The role of a URL, which decides which of its query parameters are secrets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UrlUse {
    /// The address of a server. A parameter is secret unless it is public.
    Address,
    /// A string literal of a query. Only names mark secrets, so that the query stays readable.
    Data,
}

impl UrlUse {
    /// The role of a URL that follows this text. A quoted URL is an address only after `'name' =`.
    fn after(text: &str) -> Self {
        let Some(before_quote) = text.strip_suffix('\'') else { return Self::Address };
        match before_quote.trim_end().strip_suffix('=') {
            Some(name) if name.trim_end().ends_with('\'') => Self::Address,
            _ => Self::Data,
        }
    }
}

/// Returns the ranges of the URL passwords and secret query parameters in a text, in order.
fn url_password_ranges(text: &str, url_use: UrlUse) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    for (at, _) in text.match_indices("://") {
        let begin = at + 3;
        let rest = &text[begin..];
        let authority = &rest[..rest.find(['/', '?', '#']).unwrap_or(rest.len())];
        let is_host = |authority: &str| {
            let port = authority.rsplit_once(':').map_or("", |(_, port)| port);
            port.bytes().all(|byte| byte.is_ascii_digit()) || port.contains(']')
        };
        let userinfo_end = match authority.rfind('@') {
            // Search beyond the authority for the `@`. A password with an unescaped slash (%2F) cannot be
            // used to connect, but is still a secret.
            None if !is_host(authority) => rest.rfind('@'),
            userinfo_end => userinfo_end,
        };
        let name = userinfo_end.and_then(|end| rest[..end].find(':').map(|name| name + 1..end));
        found.extend(name.map(|password| begin + password.start..begin + password.end));
    }
    let mut begin = text.find('?').map_or(text.len(), |at| at + 1);
    let has_scheme = text[..begin].contains("://") || text.starts_with("jdbc:");
    let is_address = has_scheme && url_use == UrlUse::Address;
    for parameter in text[begin..].split('&') {
        if let Some((name, value)) = parameter.split_once('=')
            && (names_secret_parameter(name) || is_address && !is_public_parameter(name, value))
        {
            found.push(begin + name.len() + 1..begin + name.len() + 1 + value.len());
        }
        begin += parameter.len() + 1;
    }
    found.retain(|password| !password.is_empty());
    found.sort_by_key(|password| password.start);
    found
}

/// Whether a URL's query parameter is declared public, or has a boolean value.
fn is_public_parameter(name: &str, value: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-");
    // In a path such as `s3://bucket/0?/hour=1`, the question mark is a wildcard.
    let is_path = name.contains('/');
    is_path
        || PUBLIC_URL_NAMES.split(' ').any(|public| public == name)
        || PUBLIC_URL_SUFFIXES.iter().any(|end| name.ends_with(end))
        || value.eq_ignore_ascii_case("true")
        || value.eq_ignore_ascii_case("false")
}

/// Whether the name of a URL's query parameter marks a secret.
fn names_secret_parameter(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-");
    is_secret(&name) || URL_SUFFIXES.iter().any(|end| name.ends_with(end)) || URL_NAMES.contains(&&*name)
}

/// Whether a configuration key's name marks its value as a secret.
pub fn is_secret(key: &str) -> bool {
    contains_any(key, CREDENTIAL_PARTS) || contains_any(key, SECRET_PARTS)
}

fn contains_any(key: &str, parts: &[&str]) -> bool {
    let key = key.to_ascii_lowercase();
    parts.iter().any(|part| key.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_recognized_by_key() {
        assert!(is_secret("security.ssl.rest.key-password") && is_secret("s3.Secret-Key"));
        assert!(is_secret("properties.sasl.jaas.config") && is_secret("s3.session.token"));
        assert!(names_secret("zookeeper.sasl") && names_secret("zookeeper.digest"));
        assert!(is_secret("header.X-Tenant") && !is_credential("header.X-Tenant"));
        assert!(!is_secret("parallelism.default") && !is_secret("s3.endpoint") && !is_secret("url"));
    }

    #[test]
    fn secrets_in_quoted_text_are_redacted() {
        declare("Pin");
        for (text, shown) in [
            (
                "CREATE TABLE t (a INT) WITH ('password' = 'it''s, x' , 'a' = 'b')",
                "CREATE TABLE t (a INT) WITH ('password' = '**' , 'a' = 'b')",
            ),
            ("WITH ('password' 'hunter2')", "WITH ('password' '**')"),
            ("WITH ('password' = \"hunter 2\", 'pin' = 1234)", "WITH ('password' = \"**\", 'pin' = **)"),
            (
                "'zookeeper.digest'='a:b' and then 'password' = 'with no end",
                "'zookeeper.digest'='**' and then 'password' = '**",
            ),
            ("it's SET s3.secret-key=abc;", "it's SET s3.secret-key=**;"),
            (r#"{"api_key":"a","token":"x\"y","b":1}"#, r#"{"api_key":"**","token":"**","b":1}"#),
            (
                "no answer of http://al:pw@h?sig=pw: 'url' = 'jdbc:x://b:pw@h/d?user=b&password=pw', 'c'",
                "no answer of http://al:**@h?sig=** 'url' = 'jdbc:x://b:**@h/d?user=b&password=**', 'c'",
            ),
            ("GET /x?token=a&b=c", "GET /x?token=**&b=c"),
        ] {
            assert_eq!(hidden(text), shown.replace("**", HIDDEN), "{text}");
            assert_eq!(hidden(&hidden(text)), hidden(text), "redaction is idempotent");
        }
        for plain in [
            "the password is wrong",
            "unexpected token 'x'",
            "password must not be empty: 'a'",
            "'password' = ''",
            "token:",
            "é'password'",
            "'password' =",
        ] {
            assert_eq!(hidden(plain), plain);
        }
    }

    #[test]
    fn redaction_matches_the_recorded_cases() {
        let cases: serde_json::Value = serde_json::from_str(include_str!("secret_cases.json")).unwrap();
        for case in cases["redacted"].as_array().unwrap() {
            let text = case[0].as_str().unwrap();
            let expected = case[1].as_str().unwrap();
            assert_eq!(hidden(text), expected, "{text}");
            assert_eq!(hidden(expected), expected, "redaction is idempotent");
        }
        for case in cases["unchanged"].as_array().unwrap() {
            let text = case.as_str().unwrap();
            assert_eq!(hidden(text), text);
        }
    }

    #[test]
    fn secret_entries_of_parameter_lists_are_replaced_reversibly() {
        const PARAMETERS: &str = "pipeline.global-job-parameters";
        for (key, value, expected) in [
            (PARAMETERS, "db.password:a b,mode:fast", "db.password:**,mode:fast"),
            (PARAMETERS, "n:1, API_KEY:'a,b:c',pwd:é", "n:1, API_KEY:**,pwd:**"),
            (PARAMETERS, "'token:a,b',url:'http://al:pw@h'", "'token:**',url:'http://al:**@h'"),
            (PARAMETERS, "password:,keys:3,secret", "password:,keys:3,secret"),
            ("java.options", "-Xmx1g -Ddb.password=a,b -Dmode=x", "-Xmx1g -Ddb.password=** -Dmode=x"),
            ("pipeline.name", "token:a", "token:a"),
        ] {
            assert_eq!(shown(key, value), expected.replace("**", HIDDEN), "{value}");
            let vault = std::cell::RefCell::new(Vec::new());
            let seal = |plain: &str| {
                vault.borrow_mut().push(plain.to_owned());
                Some(format!("sealed:{}", vault.borrow().len() - 1))
            };
            let open = |sealed: &str| {
                Some(vault.borrow()[sealed.strip_prefix("sealed:")?.parse::<usize>().ok()?].clone())
            };
            assert_eq!(with_secret_parts(key, &with_secret_parts(key, value, &seal), &open), value);
        }
    }

    #[test]
    fn url_passwords_are_redacted() {
        for (value, shown_value) in [
            (
                "jdbc:postgresql://al:pw@h:5432/db?user=al&password=pw&ssl=true",
                "jdbc:postgresql://al:**@h:5432/db?user=al&password=**&ssl=true",
            ),
            ("http://a:p,w@one:80/x,https://b:p@w@two", "http://a:**@one:80/x,https://b:**@two"),
            ("http://h:8081?options=http://a:pw@b", "http://h:8081?options=http://a:**@b"),
            ("https://h/x?api-version=1&code=pw&a=TRUE", "https://h/x?api-version=1&code=**&a=TRUE"),
            ("jdbc:postgresql:db?pin=1&sslMode=a", "jdbc:postgresql:db?pin=**&sslMode=a"),
            ("https://al:p/w?@h/x", "https://al:**@h/x"),
            ("https://s3/b?X-Amz-Signature=1f&api_key=2", "https://s3/b?X-Amz-Signature=**&api_key=**"),
            ("http://h?token=a,http://b:pw@c", "http://h?token=**"),
        ] {
            assert_eq!(shown("url", value), shown_value.replace("**", HIDDEN), "{value}");
            assert_eq!(with_passwords(value, &|_| None), value);
        }
        for plain in [
            "http://[::1]:80/a@b",
            "s3://bucket/a:b@c",
            "s3://bucket/day=0?/hour=1",
            "is it?a=b",
            "jdbc:mysql://al@h/db?user=al",
            "host:9092",
            "://",
            "?",
            "?=&=",
            "a://:@",
        ] {
            assert_eq!(shown("url", plain), plain);
        }
    }
}
