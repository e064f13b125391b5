//! Converts between record streams and SQL tables within one job graph.

use std::marker::PhantomData;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::data::batch::{Batch, Records};
use streamkeeper_dataflow::graph::{Input, JobGraph, Port};
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_datastream::StreamInputs;
use streamkeeper_sql::session::{BoundQuery, Session, StreamTable};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_types::record::{Record, StreamRow, TableRow};

use crate::convert::{FromTable, ToTable, rowtime_field};

/// The output of a query in the job graph.
#[derive(Debug, Clone)]
pub struct Output<T> {
    /// The port that emits the query's records.
    pub port: Port<Records<T>>,
    /// The uid of the emitting operator.
    pub uid: String,
}

/// Registers a stream as a temporary table. Its rowtime attribute is the record's `#[record(rowtime)]` field,
/// or an extra column `rowtime` with the records' timestamps. The stream's watermarks apply to that
/// attribute.
///
/// # Errors
/// Fails if the name is already in use, or an extra column is requested but the record already has a rowtime
/// field or a field of that name.
pub fn register<T: StreamRow + 'static>(
    session: &mut Session,
    graph: &mut JobGraph,
    name: &str,
    stream: StreamInputs<T>,
    rowtime: Option<&str>,
) -> Result<(), SqlError>
where
    Records<T>: Batch,
{
    let validation_error = |message: String| Err(SqlError::new(ErrorKind::Validation, message));

    let mut columns = T::Record::fields();
    let mut rowtime_column = T::Record::ROWTIME;
    if let Some(rowtime) = rowtime {
        if let Some(at) = rowtime_column {
            return validation_error(format!(
                "The record type of stream `{name}` already has the rowtime field `{}`, so the rowtime \
                 column `{rowtime}` cannot be added",
                columns[at].name
            ));
        }
        if columns.iter().any(|field| field.name == rowtime) {
            return validation_error(format!(
                "The record type of stream `{name}` already has a field `{rowtime}`; choose another name for the rowtime column"
            ));
        }
        rowtime_column = Some(columns.len());
        columns.push(rowtime_field(rowtime));
    }

    let uid = unique_uid(graph, format!("{}-table-{name}", stream.uid));
    let rowtime = rowtime.map(str::to_owned);
    let factory = move || -> Box<dyn Operator<Records<T>, RecordBatch>> {
        Box::new(ToTable { rowtime: rowtime.clone(), records: PhantomData })
    };
    let node = OperatorNode::new(uid.clone(), format!("{name}[ToTable]"), Arc::new(factory));
    let port = graph.add_operator(stream.parallelism, stream.inputs, node, Vec::new());
    session.create_temporary_table(
        name,
        StreamTable {
            columns,
            rowtime: rowtime_column,
            primary_key: T::Record::KEY.to_vec(),
            changelog: T::CHANGELOG,
            port,
            uid,
        },
    )
}

/// Adds a query to a job graph. The output records take their timestamps from the query's rowtime attribute,
/// or have none (`i64::MIN`) without one.
///
/// # Errors
/// Fails if the query's columns do not match the record, if it is an updating query and `T` is not a
/// changelog, or if it cannot be executed.
pub fn add_query<T: TableRow + 'static>(
    session: &Session,
    graph: &mut JobGraph,
    query: &BoundQuery,
) -> Result<Output<T>, SqlError>
where
    Records<T>: Batch,
{
    let stream = session.add_query(query, T::required().as_deref(), T::CHANGELOG, graph)?;

    let uid = unique_uid(graph, format!("{}-stream", stream.uid));
    let names: Arc<[String]> = stream.columns.into_iter().map(|field| field.name).collect();
    let rowtime = stream.rowtime;
    let factory = move || -> Box<dyn Operator<RecordBatch, Records<T>>> {
        Box::new(FromTable { column_names: names.clone(), rowtime, records: PhantomData })
    };

    let node = OperatorNode::new(uid.clone(), "ToStream", Arc::new(factory));
    let parallelism = graph.vertices[stream.port.vertex()].parallelism;
    let input = Input { from: stream.port, exchange: Exchange::Forward, index: 0 };
    Ok(Output { port: graph.add_operator(parallelism, vec![input], node, Vec::new()), uid })
}

/// Returns the first of `uid`, `uid-2`, `uid-3`, … that the graph does not use yet.
fn unique_uid(graph: &JobGraph, uid: String) -> String {
    let is_in_use = |uid: &String| graph.vertices.iter().any(|vertex| vertex.operators.contains(uid));
    if !is_in_use(&uid) {
        return uid;
    }
    let mut number = 2u64;
    loop {
        let numbered = format!("{uid}-{number}");
        if !is_in_use(&numbered) {
            return numbered;
        }
        number += 1;
    }
}
