package io.streamkeeper.connectors;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Map;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.catalog.Catalog;
import org.apache.flink.table.factories.FactoryUtil;

/**
 * The catalogs that this process has opened. A connector may use its catalog for as long as it runs, so a worker closes
 * them when it exits. The planning JVM closes them after each request, so that none serves stale tables from a cache.
 */
final class Catalogs {
    private static final Deque<Catalog> OPEN = new ArrayDeque<>();

    private Catalogs() {}

    /** Opens the catalog whose factory the option {@code type} names. */
    static Catalog open(String name, Map<String, String> options, Configuration configuration) {
        Catalog catalog = FactoryUtil.createCatalog(name, options, configuration, TableDefinition.classLoader());
        catalog.open();
        OPEN.push(catalog);
        return catalog;
    }

    static void closeAll() {
        while (!OPEN.isEmpty()) {
            try {
                OPEN.pop().close();
            } catch (RuntimeException e) {
                System.err.println("cannot close the catalog: " + Errors.summary(e));
            }
        }
    }
}
