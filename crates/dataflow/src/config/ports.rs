//! Parses Flink's syntax for port lists and ranges.

use crate::base::error::ConfigError;

/// Parses a comma-separated list of ports (`8081`) and ranges (`8080-8090`). A server uses the first free port.
///
/// # Errors
/// When the text is not such a list. The message describes the syntax.
pub fn parse_ports(text: &str) -> Result<Vec<u16>, ConfigError> {
    let fail =
        || ConfigError::from("expected a port, a range such as 8080-8090, or a comma-separated list of them");
    let port = |text: &str| text.trim().parse::<u16>().map_err(|_| fail());
    let mut ports = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let range = port(first)?..=port(last)?;
        if range.is_empty() || ports.len() > usize::from(u16::MAX) {
            return Err(fail());
        }
        ports.extend(range);
    }
    Ok(ports)
}
