package io.streamkeeper.connectors;

import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.apache.flink.api.common.io.OutputFormat;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SupportsCommitter;
import org.apache.flink.table.data.RowData;

/** Runs one subtask of a sink, or only its committer. Each request is answered when the connector has handled it. */
final class SinkHost implements Role {
    private final SinkPlan plan;
    private final Channel channel;
    private final Mailbox mailbox;
    /** Null unless the sink is a Sink V2 with a committer. */
    private final Commits commits;
    /** Null in a process that only commits. */
    private final RowWriter writer;
    private long watermark = Long.MIN_VALUE;
    private boolean hasInputEnded;

    SinkHost(Input in, boolean writes, Channel channel, Mailbox mailbox) throws Exception {
        this.channel = channel;
        this.mailbox = mailbox;
        plan = new SinkPlan(in);
        TaskContext context = writes ? new TaskContext(in) : new TaskContext();
        commits = plan.runtime instanceof SupportsCommitter
                ? new Commits(Copies.of(plan.sinkV2(), TableDefinition.classLoader()), context) : null;
        writer = writes ? createWriter(context, in) : null;
        channel.send(Tag.DONE);
    }

    private RowWriter createWriter(TaskContext context, Input in) throws Exception {
        Map<Integer, byte[]> restored = new TreeMap<>();
        in.list(state -> restored.put(state.count(), state.bytes()));
        if (plan.runtime instanceof Sink) {
            return new SinkV2Writer(plan, context, mailbox, restored);
        }
        return plan.runtime instanceof OutputFormat
                ? new OutputFormatWriter(plan.runtime, context) : new FunctionWriter(plan.runtime, context, restored);
    }

    @Override
    public void handle(byte tag, Input payload) throws Exception {
        Output response = new Output();
        if (tag == Tag.COMMIT) {
            commit(payload);
        } else {
            advance(payload.number());
            if (tag == Tag.ROWS) {
                write(payload);
            } else {
                snapshot(payload.number(), payload.flag(), response);
            }
        }
        channel.send(Tag.DONE, response);
    }

    private void advance(long next) throws Exception {
        if (next > watermark) {
            watermark = next;
            writer.onWatermark(next);
        }
    }

    private void write(Input batch) throws Exception {
        int rows = plan.rows.load(batch);
        for (int i = 0; i < rows; i++) {
            RowData row = plan.rows.get(i, rows);
            if (row != null) {
                writer.write(row);
            }
            mailbox.drain();
        }
    }

    private void snapshot(long checkpoint, boolean isEndOfInput, Output response) throws Exception {
        List<byte[]> committables = hasInputEnded ? List.of() : writer.prepareCommit(isEndOfInput);
        hasInputEnded = isEndOfInput;
        // A writer may report a failed write through its mailbox, which must fail this checkpoint.
        mailbox.drain();
        response.list(committables).bytes(writer.snapshot(checkpoint));
    }

    private void commit(Input in) throws Exception {
        for (int left = in.count(); left > 0; left--) {
            long checkpoint = in.number();
            List<byte[]> committables = in.list(Input::bytes);
            if (commits != null) {
                commits.commit(committables);
            }
            if (writer != null) {
                writer.onCheckpointComplete(checkpoint);
            }
        }
    }

    @Override
    public void close() throws Exception {
        try {
            if (writer != null) {
                writer.close();
            }
        } finally {
            if (commits != null) {
                commits.close();
            }
        }
    }
}
