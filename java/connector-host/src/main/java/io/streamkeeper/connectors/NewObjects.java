package io.streamkeeper.connectors;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.util.List;
import java.util.Map;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.CatalogView;
import org.apache.flink.table.catalog.Column;
import org.apache.flink.table.catalog.ResolvedCatalogTable;
import org.apache.flink.table.catalog.ResolvedCatalogView;
import org.apache.flink.table.catalog.ResolvedSchema;
import org.apache.flink.table.catalog.TableDistribution;
import org.apache.flink.table.catalog.UniqueConstraint;
import org.apache.flink.table.catalog.WatermarkSpec;
import org.apache.flink.table.expressions.Expression;
import org.apache.flink.table.expressions.ExpressionVisitor;
import org.apache.flink.table.expressions.ResolvedExpression;
import org.apache.flink.table.types.DataType;

/** Reads the tables and views that a session stores in a catalog. They are resolved, as Flink passes them. */
final class NewObjects {
    private NewObjects() {}

    static ResolvedCatalogTable readTable(Input in) {
        List<Column> columns = in.list(NewObjects::readColumn);
        List<WatermarkSpec> watermarks = in.list(watermark -> WatermarkSpec.of(
                watermark.text(), expression(watermark.text(), TableDefinition.type(watermark.text()))));
        UniqueConstraint key = in.flag() ? UniqueConstraint.primaryKey(in.text(), in.list(Input::text)) : null;
        ResolvedSchema schema = new ResolvedSchema(columns, watermarks, key);

        CatalogTable.Builder table = CatalogTable.newBuilder().schema(Schemas.unresolved(schema))
                .partitionKeys(in.list(Input::text)).options(in.map()).comment(in.optionalText());
        if (in.flag()) {
            table.distribution(TableDistribution.of(TableDistribution.Kind.valueOf(in.text()),
                    in.flag() ? Math.toIntExact(in.number()) : null, in.list(Input::text)));
        }
        return new ResolvedCatalogTable(table.build(), schema);
    }

    static ResolvedCatalogView readView(Input in) {
        ResolvedSchema schema = ResolvedSchema.of(
                in.<Column>list(column -> Column.physical(column.text(), TableDefinition.type(column.text()))));
        String query = in.text();
        CatalogView view = CatalogView.of(Schemas.unresolved(schema), in.optionalText(), query, query, Map.of());
        return new ResolvedCatalogView(view, schema);
    }

    static Column readColumn(Input in) {
        String name = in.text();
        DataType type = TableDefinition.type(in.text());
        String comment = in.optionalText();
        switch (in.text()) {
            case "computed":
                return Column.computed(name, expression(in.text(), type)).withComment(comment);
            case "metadata":
                return Column.metadata(name, type, in.optionalText(), in.flag()).withComment(comment);
            default:
                return Column.physical(name, type).withComment(comment);
        }
    }

    /** A SQL expression. It is a proxy, because Flink 2 has added an overload of {@code asSerializableString}. */
    private static ResolvedExpression expression(String sql, DataType type) {
        InvocationHandler methods = (proxy, method, arguments) -> {
            switch (method.getName()) {
                case "getOutputDataType":
                    return type;
                case "getChildren": case "getResolvedChildren":
                    return List.of();
                case "accept":
                    return ((ExpressionVisitor<?>) arguments[0]).visit((Expression) proxy);
                case "equals":
                    return arguments[0] instanceof ResolvedExpression && sql.equals(arguments[0].toString());
                case "hashCode":
                    return sql.hashCode();
                case "asSerializableString": case "asSummaryString": case "toString":
                    return sql;
                default:
                    throw new UnsupportedOperationException(method.toString());
            }
        };
        Class<?>[] interfaces = {ResolvedExpression.class};
        return (ResolvedExpression) Proxy.newProxyInstance(NewObjects.class.getClassLoader(), interfaces, methods);
    }
}
