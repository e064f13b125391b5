//! Extracts the hosts that a certificate is valid for: its subject alternative names, or its common name if
//! it has none.

use std::net::{IpAddr, ToSocketAddrs};

use super::der::{Der, Value, tag};

const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
const EXTENSIONS: u8 = 0xa3;

/// Names and addresses, as text. A name may begin with `*.`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hosts(Vec<String>);

impl Hosts {
    /// Those of a certificate (DER).
    pub fn of(certificate: &[u8]) -> Hosts {
        let alternative = alternative_names(certificate).unwrap_or_default();
        match alternative.is_empty() {
            false => Hosts(alternative),
            true => Hosts(subject(certificate).and_then(common_name).into_iter().collect()),
        }
    }

    /// Whether this host is one of them.
    pub fn include(&self, host: &str) -> bool {
        let address = host.parse::<IpAddr>().ok();
        self.0.iter().any(|name| match (address, name.strip_prefix("*.")) {
            (Some(address), _) => name.parse() == Ok(address),
            // A star stands for one label.
            (None, Some(domain)) => {
                host.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
            }
            (None, None) => name.eq_ignore_ascii_case(host),
        })
    }

    /// Whether one of them has this address.
    pub fn resolve_to(&self, address: IpAddr) -> bool {
        self.include(&address.to_string())
            || self.0.iter().filter(|name| !name.starts_with('*')).any(|name| {
                let found = (name.as_str(), 0).to_socket_addrs();
                found.is_ok_and(|mut found| found.any(|found| found.ip().to_canonical() == address))
            })
    }
}

impl std::fmt::Display for Hosts {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        if self.0.is_empty() { f.write_str("no host") } else { f.write_str(&self.0.join(", ")) }
    }
}

/// The fields behind the validity: the subject comes next.
fn from_subject(certificate: &[u8]) -> Option<Der<'_>> {
    let mut fields = Der(certificate).sequence()?.sequence()?;
    fields.optional(tag::CONTEXT_0);
    fields.expect(tag::INTEGER)?;
    let (_signature, _issuer, _validity) = (fields.sequence()?, fields.sequence()?, fields.sequence()?);
    Some(fields)
}

fn alternative_names(certificate: &[u8]) -> Option<Vec<String>> {
    let mut fields = from_subject(certificate)?;
    let (_subject, _key) = (fields.sequence()?, fields.sequence()?);
    let mut extensions = loop {
        let field = fields.value()?;
        if field.tag == EXTENSIONS {
            break field.inside().sequence()?;
        }
    };
    while let Some(mut extension) = extensions.sequence() {
        if extension.expect(tag::OID)?.content != SUBJECT_ALT_NAME {
            continue;
        }
        let mut names = std::iter::from_fn(|| extension.value()).last()?.inside().sequence()?;
        return Some(std::iter::from_fn(|| names.value()).filter_map(host).collect());
    }
    None
}

fn host(name: Value) -> Option<String> {
    match name.tag {
        DNS_NAME => String::from_utf8(name.content.to_vec()).ok(),
        IP_ADDRESS => match name.content.len() {
            4 => <[u8; 4]>::try_from(name.content).ok().map(|bytes| IpAddr::from(bytes).to_string()),
            _ => <[u8; 16]>::try_from(name.content).ok().map(|bytes| IpAddr::from(bytes).to_string()),
        },
        _ => None,
    }
}

fn subject(certificate: &[u8]) -> Option<Der<'_>> {
    from_subject(certificate)?.sequence()
}

/// A subject's common name; the last one, if there are several.
pub(super) fn common_name(mut subject: Der) -> Option<String> {
    let mut found = None;
    while let Some(mut attributes) = subject.expect(tag::SET).map(Value::inside) {
        while let Some(mut attribute) = attributes.sequence() {
            if attribute.expect(tag::OID)?.content == COMMON_NAME {
                found = String::from_utf8(attribute.value()?.content.to_vec()).ok();
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_the_alternative_names_or_the_common_name() {
        let certificate = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let mut params = rcgen::CertificateParams::new(names).unwrap();
            params.distinguished_name = rcgen::DistinguishedName::new();
            params.distinguished_name.push(rcgen::DnType::CommonName, "zk1.example.com");
            let key = rcgen::KeyPair::generate().unwrap();
            Hosts::of(params.self_signed(&key).unwrap().der())
        };
        let named = certificate(&["a.example.com", "*.b.example.com", "127.0.0.2", "::1"]);
        assert_eq!(named.to_string(), "a.example.com, *.b.example.com, 127.0.0.2, ::1");
        for host in ["A.example.com", "x.b.example.com", "127.0.0.2", "::1"] {
            assert!(named.include(host), "{host}");
        }
        for host in ["zk1.example.com", "b.example.com", "x.y.b.example.com", "127.0.0.1"] {
            assert!(!named.include(host), "{host}");
        }
        assert!(named.resolve_to([127, 0, 0, 2].into()) && !named.resolve_to([127, 0, 0, 3].into()));
        assert!(certificate(&[]).include("zk1.example.com"));
        assert_eq!(Hosts::of(b"no certificate").to_string(), "no host");
    }
}
