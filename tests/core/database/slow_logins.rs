//! Logins that take longer than the wait for another caller's connection, as they do far from Postgres.

use std::time::Duration;

use fencegate::{
    PrimaryPool,
    internal::database::postgres::{PoolSize, acquire, connect},
};
use sqlx::pool::PoolConnection;
use testkit::{
    Postgres, Proxy, Session, eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
};

type Connection = PoolConnection<sqlx::Postgres>;

/// Returns a pool whose logins never time out, and its first connection. Further logins through the proxy hang.
async fn pool_with_hanging_logins(proxy: &Proxy, hosts: &str, size: u32) -> (PrimaryPool, Connection) {
    let size = PoolSize {
        connections: size,
        acquire_timeout: Duration::from_secs(3600),
    };
    let url = format!("postgres://postgres@{hosts}/postgres");
    let pool = connect(url.as_str(), &size).unwrap();
    let connection = acquire(&pool).await.unwrap();
    let is_login = |piece: &[u8]| piece.windows(15).any(|part| part == b"client_encoding");
    proxy.pause_at_request(is_login);
    (pool, connection)
}

/// Asks the pool for a connection while none is idle, and then returns this one to it.
async fn hand_over(pool: &PrimaryPool, connection: Connection) -> Connection {
    let mut next = Box::pin(acquire(pool));
    assert!(futures::poll!(&mut next).is_pending());
    drop(connection);
    in_time(next).await.unwrap()
}

#[tokio::test]
async fn slow_logins_join_the_pool_until_it_has_four_connections() {
    let server = Postgres::start().await;
    for other_hosts in ["", ",127.0.0.1:1"] {
        let proxy = Proxy::start(format!("127.0.0.1:{}", server.port())).await;
        let hosts = format!("{}{other_hosts}", proxy.addr());
        let (pool, mut connection) = pool_with_hanging_logins(&proxy, &hosts, 16).await;
        for _ in 0..8 {
            connection = hand_over(&pool, connection).await;
        }
        assert_eq!(pool.size(), 4, "{hosts}");
        proxy.until_faults_fired().await;
        proxy.resume();
        eventually(CONDITION_TIMEOUT, async || pool.num_idle() == 3).await;
    }
}

#[tokio::test]
async fn login_to_a_former_primary_gives_up_its_place_in_the_pool() {
    let primary = Postgres::builder().keep_log().start().await;
    let standby = primary.start_standby().await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", primary.port())).await;
    let hosts = format!("{},127.0.0.1:{}", proxy.addr(), standby.port());
    let (pool, connection) = pool_with_hanging_logins(&proxy, &hosts, 2).await;
    let _busy = hand_over(&pool, connection).await;
    assert_eq!(pool.size(), 2);
    proxy.until_faults_fired().await;

    Session::open(&standby.url())
        .await
        .must("select pg_promote()")
        .await;
    let mut connection = in_time(acquire(&pool)).await.unwrap();
    let port = sqlx::query_scalar("select inet_server_port()").fetch_one(&mut *connection);
    assert_eq!(port.await.ok(), Some(i32::from(standby.port())));
}
