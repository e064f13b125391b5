package io.streamkeeper.connectors;

import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.table.api.ValidationException;
import org.apache.flink.table.catalog.DataTypeFactory;
import org.apache.flink.table.catalog.UnresolvedIdentifier;
import org.apache.flink.table.types.AbstractDataType;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.UnresolvedDataType;
import org.apache.flink.table.types.extraction.DataTypeExtractor;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.utils.TypeInfoDataTypeConverter;

/** Resolves the column types that a catalog declares by name or by class. Flink's own factory is not public. */
final class Types implements DataTypeFactory {
    static final Types INSTANCE = new Types();

    private Types() {}

    @Override
    public DataType createDataType(AbstractDataType<?> type) {
        return type instanceof UnresolvedDataType ? ((UnresolvedDataType) type).toDataType(this) : (DataType) type;
    }

    @Override
    public DataType createDataType(String text) {
        return TableDefinition.type(text);
    }

    @Override
    public DataType createDataType(UnresolvedIdentifier name) {
        throw unsupported(name);
    }

    @Override
    public <T> DataType createDataType(Class<T> type) {
        return DataTypeExtractor.extractFromType(this, type);
    }

    @Override
    public <T> DataType createDataType(TypeInformation<T> type) {
        return TypeInfoDataTypeConverter.toDataType(this, type);
    }

    @Override
    public <T> DataType createRawDataType(Class<T> type) {
        throw unsupported("RAW(" + type.getName() + ")");
    }

    @Override
    public <T> DataType createRawDataType(TypeInformation<T> type) {
        throw unsupported("RAW(" + type + ")");
    }

    @Override
    public LogicalType createLogicalType(String text) {
        return createDataType(text).getLogicalType();
    }

    @Override
    public LogicalType createLogicalType(UnresolvedIdentifier name) {
        throw unsupported(name);
    }

    private static ValidationException unsupported(Object type) {
        return new ValidationException("the type " + type + " is not supported in a catalog's table");
    }
}
