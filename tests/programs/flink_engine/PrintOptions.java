import java.util.List;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.GlobalConfiguration;
import org.apache.flink.configuration.PipelineOptions;

/** Prints one line per configuration directory, with the structured options as Flink reads them. */
public final class PrintOptions {
    public static void main(String[] directories) {
        for (String directory : directories) {
            Configuration loaded = GlobalConfiguration.loadConfiguration(directory);
            System.out.println("options " + List.of(loaded.get(PipelineOptions.SERIALIZATION_CONFIG),
                loaded.get(PipelineOptions.CACHED_FILES), loaded.get(PipelineOptions.GLOBAL_JOB_PARAMETERS)));
        }
    }
}
