//! The interface for other APIs, such as SQL, that add operators to the same job graph: converts streams to
//! graph ports and back.
//!
//! Invariant: a stream's ports belong to the graph of the environment that created it.

use std::rc::Rc;

use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::graph::{Input, JobGraph, Port};
use streamkeeper_dataflow::transport::exchange::Exchange;

use crate::parallelism::Parallelism;
use crate::pipeline::Pipeline;
use crate::task_input::{FromPorts, Upstream};
use crate::{Data, DataStream, Error, StreamExecutionEnvironment};

/// The graph inputs through which an operator reads a stream.
pub struct StreamInputs<T> {
    /// The inputs, all with input index 0.
    pub inputs: Vec<Input<Records<T>>>,
    /// The parallelism that the reading operator must have.
    pub parallelism: usize,
    /// The uids of the upstream operators, joined by `,`.
    pub uid: String,
}

impl StreamExecutionEnvironment {
    /// Ends the task that produces the stream, and returns the inputs for an operator that is added with
    /// [`Self::with_graph`].
    ///
    /// # Errors
    /// Fails if the stream belongs to another environment.
    pub fn inputs_of<T: Data, P: Pipeline<Out = T>>(
        &self,
        stream: DataStream<T, P>,
    ) -> Result<StreamInputs<T>, Error> {
        let (topology, ports) = stream.close();
        if !Rc::ptr_eq(&topology, &self.topology) {
            return Err(Error::InvalidJob("the stream belongs to another StreamExecutionEnvironment".into()));
        }
        let uids: Vec<&str> = ports.upstreams.iter().map(|upstream| upstream.uid.as_str()).collect();
        let uid = uids.join(",");
        Ok(StreamInputs { inputs: ports.inputs(), parallelism: ports.parallelism.subtasks, uid })
    }

    /// Calls `change` with the job graph, to add operators.
    pub fn with_graph<R>(&self, change: impl FnOnce(&mut JobGraph) -> R) -> R {
        change(&mut self.topology.graph.borrow_mut())
    }

    /// Creates a stream from an output port of this job's graph. `uid` is that of the emitting operator.
    pub fn from_port<T: Data>(&self, port: Port<Records<T>>, uid: impl Into<String>) -> DataStream<T> {
        let parallelism =
            Parallelism::explicit(self.with_graph(|graph| graph.vertices[port.vertex()].parallelism));
        let upstreams = vec![Upstream { port, exchange: Exchange::Forward, parallelism, uid: uid.into() }];
        DataStream::new(self.topology.clone(), FromPorts { upstreams, parallelism })
    }

    /// Returns the configuration, with the current default parallelism.
    pub fn config(&self) -> Config {
        let mut config = self.config.borrow().clone();
        // This cannot fail, because the value is a valid parallelism.
        let _ = config.set("parallelism.default", &self.topology.parallelism.get().to_string());
        config
    }
}
