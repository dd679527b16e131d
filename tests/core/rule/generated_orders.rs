//! Generated orders of all public lease functions, in and out of transactions and savepoints, against writers
//! at each isolation level. No write commits under a replaced token, and no holder is refused or blocked.
//!
//! `FENCEGATE_SEED=7` repeats one order, and `FENCEGATE_ORDERS=5000` tries more of them.

use std::collections::HashMap;

use sha2::{Digest, Sha256};
use testkit::{
    Backend, Session,
    random::{Random, seeds},
    session::ISOLATION_LEVELS,
};

const STEPS_PER_ORDER: usize = 24;

/// Calls that leave the token in place. `FENCE` is the only slot of `NAME`.
const RENEWALS: &[&str] = &[
    "select fencegate.renew('FENCE', 'TOKEN')",
    "select fencegate.renew('FENCE', 'TOKEN', '1 h', regained => true)",
    "select fencegate.renew_many('{FENCE}', '{TOKEN}')",
    "select fencegate.begin_run('FENCE', 'TOKEN', clock_timestamp())",
    "select fencegate.try_enter('FENCE', 'TOKEN')",
    "select fencegate.lease_ttl('FENCE'), fencegate.wake_key(gen_random_uuid())",
    "select quota from fencegate.share('FENCE', 1, 0, '{NAME}')",
    "select fencegate.force_release('FENCE', -1)",
    "select number from fencegate.fence_state('FENCE')",
    "select count(*) from fencegate.fences where name = 'FENCE'",
    // As if time had passed.
    "with expired as (update fencegate.current_token set expires_at = now() - interval '1 s'
                       where name = 'FENCE' and expires_at is not null) select null",
];

/// Calls that can replace the token. Those that grant one return it.
const HANDOVERS: &[&str] = &[
    "select fencegate.acquire('FENCE', '1 h')",
    "select tokens[1] from fencegate.acquire_many('{FENCE}', '1 h', waits => false)",
    "select tokens[1] from fencegate.acquire_many('{FENCE,NAME}', '1 h', waits => false)",
    "select token from fencegate.acquire_slot('NAME', 1, '1 h', waits => false)",
    "select fencegate.acquire_once_for('FENCE', clock_timestamp(), '1 h')",
    "select fencegate.take('FENCE', service => 'etcd', ttl => '1 h')",
    "select fencegate.make_token(s.number + 1, nonce, s.server_run)
       from fencegate.fence_state('FENCE') s, gen_random_uuid() nonce,
            fencegate.replace_tokens('{FENCE}', '{null}', array[s.number + 1], array[s.server_run],
                                     array[s.generation], '{etcd}', '{null}', array[nonce], '{1 h}')",
    "select fencegate.replace_tokens('{FENCE}', '{TOKEN}', null, null, null, null, null, null)",
    "select fencegate.release('FENCE', 'TOKEN', failed => false)",
    "select fencegate.release('FENCE', 'TOKEN', exit_code => 0)",
    "select fencegate.force_release('FENCE')",
    "select fencegate.delete_idle_fences('0 s')",
];

/// It commits, so it runs outside transactions only.
const WAIT: &str = "call fencegate.wait('FENCE', '0 s', '1 h')";

/// The open transaction of a writer.
struct Transaction {
    /// [`Order::handovers`] at the time of its snapshot, unless that is older than the fence.
    snapshot: Option<usize>,
    /// The token under which it has written.
    token: Option<String>,
    /// Whether a hand-over has begun since, which may disconnect it.
    is_at_risk: bool,
}

struct Writer {
    session: Session,
    isolation: &'static str,
    transaction: Option<Transaction>,
}

/// One order on one fence. A single task makes all calls, so a call that waits for another session fails.
struct Order<'a> {
    url: &'a str,
    random: Random,
    name: String,
    /// Calls the lease functions.
    client: &'a mut Session,
    /// The transaction and the savepoints that the client has open.
    depth: usize,
    /// Whether its open transaction has tried a hand-over, for which writers have to wait.
    is_handing_over: bool,
    /// All tokens so far, by their hash.
    tokens: HashMap<String, String>,
    stale: Vec<String>,
    /// The token in the fence's committed row.
    current: Option<String>,
    /// How many transactions have tried a hand-over, and have ended.
    handovers: usize,
    log: Vec<String>,
    outcomes: &'a mut HashMap<&'static str, usize>,
}

impl Order<'_> {
    fn fence(&self) -> String {
        format!("{}.slot-1", self.name)
    }

    #[track_caller]
    fn require(&self, holds: bool, fault: &str) {
        assert!(holds, "{fault}, in {}:\n{}", self.name, self.log.join("\n"));
    }

    /// Returns the token of the fence's row, as the client sees it.
    async fn token_of_row(&mut self) -> Option<String> {
        let holder = format!(
            "select (select encode(holder, 'hex') from fencegate.current_token where name = '{}')",
            self.fence()
        );
        let hash = self.client.value(&holder).await?;
        Some(self.tokens[&hash].clone())
    }

    fn any_token(&mut self, current: Option<String>, percent_current: u64) -> String {
        match current {
            Some(token) if self.random.percent(percent_current) => token,
            // Mostly the last one, which old snapshots still show.
            _ if self.random.percent(70) => self.stale.last().unwrap().clone(),
            _ => self.random.pick(&self.stale).clone(),
        }
    }

    async fn control_transaction(&mut self, statement: &str, depth: usize) {
        self.log.push(format!("client: {statement}"));
        self.client.must(statement).await;
        self.depth = depth;
    }

    async fn call(&mut self, call: &str) {
        let seen = self.token_of_row().await;
        let call = call
            .replace("TOKEN", &self.any_token(seen, 90))
            .replace("FENCE", &self.fence())
            .replace("NAME", &self.name);
        self.log.push(format!("client: {call}"));
        let result = self.client.try_value(&call).await;
        self.require(result != Err("55P03".into()), "the next holder was blocked");
        self.require(result.is_ok(), &format!("the call failed with {result:?}"));
        if let Ok(Some(token)) = result {
            self.tokens.insert(hex::encode(Sha256::digest(&token)), token);
        }
        // However slow the machine is.
        self.client
            .must("set idle_in_transaction_session_timeout = 0")
            .await;
    }

    async fn step_of_client(&mut self, writers: &mut [Writer]) {
        match (self.depth, self.random.below(10)) {
            (0, 0..4) => self.control_transaction("begin", 1).await,
            (1.., 0) => self.control_transaction("savepoint s", self.depth + 1).await,
            (1, 1) if self.random.percent(30) => self.control_transaction("rollback", 0).await,
            (2.., 1) => {
                let end = *self.random.pick(&["release s", "rollback to s; release s"]);
                self.control_transaction(end, self.depth - 1).await;
            }
            (1.., 1..3) => self.control_transaction("commit", 0).await,
            (_, 0..6) => {
                let call = *self.random.pick(RENEWALS);
                self.call(call).await;
            }
            _ => {
                self.is_handing_over = true;
                for transaction in writers.iter_mut().flat_map(|writer| &mut writer.transaction) {
                    transaction.is_at_risk = true;
                }
                let waits = self.depth == 0 && self.random.percent(10);
                let call = if waits { WAIT } else { *self.random.pick(HANDOVERS) };
                self.call(call).await;
            }
        }
        self.note_commit().await;
    }

    async fn note_commit(&mut self) {
        if self.depth == 0 {
            let current = self.token_of_row().await;
            if current != self.current {
                self.stale.extend(std::mem::replace(&mut self.current, current));
            }
            self.handovers += usize::from(std::mem::take(&mut self.is_handing_over));
        }
    }

    async fn step_of_writer(&mut self, writer: &mut Writer) {
        match &writer.transaction {
            None => {
                self.log.push(format!("{}: snapshot", writer.isolation));
                writer.session.begin(writer.isolation).await;
                let fence = format!(
                    "select from fencegate.current_token where name = '{}'",
                    self.fence()
                );
                writer.transaction = Some(Transaction {
                    snapshot: (writer.session.must(&fence).await == 1).then_some(self.handovers),
                    token: None,
                    is_at_risk: false,
                });
            }
            Some(_) if self.is_handing_over => {}
            Some(Transaction { token: None, .. }) => self.write(writer).await,
            Some(_) => self.commit(writer).await,
        }
    }

    async fn write(&mut self, writer: &mut Writer) {
        let token = self.any_token(self.current.clone(), 50);
        let is_holder = Some(&token) == self.current.as_ref();
        let enter = format!("select fencegate.try_enter('{}', '{token}')", self.fence());
        let entered = writer.session.try_value(&enter).await;
        self.log
            .push(format!("{}: {enter}: {entered:?}", writer.isolation));
        let transaction = writer.transaction.as_mut().unwrap();
        match entered.as_ref().map(Option::as_deref) {
            Ok(Some("t")) => {
                writer.session.must("insert into entry values (1)").await;
                (transaction.token, transaction.is_at_risk) = (Some(token), false);
                // The others stay open. Each of them costs the next hand-over half a second.
                if self.random.percent(95) {
                    self.commit(writer).await;
                }
            }
            // Its transaction stays open, as that of a reader does.
            Ok(_) => {
                self.require(!is_holder, "the holder was refused");
                *self.outcomes.entry("refused").or_default() += 1;
            }
            Err(code) => {
                let is_outdated =
                    writer.isolation != "read committed" && transaction.snapshot != Some(self.handovers);
                self.require(code == "40001" && is_outdated, "a writer was blocked or failed");
                *self.outcomes.entry("repeated").or_default() += 1;
                writer.session.must("rollback").await;
                writer.transaction = None;
            }
        }
    }

    async fn commit(&mut self, writer: &mut Writer) {
        let Some(transaction) = writer.transaction.take() else {
            return;
        };
        let committed = writer.session.run("commit").await;
        self.log
            .push(format!("{}: commit: {committed:?}", writer.isolation));
        if committed.is_err() {
            self.require(
                transaction.is_at_risk || transaction.token.is_none(),
                "the holder was disconnected",
            );
            *self.outcomes.entry("disconnected").or_default() += 1;
            writer.session = open_writer(self.url).await;
        } else if transaction.token.is_some() {
            self.require(
                transaction.token == self.current,
                "a write under a replaced token",
            );
            *self.outcomes.entry("written").or_default() += 1;
        }
    }

    async fn run(&mut self, writers: &mut [Writer]) {
        for _ in 0..STEPS_PER_ORDER {
            self.step_of_client(writers).await;
            let place = self.random.below(writers.len());
            self.step_of_writer(&mut writers[place]).await;
        }
        self.control_transaction("commit", 0).await;
        self.note_commit().await;
        for writer in writers {
            self.step_of_writer(writer).await;
            self.commit(writer).await;
        }
    }
}

async fn open_writer(url: &str) -> Session {
    let mut session = Session::open(url).await;
    session.must("set lock_timeout = '5s'").await;
    session
}

#[tokio::test]
async fn no_write_commits_under_a_replaced_token_and_no_holder_is_hindered() {
    let backend = Backend::postgres().await;
    let mut client = backend.session().await;
    client.must("create table entry (n int)").await;
    let mut writers = Vec::new();
    for isolation in ISOLATION_LEVELS {
        writers.push(Writer {
            session: open_writer(&backend.url).await,
            isolation,
            transaction: None,
        });
    }
    let mut outcomes = HashMap::new();
    let seeds = seeds("FENCEGATE_ORDERS", 250);
    for seed in seeds.clone() {
        let mut order = Order {
            url: &backend.url,
            random: Random::new(seed),
            name: format!("seed-{seed}"),
            client: &mut client,
            depth: 0,
            is_handing_over: false,
            tokens: HashMap::new(),
            stale: vec![format!("1-{:032}", 0)],
            current: None,
            handovers: 0,
            log: Vec::new(),
            outcomes: &mut outcomes,
        };
        order.run(&mut writers).await;
    }
    println!("{outcomes:?}");
    assert!(seeds.count() == 1 || outcomes.len() == 4, "{outcomes:?}");
}

#[test]
fn orders_have_every_public_lease_function() {
    let folders = include_str!("../../../sql/README.md");
    let row = |start| folders.lines().find(|line| line.starts_with(start)).unwrap();
    let rows = ["| [fences]", "| [leases]", "| [waiters]"].map(row).concat();
    let calls = [RENEWALS, HANDOVERS, &[WAIT]].concat().concat();
    for function in rows.split('`').skip(1).step_by(2) {
        assert!(calls.contains(&format!("fencegate.{function}")), "{function}");
    }
}
