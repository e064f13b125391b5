package io.streamkeeper.flink.table;

import io.streamkeeper.flink.ZnodeSelection;
import io.streamkeeper.flink.ZooKeeperSettings;
import java.util.stream.IntStream;
import org.apache.flink.table.connector.Projection;
import org.apache.flink.table.types.DataType;

/** What the source and the sink of a table have in common: its znodes, and how they map to its columns. */
final class ZnodeTable {
    static final int NO_KEY = -1;

    final ZooKeeperSettings settings;
    final ZnodeSelection selection;
    final DataType physicalType;
    /** The column with the znode's path relative to the root, or {@link #NO_KEY}. */
    final int keyColumn;
    /** The other columns, which are in the znode's data. */
    final int[] valueColumns;

    ZnodeTable(ZooKeeperSettings settings, ZnodeSelection selection, DataType physicalType, int keyColumn) {
        this.settings = settings;
        this.selection = selection;
        this.physicalType = physicalType;
        this.keyColumn = keyColumn;
        int columnCount = DataType.getFieldCount(physicalType);
        valueColumns = IntStream.range(0, columnCount).filter(column -> column != keyColumn).toArray();
    }

    /** The row type of the format. */
    DataType valueType() {
        return Projection.of(valueColumns).project(physicalType);
    }
}
