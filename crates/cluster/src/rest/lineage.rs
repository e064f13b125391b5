//! REST handlers for [lineage](crate::lineage).

use serde_json::{Value, json};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::catalog::{CatalogObject, ObjectKind};

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::job_details::SourceTable;
use super::job_details::source_table;
use super::scripts::console;
use crate::jobmanager::pipelines::status::source_tables;
use crate::jobmanager::view::JobView;
use crate::lineage::{Flow, FlowRelation};
use crate::tables::{is_materialized, plain};

/// `GET /v1/streamkeeper/lineage?database=&name=`: an object's neighbors in the catalog.
pub(super) fn of_object(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let database = request.query("database").unwrap_or_default();
    let name = request.query("name").unwrap_or_default();
    let lineage =
        console(api)?.lineage(&*api.handle.catalog()?, database, name).map_err(RestError::bad_request)?;
    let missing =
        || RestError::not_found(format!("There is no table or view `{name}` in database `{database}`."));
    Ok(Reply::ok(&lineage.ok_or_else(missing)?))
}

/// `GET /v1/streamkeeper/lineage/overview`: the catalog's tables and views, and the flows of the live jobs. It
/// plans nothing, so a client may poll it.
pub(super) fn overview(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let catalog = api.handle.catalog()?;
    let mut objects = Vec::new();
    for (database, name, object) in catalog.objects() {
        let Some(kind) = kind_of(&object.value) else { continue };
        let connector = match &api.options.console {
            Some(console) if kind == CONNECTOR_TABLE => console.connector_of(&object.value.statement),
            _ => None,
        };
        objects.push(json!({
            "database": database,
            "name": name,
            "kind": kind,
            "connector": connector,
            "version": object.version,
        }));
    }

    let mut jobs = Vec::new();
    for job in &api.handle.view()?.jobs {
        if !job.state.is_terminal() && !job.flows.is_empty() {
            jobs.push(job_json(job, api.handle.runs_pipeline(&job.id)?));
        }
    }
    Ok(json!({ "objects": objects, "jobs": jobs }).into())
}

/// The kind of a table that has a connector.
const CONNECTOR_TABLE: &str = "table";

/// The kind of a table or view. Returns `None` for a connection.
fn kind_of(object: &CatalogObject) -> Option<&'static str> {
    match object.kind {
        ObjectKind::View => Some("view"),
        ObjectKind::Table if is_materialized(object) => Some("materialized table"),
        ObjectKind::Table if plain::is_plain(object) => Some("plain table"),
        ObjectKind::Table => Some(CONNECTOR_TABLE),
        ObjectKind::Connection => None,
    }
}

fn job_json(job: &JobView, is_mirror: bool) -> Value {
    let cdc_tables = source_tables(job);
    let input_json = |input: &FlowRelation| {
        let status = cdc_tables.iter().find(|status| status.table == input.sql_name);
        relation_json(input, status.cloned().map(source_table))
    };
    let flow_json = |flow: &Flow| {
        json!({
            "inputs": Vec::from_iter(flow.inputs.iter().map(input_json)),
            "output": relation_json(&flow.output, None),
            "is_dead_letters": flow.is_dead_letters,
        })
    };

    let now = now_ms();
    let checkpoint = job.history.latest_completed();
    json!({
        "jobid": job.id,
        "name": job.name,
        "state": job.state,
        "is_mirror": is_mirror,
        "lag_ms": job.lag_ms(now),
        "checkpoint_age_ms": checkpoint.map(|checkpoint| (now - checkpoint.triggered_ms).max(0)),
        "flows": Vec::from_iter(job.flows.iter().map(flow_json)),
    })
}

fn relation_json(relation: &FlowRelation, cdc_status: Option<SourceTable>) -> Value {
    let FlowRelation { database, name, connector, .. } = relation;
    json!({ "database": database, "name": name, "connector": connector, "cdc": cdc_status })
}
