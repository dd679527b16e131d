package fencegate;

import static fencegate.Errors.require;

import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.Objects;

/** How a lock is acquired and held. Immutable: each method returns a changed copy. */
public final class LockOptions {
  private static final Duration FOREVER = ChronoUnit.FOREVER.getDuration();
  private static final Duration MIN_TTL = Duration.ofMillis(100);
  private static final Duration MAX_TTL = Duration.ofDays(1);
  private static final int MAX_LIMIT = 1000;
  private static final LockOptions DEFAULTS =
      new LockOptions(
          Duration.ofSeconds(30), FOREVER, FOREVER, null, 0, false, false, false, Duration.ZERO);

  private final Duration ttl;
  private final Duration wait;
  private final Duration maxHold;
  private final String label;

  /** Zero for a lock without slots. */
  private final int limit;

  private final boolean guardsAllThreads;
  private final boolean backfills;
  private final boolean isExactlyOnce;
  private final Duration waitForRun;

  private LockOptions(
      Duration ttl,
      Duration wait,
      Duration maxHold,
      String label,
      int limit,
      boolean guardsAllThreads,
      boolean backfills,
      boolean isExactlyOnce,
      Duration waitForRun) {
    this.ttl = ttl;
    this.wait = wait;
    this.maxHold = maxHold;
    this.label = label;
    this.limit = limit;
    this.guardsAllThreads = guardsAllThreads;
    this.backfills = backfills;
    this.isExactlyOnce = isExactlyOnce;
    this.waitForRun = waitForRun;
  }

  /** One holder, a ttl of 30 seconds, and no limit on waiting or holding. */
  public static LockOptions defaults() {
    return DEFAULTS;
  }

  /** For how long the lease outlasts its last renewal: from 100 ms to one day. */
  public LockOptions withTtl(Duration ttl) {
    require(
        ttl.compareTo(MIN_TTL) >= 0 && ttl.compareTo(MAX_TTL) <= 0,
        "ttl must be from 100 ms to one day, not " + ttl);
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, isExactlyOnce, waitForRun);
  }

  /** For how long the caller waits for the lock. With zero it asks once. Jobs ignore it. */
  public LockOptions withWait(Duration wait) {
    require(!wait.isNegative(), "wait must be zero or more, not " + wait);
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, isExactlyOnce, waitForRun);
  }

  /** After this time the lease is not renewed any more, so a job that hangs frees the lock. */
  public LockOptions withMaxHold(Duration maxHold) {
    require(maxHold.compareTo(Duration.ZERO) > 0, "maxHold must be more than zero, not " + maxHold);
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, isExactlyOnce, waitForRun);
  }

  /** What other clients see of the holder. The default names program, host and process. */
  public LockOptions withLabel(String label) {
    return new LockOptions(
        ttl,
        wait,
        maxHold,
        Objects.requireNonNull(label, "label"),
        limit,
        guardsAllThreads,
        backfills,
        isExactlyOnce,
        waitForRun);
  }

  /** Lets this many clients hold the lock. Each gets a slot, which is a fence of its own. */
  public LockOptions withLimit(int limit) {
    require(
        limit >= 1 && limit <= MAX_LIMIT,
        "limit must be from 1 to " + MAX_LIMIT + ", not " + limit);
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, isExactlyOnce, waitForRun);
  }

  /**
   * Has the lease of {@code lead} guard all threads of the process, such as those of a scheduler
   * that the leader starts. After a loss, their statements are refused until the process leads
   * again.
   */
  public LockOptions withAllThreads() {
    return new LockOptions(
        ttl, wait, maxHold, label, limit, true, backfills, isExactlyOnce, waitForRun);
  }

  /** Has {@code onceFor} run a time that has not succeeded even if a later one has. */
  public LockOptions withBackfill() {
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, true, isExactlyOnce, waitForRun);
  }

  /**
   * Has a run of {@code onceFor} succeed only if the job commits a transaction with {@link
   * Lease#complete} before it returns.
   */
  public LockOptions withExactlyOnce() {
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, true, waitForRun);
  }

  /**
   * Has {@code onceFor} wait this long for a run elsewhere, and run the job if that run fails. If
   * the wait ends first, or is interrupted, it throws {@link LockHeldException}. With zero, the
   * default, it skips the job at once.
   */
  public LockOptions withWaitForRun(Duration waitForRun) {
    require(!waitForRun.isNegative(), "waitForRun must be zero or more, not " + waitForRun);
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, isExactlyOnce, waitForRun);
  }

  Duration waitForRun() {
    return waitForRun;
  }

  LockOptions forOneThread() {
    return new LockOptions(
        ttl, wait, maxHold, label, limit, false, backfills, isExactlyOnce, waitForRun);
  }

  boolean guardsAllThreads() {
    return guardsAllThreads;
  }

  Acquisition.Terms terms() {
    return terms(null, null);
  }

  /** A job has a period or a scheduled time. The other one is null. */
  Acquisition.Terms terms(Duration once, String scheduledFor) {
    require(!guardsAllThreads, "withAllThreads is for lead: pass other leases on with lease.wrap");
    require(!backfills || scheduledFor != null, "withBackfill is for onceFor");
    require(!isExactlyOnce || scheduledFor != null, "withExactlyOnce is for onceFor");
    require(waitForRun.isZero() || scheduledFor != null, "withWaitForRun is for onceFor");
    return new Acquisition.Terms(
        ttl,
        wait,
        maxHold,
        label == null ? DefaultLabel.TEXT : label,
        limit,
        once,
        scheduledFor,
        backfills,
        isExactlyOnce);
  }
}
