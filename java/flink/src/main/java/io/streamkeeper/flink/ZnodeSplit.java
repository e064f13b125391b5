package io.streamkeeper.flink;

import java.io.IOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.flink.api.connector.source.SourceSplit;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;

/** The only split of a {@link ZnodeSource}, with its state. */
public final class ZnodeSplit implements SourceSplit {
    private static final int FORMAT_VERSION = 3;

    final List<Znode> emitted;
    /** The location of the {@link ReplayLog}. It is empty if there is none. */
    final String logLocation;
    /** The first entry of the log that has not been emitted. */
    final long logPosition;

    ZnodeSplit(List<Znode> emitted) {
        this(emitted, "", 0);
    }

    ZnodeSplit(List<Znode> emitted, String logLocation, long logPosition) {
        this.emitted = emitted;
        this.logLocation = logLocation;
        this.logPosition = logPosition;
    }

    @Override
    public String splitId() {
        return "znodes";
    }

    /** Writes a count, the znodes and, since version 3, the log's location and position. */
    static final class Serializer implements SimpleVersionedSerializer<ZnodeSplit> {
        @Override
        public int getVersion() {
            return FORMAT_VERSION;
        }

        @Override
        public byte[] serialize(ZnodeSplit split) throws IOException {
            DataOutputSerializer out = new DataOutputSerializer(256);
            out.writeInt(split.emitted.size());
            for (Znode znode : split.emitted) {
                ZnodeCodec.write(znode, out);
            }

            out.writeUTF(split.logLocation);
            out.writeLong(split.logPosition);
            return out.getCopyOfBuffer();
        }

        @Override
        public ZnodeSplit deserialize(int version, byte[] bytes) throws IOException {
            if (version > FORMAT_VERSION) {
                throw new IOException("The znode source's state has version " + version + ": use a newer library.");
            }
            DataInputDeserializer in = new DataInputDeserializer(bytes);
            List<Znode> znodes = new ArrayList<>();
            for (int remaining = in.readInt(); remaining > 0; remaining--) {
                znodes.add(ZnodeCodec.read(in));
            }

            if (version < 3) {
                return new ZnodeSplit(version == 1 ? znodes : undoUnemitted(znodes, in));
            }
            return new ZnodeSplit(znodes, in.readUTF(), in.readLong());
        }

        /** Version 2 ends with changes that its znodes include, but that had not been emitted. */
        private static List<Znode> undoUnemitted(List<Znode> znodes, DataInputDeserializer in) throws IOException {
            Map<String, ZnodeChange> firstChanges = new HashMap<>();
            for (int remaining = in.readInt(); remaining > 0; remaining--) {
                ZnodeChange change = new ZnodeChange(ZnodeCodec.readNullable(in), ZnodeCodec.readNullable(in));
                firstChanges.putIfAbsent(change.lastState().path, change);
            }

            List<Znode> emitted = new ArrayList<>(znodes);
            emitted.removeIf(znode -> firstChanges.containsKey(znode.path));
            for (ZnodeChange change : firstChanges.values()) {
                if (change.before != null) {
                    emitted.add(change.before);
                }
            }
            return emitted;
        }
    }
}
