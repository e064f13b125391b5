//! The Protobuf messages of HDFS, with only the fields that this client uses.
//!
//! A `required` field is always sent, and has its default value if a response omits it.

/// The status of a successful operation or packet.
pub(crate) const SUCCESS: i32 = 0;

/// Declares messages. Each field has its number, name and Rust type, and then its Protobuf type and label.
macro_rules! messages {
    ($($name:ident { $($tag:tt $field:ident: $type:ty = ($($encoding:tt)*),)* })*) => {$(
        #[derive(Clone, PartialEq, prost::Message)]
        pub(crate) struct $name {
            $(#[prost($($encoding)*, tag = $tag)] pub(crate) $field: $type,)*
        }
    )*};
}

// Blocks and DataNodes (`hdfs.proto`, `Security.proto`).
messages! {
    ExtendedBlock {
        1 pool_id: String = (string, required),
        2 id: u64 = (uint64, required),
        3 generation_stamp: u64 = (uint64, required),
        4 length: u64 = (uint64, required),
    }
    DatanodeId {
        1 ip_address: String = (string, required),
        2 host_name: String = (string, required),
        3 uuid: String = (string, required),
        4 transfer_port: u32 = (uint32, required),
        5 info_port: u32 = (uint32, required),
        6 ipc_port: u32 = (uint32, required),
    }
    DatanodeInfo {
        1 id: DatanodeId = (message, required),
        8 rack: Option<String> = (string, optional),
    }
    Token {
        1 identifier: Vec<u8> = (bytes, required),
        2 password: Vec<u8> = (bytes, required),
        3 kind: String = (string, required),
        4 service: String = (string, required),
    }
    LocatedBlock {
        1 block: ExtendedBlock = (message, required),
        2 offset: u64 = (uint64, required),
        3 nodes: Vec<DatanodeInfo> = (message, repeated),
        5 token: Token = (message, required),
        7 storage_types: Vec<i32> = (int32, repeated, packed = "false"),
        8 storage_ids: Vec<String> = (string, repeated),
        9 unit_indices: Vec<u8> = (bytes, required),
        10 unit_tokens: Vec<Token> = (message, repeated),
    }
    LocatedBlocks {
        1 complete_length: u64 = (uint64, required),
        2 blocks: Vec<LocatedBlock> = (message, repeated),
        3 is_under_construction: bool = (bool, required),
        4 last_block: Option<LocatedBlock> = (message, optional),
        5 is_last_block_complete: bool = (bool, required),
        6 encryption_info: Option<()> = (message, optional),
        7 erasure_coding: Option<ErasureCodingPolicy> = (message, optional),
    }
    ErasureCodingPolicy {
        2 schema: Option<EcSchema> = (message, optional),
        3 cell_size: u32 = (uint32, required),
        4 id: u32 = (uint32, required),
    }
    EcSchema {
        1 codec: String = (string, required),
        2 data_units: u32 = (uint32, required),
        3 parity_units: u32 = (uint32, required),
    }
    HdfsFileStatus {
        1 file_type: i32 = (int32, required),
        2 name: Vec<u8> = (bytes, required),
        3 length: u64 = (uint64, required),
        7 modification_time: u64 = (uint64, required),
        13 file_id: u64 = (uint64, required),
        17 erasure_coding: Option<ErasureCodingPolicy> = (message, optional),
    }
    FsPermission {
        1 mode: u32 = (uint32, required),
    }
    DirectoryListing {
        1 entries: Vec<HdfsFileStatus> = (message, repeated),
        2 remaining_entries: u32 = (uint32, required),
    }
    FsServerDefaults {
        1 block_size: u64 = (uint64, required),
        4 replication: u32 = (uint32, required),
        6 encrypts_data_transfer: bool = (bool, required),
    }
    DataEncryptionKey {
        1 id: u32 = (uint32, required),
        2 pool_id: String = (string, required),
        3 nonce: Vec<u8> = (bytes, required),
        4 key: Vec<u8> = (bytes, required),
        5 expires_at_ms: u64 = (uint64, required),
    }
    CipherOption {
        1 suite: i32 = (int32, required),
        2 in_key: Option<Vec<u8>> = (bytes, optional),
        3 in_iv: Option<Vec<u8>> = (bytes, optional),
        4 out_key: Option<Vec<u8>> = (bytes, optional),
        5 out_iv: Option<Vec<u8>> = (bytes, optional),
    }
}

// Calls (`ClientNamenodeProtocol.proto`, `ClientDatanodeProtocol.proto`). Responses of one shape share a type.
messages! {
    GetFileInfoRequest {
        1 path: String = (string, required),
    }
    GetListingRequest {
        1 path: String = (string, required),
        2 start_after: Vec<u8> = (bytes, required),
        3 needs_locations: bool = (bool, required),
    }
    GetBlockLocationsRequest {
        1 path: String = (string, required),
        2 offset: u64 = (uint64, required),
        3 length: u64 = (uint64, required),
    }
    DeleteRequest {
        1 path: String = (string, required),
        2 is_recursive: bool = (bool, required),
    }
    Rename2Request {
        1 source: String = (string, required),
        2 target: String = (string, required),
        3 overwrites: bool = (bool, required),
    }
    CreateRequest {
        1 path: String = (string, required),
        2 permission: FsPermission = (message, required),
        3 client_name: String = (string, required),
        4 flags: u32 = (uint32, required),
        5 creates_parent: bool = (bool, required),
        6 replication: u32 = (uint32, required),
        7 block_size: u64 = (uint64, required),
    }
    AddBlockRequest {
        1 path: String = (string, required),
        2 client_name: String = (string, required),
        3 previous: Option<ExtendedBlock> = (message, optional),
        4 excluded: Vec<DatanodeInfo> = (message, repeated),
        5 file_id: u64 = (uint64, required),
    }
    AbandonBlockRequest {
        1 block: ExtendedBlock = (message, required),
        2 path: String = (string, required),
        3 client_name: String = (string, required),
        4 file_id: u64 = (uint64, required),
    }
    GetAdditionalDatanodeRequest {
        1 path: String = (string, required),
        2 block: ExtendedBlock = (message, required),
        3 existing: Vec<DatanodeInfo> = (message, repeated),
        4 excluded: Vec<DatanodeInfo> = (message, repeated),
        5 count: u32 = (uint32, required),
        6 client_name: String = (string, required),
        7 existing_storage_ids: Vec<String> = (string, repeated),
        8 file_id: u64 = (uint64, required),
    }
    UpdateBlockForPipelineRequest {
        1 block: ExtendedBlock = (message, required),
        2 client_name: String = (string, required),
    }
    UpdatePipelineRequest {
        1 client_name: String = (string, required),
        2 old_block: ExtendedBlock = (message, required),
        3 new_block: ExtendedBlock = (message, required),
        4 nodes: Vec<DatanodeId> = (message, repeated),
        5 storage_ids: Vec<String> = (string, repeated),
    }
    CompleteRequest {
        1 path: String = (string, required),
        2 client_name: String = (string, required),
        3 last: Option<ExtendedBlock> = (message, optional),
        4 file_id: u64 = (uint64, required),
    }
    RenewLeaseRequest {
        1 client_name: String = (string, required),
    }
    GetReplicaVisibleLengthRequest {
        1 block: ExtendedBlock = (message, required),
    }
    StatusResponse {
        1 status: Option<HdfsFileStatus> = (message, optional),
    }
    BlockResponse {
        1 located: LocatedBlock = (message, required),
    }
    GetListingResponse {
        1 listing: Option<DirectoryListing> = (message, optional),
    }
    GetBlockLocationsResponse {
        1 locations: Option<LocatedBlocks> = (message, optional),
    }
    GetServerDefaultsResponse {
        1 defaults: FsServerDefaults = (message, required),
    }
    GetDataEncryptionKeyResponse {
        1 key: Option<DataEncryptionKey> = (message, optional),
    }
    CompleteResponse {
        1 is_complete: bool = (bool, required),
    }
    GetReplicaVisibleLengthResponse {
        1 length: i64 = (int64, required),
    }
}

// Data transfer (`datatransfer.proto`).
messages! {
    DataTransferEncryptorMessage {
        1 status: i32 = (int32, required),
        2 payload: Vec<u8> = (bytes, required),
        3 error: Option<String> = (string, optional),
        4 ciphers: Vec<CipherOption> = (message, repeated),
    }
    BaseHeader {
        1 block: ExtendedBlock = (message, required),
        2 token: Token = (message, required),
    }
    ClientOperationHeader {
        1 base: BaseHeader = (message, required),
        2 client_name: String = (string, required),
    }
    Checksum {
        1 algorithm: i32 = (int32, required),
        2 chunk_bytes: u32 = (uint32, required),
    }
    OpReadBlock {
        1 header: ClientOperationHeader = (message, required),
        2 offset: u64 = (uint64, required),
        3 length: u64 = (uint64, required),
    }
    OpWriteBlock {
        1 header: ClientOperationHeader = (message, required),
        2 downstream: Vec<DatanodeInfo> = (message, repeated),
        4 stage: i32 = (int32, required),
        5 pipeline_size: u32 = (uint32, required),
        6 min_bytes_received: u64 = (uint64, required),
        7 max_bytes_received: u64 = (uint64, required),
        8 latest_generation_stamp: u64 = (uint64, required),
        9 checksum: Checksum = (message, required),
        11 storage_type: i32 = (int32, required),
        12 downstream_storage_types: Vec<i32> = (int32, repeated, packed = "false"),
        16 storage_id: String = (string, required),
        17 downstream_storage_ids: Vec<String> = (string, repeated),
    }
    OpTransferBlock {
        1 header: ClientOperationHeader = (message, required),
        2 targets: Vec<DatanodeInfo> = (message, repeated),
        3 storage_types: Vec<i32> = (int32, repeated, packed = "false"),
        4 storage_ids: Vec<String> = (string, repeated),
    }
    BlockOpResponse {
        1 status: i32 = (int32, required),
        2 first_bad_link: String = (string, required),
        4 checksum_info: ReadOpChecksumInfo = (message, required),
        5 error: String = (string, required),
    }
    ReadOpChecksumInfo {
        1 checksum: Checksum = (message, required),
    }
    ClientReadStatus {
        1 status: i32 = (int32, required),
    }
    PacketHeader {
        1 offset: u64 = (fixed64, required),
        2 sequence: i64 = (sfixed64, required),
        3 is_last: bool = (bool, required),
        4 data_bytes: u32 = (fixed32, required),
        5 syncs: Option<bool> = (bool, optional),
    }
    PipelineAck {
        1 sequence: i64 = (sint64, required),
        2 statuses: Vec<i32> = (int32, repeated, packed = "false"),
    }
}

impl std::fmt::Display for DatanodeInfo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DataNode {}:{}", self.id.ip_address, self.id.transfer_port)
    }
}

impl std::fmt::Display for ExtendedBlock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "blk_{}", self.id.cast_signed())
    }
}
