package io.streamkeeper.connectors;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import org.apache.flink.api.common.eventtime.Watermark;
import org.apache.flink.api.common.operators.MailboxExecutor;
import org.apache.flink.api.common.operators.ProcessingTimeService;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.api.common.typeutils.TypeSerializer;
import org.apache.flink.api.connector.sink2.CommittingSinkWriter;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SinkWriter;
import org.apache.flink.api.connector.sink2.StatefulSinkWriter;
import org.apache.flink.api.connector.sink2.SupportsCommitter;
import org.apache.flink.api.connector.sink2.SupportsWriterState;
import org.apache.flink.api.connector.sink2.WriterInitContext;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.metrics.MetricGroup;
import org.apache.flink.metrics.groups.SinkWriterMetricGroup;
import org.apache.flink.runtime.metrics.groups.InternalSinkWriterMetricGroup;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.runtime.typeutils.InternalTypeInfo;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.util.UserCodeClassLoader;

/** Runs the writer of a Sink V2, and is its context. */
@SuppressWarnings("unchecked")
final class SinkV2Writer extends TaskContext implements RowWriter, WriterInitContext, SinkWriter.Context {
    private final Sink<RowData> sink;
    private final RowType consumed;
    private final Mailbox mailbox;
    private final SinkWriterMetricGroup writerMetrics = InternalSinkWriterMetricGroup.wrap(metrics);
    /** Null unless the writer has state. */
    private final SimpleVersionedSerializer<Object> stateSerializer;
    private final SinkWriter<RowData> writer;
    /** The committables that a flush has prepared before their checkpoint. */
    private final List<byte[]> prepared = new ArrayList<>();
    /** False once the writer has had state or committables, which can hold rows despite the sink's guarantee. */
    private boolean isReplaceable;
    private long latestCheckpoint;
    private long watermark = Long.MIN_VALUE;

    /** {@code restored} has the state of each subtask of the checkpoint. */
    SinkV2Writer(Sink<RowData> sink, RowType consumed, TaskContext context, Mailbox mailbox,
            Map<Integer, byte[]> restored) throws IOException {
        super(context);
        this.sink = sink;
        this.consumed = consumed;
        this.mailbox = mailbox;
        isReplaceable = DeliveryGuarantees.isDurableAfterFlush(sink);
        if (sink instanceof SupportsWriterState) {
            SupportsWriterState<RowData, Object> stateful = (SupportsWriterState<RowData, Object>) sink;
            stateSerializer = stateful.getWriterStateSerializer();
            List<byte[]> states = restored.entrySet().stream().filter(state -> inherits(state.getKey()))
                    .flatMap(state -> new Input(state.getValue()).list(Input::bytes).stream())
                    .collect(Collectors.toList());
            isReplaceable &= states.isEmpty();
            writer = stateful.restoreWriter(this, Versioned.read(stateSerializer, states));
        } else {
            stateSerializer = null;
            writer = sink.createWriter(this);
        }
    }

    @Override
    public void write(RowData row) throws Exception {
        writer.write(row, this);
    }

    @Override
    public boolean flush() throws Exception {
        writer.flush(false);
        if (isReplaceable) {
            collectCommittables();
            snapshot(latestCheckpoint);
        }
        return true;
    }

    @Override
    public boolean isReplaceable() {
        return isReplaceable;
    }

    @Override
    public void onWatermark(long next) throws Exception {
        watermark = next;
        writer.writeWatermark(new Watermark(next));
    }

    @Override
    public List<byte[]> prepareCommit(boolean isEndOfInput) throws Exception {
        writer.flush(isEndOfInput);
        collectCommittables();
        List<byte[]> committables = List.copyOf(prepared);
        prepared.clear();
        return committables;
    }

    private void collectCommittables() throws Exception {
        if (sink instanceof SupportsCommitter) {
            prepared.addAll(Versioned.write(((SupportsCommitter<Object>) sink).getCommittableSerializer(),
                    ((CommittingSinkWriter<RowData, Object>) writer).prepareCommit()));
            isReplaceable &= prepared.isEmpty();
        }
    }

    @Override
    public byte[] snapshot(long checkpoint) throws Exception {
        List<Object> states = stateSerializer == null
                ? List.of() : ((StatefulSinkWriter<RowData, Object>) writer).snapshotState(checkpoint);
        latestCheckpoint = checkpoint;
        isReplaceable &= states.isEmpty();
        return new Output().list(Versioned.write(stateSerializer, states)).toArray();
    }

    /** Only the committer of a Sink V2 learns of it. */
    @Override
    public void onCheckpointComplete(long checkpoint) {}

    @Override
    public void close() throws Exception {
        writer.close();
    }

    @Override
    public long currentWatermark() {
        return watermark;
    }

    @Override
    public Long timestamp() {
        return null;
    }

    @Override
    public MailboxExecutor getMailboxExecutor() {
        return mailbox;
    }

    @Override
    public ProcessingTimeService getProcessingTimeService() {
        return mailbox;
    }

    @Override
    public SinkWriterMetricGroup metricGroup() {
        return writerMetrics;
    }

    @Override
    public SerializationSchema.InitializationContext asSerializationSchemaInitializationContext() {
        return new SerializationSchema.InitializationContext() {
            @Override
            public MetricGroup getMetricGroup() {
                return writerMetrics.addGroup("user");
            }

            @Override
            public UserCodeClassLoader getUserCodeClassLoader() {
                return SinkV2Writer.this.getUserCodeClassLoader();
            }
        };
    }

    @Override
    public boolean isObjectReuseEnabled() {
        return false;
    }

    @Override
    public <T> TypeSerializer<T> createInputSerializer() {
        return (TypeSerializer<T>) InternalTypeInfo.of(consumed).toSerializer();
    }
}
