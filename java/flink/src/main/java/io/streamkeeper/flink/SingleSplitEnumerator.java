package io.streamkeeper.flink;

import java.io.IOException;
import java.util.List;
import org.apache.flink.api.connector.source.SourceEvent;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;
import org.apache.flink.core.io.SimpleVersionedSerializer;

/** Assigns a source's only split to the first reader, and serves its log. Its state is the unassigned split. */
final class SingleSplitEnumerator implements SplitEnumerator<ZnodeSplit, List<ZnodeSplit>> {
    private final SplitEnumeratorContext<ZnodeSplit> context;
    private List<ZnodeSplit> unassigned;
    /** Null until the reader has sent a request. */
    private volatile String log;

    SingleSplitEnumerator(SplitEnumeratorContext<ZnodeSplit> context, List<ZnodeSplit> unassigned) {
        this.context = context;
        this.unassigned = unassigned;
    }

    @Override
    public void start() {}

    @Override
    public void addReader(int subtask) {
        unassigned.forEach(split -> context.assignSplit(split, subtask));
        unassigned = List.of();
        context.signalNoMoreSplits(subtask);
    }

    @Override
    public void handleSplitRequest(int subtask, String host) {}

    @Override
    public void handleSourceEvent(int subtask, SourceEvent event) {
        LogEvents.Request request = (LogEvents.Request) event;
        log = request.log;
        context.sendEventToSourceReader(subtask, LogStore.SHARED.handle(request));
    }

    /** The failed reader registers again after this call. */
    @Override
    public void addSplitsBack(List<ZnodeSplit> splits, int subtask) {
        if (!splits.isEmpty()) {
            unassigned = List.copyOf(splits);
        }
    }

    @Override
    public List<ZnodeSplit> snapshotState(long checkpoint) {
        return unassigned;
    }

    @Override
    public void close() {
        LogStore.SHARED.release(log);
    }

    /** Writes the unassigned split, or nothing. */
    static final class Serializer implements SimpleVersionedSerializer<List<ZnodeSplit>> {
        private final ZnodeSplit.Serializer splits = new ZnodeSplit.Serializer();

        @Override
        public int getVersion() {
            return splits.getVersion();
        }

        @Override
        public byte[] serialize(List<ZnodeSplit> state) throws IOException {
            return state.isEmpty() ? new byte[0] : splits.serialize(state.get(0));
        }

        @Override
        public List<ZnodeSplit> deserialize(int version, byte[] bytes) throws IOException {
            return bytes.length == 0 ? List.of() : List.of(splits.deserialize(version, bytes));
        }
    }
}
