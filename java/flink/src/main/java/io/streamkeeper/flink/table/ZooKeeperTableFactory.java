package io.streamkeeper.flink.table;

import static org.apache.flink.configuration.ConfigOptions.key;

import io.streamkeeper.flink.ZnodeSelection;
import io.streamkeeper.flink.ZnodeSink;
import io.streamkeeper.flink.ZooKeeperSettings;
import java.time.Duration;
import java.util.Set;
import org.apache.flink.api.common.RuntimeExecutionMode;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.ExecutionOptions;
import org.apache.flink.configuration.MemorySize;
import org.apache.flink.configuration.ReadableConfig;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.factories.DeserializationFormatFactory;
import org.apache.flink.table.factories.DynamicTableSinkFactory;
import org.apache.flink.table.factories.DynamicTableSourceFactory;
import org.apache.flink.table.factories.FactoryUtil;
import org.apache.flink.table.factories.SerializationFormatFactory;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.LogicalTypeFamily;

/** The {@code zookeeper} connector. Flink rejects the options of Streamkeeper's connector that are not listed here. */
public final class ZooKeeperTableFactory implements DynamicTableSourceFactory, DynamicTableSinkFactory {
    /** Whether a scan follows the znodes, or reads them once. */
    public enum ScanMode {
        CHANGES,
        SNAPSHOT
    }

    private static final ConfigOption<String> PATH = key("path").stringType().noDefaultValue();
    private static final ConfigOption<ZnodeSelection.Mode> MODE =
            key("mode").enumType(ZnodeSelection.Mode.class).defaultValue(ZnodeSelection.Mode.NODE);
    private static final ConfigOption<String> QUORUM = key("zookeeper.quorum").stringType().noDefaultValue();
    private static final ConfigOption<String> DIGEST = key("zookeeper.digest").stringType().noDefaultValue();
    private static final ConfigOption<Duration> SESSION_TIMEOUT =
            key("zookeeper.session-timeout").durationType().defaultValue(ZooKeeperSettings.DEFAULT_SESSION_TIMEOUT);
    private static final ConfigOption<ScanMode> SCAN_MODE = key("scan.mode").enumType(ScanMode.class).noDefaultValue();
    private static final ConfigOption<Boolean> REPLAYABLE = key("scan.replayable").booleanType().defaultValue(true);
    private static final ConfigOption<Integer> MAX_ZNODES =
            key("scan.max-znodes").intType().defaultValue(ZnodeSelection.DEFAULT_MAX_ZNODES);
    private static final ConfigOption<MemorySize> MAX_BYTES =
            key("scan.max-bytes").memoryType().defaultValue(new MemorySize(ZnodeSelection.DEFAULT_MAX_BYTES));
    private static final ConfigOption<MemorySize> MAX_DOCUMENT_SIZE = key("sink.max-document-size")
            .memoryType().defaultValue(new MemorySize(ZnodeSink.DEFAULT_MAX_DOCUMENT_BYTES));

    @Override
    public String factoryIdentifier() {
        return "zookeeper";
    }

    @Override
    public Set<ConfigOption<?>> requiredOptions() {
        return Set.of(PATH, FactoryUtil.FORMAT);
    }

    @Override
    public Set<ConfigOption<?>> optionalOptions() {
        return Set.of(
                MODE, QUORUM, DIGEST, SESSION_TIMEOUT, SCAN_MODE, REPLAYABLE, MAX_ZNODES, MAX_BYTES, MAX_DOCUMENT_SIZE);
    }

    @Override
    public DynamicTableSource createDynamicTableSource(Context context) {
        FactoryUtil.TableFactoryHelper helper = FactoryUtil.createTableFactoryHelper(this, context);
        var format = helper.discoverDecodingFormat(DeserializationFormatFactory.class, FactoryUtil.FORMAT);
        helper.validate();

        ReadableConfig options = helper.getOptions();
        boolean isBatch = context.getConfiguration().get(ExecutionOptions.RUNTIME_MODE) == RuntimeExecutionMode.BATCH;
        ScanMode mode = options.getOptional(SCAN_MODE).orElse(isBatch ? ScanMode.SNAPSHOT : ScanMode.CHANGES);
        Boundedness boundedness = mode == ScanMode.SNAPSHOT ? Boundedness.BOUNDED : Boundedness.CONTINUOUS_UNBOUNDED;
        boolean isStructured = options.get(FactoryUtil.FORMAT).equals("json");
        return new ZooKeeperTableSource(table(context, options), format, isStructured, boundedness,
                options.get(REPLAYABLE), context.getConfiguration());
    }

    @Override
    public DynamicTableSink createDynamicTableSink(Context context) {
        FactoryUtil.TableFactoryHelper helper = FactoryUtil.createTableFactoryHelper(this, context);
        var format = helper.discoverEncodingFormat(SerializationFormatFactory.class, FactoryUtil.FORMAT);
        helper.validate();

        ReadableConfig options = helper.getOptions();
        ZnodeTable table = table(context, options);
        if (options.get(MODE) != ZnodeSelection.Mode.NODE && table.keyColumn == ZnodeTable.NO_KEY) {
            throw new ValidationException("Writing several znodes needs a PRIMARY KEY, which holds their names.");
        }
        return new ZooKeeperTableSink(table, format, options.get(MAX_DOCUMENT_SIZE).getBytes());
    }

    private static ZnodeTable table(Context context, ReadableConfig options) {
        if (!Set.of("raw", "json").contains(options.get(FactoryUtil.FORMAT))) {
            throw new ValidationException("The 'format' of a zookeeper table must be 'raw' or 'json'.");
        }

        ZooKeeperSettings settings = options.getOptional(QUORUM).map(ZooKeeperSettings::of)
                .orElseGet(() -> ZooKeeperSettings.of(context.getConfiguration()))
                .withSessionTimeout(options.get(SESSION_TIMEOUT));
        if (options.get(DIGEST) != null) {
            settings = settings.withDigest(options.get(DIGEST));
        }

        ZnodeSelection selection = new ZnodeSelection(
                options.get(PATH), options.get(MODE), options.get(MAX_ZNODES), options.get(MAX_BYTES).getBytes());
        return new ZnodeTable(settings, selection, context.getPhysicalRowDataType(), keyColumn(context, options));
    }

    private static int keyColumn(Context context, ReadableConfig options) {
        int[] key = context.getPrimaryKeyIndexes();
        if (key.length == 0) {
            return ZnodeTable.NO_KEY;
        }
        if (options.get(MODE) == ZnodeSelection.Mode.NODE) {
            throw new ValidationException("A table of one znode has no PRIMARY KEY: remove it, or set 'mode'.");
        }

        DataType type = DataType.getFieldDataTypes(context.getPhysicalRowDataType()).get(key[0]);
        if (key.length > 1 || !type.getLogicalType().is(LogicalTypeFamily.CHARACTER_STRING)) {
            throw new ValidationException("The PRIMARY KEY of a zookeeper table must be a single STRING column.");
        }
        return key[0];
    }
}
