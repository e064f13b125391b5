//! Converts the lineage that a session has resolved to the form in which the cluster reports it.

use streamkeeper_cluster::lineage::{Flow, FlowRelation, Lineage};
use streamkeeper_connectors::secrets::is_secret_in;
use streamkeeper_coordination::catalog::ObjectName;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_diagnostics::sql_options;
use streamkeeper_mirror::{source_table_name, target_table_name};
use streamkeeper_sql::session::{self, Session};
use streamkeeper_sql_parser::parser::{Statement, parse_statement};
use streamkeeper_sql_planner::catalog::{DEFAULT_CATALOG, ObjectPath};

/// The lineage of the catalog object at `path`, which `statement` defines.
pub(super) fn of_object(session: &Session, path: &ObjectPath, statement: &str) -> Lineage {
    let lineage = session.lineage(path);
    let (stored, external): (Vec<_>, Vec<_>) =
        lineage.inputs.into_iter().partition(|input| input.catalog == DEFAULT_CATALOG);
    let external = external.iter().map(ObjectPath::to_string).chain(lineage.files);
    let readers = lineage.readers.into_iter().filter(|reader| reader.catalog == DEFAULT_CATALOG);
    Lineage {
        inputs: stored.into_iter().map(object_name).collect(),
        // The URL of a file may contain credentials.
        external_inputs: external.map(|name| hidden(&name).into_owned()).collect(),
        input_error: lineage.input_error.map(|error| hidden(&error.message).into_owned()),
        readers: readers.map(object_name).collect(),
        definition: sql_options::redacted(statement, &is_secret_in),
    }
}

fn object_name(path: ObjectPath) -> ObjectName {
    (path.database, path.object)
}

/// The connector that a stored CREATE TABLE statement names.
pub(super) fn connector_of(statement: &str) -> Option<String> {
    let Statement::CreateTable(create) = parse_statement(statement).ok()?.node else { return None };
    let (_, connector) = create.options.iter().find(|(key, _)| key == "connector")?;
    Some(connector.clone())
}

/// Converts the flows of the job with this `spec`.
pub(super) fn of_job(spec: &JobSpec, flows: Vec<session::Flow>) -> Vec<Flow> {
    let convert = |flow: session::Flow| {
        let mut output = convert_relation(flow.output);
        let mut inputs = Vec::from_iter(flow.inputs.into_iter().map(convert_relation));
        if spec.role().is_pipeline() {
            output.name = target_table_name(&output.name).to_owned();
            for input in &mut inputs {
                input.name = source_table_name(&input.name, &output.name).to_owned();
            }
        }
        Flow { inputs, output, is_dead_letters: flow.is_dead_letters }
    };
    flows.into_iter().map(convert).collect()
}

fn convert_relation(relation: session::FlowRelation) -> FlowRelation {
    let session::FlowRelation { path, is_stored, connector } = relation;
    let sql_name = path.to_string();
    if is_stored {
        return FlowRelation { database: Some(path.database), name: path.object, sql_name, connector };
    }
    let name = if path.catalog == DEFAULT_CATALOG { &path.object } else { &sql_name };
    // The name of a file is its URL, which may contain credentials.
    let name = hidden(name).into_owned();
    FlowRelation { database: None, name, sql_name, connector }
}
