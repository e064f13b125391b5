package io.streamkeeper.connectors;

import java.io.IOException;
import java.io.Serializable;
import org.apache.flink.util.InstantiationUtil;

/**
 * Copies a connector's objects where Flink sends them to another operator or subtask.
 *
 * <p>Connectors rely on that: a source's deserializer, for example, has mutable fields and no locks.
 */
final class Copies {
    private Copies() {}

    /**
     * The copy that a worker runs in place of the planner's object. A connector may initialize its transient fields
     * only when it is deserialized. An object that is not serializable runs as it is, because the worker is its only
     * user.
     */
    @SuppressWarnings("unchecked")
    static <T> T deployed(T planned) {
        if (!(planned instanceof Serializable)) {
            return planned;
        }
        try {
            return (T) InstantiationUtil.clone((Serializable) planned, TableDefinition.classLoader());
        } catch (IOException | ClassNotFoundException notSerializable) {
            return planned;
        }
    }

    static <T extends Serializable> T of(T object, ClassLoader userClasses) {
        try {
            return InstantiationUtil.clone(object, userClasses);
        } catch (IOException | ClassNotFoundException e) {
            throw new IllegalStateException(
                    "cannot copy " + object.getClass().getName() + ", which must be serializable as in Flink", e);
        }
    }
}
