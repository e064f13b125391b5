package io.streamkeeper.flink.table;

import io.streamkeeper.flink.Znode;
import java.util.Locale;
import java.util.function.Function;
import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.types.DataType;

/** The metadata columns of the connector. */
enum MetadataColumn {
    PATH(DataTypes.STRING(), znode -> StringData.fromString(znode.path)),
    VERSION(DataTypes.INT(), znode -> znode.version),
    CZXID(DataTypes.BIGINT(), znode -> znode.czxid),
    MZXID(DataTypes.BIGINT(), znode -> znode.mzxid),
    CTIME(DataTypes.TIMESTAMP_LTZ(3), znode -> TimestampData.fromEpochMillis(znode.ctime)),
    MTIME(DataTypes.TIMESTAMP_LTZ(3), znode -> TimestampData.fromEpochMillis(znode.mtime)),
    EPHEMERAL_OWNER(DataTypes.BIGINT(), znode -> znode.ephemeralOwner);

    final DataType type;
    final Function<Znode, Object> getter;

    MetadataColumn(DataType type, Function<Znode, Object> getter) {
        this.type = type.notNull();
        this.getter = getter;
    }

    static MetadataColumn of(String key) {
        return valueOf(key.toUpperCase(Locale.ROOT).replace('-', '_'));
    }

    String key() {
        return name().toLowerCase(Locale.ROOT).replace('_', '-');
    }
}
