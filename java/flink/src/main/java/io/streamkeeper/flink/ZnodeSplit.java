package io.streamkeeper.flink;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import org.apache.flink.api.connector.source.SourceSplit;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;

/** The only split of a {@link ZnodeSource}, with its state. */
public final class ZnodeSplit implements SourceSplit {
    private static final int FORMAT_VERSION = 2;

    /** The znodes that the source has emitted, or will have after the logged changes. */
    final List<Znode> emitted;
    /** The content of the {@link ReplayLog}. */
    final List<ZnodeChange> logged;

    ZnodeSplit(List<Znode> emitted) {
        this(emitted, List.of());
    }

    ZnodeSplit(List<Znode> emitted, List<ZnodeChange> logged) {
        this.emitted = emitted;
        this.logged = logged;
    }

    @Override
    public String splitId() {
        return "znodes";
    }

    /** Writes the znodes and, since version 2, the logged changes. Each list starts with its length. */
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
                write(znode, out);
            }

            out.writeInt(split.logged.size());
            for (ZnodeChange change : split.logged) {
                writeNullable(change.before, out);
                writeNullable(change.after, out);
            }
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
                znodes.add(read(in));
            }

            List<ZnodeChange> logged = new ArrayList<>();
            for (int remaining = version < 2 ? 0 : in.readInt(); remaining > 0; remaining--) {
                logged.add(new ZnodeChange(readNullable(in), readNullable(in)));
            }
            return new ZnodeSplit(znodes, logged);
        }

        private static void writeNullable(Znode znode, DataOutputSerializer out) throws IOException {
            out.writeBoolean(znode != null);
            if (znode != null) {
                write(znode, out);
            }
        }

        private static Znode readNullable(DataInputDeserializer in) throws IOException {
            return in.readBoolean() ? read(in) : null;
        }

        private static void write(Znode znode, DataOutputSerializer out) throws IOException {
            out.writeUTF(znode.path);
            out.writeInt(znode.data.length);
            out.write(znode.data);
            out.writeInt(znode.version);
            out.writeLong(znode.czxid);
            out.writeLong(znode.mzxid);
            out.writeLong(znode.ctime);
            out.writeLong(znode.mtime);
            out.writeLong(znode.ephemeralOwner);
        }

        private static Znode read(DataInputDeserializer in) throws IOException {
            Znode znode = new Znode(in.readUTF(), new byte[in.readInt()]);
            if (znode.data.length > 0) {
                in.readFully(znode.data);
            }
            znode.version = in.readInt();
            znode.czxid = in.readLong();
            znode.mzxid = in.readLong();
            znode.ctime = in.readLong();
            znode.mtime = in.readLong();
            znode.ephemeralOwner = in.readLong();
            return znode;
        }
    }
}
