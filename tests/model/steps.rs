//! The steps of the protocol, and the failures between them.
//!
//! Any step may follow any other, so a client pauses, and a request is delayed, wherever that can matter.

use super::{
    database::Answer,
    leases::end_leases,
    model::{Defect, FenceModel, LockKind},
    sessions::reset_session,
    state::{
        Client, Database, Event, ExpiresAt, ExternalLock, LeaseEnd, Request, Secret, State, Step, Take,
        TakeNumber, Token, Transaction, TransactionStage,
    },
};

/// Two clients that both seem to have the lock can replace each other without end. The model stops at this number.
const MAX_REPLACED_NUMBER: u8 = 4;

/// A client is named by its index in [`State::clients`], which is its nonce, too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The next client begins.
    Begin,
    /// A client begins again, with the same nonce.
    BeginAgain(usize),
    /// A client acquires the external lock, or finds that it has it.
    Lock(usize),
    /// The database reads the row for a client's request.
    Look(usize),
    /// The database replaces the row for a client's request.
    Replace(usize),
    /// A client that was refused still has its lock, and names the number that it sees now.
    TakeOver(usize),
    /// A caller receives its token.
    HandOut(usize),
    Release(usize),
    GiveUp(usize),
    /// The deadline of a client's lock passes, on the client's clock.
    PassDeadline(usize),
    /// A holder that has lost its lock, or whose deadline has passed, renews its lease. If the lock is elsewhere, it acquires that again first.
    Resume(usize),
    /// The database says whether the token of a holder that has its lock again is still current.
    ConfirmToken(usize),

    /// A client's transaction takes the first step of `enter`.
    Enter(usize),
    /// It takes the second step.
    FinishEntering(usize),
    /// It commits, or rolls back: the properties hold for each moment in which it could commit.
    EndTransaction(usize),
    /// Its session stays in the fence. `EndTransaction` is then the end of the session.
    EnterSession(usize),
    /// That session drops its advisory locks.
    ResetSession(usize),

    /// A renewal arrives, in time or late.
    Renew(Token),
    /// A request arrives late, or once more. The client does not receive the answer.
    DeliverLate(Request),

    /// The lock expires in the lock service.
    ExpireLock,
    /// The time in the fence's row is over.
    ExpireRow,
    /// The time for which the fence is reserved is over.
    EndReservation,
    /// The lock service loses its lock.
    LoseLock,
    BackUpLocks,
    /// The lock service goes back to its backup.
    RestoreLocks,

    /// The first step of a force release deletes the lock.
    ForceUnlock,
    /// The second step replaces the token.
    ForceRelease,

    Restart,
    /// The standby receives all commits.
    Replicate,
    /// The standby is promoted, with the commits that it has received.
    Failover,
    BackUp,
    Restore,
    PutBack,
}

impl FenceModel {
    pub fn possible_actions(&self, state: &State, actions: &mut Vec<Action>) {
        // Clients are interchangeable, so they begin in order.
        if state.clients.len() < self.clients {
            actions.push(Action::Begin);
        }
        for (i, client) in state.clients.iter().enumerate() {
            match client.step {
                Step::Idle => actions.push(Action::BeginAgain(i)),
                Step::Prepared { .. } => actions.push(Action::Lock(i)),
                Step::Requesting(_) => actions.push(Action::Look(i)),
                Step::Replacing { .. } => actions.push(Action::Replace(i)),
                Step::Refused(_) => actions.push(Action::TakeOver(i)),
                Step::Granted(_) => actions.extend([Action::HandOut(i), Action::Release(i)]),
                Step::Holding(_) => {
                    actions.extend([Action::Enter(i), Action::Release(i)]);
                    if self.may_happen(Event::Resume, state) {
                        actions.push(Action::Resume(i));
                    }
                }
                Step::Resuming(_) => actions.push(Action::ConfirmToken(i)),
                Step::Released => {}
            }
            if self.may_happen(Event::Repeat, state) {
                actions.push(Action::GiveUp(i));
            }
            if client.before_deadline {
                actions.push(Action::PassDeadline(i));
            }
            if client.transaction.is_some() {
                actions.extend([Action::FinishEntering(i), Action::EndTransaction(i)]);
                if self.may_happen(Event::EnterSession, state) {
                    actions.push(Action::EnterSession(i));
                }
                if state.events.of(Event::EnterSession) > 0 {
                    actions.push(Action::ResetSession(i));
                }
            }
        }
        actions.extend(state.leases.iter().map(|lease| Action::Renew(lease.token)));
        for request in &state.requests {
            // `take` with a number passes once only. The others would be granted again and again.
            if matches!(request, Request::Take(_)) || self.may_happen(Event::Repeat, state) {
                actions.push(Action::DeliverLate(*request));
            }
        }
        actions.extend([Action::ExpireLock, Action::ExpireRow]);
        if self.once {
            actions.push(Action::EndReservation);
        }
        if self.may_happen(Event::LockFailure, state) {
            actions.extend([Action::LoseLock, Action::BackUpLocks, Action::RestoreLocks]);
        }
        if state.force_releasing {
            actions.push(Action::ForceRelease);
        } else if self.may_happen(Event::ForceRelease, state) {
            actions.push(Action::ForceUnlock);
        }
        if self.may_happen(Event::Restart, state) {
            actions.push(Action::Restart);
        }
        if self.may_happen(Event::Failover, state) {
            actions.extend([Action::Replicate, Action::Failover]);
        }
        if self.may_happen(Event::Restore, state) {
            actions.extend([Action::BackUp, Action::Restore]);
        }
        if self.may_happen(Event::PutBack, state) {
            actions.extend([Action::BackUp, Action::PutBack]);
        }
    }

    /// Takes a step. One that is impossible changes nothing.
    pub fn step(&self, state: &mut State, action: Action) {
        match action {
            Action::Begin => {
                state.clients.push(Client::default());
                self.begin(state, state.clients.len() - 1);
            }
            Action::BeginAgain(i) => self.begin(state, i),
            Action::Lock(i) => self.lock(state, i),
            Action::Look(i) => self.look(state, i),
            Action::Replace(i) => self.replace_seen_row(state, i),
            Action::TakeOver(i) => take_over(state, i),
            Action::HandOut(i) => self.hand_out(state, i),
            Action::Release(i) => self.release_lease(state, i),
            Action::GiveUp(i) => give_up(state, i),
            Action::PassDeadline(i) => state.clients[i].before_deadline = false,

            Action::Resume(i) => self.resume(state, i),
            Action::ConfirmToken(i) => self.confirm_token(state, i),

            Action::Enter(i) => self.enter(state, i),
            Action::FinishEntering(i) => self.finish_entering(state, i),
            Action::EndTransaction(i) => state.clients[i].transaction = None,
            Action::EnterSession(i) => self.enter_session(state, i),
            Action::ResetSession(i) => reset_session(state, i),

            Action::Renew(token) => drop(self.renew(state, token)),
            Action::DeliverLate(request) => self.deliver_late(state, request),

            Action::ExpireLock => self.expire_lock(state),
            Action::ExpireRow => self.expire_row(state),
            Action::EndReservation => (state.database.row.reserved, state.job) = (false, None),
            Action::LoseLock => {
                state.events.add(Event::LockFailure);
                state.lock_service.lock = None;
            }
            Action::BackUpLocks => state.lock_service_backup = state.lock_service,
            Action::RestoreLocks => {
                state.events.add(Event::LockFailure);
                state.lock_service = state.lock_service_backup;
            }

            Action::ForceUnlock => self.force_unlock(state),
            Action::ForceRelease => {
                self.force_release(state);
                state.force_releasing = false;
                state.job = None;
                end_leases(state, LeaseEnd::ForceReleased, |_| true);
            }

            Action::Restart => {
                state.events.add(Event::Restart);
                start_server(state);
            }
            Action::Replicate => state.standby = state.database,
            Action::Failover => {
                state.events.add(Event::Failover);
                promote(state, state.standby);
            }
            Action::BackUp => state.backup = state.database,
            Action::Restore => {
                state.events.add(Event::Restore);
                promote(state, state.backup);
            }
            Action::PutBack => {
                state.events.add(Event::PutBack);
                let timeline = state.backup.timeline;
                promote(state, state.backup);
                state.database.timeline = timeline;
                if state.database.row.expires_at != ExpiresAt::Null {
                    state.database.row.expires_at = ExpiresAt::LongPast;
                }
            }
        }
    }

    // A client makes a lease.

    /// Postgres grants the lease: send `acquire`. The deadline counts from here.
    ///
    /// Otherwise: 1. Know the server run, the generation and the number, and only then acquire the external lock.
    fn begin(&self, state: &mut State, i: usize) {
        if self.uses_postgres(i) {
            state.clients[i].before_deadline = true;
            send(state, i, Request::Acquire { nonce: i as u8 });
        } else {
            let (server_run, row) = if self.has(Defect::ReadFromStandby) {
                (state.server_run + 1, state.standby.row)
            } else {
                (state.server_run, state.database.row)
            };
            state.clients[i].step = Step::Prepared {
                server_run,
                generation: row.generation,
                number: row.number,
            };
        }
    }

    /// 1. Acquire the lock, or renew it if it is held. 2. Send `take`.
    fn lock(&self, state: &mut State, i: usize) {
        let Step::Prepared {
            server_run,
            generation,
            number,
        } = state.clients[i].step
        else {
            return;
        };
        let nonce = i as u8;
        // The lock is stored under a hash of the secret, so in another server run it is not the client's own.
        let owner = Secret { nonce, server_run };
        let service = &mut state.lock_service;
        if service.lock.is_none() {
            service.revision += u8::from(self.lock_kind_of(i) == LockKind::Numbered);
        }
        let lock = *service.lock.get_or_insert(ExternalLock {
            owner,
            number: service.revision,
        });
        if lock.owner != owner {
            return;
        }
        state.clients[i].before_deadline = true;
        state.clients[i].force_released = false;
        let take = |number| {
            Request::Take(Take {
                nonce,
                server_run,
                generation,
                number,
            })
        };
        let request = match self.lock_kind_of(i) {
            LockKind::Numbered => take(TakeNumber::Lock(lock.number)),
            // Read before the lock was acquired, so the token that had this number has lost its lock.
            LockKind::Unnumbered => take(TakeNumber::Over(number)),
            _ => Request::PlainTake { nonce },
        };
        send(state, i, request);
    }

    fn look(&self, state: &mut State, i: usize) {
        let Step::Requesting(request) = state.clients[i].step else {
            return;
        };
        let seen = state.database.row;
        self.read_sessions_early(state);
        state.clients[i].step = match self.answer(state, seen, request) {
            Answer::Same(token) => {
                // The client has renewed its lock, so the noted time has to follow.
                if self.is_mixed() && !self.has(Defect::RepeatedTakeLeavesExpiry) {
                    self.renew(state, token);
                }
                Step::Granted(token)
            }
            Answer::Replace(_) => Step::Replacing { request, seen },
            Answer::Refused => refused(request),
        };
    }

    /// If another request was faster, look at the row again, with the same number. Only a refusal leads to `over`.
    fn replace_seen_row(&self, state: &mut State, i: usize) {
        let Step::Replacing { request, seen } = state.clients[i].step else {
            return;
        };
        let Answer::Replace(next) = self.answer(state, seen, request) else {
            return;
        };
        state.clients[i].step = match next.current_token() {
            Some(token) if self.replace(state, seen, next) => Step::Granted(token),
            _ if self.has(Defect::TakeOverAfterFailedSwap) => refused(request),
            _ => Step::Requesting(request),
        };
    }

    /// 4. If the deadline has not passed, hand out the token.
    fn hand_out(&self, state: &mut State, i: usize) {
        let Step::Granted(token) = state.clients[i].step else {
            return;
        };
        let has_lock = if self.lock_kind == LockKind::PlainTake && !self.has(Defect::PlainTakeCheckedByClock)
        {
            // The program asks the lock service.
            state.has_external_lock(i)
        } else {
            state.clients[i].before_deadline
        };
        if has_lock {
            self.record_lease(state, i, token);
            state.clients[i].step = Step::Holding(token);
            state.clients[i].force_released = false;
        }
    }

    /// Release the token. The lock is released at the same time: it may expire before, once its deadline has passed, and after.
    fn release_lease(&self, state: &mut State, i: usize) {
        let (Step::Granted(token) | Step::Holding(token)) = state.clients[i].step else {
            return;
        };
        let unused = matches!(state.clients[i].step, Step::Granted(_)) && state.job != Some(i);
        self.release(state, token, unused);
        end_leases(state, LeaseEnd::Released, |lease| lease.token == token);
        state.clients[i] = Client {
            step: Step::Released,
            transaction: state.clients[i].transaction,
            ..Client::default()
        };
    }

    /// Renew the lease, though its deadline may have passed. The deadline counts from here.
    ///
    /// If the lock is elsewhere: 1. Acquire it again, if no other client has it.
    fn resume(&self, state: &mut State, i: usize) {
        let Step::Holding(token) = state.clients[i].step else {
            return;
        };
        if self.uses_postgres(i) {
            let is_renewed = self.renew(state, token) || self.has(Defect::ResumeWithoutAnswer);
            state.clients[i].before_deadline |= is_renewed;
        } else if state.lock_service.lock.is_none() {
            let service = &mut state.lock_service;
            service.revision += u8::from(self.lock_kind_of(i) == LockKind::Numbered);
            service.lock = Some(ExternalLock {
                owner: token.secret,
                number: service.revision,
            });
            state.clients[i].before_deadline = true;
            state.clients[i].step = Step::Resuming(token);
        } else {
            return;
        }
        state.events.add(Event::Resume);
    }

    /// The second step: go on if the token is still current, and give the row a new generation: it refuses a late `take` of a client that had the lock
    /// in between. Otherwise release the lock.
    fn confirm_token(&self, state: &mut State, i: usize) {
        let Step::Resuming(token) = state.clients[i].step else {
            return;
        };
        if self.renew(state, token) || self.has(Defect::ResumeWithoutAnswer) {
            state.clients[i].step = Step::Holding(token);
            if !self.has(Defect::ResumeInSameGeneration) {
                state.generations += 1;
                state.database.row.generation = state.generations;
            }
        } else {
            if state.has_external_lock(i) {
                state.lock_service.lock = None;
            }
            state.clients[i] = Client {
                step: Step::Released,
                transaction: state.clients[i].transaction,
                ..Client::default()
            };
        }
    }

    // A transaction writes.

    /// 1. Take the token's advisory lock, shared.
    fn enter(&self, state: &mut State, i: usize) {
        let Step::Holding(token) = state.clients[i].step else {
            return;
        };
        let stage = if self.has(Defect::CheckBeforeLock) {
            if !self.may_write(state, token) {
                return;
            }
            TransactionStage::Checked
        } else {
            TransactionStage::Locked
        };
        state.clients[i]
            .transaction
            .get_or_insert(Transaction { token, stage });
    }

    /// 2. In a later statement, check the rule.
    ///
    /// Above read committed, `for key share` does the same: it fails if the token was replaced since the snapshot.
    fn finish_entering(&self, state: &mut State, i: usize) {
        let Some(Transaction { token, stage }) = state.clients[i].transaction else {
            return;
        };
        let may_write = match stage {
            TransactionStage::Locked => self.may_write(state, token),
            TransactionStage::Checked => true,
            TransactionStage::Entered | TransactionStage::Session { .. } => return,
        };
        state.clients[i].transaction = may_write.then_some(Transaction {
            token,
            stage: TransactionStage::Entered,
        });
    }

    // Requests arrive late.

    /// Look and replace are one step here. With compare and swap, a change in between only makes the request fail.
    fn deliver_late(&self, state: &mut State, request: Request) {
        let seen = state.database.row;
        if let Answer::Replace(next) = self.answer(state, seen, request) {
            if !matches!(request, Request::Take(_)) {
                state.events.add(Event::Repeat);
            }
            self.replace(state, seen, next);
        }
    }

    // Locks end.

    /// A lock outlives its holder's deadline, which counts from before the holder asked. Unless a clock is wrong.
    fn expire_lock(&self, state: &mut State) {
        let is_over = |owner: Secret| !state.clients[usize::from(owner.nonce)].before_deadline;
        let lock = state.lock_service.lock;
        if self.wrong_clocks || lock.is_some_and(|lock| is_over(lock.owner)) {
            state.lock_service.lock = None;
        }
    }

    /// So does the time in the row. The holder of another lock extends it only while it knows its token.
    fn expire_row(&self, state: &mut State) {
        let row = &mut state.database.row;
        let Some(token) = row
            .current_token()
            .filter(|_| row.expires_at == ExpiresAt::Future)
        else {
            return;
        };
        let client = state.clients[usize::from(token.secret.nonce)];
        let is_of_postgres = self.uses_postgres(token.secret.nonce);
        let is_extended = is_of_postgres || matches!(client.step, Step::Granted(_) | Step::Holding(_));
        if client.before_deadline && is_extended && !self.wrong_clocks {
            return;
        }
        row.expires_at = ExpiresAt::Past;
        for lease in state.leases.iter_mut().filter(|lease| lease.token == token) {
            lease.expired = is_of_postgres;
        }
    }

    fn force_unlock(&self, state: &mut State) {
        state.events.add(Event::ForceRelease);
        state.force_releasing = true;
        state.lock_service.lock = None;
        for (i, client) in state.clients.iter_mut().enumerate() {
            client.force_released = !self.uses_postgres(i)
                && matches!(
                    client.step,
                    Step::Requesting(_) | Step::Replacing { .. } | Step::Refused(_) | Step::Granted(_)
                );
        }
    }
}

fn send(state: &mut State, i: usize, request: Request) {
    state.clients[i].step = Step::Requesting(request);
    if let Err(index) = state.requests.binary_search(&request) {
        state.requests.insert(index, request);
    }
}

fn refused(request: Request) -> Step {
    match request {
        Request::Take(take) => Step::Refused(take),
        // The client asks Postgres again.
        Request::Acquire { .. } | Request::PlainTake { .. } => Step::Idle,
    }
}

/// 3. Look at the row again. If the deadline has not passed, send `take` over the number just seen.
///
/// If the server run or the generation has changed, the client begins again at 1.
fn take_over(state: &mut State, i: usize) {
    let Step::Refused(take) = state.clients[i].step else {
        return;
    };
    let row = state.database.row;
    if state.clients[i].before_deadline
        && (take.server_run, take.generation) == (state.server_run, row.generation)
        && row.number < MAX_REPLACED_NUMBER
    {
        let number = TakeNumber::Over(row.number);
        send(state, i, Request::Take(Take { number, ..take }));
    }
}

/// The client stops, and may begin again. Its lock may expire, or still be there when it does.
///
/// So this is a client that gives its lock back, and also a caller that repeats its request after a lost answer.
fn give_up(state: &mut State, i: usize) {
    if !matches!(state.clients[i].step, Step::Idle | Step::Released) {
        state.events.add(Event::Repeat);
        state.clients[i] = Client {
            transaction: state.clients[i].transaction,
            ..Client::default()
        };
    }
}

/// Transactions and advisory locks end with the server.
fn start_server(state: &mut State) {
    state.server_run += 1;
    for client in &mut state.clients {
        client.transaction = None;
        if let Step::Replacing { request, .. } = client.step {
            client.step = Step::Requesting(request);
        }
    }
}

/// Starts a server on a copy of the database. Its timeline may have the number of one that was abandoned.
fn promote(state: &mut State, copy: Database) {
    state.database = Database {
        timeline: copy.timeline + 1,
        row: copy.row,
    };
    start_server(state);
    state.timeline_start = state.server_run;
    // The commit that reserved the fence may be lost.
    (state.database.row.reserved, state.job) = (false, None);
    end_leases(state, LeaseEnd::Failover, |_| true);
}
