import java.io.File;
import java.io.InputStream;
import java.lang.reflect.Constructor;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.ByteBuffer;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import org.apache.flink.api.common.TaskInfo;
import org.apache.flink.api.common.TaskInfoImpl;
import org.apache.flink.api.common.functions.RuntimeContext;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.metrics.MetricGroup;
import org.apache.flink.metrics.groups.UnregisteredMetricsGroup;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.DataTypeFactory;
import org.apache.flink.table.functions.FunctionContext;
import org.apache.flink.table.functions.SpecializedFunction;
import org.apache.flink.table.functions.UserDefinedFunction;
import org.apache.flink.table.functions.UserDefinedFunctionHelper;
import org.apache.flink.util.InstantiationUtil;

/**
 * An instance of a UDF class. It is encoded as four lists of strings: its name and class; its jars; the keys and values of the job parameters;
 * and the options of {@link AsyncCalls}.
 */
final class Function {
    /** Functions of the same jars have the same classes, and so the same static fields. */
    private static final Map<String, ClassLoader> LOADERS = new HashMap<String, ClassLoader>();
    private static final int MAX_LOADERS = 100;

    final String name;
    final ClassLoader loader;
    final UserDefinedFunction instance;
    /** SCALAR, ASYNC_SCALAR, TABLE or AGGREGATE. */
    final String kind;
    final String[] asyncOptions;
    private final Map<String, String> parameters = new HashMap<String, String>();

    Function(ByteBuffer in) throws Exception {
        String[] names = Worker.texts(in), jars = Worker.texts(in), pairs = Worker.texts(in);
        asyncOptions = Worker.texts(in);
        for (int i = 0; i < pairs.length; i += 2) {
            parameters.put(pairs[i], pairs[i + 1]);
        }
        name = names[0];
        loader = loader(jars);
        Thread.currentThread().setContextClassLoader(loader);
        // `CLASS#NAME` is an instance with fields, which a Table API program has serialized into one of the jars.
        String[] target = names[1].split("#", 2);
        Class found;
        try {
            found = Class.forName(target[0], true, loader);
        } catch (ClassNotFoundException missing) {
            String where = jars.length == 0 ? "no jar was added" : "it is not in " + String.join(", ", (CharSequence[]) jars);
            throw new ValidationException("there is no class " + target[0] + ": " + where + ". Name its jar by ADD JAR or USING JAR");
        }
        if (!UserDefinedFunction.class.isAssignableFrom(found)) {
            throw new ValidationException(names[1] + " is none of Flink's ScalarFunction, TableFunction and AggregateFunction");
        }
        instance = target.length == 1 ? UserDefinedFunctionHelper.instantiateFunction(found) : deserialize(target[1]);
        kind = instance instanceof SpecializedFunction ? "SPECIALIZED" : instance.getKind().name();
        if (!kind.equals("SCALAR") && !kind.equals("ASYNC_SCALAR") && !kind.equals("TABLE") && !kind.equals("AGGREGATE")) {
            throw new ValidationException("functions of the kind " + kind + " are not supported yet; scalar, asynchronous scalar, table and aggregate functions are");
        }
    }

    private UserDefinedFunction deserialize(String instanceName) throws Exception {
        String resource = "META-INF/streamkeeper/functions/" + instanceName;
        InputStream serialized = loader.getResourceAsStream(resource);
        if (serialized == null) {
            throw new ValidationException("none of the function's jars contains its serialized instance " + resource);
        }
        try {
            return (UserDefinedFunction) InstantiationUtil.deserializeObject(serialized, loader);
        } finally {
            serialized.close();
        }
    }

    /** A jar that was built again is read again. */
    private static ClassLoader loader(String[] jars) throws Exception {
        URL[] urls = new URL[jars.length];
        StringBuilder versions = new StringBuilder(Arrays.toString(jars));
        for (int i = 0; i < jars.length; i++) {
            File jar = new File(jars[i]);
            if (!jar.canRead()) {
                throw new ValidationException("the jar " + jar + " cannot be read; on a cluster, all hosts need it at that place");
            }
            urls[i] = jar.toURI().toURL();
            versions.append(" ").append(jar.lastModified());
        }
        ClassLoader loader = (ClassLoader) LOADERS.get(versions.toString());
        if (loader == null) {
            if (LOADERS.size() >= MAX_LOADERS) {
                LOADERS.clear();
            }
            loader = new JarsFirst(urls);
            LOADERS.put(versions.toString(), loader);
        }
        return loader;
    }

    String described() {
        return kind + "\n" + instance.isDeterministic();
    }

    /** Flink's own, which is not public. */
    DataTypeFactory types() throws Exception {
        Constructor factory = Class.forName("org.apache.flink.table.catalog.DataTypeFactoryImpl").getDeclaredConstructors()[0];
        factory.setAccessible(true);
        return (DataTypeFactory) factory.newInstance(new Object[] {loader, new Configuration(), null});
    }

    void open() throws Exception {
        instance.open(new Context(loader, parameters));
    }

    private static final class Context extends FunctionContext {
        private final ClassLoader loader;
        private final Map<String, String> parameters;

        Context(ClassLoader loader, Map<String, String> parameters) {
            super((RuntimeContext) null);
            this.loader = loader;
            this.parameters = parameters;
        }

        public TaskInfo getTaskInfo() {
            String[] task = Worker.task;
            int subtask = Integer.parseInt(task[0]), parallelism = Integer.parseInt(task[1]), attempt = Integer.parseInt(task[3]);
            return new TaskInfoImpl(task[4], Math.max(parallelism, Integer.parseInt(task[2])), subtask, parallelism, attempt);
        }

        public Set getExternalResourceInfos(String resource) {
            return Collections.emptySet();
        }

        public MetricGroup getMetricGroup() {
            return new UnregisteredMetricsGroup();
        }

        public String getJobParameter(String key, String otherwise) {
            return (String) parameters.getOrDefault(key, otherwise);
        }

        public ClassLoader getUserCodeClassLoader() {
            return loader;
        }
    }

    /** As in Flink, the libraries in a user's jar come before those of Flink, but for what both must agree on. */
    private static final class JarsFirst extends URLClassLoader {
        private static final String[] SHARED = {
            "java.", "scala.", "org.apache.flink.", "com.esotericsoftware.kryo", "javax.annotation.", "javax.xml", "org.xml", "org.w3c",
            "org.slf4j", "org.apache.log4j", "org.apache.logging", "org.apache.commons.logging", "ch.qos.logback"
        };

        JarsFirst(URL[] jars) {
            super(jars, ClassLoader.getSystemClassLoader());
        }

        protected synchronized Class loadClass(String name, boolean resolve) throws ClassNotFoundException {
            boolean isOwn = findLoadedClass(name) == null && findResource(name.replace('.', '/') + ".class") != null;
            for (String prefix : SHARED) {
                isOwn = isOwn && !name.startsWith(prefix);
            }
            return isOwn ? findClass(name) : super.loadClass(name, resolve);
        }
    }
}
