//! The bodies of Flink's SQL Gateway API, except for its result pages.

use serde::{Deserialize, Serialize};

use crate::console::Settings;

#[derive(Serialize, Deserialize)]
pub struct ApiVersions {
    pub versions: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OpenSessionRequest {
    pub session_name: Option<String>,
    pub properties: Option<Settings>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OpenSessionResponse {
    pub session_handle: String,
}

#[derive(Serialize, Deserialize)]
pub struct SessionConfig {
    pub properties: Settings,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExecuteStatementRequest {
    pub statement: String,
    pub execution_config: Option<Settings>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub execution_timeout: Option<i64>,
    /// The handle that the operation gets, so that the request can be repeated. Flink's protocol lacks this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation_handle: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExecuteStatementResponse {
    pub operation_handle: String,
}
