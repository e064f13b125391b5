package io.streamkeeper.connectors;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.catalog.Catalog;
import org.apache.flink.table.factories.FactoryUtil;

/**
 * The catalogs that this process has opened. A connector may use its catalog for as long as it runs, so a worker closes
 * them when it exits. The planning JVM closes them after each request, so that none serves stale tables from a cache.
 */
final class Catalogs {
    private static final Map<List<Object>, Catalog> OPEN = new HashMap<>();

    private Catalogs() {}

    /** Opens the catalog whose factory the option {@code type} names, unless it is open. */
    static synchronized Catalog open(String name, Map<String, String> options, Configuration configuration) {
        return OPEN.computeIfAbsent(List.of(name, Map.copyOf(options), configuration.toMap()), key -> {
            Catalog catalog = FactoryUtil.createCatalog(name, options, configuration, TableDefinition.classLoader());
            catalog.open();
            return catalog;
        });
    }

    static synchronized void closeAll() {
        for (Catalog catalog : OPEN.values()) {
            try {
                catalog.close();
            } catch (RuntimeException e) {
                // Warning kind: no effect.
                System.err.println("cannot close the catalog: " + Errors.summary(e));
            }
        }
        OPEN.clear();
    }
}
