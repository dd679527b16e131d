//! The success of a job, stored in a transaction of a guarded pool.

use super::GuardedTransaction;
use crate::{
    error::Error,
    fence::{JobTransaction, postgres::schedule::complete},
    types::{name::FenceName, token::Token},
};

impl JobTransaction for GuardedTransaction {
    async fn complete_run(&mut self, fence: &FenceName, token: &Token) -> Result<(), Error> {
        complete(&mut **self, fence, token).await
    }
}
