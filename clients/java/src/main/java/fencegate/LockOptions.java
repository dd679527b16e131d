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

  /**
   * Sets how long the lock lasts after its holder stalls or dies, from 100 ms to one day. The
   * client renews the lock in the background. The default is 30 seconds.
   */
  public LockOptions withTtl(Duration ttl) {
    require(
        ttl.compareTo(MIN_TTL) >= 0 && ttl.compareTo(MAX_TTL) <= 0,
        "ttl must be from 100 ms to one day, not " + ttl);
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, isExactlyOnce, waitForRun);
  }

  /**
   * Sets how long to wait for another holder before {@link LockHeldException} is thrown. Zero does
   * not wait. By default there is no limit, but the wait fails 60 seconds into an outage.
   *
   * <p>{@code tryLock}, {@code onceFor}, {@code oncePer} and {@code once} ignore this option. For
   * {@code onceFor}, use {@link #withWaitForRun}.
   */
  public LockOptions withWait(Duration wait) {
    require(!wait.isNegative(), "wait must be zero or more, not " + wait);
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, isExactlyOnce, waitForRun);
  }

  /** Sets when to stop renewing, so that work that hangs does not keep the lock forever. */
  public LockOptions withMaxHold(Duration maxHold) {
    require(maxHold.compareTo(Duration.ZERO) > 0, "maxHold must be more than zero, not " + maxHold);
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, isExactlyOnce, waitForRun);
  }

  /**
   * Sets the description of the holder that operators see. The default names the program, host and
   * process.
   */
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

  /**
   * Makes the lock a semaphore with this many holders. Each holds a slot, such as {@code
   * export.slot-2}.
   */
  public LockOptions withLimit(int limit) {
    require(
        limit >= 1 && limit <= MAX_LIMIT,
        "limit must be from 1 to " + MAX_LIMIT + ", not " + limit);
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, isExactlyOnce, waitForRun);
  }

  /**
   * Makes the lease of {@code lead} guard all threads of the process, such as those of a scheduler
   * that the leader starts. After a loss, guarded writes from any thread fail until the process is
   * re-elected.
   */
  public LockOptions withAllThreads() {
    return new LockOptions(
        ttl, wait, maxHold, label, limit, true, backfills, isExactlyOnce, waitForRun);
  }

  /**
   * Makes {@code onceFor} run the job even if a later time has succeeded. A time that has succeeded
   * is still skipped.
   */
  public LockOptions withBackfill() {
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, true, isExactlyOnce, waitForRun);
  }

  /**
   * Makes a run of {@code onceFor} succeed only if the job calls {@link Lease#complete} in a
   * transaction that commits before the job returns.
   */
  public LockOptions withExactlyOnce() {
    return new LockOptions(
        ttl, wait, maxHold, label, limit, guardsAllThreads, backfills, true, waitForRun);
  }

  /**
   * Sets how long {@code onceFor} waits if the job is running elsewhere. If that run fails, the job
   * runs here. If it is still running after the wait, or the wait is interrupted, the call throws
   * {@link LockHeldException}. With zero, the default, the job is skipped at once.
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
