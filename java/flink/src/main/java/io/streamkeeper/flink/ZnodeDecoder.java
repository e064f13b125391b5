package io.streamkeeper.flink;

import java.io.IOException;
import java.io.Serializable;
import java.util.function.Consumer;
import org.apache.flink.api.common.serialization.DeserializationSchema;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.java.typeutils.ResultTypeQueryable;

/** Converts the changes of znodes to a source's records. */
public interface ZnodeDecoder<T> extends Serializable, ResultTypeQueryable<T> {
    default void open(DeserializationSchema.InitializationContext context) throws Exception {}

    void decode(ZnodeChange change, Consumer<T> out) throws IOException;

    /** Emits each new state of a znode. A deletion has the last metadata, and no data. */
    final class States implements ZnodeDecoder<Znode> {
        private static final long serialVersionUID = 1;

        @Override
        public void decode(ZnodeChange change, Consumer<Znode> out) {
            // The copy protects the source's state from downstream functions that modify their input.
            Znode after = change.after;
            out.accept(after == null ? change.before.withData(null) : after.withData(after.data.clone()));
        }

        @Override
        public TypeInformation<Znode> getProducedType() {
            return TypeInformation.of(Znode.class);
        }
    }
}
