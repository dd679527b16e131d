package fencegate;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Collections;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Collectors;

/**
 * The ownership of a lock, or of several. It guards the statements of the thread that acquired it,
 * until that thread closes it. Its other methods work in any thread.
 */
public final class Lease implements AutoCloseable {
  /** The HTTP header that carries a token. */
  public static final String HEADER = "Fencing-Token";

  // The first of two requests may have released the fence. Then there is no newer token.
  private static final String RELEASE =
      """
      select fencegate.release(?, ?, unused => ?, failed => ?)
             or ? and (fencegate.fence_state(?)).number = ?""";

  final Fencegate client;
  private final List<Fence> fences;

  /** Only a lease that Postgres has granted has these. */
  private final LockOptions options;

  private final Deadline holdLimit;
  private volatile Deadline expiry;

  /** Only a lease from {@code take} has one. */
  private final OutsideLock outsideLock;

  private final Thread owner = Thread.currentThread();

  /** Inherited leases that had been released when this one began. It stands in for them. */
  private List<Lease> outlived = List.of();

  /** The open transactions under this lease. The release waits for them. */
  private final Set<Guard> transactions = new HashSet<>();

  private boolean isClosed;
  private final AtomicBoolean isReleased = new AtomicBoolean();
  private final AtomicBoolean hasOutsideLock = new AtomicBoolean(true);
  private volatile boolean isStale;
  private volatile boolean wasSeenLost;
  private volatile boolean hasFailed;

  private Lease(Fencegate client, List<Fence> fences, LockOptions options, OutsideLock lock) {
    this.client = client;
    this.fences = fences;
    this.options = options;
    this.outsideLock = lock;
    this.holdLimit = Deadline.after((options == null ? LockOptions.defaults() : options).maxHold);
    this.expiry = holdLimit;
  }

  static Lease granted(Fencegate client, List<Fence> fences, LockOptions options, Deadline asked) {
    var lease = new Lease(client, fences, options, null);
    lease.extendFrom(asked);
    return lease;
  }

  static Lease taken(Fencegate client, Fence fence, OutsideLock lock) {
    return new Lease(client, List.of(fence), null, lock);
  }

  static Lease adopted(Fencegate client, Fence fence) {
    return new Lease(client, List.of(fence), null, null);
  }

  /** The name of the fence: with a limit, that of the slot. Commas separate several names. */
  public String name() {
    return fences.stream().map(Fence::name).collect(Collectors.joining(", "));
  }

  /** The token, which is a secret. Spaces separate the tokens of several locks. */
  public String token() {
    return fences.stream().map(Fence::token).collect(Collectors.joining(" "));
  }

  /** The token of each fence. */
  public Map<String, String> tokens() {
    var tokens = new LinkedHashMap<String, String>();
    fences.forEach(fence -> tokens.put(fence.name(), fence.token()));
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
      wasSeenLost = true;
    }
    return isLost;
  }

  /**
   * Throws if another client may have the lock. Call it before effects outside the database. For a
   * lease from {@code take} or {@code adopt}, it asks the database.
   */
  public void check() {
    if (isLost()) {
      throw loss();
    }
    if (options == null) {
      try {
        verify();
      } catch (LeaseLostException e) {
        if (!e.isRenewable() || !renewAfterRestart()) {
          throw e;
        }
      }
    }
  }

  /** Returns a task that runs under this lease and the caller's other leases, in any thread. */
  public Runnable wrap(Runnable task) {
    List<Lease> leases = Context.with(List.of(this));
    return () -> {
      List<Lease> before = Context.replace(leases);
      try {
        task.run();
      } finally {
        Context.replace(before);
      }
    };
  }

  /** Returns a task that runs under this lease and the caller's other leases, in any thread. */
  public <T> Callable<T> wrap(Callable<T> task) {
    List<Lease> leases = Context.with(List.of(this));
    return () -> {
      List<Lease> before = Context.replace(leases);
      try {
        return task.call();
      } finally {
        Context.replace(before);
      }
    };
  }

  /** Has the fence's history show that the work has failed. Call it before the release. */
  public void markFailed() {
    hasFailed = true;
  }

  /**
   * Gives the lock back. Returns false if another client has had it since.
   *
   * <p>A transaction that is still open stays guarded, and the lock is released when it ends.
   */
  public boolean release() {
    if (Thread.currentThread() == owner && SpringTransaction.defer(this::endQuietly)) {
      return !isStale;
    }
    return end();
  }

  /**
   * Like {@link #release}. If the database does not answer, it only logs that: the work is done.
   *
   * @throws LeaseLostException if another client has had the lock, and the caller has not been told
   */
  @Override
  public void close() {
    try {
      if (!release() && !wasSeenLost) {
        wasSeenLost = true;
        throw loss();
      }
    } catch (NoAnswerException e) {
      warnOfFailedRelease(e);
    }
  }

  /** Shows names and numbers, and no secret. */
  @Override
  public String toString() {
    return "Lease" + fences;
  }

  List<Fence> fences() {
    return fences;
  }

  Duration ttl() {
    return options.ttl;
  }

  boolean isAdopted() {
    return options == null && outsideLock == null;
  }

  /** Whether the thread would wait for itself if it asked for one of these locks. */
  boolean isInTheWayOf(List<String> names) {
    return !isAdopted()
        && owner == Thread.currentThread()
        && !mayBeLost()
        && fences.stream().anyMatch(fence -> names.contains(fence.name()));
  }

  /** Begins to guard this thread. */
  Lease begin() {
    outlived =
        Context.leases().stream()
            .filter(lease -> lease.client == client && lease.isReleased.get() && !lease.isStale)
            .toList();
    Context.replace(Context.without(outlived));
    Context.replace(Context.with(List.of(this)));
    Guard.joinOpenTransactions(this);
    if (options != null) {
      client.renewer.add(this);
    }
    return this;
  }

  private boolean end() {
    if (Thread.currentThread() == owner && Context.leases().contains(this)) {
      Context.replace(Context.without(List.of(this)));
      Context.replace(Context.with(outlived));
    }
    // Also if a transaction is open: one that the program has forgotten must not keep the lock.
    client.renewer.remove(this);
    synchronized (transactions) {
      isClosed = true;
      if (!transactions.isEmpty()) {
        return !isStale;
      }
    }
    return releaseNow(false, true);
  }

  void endQuietly() {
    try {
      end();
    } catch (FencegateException e) {
      warnOfFailedRelease(e);
    }
  }

  void addTransaction(Guard guard) {
    synchronized (transactions) {
      if (!isClosed) {
        transactions.add(guard);
      }
    }
  }

  void removeTransaction(Guard guard) {
    synchronized (transactions) {
      if (!transactions.remove(guard) || !isClosed || !transactions.isEmpty()) {
        return;
      }
    }
    try {
      releaseNow(false, true);
    } catch (FencegateException e) {
      warnOfFailedRelease(e);
    }
  }

  /** Releases a lease that the caller never got. */
  void giveBack() {
    releaseNow(true, false);
  }

  /** Releases the fences while their holder may still work. Its thread stays guarded. */
  void revoke() {
    releaseNow(false, false);
  }

  private boolean releaseNow(boolean isUnused, boolean withOutsideLock) {
    try {
      if (isReleased.compareAndSet(false, true) && !isAdopted()) {
        client.forget(this);
        fences.forEach(fence -> releaseFence(fence, isUnused));
      }
      return !isStale;
    } finally {
      if (withOutsideLock && outsideLock != null && hasOutsideLock.getAndSet(false)) {
        callOutside(
            () -> {
              outsideLock.release();
              return true;
            });
      }
    }
  }

  private void releaseFence(Fence fence, boolean isUnused) {
    Object[] answer =
        client.database.ask(
            RELEASE,
            fence.name(),
            fence.token(),
            isUnused,
            hasFailed,
            Database.IS_REPEATED,
            fence.name(),
            fence.number());
    if (!(Boolean) answer[0]) {
      isStale = true;
    }
  }

  private void warnOfFailedRelease(FencegateException error) {
    Errors.LOG.log(
        System.Logger.Level.WARNING, "could not release " + this + ": " + error.getMessage());
  }

  boolean isRenewable() {
    return !isStale && !isReleased.get() && !holdLimit.hasPassed();
  }

  boolean mayBeLost() {
    return !isRenewable() || expiry.hasPassed();
  }

  /** Counts the ttl from before the request, so the lease expires here earlier than in Postgres. */
  void extendFrom(Deadline asked) {
    expiry = asked.plus(options.ttl);
  }

  /** Returns false if the lease is over. */
  boolean renew(Database database, Duration timeout) {
    Deadline asked = Deadline.after(Duration.ZERO);
    for (Fence fence : fences) {
      String renew = "select fencegate.renew(?, ?)";
      if (!(Boolean) database.ask(timeout, renew, fence.name(), fence.token())[0]) {
        noteStale();
        return false;
      }
    }
    if (options != null) {
      extendFrom(asked);
    }
    return true;
  }

  /** After a restart of Postgres, a token writes again once its holder has renewed the lease. */
  boolean renewAfterRestart() {
    return isRenewable()
        && !isAdopted()
        && (outsideLock == null || callOutside(outsideLock::renew))
        && renew(client.database, Database.REQUEST_TIMEOUT);
  }

  /** Throws unless the database admits the tokens now. */
  void verify() {
    for (Fence fence : fences) {
      try {
        client.database.ask(Guard.ENTER, fence.name(), fence.token());
      } catch (FencegateException e) {
        if (Errors.hasState(e, Errors.STALE, Errors.NOT_RENEWED)) {
          throw refusal(fence, (SQLException) e.getCause());
        }
        throw e;
      }
    }
  }

  /** Notes that the database has refused the token, and returns the exception for the program. */
  LeaseLostException refusal(Fence fence, SQLException error) {
    boolean isRenewable = Errors.hasState(error, Errors.NOT_RENEWED);
    String message = Errors.message(error);
    if (isReleased.get() && !isStale) {
      message += ". Its block has ended: lock again, or run lockless work in Fencegate.unguarded";
    }
    if (!isRenewable) {
      noteStale();
    }
    wasSeenLost = true;
    client.refusals.add(fence, isRenewable ? "not-renewed" : "stale");
    return new LeaseLostException(fence.name(), message, isRenewable, error);
  }

  /** A token that this client has released is refused, too, but was not lost. */
  private void noteStale() {
    if (!isReleased.get() && !isStale) {
      isStale = true;
      if (!isAdopted()) {
        Errors.LOG.log(System.Logger.Level.WARNING, "lease lost: " + this);
      }
    }
  }

  private LeaseLostException loss() {
    String cause = holdLimit.hasPassed() ? ": it was held for longer than maxHold" : "";
    return new LeaseLostException(
        name(), "the lock \"" + name() + "\" was lost" + cause, false, null);
  }

  /** Calls the other lock service without the thread's leases: its locks may be in a table. */
  static boolean callOutside(Callable<Boolean> call) {
    List<Lease> before = Context.replace(List.of());
    try {
      return call.call();
    } catch (Exception e) {
      if (e instanceof InterruptedException) {
        Thread.currentThread().interrupt();
      }
      throw new FencegateException("the other lock service has failed: " + e, e);
    } finally {
      Context.replace(before);
    }
  }
}
