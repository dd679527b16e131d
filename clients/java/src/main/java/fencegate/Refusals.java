package fencegate;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.LockSupport;

/**
 * Reports refused writes to the database, for {@code fencegate status} and the dashboard. The
 * database cannot record them itself, because a refusal aborts its transaction.
 */
final class Refusals {
  private static final String REPORT =
      """
      select fencegate.record_rejections('guard', array[?], array[r.fence], array[?], array[?::bigint],
                                         array[f.number], array[0::bigint], array[?::bigint]) is null
        from (select ?::text as fence) r left join fencegate.fences f on f.name = r.fence\
      """;

  /** More different refusals in one interval are not reported. */
  private static final int MAX_PENDING = 100;

  private static final long INTERVAL_NANOS = 1_000_000_000;

  private record Refusal(String fence, long number, String reason) {}

  private final Pool pool;
  private final Map<Refusal, Long> pending = new ConcurrentHashMap<>();
  private final AtomicBoolean isScheduled = new AtomicBoolean();

  Refusals(Pool pool) {
    this.pool = pool;
  }

  void add(Token token, String reason) {
    var refusal = new Refusal(token.fence(), token.number(), reason);
    if (pending.size() < MAX_PENDING || pending.containsKey(refusal)) {
      pending.merge(refusal, 1L, Long::sum);
    }
    if (isScheduled.compareAndSet(false, true)) {
      Threads.start("refusals", this::reportLater);
    }
  }

  private void reportLater() {
    LockSupport.parkNanos(INTERVAL_NANOS);
    isScheduled.set(false);
    report();
  }

  /** The exit waits here for a report that is under way. */
  synchronized void report() {
    try {
      for (Refusal next : pending.keySet()) {
        Long count = pending.remove(next);
        if (count != null) {
          pool.query(REPORT, DefaultLabel.TEXT, next.reason, next.number, count, next.fence);
        }
      }
    } catch (RuntimeException e) {
      Errors.LOG.log(
          System.Logger.Level.INFO, "could not report refused writes: " + e.getMessage());
    }
  }
}
