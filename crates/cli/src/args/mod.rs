//! Arguments that several commands share.

mod authentication;
mod backend;
mod gateway_client;
mod limits;
mod protection;
mod serve;
mod servers;
mod token;
mod written_time;

pub use backend::BackendArgs;
pub use gateway_client::GatewayArgs;
pub use protection::ProtectionArgs;
pub use serve::{ServeArgs, bind, unread_settings_hint};
pub use servers::{ServerArgs, StoreArgs, unread_database_hint};
pub use token::{NO_TOKEN, TokenArgs};
pub use written_time::WrittenTime;
