package io.streamkeeper.connectors;

/**
 * The tags of frames, and their payloads. The other side is {@code crates/flink-connectors}.
 *
 * <p>The first frame selects the process's role. A <i>table</i> is read by {@link TableDefinition}.
 */
final class Tag {
    /** A table. Response: its changelog modes and readable metadata. */
    static final byte DESCRIBE = 'd';
    /** A {@link ScanPlan}. Response: whether the source is bounded. */
    static final byte CHECK_SOURCE = 's';
    /** A {@link SinkPlan}. Response: whether the sink commits, whether it is gathered, and its number of writers. */
    static final byte CHECK_SINK = 'k';
    /** A {@link LookupPlan}. */
    static final byte CHECK_LOOKUP = 'u';
    /**
     * A scan plan, the number of readers, a {@link SourceState} or nothing, and whether the job has a dead-letter
     * table. Response: once it has started.
     */
    static final byte OPEN_SOURCE = 'r';
    /**
     * A sink plan, a {@link TaskContext}, the restored state of each writer, the number of writers to run, whether
     * the first commit replaces the table's contents, and how many sinks may share the JVM.
     */
    static final byte OPEN_WRITER = 'w';
    /** A sink plan. */
    static final byte OPEN_COMMITTER = 'm';
    /** A lookup plan. It has no response. */
    static final byte OPEN_LOOKUP = 'l';
    /** A catalog's name, its options and the configuration. Response: its default database. */
    static final byte OPEN_CATALOG = 'g';
    /** To a catalog: an operation of {@link CatalogHost}, a database, a table or an empty name, and arguments. */
    static final byte CATALOG_REQUEST = 'q';
    /**
     * To a source: empty, and answered by {@link #STATE}. To a writer: the watermark, the checkpoint id, and whether
     * the input has ended; the response has the committables and the state of each writer.
     */
    static final byte SNAPSHOT = 'p';
    /**
     * To a writer: like {@link #ROWS}, but a {@link CheckedWriter} writes them. Response: whether the writer is intact,
     * the number of rows before the first that it has rejected, and the error unless all were written.
     */
    static final byte CHECKED_ROWS = 'v';
    /** To a source: the id of a completed snapshot, without a response. To a sink: checkpoint ids and committables. */
    static final byte COMMIT = 'c';
    /** Closes the connector, and ends the process. */
    static final byte CLOSE = 'x';
    /** Closes one of the {@link SharedWriters}, and is answered by {@link #FINISHED}. */
    static final byte CLOSE_WRITER = 'y';
    /** To the planning JVM: the payloads of {@link #OPEN_COMMITTER} and {@link #COMMIT}. */
    static final byte RECOVER = 'e';

    /** Precedes each frame of one of the {@link SharedWriters}: its id, and in a request the id of its task. */
    static final byte SELECT = 'S';
    /** A batch. It follows the split's id if a source sends it, and the watermark if a writer receives it. */
    static final byte ROWS = 'B';

    /** The response to a request. */
    static final byte DONE = 'O';
    /** The reason why a table or a request to a catalog is invalid. The process continues. */
    static final byte REJECTED = 'R';
    /** The error with which the process, or a shared writer, ends. */
    static final byte FAILED = 'E';
    /** Like {@link #FAILED}, for a commit that no restart can complete. */
    static final byte OUTPUT_LOST = 'L';
    /** An error, and the record or lookup key that was skipped because of it. */
    static final byte BAD_ROW = 'D';
    /** The id of a split that holds back the watermark from now on. */
    static final byte SPLIT_ADDED = 'A';
    /** The id of a split that no longer does. */
    static final byte SPLIT_ENDED = 'Z';
    /** A snapshot's id and a source state, which covers exactly the rows before this frame. */
    static final byte STATE = 'T';
    /** All readers have reached the end of their input, or a shared writer has closed. */
    static final byte FINISHED = 'F';

    private Tag() {}
}
