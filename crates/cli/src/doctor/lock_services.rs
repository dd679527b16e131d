//! Checks of etcd, ZooKeeper and Redis.
//!
//! None of their failures lets two clients write: the database accepts the current token only. But a lock
//! that is lost lets two clients believe that they hold the fence, and one of them works in vain.

use fencegate::{
    DEFAULT_TTL,
    internal::lock::{Facts, LockService, Server},
};

use super::{
    report::{
        Report,
        Severity::{Down, Note, Unsafe, Warning},
    },
    server_version::{KnownBug, check_version},
};

/// The known bugs, from etcd's change logs.
const ETCD_BUGS: &[KnownBug] = &[
    KnownBug {
        severity: Warning,
        fixed_in: &[[3, 4, 32], [3, 5, 14], [3, 6, 0]],
        effect: "its revision can go back after a crash during a compaction (etcd issue 17780), and locks \
            can be lost with it",
    },
    KnownBug {
        severity: Warning,
        fixed_in: &[[3, 4, 38], [3, 5, 23], [3, 6, 5]],
        effect: "it can confirm the renewal of a revoked lease (etcd pull request 20590). fencegate checks \
            the lock's key with each renewal, other programs that share the lock may not",
    },
];

/// The quota to assume if a member does not report its own.
const ETCD_DEFAULT_QUOTA: u64 = 2 << 30;

/// At ten leases a second, the other half of the default quota lasts for three days.
const ETCD_QUOTA_WARNING_PERCENT: u64 = 50;

/// Over this limit, ZooKeeper accepts a connection and closes it at once, without an error message.
const ZOOKEEPER_CONNECTION_LIMIT: &str = "If the server closes each new connection, this machine may have \
    reached maxClientCnxns in zoo.cfg, which the server's log reports as \"Too many connections\"";

const ZOOKEEPER_BUGS: &[KnownBug] = &[
    KnownBug {
        severity: Down,
        fixed_in: &[[3, 5, 1]],
        effect: "this version lacks container znodes, so it grants no lock",
    },
    KnownBug {
        severity: Note,
        fixed_in: &[[3, 8, 2]],
        effect: "its answers to a create inside a transaction lack the zxid (ZOOKEEPER-4026). fencegate \
        does not need it there",
    },
];

pub fn check(report: &mut Report, service: &str, server: &Server) {
    report.server(format!("lock service: {service} at {}", server.address));
    let facts = match &server.facts {
        Ok(facts) => facts,
        Err(error) => {
            let mut remedy =
                "check that it runs, that this machine may connect to it, and whether it wants TLS"
                    .to_owned();
            if service == "zookeeper" {
                remedy += &format!(". {ZOOKEEPER_CONNECTION_LIMIT}");
            }
            return report
                .add(Down, format!("it does not answer: {error}"))
                .why("if most servers are down, no lease is granted or renewed")
                .remedy(remedy);
        }
    };
    match service {
        "etcd" => check_etcd(report, facts),
        "zookeeper" => check_zookeeper(report, facts),
        _ => check_redis(report, service, facts),
    }
    if let Some((server_time, precision)) = facts.clock {
        report.clock(server_time, precision);
    }
}

/// Checks that all members in an etcd URL belong to one cluster.
pub fn check_same_cluster(report: &mut Report, servers: &[Server]) {
    let mut members = servers
        .iter()
        .filter_map(|server| Some((&server.address, server.facts.as_ref().ok()?.setting("cluster")?)));
    if let Some((first, cluster)) = members.next()
        && let Some((other, other_cluster)) = members.find(|(_, id)| *id != cluster)
    {
        let finding =
            format!("{first} and {other} belong to different clusters, {cluster} and {other_cluster}");
        report
            .add(Unsafe, finding)
            .why("each cluster grants the same lock, so holders displace each other and renewals fail")
            .remedy(
                "name the members of one cluster in --locks. If a replaced member has founded a cluster by \
                 mistake, and no other program uses it, run etcdctl member add, and start that member \
                 without data and with --initial-cluster-state=existing",
            );
    }
}

/// Checks that the servers in a ZooKeeper URL can belong to one ensemble. ZooKeeper tells no id of it, but an
/// ensemble has only one leader, and no standalone server.
pub fn check_same_ensemble(report: &mut Report, servers: &[Server]) {
    let known = servers.iter().filter_map(|server| {
        let facts = server.facts.as_ref().ok()?;
        Some((
            &server.address,
            facts.setting("mode")?,
            facts.setting("IP address and port")?,
        ))
    });
    let known: Vec<_> = known.collect();
    let pairs = known
        .iter()
        .flat_map(|one| known.iter().map(move |other| (one, other)));
    for (&(one, mode, peer), &(other, other_mode, other_peer)) in pairs {
        let finding = match (mode, other_mode) {
            // Two names of one server.
            _ if peer == other_peer => continue,
            ("standalone", _) => format!("{one} runs standalone, but the URL also names {other}"),
            ("leader", "leader") => format!("{one} and {other} are both leaders"),
            _ => continue,
        };
        return report
            .add(Unsafe, finding)
            .why(
                "servers of different ensembles each grant the same lock, so holders displace each other and \
                 renewals fail",
            )
            .remedy(
                "name the servers of one ensemble in --locks, each once. They must all have the same \
                 server.N lines in zoo.cfg",
            );
    }
}

/// Checks the login, and whether there is room for new locks. A server may report its status without either.
pub async fn check_rights(report: &mut Report, service: &dyn LockService) {
    let Err(error) = service.check().await else {
        return;
    };
    let mut remedy = "if the error names no cause, check user, password and certificate in --locks, the \
                      user's rights and quota, and the findings above"
        .to_owned();
    if service.name() == "etcd" {
        remedy += ". To grant the rights: etcdctl role grant-permission ROLE --prefix readwrite PREFIX/";
    } else if service.name() == "zookeeper" {
        remedy += &format!(". {ZOOKEEPER_CONNECTION_LIMIT}");
    }
    report
        .add(Down, format!("it cannot grant locks: {error}"))
        .why("no lease is granted or renewed")
        .remedy(remedy);
}

fn check_etcd(report: &mut Report, facts: &Facts) {
    match &facts.version {
        Some(version) => check_version(report, "etcd", version, ETCD_BUGS),
        None => report
            .add(Note, "it does not tell its status to this user")
            .why("its version and the use of its quota are not checked")
            .remedy("run fencegate doctor once as the user root"),
    }
    if facts.setting("leader") == Some("false") {
        report
            .add(Unsafe, "it has no leader")
            .why("no lease is granted or renewed, so holders lose theirs at the deadline")
            .remedy("start a majority of the members, and check that this member reaches their peer URLs");
    }
    if facts.setting("learner") == Some("true") {
        report
            .add(Note, "it is a learner")
            .why("it grants no lease until it is promoted, so requests go to the other members");
    }
    match facts.setting("members") {
        None => {}
        Some(members @ ("1" | "2")) => report
            .add(
                Warning,
                format!(
                    "its cluster has {members} member{}",
                    if members == "1" { "" } else { "s" }
                ),
            )
            .why("if one member is down, no lease is granted or renewed")
            .remedy("run three members on three machines"),
        Some(members) if facts.setting("members in URL") == Some("1") => report
            .add(
                Warning,
                format!("the URL names only one of its {members} members"),
            )
            .why("no lease is granted while that member is down, unless the address is a load balancer")
            .remedy("name all members in --locks: etcd://a:2379,b:2379,c:2379"),
        Some(members) => report.ok(format!("a cluster of {members} members")),
    }
    check_etcd_quota(report, facts);
    if let Some(alarms) = facts.setting("alarms").filter(|alarms| !alarms.is_empty()) {
        report
            .add(Unsafe, format!("it has the alarm {alarms}"))
            .why("it refuses writes, so no lease is granted")
            .remedy(etcd_alarm_remedy(alarms));
    }
}

/// `etcdctl alarm disarm` clears all alarms at once, so it is safe only if each of them is about space.
fn etcd_alarm_remedy(alarms: &str) -> &'static str {
    if alarms.split(',').all(|alarm| alarm == "Nospace") {
        "etcdctl alarm list; after compaction and defragmentation, etcdctl alarm disarm"
    } else if alarms.split(',').any(|alarm| alarm == "Corrupt") {
        "the data of a member differs from that of the others. Replace that member, and keep the alarm until \
         it is gone: docs/operations/lock-services.md, \"A corrupt member of etcd\""
    } else {
        "etcdctl alarm list, and find the cause in the members' logs"
    }
}

fn check_etcd_quota(report: &mut Report, facts: &Facts) {
    let bytes = |name| facts.setting(name)?.parse::<u64>().ok();
    let Some(size) = bytes("size") else { return };
    let (percent, quota) = match bytes("quota") {
        Some(quota) => (size * 100 / quota, "its quota"),
        None => (size * 100 / ETCD_DEFAULT_QUOTA, "the default quota of 2 GiB"),
    };
    let finding = format!("its database uses {percent} % of {quota}");
    if percent < ETCD_QUOTA_WARNING_PERCENT {
        report.ok(finding)
    } else {
        report
            .add(Warning, finding)
            .why("each lease leaves history until etcd compacts it, and a full etcd grants no lease")
            .remedy(
                "start etcd with --auto-compaction-mode=revision --auto-compaction-retention=10000; \
         after the compaction, run etcdctl defrag on one follower at a time. Defragmenting the \
         leader can end leases, so run etcdctl move-leader first",
            )
    }
}

fn check_zookeeper(report: &mut Report, facts: &Facts) {
    if let Some(mode @ ("not serving" | "read-only")) = facts.setting("mode") {
        return report
            .add(Down, format!("it is outside a quorum: it is {mode}"))
            .why("if most servers are, no lease is granted or renewed")
            .remedy(
                "start a majority of the ensemble, and check that this server reaches the others at the \
                 server.N addresses in zoo.cfg",
            );
    }
    if let Some(longest) = facts.setting("maxSessionTimeout") {
        let finding = format!("its sessions, and so leases, last for up to {longest}");
        match humantime::parse_duration(longest) {
            Ok(longest) if longest < DEFAULT_TTL => report
                .add(Warning, finding)
                .why("leases get a shorter TTL than they ask for, even by default")
                .remedy("raise maxSessionTimeout in zoo.cfg"),
            _ => report.ok(finding),
        }
    }
    let Some(version) = &facts.version else {
        return report
            .add(Note, "it answers without its version")
            .why("it may have known bugs")
            .remedy(format!(
                "add srvr to 4lw.commands.whitelist in zoo.cfg. {ZOOKEEPER_CONNECTION_LIMIT}"
            ));
    };
    check_version(report, "ZooKeeper", version, ZOOKEEPER_BUGS);
    match facts.setting("mode") {
        None => {}
        Some("standalone") => report
            .add(Warning, "it runs standalone")
            .why("while it is down, no lease is granted, and all leases end")
            .remedy("run an ensemble of three servers on three machines"),
        Some(mode) => report.ok(format!("a {mode} of an ensemble")),
    }
}

fn check_redis(report: &mut Report, service: &str, facts: &Facts) {
    let name = match facts.setting("server") {
        Some("valkey") => "Valkey",
        _ => "Redis",
    };
    let version = facts.version.as_deref().unwrap_or("of an unknown version");
    report.ok(format!("{name} {version}"));
    let is_in_cluster = facts.setting("mode") == Some("cluster");
    if is_in_cluster && service == "redlock" {
        report
            .add(Unsafe, "it belongs to a Redis Cluster")
            .why("Redlock needs independent servers, and a cluster refuses its requests")
            .remedy("name one server of the cluster with redis://");
    } else if is_in_cluster {
        report.ok("a server of a Redis Cluster, which leads to the others");
    } else if facts.setting("role") == Some("replica") {
        report
            .add(Unsafe, "it is a replica")
            .why("it refuses writes, so it grants no lease")
            .remedy("name the master, or the sentinels with redis+sentinel://");
    }
    if service == "redlock"
        && facts
            .setting("connected_slaves")
            .is_some_and(|count| count != "0")
    {
        report
            .add(Warning, "it has replicas")
            .why(
                "Redlock needs independent servers: after a failover to a replica, the last locks are \
                lost",
            )
            .remedy("run the servers of a redlock without replicas");
    }
    let lost_locks = "locks that are lost in a crash are granted again, while their holders still work";
    let remedy = "set appendfsync always in redis.conf";
    match (facts.setting("aof_enabled"), facts.setting("appendfsync")) {
        (None, None) => report
            .add(Note, "its settings cannot be read: the user may not run INFO")
            .why(lost_locks)
            .remedy("make sure of appendonly yes, appendfsync always and maxmemory-policy noeviction"),
        (Some("0"), _) => report.add(Warning, "appendonly is off").why(lost_locks).remedy(
            "run CONFIG SET appendonly yes, and wait until Redis has written the file, because a restart \
                 without that file loses all keys. Then set appendonly yes and appendfsync always in \
                 redis.conf",
        ),
        (_, Some("always")) => report.ok("each write is on disk before it is acknowledged"),
        (_, Some(other)) => report
            .add(Warning, format!("appendfsync is {other}"))
            .why(lost_locks)
            .remedy(remedy),
        (_, None) => report
            .add(Note, "appendfsync cannot be read")
            .why(lost_locks)
            .remedy("make sure that appendfsync is set to always"),
    }
    let policy = facts.setting("maxmemory_policy").unwrap_or("noeviction");
    if policy != "noeviction" && facts.setting("maxmemory").is_some_and(|limit| limit != "0") {
        report
            .add(Warning, format!("maxmemory-policy is {policy}"))
            .why("when the memory is full, it deletes locks that are held")
            .remedy(
                "keep locks on a server with maxmemory-policy noeviction. Move any caches off that server \
                 first, because their writes would fail when its memory is full",
            );
    }
}

#[cfg(test)]
mod tests {
    use super::{super::report::Severity, *};

    #[test]
    fn zookeeper_without_container_znodes_is_down() {
        for (version, severity) in [("3.4.14", Down), ("3.5.5", Note)] {
            let mut report = Report::default();
            check_version(&mut report, "ZooKeeper", version, ZOOKEEPER_BUGS);
            assert_eq!(report.worst(), severity, "{version}");
        }
    }

    #[test]
    fn etcd_in_docker_compose_has_no_known_bug() {
        let file = include_str!("../../../../docker-compose.yml");
        let version = file
            .split("coreos/etcd:v")
            .nth(1)
            .and_then(|rest| rest.lines().next())
            .unwrap();
        let mut report = Report::default();
        check_version(&mut report, "etcd", version, ETCD_BUGS);
        assert_eq!(report.worst(), Severity::Ok);
    }
}
