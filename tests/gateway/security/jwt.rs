//! JSON Web Tokens: verification of signature, issuer, audience and times.

use std::path::Path;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use fencegate_gateway::http::{
    Config,
    auth::{AuthError, Authentication, Credentials, Jwt, JwtAlgorithm},
};
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode, get_current_timestamp};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};
use serde_json::{Value, json};
use testkit::{
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{Authority, ClientsFile, HttpClient, HttpResponse, Program},
};

use crate::in_process_gateway::sqlite_gateway;

/// The secret that signs JWTs.
pub const JWT_SECRET: &str = "0123456789abcdef0123456789abcdef-a-secret";

/// Accepts JWTs that are signed with [`JWT_SECRET`], which is written to a file in this folder.
pub fn accept_hs256(folder: &Path) -> Jwt {
    let file = folder.join("secret");
    std::fs::write(&file, format!("{JWT_SECRET}\n")).unwrap();
    Jwt::new(JwtAlgorithm::Hs256, vec![file])
}

/// Returns a JWT with these claims.
pub fn sign(claims: &Value) -> String {
    // Fails if another test has chosen it.
    let _ = jsonwebtoken::crypto::rust_crypto::DEFAULT_PROVIDER.install_default();
    encode(
        &Header::default(),
        claims,
        &EncodingKey::from_secret(JWT_SECRET.as_bytes()).unwrap(),
    )
    .unwrap()
}

pub fn in_an_hour() -> u64 {
    get_current_timestamp() + 3600
}

fn authentication(jwt: Jwt) -> Result<Authentication, AuthError> {
    let mut credentials = Credentials::default();
    credentials.jwt = Some(jwt);
    Authentication::load(credentials)
}

/// Starts a gateway that accepts JWTs.
pub async fn gateway(jwt: Jwt) -> HttpClient {
    let authentication = Some(authentication(jwt).unwrap());
    let configure = |config: &mut Config| config.authentication = authentication;
    sqlite_gateway(configure).await.client()
}

/// Valid claims, except for these.
fn claims(changes: Value) -> Value {
    let mut claims = json!({"sub": "worker", "exp": in_an_hour(), "fencegate": {"*": ["read"]}});
    claims
        .as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    claims
}

async fn list(client: &HttpClient, jwt: &str) -> HttpResponse {
    client.with_credential(jwt).get("/v1/fences").await
}

#[tokio::test]
async fn every_claim_is_checked() {
    let folder = testkit::folder("jwt");
    let client = gateway(accept_hs256(folder.path())).await;
    let now = get_current_timestamp();
    list(&client, &sign(&claims(json!({})))).await.expect(200);
    let mut invalid = vec![
        json!({"exp": now - 60}),
        json!({"exp": -1}),
        json!({"exp": "tomorrow"}),
        json!({"exp": in_an_hour().to_string()}),
        json!({"exp": null}),
        json!({"nbf": now + 600}),
        json!({"aud": "another service"}),
        json!({"sub": ""}),
        json!({"sub": "anonymous"}),
        json!({"sub": "a\nb"}),
        json!({"sub": "x".repeat(201)}),
        json!({"sub": 7}),
        json!({"fencegate": {"*": ["everything"]}}),
        json!({"fencegate": "*"}),
        json!({"fencegate": {"a*b": ["read"]}}),
        json!({"too long": "x".repeat(20_000)}),
    ];
    invalid = invalid.into_iter().map(claims).collect();
    for missing in ["exp", "sub", "fencegate"] {
        let mut without = claims(json!({}));
        without.as_object_mut().unwrap().remove(missing);
        invalid.push(without);
    }
    for claims in invalid {
        assert_eq!(list(&client, &sign(&claims)).await.status, 401, "{claims:.200}");
    }
    // Within the leeway, and also from the cache.
    let expired = sign(&claims(json!({"exp": now - 5})));
    for _ in 0..2 {
        list(&client, &expired).await.expect(200);
    }
    let problem = list(&client, "fgk-mistyped")
        .await
        .problem(401, "unauthenticated");
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("API key") && detail.contains("JWT"), "{detail}");
}

#[tokio::test]
async fn audience_and_issuer_have_to_match() {
    let folder = testkit::folder("jwt");
    let mut jwt = accept_hs256(folder.path());
    jwt.audiences = vec!["fencegate".into(), "other".into()];
    jwt.issuers = vec!["https://issuer.example".into()];
    let client = gateway(jwt).await;
    let valid = json!({"aud": ["fencegate", "x"], "iss": "https://issuer.example"});
    list(&client, &sign(&claims(valid.clone()))).await.expect(200);
    for (claim, value) in [
        ("aud", Value::Null),
        ("aud", json!("x")),
        ("aud", json!([])),
        ("aud", json!(7)),
        ("iss", Value::Null),
        ("iss", json!("https://issuer.example.evil")),
        ("iss", json!(7)),
    ] {
        let mut claims = claims(valid.clone());
        claims[claim] = value;
        assert_eq!(list(&client, &sign(&claims)).await.status, 401, "{claims}");
    }
}

#[tokio::test]
async fn jwt_cannot_choose_its_algorithm() {
    let folder = testkit::folder("jwt");
    let valid = claims(json!({}));
    // Installs the library's provider.
    sign(&valid);
    for (algorithm, header_algorithm, key_algorithm) in [
        (JwtAlgorithm::Es256, Algorithm::ES256, &PKCS_ECDSA_P256_SHA256),
        (JwtAlgorithm::EdDsa, Algorithm::EdDSA, &PKCS_ED25519),
    ] {
        let [pair, other] = [(); 2].map(|()| KeyPair::generate_for(key_algorithm).unwrap());
        let file = folder.path().join(algorithm.as_str());
        std::fs::write(&file, pair.public_key_pem()).unwrap();
        let private = |pair: &KeyPair| match algorithm {
            JwtAlgorithm::Es256 => EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap(),
            _ => EncodingKey::from_ed_pem(pair.serialize_pem().as_bytes()).unwrap(),
        };
        let client = gateway(Jwt::new(algorithm, vec![file.clone()])).await;
        let jwt = encode(&Header::new(header_algorithm), &valid, &private(&pair)).unwrap();
        list(&client, &jwt).await.expect(200);

        let parts: Vec<_> = jwt.split('.').collect();
        let [header, body, signature] = parts[..] else {
            panic!("{jwt}")
        };
        let part = |json: Value| BASE64_URL_SAFE_NO_PAD.encode(json.to_string());
        let mut forged = vec![
            encode(&Header::new(header_algorithm), &valid, &private(&other)).unwrap(),
            format!("{header}.{}.{signature}", part(claims(json!({"sub": "root"})))),
            format!("{header}.{body}."),
            format!("{header}.{body}"),
            format!("{jwt}.{signature}"),
        ];
        for none in ["none", "None", "NONE", "nOnE", ""] {
            let header = part(json!({"alg": none, "typ": "JWT"}));
            forged.extend(["", ".", &format!(".{signature}")].map(|end| format!("{header}.{body}{end}")));
        }
        // The public key as the secret of an HMAC.
        let public = pair.public_key_pem();
        for secret in [
            public.as_bytes(),
            public.trim_end().as_bytes(),
            pair.public_key_raw(),
        ] {
            let hs256 = encode(
                &Header::default(),
                &valid,
                &EncodingKey::from_secret(secret).unwrap(),
            )
            .unwrap();
            forged.push(format!("{header}.{}", hs256.split_once('.').unwrap().1));
            forged.push(hs256);
        }
        let mut critical = Header::new(header_algorithm);
        critical.crit = Some(vec!["b64".into()]);
        forged.push(encode(&critical, &valid, &private(&pair)).unwrap());
        for forged in forged {
            assert_eq!(list(&client, &forged).await.status, 401, "{algorithm:?} {forged}");
        }
        // Nor is a public key accepted where a secret is configured.
        assert!(authentication(Jwt::new(JwtAlgorithm::Hs256, vec![file])).is_err());
    }
}

#[tokio::test]
async fn keys_can_be_rotated() {
    let folder = testkit::folder("jwt");
    let old = "the-old-secret-of-thirty-two-bytes-and-more";
    let mut jwt = accept_hs256(folder.path());
    jwt.keys.push(folder.path().join("old"));
    std::fs::write(&jwt.keys[1], old).unwrap();
    let client = gateway(jwt).await;
    let valid = claims(json!({}));
    list(&client, &sign(&valid)).await.expect(200);
    let signed = encode(
        &Header::default(),
        &valid,
        &EncodingKey::from_secret(old.as_bytes()).unwrap(),
    )
    .unwrap();
    list(&client, &signed).await.expect(200);
}

#[tokio::test]
async fn all_public_keys_of_a_file_verify_and_no_other_key_does() {
    let folder = testkit::folder("jwt");
    let file = folder.path().join("keys.pem");
    let pairs = [(); 2].map(|()| KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap());
    let public = pairs.each_ref().map(KeyPair::public_key_pem).concat();
    std::fs::write(&file, format!("\u{feff}{public}")).unwrap();
    let client = gateway(Jwt::new(JwtAlgorithm::Es256, vec![file.clone()])).await;
    for pair in &pairs {
        let key = EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap();
        let jwt = encode(&Header::new(Algorithm::ES256), &claims(json!({})), &key).unwrap();
        list(&client, &jwt).await.expect(200);
    }
    let other_curve = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap();
    for (text, expected) in [
        (pairs[0].serialize_pem(), "private key"),
        (other_curve.public_key_pem(), "not a key for the curve"),
    ] {
        std::fs::write(&file, text).unwrap();
        let error = authentication(Jwt::new(JwtAlgorithm::Es256, vec![file.clone()])).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    let jwk = r#"{"kty": "RSA", "e": "AQAB", "n": "u1SU1LfVLPHCozMxH2Mo4lgOEePzNm0tRgeLezV6ffAt0g"}"#;
    std::fs::write(&file, jwk).unwrap();
    assert!(authentication(Jwt::new(JwtAlgorithm::Hs256, vec![file])).is_err());
}

#[tokio::test]
async fn second_certificate_is_skipped_with_a_warning_unless_it_is_the_authority_of_the_first() {
    let self_signed = || {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = CertificateParams::default().self_signed(&key).unwrap();
        (certificate.pem(), key.serialize_pem())
    };
    let authority = Authority::new();
    let program = Program::new();
    for ((first, key), second, is_logged) in [
        (self_signed(), self_signed().0, true),
        (
            authority.issue_client("old"),
            authority.issue_client("new").0,
            true,
        ),
        (authority.issue_client("issuer"), authority.pem(), false),
    ] {
        std::fs::write(program.folder.path().join("keys.pem"), first + &second).unwrap();
        let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--store=sqlite:store.db"]);
        command.args(["--jwt-algorithm=ES256", "--jwt-keys=keys.pem"]);
        let (process, client) = program.serve(command).await;
        let log = process.log();
        assert_eq!(log.contains("JWT key skipped"), is_logged, "{log}");
        assert_eq!(log.contains("a certificate in PEM block 2"), is_logged, "{log}");
        // Fails if another test has chosen it.
        let _ = jsonwebtoken::crypto::rust_crypto::DEFAULT_PROVIDER.install_default();
        let key = EncodingKey::from_ec_pem(key.as_bytes()).unwrap();
        let jwt = encode(&Header::new(Algorithm::ES256), &claims(json!({})), &key).unwrap();
        list(&client, &jwt).await.expect(200);
    }
}

#[tokio::test]
async fn random_secret_may_end_in_a_byte_that_is_white_space() {
    let folder = testkit::folder("jwt");
    let file = folder.path().join("secret");
    let secret: Vec<u8> = (160..192).chain(*b" ").collect();
    std::fs::write(&file, &secret).unwrap();
    let client = gateway(Jwt::new(JwtAlgorithm::Hs256, vec![file])).await;
    for secret in [&secret[..], &secret[..32]] {
        let key = EncodingKey::from_secret(secret).unwrap();
        let jwt = encode(&Header::default(), &claims(json!({})), &key).unwrap();
        list(&client, &jwt).await.expect(200);
    }
}

#[test]
fn invalid_keys_are_named_and_never_shown() {
    let folder = testkit::folder("jwt");
    let pem = "-----BEGIN PUBLIC KEY-----\nhunter2\n-----END PUBLIC KEY-----\n";
    for (algorithm, name, text) in [
        (JwtAlgorithm::Hs256, "short", Some("hunter2")),
        (JwtAlgorithm::Hs256, "pem", Some(pem)),
        (JwtAlgorithm::Rs256, "pem", Some(pem)),
        (JwtAlgorithm::Es256, "secret", Some(JWT_SECRET)),
        (JwtAlgorithm::EdDsa, "pem", Some(pem)),
        (JwtAlgorithm::EdDsa, "missing", None),
    ] {
        let path = folder.path().join(name);
        text.into_iter()
            .for_each(|text| std::fs::write(&path, text).unwrap());
        let error = authentication(Jwt::new(algorithm, vec![path.clone()]))
            .unwrap_err()
            .to_string();
        assert!(error.contains(&*path.display().to_string()), "{error}");
        assert!(
            !error.contains("hunter2") && !error.contains(JWT_SECRET),
            "{error}"
        );
    }
}

#[tokio::test]
async fn subject_is_no_name_of_the_clients_file() {
    let clients = ClientsFile::new([("billing", json!({"*": ["read"]}))]);
    let subject = "system:serviceaccount:prod:reports";
    clients.append(&format!(
        "[clients.reports]\nsubjects = [\"{subject}\"]\nrights = {{ \"*\" = [\"read\"] }}\n"
    ));
    let jwt = accept_hs256(clients.folder.path());
    let client = sqlite_gateway(|config| *config = clients.config(Some(jwt)))
        .await
        .client();
    for name in ["billing", "reports"] {
        assert_eq!(
            list(&client, &sign(&claims(json!({"sub": name})))).await.status,
            401
        );
    }
    // A listed subject has the rights of the file, not those of the token.
    let jwt = sign(&claims(json!({"sub": subject, "fencegate": {"*": ["lease"]}})));
    list(&client, &jwt).await.expect(200);
    let lease = client.with_credential(&jwt).lease("f", json!({})).await;
    lease.problem(403, "forbidden");
}

/// Returns the public key of a pair as a member of a key set.
fn jwk(pair: &KeyPair, usage: &str) -> Value {
    let encoded = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
    match pair.public_key_raw() {
        key if key.len() == 32 => json!({"kty": "OKP", "crv": "Ed25519", "use": usage, "x": encoded(key)}),
        key => {
            let (x, y) = (encoded(&key[1..33]), encoded(&key[33..]));
            json!({"kty": "EC", "crv": "P-256", "use": usage, "x": x, "y": y})
        }
    }
}

#[tokio::test]
async fn key_set_is_read_and_reloaded() {
    let folder = testkit::folder("jwt");
    let file = folder.path().join("jwks.json");
    let valid = claims(json!({}));
    // Installs the library's provider.
    sign(&valid);
    for (algorithm, key_algorithm) in [
        (JwtAlgorithm::Es256, &PKCS_ECDSA_P256_SHA256),
        (JwtAlgorithm::EdDsa, &PKCS_ED25519),
    ] {
        let [old, new] = [(); 2].map(|()| KeyPair::generate_for(key_algorithm).unwrap());
        let [of_old, of_new] = [&old, &new].map(|pair| {
            let pem = pair.serialize_pem().into_bytes();
            let (algorithm, key) = match algorithm {
                JwtAlgorithm::Es256 => (Algorithm::ES256, EncodingKey::from_ec_pem(&pem)),
                _ => (Algorithm::EdDSA, EncodingKey::from_ed_pem(&pem)),
            };
            encode(&Header::new(algorithm), &valid, &key.unwrap()).unwrap()
        });
        let write = |keys: Value| std::fs::write(&file, json!({"keys": keys}).to_string()).unwrap();
        write(json!([{"kty": "RSA", "alg": "RSA-OAEP"}, jwk(&new, "enc"), jwk(&old, "sig")]));
        let loaded = authentication(Jwt::new(algorithm, vec![file.clone()])).unwrap();
        let gateway = sqlite_gateway(|config| config.authentication = Some(loaded.clone())).await;
        let client = gateway.client();
        let statuses = async || {
            [
                list(&client, &of_old).await.status,
                list(&client, &of_new).await.status,
            ]
        };
        assert_eq!(statuses().await, [200, 401]);
        // Unusable keys are skipped.
        let damaged = |member: &str, value: Value| {
            let mut key = jwk(&old, "sig");
            key[member] = value;
            key
        };
        write(json!([
            7,
            damaged("x", Value::Null),
            damaged("x", json!("not base64")),
            damaged("x", json!("AAAA")),
            damaged("key_ops", json!(7)),
            damaged("d", json!("private")),
            jwk(&new, "sig"),
        ]));
        // Without a signal.
        eventually(CONDITION_TIMEOUT, async || statuses().await == [401, 200]).await;
        for (keys, cause) in [
            (json!([jwk(&old, "enc")]), "check jwt_algorithm"),
            (json!([{"kty": "EC", "d": "private"}]), "contains a private key"),
            (json!(7), "is not a JSON Web Key Set"),
        ] {
            write(keys);
            let error = loaded.reload().unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        assert_eq!(statuses().await, [401, 200]);
    }
}

/// The modulus of an RSA key with 2048 bits, and a JWT that OpenSSL has signed with it. It expires in 2100.
const RSA_MODULUS: &str = "\
    xHNHqDJwkqvQAAnQ0iix2EFRHD7O7p-iuhgi3ZDwlu8Eu2vBsOrmvcDs7yB2bxsWN3zFPxvIItExTc0-aE07ablfb_8ILwXcsbDt\
    CAl55wd56uPQf_vJWx1OtQ-WfFsDe2Z9FqdcM6wK0MqdTwmaLkvEBV9NOR3GWP6Bqh-G2C_NqslF3dFkZy14ifhrIPnsamjtmJfM\
    KhXBKFsicIZ1bMz4jvRBBmEhf7GSaBG2Ak8A3LQ6SrwUV1Mngwp1QZmsv6QDBCOwWLMcgCrGuo_xbVskbD3rxgQQ51OCrQl_TGG4\
    KOwCYhoEunN4z_jB8YWYX1Ty9K2cY0HtpIf7OcxQoQ";
const RSA_JWT: &str = "\
    eyJhbGciOiJSUzI1NiIsImtpZCI6ImEifQ.eyJzdWIiOiJ3b3JrZXIiLCJleHAiOjQxMDI0NDQ4MDAsImZlbmNlZ2F0ZSI6eyIqI\
    jpbInJlYWQiXX19.wXvd7F-O4QZRBty2tUTAYg-H6HTUoe0yiQ9yAj3eWazYH7UJ3Md3OJY53zE0z4I2xcYPp0LswujPYJKCJp6y\
    YrKWuDLBRUC1toydZANkhn3BVQOKqt2EnD9G2oR8UE8qCuA2oyDzHKclFdRrAJvF68W_IZwuwRSCCZ5e0E6hvP3vNseMbKtPbulm\
    LVhO14oGpSoSUHXOyZdHd8sfPeTvQqri3mntUFHobbeiLuGJ7bQt1Wr7omoZgUoo1Xk89wbi0YPM5qdU5bM75HPSOtmGLruYjg3t\
    duiz55-x3BNZSNfnNPgG8tBoBl2MV0Y7acKzRrQj7-4PjcihwUCj_Jc0iw";

#[tokio::test]
async fn rsa_key_of_a_key_set_verifies_until_it_is_removed() {
    let folder = testkit::folder("jwt");
    let file = folder.path().join("jwks.json");
    let write = |keys: Value| std::fs::write(&file, json!({"keys": keys}).to_string()).unwrap();
    let key = |modulus: &str, usage: &str| json!({"kty": "RSA", "use": usage, "n": modulus, "e": "AQAB"});
    let other = key(
        &format!("{}AAAA{}", &RSA_MODULUS[..100], &RSA_MODULUS[104..]),
        "sig",
    );
    let curve = jwk(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap(), "sig");
    let unknown = json!({"kty": "EC", "crv": "secp256k1", "alg": "ES256K", "x": "AA", "y": "AA"});
    write(json!([unknown, curve, other, key(RSA_MODULUS, "sig")]));
    let loaded = authentication(Jwt::new(JwtAlgorithm::Rs256, vec![file.clone()])).unwrap();
    let gateway = sqlite_gateway(|config| config.authentication = Some(loaded.clone())).await;
    let client = gateway.client();
    list(&client, RSA_JWT).await.expect(200);

    write(json!([{"kty": "RSA", "n": RSA_MODULUS}]));
    let error = loaded.reload().unwrap_err().to_string();
    assert!(error.contains("malformed key for RS256"), "{error}");
    list(&client, RSA_JWT).await.expect(200);
    write(json!([other, key(RSA_MODULUS, "enc")]));
    loaded.reload().unwrap();
    assert_eq!(list(&client, RSA_JWT).await.status, 401);
}
