//! The conversions of older plan versions. The state and the sinks of a restored job hold their values.

use streamkeeper_connector_api::capabilities::LEGACY_NOTATIONS;
use streamkeeper_formats::declared::{Kind, OptionSpec};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

/// The option that selects the [`Conversions`]. The planner sets it for a job of an older plan version.
pub(crate) const LEGACY_CONVERSIONS: OptionSpec =
    OptionSpec { name: "legacy-conversions", kind: Kind::Legacy, default: "", help: "" };

/// How a table converts values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conversions {
    Current,
    /// As in plan version 4: `jdbc` reads and writes some types in other notations than CDC.
    Version4,
    /// As up to plan version 3: also, the server's settings apply.
    Version3,
}

impl Conversions {
    pub(crate) fn of(options: &Options<'_>) -> Result<Self, ConnectorError> {
        if options.get(LEGACY_CONVERSIONS.name) == Some(LEGACY_NOTATIONS) {
            return Ok(Self::Version4);
        }
        Ok(if options.bool(LEGACY_CONVERSIONS.name, false)? { Self::Version3 } else { Self::Current })
    }
}
