package io.streamkeeper.connectors;

import java.io.IOException;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.stream.Collectors;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.SourceSplit;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.table.data.RowData;

/**
 * Presents a source with an older interface as a FLIP-27 source. Its splits are listed once, and are handed out on
 * request. Only a reader interprets their content.
 */
abstract class LegacySource implements Source<RowData, LegacySource.Split, List<LegacySource.Split>> {
    private static final long serialVersionUID = 1;
    private static final int FORMAT_VERSION = 1;

    private final boolean isBounded;

    LegacySource(boolean isBounded) {
        this.isBounded = isBounded;
    }

    /** The splits of a job that starts without state. */
    abstract List<Split> listSplits(int parallelism) throws Exception;

    @Override
    public Boundedness getBoundedness() {
        return isBounded ? Boundedness.BOUNDED : Boundedness.CONTINUOUS_UNBOUNDED;
    }

    @Override
    public SplitEnumerator<Split, List<Split>> createEnumerator(SplitEnumeratorContext<Split> context)
            throws Exception {
        return new Enumerator(context, listSplits(context.currentParallelism()));
    }

    @Override
    public SplitEnumerator<Split, List<Split>> restoreEnumerator(
            SplitEnumeratorContext<Split> context, List<Split> unassigned) {
        return new Enumerator(context, unassigned);
    }

    @Override
    public SimpleVersionedSerializer<Split> getSplitSerializer() {
        return new Serializer<>() {
            @Override
            public byte[] serialize(Split split) {
                return split.encode();
            }

            @Override
            Split decode(byte[] bytes) {
                return Split.decode(bytes);
            }
        };
    }

    @Override
    public SimpleVersionedSerializer<List<Split>> getEnumeratorCheckpointSerializer() {
        return new Serializer<>() {
            @Override
            public byte[] serialize(List<Split> splits) {
                return new Output().list(splits.stream().map(Split::encode).collect(Collectors.toList())).toArray();
            }

            @Override
            List<Split> decode(byte[] bytes) {
                return new Input(bytes).list(in -> Split.decode(in.bytes()));
            }
        };
    }

    static final class Split implements SourceSplit {
        final String id;
        final byte[] content;

        Split(String id, byte[] content) {
            this.id = id;
            this.content = content;
        }

        static Split decode(byte[] bytes) {
            Input in = new Input(bytes);
            return new Split(in.text(), in.bytes());
        }

        byte[] encode() {
            return new Output().text(id).bytes(content).toArray();
        }

        @Override
        public String splitId() {
            return id;
        }
    }

    private abstract static class Serializer<T> implements SimpleVersionedSerializer<T> {
        abstract T decode(byte[] bytes);

        @Override
        public int getVersion() {
            return FORMAT_VERSION;
        }

        @Override
        public T deserialize(int version, byte[] bytes) throws IOException {
            if (version != FORMAT_VERSION) {
                throw new IOException("the source's state has version " + version + ", which needs a later release");
            }
            return decode(bytes);
        }
    }

    private static final class Enumerator implements SplitEnumerator<Split, List<Split>> {
        private final SplitEnumeratorContext<Split> context;
        private final Deque<Split> unassigned;

        Enumerator(SplitEnumeratorContext<Split> context, List<Split> unassigned) {
            this.context = context;
            this.unassigned = new ArrayDeque<>(unassigned);
        }

        @Override
        public void start() {}

        @Override
        public void addReader(int reader) {}

        @Override
        public void handleSplitRequest(int reader, String host) {
            if (unassigned.isEmpty()) {
                context.signalNoMoreSplits(reader);
            } else {
                context.assignSplit(unassigned.remove(), reader);
            }
        }

        @Override
        public void addSplitsBack(List<Split> splits, int reader) {
            unassigned.addAll(splits);
        }

        @Override
        public List<Split> snapshotState(long checkpoint) {
            return List.copyOf(unassigned);
        }

        @Override
        public void close() {}
    }
}
