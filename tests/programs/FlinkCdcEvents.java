import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Collectors;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SinkWriter;
import org.apache.flink.cdc.cli.parser.YamlPipelineDefinitionParser;
import org.apache.flink.cdc.common.configuration.ConfigOption;
import org.apache.flink.cdc.common.configuration.Configuration;
import org.apache.flink.cdc.common.event.CreateTableEvent;
import org.apache.flink.cdc.common.event.DataChangeEvent;
import org.apache.flink.cdc.common.event.Event;
import org.apache.flink.cdc.common.event.SchemaChangeEvent;
import org.apache.flink.cdc.common.event.TableId;
import org.apache.flink.cdc.common.factories.DataSinkFactory;
import org.apache.flink.cdc.common.schema.Schema;
import org.apache.flink.cdc.common.sink.DataSink;
import org.apache.flink.cdc.common.sink.EventSinkProvider;
import org.apache.flink.cdc.common.sink.FlinkSinkProvider;
import org.apache.flink.cdc.common.sink.MetadataApplier;
import org.apache.flink.cdc.common.utils.SchemaUtils;
import org.apache.flink.cdc.composer.PipelineComposer;
import org.apache.flink.cdc.composer.flink.FlinkPipelineComposer;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Runs bounded pipeline files on Flink CDC, into a sink of type `events` that prints each row. */
public class FlinkCdcEvents implements DataSinkFactory, DataSink {
    public String identifier() {
        return "events";
    }

    public Set<ConfigOption<?>> requiredOptions() {
        return Set.of();
    }

    public Set<ConfigOption<?>> optionalOptions() {
        return Set.of();
    }

    public DataSink createDataSink(Context context) {
        return this;
    }

    public EventSinkProvider getEventSinkProvider() {
        return FlinkSinkProvider.of(new PrintSink());
    }

    public MetadataApplier getMetadataApplier() {
        return change -> {};
    }

    static class PrintSink implements Sink<Event> {
        public SinkWriter<Event> createWriter(InitContext context) {
            return new Printer();
        }
    }

    static class Printer implements SinkWriter<Event> {
        private final Map<TableId, Schema> schemas = new HashMap<>();

        public void write(Event event, SinkWriter.Context context) {
            if (event instanceof CreateTableEvent created) {
                schemas.put(created.tableId(), created.getSchema());
            } else if (event instanceof SchemaChangeEvent change) {
                schemas.compute(change.tableId(), (id, schema) -> SchemaUtils.applySchemaChangeEvent(schema, change));
            } else if (event instanceof DataChangeEvent row) {
                Schema schema = schemas.get(row.tableId());
                List<String> values = SchemaUtils.createFieldGetters(schema).stream()
                        .map(getter -> String.valueOf(getter.getFieldOrNull(row.after()))).collect(Collectors.toList());
                System.out.println(String.join("\t", "ROW", row.tableId().toString(), String.join(",", schema.primaryKeys()),
                        String.join(",", schema.getColumnNames()), String.join("\t", values)));
            }
        }

        public void flush(boolean isEnd) {}

        public void close() {}
    }

    public static void main(String[] files) {
        var settings = org.apache.flink.configuration.Configuration.fromMap(Map.of(
                "execution.checkpointing.interval", "200 ms", "restart-strategy.type", "none", "rest.bind-address", "127.0.0.1",
                "jobmanager.bind-host", "127.0.0.1", "taskmanager.bind-host", "127.0.0.1"));
        var constructor = FlinkPipelineComposer.class.getDeclaredConstructors()[0];
        constructor.setAccessible(true);

        for (String file : files) {
            System.out.println("CASE\t" + file);
            try {
                var definition = new YamlPipelineDefinitionParser().parse(Path.of(file), new Configuration());
                var environment = StreamExecutionEnvironment.getExecutionEnvironment(settings);
                ((PipelineComposer) constructor.newInstance(environment, true)).compose(definition).execute();
            } catch (Throwable error) {
                while (error.getCause() != null) {
                    error = error.getCause();
                }
                System.out.println("ERROR\t" + error);
            }
        }
        System.exit(0);
    }
}
