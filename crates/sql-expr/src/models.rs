//! Models, which CREATE MODEL defines and ML_PREDICT calls. Like functions, they belong to the session,
//! regardless of the database in their name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sqlparser::ast::{ObjectName, Spanned};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_openai as openai;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{ColumnDef, ColumnKind, CreateModel, Drop};
use streamkeeper_types::schema::Field;

/// Maximum number of in-flight requests per subtask. Each uses its own connection.
pub const MAX_CONCURRENCY: usize = 1_000;

/// A model that CREATE MODEL has defined.
pub struct Model {
    pub name: String,
    pub definition: CreateModel,
    pub input: Vec<Field>,
    pub output: Vec<Field>,
    /// The OpenAI client's configuration of this model.
    pub provided: Arc<openai::Model>,
}

/// Prints only the name, because the options contain the API key.
impl std::fmt::Debug for Model {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Model").field(&self.name).finish()
    }
}

/// Concurrency and timeout of the requests to a model.
#[derive(Debug, Clone, Copy)]
pub struct PredictOptions {
    /// The maximum number of concurrent requests per subtask.
    pub concurrency: usize,
    /// The timeout for one row, including its retries.
    pub timeout: Duration,
}

impl Default for PredictOptions {
    fn default() -> Self {
        Self { concurrency: 10, timeout: Duration::from_secs(180) }
    }
}

/// A call of ML_PREDICT.
#[derive(Debug, Clone)]
pub struct Prediction {
    pub model: Arc<Model>,
    pub asking: PredictOptions,
}

/// The models of a session, by name. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Models {
    named: Arc<BTreeMap<String, Arc<Model>>>,
    /// The models that the current statement references. A job receives only their API keys.
    used: Arc<Mutex<BTreeSet<String>>>,
    /// The default options, which a call can override.
    pub asking: PredictOptions,
}

impl Models {
    /// A copy with different default prediction options.
    pub fn asked(&self, asking: PredictOptions) -> Self {
        Self { asking, ..self.clone() }
    }

    /// Executes CREATE MODEL.
    pub fn create(&mut self, create: &CreateModel) -> Result<(), SqlError> {
        let name = unqualified_name(&create.name);
        let span = create.name.span();
        if self.named.contains_key(&name) {
            let duplicate =
                SqlError::catalog(SqlState::DuplicateTable.error(format!("model `{name}` already exists")))
                    .at(span);
            return if create.if_not_exists { Ok(()) } else { Err(duplicate) };
        }

        let column = |column: &ColumnDef| {
            let (type_name, is_metadata) = match &column.kind {
                ColumnKind::Physical(data_type) => (data_type, false),
                ColumnKind::Metadata { data_type, key: None, .. } => (data_type, true),
                _ => {
                    return Err(SqlError::unsupported(
                        "a computed or metadata column in a model",
                        column.name.span,
                    ));
                }
            };
            Ok((Field::new(column.name.value.clone(), type_name.data_type.clone()), is_metadata))
        };

        let columns = |columns: &[ColumnDef]| columns.iter().map(column).collect::<Result<Vec<_>, _>>();
        let fields =
            |columns: Vec<(Field, bool)>| columns.into_iter().map(|(field, _)| field).collect::<Vec<_>>();
        let input = fields(columns(&create.input)?);
        let output = columns(&create.output)?;

        let provided = openai::Model::new(&name, &create.options.iter().cloned().collect(), &input, &output);
        let provided =
            provided.map_err(|e| SqlError::new(ErrorKind::Configuration, e.to_string()).at(span))?;

        let definition = create.clone();
        let output = fields(output);
        let model = Model { name: name.clone(), definition, input, output, provided: Arc::new(provided) };
        Arc::make_mut(&mut self.named).insert(name, Arc::new(model));
        Ok(())
    }

    /// Executes DROP MODEL.
    pub fn drop(&mut self, drop: &Drop) -> Result<(), SqlError> {
        match Arc::make_mut(&mut self.named).remove(&unqualified_name(&drop.name)) {
            None if !drop.if_exists => Err(not_found_error(&drop.name)),
            _ => Ok(()),
        }
    }

    /// The sorted model names.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.named.keys()
    }

    pub fn find(&self, name: &ObjectName) -> Result<Arc<Model>, SqlError> {
        let model = self.named.get(&unqualified_name(name)).ok_or_else(|| not_found_error(name))?;
        self.used.lock().insert(model.name.clone());
        Ok(Arc::clone(model))
    }

    /// Clears the set of referenced models at the start of a statement.
    pub fn forget_used(&self) {
        self.used.lock().clear();
    }

    /// The CREATE statements of the models that were looked up since [`Self::forget_used`].
    pub fn statements(&self) -> Vec<String> {
        let used = self.used.lock();
        let models = used.iter().filter_map(|name| self.named.get(name));
        models
            .map(|model| CreateModel { if_not_exists: true, ..model.definition.clone() }.to_string())
            .collect()
    }
}

fn unqualified_name(name: &ObjectName) -> String {
    let ident = name.0.last().and_then(|part| part.as_ident());
    ident.map_or_else(|| name.to_string(), |ident| ident.value.clone())
}

fn not_found_error(name: &ObjectName) -> SqlError {
    SqlError::catalog(format!("model `{name}` does not exist")).at(name.span())
}
