package com.acme;

import static org.apache.flink.table.api.Expressions.$;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import org.apache.flink.api.common.io.OutputFormat;
import org.apache.flink.api.connector.source.util.ratelimit.RateLimiterStrategy;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.ExecutionOptions;
import org.apache.flink.connector.datagen.source.DataGeneratorSource;
import org.apache.flink.connector.datagen.source.GeneratorFunction;
import org.apache.flink.table.api.EnvironmentSettings;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.table.catalog.Catalog;
import org.apache.flink.table.catalog.CatalogBaseTable;
import org.apache.flink.table.catalog.CatalogDescriptor;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.DefaultCatalogTable;
import org.apache.flink.table.catalog.GenericInMemoryCatalog;
import org.apache.flink.table.catalog.ObjectPath;
import org.apache.flink.table.catalog.exceptions.CatalogException;
import org.apache.flink.table.catalog.exceptions.TableNotExistException;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.sink.OutputFormatProvider;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.connector.source.ScanTableSource;
import org.apache.flink.table.connector.source.SourceProvider;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.factories.CatalogFactory;
import org.apache.flink.table.factories.DynamicTableFactory;
import org.apache.flink.table.factories.DynamicTableSinkFactory;
import org.apache.flink.table.factories.DynamicTableSourceFactory;
import org.apache.flink.table.factories.Factory;
import org.apache.flink.table.types.DataType;

/**
 * The catalog type `shelf`, which stores tables in memory. With the option `directory`, it creates the connectors of its tables: a sink appends
 * to a file there. It also has the table `numbers`, and the tables `crash`, `hang` and `denied`, whose lookups do what their names say.
 */
public class Shelf implements CatalogFactory {
    public String factoryIdentifier() { return "shelf"; }
    public Set<ConfigOption<?>> requiredOptions() { return Set.of(); }
    public Set<ConfigOption<?>> optionalOptions() { return Set.of(); }

    public Catalog createCatalog(Context context) {
        if (context.getOptions().containsKey("unreachable")) {
            throw new CatalogException("cannot log in with " + context.getOptions().values());
        }
        return new Tables(context.getName(), context.getOptions());
    }

    /** A Table API program that copies rows within the catalog. */
    public static class Program {
        public static void main(String[] args) throws Exception {
            TableEnvironment tables = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
            tables.createCatalog("c", CatalogDescriptor.of("c", Configuration.fromMap(Map.of("type", "shelf", "directory", args[0]))));
            tables.useCatalog("c");
            tables.executeSql("CREATE TABLE copied (line STRING)");
            tables.from("numbers").where($("twice").isLess(4)).select($("origin")).executeInsert("copied").await();
        }
    }

    static class Tables extends GenericInMemoryCatalog {
        final Map<String, String> options;

        Tables(String name, Map<String, String> options) {
            super(name, "main");
            this.options = options;
        }

        @Override
        public Optional<Factory> getFactory() {
            return Optional.ofNullable(options.get("directory")).map(Connectors::new);
        }

        @Override
        public CatalogBaseTable getTable(ObjectPath path) throws TableNotExistException {
            switch (path.getObjectName()) {
                case "numbers":
                    return new Numbers(numbersSchema(), Map.of("rows", "6"));
                case "crash":
                    Runtime.getRuntime().halt(7);
                    return null;
                case "hang":
                    new java.util.concurrent.Semaphore(0).acquireUninterruptibly();
                    return null;
                case "denied":
                    throw new CatalogException("access denied for " + options.get("password"));
                default:
                    return super.getTable(path);
            }
        }

        /** The files `added` and `retyped` alter the table. */
        Schema numbersSchema() {
            Schema.Builder schema = Schema.newBuilder();
            if (Files.exists(Path.of(options.get("directory"), "added"))) {
                schema.column("extra", "STRING");
            }
            return schema.column("n", Files.exists(Path.of(options.get("directory"), "retyped")) ? "STRING NOT NULL" : "BIGINT NOT NULL").withComment("it's n")
                    .columnByExpression("twice", "n * 2").column("origin", "STRING").column("ts", "TIMESTAMP(3)")
                    .watermark("ts", "ts - INTERVAL '1' SECOND").primaryKey("n").build();
        }
    }

    /** Only this class can be read, so the factory must get the catalog's own object. */
    static class Numbers extends DefaultCatalogTable {
        Numbers(Schema schema, Map<String, String> options) {
            super(schema, null, List.of(), options);
        }

        @Override
        public CatalogTable copy(Map<String, String> options) {
            return new Numbers(getUnresolvedSchema(), options);
        }
    }

    static class Connectors implements DynamicTableSourceFactory, DynamicTableSinkFactory {
        final String directory;

        Connectors(String directory) { this.directory = directory; }
        public String factoryIdentifier() { return "unregistered"; }
        public Set<ConfigOption<?>> requiredOptions() { return Set.of(); }
        public Set<ConfigOption<?>> optionalOptions() { return Set.of(); }

        public DynamicTableSource createDynamicTableSource(DynamicTableFactory.Context context) {
            Numbers table = (Numbers) context.getCatalogTable().getOrigin();
            Map<String, String> options = new HashMap<>(table.getOptions());
            long rows = Long.parseLong(options.remove("rows"));
            String rate = options.remove("rate");
            if (!options.isEmpty()) {
                throw new IllegalArgumentException("unknown options " + options.keySet());
            }

            // Like a lake format, it emits the columns that the table has now.
            String[] columns = table.getUnresolvedSchema().getColumns().stream().filter(Schema.UnresolvedPhysicalColumn.class::isInstance)
                    .map(Schema.UnresolvedColumn::getName).toArray(String[]::new);
            String origin = context.getObjectIdentifier().asSummaryString() + " " + context.getConfiguration().get(ExecutionOptions.RUNTIME_MODE);
            GeneratorFunction<Long, RowData> generator = n -> row(columns, n, origin);
            DataType type = context.getPhysicalRowDataType();
            return new ScanTableSource() {
                public ChangelogMode getChangelogMode() { return ChangelogMode.insertOnly(); }
                public DynamicTableSource copy() { return this; }
                public String asSummaryString() { return "numbers"; }

                public ScanRuntimeProvider getScanRuntimeProvider(ScanContext scan) {
                    RateLimiterStrategy limit = rate == null ? RateLimiterStrategy.noOp() : RateLimiterStrategy.perSecond(Double.parseDouble(rate));
                    return SourceProvider.of(new DataGeneratorSource<RowData>(generator, rows, limit, scan.<RowData>createTypeInformation(type)));
                }
            };
        }

        static RowData row(String[] columns, long n, String origin) {
            Map<String, Object> values = Map.of("n", n, "origin", StringData.fromString(origin), "ts", TimestampData.fromEpochMillis(n * 1000));
            return GenericRowData.of(java.util.Arrays.stream(columns).map(values::get).toArray());
        }

        public DynamicTableSink createDynamicTableSink(DynamicTableFactory.Context context) {
            Appender appender = new Appender(directory + "/" + context.getObjectIdentifier().getObjectName());
            return new DynamicTableSink() {
                public ChangelogMode getChangelogMode(ChangelogMode requested) { return ChangelogMode.insertOnly(); }
                public SinkRuntimeProvider getSinkRuntimeProvider(DynamicTableSink.Context sink) { return OutputFormatProvider.of(appender); }
                public DynamicTableSink copy() { return this; }
                public String asSummaryString() { return "appender"; }
            };
        }
    }

    static class Appender implements OutputFormat<RowData> {
        final String file;

        Appender(String file) { this.file = file; }
        public void configure(Configuration parameters) {}
        public void open(InitializationContext context) {}
        public void close() {}

        public void writeRecord(RowData row) throws IOException {
            Files.writeString(Path.of(file), row.getString(0) + "\n", StandardOpenOption.CREATE, StandardOpenOption.APPEND);
        }
    }
}
