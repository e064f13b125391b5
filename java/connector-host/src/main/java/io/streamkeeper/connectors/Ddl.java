package io.streamkeeper.connectors;

import java.util.ArrayList;
import java.util.List;
import java.util.stream.Collectors;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.CatalogBaseTable;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.CatalogView;
import org.apache.flink.table.catalog.TableDistribution;
import org.apache.flink.table.expressions.Expression;
import org.apache.flink.table.expressions.ResolvedExpression;
import org.apache.flink.table.expressions.SqlCallExpression;
import org.apache.flink.table.types.AbstractDataType;
import org.apache.flink.table.utils.EncodingUtils;

/**
 * Writes a catalog's table or view as a CREATE statement. Flink's planner is absent, so the session resolves its
 * expressions. The statement has no options, which keeps their secrets out of syntax errors.
 */
final class Ddl {
    private Ddl() {}

    static String of(CatalogBaseTable object) {
        switch (object.getTableKind()) {
            case TABLE:
                return table((CatalogTable) object);
            case VIEW:
                return view((CatalogView) object);
            default:
                throw new ValidationException("Flink's materialized tables cannot be read from a catalog in a JAR");
        }
    }

    /** The types of a view's columns, which its statement does not declare. A table has none. */
    static List<String> viewTypes(CatalogBaseTable object) {
        if (object.getTableKind() != CatalogBaseTable.TableKind.VIEW) {
            return List.of();
        }
        return Schemas.of(object).getColumns().stream()
                .filter(Schema.UnresolvedPhysicalColumn.class::isInstance)
                .map(column -> type(((Schema.UnresolvedPhysicalColumn) column).getDataType()))
                .collect(Collectors.toList());
    }

    private static String view(CatalogView view) {
        List<String> columns = Schemas.of(view).getColumns().stream().map(Schema.UnresolvedColumn::getName)
                .collect(Collectors.toList());
        return "CREATE VIEW v " + (columns.isEmpty() ? "" : names(columns)) + comment(view.getComment())
                + " AS " + view.getExpandedQuery();
    }

    private static String table(CatalogTable table) {
        Schema schema = Schemas.of(table);
        List<String> elements = new ArrayList<>();
        for (Schema.UnresolvedColumn column : schema.getColumns()) {
            elements.add(name(column.getName()) + " " + definition(column) + comment(column.getComment().orElse(null)));
        }
        for (Schema.UnresolvedWatermarkSpec watermark : schema.getWatermarkSpecs()) {
            elements.add("WATERMARK FOR " + name(watermark.getColumnName())
                    + " AS " + sql(watermark.getWatermarkExpression()));
        }
        schema.getPrimaryKey().ifPresent(key -> elements.add("CONSTRAINT " + name(key.getConstraintName())
                + " PRIMARY KEY " + names(key.getColumnNames()) + " NOT ENFORCED"));

        return "CREATE TABLE t (" + String.join(", ", elements) + ")" + comment(table.getComment())
                + table.getDistribution().map(Ddl::distribution).orElse("")
                + (table.isPartitioned() ? " PARTITIONED BY " + names(table.getPartitionKeys()) : "");
    }

    private static String definition(Schema.UnresolvedColumn column) {
        if (column instanceof Schema.UnresolvedPhysicalColumn) {
            return type(((Schema.UnresolvedPhysicalColumn) column).getDataType());
        }
        if (column instanceof Schema.UnresolvedComputedColumn) {
            return "AS " + sql(((Schema.UnresolvedComputedColumn) column).getExpression());
        }
        Schema.UnresolvedMetadataColumn metadata = (Schema.UnresolvedMetadataColumn) column;
        return type(metadata.getDataType()) + " METADATA"
                + (metadata.getMetadataKey() == null ? "" : " FROM " + literal(metadata.getMetadataKey()))
                + (metadata.isVirtual() ? " VIRTUAL" : "");
    }

    private static String distribution(TableDistribution distribution) {
        TableDistribution.Kind kind = distribution.getKind();
        String algorithm = kind == TableDistribution.Kind.UNKNOWN ? "" : kind.name();
        List<String> keys = distribution.getBucketKeys();
        return " DISTRIBUTED" + (keys.isEmpty() ? "" : " BY " + algorithm + names(keys))
                + distribution.getBucketCount().map(count -> " INTO " + count + " BUCKETS").orElse("");
    }

    private static String sql(Expression expression) {
        if (expression instanceof SqlCallExpression) {
            return ((SqlCallExpression) expression).getSqlExpression();
        }
        if (expression instanceof ResolvedExpression) {
            return ((ResolvedExpression) expression).asSerializableString();
        }
        throw new ValidationException("the catalog defines " + expression.asSummaryString()
                + " with the Table API, but only SQL expressions are supported");
    }

    private static String type(AbstractDataType<?> type) {
        return Types.INSTANCE.createDataType(type).getLogicalType().asSerializableString();
    }

    private static String comment(String comment) {
        return comment == null || comment.isEmpty() ? "" : " COMMENT " + literal(comment);
    }

    private static String literal(String text) {
        return "'" + EncodingUtils.escapeSingleQuotes(text) + "'";
    }

    private static String name(String name) {
        return EncodingUtils.escapeIdentifier(name);
    }

    private static String names(List<String> names) {
        return names.stream().map(Ddl::name).collect(Collectors.joining(", ", "(", ")"));
    }
}
