package io.streamkeeper.connectors;

import java.io.IOException;
import java.io.InputStream;
import java.util.Optional;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.connector.sink.DynamicTableSink;

/**
 * Loads the {@link LakeTable} for a connector. An adapter is part of the host's JAR but links against the user's JARs,
 * which the host's class loader cannot see. This loader therefore defines its classes below the connector's loader.
 */
final class LakeAdapters extends ClassLoader {
    private static final String CONNECTOR_PACKAGE = "org.apache.paimon.flink.";
    private static final String ADAPTER_PACKAGE = "io.streamkeeper.connectors.paimon.";
    /** A class that Paimon has had since the oldest supported version. */
    private static final String REQUIRED_CLASS = "org/apache/paimon/append/AppendCompactCoordinator.class";

    private LakeAdapters(ClassLoader connectorClasses) {
        super(connectorClasses);
    }

    /** Whether this factory or sink belongs to a connector that has an adapter. */
    static boolean isAdapted(Object connectorObject) {
        return connectorObject.getClass().getName().startsWith(CONNECTOR_PACKAGE);
    }

    static Optional<LakeTable> adapt(DynamicTableSink sink) {
        if (!isAdapted(sink)) {
            return Optional.empty();
        }
        ClassLoader connectorClasses = sink.getClass().getClassLoader();
        if (connectorClasses.getResource(REQUIRED_CLASS) == null) {
            throw new ValidationException("writing needs Paimon 1.2 or later: add a newer JAR");
        }

        try {
            Class<?> adapter = new LakeAdapters(connectorClasses).loadClass(ADAPTER_PACKAGE + "PaimonTable");
            return Optional.of((LakeTable) adapter.getConstructor(DynamicTableSink.class).newInstance(sink));
        } catch (ReflectiveOperationException e) {
            throw new ValidationException("cannot use Paimon's write API", e);
        }
    }

    @Override
    protected synchronized Class<?> loadClass(String name, boolean resolves) throws ClassNotFoundException {
        if (!name.startsWith(ADAPTER_PACKAGE)) {
            return super.loadClass(name, resolves);
        }
        Class<?> loaded = findLoadedClass(name);
        if (loaded != null) {
            return loaded;
        }

        try (InputStream file = LakeAdapters.class.getResourceAsStream("/" + name.replace('.', '/') + ".class")) {
            if (file == null) {
                throw new ClassNotFoundException(name);
            }
            byte[] code = file.readAllBytes();
            return defineClass(name, code, 0, code.length);
        } catch (IOException e) {
            throw new ClassNotFoundException(name, e);
        }
    }
}
