//! The settings that tell the user's policies, triggers and functions for whom a request runs.

use fencegate::FenceName;

use super::statement::constant;
use crate::model::FenceSetting;

/// The client and the fence of an operation.
#[derive(Clone, PartialEq)]
pub(crate) struct Caller {
    pub(crate) client: String,
    pub(crate) fence: FenceName,
    /// The operator's setting, and the fence without its prefix. Only a table with a fence column has it, or
    /// a function with a fence argument.
    pub(crate) tenant: Option<(FenceSetting, String)>,
}

impl Caller {
    /// Returns the statements that make the settings, until the end of the transaction. `previous` is the
    /// caller of the transaction's previous operation.
    pub(crate) fn statements(&self, previous: Option<&Self>) -> String {
        let (client, fence) = (constant(&self.client), constant(self.fence.as_str()));
        let mut statements =
            format!("set local fencegate.client = {client}; set local fencegate.fence = {fence}");
        if let Some((setting, tenant)) = &self.tenant {
            statements += &format!("; set local \"{setting}\" = {}", constant(tenant));
        } else if let Some((setting, _)) = previous.and_then(|previous| previous.tenant.as_ref()) {
            statements += &format!("; set local \"{setting}\" to default");
        }
        statements
    }
}
