//! Errors as people read them: the message with its causes, and the next step.

use fencegate::{
    ConnectError, DatabaseError, Error, FenceName, client::ClientError, internal::text::shell_word,
};

use crate::{
    exit_status::{ExitStatus, database_error},
    settings::{Settings, read_text_variable},
};

/// The catalog views that fencegate reads, and that a host may hide from its tenants.
const CATALOG_VIEWS: [&str; 10] = [
    "pg_database",
    "pg_db_role_setting",
    "pg_locks",
    "pg_prepared_statements",
    "pg_prepared_xacts",
    "pg_replication_slots",
    "pg_roles",
    "pg_settings",
    "pg_stat_activity",
    "pg_stat_replication",
];

/// Returns an error's message, followed by those of its causes. A cause is skipped if the message already
/// ends with it.
pub fn describe(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.ends_with(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    // If the environment names the database, a suggested command needs no `--store`.
    let names_store = |name| read_text_variable(name).is_some();
    if names_store("FENCEGATE_STORE") || names_store("DATABASE_URL") {
        text.replace(" --store URL", "")
    } else {
        text
    }
}

/// Returns whether the role lacks a right in the database.
pub fn is_not_permitted(error: &anyhow::Error) -> bool {
    matches!(database_error(error), Some(DatabaseError::NotPermitted(_)))
}

/// Returns an error's message with advice in parentheses: which setting names the database, and what to do
/// next.
pub async fn explain(error: &anyhow::Error, settings: &Settings) -> String {
    let connect_error = error.chain().find_map(|cause| cause.downcast_ref());
    let concerns_database = match connect_error {
        Some(
            ConnectError::Locks(_)
            | ConnectError::LocksScheme(_)
            | ConnectError::MissingFeature(_)
            | ConnectError::OtherDatabase,
        ) => false,
        Some(_) => true,
        None => database_error(error).is_some(),
    };
    let source = settings.database_source().filter(|_| concerns_database);
    let source = source.map(|source| format!("{source} names this database"));
    let next_step = next_step(error, settings).await;
    let advice: Vec<_> = source.into_iter().chain(next_step).collect();
    if advice.is_empty() {
        describe(error)
    } else {
        format!("{} ({})", describe(error), advice.join("; "))
    }
}

async fn next_step(error: &anyhow::Error, settings: &Settings) -> Option<String> {
    let client_error: Option<&ClientError> = error.chain().find_map(|cause| cause.downcast_ref());
    if let Some(advice) = client_error.and_then(gateway_advice) {
        return Some(advice);
    }
    let problem = client_error.and_then(ClientError::problem);
    if problem.is_some_and(|problem| problem.name() == "unauthenticated") {
        let advice = "set FENCEGATE_API_KEY, or name a file with --api-key-file. If you have done so, the \
                      gateway's log says why it rejects the credential";
        return Some(advice.into());
    }
    if let Some(advice) = database_error(error).and_then(hidden_view_advice) {
        return Some(advice);
    }
    if is_not_permitted(error) {
        return Some(privilege_advice(&settings.database_url()?, settings).await);
    }
    match ExitStatus::of(error) {
        // Gateways give this advice themselves.
        ExitStatus::Held => error.downcast_ref().map(held_advice),
        ExitStatus::Unavailable => Some(format!("find out more with: {}", settings.doctor_command())),
        _ => None,
    }
}

fn held_advice(error: &Error) -> String {
    match error {
        Error::Held {
            fence,
            holder: Some(holder),
        } if holder.may_never_expire() => no_expiry_advice(fence),
        _ => "to wait longer, set or raise --wait".into(),
    }
}

/// Returns the next step if a lock may never expire, so that waiting may not help.
pub fn no_expiry_advice(fence: &FenceName) -> String {
    format!(
        "no expiry is known for this lock: if its holder is gone, run `fencegate lease release {} --force`",
        shell_word(fence.as_str())
    )
}

/// Returns the grant for a catalog view that the role may not read. Postgres names the view only in its
/// message, which may be in any language.
pub fn hidden_view_advice(error: &DatabaseError) -> Option<String> {
    // If the URL names several servers, and none can be used, their errors are joined as `Unavailable`.
    let (DatabaseError::NotPermitted(message) | DatabaseError::Unavailable(message)) = error else {
        return None;
    };
    let mut words = message.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let view = words.find(|word| CATALOG_VIEWS.contains(word))?;
    Some(format!(
        "as an administrator, run `grant select on {view} to ROLE` in this database, for the role that logs \
         in and for the owner of the schema fencegate"
    ))
}

/// Queries which privilege the role lacks, because all of them have the same error code.
async fn privilege_advice(url: &str, settings: &Settings) -> String {
    use fencegate::internal::database::postgres::{PoolSize, begin_without_standby_check, connect};

    const PRIVILEGES_QUERY: &str = "
        select quote_ident(current_user), n.nspowner::regrole::text,
               has_schema_privilege(n.oid, 'usage'), pg_has_role(n.nspowner, 'usage')
          from pg_namespace n where n.nspname = 'fencegate'";
    const CONNECT_AS_OWNER: &str = "connect as the role that ran `fencegate migrate`, or as a member of it";

    let privileges = async {
        let pool = connect(url, &PoolSize::default())?;
        let query = sqlx::query_as::<_, (String, String, bool, bool)>(PRIVILEGES_QUERY);
        Ok(query
            .fetch_optional(&mut *begin_without_standby_check(&pool).await?)
            .await?)
    };
    let (role, owner, may_use_schema, is_member) = match privileges.await {
        Ok(Some(privileges)) => privileges,
        // The role may not create the schema, or may not connect.
        Ok(None) | Err(DatabaseError::NotPermitted(_)) => {
            return "connect as the owner of the database, or grant this role the missing privilege".into();
        }
        Err(_) => return CONNECT_AS_OWNER.into(),
    };
    if is_member {
        format!("{role} has the privileges of fencegate's owner, so grant the one that the error names")
    } else if settings.matches.subcommand_name() == Some("serve") {
        format!(
            "a gateway must connect as {owner}, who owns the schema fencegate, or as a member of that role. \
             A member of a superuser can become one, so docs/operations/production.md has safer roles. To give {role} \
             all privileges of {owner}, run: grant {owner} to {role}"
        )
    } else if may_use_schema || settings.needs_schema_owner() {
        CONNECT_AS_OWNER.into()
    } else {
        format!("as {owner}, run: grant usage on schema fencegate to {role}")
    }
}

/// Returns the next step if a gateway does not respond. This has to match on text, because these public
/// variants have their cause only as a string.
pub fn gateway_advice(error: &ClientError) -> Option<String> {
    let (ClientError::Unreachable { gateway, detail } | ClientError::NoAnswer { gateway, detail }) = error
    else {
        return None;
    };
    let contains = |texts: &[&str]| texts.iter().any(|text| detail.contains(text));
    Some(if contains(&["CaUsedAsEndEntity"]) {
        "the gateway presents a CA certificate: make its certificate with `openssl req -x509 -addext \
         basicConstraints=CA:FALSE -addext subjectAltName=DNS:HOST ...`, and name that with --ca FILE"
            .into()
    } else if contains(&["UnknownIssuer"]) {
        "this machine does not trust the gateway's certificate: name its authority with --ca FILE".into()
    } else if contains(&["NotValidForName", "not valid for name"]) {
        "the certificate is for another host name: use the name in the certificate".into()
    } else if contains(&["invalid HTTP version"]) && gateway.starts_with("http://") {
        format!(
            "the server may expect TLS: try {}",
            gateway.replacen("http", "https", 1)
        )
    } else if contains(&["InvalidContentType"]) {
        format!(
            "the server may not use TLS: try {}, which sends keys and tokens unencrypted",
            gateway.replacen("https", "http", 1)
        )
    } else if contains(&["through the proxy"]) {
        "the environment names this proxy: check that it runs and reaches the gateway, or add the \
         gateway's host to no_proxy"
            .into()
    } else {
        format!("check that it runs with: curl {gateway}/readyz")
    })
}
