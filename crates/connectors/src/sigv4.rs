//! AWS Signature Version 4, in the `Authorization` header or in the query of a presigned URL. Does no I/O.
//!
//! Invariant: the signature covers the method, the URL, the body and every header that is passed in.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use chrono::{DateTime, Utc};
use ring::{digest, hmac};
use streamkeeper_files::aws::AwsKeys;
use streamkeeper_net::form;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// Header values by lowercase name.
pub(crate) type Headers = BTreeMap<String, String>;

/// Signs requests to one service, at one time.
pub(crate) struct Signer<'a> {
    pub(crate) keys: &'a AwsKeys,
    pub(crate) region: &'a str,
    pub(crate) service: &'a str,
    pub(crate) now: DateTime<Utc>,
}

impl Signer<'_> {
    /// Adds the `Authorization` header, and the headers that it needs.
    #[cfg(feature = "iceberg")]
    pub(crate) fn sign_headers(
        &self,
        method: &str,
        url: &streamkeeper_net::blocking::Uri,
        body: &str,
        headers: &mut Headers,
    ) {
        headers.insert("x-amz-date".to_owned(), self.amz_date());
        headers.extend(self.keys.token.clone().map(|token| ("x-amz-security-token".to_owned(), token)));

        let pairs = url.query().into_iter().flat_map(|query| query.split('&'));
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let query = pairs.map(|(name, value)| (form::decoded(name), form::decoded(value)));
        let signature = self.signature(&canonical_request(method, url.path(), query, headers, body));

        let credential = self.credential();
        let names = header_names(headers);
        let value =
            format!("{ALGORITHM} Credential={credential}, SignedHeaders={names}, Signature={signature}");
        headers.insert("authorization".to_owned(), value);
    }

    /// Adds the signature of `GET https://HOST/` to its query, whose values are not percent-encoded.
    #[cfg(feature = "kafka")]
    pub(crate) fn sign_query(&self, host: &str, query: &mut BTreeMap<String, String>) {
        let parameters = [
            ("X-Amz-Algorithm", Some(ALGORITHM.to_owned())),
            ("X-Amz-Credential", Some(self.credential())),
            ("X-Amz-Date", Some(self.amz_date())),
            ("X-Amz-Security-Token", self.keys.token.clone()),
            ("X-Amz-SignedHeaders", Some("host".to_owned())),
        ];
        query.extend(parameters.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
        let headers = Headers::from([("host".to_owned(), host.to_owned())]);
        let signature = self.signature(&canonical_request("GET", "/", query.clone(), &headers, ""));
        query.insert("X-Amz-Signature".to_owned(), signature);
    }

    fn amz_date(&self) -> String {
        self.now.format("%Y%m%dT%H%M%SZ").to_string()
    }

    fn scope(&self) -> String {
        format!("{}/{}/{}/aws4_request", self.now.format("%Y%m%d"), self.region, self.service)
    }

    fn credential(&self) -> String {
        format!("{}/{}", self.keys.key_id, self.scope())
    }

    fn signature(&self, canonical_request: &str) -> String {
        let mac = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let scope = self.scope();
        let key = scope.split('/').fold(format!("AWS4{}", self.keys.secret_key).into_bytes(), mac);
        let string_to_sign =
            format!("{ALGORITHM}\n{}\n{scope}\n{}", self.amz_date(), sha256(canonical_request));
        hex::encode(mac(key, &string_to_sign))
    }
}

fn canonical_request(
    method: &str,
    path: &str,
    query: impl IntoIterator<Item = (String, String)>,
    headers: &Headers,
    body: &str,
) -> String {
    // Encode the path a second time, as all AWS services except S3 require.
    let path: Vec<String> = path.split('/').map(encode_strictly).collect();

    let mut query: Vec<_> =
        query.into_iter().map(|(name, value)| (encode_strictly(&name), encode_strictly(&value))).collect();
    query.sort_unstable();
    let query: Vec<String> = query.iter().map(|(name, value)| format!("{name}={value}")).collect();

    let mut request = format!("{method}\n{}\n{}\n", path.join("/"), query.join("&"));
    for (name, value) in headers {
        let _ = writeln!(request, "{name}:{}", value.split_ascii_whitespace().collect::<Vec<_>>().join(" "));
    }
    format!("{request}\n{}\n{}", header_names(headers), sha256(body))
}

fn header_names(headers: &Headers) -> String {
    headers.keys().map(String::as_str).collect::<Vec<_>>().join(";")
}

/// Percent-encodes all but the unreserved characters of RFC 3986.
fn encode_strictly(text: &str) -> String {
    form::encode_component(text).replace('*', "%2A").replace("%7E", "~")
}

/// The SHA-256 digest of a text, in hexadecimal.
pub(crate) fn sha256(text: &str) -> String {
    hex::encode(digest::digest(&digest::SHA256, text.as_bytes()))
}

/// The expected signatures are those of AWS's Signature Version 4 test suite.
#[cfg(all(test, feature = "iceberg", feature = "kafka"))]
mod tests {
    use streamkeeper_net::blocking::Uri;

    use super::*;

    const HOST: &str = "example.amazonaws.com";

    fn keys(token: Option<&str>) -> AwsKeys {
        let secret_key = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".to_owned();
        AwsKeys {
            key_id: "AKIDEXAMPLE".to_owned(),
            secret_key,
            token: token.map(str::to_owned),
            expires_ms: None,
        }
    }

    fn signer(keys: &AwsKeys) -> Signer<'_> {
        let now = "2015-08-30T12:36:00Z".parse().expect("a time");
        Signer { keys, region: "us-east-1", service: "service", now }
    }

    /// The cases `get-vanilla` and `get-vanilla-query-order-key-case`.
    #[test]
    fn header_signatures_match_the_published_vectors() {
        for (path, signature) in [
            ("/", "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"),
            (
                "/?Param2=value2&Param1=value1",
                "b97d918cfa904a5beff61c982a1b6f458b799221646efd99d3219ec94cdf2500",
            ),
        ] {
            let mut headers = Headers::from([("host".to_owned(), HOST.to_owned())]);
            signer(&keys(None)).sign_headers("GET", &Uri::from_static(path), "", &mut headers);
            let expected = format!(
                "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
                 SignedHeaders=host;x-amz-date, Signature={signature}"
            );
            assert_eq!(headers["authorization"], expected);
        }
    }

    /// The case `get-vanilla-with-session-token`.
    #[test]
    fn a_query_signature_matches_the_published_vector() {
        let keys = keys(Some("6e86291e8372ff2a2260956d9b8aae1d763fbf315fa00fa31553b73ebf194267"));
        let mut query = BTreeMap::from([("X-Amz-Expires".to_owned(), "3600".to_owned())]);
        signer(&keys).sign_query(HOST, &mut query);
        assert_eq!(
            query["X-Amz-Signature"],
            "7ff2b50b376cb4d151970630573d6291dc128cc5c2a12ffb237f73cc53f67b6c"
        );
    }
}
