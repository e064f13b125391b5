package io.streamkeeper.connectors;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.connector.source.abilities.SupportsProjectionPushDown;
import org.apache.flink.table.connector.source.abilities.SupportsReadingMetadata;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.LogicalType;

/** Pushes a query's columns into a source as far as it allows, and locates them in the rows that it produces. */
final class Projection {
    /** The fields of the source's rows. */
    final List<DataTypes.Field> produced = new ArrayList<>();
    /** The position of each requested column among them. */
    final int[] positions;

    /** The requested columns are indices into the physical columns, followed by the metadata columns. */
    Projection(TableDefinition table, DynamicTableSource source, int[] declared) {
        int[] requested = Arrays.stream(declared).map(table::sourceIndex).toArray();
        int width = table.sourceColumns().size();
        Map<Integer, Integer> positionOf = new HashMap<>();
        int[] read = IntStream.range(0, width).toArray();
        if (source instanceof SupportsProjectionPushDown && width > 0) {
            read = Arrays.stream(requested).filter(column -> column < width).sorted().distinct().toArray();
            // Few connectors can produce rows without fields.
            read = read.length == 0 ? new int[] {0} : read;
        }
        for (int column : read) {
            positionOf.put(column, produced.size());
            produced.add(TableDefinition.field(table.sourceColumns().get(column)));
        }
        if (read.length < width) {
            int[][] paths = Arrays.stream(read).mapToObj(column -> new int[] {column}).toArray(int[][]::new);
            ((SupportsProjectionPushDown) source).applyProjection(paths, TableDefinition.rowOf(produced));
        }
        Map<String, DataType> readable = readableMetadata(source);
        table.metadata.forEach(column -> TableDefinition.checkKey(column, readable, "reading"));
        if (source instanceof SupportsReadingMetadata) {
            applyMetadata(table, (SupportsReadingMetadata) source, requested, positionOf);
        }
        positions = Arrays.stream(requested).map(positionOf::get).toArray();
    }

    /** A connector expects the keys in the order in which it lists them. */
    private void applyMetadata(
            TableDefinition table, SupportsReadingMetadata source, int[] requested, Map<Integer, Integer> positionOf) {
        List<String> keys = new ArrayList<>();
        source.listReadableMetadata().forEach((key, type) -> {
            for (int i = 0; i < table.metadata.size(); i++) {
                int column = table.sourceColumns().size() + i;
                boolean isRead = !source.supportsMetadataProjection()
                        || Arrays.stream(requested).anyMatch(index -> index == column);
                if (isRead && TableDefinition.keyOf(table.metadata.get(i)).equals(key)) {
                    if (!keys.contains(key)) {
                        keys.add(key);
                        produced.add(DataTypes.FIELD(table.metadata.get(i).getName(), type));
                    }
                    positionOf.put(column, produced.size() - 1);
                }
            }
        });
        source.applyReadableMetadata(keys, TableDefinition.rowOf(produced));
    }

    static Map<String, DataType> readableMetadata(DynamicTableSource source) {
        return source instanceof SupportsReadingMetadata
                ? ((SupportsReadingMetadata) source).listReadableMetadata() : Map.of();
    }

    /** The type of a requested column. */
    LogicalType typeOf(int column) {
        return produced.get(positions[column]).getDataType().getLogicalType();
    }

    /** Creates a writer for the requested columns. It fails for a type that has no Arrow encoding. */
    BatchWriter newWriter() {
        return new BatchWriter(IntStream.range(0, positions.length).mapToObj(this::typeOf)
                .collect(Collectors.toList()), positions);
    }
}
