package io.streamkeeper.flink;

import java.util.LinkedHashMap;
import java.util.Map;
import org.apache.flink.api.connector.source.SourceEvent;

/** The requests of a {@link JobManagerLog} to the {@link LogStore}. Each gets one response. */
final class LogEvents {
    private LogEvents() {}

    static final class Request implements SourceEvent {
        private static final long serialVersionUID = 1;

        final String log;
        /** Applied in order. A null value removes its key. */
        final Map<String, byte[]> writes = new LinkedHashMap<>();
        /** Reads the next key after this one. Null reads nothing. */
        final String readAfter;

        Request(String log, String readAfter) {
            this.log = log;
            this.readAfter = readAfter;
        }
    }

    static final class Response implements SourceEvent {
        private static final long serialVersionUID = 1;

        /** Null if nothing was read. */
        final String key;
        final byte[] value;

        Response(String key, byte[] value) {
            this.key = key;
            this.value = value;
        }
    }
}
