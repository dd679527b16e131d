//! TLS with client certificates, and logins.

use std::process::Command;

use etcd_client::{
    Certificate, ConnectOptions, Identity, Permission, RoleRevokePermissionOptions, TlsOptions,
};
use fencegate::Error;
use futures::future::join_all;
use rcgen::KeyPair;
use testkit::{
    LockCalls, Process, Proxy, certificates::write_certificates, folder, installed_programs, ports::Port,
};
use tokio::sync::Notify;

use super::*;

#[tokio::test]
async fn client_and_server_check_their_certificates() {
    let folder = folder("tls");
    write_certificates(folder.path());
    let server = Etcd::builder().tls(folder.path()).start().await;
    let (endpoint, files) = (server.endpoint(), folder.path().display());
    let url = format!("etcds://{endpoint}?ca={files}/ca.pem&cert={files}/client.pem&key={files}/client.key");
    let (locks, request) = (testkit::open_lock_service(&url).unwrap(), once());
    locks.acquire_lock(&request).await.unwrap();
    locks.renew_lock(&request.fence, &request.owner).await.unwrap();
    let servers = locks.servers().await;
    let facts = servers[0].facts.as_ref().unwrap();
    let settings = ["leader", "learner", "members", "alarms"].map(|name| facts.setting(name).unwrap());
    assert_eq!(settings, ["true", "false", "1", ""]);
    let refused = [
        format!("etcds://{endpoint}?ca={files}/ca.pem"),
        format!("etcds://{endpoint}?cert={files}/client.pem&key={files}/client.key"),
        format!("etcd://{endpoint}"),
    ];
    join_all(refused.map(async |url| {
        let locks = testkit::open_lock_service(&url).unwrap();
        let error = locks.acquire_lock(&once()).await.unwrap_err();
        assert!(
            matches!(error, Error::LockServiceUnavailable { .. }),
            "{url}: {error}"
        );
    }))
    .await;
    let error = testkit::open_lock_service(&format!("etcds://{endpoint}?ca={files}/other.pem")).unwrap_err();
    assert!(error.to_string().contains("other.pem"), "{error}");

    // The login counts, and not the name in the certificate.
    let read = |name| std::fs::read(folder.path().join(name)).unwrap();
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(read("ca.pem")))
        .identity(Identity::from_pem(read("client.pem"), read("client.key")));
    let options = ConnectOptions::new().with_tls(tls);
    let client = Client::connect([format!("https://{endpoint}")], Some(options)).await;
    enable_authentication(&mut client.unwrap()).await;
    let url = url.replace("etcds://", "etcds://app:pass%3Aword@");
    testkit::open_lock_service(&url)
        .unwrap()
        .renew_lock(&request.fence, &request.owner)
        .await
        .unwrap();
}

/// Enables authentication for a user that may use the locks of the default prefix only.
async fn enable_authentication(client: &mut Client) {
    for (user, role) in [("root", "root"), ("app", "locks")] {
        client.user_add(user, "pass:word", None).await.unwrap();
        client.role_add(role).await.unwrap();
        client.user_grant_role(user, role).await.unwrap();
    }
    client
        .role_grant_permission("locks", Permission::read_write("fencegate/locks/").with_prefix())
        .await
        .unwrap();
    client.auth_enable().await.unwrap();
}

#[tokio::test]
async fn login_survives_every_change_of_authentication() {
    let folder = folder("jwt");
    write_certificates(folder.path());
    let (key, files) = (
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        folder.path().display(),
    );
    std::fs::write(folder.path().join("jwt.pub"), key.public_key_pem()).unwrap();
    std::fs::write(folder.path().join("jwt.key"), key.serialize_pem()).unwrap();
    let jwt =
        format!("--auth-token=jwt,pub-key={files}/jwt.pub,priv-key={files}/jwt.key,sign-method=ES256,ttl=2s");
    join_all(["--auth-token-ttl=1".to_owned(), jwt].map(async |flag| {
        let server = Etcd::builder().flag(flag).start().await;
        let mut client = plain_client(&server).await;
        let (locks, request) = (
            connect(format!("app:pass%3Aword@{}", server.endpoint())).await,
            once(),
        );
        locks.acquire_lock(&request).await.unwrap();
        enable_authentication(&mut client).await;
        locks.renew_lock(&request.fence, &request.owner).await.unwrap();
        client
            .update_user(Some(("root".into(), "pass:word".into())))
            .await
            .unwrap();
        client.role_add("another").await.unwrap();
        client
            .role_grant_permission("another", Permission::read("x"))
            .await
            .unwrap();
        locks.renew_lock(&request.fence, &request.owner).await.unwrap();
        // etcd's authentication tokens expire after at most two seconds without a request.
        tokio::time::sleep(Duration::from_secs(3)).await;
        locks.renew_lock(&request.fence, &request.owner).await.unwrap();
        locks.release_lock(&request.fence, &request.owner).await.unwrap();

        for (login, detail) in [
            ("app:other@", "authentication failed"),
            ("", "user name is empty"),
        ] {
            let refused = connect(format!("{login}{}", server.endpoint()))
                .await
                .acquire_lock(&once())
                .await
                .unwrap_err();
            assert!(refused.to_string().contains(detail), "{refused}");
        }
        client
            .update_user(Some(("root".into(), "pass:word".into())))
            .await
            .unwrap();
        let option = RoleRevokePermissionOptions::new().with_prefix();
        client
            .role_revoke_permission("locks", "fencegate/locks/", Some(option))
            .await
            .unwrap();
        let refused = locks.acquire_lock(&once()).await.unwrap_err();
        assert!(refused.to_string().contains("permission denied"), "{refused}");
    }))
    .await;
}

/// Returns a server with authentication.
async fn start_with_users() -> Etcd {
    let server = Etcd::start().await;
    enable_authentication(&mut plain_client(&server).await).await;
    server
}

#[tokio::test]
async fn lock_is_renewed_after_authentication_is_turned_off_and_on() {
    let server = start_with_users().await;
    let locks = connect(format!("app:pass%3Aword@{}", server.endpoint())).await;
    let request = once();
    locks.acquire_lock(&request).await.unwrap();
    let mut root = plain_client(&server).await;
    root.update_user(Some(("root".into(), "pass:word".into())))
        .await
        .unwrap();
    root.auth_disable().await.unwrap();
    locks.renew_lock(&request.fence, &request.owner).await.unwrap();
    plain_client(&server).await.auth_enable().await.unwrap();
    locks.renew_lock(&request.fence, &request.owner).await.unwrap();
}

#[tokio::test]
async fn login_outlives_the_request_that_began_it() {
    static LOGIN_SENT: Notify = Notify::const_new();
    let server = start_with_users().await;
    let mut proxy = Proxy::start(server.endpoint()).await;
    let locks = connect(format!("app:pass%3Aword@{}", proxy.addr())).await;
    proxy.pause_at_request(|data| {
        let is_login = String::from_utf8_lossy(data).contains("pass:word");
        if is_login {
            LOGIN_SENT.notify_one();
        }
        is_login
    });
    let fence = fence();
    tokio::select! {
        status = locks.lock_status(&fence) => panic!("{status:?}"),
        () = LOGIN_SENT.notified() => {}
    }
    // Another connection would need a login of its own.
    proxy.refuse(true).await;
    proxy.resume();
    for status in join_all([(); 10].map(|()| locks.lock_status(&fence))).await {
        status.unwrap();
    }
    let metrics = server.metrics().await;
    let counter = r#"grpc_server_started_total{grpc_method="Authenticate""#;
    let logins = metrics.lines().find(|line| line.starts_with(counter)).unwrap();
    assert!(logins.ends_with(" 1"), "{logins}");
}

/// Some versions of etcd 3.6 tell their status only to root.
#[tokio::test]
async fn server_is_up_for_a_user_that_is_not_root() {
    let server = start_with_users().await;
    let locks = connect(format!("app:pass%3Aword@{}", server.endpoint())).await;
    locks.check().await.unwrap();
    let servers = locks.servers().await;
    assert_eq!(servers[0].facts.as_ref().unwrap().setting("members"), Some("1"));
}

/// Whether the proxy renews leases depends on the version of etcd.
#[tokio::test]
async fn grpc_proxy_is_healthy_only_if_it_renews_leases() {
    let (server, port, folder) = (start_with_users().await, Port::reserve(), folder("proxy"));
    let address = format!("127.0.0.1:{}", port.number());
    let mut command = Command::new(installed_programs::find("etcd", "etcd-server", &[]));
    command.args(["grpc-proxy", "start", "--endpoints", &server.endpoint()]);
    command.args(["--listen-addr", &address, "--advertise-client-url", &address]);
    command.current_dir(folder.path());
    let _proxy = Process::spawn("proxy", command, &folder.path().join("log"));
    let (locks, request) = (connect(format!("app:pass%3Aword@{address}")).await, once());
    eventually(CONDITION_TIMEOUT, async || {
        locks.acquire_lock(&request).await.is_ok()
    })
    .await;
    let (renewed, checked) = tokio::join!(locks.renew_lock(&request.fence, &request.owner), locks.check());
    assert_eq!(checked.is_ok(), renewed.is_ok(), "{checked:?}, {renewed:?}");
}
