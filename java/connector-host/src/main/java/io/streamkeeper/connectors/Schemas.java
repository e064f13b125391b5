package io.streamkeeper.connectors;

import org.apache.flink.table.api.Schema;
import org.apache.flink.table.catalog.CatalogBaseTable;
import org.apache.flink.table.catalog.Column;
import org.apache.flink.table.catalog.ResolvedCatalogBaseTable;
import org.apache.flink.table.catalog.ResolvedSchema;
import org.apache.flink.table.catalog.WatermarkSpec;

/** Converts schemas to their unresolved form, in which expressions are SQL text. */
final class Schemas {
    private Schemas() {}

    /** The schema of a catalog's table or view. As in Flink, a resolved schema takes precedence. */
    static Schema of(CatalogBaseTable object) {
        return object instanceof ResolvedCatalogBaseTable
                ? unresolved(((ResolvedCatalogBaseTable<?>) object).getResolvedSchema()) : object.getUnresolvedSchema();
    }

    /** The schema as Flink's parser builds it. {@code fromResolvedSchema} would lose the comments. */
    static Schema unresolved(ResolvedSchema schema) {
        Schema.Builder builder = Schema.newBuilder();
        for (Column column : schema.getColumns()) {
            if (column instanceof Column.ComputedColumn) {
                String sql = ((Column.ComputedColumn) column).getExpression().asSerializableString();
                builder.columnByExpression(column.getName(), sql);
            } else if (column instanceof Column.MetadataColumn) {
                String key = ((Column.MetadataColumn) column).getMetadataKey().orElse(null);
                builder.columnByMetadata(column.getName(), column.getDataType(), key, !column.isPersisted());
            } else {
                builder.column(column.getName(), column.getDataType());
            }
            column.getComment().ifPresent(builder::withComment);
        }

        for (WatermarkSpec spec : schema.getWatermarkSpecs()) {
            builder.watermark(spec.getRowtimeAttribute(), spec.getWatermarkExpression().asSerializableString());
        }
        schema.getPrimaryKey().ifPresent(key -> builder.primaryKeyNamed(key.getName(), key.getColumns()));
        return builder.build();
    }
}
