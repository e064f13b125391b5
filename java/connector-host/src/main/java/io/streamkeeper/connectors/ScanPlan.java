package io.streamkeeper.connectors;

import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.SourceSplit;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.connector.ParallelismProvider;
import org.apache.flink.table.connector.source.DataStreamScanProvider;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.connector.source.InputFormatProvider;
import org.apache.flink.table.connector.source.ScanTableSource;
import org.apache.flink.table.connector.source.SourceProvider;
import org.apache.flink.table.runtime.connector.source.ScanRuntimeProviderContext;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.types.RowKind;

/** The FLIP-27 source of a table, for the columns that a query reads. */
final class ScanPlan {
    /** The provider of a source function, in Flink 2 and in Flink 1. */
    private static final List<String> FUNCTION_PROVIDERS = List.of(
            "org.apache.flink.legacy.table.connector.source.SourceFunctionProvider",
            "org.apache.flink.table.connector.source.SourceFunctionProvider");

    Source<Object, SourceSplit, Object> source;
    /** The steps that turn its records into rows, the last one first. */
    final List<SourceStep> steps = new ArrayList<>();
    final Projection projection;
    final Configuration configuration;
    final boolean isChangelog;
    /** Whether a record can hold both the old and the new row of an update. */
    final boolean hasOldRows;
    /** The table's {@code scan.parallelism}. */
    final Optional<Integer> parallelism;

    @SuppressWarnings("unchecked")
    ScanPlan(Input in) {
        TableDefinition table = new TableDefinition(in);
        configuration = table.configuration;
        DynamicTableSource created = table.createSource();
        if (!(created instanceof ScanTableSource)) {
            throw new ValidationException("the connector supports only lookup joins");
        }
        ScanTableSource scan = (ScanTableSource) created;
        isChangelog = !scan.getChangelogMode().containsOnly(RowKind.INSERT);
        hasOldRows = scan.getChangelogMode().contains(RowKind.UPDATE_BEFORE);
        if (Planning.isUpsert(scan.getChangelogMode()) && table.primaryKey().length == 0) {
            throw new ValidationException("the connector produces upserts, which require a PRIMARY KEY");
        }
        projection = new Projection(table, scan, in.indices());
        projection.newWriter();
        ScanTableSource.ScanRuntimeProvider provider = scan.getScanRuntimeProvider(ScanRuntimeProviderContext.INSTANCE);
        parallelism = provider instanceof ParallelismProvider
                ? ((ParallelismProvider) provider).getParallelism() : Optional.empty();
        source = (Source<Object, SourceSplit, Object>) Copies.deployed(sourceOf(provider));
    }

    private Source<?, ?, ?> sourceOf(ScanTableSource.ScanRuntimeProvider provider) {
        if (provider instanceof SourceProvider) {
            return ((SourceProvider) provider).createSource();
        }
        if (provider instanceof DataStreamScanProvider) {
            return new Topology(configuration).sourceOf((DataStreamScanProvider) provider, steps);
        }

        RowType rowType = (RowType) TableDefinition.rowOf(projection.produced).getLogicalType();
        if (provider instanceof InputFormatProvider) {
            InputFormatProvider formats = (InputFormatProvider) provider;
            return new InputFormatSource(formats.createInputFormat(), rowType, formats.isBounded());
        }
        for (String name : FUNCTION_PROVIDERS) {
            try {
                Class<?> functions = Class.forName(name);
                if (functions.isInstance(provider)) {
                    Object function = functions.getMethod("createSourceFunction").invoke(provider);
                    return new FunctionSource(function, rowType, provider.isBounded());
                }
            } catch (ClassNotFoundException otherFlink) {
                continue;
            } catch (ReflectiveOperationException e) {
                throw new ValidationException("cannot create the connector's source function", e);
            }
        }
        throw Errors.needsRuntime("its source has a " + Topology.kindOf(provider));
    }
}
