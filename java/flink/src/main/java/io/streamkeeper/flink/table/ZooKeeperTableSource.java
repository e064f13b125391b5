package io.streamkeeper.flink.table;

import io.streamkeeper.flink.ZnodeSource;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import org.apache.flink.api.common.serialization.DeserializationSchema;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.configuration.ReadableConfig;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.format.DecodingFormat;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.connector.source.LookupTableSource;
import org.apache.flink.table.connector.source.ScanTableSource;
import org.apache.flink.table.connector.source.SourceProvider;
import org.apache.flink.table.connector.source.abilities.SupportsReadingMetadata;
import org.apache.flink.table.connector.source.lookup.LookupFunctionProvider;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.types.DataType;

/** Znodes as an updating table, a snapshot or a lookup table. */
final class ZooKeeperTableSource implements ScanTableSource, LookupTableSource, SupportsReadingMetadata {
    private final ZnodeTable table;
    private final DecodingFormat<DeserializationSchema<RowData>> format;
    private final boolean isStructured;
    private final Boundedness boundedness;
    private final boolean isReplayable;
    private final ReadableConfig configuration;
    private List<MetadataColumn> metadata = List.of();
    private DataType producedType;

    ZooKeeperTableSource(ZnodeTable table, DecodingFormat<DeserializationSchema<RowData>> format, boolean isStructured,
            Boundedness boundedness, boolean isReplayable, ReadableConfig configuration) {
        this.table = table;
        this.format = format;
        this.isStructured = isStructured;
        this.boundedness = boundedness;
        this.isReplayable = isReplayable;
        this.configuration = configuration;
        producedType = table.physicalType;
    }

    @Override
    public ChangelogMode getChangelogMode() {
        return boundedness == Boundedness.BOUNDED ? ChangelogMode.insertOnly() : ChangelogMode.all();
    }

    @Override
    public ScanRuntimeProvider getScanRuntimeProvider(ScanContext context) {
        ZnodeSource<RowData> source = new ZnodeSource<>(table.settings, table.selection, decoder(context), boundedness);
        return SourceProvider.of(isReplayable ? source.withReplayLog(configuration) : source.withoutReplayLog());
    }

    @Override
    public LookupRuntimeProvider getLookupRuntimeProvider(LookupContext context) {
        if (Arrays.stream(context.getKeys()).anyMatch(path -> path.length > 1)) {
            throw new ValidationException("A lookup join with a zookeeper table cannot compare nested fields.");
        }
        int[] columns = Arrays.stream(context.getKeys()).mapToInt(path -> path[0]).toArray();
        return LookupFunctionProvider.of(
                new ZnodeLookupFunction(table, decoder(context), FieldGetters.of(producedType), columns));
    }

    private RowDecoder decoder(DynamicTableSource.Context context) {
        DeserializationSchema<RowData> values = format.createRuntimeDecoder(context, table.valueType());
        return new RowDecoder(table, values, isStructured, metadata, context.createTypeInformation(producedType));
    }

    @Override
    public Map<String, DataType> listReadableMetadata() {
        Map<String, DataType> types = new LinkedHashMap<>();
        for (MetadataColumn column : MetadataColumn.values()) {
            types.put(column.key(), column.type);
        }
        return types;
    }

    @Override
    public void applyReadableMetadata(List<String> keys, DataType type) {
        metadata = keys.stream().map(MetadataColumn::of).collect(Collectors.toList());
        producedType = type;
    }

    @Override
    public DynamicTableSource copy() {
        ZooKeeperTableSource copy =
                new ZooKeeperTableSource(table, format, isStructured, boundedness, isReplayable, configuration);
        copy.metadata = metadata;
        copy.producedType = producedType;
        return copy;
    }

    @Override
    public String asSummaryString() {
        return "ZooKeeper " + table.selection;
    }
}
