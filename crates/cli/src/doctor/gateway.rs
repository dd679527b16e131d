//! Checks of a gateway.

use std::time::Duration;

use fencegate::client::{Client, GatewayHealth};
use time::{OffsetDateTime, format_description::well_known::Rfc2822};

use super::{
    lost_protections,
    report::{
        Report,
        Severity::{Down, Note, Unsafe, Warning},
    },
};
use crate::error_messages::gateway_advice;

pub async fn check(report: &mut Report, client: &Client) {
    report.server(format!("gateway: {}", client.url()));
    let health = match client.health().await {
        Ok(health) => health,
        Err(error) => {
            let remedy = gateway_advice(&error).unwrap_or_else(|| format!("curl {}/readyz", client.url()));
            return report
                .add(Down, error.to_string())
                .why("it cannot be used")
                .remedy(remedy);
        }
    };
    if client.url().starts_with("http://") && !client.is_loopback() {
        report
            .add(Warning, "the connection is not encrypted")
            .why("tokens and API keys are credentials, and can be read on the network")
            .remedy("give the gateway a certificate, and use its https URL");
    }
    check_merged_slashes(report, client).await;
    if let Ok(true) = client.is_behind_decoded_paths().await {
        report
            .add(Warning, "a proxy in front of it decodes paths")
            .why("a row whose key has a slash cannot be reached, and a write to ./a changes the row a")
            .remedy("let the proxy pass the path on as it was sent: docs/operations/gateway.md, \"Behind a proxy\"");
    }
    for (name, dependency) in [
        ("database", &health.store),
        ("lock service", &health.lock_service),
    ] {
        // Any client with a right learns which server is down, as in `status`.
        let mut servers = health.servers.iter();
        let down = servers.find(|server| server.role == name && server.problem.is_some());
        let found = dependency.as_ref().map(|found| (&found.name, &found.problem));
        match found.or(down.map(|server| (&server.name, &server.problem))) {
            None => {
                let hidden = report.add(Note, format!("its {name} is hidden"));
                hidden.why("only clients with the right admin see it");
            }
            Some((server, None)) => report.ok(format!("its {name} works: {server}")),
            Some((server, Some(problem))) => report
                .add(Down, format!("its {name} does not work: {server}: {problem}"))
                .why("requests that need it are refused")
                .remedy("run fencegate doctor with the gateway's --store and --locks"),
        }
    }
    match health.status.as_str() {
        "ready" => report.ok("ready for requests from a load balancer"),
        "draining" => {
            let draining = report.add(Note, "it is shutting down");
            draining.why("it stops accepting connections in a moment");
        }
        status => report
            .add(Down, status)
            .why("requests are refused")
            .remedy("read the gateway's log"),
    }
    if let Some(date) = health
        .date
        .as_ref()
        .and_then(|date| OffsetDateTime::parse(date, &Rfc2822).ok())
    {
        report.clock(date, Duration::from_secs(1));
    }
    check_protections(report, client, &health).await;
}

/// Reports the tables that this client may read and that had lost their protection at the gateway's last
/// check.
async fn check_protections(report: &mut Report, client: &Client, health: &GatewayHealth) {
    let cause = match health.servers.first() {
        None => "this client has no rights".to_owned(),
        Some(database) if database.name != "postgres" || database.problem.is_some() => return,
        // No fence has a slash in its name, so the other lists are empty.
        Some(_) => match client
            .overview::<fencegate_gateway::overview::Overview>("/", 1)
            .await
        {
            Ok(overview) => {
                for lost in overview.lost_protections {
                    let protect = lost_protections::protect_statement(&lost.remedy);
                    lost_protections::report(report, &lost.table, &lost.cause, &lost.problem, &protect);
                }
                return;
            }
            Err(error) => error.to_string(),
        },
    };
    report
        .add(Note, format!("lost protections of tables are not shown: {cause}"))
        .why("stale holders can write to such a table")
        .remedy("use a key with the right read on all fences, or run fencegate doctor with --store");
}

async fn check_merged_slashes(report: &mut Report, client: &Client) {
    match client.is_behind_merged_slashes().await {
        Ok(true) => report
            .add(Unsafe, "a proxy in front of it merges slashes")
            .why("a write to the record a//b changes a/b")
            .remedy(
                "switch that off in the proxy: merge_slashes off in nginx, MergeSlashes Off in Apache, \
                 sanitizePath: false in Traefik",
            ),
        Err(error)
            if error
                .problem()
                .is_some_and(|problem| problem.name() == "unauthenticated") =>
        {
            report
                .add(Warning, "a proxy in front of it may merge slashes")
                .why(
                    "a write to the record a//b would change a/b, and only a client with a key can test that",
                )
                .remedy("set FENCEGATE_API_KEY to any key of this gateway, and run doctor again")
        }
        Ok(false) | Err(_) => {}
    }
}
