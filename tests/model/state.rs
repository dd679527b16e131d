//! The state of one fence: its row, its lock, its clients, and the copies that may take their place.

/// A token, `number-secret`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Token {
    pub number: u8,
    pub secret: Secret,
}

/// The hash of a caller's random bits and a server run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Secret {
    pub nonce: u8,
    pub server_run: u8,
}

/// The fence's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Row {
    /// Number of the current token, or of the last one.
    pub number: u8,
    /// The current token's secret. `None`: no token may write.
    pub holder: Option<Secret>,
    /// The server run in which the token was granted or last renewed.
    pub server_run: u8,
    /// The timeline at that moment.
    pub timeline: u8,
    /// Changed by a force release only.
    pub generation: u8,
    pub expires_at: ExpiresAt,
    /// Whether the last holder has reserved the fence with `once`, and that time is not over.
    pub reserved: bool,
}

/// `expires_at`, compared with the database's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum ExpiresAt {
    /// The fence is free, or its lock is elsewhere and its holder has noted no time.
    #[default]
    Null,
    Future,
    Past,
    /// More than ten minutes before the present server run began.
    LongPast,
}

impl Row {
    pub fn current_token(&self) -> Option<Token> {
        let token = |secret| Token {
            number: self.number,
            secret,
        };
        self.holder.map(token)
    }
}

/// The data folder of a Postgres server, or a copy of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Database {
    pub timeline: u8,
    pub row: Row,
}

/// etcd, ZooKeeper or Redis.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct LockService {
    /// Number of the latest lock: an etcd revision, a zxid. 0 in a service without numbers.
    pub revision: u8,
    pub lock: Option<ExternalLock>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ExternalLock {
    pub owner: Secret,
    pub number: u8,
}

/// A request for a token. Once it is sent, it may arrive at any time, and more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Request {
    /// `acquire(fence, ttl)`: Postgres grants the lease.
    Acquire { nonce: u8 },
    /// `take(fence, server_run, generation, number)`: the client has an external lock.
    Take(Take),
    /// `take(fence)`, as a plain SQL program calls it.
    PlainTake { nonce: u8 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Take {
    pub nonce: u8,
    pub server_run: u8,
    pub generation: u8,
    pub number: TakeNumber,
}

/// The number that `take` names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TakeNumber {
    /// The lock's own. It has to be above the row's, and becomes the token's.
    Lock(u8),
    /// `over => number`. The row has to have it still, and the token gets the next one.
    Over(u8),
}

/// One client makes one lease. A program that makes several is several clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Client {
    pub step: Step,
    /// Whether the deadline of its lock is ahead, on its own clock.
    pub before_deadline: bool,
    /// Whether a force release has deleted its lock.
    pub force_released: bool,
    pub transaction: Option<Transaction>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Step {
    #[default]
    Idle,
    /// It has read the fence's row, and waits for the external lock.
    Prepared {
        server_run: u8,
        generation: u8,
        number: u8,
    },
    /// It has sent a request to the database.
    Requesting(Request),
    /// The database has read the row for the request, and is about to replace it.
    Replacing {
        request: Request,
        seen: Row,
    },
    /// The database has refused `take`.
    Refused(Take),
    /// The database has granted the token. The caller does not have it yet.
    Granted(Token),
    /// The caller has the token.
    Holding(Token),
    /// The caller has lost its external lock, and acquired it again. It does not know yet whether its token is still current.
    Resuming(Token),
    Released,
}

/// A transaction that writes under a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Transaction {
    pub token: Token,
    pub stage: TransactionStage,
}

/// How far `enter` is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TransactionStage {
    /// The transaction shares the token's advisory lock.
    Locked,
    /// It has checked the row without the lock: a defect.
    Checked,
    /// It may write, and commit at any moment.
    Entered,
    /// Its session has entered, and may commit one transaction after another.
    Session {
        /// Whether it still shares the token's advisory lock.
        has_lock: bool,
        /// Whether a request has read its row without that lock: a defect.
        is_seen: bool,
    },
}

/// A token that a caller has received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Lease {
    pub client: usize,
    pub token: Token,
    /// Whether Postgres has seen it expire, and not renewed it since.
    pub expired: bool,
    /// Why no write under the token may be committed any more.
    pub end: Option<LeaseEnd>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LeaseEnd {
    /// Another caller has received a newer token.
    Replaced,
    /// Another holder could commit since this one has begun, so what it has read may have changed.
    Outdated,
    Released,
    ForceReleased,
    /// Commits may be lost, and with them what the holder has read or written.
    Failover,
}

/// An event that a configuration limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// A client begins again with the same nonce, or a request that always passes arrives late.
    Repeat,
    /// The lock service loses its lock, or goes back to a backup.
    LockFailure,
    ForceRelease,
    Restart,
    /// A standby is promoted. It may lack the last commits.
    Failover,
    /// A backup takes the place of the database.
    Restore,
    /// An old copy of the data folder takes its place, and the server starts as after a crash.
    PutBack,
    /// A holder asks for its lock again, after it has lost it.
    Resume,
    /// A session enters the fence until it disconnects.
    EnterSession,
}

/// How often each event has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct EventCounts([u8; 9]);

impl EventCounts {
    pub fn add(&mut self, event: Event) {
        self.0[event as usize] += 1;
    }

    pub fn of(self, event: Event) -> u8 {
        self.0[event as usize]
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct State {
    pub clients: Vec<Client>,
    /// Each start of a Postgres server gets a new number.
    pub server_run: u8,
    pub database: Database,
    pub standby: Database,
    pub backup: Database,
    pub lock_service: LockService,
    pub lock_service_backup: LockService,
    /// A force release has deleted the lock, and not yet replaced the token.
    pub force_releasing: bool,
    /// Requests that may still arrive, in order and each once.
    pub requests: Vec<Request>,
    pub events: EventCounts,
    /// Number of generations that the row had. In the database they are random, so none repeats even if the row goes back.
    pub generations: u8,

    // The protocol does not know these. The properties are about them.
    pub leases: Vec<Lease>,
    /// The server run that began the present timeline.
    pub timeline_start: u8,
    /// The client whose job has begun in the time for which the fence is reserved.
    pub job: Option<usize>,
    /// Whether another client's job has begun in the same time.
    pub ran_twice: bool,
    /// Whether a client has received an expired token once more.
    pub reissued: bool,
    /// Whether a transaction was ended although its token stayed the current one.
    pub cut: bool,
}

impl State {
    /// Transactions that have entered: each may commit at any moment.
    pub fn entered(&self) -> impl Iterator<Item = Token> {
        let transactions = self.clients.iter().filter_map(|client| client.transaction);
        let entered = transactions.filter(|transaction| {
            matches!(
                transaction.stage,
                TransactionStage::Entered | TransactionStage::Session { .. }
            )
        });
        entered.map(|transaction| transaction.token)
    }

    pub fn has_external_lock(&self, client: usize) -> bool {
        let lock = self.lock_service.lock;
        lock.is_some_and(|lock| usize::from(lock.owner.nonce) == client)
    }
}
