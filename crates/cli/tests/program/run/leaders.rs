//! `fencegate run --lead`: candidates that are paused, killed and cut off.

use rustix::process::Signal;
use testkit::{
    Backend, Process, Proxy, Session, eventually, eventually::CONDITION_TIMEOUT, process::is_alive,
};

use crate::terminal::{Terminal, exit_status};

/// Writes for as long as it lives, and ignores SIGTERM and errors. All its processes share a lock on a file,
/// so the next command of this candidate notices if one of them is left.
const STUBBORN_WORK: &str = r#"
    trap '' TERM
    exec 9> "running-$1"
    flock --nonblock 9 || touch overlap
    while :; do echo "insert into work (token, candidate) values (${FENCING_TOKEN%-*}, $1);"; sleep 0.05; done |
        psql -Xq "$WORK_URL" 2> "errors-$1"
"#;

/// The trigger numbers the rows as they commit, one transaction at a time.
const WORK_TABLE: &str = "
    create table work (token bigint, candidate int);
    create table commits (place bigint generated always as identity, token bigint, candidate int);
    create function note_commit() returns trigger language plpgsql as $$ begin
        perform pg_advisory_xact_lock(1);
        insert into commits (token, candidate) values (new.token, new.candidate);
        return null;
    end $$;
    create constraint trigger note_commit after insert on work deferrable initially deferred
        for each row execute function note_commit()";

/// Waits for a write under a newer token than `token`. Returns that token, and its candidate.
async fn next_leader(session: &mut Session, token: u64) -> (u64, usize) {
    session
        .until(&format!(
            "select exists (select from commits where token > {token})"
        ))
        .await;
    let newest = session.text("select token || ' ' || candidate from commits order by token desc limit 1");
    let newest = newest.await;
    let (token, candidate) = newest.split_once(' ').unwrap();
    (token.parse().unwrap(), candidate.parse().unwrap())
}

async fn until_candidate_again(process: &Process, times: usize) {
    eventually(CONDITION_TIMEOUT, async || losses(process) > times).await;
}

fn losses(process: &Process) -> usize {
    process.log().matches("starts again").count()
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs flock")]
async fn tokens_never_fall_while_leaders_are_paused_cut_off_and_killed() {
    let backend = Backend::postgres().await;
    let (mut session, mut terminal) = (backend.session().await, Terminal::new());
    session.must(WORK_TABLE).await;
    terminal.set("WORK_URL", &backend.url);
    terminal.run("fencegate protect work --fence scheduler --store $WORK_URL");
    std::fs::write(terminal.file("work.sh"), STUBBORN_WORK).unwrap();
    let server = format!("127.0.0.1:{}", backend.postgres.as_ref().unwrap().port());
    let (mut candidates, mut proxies) = (Vec::new(), Vec::new());
    for candidate in 0..3 {
        let proxy = Proxy::start(&server).await;
        let url = backend.url.replace(&server, &proxy.addr().to_string());
        candidates.push(terminal.start(&format!(
            "fencegate run scheduler --lead --ttl 2s --grace 500ms --store {url} -- sh work.sh {candidate}"
        )));
        proxies.push(proxy);
    }

    // Only `run` is paused: its command goes on writing.
    let (token, paused) = next_leader(&mut session, 0).await;
    let times = losses(&candidates[paused]);
    candidates[paused].stop();
    let (token, cut_off) = next_leader(&mut session, token).await;
    let errors = terminal.file(&format!("errors-{paused}"));
    eventually(CONDITION_TIMEOUT, async || {
        // If the old leader's write is slow, the takeover terminates its connection.
        let errors = std::fs::read_to_string(&errors).unwrap();
        errors.contains("stale") || errors.contains("terminating connection")
    })
    .await;
    candidates[paused].cont();
    until_candidate_again(&candidates[paused], times).await;

    let times = losses(&candidates[cut_off]);
    proxies[cut_off].pause();
    let (token, killed) = next_leader(&mut session, token).await;
    proxies[cut_off].resume();
    until_candidate_again(&candidates[cut_off], times).await;

    candidates[killed].signal(Signal::KILL);
    let (token, killed_next) = next_leader(&mut session, token).await;
    candidates[killed_next].signal(Signal::KILL);
    let (token, last) = next_leader(&mut session, token).await;
    // The last candidate finds the fence free while its old command still ignores SIGTERM.
    terminal.run("fencegate lease release scheduler --force --store $WORK_URL");
    assert_eq!(next_leader(&mut session, token).await.1, last);

    let falls =
        "select count(*) from (select token < lag(token) over (order by place) as falls from commits) c
        where falls";
    assert_eq!(session.text(falls).await, "0");
    assert!(!terminal.file("overlap").exists());
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs flock")]
async fn processes_that_a_deposed_leader_left_behind_end_before_it_starts_again() {
    let terminal = Terminal::with_sqlite();
    let work = "exec 9> running; flock --nonblock 9 || exit 1
        test -e deposed && exit 7
        trap '' TERM; sleep 600 &
        touch deposed; fencegate lease release scheduler --force";
    std::fs::write(terminal.file("work.sh"), work).unwrap();
    let mut leader = terminal.start("fencegate run scheduler --lead --grace 200ms -- sh work.sh");
    assert_eq!(exit_status(&mut leader).await, 7, "{}", leader.log());
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs prlimit")]
async fn leader_lasts_through_an_outage_and_hands_over_at_its_exit() {
    let (mut backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    terminal.set("DATABASE_URL", &backend.url);
    let lead = "fencegate run scheduler --lead --ttl 1s -- sh -c 'ulimit -Sn >> starts; exec sleep 600'";
    let mut leader = terminal.start(&format!("prlimit --nofile=500: {lead}"));
    let starts = || std::fs::read_to_string(terminal.file("starts")).unwrap_or_default();
    eventually(CONDITION_TIMEOUT, async || starts() == "500\n").await;
    let postgres = backend.postgres.as_mut().unwrap();
    postgres.shut_down().await;
    until_candidate_again(&leader, 0).await;
    postgres.restart().await;
    eventually(CONDITION_TIMEOUT, async || starts() == "500\n500\n").await;

    leader.signal(Signal::TERM);
    assert_eq!(exit_status(&mut leader).await, 128 + 15, "{}", leader.log());
    terminal.run("fencegate run scheduler --wait 0s -- true");
}

#[tokio::test]
async fn leader_that_was_asked_to_end_does_not_stand_again() {
    let terminal = Terminal::with_sqlite();
    let work = "trap 'fencegate lease release scheduler --force; exit' TERM; touch begun; sleep 600 & wait";
    std::fs::write(terminal.file("work.sh"), work).unwrap();
    let mut leader = terminal.start("fencegate run scheduler --lead -- sh work.sh");
    terminal.until("begun").await;
    leader.signal(Signal::TERM);
    assert_eq!(exit_status(&mut leader).await, 76, "{}", leader.log());
}

#[tokio::test]
async fn leader_that_is_asked_to_end_after_its_command_was_killed_does_not_stand_again() {
    let terminal = Terminal::with_sqlite();
    // The worker's first SIGTERM follows the kill. It then asks `run` to stop, until that is forwarded.
    let work = "test -e stopping && exit 7
        depose() { trap '' TERM; fencegate lease release scheduler --force; exit; }
        (trap 'trap depose TERM; : > stopping' TERM; kill -s KILL $$
         while :; do sleep 0.2; test -e stopping && kill $PPID; done) & wait";
    std::fs::write(terminal.file("work.sh"), work).unwrap();
    let mut leader = terminal.start("fencegate run scheduler --lead --grace 1h -- sh work.sh");
    assert_eq!(exit_status(&mut leader).await, 76, "{}", leader.log());
}

/// A start script would take a zombie for a running daemon.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
async fn daemon_that_exits_between_two_terms_is_reaped() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    let work = "if [ -e daemon ]; then kill -0 $(cat daemon) && exit 1; exit 7; fi
        setsid -f sh -c 'echo $$ > daemon; exec sleep 120'
        until [ -s daemon ]; do sleep 0.1; done; touch begun; exec sleep 600";
    std::fs::write(terminal.file("work.sh"), work).unwrap();
    let mut leader = terminal.start("fencegate run scheduler --lead -- sh work.sh");
    terminal.until("begun").await;
    let depose = "select fencegate.force_release('scheduler')";
    session
        .must(&format!("{depose}; select fencegate.acquire('scheduler', '1 h')"))
        .await;
    until_candidate_again(&leader, 0).await;
    let daemon = terminal
        .run("kill $(cat daemon); cat daemon")
        .trim()
        .parse()
        .unwrap();
    eventually(CONDITION_TIMEOUT, async || !is_alive(daemon)).await;
    session.must(depose).await;
    assert_eq!(exit_status(&mut leader).await, 7, "{}", leader.log());
}
