package fencegate;

import fencegate.internal.ReturnedWork;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Collectors;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.TransactionState;

/**
 * The ownership of a lock, or of several. It guards the statements of the thread that acquired it,
 * until it is closed. Its methods work in any thread.
 */
public final class Lease implements AutoCloseable {
  /** The HTTP header that carries a token. */
  public static final String HEADER = "Fencing-Token";

  static final String COMPLETE = "select fencegate.complete(?, ?)";

  private final List<Grant> grants;
  private final ManagedTransaction transaction;
  private final Thread owner = Thread.currentThread();

  /** Inherited leases that had been released when this one began. It stands in for them. */
  private final List<Lease> outlived;

  private final AtomicBoolean isOpen = new AtomicBoolean(true);
  private volatile boolean guardsItsThread = true;
  private volatile boolean isPassedOn;

  private Lease(List<Grant> grants, ManagedTransaction transaction) {
    this.grants = grants;
    this.transaction = transaction;
    this.outlived =
        Context.current().inherited().stream()
            .filter(lease -> lease.service() == service())
            .filter(lease -> lease.grants.stream().allMatch(Grant::isReleased))
            .toList();
  }

  /** Returns a lease that guards this thread from now on. */
  static Lease begin(List<Grant> grants, ManagedTransaction transaction) {
    var lease = new Lease(grants, transaction);
    Context.replace(Context.current().withAcquired(lease));
    return lease;
  }

  /**
   * Returns the innermost lease that guards this thread, for code that did not acquire it: a method
   * with {@code @SchedulerLock}, a handler behind the filter, or a task of {@link #wrap}.
   */
  public static Optional<Lease> current() {
    return Context.current().leases().stream().reduce((outer, inner) -> inner);
  }

  /** The name of the fence: with a limit, that of the slot. Commas separate several names. */
  public String name() {
    return String.join(", ", tokens().keySet());
  }

  /** The token, which is a secret. Spaces separate the tokens of several locks. */
  public String token() {
    return String.join(" ", tokens().values());
  }

  /** The token of each fence. */
  public Map<String, String> tokens() {
    var tokens = new LinkedHashMap<String, String>();
    grants.forEach(grant -> tokens.put(grant.token.fence(), grant.token.text()));
    return Collections.unmodifiableMap(tokens);
  }

  /** The HTTP header that lets another service write under this lease. */
  public Map<String, String> headers() {
    return Map.of(HEADER, token());
  }

  /** Whether another client may have the lock, as far as this process knows. Answers at once. */
  public boolean isLost() {
    boolean isLost = mayBeLost();
    if (isLost) {
      grants.forEach(Grant::markLossReported);
    }
    return isLost;
  }

  /**
   * Throws if another client may have the lock. Call it before effects outside the database. For a
   * lease that this client does not renew, it asks the database.
   */
  public void check() {
    for (Grant grant : grants) {
      if (grant.mayBeLost()) {
        throw grant.reportLoss();
      }
      if (grant.kind != Grant.Kind.ACQUIRED) {
        try {
          grant.verify();
        } catch (LeaseLostException e) {
          if (!e.isRenewable() || !grant.renewAfterRestart()) {
            throw e;
          }
        }
      }
    }
  }

  /** Returns a task that runs under this lease and the caller's other leases, in any thread. */
  public Runnable wrap(Runnable task) {
    Context context = passOn();
    return () -> {
      Context before = Context.replace(context);
      try {
        task.run();
      } finally {
        Context.replace(before);
      }
    };
  }

  /** Returns a task that runs under this lease and the caller's other leases, in any thread. */
  public <T> Callable<T> wrap(Callable<T> task) {
    Context context = passOn();
    return () -> {
      Context before = Context.replace(context);
      try {
        T result = task.call();
        ReturnedWork.warnIfUnfinished(result, task.getClass().getName(), name());
        return result;
      } finally {
        Context.replace(before);
      }
    };
  }

  private Context passOn() {
    Context context = Context.current().passOn(this);
    context.inherited().forEach(lease -> lease.isPassedOn = true);
    return context;
  }

  /**
   * Whether {@link #wrap} has given this lease to a task. Integrations use it for their warnings.
   */
  public boolean isPassedOn() {
    return isPassedOn;
  }

  /**
   * Stores the success of a job of {@code onceFor} in the connection's open transaction, which has
   * to be the job's last one. If it commits, the scheduled time is done, even if the process dies
   * before the release. If it does not commit, the job has failed, even if it returns normally.
   *
   * @throws IllegalStateException if the connection is in autocommit
   * @throws AlreadyCompletedException if an earlier transaction of this run has committed its call
   */
  public void complete(Connection connection) throws SQLException {
    Grant grant = grants.get(0);
    grant.outcome.markCompleteCalled();
    if (connection.getAutoCommit()
        && connection.unwrap(BaseConnection.class).getTransactionState() == TransactionState.IDLE) {
      throw new IllegalStateException(
          "complete must be inside the job's last transaction, but the connection is in autocommit");
    }
    try (PreparedStatement statement = connection.prepareStatement(COMPLETE)) {
      statement.setString(1, grant.token.fence());
      statement.setString(2, grant.token.text());
      statement.execute();
    } catch (SQLException e) {
      if (RefusalReason.isRefusal(e)) {
        throw grant.refusal(e);
      }
      if (Errors.hasState(e, Errors.ALREADY_COMPLETED)) {
        throw new AlreadyCompletedException(Errors.message(e), e);
      }
      throw e;
    }
  }

  /**
   * Like {@link #complete(Connection)}, in this thread's transaction of Spring.
   *
   * @throws IllegalStateException if there is none, or if it uses several data sources
   */
  public void complete() {
    grants.get(0).outcome.markCompleteCalled();
    List<Connection> connections = transaction.connections();
    if (connections.size() != 1) {
      throw new IllegalStateException(
          "complete must be inside the job's last transaction, but this thread has no transaction"
              + " of Spring with exactly one connection: begin one, or pass the connection");
    }
    try {
      complete(connections.get(0));
    } catch (SQLException e) {
      throw Errors.translate(e);
    }
  }

  /** Has the fence's history show that the work has failed. Call it before the release. */
  public void markFailed() {
    grants.forEach(grant -> grant.outcome.markFailed());
  }

  /**
   * Has the history show a job that has succeeded, however short it was. This undoes no failure:
   * the job has still failed if its lease breaks, or if the transaction around it is rolled back.
   */
  public void markSucceeded() {
    for (Grant grant : grants) {
      grant.outcome.markJob();
      grant.outcome.markSucceeded();
    }
  }

  /**
   * Makes the lease a job whose outcome is not known yet. Its release records nothing in the
   * history, unless {@link #markSucceeded} or {@link #markFailed} is called first.
   */
  public void markPending() {
    for (Grant grant : grants) {
      grant.outcome.markJob();
      grant.outcome.markUnrecorded();
    }
  }

  /**
   * Gives the lock back. Returns false if another client has had it since, or if a failover may
   * have lost its writes.
   *
   * <p>A transaction that is still open stays guarded, and the lock is released when it ends.
   *
   * @throws NoAnswerException in an outage. The client repeats the release in the background
   */
  public boolean release() {
    if (isOpen.getAndSet(false)) {
      grants.forEach(Grant::leaveBlock);
      if (Thread.currentThread() == owner && transaction.defer(this::endAfterTransaction)) {
        grants.forEach(grant -> grant.addTransaction(this));
      } else {
        end();
      }
    }
    return grants.stream().noneMatch(Grant::hasEndedInLoss);
  }

  /**
   * Like {@link #release}. If the database does not answer, it only logs that: the work is done.
   *
   * @throws LeaseLostException if another client has had the lock, and the caller has not been told
   */
  @Override
  public void close() {
    try {
      if (!release() && grants.stream().noneMatch(Grant::isLossReported)) {
        throw grants.stream().filter(Grant::isLost).findFirst().orElseThrow().reportLoss();
      }
    } catch (NoAnswerException e) {
      Errors.warnOfFailedRelease(this, e);
    }
  }

  /** Shows names and numbers, and no secret. */
  @Override
  public String toString() {
    return grants.stream()
        .map(grant -> grant.token.toString())
        .collect(Collectors.joining(", ", "Lease[", "]"));
  }

  List<Grant> grants() {
    return grants;
  }

  LeaseService service() {
    return grants.get(0).service;
  }

  boolean mayBeLost() {
    return grants.stream().anyMatch(Grant::mayBeLost);
  }

  boolean guardsItsThread() {
    return guardsItsThread;
  }

  boolean standsInFor(Lease inherited) {
    return outlived.contains(inherited);
  }

  /** Whether its block would wait for itself if it asked for one of these locks. */
  boolean isInTheWayOf(List<String> names) {
    return isOpen.get()
        && !mayBeLost()
        && grants.stream()
            .anyMatch(
                grant -> grant.kind != Grant.Kind.ADOPTED && names.contains(grant.token.fence()));
  }

  /** The guard alone would miss a rollback before the first write, as when JPA's flush fails. */
  private void endAfterTransaction(boolean isCommitted) {
    for (Grant grant : grants) {
      if (!isCommitted && grant.outcome.isJob()) {
        grant.outcome.markFailed();
      }
      grant.removeTransaction(this, false);
    }
    try {
      end();
    } catch (FencegateException e) {
      Errors.warnOfFailedRelease(this, e);
    }
  }

  private void end() {
    // A shutdown hook that closes the lease has not waited for the owner, which may still write.
    guardsItsThread = Thread.currentThread() != owner && Threads.isShuttingDown();
    end(grants);
  }

  /** Ends one lease of each grant, and then throws the first failure. */
  static void end(List<Grant> grants) {
    RuntimeException failure = null;
    for (Grant grant : grants) {
      try {
        grant.endLease(failure instanceof NoAnswerException);
      } catch (RuntimeException e) {
        failure = failure == null ? e : failure;
      }
    }
    if (failure != null) {
      throw failure;
    }
  }
}
