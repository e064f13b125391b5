//! Executes the module statements. `core` is the only module.
//!
//! Invariant: the built-in functions are available whatever the state of `core`, which only SHOW reflects.

use sqlparser::ast::Ident;
use streamkeeper_sql_parser::error::SqlError;

use super::{Result, StatementResult, show};

const CORE: &str = "core";

/// The modules of a session.
#[derive(Debug, Default)]
pub(super) struct Modules {
    is_core_unloaded: bool,
}

impl Modules {
    pub(super) fn load(&mut self, name: &Ident) -> Result<()> {
        if name.value != CORE {
            let construct = format!("Loading a module other than `{CORE}`, such as `{}`,", name.value);
            return Err(SqlError::unsupported(construct, name.span));
        }
        if !std::mem::take(&mut self.is_core_unloaded) {
            return Err(SqlError::validation(
                format!("A module with name '{CORE}' already exists"),
                name.span,
            ));
        }
        Ok(())
    }

    pub(super) fn unload(&mut self, name: &Ident) -> Result<()> {
        self.check_loaded(name)?;
        self.is_core_unloaded = true;
        Ok(())
    }

    /// Executes USE MODULES.
    pub(super) fn enable(&self, names: &[Ident]) -> Result<()> {
        names.iter().try_for_each(|name| self.check_loaded(name))?;
        match names.get(1) {
            Some(duplicate) => {
                Err(SqlError::validation(format!("Module '{CORE}' appears more than once"), duplicate.span))
            }
            None => Ok(()),
        }
    }

    /// Executes SHOW MODULES, or SHOW FULL MODULES if `full` is set.
    pub(super) fn show(&self, full: bool) -> StatementResult {
        let width = 1 + usize::from(full);
        let core = [CORE, "TRUE"].map(str::to_owned)[..width].to_vec();
        show::table_result(
            &["module name", "used"][..width],
            Vec::from_iter((!self.is_core_unloaded).then_some(core)),
        )
    }

    fn check_loaded(&self, name: &Ident) -> Result<()> {
        if name.value == CORE && !self.is_core_unloaded {
            return Ok(());
        }
        Err(SqlError::validation(format!("No module with name '{}' exists", name.value), name.span))
    }
}
