//! Flink's `openai` model provider: chat completions and embeddings from any OpenAI-compatible server.
//!
//! - this module: a model's options, the request body, and the output columns
//! - `client`: sends requests, with retries, and interprets the responses

mod client;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::{
    ArrayRef, Int32Array, ListArray, ListBuilder, MapBuilder, MapFieldNames, StringArray, StringBuilder,
};
use arrow::datatypes::Float32Type;
use serde_json::{Value, json};
use streamkeeper_formats::declared::{OptionSpec, choice, needless, secret, text};
use streamkeeper_formats::options::Options;
use streamkeeper_net::blocking::Uri;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

pub use self::client::{Failure, ModelClient, PendingPrediction, Prediction, Reply};

pub const OPTIONS: &[&[OptionSpec]] = &[
    &[
        text("provider", "required", "`openai`"),
        text("endpoint", "required", "the full URL, ending in `/chat/completions` or `/embeddings`"),
        secret("api-key", "required", "sent as `Authorization: Bearer …`"),
        text("model", "required", "the model's name on the server"),
        choice(
            "error-handling-strategy",
            &["RETRY", "FAILOVER", "IGNORE"],
            "whether a failed request is retried, fails the task, or drops its row",
        ),
        text("retry-num", "100", "maximum retries, within the timeout"),
        choice(
            "retry-fallback-strategy",
            &["FAILOVER", "IGNORE"],
            "the strategy after the retries are exhausted",
        ),
        text("budget.total", "no limit", "total tokens that one ML_PREDICT call may use; not in Flink"),
        text("budget.per-minute", "no limit", "tokens that it may use per minute; not in Flink"),
        needless("task"),
        needless("context-overflow-action"),
    ],
    &[
        text("system-prompt", "`You are a helpful assistant.`", ""),
        text("temperature", "server default", ""),
        text("top-p", "server default", ""),
        text("presence-penalty", "server default", ""),
        text("max-tokens", "server default", "maximum tokens per response"),
        text("stop", "none", "comma-separated stop sequences"),
        text("n", "1", "completions per input row; each produces an output row"),
        text("seed", "none", ""),
        text("response-format", "server default", "`text` or `json_object`"),
        text("dimension", "server default", "dimension of the embeddings"),
    ],
];
/// Legacy option names that Flink still accepts, with their current names.
const LEGACY_OPTION_NAMES: [(&str, &str); 3] =
    [("systemPrompt", "system-prompt"), ("topP", "top-p"), ("maxTokens", "max-tokens")];

/// Limits on token usage, as counted by the server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Budget {
    /// The maximum total number of tokens.
    pub total: Option<u64>,
    /// The maximum number of tokens per minute.
    pub per_minute: Option<u64>,
}

/// The content of an output column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ModelOutputColumn {
    Prediction,
    Error,
    Status,
    Headers,
}

/// A validated model definition.
pub struct Model {
    endpoint: Uri,
    api_key: String,
    /// The request body without the input text.
    request_template: Value,
    /// Whether the server has rejected `max_tokens`. Requests then use `max_completion_tokens`, which not all
    /// servers support.
    renames_max_tokens: AtomicBool,
    /// The system prompt of a chat model, or `None` for an embedding model.
    system_prompt: Option<String>,
    retries: u32,
    /// Whether a permanently failed request is ignored instead of failing the job.
    ignores_failures: bool,
    output: Vec<ModelOutputColumn>,
    /// The limits on token usage.
    pub budget: Budget,
}

impl Model {
    /// Validates a model definition. `given` holds the model's options. Each `output` column is paired with a
    /// flag that is true for a METADATA column.
    ///
    /// # Errors
    /// When an option or a column is invalid.
    pub fn new(
        name: &str,
        given: &BTreeMap<String, String>,
        input: &[Field],
        output: &[(Field, bool)],
    ) -> Result<Self, ConnectorError> {
        let current_name = |key: &String| {
            let legacy = LEGACY_OPTION_NAMES.iter().find(|(legacy, _)| legacy == key);
            legacy.map_or_else(|| key.clone(), |(_, name)| (*name).to_owned())
        };
        let given = given.iter().map(|(key, value)| (current_name(key), value.clone())).collect();
        let options = Options::of_model(name, "openai", &given);
        options.declare("", OPTIONS);

        let provider = options.required("provider")?;
        if !provider.eq_ignore_ascii_case("openai") {
            return Err(options.invalid("provider", provider, "'openai', the only supported provider"));
        }
        options.refuse(
            "max-context-size",
            "tokens are not counted locally; truncate the input instead, for example with LEFT(text, n)",
        )?;

        let url = options.required("endpoint")?;
        let endpoint =
            url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let ends_with = |url: &Uri, suffix: &str| url.path().trim_end_matches('/').ends_with(suffix);
        let is_chat = endpoint.as_ref().is_some_and(|url| ends_with(url, "/chat/completions"));
        let endpoint = endpoint.filter(|url| is_chat || ends_with(url, "/embeddings")).ok_or_else(|| {
            options.invalid("endpoint", url, "a URL that ends with /chat/completions or /embeddings")
        })?;

        let api_key = options.required("api-key")?.trim().to_owned();
        if !api_key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ConnectorError::invalid(format!(
                "'api-key' of model `{name}` contains invalid characters"
            )));
        }

        let strategy = enum_option(&options, "error-handling-strategy", &["RETRY", "FAILOVER", "IGNORE"])?;
        let fallback = enum_option(&options, "retry-fallback-strategy", &["FAILOVER", "IGNORE"])?;
        let retries = options.number("retry-num")?.unwrap_or(100);
        let tokens =
            |name| Ok::<_, ConnectorError>(options.number::<std::num::NonZeroU64>(name)?.map(u64::from));
        let prompt = options.get("system-prompt").unwrap_or("You are a helpful assistant.");
        let model = Self {
            endpoint,
            api_key,
            request_template: request_template(&options, is_chat)?,
            renames_max_tokens: AtomicBool::new(false),
            system_prompt: is_chat.then(|| prompt.to_owned()),
            retries: if strategy == Some("FAILOVER") || strategy == Some("IGNORE") { 0 } else { retries },
            ignores_failures: strategy.filter(|strategy| *strategy != "RETRY").or(fallback) == Some("IGNORE"),
            output: output_columns(input, output, is_chat)
                .map_err(|reason| ConnectorError::invalid(format!("Model `{name}` {reason}")))?,
            budget: Budget { total: tokens("budget.total")?, per_minute: tokens("budget.per-minute")? },
        };
        options.finish()?;
        Ok(model)
    }

    /// The request body for an input text.
    fn request_body(&self, text: &str) -> String {
        let mut request = self.request_template.clone();
        match &self.system_prompt {
            Some(prompt) => {
                request["messages"] =
                    json!([{"role": "system", "content": prompt}, {"role": "user", "content": text}]);
            }
            None => request["input"] = text.into(),
        }
        if self.renames_max_tokens.load(Ordering::Relaxed)
            && let Some(limit) = request.as_object_mut().and_then(|request| request.remove("max_tokens"))
        {
            request["max_completion_tokens"] = limit;
        }
        request.to_string()
    }

    /// Whether a permanently failed request is ignored instead of failing the task. Its row is then dropped,
    /// or emitted with the error if the model has METADATA columns.
    pub fn ignores_failures(&self) -> bool {
        self.ignores_failures
    }

    /// Converts replies to output rows. Returns the index of each row's reply, and the output columns.
    pub fn rows(&self, replies: &[Reply]) -> (Vec<u32>, Vec<ArrayRef>) {
        let emits_errors = self.output.len() > 1;
        let mut reply_indices = Vec::new();
        let mut rows = Vec::new();
        for (index, reply) in (0..).zip(replies) {
            match &reply.predictions {
                Ok(predictions) => rows.extend(predictions.iter().map(Ok)),
                Err(failure) => rows.extend(emits_errors.then_some(Err(failure))),
            }
            reply_indices.resize(rows.len(), index);
        }

        let predictions = || rows.iter().map(|row| row.ok());
        let failures = || rows.iter().map(|row| row.err());
        let column = |content: &ModelOutputColumn| -> ArrayRef {
            match content {
                ModelOutputColumn::Prediction if self.system_prompt.is_some() => {
                    Arc::new(StringArray::from_iter(predictions().map(|prediction| prediction?.text())))
                }
                ModelOutputColumn::Prediction => {
                    Arc::new(ListArray::from_iter_primitive::<Float32Type, _, _>(
                        predictions().map(|prediction| Some(prediction?.vector()?.iter().copied().map(Some))),
                    ))
                }
                ModelOutputColumn::Error => {
                    Arc::new(StringArray::from_iter(failures().map(|failure| Some(&failure?.reason))))
                }
                ModelOutputColumn::Status => {
                    Arc::new(Int32Array::from_iter(failures().map(|failure| failure?.status.map(i32::from))))
                }
                ModelOutputColumn::Headers => headers_array(failures()),
            }
        };

        (reply_indices, self.output.iter().map(column).collect())
    }
}

fn enum_option(
    options: &Options,
    name: &str,
    values: &[&'static str],
) -> Result<Option<&'static str>, ConnectorError> {
    let Some(value_text) = options.get(name) else { return Ok(None) };
    let matched = values.iter().find(|value| value.eq_ignore_ascii_case(value_text));
    matched
        .map(|value| Some(*value))
        .ok_or_else(|| options.invalid(name, value_text, &format!("one of {}", values.join(", "))))
}

/// Builds the request parameters that all inputs share, under their API names.
fn request_template(options: &Options, is_chat: bool) -> Result<Value, ConnectorError> {
    let model = options.required("model")?;
    let mut chat = json!({"model": model});
    let mut embedding = json!({"model": model, "encoding_format": "float"});
    for name in ["temperature", "top-p", "presence-penalty"] {
        if let Some(value) = options.number::<f64>(name)? {
            chat[name.replace('-', "_")] = value.into();
        }
    }

    for name in ["max-tokens", "n", "seed"] {
        if let Some(value) = options.number::<i64>(name)? {
            chat[name.replace('-', "_")] = value.into();
        }
    }

    if let Some(stop) = options.get("stop") {
        chat["stop"] = stop.split(',').collect();
    }
    if let Some(format) = enum_option(options, "response-format", &["text", "json_object"])? {
        chat["response_format"] = json!({"type": format});
    }
    if let Some(dimension) = options.number::<u32>("dimension")? {
        embedding["dimensions"] = dimension.into();
    }
    Ok(if is_chat { chat } else { embedding })
}

/// Validates the model's columns, and returns the content of each output column.
fn output_columns(
    input: &[Field],
    output: &[(Field, bool)],
    is_chat: bool,
) -> Result<Vec<ModelOutputColumn>, String> {
    let list = |element: DataType| DataType::from(TypeKind::Array(Box::new(element)));
    if !matches!(input, [field] if field.data_type.kind == DataType::string().kind) {
        return Err("needs one INPUT column, a STRING".into());
    }

    let prediction = if is_chat { DataType::string() } else { list(TypeKind::Float.into()) };
    let requirement = format!("needs one OUTPUT column that is not METADATA, of the type {prediction}");
    let headers = TypeKind::Map(Box::new(DataType::string()), Box::new(list(DataType::string())));
    let metadata = [
        ("error-string", ModelOutputColumn::Error, DataType::string()),
        ("http-status-code", ModelOutputColumn::Status, TypeKind::Int.into()),
        ("http-headers-map", ModelOutputColumn::Headers, headers.into()),
    ];
    let content = |(field, is_metadata): &(Field, bool)| {
        if !is_metadata {
            return (field.data_type == prediction)
                .then_some(ModelOutputColumn::Prediction)
                .ok_or_else(|| requirement.clone());
        }

        let matched =
            metadata.iter().find(|(name, _, data_type)| *name == field.name && *data_type == field.data_type);
        matched.map(|(_, content, _)| *content).ok_or_else(|| {
            let available: Vec<_> =
                metadata.iter().map(|(name, _, data_type)| format!("`{name}` {data_type}")).collect();
            format!(
                "has the unknown METADATA column `{}` {}; available: {}",
                field.name,
                field.data_type,
                available.join(", ")
            )
        })
    };

    let columns: Vec<ModelOutputColumn> = output.iter().map(content).collect::<Result<_, _>>()?;
    if columns.iter().filter(|content| **content == ModelOutputColumn::Prediction).count() == 1 {
        Ok(columns)
    } else {
        Err(requirement)
    }
}

fn headers_array<'a>(failures: impl Iterator<Item = Option<&'a Failure>>) -> ArrayRef {
    let names = MapFieldNames { entry: "entries".into(), key: "key".into(), value: "value".into() };
    let mut maps = MapBuilder::new(Some(names), StringBuilder::new(), ListBuilder::new(StringBuilder::new()));
    for failure in failures {
        let with_response = failure.filter(|failure| failure.status.is_some());
        for (name, values) in with_response.iter().flat_map(|failure| &failure.headers) {
            maps.keys().append_value(name);
            maps.values().append_value(values.iter().map(Some));
        }
        maps.append(with_response.is_some()).expect("each key has got a value");
    }
    Arc::new(maps.finish())
}
