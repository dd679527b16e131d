package fencegate;

import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Predicate;

/**
 * The lock service of one client: its connections, its background work, and the grants it holds.
 */
final class Postgres implements LeaseService {
  private static final int MAX_REQUEST_CONNECTIONS = 3;

  private static final String TAKE =
      "select fencegate.take(?, ?::bigint, ?, ?, ?, label => ?, nonce => ?)";

  /** The number is null unless the release was refused. */
  private static final String RELEASE =
      """
      select case when not fencegate.release(?, ?, end_writers => ?, unused => ?, failed => ?, job => ?)
                  then (fencegate.fence_state(?)).number end, ?\
      """;

  /** Whether the lease has ended in a way other than by its holder's release. */
  private static final String WAS_BROKEN =
      """
      select exists (select from fencegate.history
                      where fence = ? and number = ? and outcome not in ('released', ?))\
      """;

  private static final String TRANSACTION_STATES =
      "select array(select coalesce(pg_xact_status(id::xid8), '') from unnest(?::text[]) id)";

  final Pool pool;
  final Listener listener;
  final Outer outer;
  final Verdicts verdicts;
  final Undos undos = new Undos(this::isClosed);
  private final Renewer renewer;
  private final Takeovers takeovers;
  private final Releaser releaser = new Releaser();
  private final Refusals refusals;

  /** The newest grant of each fence, until its release has got a response. */
  private final Map<String, Grant> held = new ConcurrentHashMap<>();

  private volatile boolean isClosed;

  /** Null until a lease has met the pool of another client. */
  private volatile DatabaseIdentity identity;

  /** Takes the text of the variable {@link Outer#VARIABLE}, or null. */
  Postgres(Connector connector, String outerLeases) {
    pool = new Pool(connector, MAX_REQUEST_CONNECTIONS);
    listener = new Listener(pool);
    outer = new Outer(this, outerLeases);
    verdicts = new Verdicts(pool);
    renewer = new Renewer(pool.forRenewals());
    takeovers = new Takeovers(pool);
    refusals = new Refusals(pool);
  }

  /** Has {@link #close} release the grant. */
  Grant register(Grant grant) {
    held.put(grant.token.fence(), grant);
    return grant;
  }

  /** Resumes the grant of one of these fences, if a transaction of this thread keeps it. */
  Optional<Grant> resume(List<String> fences) {
    return fences.stream().flatMap(fence -> kept(fence).stream()).filter(Grant::resume).findFirst();
  }

  /** The same for a fence together with its external lock, which has to be held still. */
  Optional<Grant> resume(String fence, Predicate<OutsideLock> isWanted) {
    Grant grant = kept(fence).orElse(null);
    if (grant != null
        && grant.externalLock() instanceof External external
        && isWanted.test(external.lock())) {
      if (external.renew() && grant.resume()) {
        startRenewing(grant);
        return Optional.of(grant);
      }
      // The caller requests that lock next, and must not wait for itself.
      grant.abandon(external);
    }
    return Optional.empty();
  }

  /** Whether the fence's lease is closed, and only a transaction of this thread keeps it. */
  boolean isKeptByThisThread(String fence) {
    return kept(fence).filter(grant -> !grant.mayBeLost()).isPresent();
  }

  private Optional<Grant> kept(String fence) {
    return Optional.ofNullable(held.get(fence)).filter(Grant::isKeptByThisThread);
  }

  /** Replaces the fence's token for the holder of an external lock. The number may be null. */
  Grant take(String fence, Long number, OutsideLock lock) {
    var external = new External(lock);
    while (true) {
      // The state is read before the renewal, so Postgres refuses a call that is delayed after it.
      Object[] state = pool.queryForAcquisition("select * from fencegate.fence_state(?)", fence);
      if (!external.renew()) {
        throw new LeaseLostException(fence, "the lock \"" + fence + "\" was lost", false, null);
      }
      // A second token would end the first one, and the transaction that has it.
      requireNotHeld(List.of(fence));
      Grant grant = resume(List.of(fence)).orElse(null);
      if (grant == null) {
        UUID nonce = UUID.randomUUID();
        Object[] row =
            pool.queryForAcquisition(
                TAKE, fence, number, state[0], state[1], state[2], DefaultLabel.TEXT, nonce);
        if (!(row[0] instanceof String token)) {
          continue;
        }
        grant = register(new Grant(this, new Token(fence, token), Grant.Kind.TAKEN, null));
      }
      if (isClosed) {
        grant.revoke();
        requireOpen();
      }
      grant.addExternalLock(external);
      startRenewing(grant);
      return grant;
    }
  }

  /** Throws if a block of this thread has one of these locks. */
  void requireNotHeld(List<String> fences) {
    for (Lease lease : Context.current().acquired()) {
      if (lease.service() == this && lease.isInTheWayOf(fences)) {
        throw new IllegalStateException(
            "this thread already holds the lock \"%s\": close its lease first"
                .formatted(lease.name()));
      }
    }
  }

  @Override
  public boolean hasDatabaseOf(LeaseService other) {
    return other == this || identity().matches(((Postgres) other).identity());
  }

  private DatabaseIdentity identity() {
    if (identity == null) {
      identity = DatabaseIdentity.query(pool);
    }
    return identity;
  }

  @Override
  public void startRenewing(Grant grant) {
    if (grant.kind == Grant.Kind.ACQUIRED) {
      renewer.add(grant);
    } else if (grant.kind == Grant.Kind.TAKEN) {
      takeovers.add(grant);
    }
  }

  @Override
  public void stopRenewing(Grant grant) {
    renewer.remove(grant);
    takeovers.remove(grant);
  }

  @Override
  public boolean renew(Token token) {
    return (Boolean) pool.query(Renewer.RENEW, token.fence(), token.text())[0];
  }

  @Override
  public void verify(Token token) {
    pool.query(ENTER, token.fence(), token.text());
  }

  @Override
  public Release release(Grant grant, boolean endsWriters) {
    boolean isOwn = grant.kind == Grant.Kind.ACQUIRED || grant.kind == Grant.Kind.TAKEN;
    Release response = isOwn ? releaseFence(grant.token, grant.outcome, endsWriters) : Release.DONE;
    if (response != Release.IN_USE) {
      held.remove(grant.token.fence(), grant);
    }
    return response;
  }

  private Release releaseFence(Token token, Outcome outcome, boolean endsWriters) {
    if (!outcome.transactionIds().isEmpty()) {
      Object ids = outcome.transactionIds().toArray(String[]::new);
      List<String> states = List.of((String[]) pool.query(TRANSACTION_STATES, ids)[0]);
      if (!endsWriters && states.contains("in progress")) {
        return Release.IN_USE;
      }
      if (states.stream().anyMatch(Predicate.not("committed"::equals))) {
        Errors.LOG.log(System.Logger.Level.WARNING, "job failed: writes not committed: " + token);
        outcome.markFailed();
      }
    }
    return outcome.isRun() && !outcome.isUnrecorded()
        ? endRun(token, outcome, endsWriters)
        : sendRelease(token, outcome, endsWriters);
  }

  private Release endRun(Token token, Outcome outcome, boolean endsWriters) {
    if (endsWriters) {
      verdicts.endRun(token, outcome, true);
    } else {
      // An open transaction of JTA may have only read so far, which end_run would call a success.
      Release response = sendRelease(token, outcome, false);
      if (response == Release.IN_USE) {
        return response;
      }
      verdicts.readStored(token, outcome, response == Release.DONE);
    }
    Verdict verdict = outcome.verdict();
    // The reason names a failure of the work first, also if the lease was lost.
    boolean isLost =
        verdict.isLeaseLost()
            || !verdict.hasSucceeded() && outcome.hasFailed() && wasBroken(token, outcome);
    return isLost ? Release.BROKEN : Release.DONE;
  }

  private Release sendRelease(Token token, Outcome outcome, boolean endsWriters) {
    Object[] row;
    try {
      row =
          pool.query(
              RELEASE,
              token.fence(),
              token.text(),
              endsWriters,
              outcome.isUnrecorded(),
              outcome.isReleasedAsFailed(),
              outcome.isJob(),
              token.fence(),
              Pool.IS_REPEATED);
    } catch (FencegateException e) {
      if (Errors.hasState(e, Errors.IN_USE)) {
        return Release.IN_USE;
      }
      throw e;
    }
    Long newest = (Long) row[0];
    if (newest == null) {
      return Release.DONE;
    }
    if (newest != token.number()) {
      return Release.REPLACED;
    }
    // The first of two requests may have released the fence.
    return (Boolean) row[1] && !wasBroken(token, outcome) ? Release.DONE : Release.BROKEN;
  }

  private boolean wasBroken(Token token, Outcome outcome) {
    String reported = outcome.isReleasedAsFailed() ? "failed" : "released";
    return (Boolean) pool.query(WAS_BROKEN, token.fence(), token.number(), reported)[0];
  }

  @Override
  public void releaseLater(Grant grant) {
    releaser.add(grant);
  }

  @Override
  public void reportRefusal(Token token, RefusalReason reason) {
    refusals.add(token, reason.sqlName);
  }

  /** Whether the database is out of reach now, or a standby. */
  boolean hasOutage() {
    try {
      return (Boolean) pool.query("select pg_catalog.pg_is_in_recovery()")[0];
    } catch (FencegateException e) {
      return e instanceof NoAnswerException;
    }
  }

  boolean isClosed() {
    return isClosed;
  }

  void requireOpen() {
    if (isClosed) {
      throw new IllegalStateException("this Fencegate is closed");
    }
  }

  /** Releases all grants, and closes the connections. */
  void close() {
    isClosed = true;
    takeovers.close();
    releaser.close();
    try {
      held.values().forEach(Grant::revoke);
      refusals.report();
    } catch (FencegateException e) {
      Errors.LOG.log(System.Logger.Level.WARNING, "leases are left to expire: " + e.getMessage());
    } finally {
      renewer.close();
      pool.close();
    }
  }
}
