package io.streamkeeper.flink;

import java.io.IOException;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SinkWriter;

/**
 * A sink for both Flink 1.20 and 2. Flink 1.20 requires a method whose parameter type Flink 2 has removed. Java
 * serialization resolves the methods that a class declares, but not those of its interfaces, so it is declared here.
 */
interface PortableSink<T> extends Sink<T> {
    @Override
    @SuppressWarnings("deprecation")
    default SinkWriter<T> createWriter(InitContext context) throws IOException {
        throw new UnsupportedOperationException("Streamkeeper's library needs Flink 1.20 or later.");
    }
}
