//! Replaces `job_database.rs` in a build that cannot connect to Postgres.

use std::time::Duration;

use fencegate::{FenceName, Token, internal::lease::OuterLeases};

use super::token_variables::OptionalTables;
use crate::backend::Backend;

#[derive(Clone)]
pub struct JobDatabase {
    is_behind_gateway: bool,
}

impl JobDatabase {
    pub fn new(backend: &Backend, _: &FenceName, _: &Token, _: &OuterLeases, _: Duration) -> Self {
        Self {
            is_behind_gateway: matches!(backend, Backend::Gateway(_)),
        }
    }

    pub fn is_unprotected(&self) -> bool {
        false
    }

    pub fn can_see_sessions(&self) -> bool {
        false
    }

    pub async fn check_before_command(&mut self, _: Option<&str>) -> anyhow::Result<OptionalTables> {
        Ok(if self.is_behind_gateway {
            OptionalTables::Unknown
        } else {
            OptionalTables::Absent
        })
    }

    pub async fn check_after_success(&self) {}

    pub async fn has_sessions(&self) -> bool {
        false
    }
}
