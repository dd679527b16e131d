use redis::AsyncCommands;
use testkit::Redis;

#[tokio::test]
async fn keys_survive_kill_9_and_restart() {
    let mut server = Redis::builder().durable().start().await;
    let mut connection = server.connect().await;
    let () = connection.set("key", "kept").await.unwrap();

    server.kill9();
    connection.get::<_, String>("key").await.unwrap_err();

    server.restart().await;
    let mut connection = server.connect().await;
    assert_eq!(connection.get::<_, String>("key").await.unwrap(), "kept");
}

#[tokio::test]
async fn keys_are_lost_without_durability() {
    let mut server = Redis::start().await;
    let mut connection = server.connect().await;
    let () = connection.set("key", "lost").await.unwrap();
    server.restart().await;
    let mut connection = server.connect().await;
    assert_eq!(connection.get::<_, Option<String>>("key").await.unwrap(), None);
}
