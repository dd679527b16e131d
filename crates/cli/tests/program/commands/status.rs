//! `fencegate status` and `rejections`: holders and refused writes.

use serde_json::json;
use testkit::{Backend, Etcd, backend::etcd_url, eventually, eventually::CONDITION_TIMEOUT, ports::Port};

use crate::terminal::{Terminal, json};

#[tokio::test]
async fn holders_and_refused_writes_are_shown_by_gateway_and_database() {
    let terminal = Terminal::with_gateway(&[]).await;
    let stale = terminal.acquire("a");
    terminal.run(&format!("fencegate lease release a --token {stale}"));
    terminal.acquire("a");
    terminal.fail(
        77,
        &format!("fencegate check b --token {stale} --store sqlite:gateway.db"),
    );
    terminal.fail(77, &format!("fencegate write a k v --token {stale}"));

    for place in ["", "--store sqlite:gateway.db"] {
        let run = |verb: &str| terminal.run(&format!("fencegate {verb} {place}"));
        let status = || json(&run("status --output json"));
        eventually(CONDITION_TIMEOUT, async || status()["rejections"] != json!([])).await;
        let status = status();
        assert_eq!(status["fences"][0]["label"], "worker 7");
        let rejection = &status["rejections"][0];
        for (field, value) in [
            ("fence", "a"),
            ("presented", "1"),
            ("current", "2"),
            ("reason", "stale"),
        ] {
            assert_eq!(rejection[field], value, "{rejection}");
        }
        assert_eq!(json(&run("rejections --output json")), status["rejections"]);
        assert_eq!(run("rejections --fence b"), "");
        let text = run("status");
        for part in [
            "\nHELD FENCES\nFENCE",
            "worker 7",
            "\nREFUSED AND REPORTED WRITES\nAT",
            "stale",
        ] {
            assert!(text.contains(part), "no {part}: {text}");
        }
    }
}

#[tokio::test]
async fn watched_status_shows_changes() {
    let terminal = Terminal::with_sqlite();
    terminal.acquire("first");
    let mut watch = terminal.start("fencegate status --watch");
    eventually(CONDITION_TIMEOUT, async || watch.log().contains("first")).await;
    terminal.acquire("second");
    eventually(CONDITION_TIMEOUT, async || watch.log().contains("second")).await;
    assert!(watch.ended().is_none());
}

#[tokio::test]
async fn status_agrees_with_the_gateway_and_says_that_redis_is_down() {
    let backend = Backend::postgres().await;
    let terminal = Terminal::with_gateway_on(&backend.url, &[]).await;
    terminal.run("fencegate run hourly -- true");
    terminal.fail(1, "fencegate run nightly --once-for 2026-01-01 -- false");
    terminal.acquire("older");
    terminal.acquire("newer");
    let overview = json(&terminal.run("curl -s $FENCEGATE_GATEWAY/v1/troubles"));
    let direct = format!("fencegate status --store '{}'", backend.url);
    for command in ["fencegate status", &direct] {
        let status = json(&terminal.run(&format!("{command} --json")));
        for member in ["servers", "jobs", "job_count", "held_count", "troubles"] {
            assert_eq!(status[member], overview[member], "{member}");
        }
        assert_eq!(status["fences"][0]["fence"], "older");
        let text = terminal.run(&format!("{command} nightly"));
        assert!(
            text.contains(
                "TIMES\nnightly  failed  none          [X]\n\
                 (oldest time first: X failed)\n\n"
            ),
            "{text}"
        );
    }
    let closed = Port::reserve();
    let text = terminal.run(&format!("{direct} --locks redis://127.0.0.1:{}", closed.number()));
    assert!(
        text.contains("\nDOWN\nthe lock service redis\n") && text.contains("older"),
        "{text}"
    );
}

#[tokio::test]
async fn legend_explains_only_the_marks_that_appear() {
    let backend = Backend::postgres().await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    for (day, legend) in [(1, ""), (2, ""), (3, ""), (5, ", ? missing")] {
        terminal.run(&format!(
            "fencegate run nightly --once-for 2026-01-0{day} -- true"
        ));
        // The clients for Python and Node.js print the report.
        let report = "psql $DATABASE_URL -Atc 'select fencegate.status_report()'";
        for command in ["fencegate status", report] {
            let text = terminal.run(command);
            let expected = format!("\n(oldest time first: . succeeded{legend})\n");
            assert!(text.contains(&expected) && !text.contains("failed"), "{text}");
        }
    }
}

#[tokio::test]
async fn gateway_and_database_show_the_same_lost_protections() {
    let backend = Backend::postgres().await;
    let lose = "create table invoice (id int); create table entry (day int) partition by list (day);
        create table entry_1 partition of entry for values in (1);
        select fencegate.protect('invoice', 'billing'), fencegate.protect('entry', 'ledger');
        alter table entry detach partition entry_1;
        alter table invoice disable trigger user; alter table entry_1 disable trigger user";
    backend.session().await.must(lose).await;
    let closed = Port::reserve();
    let locks = format!("--locks=redis://127.0.0.1:{}", closed.number());
    let terminal = Terminal::with_gateway_on(&backend.url, &[&locks]).await;
    let lost = |command: &str| json(&terminal.run(&format!("{command} --json")))["lost_protections"].clone();
    eventually(CONDITION_TIMEOUT, async || lost("fencegate status").is_array()).await;
    let direct = format!("fencegate status --store '{}' {locks}", backend.url);
    assert_eq!(lost(&direct), lost("fencegate status"));
    for command in ["fencegate status", &direct] {
        let text = terminal.run(&format!("{command} unknown | tr -s ' '"));
        for part in [
            "\npublic.invoice billing NOT PROTECTED\n",
            "\npublic.entry_1 ledger NOT PROTECTED\n",
            "\nHELD FENCES\nnone\n",
        ] {
            assert!(text.contains(part), "no {part}: {text}");
        }
    }
}

#[tokio::test]
async fn refusal_of_a_table_and_its_mode_are_shown_by_gateway_database_and_report() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("create table invoice (); select fencegate.protect('invoice', 'billing')")
        .await;
    assert_eq!(session.run("delete from invoice").await, Err("ZF003".into()));
    let terminal = Terminal::with_gateway_on(&backend.url, &[]).await;
    let has_tables = async || terminal.run("fencegate status").contains("PROTECTED TABLES");
    eventually(CONDITION_TIMEOUT, has_tables).await;
    let direct = format!("fencegate status --store '{}' FENCE", backend.url);
    let report = format!(
        "psql '{}' -XAtc \"select fencegate.status_report('FENCE')\"",
        backend.url
    );
    for command in ["fencegate status FENCE", &direct, &report] {
        let status = |fence| terminal.run(&format!("{} | tr -s ' '", command.replace("FENCE", fence)));
        let text = status("billing");
        for part in [
            "\npublic.invoice billing enforce\n",
            "\nLATEST WRITE REFUSED BY A TABLE\nAT TABLE REASON\n",
            "Z public.invoice missing\n",
        ] {
            assert!(text.contains(part), "no {part}: {text}");
        }
        assert!(!status("other").contains("REFUSED BY A TABLE"));
    }
}

#[tokio::test]
async fn run_keeps_the_refusal_of_each_table_and_names_its_lost_lease() {
    let backend = Backend::postgres().await;
    let tables = "create table account (); create table stock ();
        select fencegate.protect('account', mode => 'optional'), fencegate.protect('stock', mode => 'optional')";
    backend.session().await.must(tables).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    for (job, table) in [("nightly", "account"), ("hourly", "stock")] {
        // `run` may suspend and terminate its job as soon as the lease is lost.
        let script = format!(
            "trap '' TERM; psql -X $DATABASE_URL -c \"select fencegate.force_release('{job}')\" \
             -c 'insert into {table} default values'"
        );
        std::fs::write(terminal.file("job.sh"), script).unwrap();
        terminal.fail(76, &format!("fencegate run {job} --grace 5m -- sh job.sh"));
    }
    let gateway = Terminal::with_gateway_on(&backend.url, &[]).await;
    let report = "psql -XAt $DATABASE_URL -c 'select fencegate.status_report()'";
    for (terminal, command) in [
        (&terminal, "fencegate status"),
        (&terminal, report),
        (&gateway, "fencegate status"),
    ] {
        let text = terminal.run(&format!("{command} | tr -s ' ' | sed 's/^20[^ ]*Z //'"));
        let expected = "\nAT TABLE REASON DURING A LOST LEASE OF\npublic.stock stale hourly\n\
            public.account stale nightly\n";
        assert!(text.contains(expected), "{text}");
    }
    let rejections = gateway.run("fencegate rejections 2>&1");
    assert!(rejections.contains("lacks the refusals"), "{rejections}");
}

#[tokio::test]
async fn failed_work_is_shown_and_a_free_fence_is_not_called_held() {
    let backend = Backend::postgres().await;
    let leases = "select fencegate.release('part:' || n, fencegate.acquire('part:' || n), failed => true)
                    from generate_series(1, 11) n;
        select fencegate.acquire('part:11', '1 h');
        select fencegate.release('job', fencegate.acquire('job'), exit_code => n) from unnest('{1,0}'::int[]) n";
    backend.session().await.must(leases).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    let report = |fence| format!("psql -XAt $DATABASE_URL -c \"select fencegate.status_report({fence})\"");
    let status = |command: &str| terminal.run(&format!("{command} | tr -s ' ' | sed 's/^20[^ ]*Z //'"));
    for command in ["fencegate status", &report("")] {
        let text = status(command);
        for part in [
            "\nHELD FENCES\nFENCE",
            "\nFAILED AND LOST LEASES\nAT FENCE OUTCOME\npart:11 failed\n",
            "\npart:2 failed\n(the newest 10)\n",
        ] {
            assert!(text.contains(part), "no {part}: {text}");
        }
        assert!(!text.contains("job failed"), "{text}");
    }
    for command in ["fencegate status part:1", &report("'part:1'")] {
        let text = status(command);
        assert!(
            text.contains("FREE FENCE\nFENCE") && !text.contains("HELD FENCES"),
            "{text}"
        );
        assert!(text.contains("OUTCOME\npart:1 failed\n\n"), "{text}");
    }
}

#[tokio::test]
async fn holder_of_many_fences_has_one_line() {
    let backend = Backend::postgres().await;
    let fences = "select fencegate.acquire('tenant:' || n, '1 h', 'many') from generate_series(1, 12) n;
        select fencegate.acquire('order:' || n, '1 h', 'few') from generate_series(1, 10) n;
        insert into fencegate.waiter values ('tenant:7', gen_random_uuid(), now(), 'infinity')";
    backend.session().await.must(fences).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    let report = "psql -XAt $DATABASE_URL -c 'select fencegate.status_report()'";
    for command in ["fencegate status", report] {
        let text = terminal.run(&format!("{command} | tr -s ' '"));
        assert!(text.contains(" many, 1 waiting "), "{text}");
        assert!(text.contains("\n(11 fences) many 20"), "{text}");
        let lines = |prefix: &str| text.lines().filter(|line| line.starts_with(prefix)).count();
        assert_eq!(
            (lines("tenant:"), lines("(11"), lines("order:")),
            (1, 1, 10),
            "{text}"
        );
    }
    let status = json(&terminal.run("fencegate status --json"));
    assert_eq!(status["fences"].as_array().unwrap().len(), 22);
}

#[tokio::test]
async fn holder_of_only_a_lock_in_etcd_is_shown_without_a_token() {
    let etcd = Etcd::start().await;
    let mut terminal = Terminal::with_sqlite();
    terminal.set("FENCEGATE_LOCKS", &etcd_url(&etcd));
    terminal.acquire("billing");
    // This revokes the token, and leaves the lock.
    terminal.run("env -u FENCEGATE_LOCKS fencegate lease release billing --force");
    let text = terminal.run("fencegate status billing | tr -s ' '");
    assert!(
        text.contains("\nbilling none worker 7, which has a lock but no token\n"),
        "{text}"
    );
    let status = json(&terminal.run("fencegate status billing --json"));
    assert_eq!(status["fences"][0]["holder_lacks_token"], true);
}

#[test]
fn key_for_the_dashboard_can_only_read() {
    let entry = Terminal::new().run("fencegate key new dashboard --read-only");
    assert!(entry.ends_with("rights = { \"*\" = [\"read\"] }\n"), "{entry}");
}
