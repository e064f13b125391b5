package io.streamkeeper.flink;

/** The creation, update or deletion of a znode. Its znodes are shared, and must not be modified. */
public final class ZnodeChange {
    /** The state that the consumer saw last, or null for a creation. */
    public final Znode before;
    /** The new state, or null for a deletion. */
    public final Znode after;

    ZnodeChange(Znode before, Znode after) {
        this.before = before;
        this.after = after;
    }

    Znode lastState() {
        return after == null ? before : after;
    }
}
