package io.streamkeeper.connectors;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Collectors;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.Catalog;
import org.apache.flink.table.catalog.CatalogBaseTable;
import org.apache.flink.table.catalog.CatalogDatabaseImpl;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.ObjectPath;
import org.apache.flink.table.catalog.ResolvedCatalogTable;
import org.apache.flink.table.catalog.TableChange;
import org.apache.flink.table.catalog.exceptions.DatabaseNotExistException;
import org.apache.flink.table.catalog.exceptions.TableNotExistException;
import org.apache.flink.table.factories.DynamicTableFactory;

/**
 * Runs one catalog for a SQL session. A request names an operation, a database and an object, and has one response.
 *
 * <p>An exception rejects only its request: the catalog stays open, since it may hold its contents in memory.
 */
final class CatalogHost implements Role {
    private final Channel channel;
    private Catalog catalog;

    CatalogHost(Channel channel) {
        this.channel = channel;
    }

    @Override
    public void handle(byte tag, Input payload) {
        try {
            channel.send(Tag.DONE, tag == Tag.OPEN_CATALOG ? open(payload) : respond(payload));
        } catch (Exception | LinkageError rejection) {
            channel.sendError(Tag.REJECTED, Errors.summary(rejection));
        }
    }

    private Output open(Input in) {
        catalog = Catalogs.open(in.text(), in.map(), Configuration.fromMap(in.map()));
        return new Output().text(Objects.toString(catalog.getDefaultDatabase(), "default"));
    }

    private Output respond(Input in) throws Exception {
        String operation = in.text();
        String database = in.text();
        String name = in.text();
        if (name.isEmpty()) {
            return respondForDatabase(operation, database, in);
        }

        ObjectPath path = new ObjectPath(database, name);
        switch (operation) {
            case "getKind":
                return new Output().text(kindOf(path));
            case "getTable":
                return describe(path);
            case "getColumns":
                return ColumnChanges.list((CatalogTable) catalog.getTable(path));
            case "alterColumn":
                ColumnChanges.apply(catalog, path, in);
                return new Output();
            case "listPartitions":
                return listPartitions(path);
            case "createTable":
                catalog.createTable(path, NewObjects.readTable(in), false);
                return new Output();
            case "createView":
                catalog.createTable(path, NewObjects.readView(in), false);
                return new Output();
            case "alterTable":
                alterOptions(path, NewObjects.readTable(in));
                return new Output();
            case "renameTable":
                catalog.renameTable(path, in.text(), false);
                return new Output();
            case "dropTable":
                catalog.dropTable(path, false);
                return new Output();
            default:
                throw new IllegalArgumentException("unknown operation on a table: " + operation);
        }
    }

    private Output respondForDatabase(String operation, String database, Input in) throws Exception {
        switch (operation) {
            case "listDatabases":
                return new Output().texts(catalog.listDatabases());
            case "databaseExists":
                return new Output().flag(catalog.databaseExists(database));
            case "listTables":
                return new Output().texts(listTables(database));
            case "listViews":
                return new Output().texts(listViews(database));
            case "createDatabase":
                catalog.createDatabase(database, new CatalogDatabaseImpl(in.map(), in.optionalText()), false);
                return new Output();
            case "dropDatabase":
                catalog.dropDatabase(database, false, in.flag());
                return new Output();
            default:
                throw new ValidationException("the name of a table or view cannot be empty");
        }
    }

    /** A session can have temporary objects in a database that does not exist. */
    private List<String> listTables(String database) {
        try {
            return catalog.listTables(database);
        } catch (DatabaseNotExistException missing) {
            return List.of();
        }
    }

    private List<String> listViews(String database) {
        try {
            return catalog.listViews(database);
        } catch (DatabaseNotExistException | UnsupportedOperationException noViews) {
            return List.of();
        }
    }

    /** The kind of an object, or an empty string if it does not exist. A corrupt table can still be dropped. */
    private String kindOf(ObjectPath path) {
        try {
            return catalog.getTable(path).getTableKind().name();
        } catch (TableNotExistException missing) {
            return "";
        } catch (RuntimeException unreadable) {
            if (catalog.listDatabases().contains(path.getDatabaseName())
                    && listTables(path.getDatabaseName()).contains(path.getObjectName())) {
                return CatalogBaseTable.TableKind.TABLE.name();
            }
            throw unreadable;
        }
    }

    /** Whether the object exists, its DDL, its options, and whether the catalog creates its connector. */
    private Output describe(ObjectPath path) {
        CatalogBaseTable object;
        try {
            object = catalog.getTable(path);
        } catch (TableNotExistException missing) {
            return new Output().flag(false);
        }

        boolean isTable = object.getTableKind() == CatalogBaseTable.TableKind.TABLE;
        boolean hasFactory = catalog.getFactory().filter(DynamicTableFactory.class::isInstance).isPresent();
        return new Output().flag(true).text(Ddl.of(object)).map(isTable ? object.getOptions() : Map.of())
                .flag(hasFactory).texts(Ddl.viewTypes(object));
    }

    /** The values of each partition, in the order of the partition keys. */
    private Output listPartitions(ObjectPath path) throws Exception {
        List<String> keys = ((CatalogTable) catalog.getTable(path)).getPartitionKeys();
        List<List<String>> partitions = catalog.listPartitions(path).stream()
                .map(partition -> valuesOf(partition.getPartitionSpec(), keys)).collect(Collectors.toList());
        Output out = new Output().count(partitions.size());
        partitions.forEach(out::texts);
        return out;
    }

    private static List<String> valuesOf(Map<String, String> partition, List<String> keys) {
        return keys.stream().map(key -> Objects.toString(partition.get(key), "__DEFAULT_PARTITION__"))
                .collect(Collectors.toList());
    }

    /** Stores the options of {@code altered}. Some catalogs read the new table, and others the list of changes. */
    private void alterOptions(ObjectPath path, ResolvedCatalogTable altered) throws TableNotExistException {
        CatalogTable stored = (CatalogTable) catalog.getTable(path);
        Map<String, String> before = new HashMap<>(stored.getOptions());
        List<TableChange> changes = new ArrayList<>();
        altered.getOptions().forEach((key, value) -> {
            if (!value.equals(before.remove(key))) {
                changes.add(TableChange.set(key, value));
            }
        });
        before.keySet().forEach(key -> changes.add(TableChange.reset(key)));

        // The stored types have details that a session's types lack, such as the comments of nested fields.
        CatalogTable origin = stored.copy(altered.getOptions());
        catalog.alterTable(path, new ResolvedCatalogTable(origin,
                new StoredColumns(stored).withStoredTypes(altered.getResolvedSchema())), changes, false);
    }

    @Override
    public void close() {
        // The process closes its catalogs when it exits.
    }
}
