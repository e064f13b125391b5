//! Encrypts (seals) passwords in SQL before they are stored in ZooKeeper or in anything derived from it.
//!
//! A JobManager that has a key (`STREAMKEEPER_SECRET_KEY`, or one passed at startup) encrypts, in every
//! statement that it accepts, the values of [secret options](ProcessPlanner::is_secret_option), the secrets in URL options
//! (`http://user:…@host?code=…`), and the secret entries of `pipeline.global-job-parameters`. The process that plans
//! the job decrypts them. Documents, REST responses and savepoints therefore contain only ciphertext, which
//! clients pass on unchanged. A JobManager without a key rejects such statements. A reference to a secret is
//! stored as it is.
//!
//! Invariant: encryption is deterministic, so that a resubmitted job is recognized as the same.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::sync::OnceLock;

use serde_json::Value;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::config::secret::{KEY_ENV, Key, Plain};
use streamkeeper_coordination::jobs::{JobKind, JobRole, JobSpec};
use streamkeeper_diagnostics::secret::{self, CIPHERTEXT_PREFIX, HIDDEN, hidden, is_secret, names_secret};
use streamkeeper_diagnostics::secret_reference::{check_allowed, is_reference};
use streamkeeper_diagnostics::sql_options::{
    OptionList, OptionOwner, SecretRule, is_secret_by_name, map_secrets, map_value,
};

use crate::process_planner::ProcessPlanner;

/// The fields of a pipeline's definition that hold connector options.
const PIPELINE_OPTION_FIELDS: [&str; 2] = ["options", "table_properties"];

/// This process's key. An invalid key is logged once, and treated as absent.
fn key() -> Option<&'static Key> {
    static KEY: OnceLock<Option<Key>> = OnceLock::new();
    let read = || {
        Key::of_process().unwrap_or_else(|error| {
            tracing::error!("passwords in SQL will not be encrypted: {error}");
            None
        })
    };
    KEY.get_or_init(read).as_ref()
}

/// The key for values that all processes of the cluster must be able to decrypt.
fn sealing_key() -> Option<&'static Key> {
    let process_key = key()?;
    Key::may_seal().then_some(process_key)
}

/// Encrypts a job's secrets for storage. [`check_job`] tells whether that was possible.
pub(crate) fn seal_job(mut spec: JobSpec, planner: &ProcessPlanner) -> JobSpec {
    if let Some(key) = sealing_key() {
        let rule = |options: &OptionList, name: &str| planner.is_secret_option(options, name);
        map_job_secrets(&mut spec, &rule, &|value| encrypt(key, value));
    }
    spec
}

/// Rejects a job that still has a plaintext secret after [`seal_job`], or a reference that is not allowed.
pub(crate) fn check_job(spec: &JobSpec, planner: &ProcessPlanner) -> Result<(), Error> {
    let rule = |options: &OptionList, name: &str| planner.is_secret_option(options, name);
    let problem = OnceCell::new();
    map_job_secrets(&mut spec.clone(), &rule, &|value| {
        if let Err(reason) = check_stored(value) {
            problem.get_or_init(|| reason);
        }
        None
    });
    problem.into_inner().map_or(Ok(()), |reason| Err(Error::invalid_job(spec.name.clone(), reason)))
}

/// Checks a secret in the form in which it would be stored.
fn check_stored(secret: &str) -> Result<(), String> {
    if is_plaintext(secret) {
        return Err(plaintext_reason());
    }
    check_allowed(&opened_secret(secret)).map_err(|error| error.to_string())
}

/// Encrypts the secrets in catalog changes for storage, and rejects the changes if that is impossible.
pub(crate) fn seal_changes(changes: &mut [Change], planner: &ProcessPlanner) -> Result<(), Error> {
    let rule = |options: &OptionList, name: &str| planner.is_secret_option(options, name);
    let problem = OnceCell::new();
    let seal = |value: &str| {
        let sealed = sealing_key().and_then(|key| encrypt(key, value));
        if let Err(reason) = check_stored(sealed.as_deref().unwrap_or(value)) {
            problem.get_or_init(|| reason);
        }
        sealed
    };

    for change in changes {
        let object = match change {
            Change::Object { database, object, content: Some(content), .. } => {
                content.statement = map_secrets(&content.statement, &rule, &seal);
                format!("{database}.{object}")
            }
            Change::Database { database, content: Some(content), .. } => {
                map_options(&mut content.options, &rule, &seal);
                database.clone()
            }
            _ => continue,
        };
        if let Some(reason) = problem.get() {
            return Err(Error::InvalidObject { object, reason: reason.clone().into() });
        }
    }
    Ok(())
}

/// Encrypts a text of any length, in parts.
pub(crate) fn seal_text(text: &str) -> Result<Vec<String>, String> {
    // A character has at most 4 bytes, and a secret at most 64 KiB.
    const PART_CHARS: usize = 16 << 10;

    let characters = Vec::from_iter(text.chars());
    let seal = |part: &[char]| sealing_key()?.seal_alike(&Plain::new(String::from_iter(part))).ok();
    characters.chunks(PART_CHARS).map(|part| seal(part).ok_or_else(plaintext_reason)).collect()
}

/// The inverse of [`seal_text`]. `None` if this process lacks the key.
pub(crate) fn open_text(parts: &[String]) -> Option<String> {
    parts.iter().map(|part| Some(key()?.open(part).ok()?.expose().to_owned())).collect()
}

/// Why a secret could not be encrypted.
fn plaintext_reason() -> String {
    match sealing_key() {
        Some(_) => {
            "one of its secrets is too large to encrypt: put it into a file that an option names".to_owned()
        }
        None => format!(
            "it has a password or another secret, and the JobManager has no key to encrypt it: give all JobManagers \
             and TaskManagers the same {KEY_ENV} (`openssl rand -hex 32`) or security.hosts.secret"
        ),
    }
}

fn is_plaintext(secret: &str) -> bool {
    !secret.is_empty() && !is_sealed(secret) && !is_reference(secret)
}

/// The [`SecretRule`] for decryption, which does not depend on the declarations of the release that encrypted.
fn is_encrypted(options: &OptionList, name: &str) -> bool {
    names_secret(name) || options.values.get(name).is_some_and(|value| is_sealed(value))
}

/// Encrypts the secrets in a table's options for storage.
pub fn seal_options(options: &mut BTreeMap<String, String>, rule: SecretRule<'_>) {
    let Some(key) = sealing_key() else { return };
    map_options(options, rule, &|value| encrypt(key, value));
}

/// Encrypts the secrets in a statement.
pub fn seal_statement(statement: &str, rule: SecretRule<'_>) -> String {
    map_secrets(statement, rule, &|value| encrypt(sealing_key()?, value))
}

/// Decrypts the secrets in a table's options, if this process has their key.
pub fn open_options(options: &mut BTreeMap<String, String>) {
    map_options(options, &is_encrypted, &|value| decrypt(key(), value));
}

/// The spec to send to TaskManagers. Its passwords are decrypted if TaskManagers cannot have the key.
pub(crate) fn spec_for_workers(spec: &JobSpec) -> Result<JobSpec, String> {
    if Key::is_for_this_process_alone() { open_job(spec) } else { Ok(spec.clone()) }
}

/// Whether two specs describe the same job, regardless of the encryption of their passwords.
pub(crate) fn is_same_job(one: &JobSpec, other: &JobSpec) -> bool {
    match (open_job(one), open_job(other)) {
        (Ok(mut one), Ok(mut other)) => {
            // Ignore what the cluster adds, and what a stored job may lack although its script is the same.
            let compares_files = one.details.files.is_some() && other.details.files.is_some();
            for details in [&mut one.details, &mut other.details] {
                details.plan_version = None;
                details.plan_decisions.clear();
                details.known_sinks.clear();
                details.file_store = None;
                details.script_directory = None;
                details.files.take_if(|_| !compares_files);
            }
            one.is_same_as(&other)
        }
        _ => false,
    }
}

/// Decrypts a job's passwords for planning.
///
/// # Errors
/// When this process cannot decrypt a value that another one has encrypted.
pub(crate) fn open_job(spec: &JobSpec) -> Result<JobSpec, String> {
    let mut opened = spec.clone();
    map_job_secrets(&mut opened, &is_encrypted, &|value| decrypt(key(), value));
    let has_ciphertext = |text: &String| text.contains(CIPHERTEXT_PREFIX);
    match opened.statements.iter().chain(opened.configuration.values()).any(has_ciphertext) {
        true => Err(format!(
            "cannot decrypt passwords that another process encrypted: give this process the same \
             {KEY_ENV}, or the same security.hosts.secret if the cluster has no such key"
        )),
        false => Ok(opened),
    }
}

/// The definition of a pipeline job, with its passwords decrypted if this process has their key.
pub(crate) fn open_pipeline(spec: &JobSpec) -> Value {
    let JobRole::Pipeline { definition, .. } = spec.role() else { return Value::Null };
    open_definition(definition.clone())
}

/// Decrypts the passwords of a pipeline's definition, if this process has their key.
pub fn open_definition(mut definition: Value) -> Value {
    map_json_secrets("", &mut definition, &is_encrypted, &|value| decrypt(key(), value));
    definition
}

/// Decrypts the catalog's passwords for planning. Undecryptable values are left unchanged, because they are
/// needed only to connect.
pub(crate) fn open_catalog(catalog: &Catalog) -> Catalog {
    let sealed =
        catalog.objects().filter(|(_, _, object)| object.value.statement.contains(CIPHERTEXT_PREFIX));
    let changes: Vec<Change> = sealed
        .map(|(database, name, object)| {
            let mut content = object.value.clone();
            content.statement = opened(&content.statement);
            let database = database.to_owned();
            let object_name = name.to_owned();
            let version = Some(object.version);
            Change::Object { database, object: object_name, content: Some(content), version }
        })
        .collect();
    if changes.is_empty() { catalog.clone() } else { catalog.with(&changes) }
}

/// A decrypted copy of a catalog, which follows its changes. The versions of its entries are not meaningful.
#[derive(Default)]
pub(crate) struct OpenedCatalog {
    sealed: Catalog,
    opened: Catalog,
}

impl OpenedCatalog {
    /// Like [`open_catalog`], but decrypts only the objects that have changed since the previous call.
    pub(crate) fn update(&mut self, catalog: &Catalog) -> Catalog {
        if !catalog.databases().eq(self.sealed.databases()) {
            self.opened = open_catalog(catalog);
        } else {
            let open = |(database, object): &(String, String)| {
                let mut content = catalog.get(database, object).map(|stored| stored.value.clone());
                if let Some(content) = &mut content {
                    content.statement = opened(&content.statement);
                }
                Change::Object { database: database.clone(), object: object.clone(), content, version: None }
            };
            let changes: Vec<Change> = catalog.changed_objects(&self.sealed).into_iter().map(open).collect();
            self.opened = self.opened.with(&changes);
        }

        self.sealed = catalog.clone();
        self.opened.clone()
    }
}

/// Redacts a document's secrets for display, including those in statements that were stored without a key.
pub(crate) fn redact_document(text: String) -> String {
    let Ok(mut document) = serde_json::from_str::<Value>(&text) else { return text };
    if redact_json(&mut document) { document.to_string() } else { text }
}

/// Redacts a SQL script for display. Encrypted values remain, so that the script can be resubmitted.
pub fn shown_script(script: &str) -> String {
    map_secrets(script, &is_secret_by_name, &|value| {
        (!is_sealed(value) && !is_reference(value)).then(|| HIDDEN.to_owned())
    })
}

/// Decrypts a statement's passwords, if this process has their key.
pub fn opened(statement: &str) -> String {
    if !statement.contains(CIPHERTEXT_PREFIX) {
        return statement.to_owned();
    }
    map_secrets(statement, &is_encrypted, &|value| decrypt(key(), value))
}

/// Decrypts one secret, if it is encrypted and this process has its key.
pub fn opened_secret(value: &str) -> String {
    decrypt(key(), value).unwrap_or_else(|| value.to_owned())
}

/// Completes a script from [`shown_script`]. A secret that this process cannot decrypt comes from `supply`.
pub fn with_supplied_secrets(script: &str, supply: &dyn Fn() -> String) -> String {
    map_secrets(&opened(script), &is_secret_by_name, &|value| {
        (value == HIDDEN || is_sealed(value)).then(supply)
    })
}

/// Whether a value is still encrypted.
pub fn is_sealed(value: &str) -> bool {
    value.starts_with(CIPHERTEXT_PREFIX)
}

/// Whether a statement contains a plaintext password.
pub fn has_plain_passwords(statement: &str) -> bool {
    let is_plain = Cell::new(false);
    map_secrets(statement, &is_secret_by_name, &|value| {
        is_plain.set(is_plain.get() || is_plaintext(value));
        None
    });
    is_plain.get()
}

/// Redacts the secrets in a JSON value. Returns whether there were any.
fn redact_json(value: &mut Value) -> bool {
    match value {
        Value::String(text) => {
            let hidden = hidden(text).into_owned();
            let changed = hidden != *text;
            *text = hidden;
            changed
        }
        Value::Array(items) => items.iter_mut().fold(false, |changed, item| redact_json(item) | changed),
        Value::Object(fields) => fields.iter_mut().fold(false, |changed, (key, value)| match value {
            Value::String(text) if is_secret(key) || secret::is_parameter_list(key) => {
                let shown = secret::shown(key, text);
                (std::mem::replace(text, shown) != *text) | changed
            }
            value => redact_json(value) | changed,
        }),
        _ => false,
    }
}

fn map_job_secrets(spec: &mut JobSpec, rule: SecretRule<'_>, change: &dyn Fn(&str) -> Option<String>) {
    // Only SQL statements are scanned for secrets. For a compiled program, `statements` holds its arguments.
    if spec.kind != JobKind::Sql {
        return;
    }
    for statement in &mut spec.statements {
        *statement = map_secrets(statement, rule, change);
    }
    for (key, value) in &mut spec.configuration {
        *value = map_value(key, is_secret(key), value, change);
    }
    if let JobRole::Pipeline { definition, .. } = &mut spec.details.role {
        map_json_secrets("", definition, rule, change);
    }
}

/// Applies `change` to the secrets in a pipeline's definition. `rule` decides in its option maps, and the field's
/// name elsewhere.
fn map_json_secrets(
    name: &str,
    value: &mut Value,
    rule: SecretRule<'_>,
    change: &dyn Fn(&str) -> Option<String>,
) {
    if PIPELINE_OPTION_FIELDS.contains(&name)
        && let Ok(mut options) = serde_json::from_value(value.clone())
    {
        map_options(&mut options, rule, change);
        *value = serde_json::json!(options);
        return;
    }

    match value {
        Value::String(text) => *text = map_value(name, names_secret(name), text, change),
        Value::Array(items) => items.iter_mut().for_each(|item| map_json_secrets(name, item, rule, change)),
        Value::Object(fields) => {
            fields.iter_mut().for_each(|(name, field)| map_json_secrets(name, field, rule, change))
        }
        _ => {}
    }
}

/// Applies `change` to the secrets in the options of a table or a database.
fn map_options(
    options: &mut BTreeMap<String, String>,
    rule: SecretRule<'_>,
    change: &dyn Fn(&str) -> Option<String>,
) {
    let list = OptionList { owner: OptionOwner::Table, values: options.clone() };
    for (name, value) in options {
        *value = map_value(name, rule(&list, name), value, change);
    }
}

/// Encrypts a value. Returns `None` if the value is empty, already encrypted, or too large.
fn encrypt(key: &Key, value: &str) -> Option<String> {
    if !is_plaintext(value) {
        return None;
    }

    let sealed = key.seal_alike(&Plain::new(value)).ok()?;
    Some(format!("{CIPHERTEXT_PREFIX}{sealed}"))
}

fn decrypt(key: Option<&Key>, value: &str) -> Option<String> {
    let plain = key?.open(value.strip_prefix(CIPHERTEXT_PREFIX)?).ok()?;
    Some(plain.expose().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_are_sealed_and_they_round_trip() {
        let key = Key::from_hex_digits(&"a".repeat(64)).expect("a key");
        let statement = "CREATE TABLE t (a STRING) -- 'password' = 'x'\nWITH ('connector' = 'jdbc', /* 'password' = 'x' */ 'password'='it''s' , \
                         'Properties.sasl.JAAS.config' = 'user \"ü\"', 'url' = 'password') /*+ OPTIONS('token' = 'b') */ SELECT `'password' = 'x'`";

        let sealed = map_secrets(statement, &is_secret_by_name, &|value| encrypt(&key, value));
        for secret in ["it''s", "ü", "'b'"] {
            assert!(!sealed.contains(secret), "{sealed}");
        }
        assert_eq!(
            (sealed.matches(CIPHERTEXT_PREFIX).count(), sealed.matches("'password' = 'x'").count()),
            (3, 3)
        );

        assert_eq!(
            map_secrets(statement, &is_secret_by_name, &|value| encrypt(&key, value)),
            sealed,
            "encryption should be deterministic"
        );
        assert_eq!(
            map_secrets(&sealed, &is_secret_by_name, &|value| encrypt(&key, value)),
            sealed,
            "a ciphertext should not be encrypted again"
        );
        assert_eq!(map_secrets(&sealed, &is_secret_by_name, &|value| decrypt(Some(&key), value)), statement);
        assert_eq!(map_secrets(&sealed, &is_secret_by_name, &|value| decrypt(None, value)), sealed);

        assert!(
            has_plain_passwords(statement)
                && !has_plain_passwords(&sealed)
                && !has_plain_passwords("SELECT 'password'")
        );
    }

    #[test]
    fn only_the_secrets_in_a_url_are_sealed() {
        let key = Key::from_hex_digits(&"a".repeat(64)).expect("a key");
        let statement = "CREATE TABLE t (a STRING) WITH ('url' = 'jdbc:mysql://al:hunter2@h/d?user=al&password=hunter2&pin=hunter2&ssl=b', 'path' = 'x')";

        let sealed = map_secrets(statement, &is_secret_by_name, &|value| encrypt(&key, value));
        assert!(
            !sealed.contains("hunter2")
                && sealed.contains("@h/d?user=al&password=")
                && sealed.contains("&ssl=b'"),
            "{sealed}"
        );
        assert_eq!(
            map_secrets(&sealed, &is_secret_by_name, &|value| encrypt(&key, value)),
            sealed,
            "a ciphertext should not be encrypted again"
        );
        assert_eq!(map_secrets(&sealed, &is_secret_by_name, &|value| decrypt(Some(&key), value)), statement);

        let shown = "'jdbc:mysql://al:******@h/d?user=al&password=******&pin=******&ssl=b', 'path' = 'x')";
        assert!(
            hidden(statement).ends_with(shown) && hidden(&sealed).ends_with(shown),
            "{}",
            hidden(statement)
        );

        let mut spec = JobSpec {
            configuration: [("s3.endpoint".into(), "http://al:hunter2@h".into())].into(),
            ..JobSpec::default()
        };
        map_job_secrets(&mut spec, &is_secret_by_name, &|value| encrypt(&key, value));
        assert!(
            spec.configuration["s3.endpoint"].starts_with(&format!("http://al:{CIPHERTEXT_PREFIX}")),
            "{spec:?}"
        );
    }

    #[test]
    fn secrets_are_redacted_from_displayed_documents() {
        let text = r#"{ "n": 1.50, "spec": ["CREATE TABLE t WITH ('password' = 'hunter2', 'a' = 'b')"], "s3.secret-key": "hunter2",
            "error": "no answer of http://al:hunter2@h?token=hunter2 within 3 s", "url": "WITH ('url' = 'http://al:hunter2@h?token=hunter2', 'a' = 'b')" }"#;
        let shown = redact_document(text.to_owned());
        assert!(
            shown.contains("http://al:******@h?token=****** within 3 s")
                && shown.contains("token=******', 'a' = 'b'"),
            "{shown}"
        );
        assert!(!shown.contains("hunter2") && shown.contains("'password' = '******', 'a' = 'b'"), "{shown}");
        let script =
            format!("WITH ('zookeeper.digest' = 'ada:x', 'password' = '{CIPHERTEXT_PREFIX}ab', 'a' = 'b')");
        assert_eq!(
            shown_script(&script),
            script.replace("ada:x", HIDDEN),
            "encrypted values should remain, for resubmission"
        );
        for text in [r#"{ "n": 1.50 }"#, "it's no JSON, 'password' = 'x'"] {
            assert_eq!(super::redact_document(text.to_owned()), text);
        }
    }
}
