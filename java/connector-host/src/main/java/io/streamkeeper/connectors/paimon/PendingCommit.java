package io.streamkeeper.connectors.paimon;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.Map;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;
import org.apache.paimon.manifest.ManifestCommittable;
import org.apache.paimon.manifest.ManifestCommittableSerializer;

/** The files of one checkpoint, with all that another JVM needs to commit them exactly once. */
final class PendingCommit {
    private static final byte[] HEADER = "paimon-commit 1\n".getBytes(StandardCharsets.UTF_8);

    /** Which rows a commit deletes. The names are stored. */
    enum Mode {
        APPEND,
        /** Replaces the partitions that the commit has rows for. */
        DYNAMIC_OVERWRITE,
        /** Replaces all that matches the static partition. */
        STATIC_OVERWRITE
    }

    String location;
    long tableCreatedAt;
    String sinkId;
    String commitUser;
    /** The table's latest snapshot before this commit could be made, or zero. */
    long baseSnapshot;
    Mode mode;
    Map<String, String> staticPartition = new HashMap<>();
    ManifestCommittable files;

    byte[] encode() throws IOException {
        DataOutputSerializer out = Encoding.withHeader(HEADER);
        out.writeUTF(location);
        out.writeLong(tableCreatedAt);
        out.writeUTF(sinkId);
        out.writeUTF(commitUser);
        out.writeLong(baseSnapshot);
        out.writeUTF(mode.name());
        out.writeInt(staticPartition.size());
        for (Map.Entry<String, String> column : staticPartition.entrySet()) {
            out.writeUTF(column.getKey());
            out.writeUTF(column.getValue());
        }

        ManifestCommittableSerializer serializer = new ManifestCommittableSerializer();
        out.writeInt(serializer.getVersion());
        Encoding.writeBytes(out, serializer.serialize(files));
        return out.getCopyOfBuffer();
    }

    static PendingCommit decode(byte[] bytes) throws IOException {
        DataInputDeserializer in = Encoding.afterHeader(HEADER, bytes);
        PendingCommit commit = new PendingCommit();
        commit.location = in.readUTF();
        commit.tableCreatedAt = in.readLong();
        commit.sinkId = in.readUTF();
        commit.commitUser = in.readUTF();
        commit.baseSnapshot = in.readLong();
        commit.mode = Mode.valueOf(in.readUTF());
        for (int left = in.readInt(); left > 0; left--) {
            commit.staticPartition.put(in.readUTF(), in.readUTF());
        }
        commit.files = new ManifestCommittableSerializer().deserialize(in.readInt(), Encoding.readBytes(in));
        return commit;
    }
}
