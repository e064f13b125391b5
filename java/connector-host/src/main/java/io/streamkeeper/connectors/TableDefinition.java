package io.streamkeeper.connectors;

import java.time.ZoneId;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.Column;
import org.apache.flink.table.catalog.ObjectIdentifier;
import org.apache.flink.table.catalog.ResolvedCatalogTable;
import org.apache.flink.table.catalog.ResolvedSchema;
import org.apache.flink.table.catalog.UniqueConstraint;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.factories.DynamicTableFactory;
import org.apache.flink.table.factories.DynamicTableSinkFactory;
import org.apache.flink.table.factories.DynamicTableSourceFactory;
import org.apache.flink.table.factories.FactoryUtil;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.utils.LogicalTypeParser;
import org.apache.flink.table.types.utils.TypeConversions;

/** A table's DDL, from which Flink's factories create its source or sink. */
final class TableDefinition {
    final List<Column> physical;
    final List<Column.MetadataColumn> metadata;
    final Configuration configuration;
    private final List<String> key;
    private final List<String> partitionKeys;
    private final CatalogOrigin origin;
    /** The columns that the table's catalog has now, if the catalog creates the connector. */
    private final Optional<StoredColumns> stored;

    TableDefinition(Input in) {
        List<String> path = in.list(Input::text);
        ObjectIdentifier identifier = ObjectIdentifier.of(path.get(0), path.get(1), path.get(2));
        physical = in.list(column -> Column.physical(column.text(), type(column.text())));
        metadata = in.list(column -> Column.metadata(column.text(), type(column.text()), column.text(), column.flag()));
        key = in.list(Input::text);
        partitionKeys = in.list(Input::text);
        Map<String, String> options = in.map();
        configuration = Configuration.fromMap(in.map());

        origin = new CatalogOrigin(identifier, options, configuration);
        stored = origin.table.map(StoredColumns::new);
        stored.ifPresent(columns -> physical.replaceAll(columns::storedForm));
    }

    /** The physical columns of the source. A catalog's factory expects those that the table has now. */
    List<Column> sourceColumns() {
        return stored.map(now -> now.columns).orElse(physical);
    }

    /** Maps an index into the physical and metadata columns to one into {@link #sourceColumns} and the latter. */
    int sourceIndex(int declared) {
        if (declared >= physical.size()) {
            return declared - physical.size() + sourceColumns().size();
        }
        Column column = physical.get(declared);
        int index = stored.map(now -> now.indexOf(column)).orElse(declared);
        if (index < 0) {
            throw new ValidationException(String.format("the catalog's table no longer has the column `%s` %s: "
                    + "submit the job again, so that it uses the new columns", column.getName(), column.getDataType()));
        }
        return index;
    }

    private ResolvedCatalogTable resolve(List<Column> physicalColumns) {
        List<Column> columns = new ArrayList<>(physicalColumns);
        columns.addAll(metadata);
        UniqueConstraint constraint = key.isEmpty() ? null : UniqueConstraint.primaryKey("PK", key);
        ResolvedSchema schema = new ResolvedSchema(columns, List.of(), constraint);
        CatalogTable table = origin.table.orElseGet(() -> CatalogTable.newBuilder()
                .schema(Schema.newBuilder().fromResolvedSchema(schema).build())
                .partitionKeys(partitionKeys).options(origin.options).build());
        boolean isResolved = table instanceof ResolvedCatalogTable;
        return new ResolvedCatalogTable(isResolved ? ((ResolvedCatalogTable) table).getOrigin() : table, schema);
    }

    static ClassLoader classLoader() {
        return Thread.currentThread().getContextClassLoader();
    }

    static DataType type(String text) {
        return TypeConversions.fromLogicalToDataType(LogicalTypeParser.parse(text, classLoader()));
    }

    static DataType rowOf(List<DataTypes.Field> fields) {
        return DataTypes.ROW(fields).notNull();
    }

    static DataTypes.Field field(Column column) {
        return DataTypes.FIELD(column.getName(), column.getDataType());
    }

    static String keyOf(Column.MetadataColumn column) {
        return column.getMetadataKey().orElse(column.getName());
    }

    /** Fails unless the connector has the column's metadata key. */
    static void checkKey(Column.MetadataColumn column, Map<String, DataType> supported, String access) {
        if (!supported.containsKey(keyOf(column))) {
            throw new ValidationException(String.format(
                    "Invalid metadata key '%s' in column '%s': the connector supports %s for %s",
                    keyOf(column), column.getName(), supported.isEmpty() ? "no keys" : supported.keySet(), access));
        }
    }

    /** Fails unless the table's catalog or a JAR has the connector. Each role may have its own factory. */
    void checkConnector() {
        String name = origin.options.get(FactoryUtil.CONNECTOR.key());
        boolean isFound = origin.factory.isPresent()
                || hasFactory(DynamicTableSourceFactory.class, name) || hasFactory(DynamicTableSinkFactory.class, name);
        if (!isFound) {
            // This error lists the connectors of both roles.
            FactoryUtil.discoverFactory(classLoader(), DynamicTableFactory.class, name);
        }
    }

    private static boolean hasFactory(Class<? extends DynamicTableFactory> role, String name) {
        try {
            FactoryUtil.discoverFactory(classLoader(), role, name);
            return true;
        } catch (ValidationException missingOrAmbiguous) {
            return false;
        }
    }

    Configuration options() {
        return Configuration.fromMap(origin.options);
    }

    DynamicTableSource createSource() {
        return FactoryUtil.createDynamicTableSource(origin.factoryOf(DynamicTableSourceFactory.class),
                origin.identifier, resolve(sourceColumns()), Map.of(), configuration, classLoader(), false);
    }

    DynamicTableSink createSink() {
        boolean isLakeTable = origin.factory.filter(LakeAdapters::isAdapted).isPresent();
        ResolvedCatalogTable table = resolve(isLakeTable ? sourceColumns() : physical);
        return FactoryUtil.createDynamicTableSink(origin.factoryOf(DynamicTableSinkFactory.class),
                origin.identifier, table, Map.of(), configuration, classLoader(), false);
    }

    int[] primaryKey() {
        return resolve(physical).getResolvedSchema().getPrimaryKeyIndexes();
    }

    boolean isPartitioned() {
        return !partitionKeys.isEmpty();
    }

    ZoneId timeZone() {
        String zone = configuration.toMap().getOrDefault("table.local-time-zone", "default");
        return zone.equals("default") ? ZoneId.systemDefault() : ZoneId.of(zone);
    }
}
