//! Converts Hadoop's errors to I/O errors, whose kind decides whether an operation is retried.

use std::io::{self, ErrorKind};
use std::time::Duration;

use hadoop_native::HadoopError;

/// Fails with the kind `TimedOut` unless the operation ends within `limit`.
pub(crate) async fn within<T>(
    limit: Duration,
    operation: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    match tokio::time::timeout(limit, operation).await {
        Ok(result) => result,
        Err(_) => {
            Err(io::Error::new(ErrorKind::TimedOut, format!("no response within {} s", limit.as_secs_f32())))
        }
    }
}

/// The error for a server's message that violates the protocol.
pub(crate) fn malformed(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("received a malformed {what}"))
}

/// The unqualified class name of the exception that a server has thrown.
pub(crate) fn exception_class(error: &HadoopError) -> Option<&str> {
    match error {
        HadoopError::RPCError(class, _) | HadoopError::FatalRPCError(class, _) => class.rsplit('.').next(),
        _ => None,
    }
}

/// Converts a Hadoop error to an I/O error. The kind `Other` marks a transient error.
pub(crate) fn to_io(error: HadoopError) -> io::Error {
    match &error {
        HadoopError::RPCError(_, message) | HadoopError::FatalRPCError(_, message) => {
            // Use only the first line, because the rest is the server's stack trace.
            let message = message.lines().next().unwrap_or_default();
            let class = exception_class(&error).unwrap_or_default();
            io::Error::new(exception_kind(class), format!("{message} ({class})"))
        }
        HadoopError::GSSAPIError(_, _, message) => {
            io::Error::other(format!("Kerberos authentication failed: {message}"))
        }
        // The library also reports an unreachable KDC in this way, so the error is transient.
        HadoopError::NoSASLMechanism => io::Error::other(
            "the NameNode requires Kerberos, but there is no ticket: check the KDC, the core-site.xml in \
             HADOOP_CONF_DIR, and security.kerberos.login.keytab and .principal",
        ),
        HadoopError::InvalidPath(_) | HadoopError::InvalidArgument(_) => {
            io::Error::new(ErrorKind::InvalidInput, error.to_string())
        }
        HadoopError::IOError(cause) => io::Error::other(cause.to_string()),
        _ => io::Error::other(error.to_string()),
    }
}

fn exception_kind(class: &str) -> ErrorKind {
    match class {
        "FileNotFoundException" => ErrorKind::NotFound,
        "FileAlreadyExistsException" | "AlreadyBeingCreatedException" => ErrorKind::AlreadyExists,
        "AccessControlException" | "AuthorizationException" => ErrorKind::PermissionDenied,
        "ParentNotDirectoryException" => ErrorKind::NotADirectory,
        "PathIsNotEmptyDirectoryException" => ErrorKind::DirectoryNotEmpty,
        "InvalidPathException" => ErrorKind::InvalidInput,
        "DSQuotaExceededException" | "NSQuotaExceededException" => ErrorKind::QuotaExceeded,
        "UnknownCryptoProtocolVersionException" => ErrorKind::Unsupported,
        _ => ErrorKind::Other,
    }
}
