//! Signs requests to a REST catalog with AWS Signature Version 4, as AWS Glue and S3 Tables require.
//!
//! Invariant: the signature covers the method, the URL, the body and every header that is passed in.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use chrono::{DateTime, Utc};
use ring::{digest, hmac};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::logins::{AwsKeys, process_credentials};
use streamkeeper_net::blocking::{Method, Uri};
use streamkeeper_net::form;

use crate::api::connector::OptionMap;

/// Header values by lowercase name.
pub(super) type Headers = BTreeMap<String, String>;

pub(super) struct RequestSigner {
    region: String,
    service: String,
    /// `None`: the process's credentials.
    keys: Option<AwsKeys>,
}

impl RequestSigner {
    pub(super) fn new(options: &OptionMap) -> Result<Self, String> {
        let get = |name: &str| options.get(name).cloned();
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let region = get("rest.signing-region")
            .or_else(|| get("client.region"))
            .or_else(|| variable("AWS_REGION"))
            .or_else(|| variable("AWS_DEFAULT_REGION"))
            .ok_or("SigV4 authentication requires a region: set 'rest.signing-region'")?;
        let keys = match (get("rest.access-key-id"), get("rest.secret-access-key")) {
            (Some(key_id), Some(secret_key)) => {
                Some(AwsKeys { key_id, secret_key, token: get("rest.session-token"), expires_ms: None })
            }
            (None, None) => None,
            _ => {
                return Err(
                    "'rest.access-key-id' and 'rest.secret-access-key' must be set together".to_owned()
                );
            }
        };
        Ok(Self {
            region,
            service: get("rest.signing-name").unwrap_or_else(|| "execute-api".to_owned()),
            keys,
        })
    }

    /// Adds the signature and the headers that it needs.
    pub(super) fn sign(
        &self,
        method: &Method,
        url: &Uri,
        headers: &mut Headers,
        body: &str,
    ) -> OperatorResult<()> {
        let keys = self.keys.clone().map_or_else(process_credentials, Ok);
        let keys =
            keys.map_err(|error| OperatorError::io("cannot sign a request to the Iceberg catalog", &error))?;
        // Iceberg's clients move a bearer token to this header.
        if let Some(bearer) = headers.remove("authorization") {
            headers.insert("original-authorization".to_owned(), bearer);
        }
        headers.insert("host".to_owned(), url.authority().map(ToString::to_string).unwrap_or_default());
        headers.insert("x-amz-content-sha256".to_owned(), sha256(body));
        self.add_signature(&keys, Utc::now(), (method, url, body), headers);
        Ok(())
    }

    fn add_signature(
        &self,
        keys: &AwsKeys,
        now: DateTime<Utc>,
        (method, url, body): (&Method, &Uri, &str),
        headers: &mut Headers,
    ) {
        let time = now.format("%Y%m%dT%H%M%SZ").to_string();
        headers.insert("x-amz-date".to_owned(), time.clone());
        headers.extend(keys.token.clone().map(|token| ("x-amz-security-token".to_owned(), token)));
        let names = headers.keys().map(String::as_str).collect::<Vec<_>>().join(";");
        let request = format!("{method}\n{}\n{names}\n{}", canonical_parts(url, headers), sha256(body));
        let scope = [&time[..8], &self.region, &self.service, "aws4_request"];
        let mac = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let key = scope.into_iter().fold(format!("AWS4{}", keys.secret_key).into_bytes(), mac);
        let scope = scope.join("/");
        let signature = hex(&mac(key, &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(&request))));
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}",
            keys.key_id
        );
        headers.insert("authorization".to_owned(), authorization);
    }
}

/// The canonical path, query and headers, each followed by a newline.
fn canonical_parts(url: &Uri, headers: &Headers) -> String {
    // All services but S3 encode the path a second time.
    let path: Vec<String> = url.path().split('/').map(encode_strictly).collect();
    let parameters = url.query().into_iter().flat_map(|query| query.split('&'));
    let parameters = parameters.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let canonical = |text: &str| encode_strictly(&form::decoded(text));
    let mut parameters: Vec<_> =
        parameters.map(|(name, value)| (canonical(name), canonical(value))).collect();
    parameters.sort_unstable();
    let query: Vec<String> = parameters.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let mut parts = format!("{}\n{}\n", path.join("/"), query.join("&"));
    for (name, value) in headers {
        let _ = writeln!(parts, "{name}:{}", value.split_ascii_whitespace().collect::<Vec<_>>().join(" "));
    }
    parts
}

/// Percent-encodes all but the unreserved characters of RFC 3986.
fn encode_strictly(text: &str) -> String {
    form::encode_component(text).replace('*', "%2A").replace("%7E", "~")
}

fn sha256(text: &str) -> String {
    hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cases `get-vanilla` and `get-vanilla-query-order-key-case` of AWS's Signature Version 4 test suite.
    #[test]
    fn signatures_match_the_published_vectors() {
        let secret_key = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".to_owned();
        let keys = AwsKeys { key_id: "AKIDEXAMPLE".to_owned(), secret_key, token: None, expires_ms: None };
        let signer =
            RequestSigner { region: "us-east-1".to_owned(), service: "service".to_owned(), keys: None };
        for (path, signature) in [
            ("/", "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"),
            (
                "/?Param2=value2&Param1=value1",
                "b97d918cfa904a5beff61c982a1b6f458b799221646efd99d3219ec94cdf2500",
            ),
        ] {
            let mut headers = Headers::from([("host".to_owned(), "example.amazonaws.com".to_owned())]);
            let now = "2015-08-30T12:36:00Z".parse().expect("a time");
            signer.add_signature(&keys, now, (&Method::GET, &Uri::from_static(path), ""), &mut headers);
            let expected = format!(
                "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
                 SignedHeaders=host;x-amz-date, Signature={signature}"
            );
            assert_eq!(headers["authorization"], expected);
        }
    }
}
