package io.streamkeeper.flink;

/** A state of a znode in a {@link ReplayLog}. It is not a difference, so it is valid after any other entries. */
final class LogEntry {
    private static final int OVERHEAD_BYTES = 200;
    private static final long POSITIONS_PER_MS = 1_000_000;

    final long position;
    final String path;
    /** Null if the znode was deleted. */
    final Znode znode;

    LogEntry(long position, String path, Znode znode) {
        this.position = position;
        this.path = path;
        this.znode = znode;
    }

    /** The first position of a job's attempt that starts at this time. */
    static long positionAt(long time) {
        return time * POSITIONS_PER_MS;
    }

    long sizeInBytes() {
        return znode == null ? OVERHEAD_BYTES + path.length() : sizeInBytes(znode);
    }

    static long sizeInBytes(Znode znode) {
        return OVERHEAD_BYTES + znode.sizeInBytes();
    }
}
