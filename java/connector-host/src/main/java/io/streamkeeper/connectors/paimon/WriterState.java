package io.streamkeeper.connectors.paimon;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;
import org.apache.paimon.CoreOptions;
import org.apache.paimon.data.BinaryRow;
import org.apache.paimon.table.FileStoreTable;
import org.apache.paimon.utils.SerializationUtils;

/** What a writer passes on to its successor through a checkpoint. It does not depend on the number of threads. */
final class WriterState {
    /** Distinguishes this state from that of another connector, and has its version. */
    private static final byte[] HEADER = "paimon-writer 1\n".getBytes(StandardCharsets.UTF_8);

    final long tableCreatedAt;
    /** The prefix of the commit users of this sink's successive writers. */
    String sinkId;
    long lastIdentifier;
    boolean hasOverwritten;
    /** The buckets whose rows or changelog may still need a compaction to become visible. */
    final Set<Bucket> unsettledBuckets = new HashSet<>();

    private WriterState(FileStoreTable table) {
        tableCreatedAt = PaimonTable.createdAt(table);
        sinkId = CoreOptions.createCommitUser(table.coreOptions().toConfiguration());
    }

    /** An upgraded job can pass on the state of another table, which is ignored. */
    static WriterState restore(FileStoreTable table, List<byte[]> restored) throws IOException {
        WriterState state = new WriterState(table);
        for (byte[] bytes : restored) {
            DataInputDeserializer in = Encoding.afterHeader(HEADER, bytes);
            if (in.readLong() == state.tableCreatedAt) {
                state.read(in);
            }
        }
        return state;
    }

    private void read(DataInputDeserializer in) throws IOException {
        sinkId = in.readUTF();
        lastIdentifier = in.readLong();
        hasOverwritten = in.readBoolean();
        for (int left = in.readInt(); left > 0; left--) {
            BinaryRow partition = SerializationUtils.deserializeBinaryRow(Encoding.readBytes(in));
            unsettledBuckets.add(new Bucket(partition, in.readInt()));
        }
    }

    byte[] encode() throws IOException {
        DataOutputSerializer out = Encoding.withHeader(HEADER);
        out.writeLong(tableCreatedAt);
        out.writeUTF(sinkId);
        out.writeLong(lastIdentifier);
        out.writeBoolean(hasOverwritten);
        out.writeInt(unsettledBuckets.size());
        for (Bucket bucket : unsettledBuckets) {
            Encoding.writeBytes(out, SerializationUtils.serializeBinaryRow(bucket.partition));
            out.writeInt(bucket.number);
        }
        return out.getCopyOfBuffer();
    }
}
