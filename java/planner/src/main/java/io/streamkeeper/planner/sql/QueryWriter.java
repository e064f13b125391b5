package io.streamkeeper.planner.sql;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.function.Predicate;
import java.util.stream.Collectors;
import org.apache.flink.table.api.TableException;
import org.apache.flink.table.catalog.ContextResolvedFunction;
import org.apache.flink.table.catalog.ResolvedSchema;
import org.apache.flink.table.expressions.ApiExpressionUtils;
import org.apache.flink.table.expressions.CallExpression;
import org.apache.flink.table.expressions.FieldReferenceExpression;
import org.apache.flink.table.expressions.ResolvedExpression;
import org.apache.flink.table.functions.BuiltInFunctionDefinitions;
import org.apache.flink.table.functions.FunctionKind;
import org.apache.flink.table.operations.AggregateQueryOperation;
import org.apache.flink.table.operations.DistinctQueryOperation;
import org.apache.flink.table.operations.FilterQueryOperation;
import org.apache.flink.table.operations.JoinQueryOperation;
import org.apache.flink.table.operations.ProjectQueryOperation;
import org.apache.flink.table.operations.QueryOperation;
import org.apache.flink.table.operations.SetQueryOperation;
import org.apache.flink.table.operations.SortQueryOperation;
import org.apache.flink.table.operations.SourceQueryOperation;
import org.apache.flink.table.operations.ValuesQueryOperation;
import org.apache.flink.table.operations.WindowAggregateQueryOperation;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.LogicalType;

/** Writes a tree of Table API operations as one SQL query. An instance serves one statement. */
public final class QueryWriter {
    private final NameResolver names;
    private int aliases;

    public QueryWriter(NameResolver names) {
        this.names = names;
    }

    public String write(QueryOperation operation) {
        return select(operation).toSql();
    }

    /** Also casts each column whose {@code actual} type in SQL differs from the type that the operation declares. */
    public String writeWithDeclaredTypes(QueryOperation operation, List<LogicalType> actual) {
        Select select = select(operation);
        List<DataType> declared = operation.getResolvedSchema().getColumnDataTypes();
        for (int i = 0; i < declared.size(); i++) {
            LogicalType type = declared.get(i).getLogicalType();
            if (!SqlTypes.isSubtype(actual.get(i), type)) {
                select = select.isAtMost(Select.Stage.ORDER) ? select : nest(select);
                select.columns.set(i, Sql.cast(select.columns.get(i), type));
            }
        }
        return select.toSql();
    }

    private Select select(QueryOperation operation) {
        List<String> columns = operation.getResolvedSchema().getColumnNames();
        Optional<List<List<String>>> data = PythonData.rows(operation);
        if (data.isPresent()) {
            return values(data.get(), operation.getResolvedSchema());
        } else if (operation instanceof SqlQuery) {
            return Select.verbatim(names.queryText((SqlQuery) operation), columns);
        } else if (operation instanceof SourceQueryOperation) {
            String table = names.tableName(((SourceQueryOperation) operation).getContextResolvedTable());
            return Select.from(table, newAlias(), columns);
        } else if (operation instanceof ValuesQueryOperation) {
            ExpressionWriter writer = new ExpressionWriter(names, Sql::name, this::write);
            List<List<String>> rows = ((ValuesQueryOperation) operation).getValues().stream()
                    .map(row -> row.stream().map(writer::write).collect(Collectors.toList()))
                    .collect(Collectors.toList());
            return values(rows, operation.getResolvedSchema());
        } else if (operation instanceof ProjectQueryOperation) {
            return project((ProjectQueryOperation) operation);
        } else if (operation instanceof FilterQueryOperation) {
            ResolvedExpression condition = ((FilterQueryOperation) operation).getCondition();
            return filter(input(operation, Select.Stage.WHERE, List.of(condition)), condition);
        } else if (operation instanceof DistinctQueryOperation) {
            Select select = input(operation, Select.Stage.WHERE, List.of());
            select.quantifier = "DISTINCT ";
            select.stage = Select.Stage.COMPLETE;
            return select;
        } else if (operation instanceof AggregateQueryOperation) {
            AggregateQueryOperation aggregate = (AggregateQueryOperation) operation;
            return aggregate(operation, aggregate.getGroupingExpressions(), aggregate.getAggregateExpressions(), null);
        } else if (operation instanceof WindowAggregateQueryOperation) {
            WindowAggregateQueryOperation window = (WindowAggregateQueryOperation) operation;
            return aggregate(operation, window.getGroupingExpressions(), window.getAggregateExpressions(), window);
        } else if (operation instanceof JoinQueryOperation) {
            JoinQueryOperation join = (JoinQueryOperation) operation;
            return join.isCorrelated() ? lateralJoin(join) : join(join);
        } else if (operation instanceof SortQueryOperation) {
            return sort((SortQueryOperation) operation);
        } else if (operation instanceof SetQueryOperation) {
            return Select.verbatim(setOperation((SetQueryOperation) operation), columns);
        }
        throw unsupported(operation.getClass().getSimpleName());
    }

    private static TableException unsupported(String operation) {
        if (operation.contains("External") || operation.contains("DataStream")) {
            return DataStreamError.forCall("StreamTableEnvironment.fromDataStream()");
        }
        String what = operation.equals("TableSourceQueryOperation") ? "A legacy TableSource"
                : operation.matches("(Function|Partition)QueryOperation") ? "A process table function, or fromCall(),"
                : "The operation " + operation;
        return new TableException(what + " is not supported. Express it in SQL, or keep this job on Flink.");
    }

    /** The first input of an operation, as a SELECT that can take a clause with these expressions. */
    private Select input(QueryOperation operation, Select.Stage latest, List<ResolvedExpression> expressions) {
        Select select = select(operation.getChildren().get(0));
        return select.isAtMost(latest) && canInline(select, expressions) ? select : nest(select);
    }

    /** A computed column must not be evaluated twice, and SQL text needs the columns under their own names. */
    private static boolean canInline(Select select, List<ResolvedExpression> expressions) {
        return !contains(expressions, part -> SqlExpression.isInstance(part)
                || part instanceof FieldReferenceExpression
                        && select.computed.contains(((FieldReferenceExpression) part).getName()));
    }

    private static boolean contains(List<ResolvedExpression> expressions, Predicate<ResolvedExpression> test) {
        return expressions.stream().anyMatch(each -> test.test(each) || contains(each.getResolvedChildren(), test));
    }

    private Select nest(Select select) {
        return Select.from("(" + select.toSql() + "\n)", newAlias(), select.names);
    }

    private String newAlias() {
        return "`$" + aliases++ + "`";
    }

    private ExpressionWriter writer(Select input) {
        return new ExpressionWriter(names, input::column, this::write);
    }

    private Select values(List<List<String>> rows, ResolvedSchema schema) {
        List<String> nulls = schema.getColumnDataTypes().stream()
                .map(type -> Literals.write(null, type.getLogicalType()))
                .collect(Collectors.toList());
        String sql = Sql.list(rows.isEmpty() ? List.of(nulls) : rows, row -> "ROW(" + String.join(", ", row) + ")");
        Select select = Select.from("(VALUES " + sql + ")", newAlias(), schema.getColumnNames());
        select.from += " (" + Sql.list(select.names, Sql::name) + ")";
        if (rows.isEmpty()) {
            select.conditions.add("FALSE");
            select.stage = Select.Stage.WHERE;
        }
        return select;
    }

    private Select project(ProjectQueryOperation operation) {
        List<ResolvedExpression> items =
                operation.getProjectList().stream().map(ExpressionWriter::withoutAlias).collect(Collectors.toList());
        // A column that only passes through, once, may be a computed one.
        Set<ResolvedExpression> passed = new HashSet<>();
        List<ResolvedExpression> evaluated = items.stream()
                .filter(item -> !(item instanceof FieldReferenceExpression && passed.add(item)))
                .collect(Collectors.toList());
        boolean hasOver = contains(items, part -> ExpressionWriter.isCall(part, BuiltInFunctionDefinitions.OVER));
        Select select = input(operation, hasOver ? Select.Stage.WHERE : Select.Stage.ORDER, evaluated);

        List<String> newNames = operation.getResolvedSchema().getColumnNames();
        Set<String> computed = new HashSet<>();
        for (int i = 0; i < items.size(); i++) {
            if (!(items.get(i) instanceof FieldReferenceExpression && canInline(select, items.subList(i, i + 1)))) {
                computed.add(newNames.get(i));
            }
        }
        select.columns = items.stream().map(writer(select)::write).collect(Collectors.toList());
        select.names = newNames;
        select.computed = computed;
        select.stage = hasOver ? Select.Stage.COMPLETE : select.stage;
        return select;
    }

    private Select filter(Select select, ResolvedExpression condition) {
        select.conditions.add(writer(select).write(condition));
        select.stage = Select.Stage.WHERE;
        return select;
    }

    /** Group windows become GROUP BY TUMBLE and so on. Unlike window TVFs, these have the Table API's semantics. */
    private Select aggregate(QueryOperation operation, List<ResolvedExpression> keys,
            List<ResolvedExpression> aggregates, WindowAggregateQueryOperation window) {
        List<ResolvedExpression> items = new ArrayList<>(keys);
        items.addAll(aggregates);
        if (contains(items, part -> ApiExpressionUtils.isFunctionOfKind(part, FunctionKind.TABLE_AGGREGATE))) {
            throw new TableException("flatAggregate() is not supported. For a top-N, use ROW_NUMBER() in SQL. Or run"
                    + " the program on Flink with `streamkeeper run --engine flink`.");
        }
        List<ResolvedExpression> used = new ArrayList<>(items);
        if (window != null) {
            used.add(window.getGroupWindow().getTimeAttribute());
        }
        Select select = input(operation, Select.Stage.WHERE, used);
        ExpressionWriter writer = writer(select);
        List<String> columns = items.stream().map(writer::write).collect(Collectors.toList());
        List<String> groups = new ArrayList<>(columns.subList(0, keys.size()));
        if (window != null) {
            GroupWindowCall call = new GroupWindowCall(window.getGroupWindow(), writer);
            groups.add(call.grouping());
            window.getWindowPropertiesExpressions().forEach(property -> columns.add(call.property(property)));
        }
        select.columns = columns;
        select.names = operation.getResolvedSchema().getColumnNames();
        select.computed = new HashSet<>(select.names);
        select.tail = groups.isEmpty() ? "" : "\nGROUP BY " + String.join(", ", groups);
        select.stage = Select.Stage.COMPLETE;
        return select;
    }

    /** An input of a join. Its columns must be plain, because an outer join pads them with NULL. */
    private Select joinInput(QueryOperation operation, Select.Stage latest, List<ResolvedExpression> expressions) {
        Select select = select(operation);
        boolean isPlain = select.isAtMost(latest) && select.computed.isEmpty() && canInline(select, expressions);
        return isPlain ? select : nest(select);
    }

    private Select join(JoinQueryOperation operation) {
        List<ResolvedExpression> condition = List.of(operation.getCondition());
        Select left = joinInput(operation.getChildren().get(0), Select.Stage.JOIN, condition);
        Select right = joinInput(operation.getChildren().get(1), Select.Stage.TABLE, condition);
        return join(left, right, operation);
    }

    /** The right side is a table function. Its class has different names in Flink 1.20 and 2. */
    @SuppressWarnings("unchecked")
    private Select lateralJoin(JoinQueryOperation operation) {
        QueryOperation function = operation.getChildren().get(1);
        List<ResolvedExpression> args = (List<ResolvedExpression>) Reflection.call(function, "getArguments");
        CallExpression call = ((ContextResolvedFunction) Reflection.call(function, "getResolvedFunction"))
                .toCallExpression(args, function.getResolvedSchema().toPhysicalRowDataType());
        Select left = joinInput(
                operation.getChildren().get(0), Select.Stage.JOIN, List.of(call, operation.getCondition()));
        String table = "LATERAL TABLE(" + writer(left).write(call) + ")";
        Select right = Select.from(table, newAlias(), function.getResolvedSchema().getColumnNames());
        right.from += " (" + Sql.list(right.names, Sql::name) + ")";
        return join(left, right, operation);
    }

    private Select join(Select left, Select right, JoinQueryOperation operation) {
        left.names = operation.getResolvedSchema().getColumnNames();
        left.columns.addAll(right.columns);
        left.stage = Select.Stage.JOIN;
        String type = operation.getJoinType().name().replace('_', ' ');
        left.from += "\n" + type + " JOIN " + right.from + " ON " + writer(left).write(operation.getCondition());
        return left;
    }

    private Select sort(SortQueryOperation operation) {
        Select select = input(operation, Select.Stage.WHERE, operation.getOrder());
        ExpressionWriter writer = writer(select);
        // Unlike SQL, the Table API treats NULL as the largest value.
        String order = Sql.list(operation.getOrder(), key -> writer.write(key.getResolvedChildren().get(0))
                + (ExpressionWriter.isCall(key, BuiltInFunctionDefinitions.ORDER_DESC)
                        ? " DESC NULLS FIRST"
                        : " ASC NULLS LAST"));
        select.tail = (order.isEmpty() ? "" : "\nORDER BY " + order)
                + (operation.getOffset() > 0 ? "\nOFFSET " + operation.getOffset() + " ROWS" : "")
                + (operation.getFetch() >= 0 ? "\nFETCH NEXT " + operation.getFetch() + " ROWS ONLY" : "");
        select.stage = Select.Stage.ORDER;
        return select;
    }

    private String setOperation(SetQueryOperation operation) {
        QueryOperation left = operation.getChildren().get(0);
        // A chain of one operator needs no parentheses, so a long one does not nest.
        boolean isChain = left instanceof SetQueryOperation
                && operator((SetQueryOperation) left).equals(operator(operation));
        String first = isChain ? write(left) : "(" + write(left) + "\n)";
        return first + "\n" + operator(operation) + "\n(" + write(operation.getChildren().get(1)) + "\n)";
    }

    private static String operator(SetQueryOperation operation) {
        return operation.getType().name().replace("MINUS", "EXCEPT") + (operation.isAll() ? " ALL" : "");
    }
}
