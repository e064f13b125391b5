//! Multi transactions: several writes that take effect atomically.

use streamkeeper_zk_client::acl::Acls;
use streamkeeper_zk_client::client::{MultiResult, ResponseBody, check_request, create_request};
use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zk_client::proto::{Request, Stat};

use crate::CreateMode;
use crate::error::Error;
use crate::operations::{ANY_VERSION, validate_create_path, validate_path};
use crate::options::Access;
use crate::session::ZooKeeper;

/// The encoded size of an operation without its path and data, in bytes.
const OPERATION_OVERHEAD_BYTES: usize = 128;

/// Writes that are applied atomically and in order. Each sees the effects of the earlier ones.
#[derive(Debug, Clone, Default)]
pub struct Multi {
    operations: Vec<Operation>,
    bytes: usize,
}

#[derive(Debug, Clone)]
enum Operation {
    Check { path: String, version: i32 },
    Create { path: String, data: Vec<u8>, mode: CreateMode, acl: Option<Acls> },
    Set { path: String, data: Vec<u8>, version: Option<i32> },
    Delete { path: String, version: Option<i32> },
}

/// The result of one operation of a [`Multi`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The version check succeeded.
    Checked,
    /// The created znode's path, including any sequence number.
    Created(String),
    /// The znode's stat after its data was set.
    Set(Stat),
    /// The znode was deleted.
    Deleted,
}

impl Multi {
    /// Creates an empty multi.
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of operations.
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Whether the multi has no operations.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// An upper bound of the length of the request, in bytes.
    pub(crate) fn request_bytes(&self) -> usize {
        self.bytes + OPERATION_OVERHEAD_BYTES
    }

    /// The size that an operation with this path and `data` bytes adds to the request.
    pub fn operation_bytes(path: &str, data: usize) -> usize {
        path.len() + data + OPERATION_OVERHEAD_BYTES
    }

    /// Makes the multi fail unless the znode has this version.
    pub fn check(mut self, path: &str, version: i32) -> Self {
        self.push(Self::operation_bytes(path, 0), Operation::Check { path: path.to_owned(), version });
        self
    }

    /// Creates a znode.
    pub fn create(mut self, path: &str, data: impl Into<Vec<u8>>, mode: CreateMode) -> Self {
        let data = data.into();
        let bytes = Self::operation_bytes(path, data.len());
        self.push(bytes, Operation::Create { path: path.to_owned(), data, mode, acl: None });
        self
    }

    /// Creates a persistent znode with this ACL, instead of the handle's [`Access`].
    pub fn create_with_acl(mut self, path: &str, data: Vec<u8>, acl: Acls) -> Self {
        let acl_bytes: usize = acl.iter().map(|entry| entry.id.id.len() + entry.id.scheme.len()).sum();
        let bytes = Self::operation_bytes(path, data.len() + acl_bytes);
        let mode = CreateMode::Persistent;
        self.push(bytes, Operation::Create { path: path.to_owned(), data, mode, acl: Some(acl) });
        self
    }

    /// Replaces a znode's data. If `version` is given, the znode must be at that version.
    pub fn set(mut self, path: &str, data: impl Into<Vec<u8>>, version: Option<i32>) -> Self {
        let data = data.into();
        let bytes = Self::operation_bytes(path, data.len());
        self.push(bytes, Operation::Set { path: path.to_owned(), data, version });
        self
    }

    /// Deletes a znode. If `version` is given, the znode must be at that version.
    pub fn delete(mut self, path: &str, version: Option<i32>) -> Self {
        self.push(Self::operation_bytes(path, 0), Operation::Delete { path: path.to_owned(), version });
        self
    }

    fn push(&mut self, bytes: usize, operation: Operation) {
        self.bytes += bytes;
        self.operations.push(operation);
    }
}

impl Operation {
    fn path(&self) -> &str {
        match self {
            Self::Check { path, .. }
            | Self::Create { path, .. }
            | Self::Set { path, .. }
            | Self::Delete { path, .. } => path,
        }
    }

    fn validate(&self) -> Result<(), Error> {
        match self {
            Self::Create { path, mode, .. } => validate_create_path("multi", path, *mode),
            _ => validate_path("multi", self.path()),
        }
    }

    fn to_request(&self, access: Access) -> Request<'_> {
        match self {
            Self::Check { path, version } => check_request(path, *version),
            Self::Create { path, data, mode, acl } => {
                create_request(path, Some(data), acl.clone().unwrap_or_else(|| access.acls()), *mode, false)
            }
            Self::Set { path, data, version } => Request::SetData {
                path: path.into(),
                data: Some(data),
                version: version.unwrap_or(ANY_VERSION),
            },
            Self::Delete { path, version } => {
                Request::Delete { path: path.into(), version: version.unwrap_or(ANY_VERSION) }
            }
        }
    }
}

impl ZooKeeper {
    /// Executes all operations atomically.
    ///
    /// # Errors
    /// [`Error::Multi`] names the operation that failed; [`Error::TooLarge`] if the request is too large.
    pub async fn multi(&self, multi: Multi) -> Result<Vec<Outcome>, Error> {
        let path = multi.operations.first().map_or("", Operation::path).to_owned();
        self.check_request_size("multi", &path, multi.request_bytes())?;
        let operations = multi.operations;
        for (index, operation) in operations.iter().enumerate() {
            operation.validate().map_err(|error| Error::Multi { index, source: Box::new(error) })?;
        }

        let access = self.access;
        self.perform("multi", &path, move |dispatcher, path| async move {
            if operations.is_empty() {
                return Ok(Vec::new());
            }
            let request = Request::Multi(operations.iter().map(|part| part.to_request(access)).collect());
            match dispatcher.send("multi", &path, &request).await? {
                ResponseBody::Parts(results) if results.len() == operations.len() => {
                    to_outcomes(&operations, results)
                }
                _ => Err(Error::unexpected_response("multi", &path)),
            }
        })
        .await
    }
}

/// Converts the results of a multi. If it failed, the operations before the failed one have the error code 0.
fn to_outcomes(operations: &[Operation], results: Vec<MultiResult>) -> Result<Vec<Outcome>, Error> {
    for (index, (operation, result)) in operations.iter().zip(&results).enumerate() {
        if let ResponseBody::Error(code @ ..0) = result.answer {
            let source = Box::new(Error::from_code("multi", operation.path(), code));
            return Err(Error::Multi { index, source });
        }
    }
    let to_outcome = |(operation, result): (&Operation, MultiResult)| match (result.op, result.answer) {
        (op::CHECK, _) => Ok(Outcome::Checked),
        (op::DELETE, _) => Ok(Outcome::Deleted),
        (_, ResponseBody::Path(path) | ResponseBody::Created(path, _)) => Ok(Outcome::Created(path)),
        (_, ResponseBody::Stat(stat)) => Ok(Outcome::Set(stat)),
        _ => Err(Error::unexpected_response("multi", operation.path())),
    };
    operations.iter().zip(results).map(to_outcome).collect()
}
