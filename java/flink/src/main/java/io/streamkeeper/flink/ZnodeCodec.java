package io.streamkeeper.flink;

import java.io.IOException;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;

/** The stored form of a znode: its path, data and metadata. */
final class ZnodeCodec {
    private ZnodeCodec() {}

    static void writeNullable(Znode znode, DataOutputSerializer out) throws IOException {
        out.writeBoolean(znode != null);
        if (znode != null) {
            write(znode, out);
        }
    }

    static Znode readNullable(DataInputDeserializer in) throws IOException {
        return in.readBoolean() ? read(in) : null;
    }

    static void write(Znode znode, DataOutputSerializer out) throws IOException {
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

    static Znode read(DataInputDeserializer in) throws IOException {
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
