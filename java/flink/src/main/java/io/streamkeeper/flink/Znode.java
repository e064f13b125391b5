package io.streamkeeper.flink;

import java.nio.charset.StandardCharsets;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.data.Stat;

/** A znode's data and metadata, or its deletion. Flink serializes it as a POJO. */
public final class Znode {
    /** The path below the chroot. */
    public String path;
    /** The data, or null if the znode is deleted. */
    public byte[] data;
    /** The number of writes to the data. */
    public int version;
    /** The transaction that created the znode. */
    public long czxid;
    /** The transaction that last modified the znode. */
    public long mzxid;
    /** The time of the creation, in milliseconds since 1970. */
    public long ctime;
    /** The time of the last modification, in milliseconds since 1970. */
    public long mtime;
    /** The owning session, or 0. */
    public long ephemeralOwner;

    public Znode() {}

    /** A change for {@link ZnodeSink}. Null data deletes the znode. */
    public Znode(String path, byte[] data) {
        this.path = path;
        this.data = data;
    }

    static Znode of(String path, byte[] data, Stat stat) {
        Znode znode = new Znode(path, data == null ? new byte[0] : data);
        znode.version = stat.getVersion();
        znode.czxid = stat.getCzxid();
        znode.mzxid = stat.getMzxid();
        znode.ctime = stat.getCtime();
        znode.mtime = stat.getMtime();
        znode.ephemeralOwner = stat.getEphemeralOwner();
        return znode;
    }

    /** The data as UTF-8, or null if the znode is deleted. */
    public String text() {
        return data == null ? null : new String(data, StandardCharsets.UTF_8);
    }

    /** A copy with other data. */
    Znode withData(byte[] otherData) {
        Znode copy = new Znode(path, otherData);
        copy.version = version;
        copy.czxid = czxid;
        copy.mzxid = mzxid;
        copy.ctime = ctime;
        copy.mtime = mtime;
        copy.ephemeralOwner = ephemeralOwner;
        return copy;
    }

    long sizeInBytes() {
        return path.length() + (data == null ? 0L : data.length);
    }

    @Override
    public String toString() {
        return data == null ? path + " (deleted)" : path + "=" + text();
    }
}
