package io.streamkeeper.connectors;

import java.io.IOException;
import java.io.Serializable;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.apache.flink.api.common.io.OutputFormat;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SupportsCommitter;
import org.apache.flink.runtime.plugable.SerializationDelegate;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;
import org.apache.flink.table.data.RowData;

/**
 * Runs one subtask of a sink, or only its committer. For a sink that partitions its input, it runs the partitioner and
 * all subtasks. A snapshot or a commit is answered when all subtasks have handled it.
 */
final class SinkHost implements Role {
    private final SinkPlan plan;
    private final Channel channel;
    private final List<WriterThread> threads = new ArrayList<>();
    private final List<SinkSubtask> subtasks = new ArrayList<>();
    private final SerializationDelegate<StreamRecord<RowData>> partitionerInput = new SerializationDelegate<>(null);

    SinkHost(Input in, boolean writes, Channel channel, Mailbox mailbox) throws Exception {
        this.channel = channel;
        plan = new SinkPlan(in);
        if (writes) {
            openWriters(in, mailbox);
        } else {
            threads.addAll(WriterThread.start(1, mailbox));
            subtasks.add(new SinkSubtask(threads.get(0), () -> createCommitter(new TaskContext(), true), () -> null));
        }
        WriterThread.awaitAll(threads);
    }

    private void openWriters(Input in, Mailbox mailbox) throws Exception {
        TaskContext task = new TaskContext(in);
        Map<Integer, byte[]> restored = new TreeMap<>();
        in.list(state -> restored.put(state.count(), state.bytes()));
        List<WriterThread> writerThreads = WriterThread.start(in.count(), mailbox);
        boolean replacesContents = in.flag();
        int sinkCount = in.count();

        if (plan.runtime instanceof LakeTable) {
            LakeTable table = (LakeTable) plan.runtime;
            List<byte[]> states = List.copyOf(restored.values());
            plan.rows.arrangeAsStored(plan.table);
            threads.addAll(WriterThread.start(1, mailbox));
            subtasks.add(new SinkSubtask(threads.get(0), () -> createCommitter(task, false),
                    () -> table.createWriter(plan.insert, replacesContents, writerThreads, states, sinkCount)));
            return;
        }

        threads.addAll(writerThreads);
        if (plan.partitioner != null) {
            plan.partitioner.setup(threads.size());
            partitionerInput.setInstance(new StreamRecord<>(null));
        }
        for (WriterThread thread : threads) {
            TaskContext context = plan.isGathered() ? new TaskContext(task, subtasks.size(), threads.size()) : task;
            Object sink = plan.isGathered() ? copyOfSink() : plan.runtime;
            subtasks.add(new SinkSubtask(thread, () -> createCommitter(context, false),
                    () -> createWriter(sink, context, thread.mailbox, restored)));
        }
    }

    private Object copyOfSink() {
        return Copies.of((Serializable) plan.runtime, TableDefinition.classLoader());
    }

    private SinkCommitter createCommitter(TaskContext context, boolean isRecovery) throws IOException {
        if (plan.runtime instanceof LakeTable) {
            return ((LakeTable) plan.runtime).createCommitter(isRecovery);
        }
        return plan.runtime instanceof SupportsCommitter ? new Commits(copyOfSink(), context, isRecovery) : null;
    }

    @SuppressWarnings("unchecked")
    private RowWriter createWriter(Object sink, TaskContext context, Mailbox mailbox, Map<Integer, byte[]> restored)
            throws Exception {
        if (sink instanceof Sink) {
            return new SinkV2Writer((Sink<RowData>) sink, plan.consumed, context, mailbox, restored);
        }
        return sink instanceof OutputFormat
                ? new OutputFormatWriter(sink, context) : new FunctionWriter(sink, context, restored);
    }

    @Override
    public void handle(byte tag, Input payload) throws Exception {
        Output response = new Output();
        if (tag == Tag.COMMIT) {
            commit(payload);
        } else {
            long watermark = payload.number();
            for (SinkSubtask subtask : subtasks) {
                subtask.advance(watermark);
            }
            if (tag == Tag.ROWS) {
                write(payload);
            } else if (tag == Tag.CHECKED_ROWS) {
                writeChecked(payload, response);
            } else {
                snapshot(payload.number(), payload.flag(), response);
            }
        }
        channel.send(Tag.DONE, response);
    }

    private void write(Input batch) throws Exception {
        List<List<RowData>> shares = partition(plan.rows.load(batch));
        plan.rows.release();
        for (int i = 0; i < subtasks.size(); i++) {
            subtasks.get(i).write(shares.get(i));
        }
    }

    private void writeChecked(Input batch, Output response) throws Exception {
        int rowCount = plan.rows.load(batch);
        try {
            if (subtasks.size() == 1) {
                List<RowData> rows = new ArrayList<>(rowCount);
                for (int i = 0; i < rowCount; i++) {
                    rows.add(plan.rows.get(i, rowCount));
                }
                subtasks.get(0).writeChecked(rows).describeOutcome(response.flag(true));
            } else {
                writeCheckedInParallel(partition(rowCount));
                response.flag(true).count(rowCount);
            }
        } catch (Exception error) {
            if (!isReplaceable() || !Errors.isRejection(error)) {
                throw error;
            }
            response.flag(false).count(0).text(Errors.summary(error));
        }
    }

    /** The other writers do not stop at a rejected row, so it fails the whole batch. */
    private void writeCheckedInParallel(List<List<RowData>> shares) throws Exception {
        List<CheckedWriter> writers = new ArrayList<>();
        for (int i = 0; i < subtasks.size(); i++) {
            writers.add(subtasks.get(i).writeChecked(shares.get(i)));
        }
        WriterThread.awaitAll(threads);
        for (CheckedWriter writer : writers) {
            writer.throwRejection();
        }
    }

    /** The replacement of an overwriting writer might delete the rows of its predecessor. */
    private boolean isReplaceable() {
        return !plan.overwrites && subtasks.stream().allMatch(SinkSubtask::isReplaceable);
    }

    /** The rows of the loaded batch for each subtask. */
    private List<List<RowData>> partition(int rowCount) {
        List<List<RowData>> shares = new ArrayList<>();
        subtasks.forEach(subtask -> shares.add(new ArrayList<>(rowCount / subtasks.size())));
        for (int i = 0; i < rowCount; i++) {
            RowData row = plan.rows.get(i, rowCount);
            if (row != null) {
                shares.get(subtaskOf(row)).add(row);
            }
        }
        return shares;
    }

    private int subtaskOf(RowData row) {
        if (subtasks.size() == 1) {
            return 0;
        }
        partitionerInput.getInstance().replace(row);
        int index = plan.partitioner.selectChannel(partitionerInput);
        if (index < 0 || index >= subtasks.size()) {
            throw new IllegalStateException("the sink's partitioner chose writer " + index + " of " + subtasks.size());
        }
        return index;
    }

    private void snapshot(long checkpoint, boolean isEndOfInput, Output response) throws Exception {
        List<Output> snapshots = new ArrayList<>();
        for (SinkSubtask subtask : subtasks) {
            snapshots.add(subtask.snapshot(checkpoint, isEndOfInput));
        }
        WriterThread.awaitAll(threads);

        response.count(snapshots.size());
        snapshots.forEach(response::raw);
    }

    /** Each checkpoint has one entry for each subtask, in their order. */
    void commit(Input in) throws Exception {
        int count = in.count();
        for (int i = 0; i < count; i++) {
            subtasks.get(i % subtasks.size()).commit(in.number(), in.list(Input::bytes));
        }
        WriterThread.awaitAll(threads);
    }

    @Override
    public boolean isBadRow(Throwable error) {
        return Errors.isRejection(error);
    }

    @Override
    public String badRowRemedy() {
        if (isReplaceable()) {
            return "\nTo continue without the rows that the sink rejects, set 'table.exec.dead-letter-table'";
        }
        return "\nThis sink holds rows in a transaction, its state or a buffer, so it cannot drop one that it has "
                + "accepted: exclude or convert such values in the query, or write at least once";
    }

    @Override
    public void close() throws Exception {
        for (SinkSubtask subtask : subtasks) {
            subtask.close();
        }
        WriterThread.awaitAll(threads);
    }
}
