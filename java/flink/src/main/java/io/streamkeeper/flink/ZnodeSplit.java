package io.streamkeeper.flink;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import org.apache.flink.api.connector.source.SourceSplit;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;

/** The only split of a {@link ZnodeSource}. Its state is the znodes that the source has emitted. */
public final class ZnodeSplit implements SourceSplit {
    private static final int FORMAT_VERSION = 1;

    final List<Znode> emitted;

    ZnodeSplit(List<Znode> emitted) {
        this.emitted = emitted;
    }

    @Override
    public String splitId() {
        return "znodes";
    }

    /** Writes a count, and then each znode's path, data and metadata. */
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
            return out.getCopyOfBuffer();
        }

        @Override
        public ZnodeSplit deserialize(int version, byte[] bytes) throws IOException {
            if (version != FORMAT_VERSION) {
                throw new IOException("The znode source's state has version " + version + ": use a newer library.");
            }
            DataInputDeserializer in = new DataInputDeserializer(bytes);
            List<Znode> znodes = new ArrayList<>();
            for (int remaining = in.readInt(); remaining > 0; remaining--) {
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
                znodes.add(znode);
            }
            return new ZnodeSplit(znodes);
        }
    }
}
