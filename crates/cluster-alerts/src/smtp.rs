//! Sends alert emails with `lettre`, over STARTTLS or TLS, with AUTH PLAIN or LOGIN. It uses lettre's
//! connection instead of its transport, which does not report the result for each recipient.
//!
//! Invariant: user text cannot inject SMTP commands or headers. It appears only Base64-encoded: in the body,
//! and in the subject's RFC 2047 encoded words.

use std::collections::BTreeSet;
use std::error::Error;

use email_encoding::headers::rfc2047;
use email_encoding::headers::writer::EmailWriter;
use lettre::Address;
use lettre::message::IntoBody;
use lettre::message::header::{self, ContentTransferEncoding, ContentType, HeaderName, HeaderValue, Headers};
use lettre::transport::smtp::Error as SmtpError;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Certificate, CertificateStore, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::response::{Response, Severity};
use streamkeeper_net::certificates::trusted_certificates;

use super::deliver::{DeliveryError, DeliveryResult};
use super::message::{ClusterIdentity, as_text, summary};
use super::settings::{Email, SmtpTls};
use super::state::{AlertMessage, AlertPhase};

/// Maximum number of characters of a subject.
const MAX_SUBJECT_CHARS: usize = 210;

/// Maximum number of characters of a server's reply that an error shows.
const MAX_REPLY_CHARS: usize = 300;

/// Sends a message to all recipients except those in `delivered_parts`, which already have it.
pub(super) async fn send(
    email: &Email,
    message: &AlertMessage,
    sender: &ClusterIdentity,
    delivered_parts: &BTreeSet<usize>,
) -> DeliveryResult {
    let mut connection = connect(email).await?;
    if let (Some(user), Some(password)) = (&email.user, &email.password) {
        let credentials = Credentials::new(user.clone(), password.resolve()?);
        let reply = connection.auth(DEFAULT_MECHANISMS, &credentials).await;
        check_reply("authentication", reply, Severity::PositiveCompletion)?;
    }
    let reply = connection.command(Mail::new(Some(address(&email.from)), Vec::new())).await;
    check_reply("the sender", reply, Severity::PositiveCompletion)?;

    // A rejected recipient does not prevent delivery to the others.
    let mut accepted = delivered_parts.clone();
    let mut deferred = Vec::new();
    let mut rejected = Vec::new();
    for (index, to) in email.to.iter().enumerate().filter(|(index, _)| !delivered_parts.contains(index)) {
        match connection.command(Rcpt::new(address(to), Vec::new())).await {
            Err(error) if error.is_transient() => deferred.push(describe_error(to, &error)),
            Err(error) if error.is_permanent() => rejected.push(describe_error(to, &error)),
            reply => {
                check_reply(to, reply, Severity::PositiveCompletion)?;
                accepted.insert(index);
            }
        }
    }

    let errors = [&*rejected, &*deferred].concat().join("; ");
    if accepted.is_empty() {
        return Err(errors.into());
    }
    if accepted.len() > delivered_parts.len() {
        let text = format_email(email, message, sender);
        check_reply("DATA", connection.command(Data).await, Severity::PositiveIntermediate)?;
        check_reply("the message", connection.message(&text).await, Severity::PositiveCompletion)?;
    }

    // Ignore a failed QUIT, because the message is already delivered.
    let _ = connection.quit().await;
    match deferred.is_empty() {
        true => Ok(Some(errors).filter(|errors| !errors.is_empty())),
        // Report deferred recipients as a rejection, which limits the retries, so that later messages are not
        // delayed for long.
        false => Err(DeliveryError { delivered_parts: accepted, is_rejected: true, ..errors.into() }),
    }
}

/// Connects to the mail server, with the configured encryption.
async fn connect(email: &Email) -> Result<AsyncSmtpConnection, String> {
    let step = format!("cannot connect to {}", email.server);
    let tls = || tls_parameters(email).map_err(|error| format!("{step}: {error}"));
    let client_id = ClientId::Domain("streamkeeper".into());

    let implicit_tls = (email.tls == SmtpTls::Always).then(tls).transpose()?;
    let mut connection =
        AsyncSmtpConnection::connect_tokio1(&email.server, None, &client_id, implicit_tls, None)
            .await
            .map_err(|error| describe_error(&step, &error))?;

    if email.tls == SmtpTls::Starttls {
        if !connection.can_starttls() {
            return Err("the mail server does not offer STARTTLS; set `\"tls\": \"none\"` to send without \
                        encryption"
                .into());
        }
        connection.starttls(tls()?, &client_id).await.map_err(|error| describe_error(&step, &error))?;
    }
    Ok(connection)
}

/// TLS settings that trust only the receiver's CAs, or by default the system's.
fn tls_parameters(email: &Email) -> Result<TlsParameters, Box<dyn Error>> {
    let (host, _) = email.server.rsplit_once(':').unwrap_or((&email.server, ""));
    let host = host.trim_matches(['[', ']']).to_owned();
    let mut builder = TlsParameters::builder(host).certificate_store(CertificateStore::None);
    for certificate in trusted_certificates(email.authorities.as_deref())? {
        builder = builder.add_root_certificate(Certificate::from_der(certificate.to_vec())?);
    }
    Ok(builder.build()?)
}

/// Converts an address that the settings have validated. lettre's own check would also reject addresses that
/// some mail servers accept, such as `a..b@example.com`.
fn address(text: &str) -> Address {
    let (user, domain) = text.rsplit_once('@').unwrap_or((text, ""));
    Address::new_dangerous(user, domain)
}

/// Checks the first digit of a reply's code. `step` names the step in the error.
fn check_reply(step: &str, reply: Result<Response, SmtpError>, expected: Severity) -> Result<(), String> {
    let code = reply.map_err(|error| describe_error(step, &error))?.code();
    if code.severity == expected { Ok(()) } else { Err(format!("{step}: the mail server replied {code}")) }
}

/// Describes a failed step in one line.
fn describe_error(step: &str, error: &SmtpError) -> String {
    let cause = error.source().unwrap_or(error).to_string();
    let cause: String = cause.replace(char::is_control, " ").chars().take(MAX_REPLY_CHARS).collect();
    match error.status() {
        Some(code) => format!("{step}: the mail server replied {code} {cause}"),
        None => format!("{step}: {cause}"),
    }
}

/// The email's headers and body.
fn format_email(email: &Email, message: &AlertMessage, sender: &ClusterIdentity) -> Vec<u8> {
    let text_header = |name, value| HeaderValue::new(HeaderName::new_from_ascii_str(name), value);
    let recipients: Vec<_> = email.to.iter().map(|to| format!("<{to}>")).collect();
    let mut headers = Headers::new();
    headers.insert_raw(text_header("From", format!("<{}>", email.from)));
    headers.insert_raw(text_header("To", recipients.join(", ")));
    headers.insert_raw(subject_header(&summary(message)));
    headers.set(header::Date::now());

    // Derive the Message-ID from the message, so that it is stable across retries.
    let cluster_hash = xxhash_rust::xxh3::xxh3_64(sender.cluster.as_bytes());
    let created_ms = message.changes.first().map_or(0, |change| change.at_ms);
    let message_id =
        format!("<{}.{created_ms}.{cluster_hash:x}@{}>", message.id, address(&email.from).domain());
    headers.set(header::MessageId::from(message_id));

    headers.insert_raw(text_header("Auto-Submitted", "auto-generated".into()));
    if message.changes.iter().any(|change| change.phase != AlertPhase::Resolved) {
        headers.insert_raw(text_header("Importance", "high".into()));
    }

    let body = as_text(message, sender, str::to_owned).into_body(Some(ContentTransferEncoding::Base64));
    headers.set(header::MIME_VERSION_1_0);
    headers.set(ContentType::TEXT_PLAIN);
    headers.set(body.encoding());
    [format!("{headers}\r\n").into_bytes(), body.into_vec()].concat()
}

/// Encodes the whole subject. lettre would leave ASCII words as they are, so a mail client would decode user
/// text that looks like an encoded word.
fn subject_header(text: &str) -> HeaderValue {
    let text: String = text.chars().take(MAX_SUBJECT_CHARS).collect();
    let mut encoded = String::new();
    rfc2047::encode(&text, &mut EmailWriter::new(&mut encoded, "Subject: ".len(), 0, false))
        .expect("writing to a string cannot fail");
    HeaderValue::dangerous_new_pre_encoded(HeaderName::new_from_ascii_str("Subject"), text, encoded)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};
    use std::net::TcpListener;

    use super::super::state::{Alert, AlertChange};
    use super::*;

    fn email() -> Email {
        Email {
            server: "a:25".into(),
            tls: SmtpTls::None,
            user: None,
            password: None,
            from: "streamkeeper@example.com".into(),
            to: vec!["ada@example.com".into(), "bob@example.com".into()],
            authorities: None,
        }
    }

    fn message() -> AlertMessage {
        let alert = Alert {
            rule: "job-failed".into(),
            subject: String::new(),
            text: "größe\r\nBcc: x@y\r\n.\r\nMAIL FROM:<x> =?utf-8?Q?x?= ".repeat(9),
            since_ms: 0,
            told_ms: 0,
            ..Alert::default()
        };
        let change = AlertChange { phase: AlertPhase::Firing, alert, at_ms: 0, brings: Default::default() };
        AlertMessage { id: 3, changes: vec![change], to: BTreeSet::new(), left_out: 0 }
    }

    #[test]
    fn user_text_cannot_inject_headers_or_commands() {
        let text = format_email(&email(), &message(), &ClusterIdentity::default());
        let text = String::from_utf8(text).expect("an ASCII message");
        assert!(
            text.lines().all(|line| line.len() <= 78 && line.is_ascii() && !line.starts_with('.')),
            "{text}"
        );
        assert!(!text.contains("Bcc") && !text.contains("MAIL FROM"), "{text}");
        assert!(!text.contains("=?utf-8?Q?"), "{text}");
    }

    /// Starts a mock SMTP server with these replies by recipient. Its thread serves one client, and returns
    /// the text that it received.
    fn start_mock_server(
        replies: &'static [(&'static str, &'static str)],
    ) -> (String, std::thread::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let server_thread = std::thread::spawn(move || {
            let (stream, _) = listener.accept().expect("a client");
            let mut lines = std::io::BufReader::new(&stream).lines();
            let mut next_reply = "220 a\r\n";
            let mut received = String::new();
            let mut is_in_body = false;
            loop {
                (&stream).write_all(next_reply.as_bytes()).expect("sent");
                let Some(Ok(line)) = lines.next() else { return received };
                is_in_body = line == "DATA" || is_in_body && line != ".";
                next_reply = match replies.iter().find(|(address, _)| line == format!("RCPT TO:<{address}>"))
                {
                    Some((_, rejection)) => rejection,
                    None if line == "DATA" => "354 go ahead\r\n",
                    None if is_in_body => "",
                    None => "250 good\r\n",
                };
                received += &(line + "\n");
            }
        });
        (address, server_thread)
    }

    #[test]
    fn nothing_is_sent_if_the_server_does_not_offer_starttls() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let (server, server_thread) = start_mock_server(&[]);
        let email = Email { server, tls: SmtpTls::Starttls, ..email() };
        let sent = runtime.block_on(send(&email, &message(), &ClusterIdentity::default(), &BTreeSet::new()));
        assert!(sent.is_err_and(|failure| failure.reason.contains("does not offer STARTTLS")));
        assert_eq!(server_thread.join().expect("the mock server should not panic"), "EHLO streamkeeper\n");
    }

    #[test]
    fn rejected_recipient_does_not_block_other_recipients() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let send = |replies, delivered_parts: &[usize]| {
            let (address, server_thread) = start_mock_server(replies);
            let email = Email {
                server: address,
                to: ["ada@x", "bob@x", "c..y@x"].map(str::to_owned).into(),
                ..email()
            };
            let delivered_parts = delivered_parts.iter().copied().collect();
            let sent = runtime.block_on(super::send(
                &email,
                &message(),
                &ClusterIdentity::default(),
                &delivered_parts,
            ));
            (sent, server_thread.join().expect("the mock server should not panic"))
        };

        // Later recipients get the message, and the rejected one is reported.
        let (sent, received) = send(&[("bob@x", "550 who is that?\r\n")], &[]);
        assert_eq!(sent, Ok(Some("bob@x: the mail server replied 550 who is that?".into())));
        assert!(received.contains("RCPT TO:<c..y@x>\nDATA\n"), "{received}");

        // The retry goes only to the deferred recipient, not to recipients that already have the message.
        let (sent, _) = send(&[("bob@x", "550 who is that?\r\n"), ("c..y@x", "451 later\r\n")], &[]);
        let failure = sent.expect_err("not all have it");
        assert!(failure.is_rejected && failure.delivered_parts == [0].into(), "{failure:?}");
        assert_eq!(
            failure.reason,
            "bob@x: the mail server replied 550 who is that?; c..y@x: the mail server replied 451 later"
        );

        let (sent, received) = send(&[], &[0, 1]);
        assert_eq!(sent, Ok(None));
        assert!(
            received.contains("RCPT TO:<c..y@x>\nDATA\n") && !received.contains("TO:<ada@x>"),
            "{received}"
        );

        // If all recipients are rejected, delivery is retried until one accepts.
        let (sent, received) =
            send(&[("ada@x", "550 no\r\n"), ("bob@x", "550 no\r\n"), ("c..y@x", "550 no\r\n")], &[]);
        assert!(sent.is_err_and(|failure| !failure.is_rejected && failure.delivered_parts.is_empty()));
        assert!(!received.contains("DATA"), "{received}");
    }
}
