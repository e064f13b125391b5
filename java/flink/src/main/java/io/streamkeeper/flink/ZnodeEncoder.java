package io.streamkeeper.flink;

import java.io.IOException;
import java.io.Serializable;
import org.apache.flink.api.common.serialization.SerializationSchema;

/** Converts a sink's record to the new state of a znode. */
@FunctionalInterface
public interface ZnodeEncoder<T> extends Serializable {
    default void open(SerializationSchema.InitializationContext context) throws Exception {}

    /** Returns the znode's path and data. Null data deletes the znode. */
    Znode encode(T record) throws IOException;
}
