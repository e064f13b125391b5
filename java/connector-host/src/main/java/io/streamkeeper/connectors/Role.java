package io.streamkeeper.connectors;

/** What a process runs: a source, sink, lookup function or catalog. It is called on one thread only. */
interface Role {
    /** Handles a frame from the task. */
    void handle(byte tag, Input payload) throws Exception;

    void close() throws Exception;

    /** Whether a value has caused an error. */
    default boolean isBadRow(Throwable error) {
        return Errors.isDataError(error);
    }

    /** What the user can do if a value has failed the process, as a line of its error. */
    default String badRowRemedy() {
        return "";
    }
}
