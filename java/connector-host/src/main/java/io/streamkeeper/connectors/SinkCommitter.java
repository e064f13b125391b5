package io.streamkeeper.connectors;

import java.util.List;

/** Makes the committables of a {@link RowWriter} visible. Committing one again changes nothing. */
public interface SinkCommitter {
    void commit(List<byte[]> committables) throws Exception;

    void close() throws Exception;
}
