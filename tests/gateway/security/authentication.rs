//! Authentication, and the right that each request needs.

use std::{collections::BTreeSet, time::Duration};

use serde_json::{Value, json};
use testkit::{
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, HttpRequest},
    manual::assert_up_to_date,
};

use super::jwt::{accept_hs256, in_an_hour, sign};
use crate::in_process_gateway::sqlite_gateway;

const ALL_RIGHTS: [&str; 4] = ["lease", "write", "read", "admin"];

/// Every operation of the API, after the rights on the fence that it needs: one of them is enough. `any` stands for every
/// authenticated client, `public` for all clients, `all` for the right `admin` on all fences.
const OPERATION_RIGHTS: &str = r#"
    lease       POST    /v1/fences/{fence}/lease
    lease       PUT     /v1/fences/{fence}/lease
    lease       DELETE  /v1/fences/{fence}/lease
    admin       DELETE  /v1/fences/{fence}/lease?force=true
    lease       POST    /v1/fences/{fence}/share
    any         GET     /v1/fences
    read        GET     /v1/fences/{fence}
    read        GET     /v1/fences/{fence}/history
    read        GET     /v1/fences/{fence}/times
    any         GET     /v1/troubles
    read,write  POST    /v1/fences/{fence}/check
    read        GET     /v1/fences/{fence}/records
    read        GET     /v1/fences/{fence}/records/{key}
    read        HEAD    /v1/fences/{fence}/records/{key}
    write       POST    /v1/fences/{fence}/records
    write       PUT     /v1/fences/{fence}/records/{key}
    write       PATCH   /v1/fences/{fence}/records/{key}
    write       DELETE  /v1/fences/{fence}/records/{key}
    read        GET     /v1/fences/{fence}/tables/{table}/{key}
    read        HEAD    /v1/fences/{fence}/tables/{table}/{key}
    read        GET     /v1/fences/{fence}/tables/{table}
    write       POST    /v1/fences/{fence}/tables/{table}
    write       PUT     /v1/fences/{fence}/tables/{table}/{key}
    write       PATCH   /v1/fences/{fence}/tables/{table}/{key}
    write       DELETE  /v1/fences/{fence}/tables/{table}/{key}
    write       POST    /v1/fences/{fence}/functions/{function}
    any         GET     /v1/served
    write       POST    /v1/transactions {"tokens":{},"operations":[{"op":"delete","fence":"{fence}","key":"k"}]}
    write       POST    /v1/transactions {"tokens":{},"operations":[{"op":"call","fence":"{fence}","function":"f"}]}
    write       POST    /v1/transactions {"tokens":{"{fence}":"1-9f86d081884c7d659a2feaa0c55ad015"},"operations":[{}]}
    all         GET     /v1/rejections
    read        GET     /v1/rejections?fence={fence}
    any         GET     /v1/events
    read        GET     /v1/events?fence={fence}
    any         GET     /metrics
    public      GET     /livez
    public      GET     /readyz
    public      GET     /openapi.json
    public      GET     /openapi-portable.json
    public      GET     /"#;

/// Returns the operations: rights, method, path and body.
fn operations() -> impl Iterator<Item = [&'static str; 4]> {
    OPERATION_RIGHTS.trim().lines().map(|line| {
        let mut columns = line.split_whitespace();
        [(); 4].map(|()| columns.next().unwrap_or_default())
    })
}

/// Sends a request without a token, and returns the status, and the type of the problem if the client is refused.
async fn status_of(request: HttpRequest, is_authenticated: bool) -> (u16, String) {
    let response = request.open().await;
    let status = response.status().as_u16();
    if status == 401 {
        let challenge = response.headers()["www-authenticate"].to_str().unwrap();
        assert!(
            challenge.starts_with(r#"Bearer realm="fencegate""#),
            "{challenge}"
        );
        assert_eq!(challenge.contains("invalid_token"), is_authenticated);
    }
    // Streams of events do not end.
    if !matches!(status, 401 | 403) {
        return (status, String::new());
    }
    let problem: Value = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap_or_default();
    let name = problem["type"].as_str().unwrap_or_default().rsplit(':').next();
    (status, name.unwrap().to_owned())
}

#[test]
fn table_has_every_operation() {
    let api: Value = serde_json::from_str(include_str!("../../../docs/openapi.json")).unwrap();
    let mut described = BTreeSet::new();
    for (path, item) in api["paths"].as_object().unwrap() {
        described.extend(
            item.as_object()
                .unwrap()
                .keys()
                .map(|method| (method.to_uppercase(), &**path)),
        );
    }
    let listed = operations().map(|[_, method, path, _]| (method.into(), path.split('?').next().unwrap()));
    assert_eq!(listed.collect::<BTreeSet<_>>(), described);
}

/// Returns the rights of a route in the words of the manual.
fn describe_rights(method: &str, route: &str) -> String {
    let mut cases = Vec::new();
    for [needed, listed_method, target, _] in operations() {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        if listed_method != method || path != route {
            continue;
        }
        let rights = match needed {
            "public" => "public".to_owned(),
            "any" => "any client".to_owned(),
            "all" => "`admin` on `*`".to_owned(),
            _ => format!("`{}`", needed.replace(',', "` or `")),
        };
        if query.is_empty() {
            cases.push(rights);
        } else {
            cases.push(format!("with `?{query}`, {rights}"));
        }
    }
    cases.dedup();
    cases.join("; ")
}

/// The manual gets the same rights that `every_operation_needs_its_right` tries on a gateway.
#[test]
fn documentation_has_every_route() {
    let api: Value = serde_json::from_str(include_str!("../../../docs/openapi.json")).unwrap();
    let mut table = String::from("| method | path | right | purpose |\n| --- | --- | --- | --- |\n");
    let mut seen = BTreeSet::new();
    for [_, method, target, _] in operations() {
        let path = target.split('?').next().unwrap();
        if seen.insert((method, path)) {
            let operation = &api["paths"][path][method.to_lowercase()];
            let summary = operation["summary"].as_str().unwrap();
            let rights = describe_rights(method, path);
            table += &format!("| `{method}` | `{path}` | {rights} | {summary} |\n");
        }
    }
    assert_up_to_date("docs/reference/routes.md", "routes", &table);
}

#[tokio::test]
async fn every_operation_needs_its_right() {
    let clients = ClientsFile::new([
        ("lease", json!({"m:*": ["lease"]})),
        ("write", json!({"m:*": ["write"]})),
        ("read", json!({"m:*": ["read"]})),
        ("admin", json!({"m:*": ["admin"]})),
        ("named", json!({"m:1": ALL_RIGHTS})),
        ("other", json!({"other": ALL_RIGHTS})),
        ("nothing", json!({})),
        ("root", json!({"*": ALL_RIGHTS})),
    ]);
    let jwt = accept_hs256(clients.folder.path());
    let client = sqlite_gateway(|config| *config = clients.config(Some(jwt)))
        .await
        .client();
    let root = clients.key("root");
    // One of the two fences exists: that makes no difference.
    client.with_credential(root).acquire("m:1").await;
    for ([needed, method, path, body], fence) in operations().flat_map(|row| [(row, "m:1"), (row, "m:2")]) {
        let path = path.replace("{fence}", fence).replace("{key}", "k");
        let path = path.replace("{table}", "t").replace("{function}", "f");
        let body = body.replace("{fence}", fence);
        let operation = format!("{method} {path} {body}");
        let status = async |credential: Option<&str>| {
            let client =
                credential.map_or_else(|| client.clone(), |credential| client.with_credential(credential));
            let request = client.request(method, &path).body(body.clone());
            status_of(request, credential.is_some()).await
        };
        let unauthenticated = if needed == "public" { 200 } else { 401 };
        assert_eq!(status(None).await.0, unauthenticated, "{operation}");
        for invalid in ["", "fgk_", "garbage", &root[1..], &format!("{root}0")] {
            assert_eq!(
                status(Some(invalid)).await.0,
                unauthenticated,
                "{operation} {invalid}"
            );
        }
        for (name, key, rights) in &clients.clients {
            let is_allowed = match (needed, &**name) {
                ("public" | "any", _) | (_, "root") => true,
                ("all", _) => false,
                (_, "named") => fence == "m:1",
                (needed, right) => needed.split(',').any(|needed| needed == right),
            };
            let jwt = sign(&json!({"sub": format!("jwt-{name}"), "exp": in_an_hour(), "fencegate": rights}));
            for credential in [key.expose(), &jwt] {
                let (status, problem) = status(Some(credential)).await;
                let is_forbidden = status == 403 && (problem == "forbidden" || method == "HEAD");
                assert_eq!(
                    is_forbidden, !is_allowed,
                    "{operation} {name}: {status} {problem}"
                );
                assert!(status < 500 && status != 401, "{operation} {name}: {status}");
            }
        }
    }
    for path in ["/nowhere", "/v1", "/v1/fences/a/b"] {
        client.get(path).await.problem(401, "unauthenticated");
    }
}

#[tokio::test]
async fn malformed_authorization_is_refused() {
    let clients = ClientsFile::new([("root", json!({"*": ALL_RIGHTS}))]);
    let gateway = sqlite_gateway(|config| *config = clients.config(None));
    let (client, key) = (gateway.await.client(), clients.key("root"));
    let table = "
        GET /v1/fences | authorization: (Bearer $key|bearer  $key$space) -> 200
        GET /v1/fences
        GET /v1/fences | authorization: (|Bearer|$key|Basic $key|Bearer$key|Bearer $key, Bearer $key|Bearer $key $key)
        GET /v1/fences | authorization: Bearer (ü$key|$upper|$x20000)
        GET /v1/fences | authorization: Bearer $key | authorization: Bearer $key
        GET /v1/fences | (proxy-authorization: Bearer $key|x-api-key: $key) -> 401 unauthenticated
    ";
    let upper = key.to_uppercase();
    let variables = [("key", key), ("space", " "), ("upper", &upper)];
    client.exchange(variables, table).await;
}

#[tokio::test]
async fn reloaded_clients_replace_the_old_ones_at_once() {
    let clients = ClientsFile::new([("a", json!({"*": ALL_RIGHTS}))]);
    let config = clients.config(Some(accept_hs256(clients.folder.path())));
    let authentication = config.authentication.clone().unwrap();
    let client = sqlite_gateway(|own| *own = config).await.client();
    let jwt = sign(&json!({"sub": "j", "exp": in_an_hour(), "fencegate": {"*": ["read"]}}));
    let expect = async |status: u16| {
        for credential in [clients.key("a"), &jwt] {
            client
                .with_credential(credential)
                .get("/v1/fences")
                .await
                .expect(status);
        }
    };
    expect(200).await;
    std::fs::write(clients.path(), "nonsense").unwrap();
    assert!(authentication.reload().is_err());
    expect(200).await;
    // The JWT was cached, and its name now belongs to a client of the file.
    std::fs::write(clients.path(), "[clients.j]\nkeys = []\nrights = {}\n").unwrap();
    authentication.reload().unwrap();
    expect(401).await;
}

#[tokio::test]
async fn events_end_with_the_credential() {
    let clients = ClientsFile::new([("a", json!({"*": ALL_RIGHTS}))]);
    let mut jwt = accept_hs256(clients.folder.path());
    jwt.leeway = Duration::ZERO;
    let config = clients.config(Some(jwt));
    let authentication = config.authentication.clone().unwrap();
    let client = sqlite_gateway(|own| *own = config).await.client();
    let listen = async |credential: &str| {
        let response = client.with_credential(credential).get("/v1/events").open().await;
        assert_eq!(response.status(), 200);
        response
    };
    let with_key = tokio::spawn(listen(clients.key("a")).await.bytes());
    let expiry = jsonwebtoken::get_current_timestamp() + 3;
    let jwt = sign(&json!({"sub": "j", "exp": expiry, "fencegate": {"*": ["read"]}}));
    let with_jwt = tokio::time::timeout(CONDITION_TIMEOUT, listen(&jwt).await.bytes()).await;
    with_jwt.expect("the stream ends").unwrap();
    assert!(jsonwebtoken::get_current_timestamp() >= expiry);
    assert!(!with_key.is_finished());
    // Clients authenticate again after a reload.
    authentication.reload().unwrap();
    let with_key = tokio::time::timeout(CONDITION_TIMEOUT, with_key).await;
    with_key.expect("the stream ends").unwrap().unwrap();
}

#[tokio::test]
async fn health_names_servers_to_administrators_only() {
    let clients = ClientsFile::new([
        ("root", json!({"*": ALL_RIGHTS})),
        ("some", json!({"*": ["read", "write"]})),
    ]);
    let gateway = sqlite_gateway(|config| {
        *config = clients.config(None);
        config.open_metrics = true;
    });
    let client = gateway.await.client();
    client.get("/metrics").await.expect(200);
    let [root, some] = ["root", "some"].map(|name| client.with_credential(clients.key(name)));
    for (client, is_admin) in [(&client, false), (&some, false), (&root, true)] {
        let health = client.get("/readyz").await.expect(200).json();
        assert_eq!(health["status"], "ready");
        assert_eq!(
            (
                health.get("store").is_some(),
                health.get("lock_service").is_some()
            ),
            (is_admin, is_admin)
        );
    }
}
