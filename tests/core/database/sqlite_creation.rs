//! Several programs create the same SQLite file at once, as the first jobs of a machine do.

use fencegate::SqliteFile;
use futures::future::join_all;

#[tokio::test]
async fn file_can_be_created_by_several_at_once() {
    let folder = tempfile::tempdir().unwrap();
    for n in 0..50 {
        let path = folder.path().join(n.to_string());
        for opened in join_all((0..4).map(|_| SqliteFile::open(&path))).await {
            opened.unwrap();
        }
    }
}
