package io.streamkeeper.planner.catalog;

import io.streamkeeper.planner.client.Connection;
import io.streamkeeper.planner.sql.Reflection;
import io.streamkeeper.planner.sql.Sql;
import io.streamkeeper.planner.sql.SqlTypes;
import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.Base64;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.jar.JarEntry;
import java.util.jar.JarOutputStream;
import java.util.stream.Collectors;
import org.apache.flink.shaded.jackson2.com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.flink.table.api.TableException;
import org.apache.flink.table.catalog.DataTypeFactory;
import org.apache.flink.table.functions.FunctionDefinition;
import org.apache.flink.table.functions.FunctionKind;
import org.apache.flink.table.functions.TemporalTableFunction;
import org.apache.flink.table.functions.UserDefinedFunction;
import org.apache.flink.table.functions.UserDefinedFunctionHelper;
import org.apache.flink.table.functions.python.PythonFunction;
import org.apache.flink.table.functions.python.PythonFunctionKind;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.inference.TypeInference;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.util.InstantiationUtil;

/**
 * Writes function instances to files that travel with the job: a JAR with a serialized Java object, or a module with a
 * Python pickle.
 *
 * <p>A file's name is part of the function's identity, and thus of operator uids. It depends only on the function's
 * name and on how many had that name before, so that the next run of the program can restore a savepoint.
 */
final class FunctionFiles {
    private static final String PYTHON_SUPPORT = "streamkeeper_pickles.py";
    private static final Map<String, Integer> COUNTS = new HashMap<>();
    private static Path pythonDirectory;

    private FunctionFiles() {}

    /** The directory with the Python modules, once there is one. */
    static synchronized Optional<Path> pythonDirectory() {
        return Optional.ofNullable(pythonDirectory);
    }

    /**
     * The part of CREATE FUNCTION after the name. {@code rowFields} is null, unless a Python function takes its
     * arguments as one row with these fields.
     */
    static synchronized String definition(
            String name, FunctionDefinition definition, List<String> rowFields, DataTypeFactory types) {
        UserDefinedFunction function = unwrap(definition);
        if (!(function instanceof PythonFunction) && UserDefinedFunctionHelper.isClassNameSerializable(function)) {
            return " AS " + Sql.string(function.getClass().getName());
        }
        String stem = name.replaceAll("[^A-Za-z0-9]", "_").toLowerCase(Locale.ROOT);
        String file = "streamkeeper_udf_" + stem + "_" + COUNTS.merge(stem, 1, Integer::sum);
        try {
            return function instanceof PythonFunction ? python(file, function, rowFields, types) : java(file, function);
        } catch (IOException e) {
            throw new TableException("Cannot serialize the function " + name + ".", e);
        }
    }

    private static UserDefinedFunction unwrap(FunctionDefinition definition) {
        if (definition instanceof TemporalTableFunction) {
            throw new TableException("Temporal table functions are not supported. Join with FOR SYSTEM_TIME AS OF.");
        }
        if (definition instanceof UserDefinedFunction) {
            return (UserDefinedFunction) definition;
        }
        // The deprecated registerFunction() wraps the instance, for example in a ScalarFunctionDefinition.
        String getter = "get" + definition.getClass().getSimpleName().replaceFirst("Definition$", "");
        if (!Reflection.hasMethod(definition, getter)) {
            throw new TableException("The function " + definition + " is not one of Flink's user-defined functions.");
        }
        return unwrap((FunctionDefinition) Reflection.call(definition, getter));
    }

    private static String java(String file, UserDefinedFunction function) throws IOException {
        Path path = Connection.temporaryDirectory().resolve(file + ".jar");
        try (JarOutputStream jar = new JarOutputStream(Files.newOutputStream(path))) {
            JarEntry entry = new JarEntry("META-INF/streamkeeper/functions/" + file);
            // Equal instances make equal files, which a cluster stores once.
            entry.setTime(0);
            jar.putNextEntry(entry);
            jar.write(InstantiationUtil.serializeObject(function));
        }
        String target = function.getClass().getName() + "#" + file;
        return " AS " + Sql.string(target) + " USING JAR " + Sql.string(path.toString());
    }

    private static String python(String module, UserDefinedFunction function, List<String> rowFields,
            DataTypeFactory types) throws IOException {
        if (!List.of(FunctionKind.SCALAR, FunctionKind.TABLE, FunctionKind.AGGREGATE).contains(function.getKind())) {
            throw new TableException("Python functions of the kind " + function.getKind() + " are not supported."
                    + " Run the program on Flink with `streamkeeper run --engine flink`.");
        }
        if (pythonDirectory == null) {
            Path directory = Files.createDirectory(Connection.temporaryDirectory().resolve("functions"));
            try (InputStream support = FunctionFiles.class.getResourceAsStream(PYTHON_SUPPORT)) {
                Files.copy(support, directory.resolve(PYTHON_SUPPORT));
            }
            pythonDirectory = directory;
        }
        PythonFunction python = (PythonFunction) function;
        TypeInference inference = function.getTypeInference(types);
        // PyFlink's functions declare their result type, so it does not depend on a call.
        LogicalType result = inference.getOutputTypeStrategy().inferType(null).orElseThrow().getLogicalType();
        DataType[] inputs = rowFields == null ? Reflection.field(function, "inputTypes") : null;
        Map<String, Object> description = new LinkedHashMap<>();
        description.put("kind", function.getKind().name());
        description.put("is_pandas", python.getPythonFunctionKind() == PythonFunctionKind.PANDAS);
        description.put("is_deterministic", function.isDeterministic());
        description.put("result_type", SqlTypes.forCast(result));
        description.put("input_types", inputs == null ? null : Arrays.stream(inputs)
                .map(type -> SqlTypes.forCast(type.getLogicalType()))
                .collect(Collectors.toList()));
        description.put("row_fields", rowFields);
        description.put("pickled", python.getSerializedPythonFunction());
        // Base64 needs no escaping in a Python string.
        String encoded = Base64.getEncoder().encodeToString(new ObjectMapper().writeValueAsBytes(description));
        String source = "import streamkeeper_pickles\n\nfunction = streamkeeper_pickles.load(\"" + encoded + "\")\n";
        Files.writeString(pythonDirectory.resolve(module + ".py"), source);
        return " AS " + Sql.string(module + ".function") + " LANGUAGE PYTHON";
    }
}
