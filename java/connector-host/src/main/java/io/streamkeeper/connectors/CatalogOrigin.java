package io.streamkeeper.connectors;

import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.Catalog;
import org.apache.flink.table.catalog.CatalogBaseTable;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.ObjectIdentifier;
import org.apache.flink.table.catalog.exceptions.TableNotExistException;
import org.apache.flink.table.factories.Factory;

/**
 * What a table's catalog contributes to its connector: the factory, and the catalog's own object for the table, which
 * factories cast to their classes. Such a table has its catalog's options among its own, so any JVM can open it.
 */
final class CatalogOrigin {
    /** The prefix of the catalog's options. The other side is {@code crates/flink-connectors/src/catalog.rs}. */
    private static final String PREFIX = "flink-catalog.";
    /** These name the catalog's table, if it is declared under another name. It then inherits the stored options. */
    private static final String DATABASE_OPTION = "flink-catalog-database";
    private static final String TABLE_OPTION = "flink-catalog-table";

    final ObjectIdentifier identifier;
    /** The table's own options. */
    final Map<String, String> options = new HashMap<>();
    final Optional<Factory> factory;
    /** The catalog's table, with these options. A catalog that holds its tables in memory has none in this JVM. */
    final Optional<CatalogTable> table;

    CatalogOrigin(ObjectIdentifier declared, Map<String, String> allOptions, Configuration configuration) {
        Map<String, String> catalogOptions = new HashMap<>();
        allOptions.forEach((key, value) -> {
            if (key.startsWith(PREFIX)) {
                catalogOptions.put(key.substring(PREFIX.length()), value);
            } else {
                options.put(key, value);
            }
        });

        boolean isAlias = options.containsKey(TABLE_OPTION);
        identifier = ObjectIdentifier.of(declared.getCatalogName(),
                Objects.requireNonNullElse(options.remove(DATABASE_OPTION), declared.getDatabaseName()),
                Objects.requireNonNullElse(options.remove(TABLE_OPTION), declared.getObjectName()));

        if (catalogOptions.isEmpty()) {
            factory = Optional.empty();
            table = Optional.empty();
        } else {
            Catalog catalog = Catalogs.open(identifier.getCatalogName(), catalogOptions, configuration);
            factory = catalog.getFactory();
            Optional<CatalogTable> stored = find(catalog, identifier);
            if (isAlias) {
                stored.orElseThrow(() -> new ValidationException("the catalog has no " + identifier.toObjectPath()))
                        .getOptions().forEach(options::putIfAbsent);
            }
            table = stored.map(found -> found.getOptions().equals(options) ? found : found.copy(options));
        }
    }

    private static Optional<CatalogTable> find(Catalog catalog, ObjectIdentifier identifier) {
        try {
            CatalogBaseTable found = catalog.getTable(identifier.toObjectPath());
            return found instanceof CatalogTable ? Optional.of((CatalogTable) found) : Optional.empty();
        } catch (TableNotExistException missing) {
            return Optional.empty();
        }
    }

    /** The catalog's factory, or null if it is not of this kind. Flink then uses the option {@code connector}. */
    <T> T factoryOf(Class<T> kind) {
        return factory.filter(kind::isInstance).map(kind::cast).orElse(null);
    }
}
