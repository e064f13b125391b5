//! Serializes a result page in Flink's format, and builds the small result tables of statements that are not
//! queries. Performs no I/O.

use axum::body::Body;
use serde_json::{Value, json};
use streamkeeper_dataflow::base::job_id::JobId;

use super::super::reply::{JSON, Reply, RestError};
use crate::console::{Row, RowFormat, ScriptEvent};
use crate::tables::plain::WriteSummary;

/// The page and row format that a request asks for.
pub(super) struct PageAddress<'a> {
    /// The request path, which ends with the token.
    pub(super) path: &'a str,
    pub(super) token: u64,
    pub(super) format: RowFormat,
}

/// The fields that all pages of a result share.
pub(super) struct ResultHeader<'a> {
    pub(super) columns: &'a Value,
    pub(super) job: Option<JobId>,
    pub(super) is_query: bool,
    /// Whether the result has content beyond a success status.
    pub(super) has_content: bool,
}

impl PageAddress<'_> {
    fn uri(&self, token: u64) -> Value {
        let base_path = self.path.rsplit_once('/').map_or(self.path, |(base_path, _)| base_path);
        let format = if self.format == RowFormat::Json { "JSON" } else { "PLAIN_TEXT" };
        format!("{base_path}/{token}?rowFormat={format}").into()
    }

    /// The response that makes the client poll the same page again.
    pub(super) fn not_ready(&self) -> Reply {
        self.waiting(&[])
    }

    /// Like [`Self::not_ready`], with the reasons for the wait in a field that Flink's protocol lacks.
    pub(super) fn waiting(&self, reasons: &[String]) -> Reply {
        let mut body = json!({ "resultType": "NOT_READY", "nextResultUri": self.uri(self.token) });
        if !reasons.is_empty() {
            body["waitReasons"] = json!(reasons);
        }
        body.into()
    }

    /// Serializes a page. `rows` is a JSON array, or `None` at the end of the result.
    pub(super) fn page(&self, header: &ResultHeader<'_>, rows: Option<&[u8]>) -> Reply {
        let job = header.job.map(|job| format!(r#""jobID":"{job}","#)).unwrap_or_default();
        let next =
            rows.map(|_| format!(r#""nextResultUri":{},"#, self.uri(self.token + 1))).unwrap_or_default();
        let prefix = format!(
            r#"{{"resultType":"{}","isQueryResult":{},{job}"resultKind":"{}",{next}"results":{{"columns":{},"rowFormat":{},"data":"#,
            if rows.is_some() { "PAYLOAD" } else { "EOS" },
            header.is_query,
            if header.has_content { "SUCCESS_WITH_CONTENT" } else { "SUCCESS" },
            header.columns,
            json!(self.format),
        );
        Reply::Text(JSON, Body::from([prefix.as_bytes(), rows.unwrap_or(b"[]"), b"}}"].concat()))
    }
}

/// The SQL type of a column whose values are given as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ColumnKind {
    Text,
    Boolean,
    Count,
    /// A UTC timestamp, with a space between date and time.
    Instant,
}

/// A result that is complete immediately, and fits on one page.
pub(super) struct ResultTable {
    columns: Vec<(String, ColumnKind)>,
    rows: Vec<Row>,
    pub(super) job: Option<JobId>,
    has_content: bool,
    /// The sentence that a script shows in place of the rows.
    message: Option<String>,
}

impl ResultTable {
    pub(super) fn with_columns(columns: &[(&str, ColumnKind)], rows: Vec<Row>) -> Self {
        let columns = columns.iter().map(|(name, kind)| ((*name).to_owned(), *kind)).collect();
        Self { columns, rows, job: None, has_content: true, message: None }
    }

    /// Builds the result of SHOW or DESCRIBE.
    pub(super) fn new(names: &[String], rows: Vec<Row>) -> Self {
        let kind =
            |name: &str| if matches!(name, "null" | "used") { ColumnKind::Boolean } else { ColumnKind::Text };
        Self::with_columns(&names.iter().map(|name| (name.as_str(), kind(name))).collect::<Vec<_>>(), rows)
    }

    pub(super) fn single_value(name: &str, text: String) -> Self {
        Self::with_columns(&[(name, ColumnKind::Text)], vec![vec![Some(text)]])
    }

    pub(super) fn ok() -> Self {
        Self { has_content: false, ..Self::single_value("result", "OK".into()) }
    }

    pub(super) fn job(job: JobId) -> Self {
        Self { job: Some(job), ..Self::single_value("job id", job.to_string()) }
    }

    pub(super) fn rows_affected(summary: WriteSummary) -> Self {
        let rows = vec![vec![Some(summary.rows.to_string())]];
        Self {
            message: Some(summary.message),
            ..Self::with_columns(&[("rows affected", ColumnKind::Count)], rows)
        }
    }

    /// The result as an event of a script, if it has content.
    pub(super) fn to_event(&self) -> Option<ScriptEvent> {
        if let Some(text) = self.message.clone() {
            return Some(ScriptEvent::Message { text });
        }
        let columns = self.columns.iter().map(|(name, _)| name.clone()).collect();
        self.has_content.then(|| ScriptEvent::Table { columns, rows: self.rows.clone() })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.rows
            .iter()
            .flatten()
            .map(|text| size_of::<String>() + text.as_ref().map_or(0, String::len))
            .sum()
    }

    pub(super) fn page(&self, address: &PageAddress<'_>) -> Result<Reply, RestError> {
        let column = |(name, kind): &(String, ColumnKind)| {
            let logical_type = match kind {
                ColumnKind::Text => json!({ "type": "VARCHAR", "nullable": true, "length": i32::MAX }),
                ColumnKind::Boolean => json!({ "type": "BOOLEAN", "nullable": true }),
                ColumnKind::Count => json!({ "type": "BIGINT", "nullable": true }),
                ColumnKind::Instant => {
                    json!({ "type": "TIMESTAMP_WITH_LOCAL_TIME_ZONE", "nullable": true, "precision": 3 })
                }
            };
            json!({ "name": name, "logicalType": logical_type, "comment": null })
        };

        let columns = self.columns.iter().map(column).collect();
        let header =
            ResultHeader { columns: &columns, job: self.job, is_query: false, has_content: self.has_content };
        let value = |(text, (_, kind)): (&Option<String>, &(String, ColumnKind))| match (
            text,
            kind,
            address.format,
        ) {
            (Some(text), ColumnKind::Boolean, RowFormat::Json) => json!(text == "TRUE"),
            (Some(text), ColumnKind::Instant, RowFormat::Json) => json!(text.replace(' ', "T") + "Z"),
            (Some(text), ColumnKind::Count, RowFormat::Json) => json!(text.parse::<u64>().ok()),
            _ => json!(text),
        };

        let row = |row: &Row| json!({ "kind": "INSERT", "fields": row.iter().zip(&self.columns).map(value).collect::<Value>() });
        match address.token {
            0 => Ok(address
                .page(&header, Some(self.rows.iter().map(row).collect::<Value>().to_string().as_bytes()))),
            1 => Ok(address.page(&header, None)),
            token => {
                Err(RestError::bad_request(format!("Invalid page token {token}: all rows are on page 0.")))
            }
        }
    }
}
