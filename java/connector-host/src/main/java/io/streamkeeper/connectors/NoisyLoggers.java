package io.streamkeeper.connectors;

import java.util.List;

/** Mutes the loggers of libraries that warn of harmless conditions for each table or file that they open. */
final class NoisyLoggers {
    private static final List<String> CLASSES = List.of(
            // Warns that there is no Hadoop configuration.
            "org.apache.paimon.utils.HadoopUtils",
            // Prints a stack trace, because Paimon 1.2 does not implement vectored reads.
            "org.apache.paimon.shade.org.apache.parquet.hadoop.ParquetFileReader");

    private NoisyLoggers() {}

    /** Has no effect if the user has chosen another level than the default, or another logging library. */
    static void mute(ClassLoader userClasses) throws ReflectiveOperationException {
        String configurator = "org.apache.logging.log4j.core.config.Configurator";
        if (!"WARN".equals(System.getProperty("log4j2.level"))
                || !hasClass(NoisyLoggers.class.getClassLoader(), configurator)) {
            return;
        }

        for (String name : CLASSES) {
            if (hasClass(userClasses, name)) {
                Class<?> level = Class.forName("org.apache.logging.log4j.Level");
                Class.forName(configurator).getMethod("setLevel", String.class, level)
                        .invoke(null, name, level.getField("ERROR").get(null));
            }
        }
    }

    private static boolean hasClass(ClassLoader loader, String name) {
        return loader.getResource(name.replace('.', '/') + ".class") != null;
    }
}
