package io.streamkeeper.planner.catalog;

import io.streamkeeper.planner.client.Connection;
import io.streamkeeper.planner.client.Session;
import io.streamkeeper.planner.sql.NameResolver;
import io.streamkeeper.planner.sql.QueryWriter;
import io.streamkeeper.planner.sql.Reflection;
import io.streamkeeper.planner.sql.Sql;
import io.streamkeeper.planner.sql.SqlQuery;
import io.streamkeeper.planner.sql.TableWriter;
import java.util.ArrayList;
import java.util.IdentityHashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Supplier;
import org.apache.flink.shaded.jackson2.com.fasterxml.jackson.databind.JsonNode;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.api.TableException;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.Catalog;
import org.apache.flink.table.catalog.CatalogBaseTable;
import org.apache.flink.table.catalog.CatalogManager;
import org.apache.flink.table.catalog.CatalogTable;
import org.apache.flink.table.catalog.CatalogView;
import org.apache.flink.table.catalog.ContextResolvedTable;
import org.apache.flink.table.catalog.GenericInMemoryCatalog;
import org.apache.flink.table.catalog.ObjectIdentifier;
import org.apache.flink.table.catalog.QueryOperationCatalogView;
import org.apache.flink.table.catalog.ResolvedCatalogBaseTable;
import org.apache.flink.table.catalog.ResolvedCatalogTable;
import org.apache.flink.table.catalog.ResolvedCatalogView;
import org.apache.flink.table.catalog.ResolvedSchema;
import org.apache.flink.table.delegation.PlannerFactory;
import org.apache.flink.table.expressions.CallExpression;
import org.apache.flink.table.operations.QueryOperation;

/**
 * Keeps a table environment and its SQL session consistent. Every statement goes through this class.
 *
 * <p>The session owns the catalogs. Flink sees them through {@link RemoteCatalog}, which also forwards the changes
 * that the program makes through the API. State that Flink changes without a notification (settings, functions and the
 * current database) is sent before each statement. The effects of a SQL statement are copied back after it.
 */
public final class CatalogMirror implements NameResolver {
    /** The prefix of the objects that stand for anonymous ones. Listings omit them. */
    static final String ANONYMOUS = "$anonymous_";
    private static final String DEFAULT_CATALOG = "default_catalog";

    private final Session session = new Session();
    private final CatalogManager manager;
    private final Map<String, Catalog> catalogs;
    private final Map<ObjectIdentifier, CatalogBaseTable> temporaryTables;
    private final Supplier<Map<String, String>> settings;
    private final FunctionMirror functions;
    private final ViewSnapshots views = new ViewSnapshots(this);
    private final Map<ContextResolvedTable, String> anonymousTables = new IdentityHashMap<>();
    private int anonymousObjects;
    private String sessionDatabase = quote(DEFAULT_CATALOG, "default_database");

    public CatalogMirror(PlannerFactory.Context context, Supplier<Map<String, String>> settings) {
        this.settings = settings;
        manager = context.getCatalogManager();
        catalogs = Reflection.field(manager, "catalogs");
        temporaryTables = Reflection.field(manager, "temporaryTables");
        functions = new FunctionMirror(context.getFunctionCatalog(), manager, session);
        adoptCatalogs();
    }

    /** An identifier from a JSON array of its three parts. */
    public static ObjectIdentifier identifier(JsonNode path) {
        if (!path.isArray()) {
            throw new ValidationException("A name can have at most three parts: catalog, database and object.");
        }
        return ObjectIdentifier.of(path.get(0).asText(), path.get(1).asText(), path.get(2).asText());
    }

    static String quote(String catalog, String database) {
        return Sql.name(catalog) + "." + Sql.name(database);
    }

    public JsonNode parse(String sql) {
        return flushed().parse(sql);
    }

    public JsonNode plan(String query) {
        return flushed().plan(query);
    }

    /** Validates a query, and derives its schema. */
    public SqlQuery query(String sql) {
        ResolvedSchema schema = Schemas.fromDescription(flushed().describe(sql));
        return new SqlQuery(sql, schema, sessionDatabase, views.droppedCount());
    }

    /** Executes a statement of the program, and mirrors its effects. */
    public JsonNode execute(String sql) {
        JsonNode response = flushed().execute(sql);
        JsonNode state = response.get("catalog");
        followCatalogs(Connection.toList(state.get("catalogs")), Connection.toList(state.get("current")));
        JsonNode effect = state.get("effect");
        if (effect.has("table")) {
            followTable(identifier(effect.get("table")), effect.get("temporary").asBoolean());
        } else if (effect.has("function")) {
            functions.follow(effect);
        }
        for (Iterator<JsonNode> rows = response.path("rows").iterator(); rows.hasNext();) {
            if (rows.next().path(0).asText().startsWith(ANONYMOUS)) {
                rows.remove();
            }
        }
        return response;
    }

    /** Executes a statement on behalf of Flink, which tracks the effect itself. */
    JsonNode forward(String sql) {
        return flushed().execute(sql);
    }

    /** The first column of a SHOW statement. */
    List<String> list(String show) {
        List<String> names = new ArrayList<>();
        session.execute(show).path("rows").forEach(row -> names.add(row.get(0).asText()));
        names.removeIf(name -> name.startsWith(ANONYMOUS));
        return names;
    }

    /** A table or view as the session has it. */
    Optional<ResolvedCatalogBaseTable<?>> lookup(ObjectIdentifier identifier) {
        return session.table(identifier).map(table -> {
            JsonNode description = forward("DESCRIBE " + identifier.asSerializableString()).get("rows");
            ResolvedSchema resolved = Schemas.fromDescription(description);
            Schema schema = Schema.newBuilder().fromResolvedSchema(resolved).build();
            String comment = table.get("comment").textValue();
            if (table.has("query")) {
                String query = table.get("query").asText();
                return new ResolvedCatalogView(CatalogView.of(schema, comment, query, query, Map.of()), resolved);
            }
            CatalogTable origin = CatalogTable.newBuilder()
                    .schema(schema)
                    .comment(comment)
                    .partitionKeys(Connection.toList(table.get("partitionKeys")))
                    .options(Connection.toMap(table.get("options")))
                    .build();
            return new ResolvedCatalogTable(origin, resolved);
        });
    }

    /** Creates a table or view that the program has defined through the API. */
    void create(ObjectIdentifier identifier, CatalogBaseTable table, boolean isTemporary, boolean ignoreIfExists) {
        ResolvedCatalogBaseTable<?> resolved = manager.resolveCatalogBaseTable(table);
        String head = (isTemporary ? "CREATE TEMPORARY " : "CREATE ") + resolved.getTableKind()
                + (ignoreIfExists ? " IF NOT EXISTS " : " ") + identifier.asSerializableString();
        if (resolved instanceof ResolvedCatalogTable) {
            forward(head + TableWriter.definition((ResolvedCatalogTable) resolved, this));
        } else if (resolved.getOrigin() instanceof QueryOperationCatalogView) {
            QueryOperation query = ((QueryOperationCatalogView) resolved.getOrigin()).getQueryOperation();
            String sql = new QueryWriter(this).write(query);
            forward(head + " AS " + sql);
            if (isTemporary) {
                views.created(identifier, query, sql);
            }
        } else if (resolved instanceof ResolvedCatalogView) {
            String columns = Sql.list(resolved.getResolvedSchema().getColumnNames(), Sql::name);
            forward(head + " (" + columns + ") AS " + ((ResolvedCatalogView) resolved).getExpandedQuery());
        } else {
            throw new TableException("A program cannot create a materialized table. Use `streamkeeper sql -m`.");
        }
    }

    /** Drops a temporary table or view that Flink is about to forget. */
    void dropTemporary(ObjectIdentifier identifier) {
        CatalogBaseTable table = temporaryTables.get(identifier);
        forward("DROP TEMPORARY " + table.getTableKind() + " " + identifier.asSerializableString());
        views.dropped(identifier, table);
    }

    @Override
    public String tableName(ContextResolvedTable table) {
        if (!table.isAnonymous()) {
            return table.getIdentifier().asSerializableString();
        }
        if (!anonymousTables.containsKey(table)) {
            ObjectIdentifier identifier = newAnonymousIdentifier();
            create(identifier, table.getResolvedTable(), true, false);
            anonymousTables.put(table, identifier.asSerializableString());
        }
        return anonymousTables.get(table);
    }

    @Override
    public String functionName(CallExpression call) {
        return Sql.name(functions.nameOf(call));
    }

    @Override
    public String queryText(SqlQuery query) {
        String sql = views.withDroppedViews(query);
        flushed();
        if (query.database.equals(sessionDatabase)) {
            return sql;
        }
        // A view resolves its names in the database that was current when it was created.
        String view = newAnonymousIdentifier().asSerializableString();
        use(query.database);
        session.execute("CREATE TEMPORARY VIEW " + view + " AS " + sql);
        return "SELECT * FROM " + view;
    }

    boolean isTemporary(ObjectIdentifier identifier) {
        return temporaryTables.containsKey(identifier);
    }

    FunctionMirror functions() {
        return functions;
    }

    private ObjectIdentifier newAnonymousIdentifier() {
        return ObjectIdentifier.of(DEFAULT_CATALOG, "default_database", ANONYMOUS + anonymousObjects++);
    }

    /** Sends the state that Flink changes without a notification. */
    private Session flushed() {
        adoptCatalogs();
        if (manager.getCurrentCatalog() != null && manager.getCurrentDatabase() != null) {
            use(quote(manager.getCurrentCatalog(), manager.getCurrentDatabase()));
        }
        functions.flush();
        configure();
        return session;
    }

    private void configure() {
        Map<String, String> all = settings.get();
        FunctionFiles.pythonDirectory()
                .ifPresent(files -> all.merge("python.files", files.toString(), (own, ours) -> own + "," + ours));
        session.configure(all);
    }

    private void use(String database) {
        if (!database.equals(sessionDatabase)) {
            session.execute("USE " + database);
            sessionDatabase = database;
        }
    }

    /** Creates the catalogs that the program has registered through the API, and replaces their objects. */
    public void adoptCatalogs() {
        for (String name : List.copyOf(catalogs.keySet())) {
            Catalog catalog = catalogs.get(name);
            if (catalog instanceof RemoteCatalog) {
                continue;
            }
            boolean isInMemory = catalog.getClass() == GenericInMemoryCatalog.class;
            Map<String, String> options = isInMemory
                    ? Map.of("type", "generic_in_memory", "default-database", catalog.getDefaultDatabase())
                    : manager.getCatalogDescriptor(name)
                            .orElseThrow(() -> unsupportedCatalog(name, catalog))
                            .getConfiguration()
                            .toMap();
            if (!isInMemory) {
                // The catalog's factory may be in one of the program's JARs.
                configure();
            }
            if (!name.equals(DEFAULT_CATALOG)) {
                session.execute("CREATE CATALOG " + Sql.name(name) + Sql.options(options));
            }
            RemoteCatalog remote = new RemoteCatalog(name, catalog.getDefaultDatabase(), this);
            catalogs.put(name, remote);
            if (isInMemory) {
                remote.copyFrom(catalog, session);
            }
            catalog.close();
        }
    }

    private static TableException unsupportedCatalog(String name, Catalog catalog) {
        return new TableException(String.format(
                "The catalog `%s` is a %s, which Streamkeeper cannot use. Create it with CREATE CATALOG instead:"
                        + " the types generic_in_memory, jdbc and iceberg are built in, and a JAR can add others.",
                name, catalog.getClass().getName()));
    }

    private void followCatalogs(List<String> names, List<String> current) {
        catalogs.keySet().retainAll(names);
        for (String name : names) {
            if (!catalogs.containsKey(name)) {
                // Only the session knows a catalog's default database.
                JsonNode entered = session.execute("USE CATALOG " + Sql.name(name)).at("/catalog/current");
                catalogs.put(name, new RemoteCatalog(name, entered.get(1).asText(), this));
                session.execute("USE " + quote(current.get(0), current.get(1)));
            }
        }
        if (!quote(current.get(0), current.get(1)).equals(sessionDatabase)) {
            sessionDatabase = quote(current.get(0), current.get(1));
            manager.setCurrentCatalog(current.get(0));
            manager.setCurrentDatabase(current.get(1));
        }
    }

    /** Flink tracks temporary objects itself, so those that SQL creates or drops are copied. */
    private void followTable(ObjectIdentifier identifier, boolean isTemporary) {
        if (isTemporary) {
            lookup(identifier).ifPresent(table -> temporaryTables.put(identifier, table));
        } else if (temporaryTables.containsKey(identifier)) {
            views.dropped(identifier, temporaryTables.remove(identifier));
        }
    }
}
