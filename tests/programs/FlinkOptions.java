import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.Collections;
import java.util.Set;
import java.util.TreeSet;
import java.util.jar.JarEntry;
import java.util.jar.JarFile;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.FallbackKey;

/** FlinkOptions JAR...: prints a line for each of Flink's options in these JARs, with its key and then its fallback keys. */
public final class FlinkOptions {
    public static void main(String[] jars) throws Exception {
        Set<String> lines = new TreeSet<>();
        for (String path : jars) {
            try (JarFile jar = new JarFile(path)) {
                for (JarEntry entry : Collections.list(jar.entries())) {
                    String name = entry.getName();
                    if (name.matches("org/apache/flink/(configuration|python|table/api/config)/\\w+Options(\\$\\w+)?\\.class")) {
                        addOptions(Class.forName(name.replace(".class", "").replace('/', '.')), lines);
                    }
                }
            }
        }
        lines.forEach(System.out::println);
    }

    private static void addOptions(Class<?> holder, Set<String> lines) throws IllegalAccessException {
        for (Field field : holder.getFields()) {
            if (field.getType() == ConfigOption.class && Modifier.isStatic(field.getModifiers())) {
                ConfigOption<?> option = (ConfigOption<?>) field.get(null);
                StringBuilder line = new StringBuilder(option.key());
                for (FallbackKey fallback : option.fallbackKeys()) {
                    line.append(' ').append(fallback.getKey());
                }
                lines.add(line.toString());
            }
        }
    }
}
