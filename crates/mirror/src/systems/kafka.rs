//! Creates and claims the topics of a Kafka sink. A topic has no schema, so it always fits its target.

use streamkeeper_connectors::kafka::{KEY_PARTITIONS_OPTION, TopicAdmin};
use streamkeeper_dataflow::OperatorError;

use super::TargetSystem;
use crate::definition::Options;
use crate::error::{Error, ErrorKind, Result};
use crate::expansion::alteration::{Alteration, StoredColumn};
use crate::expansion::target::Target;
use crate::schema::Column;

pub(super) struct Kafka {
    admin: TopicAdmin,
    topics: Vec<String>,
}

impl From<OperatorError> for Error {
    fn from(error: OperatorError) -> Self {
        Self::new(if error.is_recoverable() { ErrorKind::Unavailable } else { ErrorKind::Invalid }, error)
    }
}

impl Kafka {
    pub(super) fn open(options: &Options) -> Result<Self> {
        let mut admin = TopicAdmin::open(options)?;
        Ok(Self { topics: admin.topics()?, admin })
    }
}

impl TargetSystem for Kafka {
    fn describe(&mut self, target: &Target<'_>) -> Result<Option<Vec<StoredColumn>>> {
        let stored = |column: &Column| StoredColumn {
            name: column.name.clone(),
            comment: String::new(),
            is_key: target.key.contains(&column.name),
        };
        Ok(self.topics.contains(&target.id.dotted()).then(|| target.columns.iter().map(stored).collect()))
    }

    fn claimed_by(&mut self, target: &Target<'_>) -> Result<Option<String>> {
        Ok(self.admin.current_claim(&target.id.dotted())?.map(|claim| claim.owner))
    }

    fn has_rows(&mut self, target: &Target<'_>) -> Result<bool> {
        Ok(self.admin.was_written(&target.id.dotted())?)
    }

    fn claim(&mut self, target: &mut Target<'_>) -> Result<()> {
        let claim = self.admin.claim(&target.id.dotted(), &target.owner)?;
        target.properties.insert(KEY_PARTITIONS_OPTION.to_owned(), claim.partitions.to_string());
        Ok(())
    }

    fn storage_type(&self, _: &Target<'_>, _: &Column) -> String {
        String::new()
    }

    fn create(&mut self, target: &Target<'_>) -> Result<()> {
        Ok(self.admin.create(&target.id.dotted(), &target.owner)?)
    }

    fn alter(&mut self, _: &Target<'_>, _: &Alteration) -> Result<()> {
        Ok(())
    }
}
