//! The clients file: the client of each credential, and errors that show no key.

use fencegate_gateway::http::auth::{ApiKey, ClientsFile, Right, key_id};

#[test]
fn clients_are_found_by_each_credential() {
    let keys = [ApiKey::generate().unwrap(), ApiKey::generate().unwrap()];
    let text = format!(
        r#"
        [clients.billing]
        keys = ["{}", "{}"]
        certificates = ["billing.example", "spiffe://example/billing"]
        subjects = ["system:serviceaccount:prod:billing"]
        rights = {{ "invoices:*" = ["write"] }}

        [clients."a name with spaces"]
        rights = {{ }}
        "#,
        keys[0].hashed(),
        keys[1].hashed()
    );
    let clients = ClientsFile::parse(&text).unwrap();
    let fence = "invoices:1".parse().unwrap();
    for found in [
        clients.by_key(keys[0].expose()),
        clients.by_key(keys[1].expose()),
        clients.by_certificate_name("billing.example"),
        clients.by_certificate_name("spiffe://example/billing"),
        clients.by_subject("system:serviceaccount:prod:billing"),
    ] {
        let found = found.unwrap();
        assert_eq!(found.name(), "billing");
        assert!(found.has(Right::Write, &fence) && !found.has(Right::Read, &fence));
    }
    // A credential of one kind is worth nothing as another kind.
    assert!(clients.by_certificate_name("billing").is_none() && clients.by_subject("billing").is_none());
    assert!(clients.by_subject("billing.example").is_none());
    let other = ApiKey::generate().unwrap();
    let forged = keys[0]
        .expose()
        .replace(&keys[0].expose()[21..], &other.expose()[21..]);
    assert!(
        key_id(&forged).is_some()
            && clients.by_key(&forged).is_none()
            && clients.by_key(other.expose()).is_none()
    );
    assert!(clients.contains("a name with spaces") && !clients.contains("billing.example"));
    assert!(ClientsFile::parse("").is_ok());
}

/// Files, and the errors that they cause.
const INVALID_FILES: &str = r#"
    [clients.a]\nkeys = ["PLAIN"]\nrights = {} => line 2
    [clients.a]\nrights = {}\nkeys = "PLAIN" => line 3
    [clients.a]\nrights = {}\nkeis = [] => line 3: unknown field `keis`
    [clients.a]\nkeys = [] => missing field `rights`
    [client.a]\nrights = {} => unknown field `client`
    [clients.a]\nrights = { "x" = ["raed"] } => line 2: unknown variant `raed`, expected one of `lease`, `write`, `read`, `admin`
    [clients.a]\nrights = { "x*y" = ["read"] } => a star is only allowed at the end
    [clients.anonymous]\nrights = {} => client "anonymous": a client's name
    [clients.""]\nrights = {} => a client's name
    [clients.a]\nrights = {}\n[clients.a]\n => line 3
    [clients.a]\nkeys = ["HASHED"]\nrights = {}\n[clients.b]\nkeys = ["HASHED"]\nrights = {} => client "b": the id of a key is listed twice
    [clients.a]\nsubjects = ["s", "s"]\nrights = {} => a JWT subject is listed twice
    PLAIN = "worker" => line 1: unknown field `fgk_...`, expected `clients`
    [clients.a]\nPLAIN = ["lease"] => line 2: unknown field `fgk_...`
    [clients.a]\nrights = { "*" = ["PLAIN"] } => line 2: unknown variant `fgk_...`, expected one of
    [clients.a]\nrights = { "PLAIN/PLAIN" = [] } => "fgk_.../fgk_..." is not a fence pattern
    [clients.PLAIN]\nsubjects = ["s", "s"]\nrights = {} => client "fgk_...": a JWT subject
    [clients.a => line 1"#;

#[test]
fn errors_name_the_line_and_show_no_key() {
    let key = ApiKey::generate().unwrap();
    for line in INVALID_FILES.trim().lines() {
        let (text, expected) = line.trim().split_once(" => ").unwrap();
        let text = text.replace(r"\n", "\n").replace("PLAIN", key.expose());
        let text = text.replace("HASHED", &key.hashed().to_string());
        let error = ClientsFile::parse(&text).err().unwrap();
        assert!(error.contains(expected), "{text}\n{error}");
        assert!(!error.contains(key.expose()) && !error.contains('\n'), "{error}");
    }
}
