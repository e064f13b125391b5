//! The subset of Apache Arrow that Streamkeeper uses, under the same names as in the `arrow` crate.
//!
//! The full crate also includes casts between all types, sorting and string functions, which take a fifth of
//! a clean build. The few such kernels that queries need are in [`compute`], for SQL's types only.

/// Arrays, their builders, and views of them.
pub mod array {
    pub use arrow_array::builder::*;
    pub use arrow_array::cast::*;
    pub use arrow_array::*;
    pub use arrow_cmp::{DynComparator, make_comparator};
    pub use arrow_data::{ArrayData, ArrayDataBuilder, layout};
}

/// Types of arrays, and schemas.
pub mod datatypes {
    pub use arrow_array::types::*;
    pub use arrow_array::{ArrowNativeTypeOp, ArrowNumericType, ArrowPrimitiveType};
    pub use arrow_buffer::{ArrowNativeType, ToByteSlice, i256};
    pub use arrow_data::decimal::*;
    pub use arrow_schema::{
        DataType, Field, FieldRef, Fields, IntervalUnit, Schema, SchemaBuilder, SchemaRef, TimeUnit,
        UnionFields, UnionMode,
    };
}

/// Arrow's error type.
pub mod error {
    pub use arrow_schema::ArrowError;
}

pub mod compute;

pub use arrow_buffer::buffer;
pub use arrow_ipc as ipc;
pub use arrow_row as row;
