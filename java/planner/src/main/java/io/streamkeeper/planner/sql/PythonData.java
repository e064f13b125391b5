package io.streamkeeper.planner.sql;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.channels.Channels;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.apache.flink.api.common.io.InputFormat;
import org.apache.flink.api.common.python.PythonBridgeUtils;
import org.apache.flink.api.python.shaded.org.apache.arrow.memory.BufferAllocator;
import org.apache.flink.api.python.shaded.org.apache.arrow.vector.VectorLoader;
import org.apache.flink.api.python.shaded.org.apache.arrow.vector.VectorSchemaRoot;
import org.apache.flink.api.python.shaded.org.apache.arrow.vector.ipc.ReadChannel;
import org.apache.flink.api.python.shaded.org.apache.arrow.vector.ipc.message.ArrowRecordBatch;
import org.apache.flink.api.python.shaded.org.apache.arrow.vector.ipc.message.MessageSerializer;
import org.apache.flink.core.io.InputSplit;
import org.apache.flink.table.api.TableException;
import org.apache.flink.table.catalog.CatalogBaseTable;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.operations.QueryOperation;
import org.apache.flink.table.operations.SourceQueryOperation;
import org.apache.flink.table.runtime.arrow.ArrowReader;
import org.apache.flink.table.runtime.arrow.ArrowUtils;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.table.utils.python.PythonTableUtils;

/** Reads the rows of PyFlink's {@code from_elements} and {@code from_pandas}, so that they can become VALUES. */
final class PythonData {
    private PythonData() {}

    /** The rows as SQL literals, if the operation is such a source. */
    static Optional<List<List<String>>> rows(QueryOperation operation) {
        Map<String, String> options = connectorOptions(operation);
        String connector = options.getOrDefault("connector", "");
        try {
            if (connector.equals("python-input-format")) {
                return Optional.of(new Reader(operation).pickles(options));
            }
            if (connector.equals("python-arrow-source")) {
                // Flink 2 encodes the batches in an option.
                Object batches = Class.forName("org.apache.flink.table.runtime.arrow.ByteArrayUtils")
                        .getMethod("stringToTwoDimByteArray", String.class)
                        .invoke(null, options.get("data"));
                return Optional.of(new Reader(operation).arrow((byte[][]) batches));
            }
            if (Reflection.hasMethod(operation, "getTableSource")) {
                Object source = Reflection.call(operation, "getTableSource");
                if (source.getClass().getSimpleName().equals("ArrowTableSource")) {
                    return Optional.of(new Reader(operation).arrow(Reflection.field(source, "arrowData")));
                }
            }
            return Optional.empty();
        } catch (IOException e) {
            throw new TableException("Cannot read the rows that PyFlink has serialized.", e);
        } catch (ReflectiveOperationException e) {
            throw Reflection.unsupportedVersion("ByteArrayUtils", e);
        }
    }

    /** The options of the table that the operation scans. A view has none, and may throw if it is asked. */
    private static Map<String, String> connectorOptions(QueryOperation operation) {
        if (!(operation instanceof SourceQueryOperation)) {
            return Map.of();
        }
        CatalogBaseTable table = ((SourceQueryOperation) operation).getContextResolvedTable().getResolvedTable();
        return table.getTableKind() == CatalogBaseTable.TableKind.TABLE ? table.getOptions() : Map.of();
    }

    /** Uses classes of {@code flink-python}, which only PyFlink's JVM has. */
    private static final class Reader {
        private final DataType type;
        private final List<List<String>> rows = new ArrayList<>();

        Reader(QueryOperation operation) {
            type = operation.getResolvedSchema().toPhysicalRowDataType();
        }

        List<List<String>> pickles(Map<String, String> options) throws IOException {
            boolean isBatched = Boolean.parseBoolean(options.getOrDefault("batched", "true"));
            List<Object[]> objects = PythonBridgeUtils.readPythonObjects(options.get("file-path"), isBatched);
            read(PythonTableUtils.getInputFormat(objects, type));
            return rows;
        }

        private <S extends InputSplit> void read(InputFormat<RowData, S> format) throws IOException {
            format.open(format.createInputSplits(1)[0]);
            while (!format.reachedEnd()) {
                rows.add(Literals.fields(format.nextRecord(null), type.getLogicalType()));
            }
            format.close();
        }

        List<List<String>> arrow(byte[][] batches) throws IOException {
            ArrowUtils.checkArrowUsable();
            RowType rowType = (RowType) type.getLogicalType();
            BufferAllocator allocator = ArrowUtils.getRootAllocator();
            for (byte[] bytes : batches) {
                ReadChannel channel = new ReadChannel(Channels.newChannel(new ByteArrayInputStream(bytes)));
                try (VectorSchemaRoot root = VectorSchemaRoot.create(ArrowUtils.toArrowSchema(rowType), allocator);
                        ArrowRecordBatch batch = MessageSerializer.deserializeRecordBatch(channel, allocator)) {
                    new VectorLoader(root).load(batch);
                    ArrowReader reader = ArrowUtils.createArrowReader(root, rowType);
                    for (int row = 0; row < root.getRowCount(); row++) {
                        rows.add(Literals.fields(reader.read(row), rowType));
                    }
                }
            }
            return rows;
        }
    }
}
