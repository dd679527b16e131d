//! Rejections: refused writes.

use futures::stream::BoxStream;

use super::{Client, ClientError, RejectionInfo};
use crate::types::name::FenceName;

impl Client {
    /// Lists a sample of a fence's refused writes, newest first. One entry can stand for several writes. With
    /// `None`, it lists those of all fences, which needs the right `admin` on all fences.
    ///
    /// The stream requests each page when you poll it, and you can drop it at any time.
    ///
    /// # Errors
    /// If a page fails, the stream yields one of the [common errors](crate::client#errors) and ends.
    pub fn rejections(
        &self,
        fence: Option<&FenceName>,
    ) -> BoxStream<'static, Result<RejectionInfo, ClientError>> {
        let fence = fence.map_or("", FenceName::as_str);
        self.list("/v1/rejections".into(), "rejections", &[("fence", fence)])
    }
}
