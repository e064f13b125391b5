//! Reads and writes manifests, which list data or delete files, and a snapshot's manifest list. All format
//! versions are read; versions 2 and 3 are written.
//!
//! Invariant: a file's fields are rewritten exactly as they were read, so its rows retain their ids.

mod avro_schema;

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use streamkeeper_formats::avro::container::{self, Datum};

use self::avro_schema::{avro_names, decimal_bytes, entry_schema, list_schema};
use super::literal::{Literal, Partition, unscaled_decimal};
use super::metadata::Metadata;
use super::schema::Type;
use super::update::NewSnapshot;

/// Whether a file holds data, position deletes or equality deletes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// Rows of the table.
    #[default]
    Data,
    /// Deletes of rows by data file and position.
    PositionDeletes,
    /// Deletes of earlier rows by key.
    EqualityDeletes,
}

/// A data or delete file. It is stored in checkpoints, so the field order must not change.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ContentFile {
    /// Whether the file holds rows or deletes.
    pub content: Content,
    /// The file's full URI.
    pub path: String,
    /// The file format, such as `PARQUET`.
    pub format: String,
    /// The id of the file's partition spec.
    pub spec: i32,
    /// The file's partition values.
    pub partition: Partition,
    /// The number of records.
    pub records: i64,
    /// The file's size in bytes.
    pub bytes: i64,
    /// The size in bytes, by column id.
    pub sizes: Vec<(i32, i64)>,
    /// The number of values, by column id.
    pub values: Vec<(i32, i64)>,
    /// The number of NULLs, by column id.
    pub nulls: Vec<(i32, i64)>,
    /// The number of NaNs, by column id.
    pub nans: Vec<(i32, i64)>,
    /// The serialized lower bound, by column id.
    pub lower: Vec<(i32, Vec<u8>)>,
    /// The serialized upper bound, by column id.
    pub upper: Vec<(i32, Vec<u8>)>,
    /// Encryption key metadata.
    pub key_metadata: Option<Vec<u8>>,
    /// The offsets at which the file can be split.
    pub split_offsets: Vec<i64>,
    /// The ids of the columns that equality deletes compare.
    pub equality_ids: Vec<i32>,
    /// The id of the file's sort order.
    pub sort_order: Option<i64>,
    /// The data file that all position deletes in this file refer to, if there is only one.
    pub referenced: Option<String>,
}

/// The status of a manifest entry in the snapshot that wrote the manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// An earlier snapshot added the file.
    Existing,
    /// This snapshot added the file.
    Added,
    /// This snapshot deleted the file.
    Deleted,
}

/// A file in a manifest.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    /// Whether the file was added, retained or deleted.
    pub status: Status,
    /// The id of the snapshot that added or deleted the file.
    pub snapshot: i64,
    /// The data sequence number, which determines the deletes that apply.
    pub sequence: i64,
    /// The sequence number of the snapshot that added the file.
    pub file_sequence: Option<i64>,
    /// The data or delete file.
    pub file: ContentFile,
}

/// The location of a deletion vector in its Puffin file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlobRange {
    pub offset: i64,
    pub length: i64,
}

/// An [`Entry`], with the fields that format version 3 adds.
#[derive(Debug, Clone, PartialEq)]
pub struct ManifestEntry {
    pub status: Status,
    pub snapshot: i64,
    pub sequence: i64,
    pub file_sequence: Option<i64>,
    pub file: ContentFile,
    /// The row id of a data file's first row, once a commit has assigned it.
    pub first_row_id: Option<i64>,
    /// Set if the entry is a deletion vector.
    pub vector: Option<BlobRange>,
}

impl ManifestEntry {
    /// The entry of a new file, without a snapshot id and sequence numbers yet.
    pub fn added(file: ContentFile) -> Self {
        Self {
            status: Status::Added,
            snapshot: 0,
            sequence: 0,
            file_sequence: None,
            file,
            first_row_id: None,
            vector: None,
        }
    }

    /// Identifies the entry in its snapshot. The path does not, because deletion vectors can share a file.
    pub fn id(&self) -> Cow<'_, str> {
        match self.vector {
            Some(BlobRange { offset, .. }) => format!("{}#{offset}", self.file.path).into(),
            None => self.file.path.as_str().into(),
        }
    }

    fn file_datum<'s>(&self, names: &'s [String], types: &[Type]) -> Datum<'s> {
        let mut fields = self.file.to_fields(names, types);
        fields.extend(self.first_row_id.map(|id| ("first_row_id", Datum::Long(id))));
        if let Some(BlobRange { offset, length }) = self.vector {
            fields.push(("content_offset", Datum::Long(offset)));
            fields.push(("content_size_in_bytes", Datum::Long(length)));
        }
        Datum::Record(fields)
    }
}

/// The bounds of one partition field over all files of a manifest.
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionFieldSummary {
    pub(crate) has_null: bool,
    has_nan: Option<bool>,
    /// The serialized lower bound.
    pub lower: Option<Vec<u8>>,
    /// The serialized upper bound.
    pub upper: Option<Vec<u8>>,
}

/// An entry of a manifest list.
#[derive(Debug, Clone, PartialEq)]
pub struct Manifest {
    /// The manifest's full URI.
    pub path: String,
    /// The manifest's size in bytes.
    pub bytes: i64,
    /// The id of the partition spec of the manifest's files.
    pub spec: i32,
    /// Whether the manifest lists delete files rather than data files.
    pub has_deletes: bool,
    /// The sequence number of the snapshot that wrote the manifest.
    pub sequence: i64,
    min_sequence: i64,
    /// The id of the snapshot that wrote the manifest.
    pub snapshot: i64,
    /// The numbers of added, existing and deleted files and rows. They are optional in format version 1.
    counts: [Option<i64>; 6],
    /// The bounds of each partition field.
    pub partitions: Vec<PartitionFieldSummary>,
    key_metadata: Option<Vec<u8>>,
    /// The first of the row ids that the data files without their own inherit.
    pub first_row_id: Option<i64>,
}

/// The Avro field name, field id and legacy name of each entry of [`Manifest::counts`].
const COUNT_FIELDS: [(&str, i32, &str); 6] = [
    ("added_files_count", 504, "added_data_files_count"),
    ("existing_files_count", 505, "existing_data_files_count"),
    ("deleted_files_count", 506, "deleted_data_files_count"),
    ("added_rows_count", 512, ""),
    ("existing_rows_count", 513, ""),
    ("deleted_rows_count", 514, ""),
];

fn long_field(record: &Datum<'_>, name: &str) -> Result<i64, String> {
    record.get(name).long().ok_or_else(|| format!("{name} is missing"))
}

fn string_field(record: &Datum<'_>, name: &str) -> Result<String, String> {
    record.get(name).text().map(str::to_owned).ok_or_else(|| format!("{name} is missing"))
}

fn to_bytes(value: &Datum<'_>) -> Option<Vec<u8>> {
    value.bytes().map(<[u8]>::to_vec)
}

fn decode_list<T>(value: &Datum<'_>, item: impl Fn(&Datum<'_>) -> Option<T>) -> Vec<T> {
    value.items().unwrap_or_default().iter().filter_map(item).collect()
}

/// Decodes a snapshot's manifest list.
pub fn read_list(bytes: &[u8]) -> Result<Vec<Manifest>, String> {
    let boolean = |value: &Datum<'_>| if let Datum::Boolean(value) = value { Some(*value) } else { None };
    let summary = |field: &Datum<'_>| {
        Some(PartitionFieldSummary {
            has_null: boolean(field.get("contains_null")).unwrap_or(true),
            has_nan: boolean(field.get("contains_nan")),
            lower: to_bytes(field.get("lower_bound")),
            upper: to_bytes(field.get("upper_bound")),
        })
    };
    let mut manifests = Vec::new();
    container::read(bytes, |record| {
        manifests.push(Manifest {
            path: string_field(record, "manifest_path")?,
            bytes: long_field(record, "manifest_length")?,
            spec: long_field(record, "partition_spec_id")? as i32,
            has_deletes: record.get("content").long() == Some(1),
            sequence: record.get("sequence_number").long().unwrap_or(0),
            min_sequence: record.get("min_sequence_number").long().unwrap_or(0),
            snapshot: long_field(record, "added_snapshot_id")?,
            counts: COUNT_FIELDS
                .map(|(name, _, legacy_name)| record.get(name).long().or(record.get(legacy_name).long())),
            partitions: decode_list(record.get("partitions"), summary),
            key_metadata: to_bytes(record.get("key_metadata")),
            first_row_id: record.get("first_row_id").long(),
        });
        Ok(())
    })?;
    Ok(manifests)
}

impl Manifest {
    /// Whether the manifest may list added or existing files.
    pub fn has_live_files(&self) -> bool {
        self.counts[..2] != [Some(0); 2]
    }

    /// Whether the manifest may list files that its snapshot added.
    pub fn has_added_files(&self) -> bool {
        self.counts[0] != Some(0)
    }

    /// Whether the manifest may list files that its snapshot removed.
    pub fn has_removed_files(&self) -> bool {
        self.counts[2] != Some(0)
    }

    /// The number of added and existing files. A missing count is treated as zero.
    pub fn live_files(&self) -> i64 {
        self.counts[..2].iter().flatten().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// The number of rows in added and existing files, if the manifest list has it.
    pub fn live_rows(&self) -> Option<i64> {
        Some(self.counts[3]?.saturating_add(self.counts[4]?))
    }

    /// Whether all file and row counts are known, as a version 2 manifest list requires.
    pub fn is_counted(&self) -> bool {
        self.counts.iter().all(Option::is_some)
    }

    /// Passes each entry of the manifest file to `on_entry`, with its inherited fields filled in.
    pub fn read(
        &self,
        bytes: &[u8],
        table: &Metadata,
        mut on_entry: impl FnMut(Entry),
    ) -> Result<(), String> {
        self.read_entries(
            bytes,
            table,
            |ManifestEntry { status, snapshot, sequence, file_sequence, file, .. }| {
                on_entry(Entry { status, snapshot, sequence, file_sequence, file });
            },
        )
    }

    /// Like [`Manifest::read`], with the fields of format version 3.
    pub fn read_entries(
        &self,
        bytes: &[u8],
        table: &Metadata,
        mut on_entry: impl FnMut(ManifestEntry),
    ) -> Result<(), String> {
        let types = table.partition_types(table.spec_of(self.spec)?);
        let mut next_row_id = self.first_row_id;
        container::read(bytes, |record| {
            let status = match long_field(record, "status")? {
                0 => Status::Existing,
                1 => Status::Added,
                _ => Status::Deleted,
            };
            let inherited = (status == Status::Added || self.sequence == 0).then_some(self.sequence);
            let fields = record.get("data_file");
            let file = ContentFile::from_datum(fields, self.spec, &types)?;
            let blob = fields.get("content_offset").long().zip(fields.get("content_size_in_bytes").long());

            let mut first_row_id = fields.get("first_row_id").long();
            if first_row_id.is_none() && status != Status::Deleted {
                first_row_id = next_row_id;
                next_row_id = next_row_id.map(|id| id.saturating_add(file.records));
            }

            on_entry(ManifestEntry {
                status,
                snapshot: record.get("snapshot_id").long().unwrap_or(self.snapshot),
                sequence: record.get("sequence_number").long().unwrap_or(self.sequence),
                file_sequence: record.get("file_sequence_number").long().or(inherited),
                file,
                first_row_id,
                vector: blob.map(|(offset, length)| BlobRange { offset, length }),
            });
            Ok(())
        })
    }

    /// Encodes the manifest that `snapshot` writes at `path`, and returns it with its bytes. The entries must
    /// share one partition spec, and be all data files or all delete files.
    pub fn write(
        path: String,
        (table, snapshot): (&Metadata, &NewSnapshot),
        entries: &[Entry],
    ) -> Result<(Self, Vec<u8>), String> {
        let extend = |Entry { status, snapshot, sequence, file_sequence, file }| ManifestEntry {
            status,
            snapshot,
            sequence,
            file_sequence,
            ..ManifestEntry::added(file)
        };
        let entries: Vec<ManifestEntry> = entries.iter().cloned().map(extend).collect();
        Self::write_entries(path, table, snapshot, &entries)
    }

    /// Like [`Manifest::write`], with the fields of format version 3.
    pub fn write_entries(
        path: String,
        table: &Metadata,
        snapshot: &NewSnapshot,
        entries: &[ManifestEntry],
    ) -> Result<(Self, Vec<u8>), String> {
        let version = table.version.max(2);
        let first = &entries.first().ok_or("a manifest has no entries")?.file;
        let spec = table.spec_of(first.spec)?;
        let has_deletes = first.content != Content::Data;
        let types = table.partition_types(spec);
        let names = avro_names(spec);

        let metadata = [
            ("schema", table.schema.to_json().to_string()),
            ("schema-id", table.schema.id.to_string()),
            ("partition-spec", spec.fields_json().to_string()),
            ("partition-spec-id", spec.id.to_string()),
            ("format-version", version.to_string()),
            ("content", if has_deletes { "deletes" } else { "data" }.to_owned()),
        ];

        let records = entries.iter().map(|entry| {
            // Added files inherit their sequence numbers from the manifest list.
            let unless_inherited = |number: Option<i64>| match number {
                Some(number) if entry.status != Status::Added => Datum::Long(number),
                _ => Datum::Null,
            };
            Datum::Record(vec![
                ("status", Datum::Long(entry.status as i64)),
                ("snapshot_id", Datum::Long(entry.snapshot)),
                (
                    "sequence_number",
                    if entry.sequence == snapshot.sequence {
                        unless_inherited(Some(entry.sequence))
                    } else {
                        Datum::Long(entry.sequence)
                    },
                ),
                ("file_sequence_number", unless_inherited(entry.file_sequence)),
                ("data_file", entry.file_datum(&names, &types)),
            ])
        });
        let bytes =
            container::write(&entry_schema(version, spec, &names, &types)?.to_string(), &metadata, records)?;

        let with_status = |status| entries.iter().filter(move |entry| entry.status == status);
        let statuses = [Status::Added, Status::Existing, Status::Deleted];
        let count = |at: usize| {
            with_status(statuses[at % 3]).map(|entry| if at < 3 { 1 } else { entry.file.records }).sum()
        };
        let live = entries.iter().filter(|entry| entry.status != Status::Deleted);
        let manifest = Self {
            path,
            bytes: bytes.len() as i64,
            spec: spec.id,
            has_deletes,
            sequence: snapshot.sequence,
            min_sequence: live.map(|entry| entry.sequence).min().unwrap_or(snapshot.sequence),
            snapshot: snapshot.id,
            counts: std::array::from_fn(|at| Some(count(at))),
            partitions: types
                .iter()
                .enumerate()
                .map(|(at, data_type)| summarize_partition_field(entries, at, data_type))
                .collect(),
            key_metadata: None,
            first_row_id: None,
        };
        Ok((manifest, bytes))
    }
}

fn summarize_partition_field(
    entries: &[ManifestEntry],
    at: usize,
    data_type: &Type,
) -> PartitionFieldSummary {
    let values = || entries.iter().filter_map(|entry| entry.file.partition.get(at));
    let ordered = || values().filter(|value| **value != Literal::Null && !value.is_nan());
    // Flip the sign bit of each UUID half, because Java compares the halves as signed integers.
    let sort_key = |value: &Literal<'static>| match (value, data_type) {
        (Literal::Bytes(bytes), Type::Uuid) => Literal::Bytes(
            bytes
                .iter()
                .enumerate()
                .map(|(at, byte)| if at % 8 == 0 { byte ^ 0x80 } else { *byte })
                .collect(),
        ),
        _ => value.clone(),
    };
    PartitionFieldSummary {
        has_null: values().any(|value| *value == Literal::Null),
        has_nan: Some(values().any(Literal::is_nan)),
        lower: ordered()
            .min_by(|a, b| sort_key(a).compare(&sort_key(b)))
            .map(|value| value.to_bound(data_type)),
        upper: ordered()
            .max_by(|a, b| sort_key(a).compare(&sort_key(b)))
            .map(|value| value.to_bound(data_type)),
    }
}

/// Encodes a snapshot's manifest list in format version 2.
pub(crate) fn write_list(snapshot: &NewSnapshot, manifests: &[Manifest]) -> Result<Vec<u8>, String> {
    encode_list(snapshot, manifests, None)
}

/// Encodes a snapshot's manifest list in the table's format version. In version 3, it assigns row ids to the
/// data manifests that have none, and also returns the number of these ids.
pub fn write_table_list(
    table: &Metadata,
    snapshot: &NewSnapshot,
    manifests: &mut [Manifest],
) -> Result<(Vec<u8>, Option<i64>), String> {
    if table.version < 3 {
        return Ok((write_list(snapshot, manifests)?, None));
    }

    let first_row_id = table.next_row_id();
    let mut next_row_id = first_row_id;
    for manifest in
        manifests.iter_mut().filter(|manifest| !manifest.has_deletes && manifest.first_row_id.is_none())
    {
        manifest.first_row_id = Some(next_row_id);
        let end = manifest.live_rows().and_then(|rows| next_row_id.checked_add(rows));
        next_row_id = end.ok_or_else(|| format!("{} has an invalid row count", manifest.path))?;
    }
    Ok((encode_list(snapshot, manifests, Some(first_row_id))?, Some(next_row_id - first_row_id)))
}

fn encode_list(
    snapshot: &NewSnapshot,
    manifests: &[Manifest],
    first_row_id: Option<i64>,
) -> Result<Vec<u8>, String> {
    let version = if first_row_id.is_some() { 3 } else { 2 };
    let bytes = |bytes: &Option<Vec<u8>>| bytes.clone().map_or(Datum::Null, Datum::Bytes);
    let summary = |summary: &PartitionFieldSummary| {
        Datum::Record(vec![
            ("contains_null", Datum::Boolean(summary.has_null)),
            ("contains_nan", summary.has_nan.map_or(Datum::Null, Datum::Boolean)),
            ("lower_bound", bytes(&summary.lower)),
            ("upper_bound", bytes(&summary.upper)),
        ])
    };
    let record = |manifest: &Manifest| {
        let mut fields = vec![
            ("manifest_path", Datum::Bytes(manifest.path.clone().into())),
            ("manifest_length", Datum::Long(manifest.bytes)),
            ("partition_spec_id", Datum::Long(manifest.spec.into())),
            ("content", Datum::Long(manifest.has_deletes.into())),
            ("sequence_number", Datum::Long(manifest.sequence)),
            ("min_sequence_number", Datum::Long(manifest.min_sequence)),
            ("added_snapshot_id", Datum::Long(manifest.snapshot)),
            ("partitions", Datum::Array(manifest.partitions.iter().map(summary).collect())),
            ("key_metadata", bytes(&manifest.key_metadata)),
            ("first_row_id", manifest.first_row_id.map_or(Datum::Null, Datum::Long)),
        ];
        let counts = COUNT_FIELDS.iter().zip(manifest.counts);
        fields.extend(counts.map(|((name, ..), count)| (*name, count.map_or(Datum::Null, Datum::Long))));
        Datum::Record(fields)
    };

    let mut metadata = vec![
        ("snapshot-id", snapshot.id.to_string()),
        ("parent-snapshot-id", snapshot.parent.map_or("null".to_owned(), |parent| parent.to_string())),
        ("sequence-number", snapshot.sequence.to_string()),
        ("format-version", version.to_string()),
    ];
    metadata.extend(first_row_id.map(|id| ("first-row-id", id.to_string())));
    container::write(&list_schema(version).to_string(), &metadata, manifests.iter().map(record))
}

impl ContentFile {
    fn from_datum(record: &Datum<'_>, spec: i32, types: &[Type]) -> Result<Self, String> {
        let value = |((_, value), data_type): (&(&str, Datum<'_>), &Type)| match (value, data_type) {
            (Datum::Null, _) => Some(Literal::Null),
            (Datum::Boolean(value), _) => Some(Literal::Boolean(*value)),
            (Datum::Long(value), _) => Some(Literal::Long(*value)),
            (Datum::Double(value), _) => Some(Literal::double(*value)),
            (Datum::Bytes(bytes), Type::Decimal(..)) => unscaled_decimal(bytes).map(Literal::Decimal),
            (Datum::Bytes(bytes), _) => Some(Literal::Bytes(bytes.clone().into())),
            (Datum::Array(_) | Datum::Record(_), _) => None,
        };
        let partition = match record.get("partition") {
            Datum::Record(values) if values.len() == types.len() => {
                values.iter().zip(types).map(value).collect()
            }
            _ => types.is_empty().then(Vec::new),
        };
        let key = |entry: &Datum<'_>| entry.get("key").long().map(|id| id as i32);
        let counts = |name| decode_list(record.get(name), |entry| key(entry).zip(entry.get("value").long()));
        let bounds =
            |name| decode_list(record.get(name), |entry| key(entry).zip(to_bytes(entry.get("value"))));
        Ok(Self {
            content: match record.get("content").long().unwrap_or(0) {
                0 => Content::Data,
                1 => Content::PositionDeletes,
                2 => Content::EqualityDeletes,
                other => return Err(format!("a manifest entry has the unknown content type {other}")),
            },
            path: string_field(record, "file_path")?,
            format: string_field(record, "file_format")?,
            spec,
            partition: partition.ok_or("a file's partition does not match its partition spec")?,
            records: long_field(record, "record_count")?,
            bytes: long_field(record, "file_size_in_bytes")?,
            sizes: counts("column_sizes"),
            values: counts("value_counts"),
            nulls: counts("null_value_counts"),
            nans: counts("nan_value_counts"),
            lower: bounds("lower_bounds"),
            upper: bounds("upper_bounds"),
            key_metadata: to_bytes(record.get("key_metadata")),
            split_offsets: decode_list(record.get("split_offsets"), |offset| offset.long()),
            equality_ids: decode_list(record.get("equality_ids"), |id| id.long().map(|id| id as i32)),
            sort_order: record.get("sort_order_id").long(),
            referenced: record.get("referenced_data_file").text().map(str::to_owned),
        })
    }

    fn to_fields<'s>(&self, names: &'s [String], types: &[Type]) -> Vec<(&'s str, Datum<'s>)> {
        fn array_datum<'s, T>(items: &[T], item: impl Fn(&T) -> Datum<'s>) -> Datum<'s> {
            if items.is_empty() { Datum::Null } else { Datum::Array(items.iter().map(item).collect()) }
        }
        let value = |(value, data_type): (&Literal<'_>, &Type)| match (value, data_type) {
            (Literal::Boolean(value), _) => Datum::Boolean(*value),
            (Literal::Long(value), _) => Datum::Long(*value),
            (Literal::Double(bits), _) => Datum::Double(f64::from_bits(*bits)),
            (Literal::Decimal(value), Type::Decimal(precision, _)) => {
                Datum::Bytes(value.to_be_bytes()[16 - decimal_bytes(*precision)..].to_vec())
            }
            (Literal::Bytes(bytes), _) => Datum::Bytes(bytes.to_vec()),
            (Literal::Null | Literal::Decimal(_), _) => Datum::Null,
        };
        let entry = |id: i32, value| Datum::Record(vec![("key", Datum::Long(id.into())), ("value", value)]);
        let counts =
            |counts: &[(i32, i64)]| array_datum(counts, |(id, count)| entry(*id, Datum::Long(*count)));
        let bounds = |bounds: &[(i32, Vec<u8>)]| {
            array_datum(bounds, |(id, bound)| entry(*id, Datum::Bytes(bound.clone())))
        };
        let partition = names.iter().map(String::as_str).zip(self.partition.iter().zip(types).map(value));
        vec![
            ("content", Datum::Long(self.content as i64)),
            ("file_path", Datum::Bytes(self.path.clone().into())),
            ("file_format", Datum::Bytes(self.format.clone().into())),
            ("partition", Datum::Record(partition.collect())),
            ("record_count", Datum::Long(self.records)),
            ("file_size_in_bytes", Datum::Long(self.bytes)),
            ("column_sizes", counts(&self.sizes)),
            ("value_counts", counts(&self.values)),
            ("null_value_counts", counts(&self.nulls)),
            ("nan_value_counts", counts(&self.nans)),
            ("lower_bounds", bounds(&self.lower)),
            ("upper_bounds", bounds(&self.upper)),
            ("key_metadata", self.key_metadata.clone().map_or(Datum::Null, Datum::Bytes)),
            ("split_offsets", array_datum(&self.split_offsets, |offset| Datum::Long(*offset))),
            ("equality_ids", array_datum(&self.equality_ids, |id| Datum::Long((*id).into()))),
            ("sort_order_id", self.sort_order.map_or(Datum::Null, Datum::Long)),
            (
                "referenced_data_file",
                self.referenced.clone().map_or(Datum::Null, |path| Datum::Bytes(path.into())),
            ),
        ]
    }
}
